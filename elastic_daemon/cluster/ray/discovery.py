"""Finds the user's Ray cluster. Only a child imports Ray, whose threads must stay out of the daemon's forks."""

import json
import os
import socket
import subprocess
import sys
from importlib.util import find_spec
from typing import Final, NamedTuple

from elastic_daemon.errors import StartError
from elastic_daemon.settings.schema import Device

CONNECT_TIMEOUT_S: Final = 3.0
DISCOVERY_TIMEOUT_S: Final = 120.0

RESOURCES: Final = {Device.CUDA: "GPU", Device.CPU: "CPU"}
"""The Ray resource that ranks reserve."""


class RayNode(NamedTuple):
    """This node's address in the cluster, and the ranks that its resources hold."""

    address: str
    ranks: int


def find_ray_node(device: Device, units_per_rank: int, max_ranks: int) -> RayNode | None:
    """Return None if there is no cluster. Raise StartError if there is one that this node cannot join."""
    command = (sys.executable, "-P", "-m", __name__, RESOURCES[device])
    try:
        child = subprocess.run(command, capture_output=True, text=True, timeout=DISCOVERY_TIMEOUT_S, check=True)
    except subprocess.SubprocessError as error:
        reason = error.stderr.strip().rpartition("\n")[2] if isinstance(error, subprocess.CalledProcessError) else error
        raise StartError(f"--data-parallel-backend ray: cannot join the cluster: {reason}") from error
    if (node := json.loads(child.stdout.splitlines()[-1])) is None:
        return None
    return RayNode(node["address"], min(int(node["units"]) // units_per_rank, max_ranks))


def find_cluster_address() -> str:
    """Return the cluster's address, or raise ConnectionError. `ray.init` would retry a dead address for minutes."""
    from ray._private.services import canonicalize_bootstrap_address_or_die

    address: str = canonicalize_bootstrap_address_or_die("auto")
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        raise ConnectionError(f"the Ray head at {address} is unreachable: {error}") from error
    return address


def _describe_node(resource: str) -> dict[str, object] | None:
    configured = os.environ.get("RAY_ADDRESS")
    if find_spec("ray") is None or configured == "local":  # which asks Ray for a new instance on this node
        return None
    import ray

    try:
        address = find_cluster_address()
    except ConnectionError:
        if configured:
            raise
        return None  # at most the files of a cluster that has stopped
    ray.init(address=address, log_to_driver=False, logging_level="error")
    node_id = ray.get_runtime_context().get_node_id()
    (node,) = (node for node in ray.nodes() if node["NodeID"] == node_id)
    return {"address": node["NodeManagerAddress"], "units": node["Resources"].get(resource, 0)}


if __name__ == "__main__":
    print(json.dumps(_describe_node(sys.argv[1])))
