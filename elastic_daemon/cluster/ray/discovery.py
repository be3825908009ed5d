"""Finds the user's Ray cluster. Only a child imports Ray, whose threads must stay out of the daemon's forks."""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from importlib.util import find_spec
from typing import Any, Final, NamedTuple

from elastic_daemon.cluster.ray.variables import RayVariables
from elastic_daemon.errors import StartError
from elastic_daemon.settings.schema import MAX_RANKS, Device

CONNECT_TIMEOUT_S: Final = 3.0
CONNECT_RETRY_INTERVAL_S: Final = 5.0
CHILD_TIMEOUT_S: Final = 120.0
RESULT_MARK: Final = "elastic-daemon result: "

VISIBLE_DEVICES_ENV: Final = "CUDA_VISIBLE_DEVICES"

RESOURCES: Final = {Device.CUDA: "GPU", Device.CPU: "CPU"}
"""The Ray resource that ranks reserve."""

ANY_CPU: Final = "cpu"
"""Stands for a reserved CPU where GPUs are named by their ids."""


class RayNode(NamedTuple):
    """This node's address in the cluster, and numbers of ranks."""

    address: str
    free_ranks: int  # that fit on what no other job has
    ranks_per_node: int  # to put on another node like this one
    largest_node_ranks: int  # to put on the largest node that may be used


def find_ray_node(device: Device, units_per_rank: int, max_ranks: int) -> RayNode | None:
    """Return None if there is no cluster. Raise StartError if there is one that this node cannot join."""
    if (node := run_ray_child(__name__, RESOURCES[device], purpose="join the cluster")) is None:
        return None
    free = node["free"]
    if device is Device.CPU:
        free = min(free, max_ranks)  # further GPUs are spares, but further CPUs are of no use
    elif (visible := list_visible_gpus()) is not None:
        free = min(free, len(visible))
    total, largest = (min(node[key] // units_per_rank, max_ranks) for key in ("total", "largest"))
    return RayNode(node["address"], min(free // units_per_rank, MAX_RANKS), total, largest)


def list_visible_gpus() -> list[str] | None:
    """Return the GPUs to which this process is limited, if it is."""
    visible = os.environ.get(VISIBLE_DEVICES_ENV)
    return None if visible is None else list(filter(None, map(str.strip, visible.split(","))))


def join_gpu_ids(ids: Iterable[str]) -> str:
    """Return a value for CUDA_VISIBLE_DEVICES, with indices in ascending order."""
    return ",".join(sorted(ids, key=lambda id_: (len(id_), id_)))


def run_ray_child(module: str, *arguments: str, purpose: str) -> Any:
    """Run a module that imports Ray, and return what it passes to `print_result`. Raises StartError."""
    command = (sys.executable, "-P", "-m", module, *arguments)
    try:
        child = subprocess.run(command, capture_output=True, timeout=CHILD_TIMEOUT_S, check=True)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        reason = (error.stderr or b"").decode(errors="replace").strip().rpartition("\n")[2]
        raise StartError(f"Ray: cannot {purpose}: {reason or error}") from error
    return json.loads(child.stdout.decode(errors="replace").rpartition(RESULT_MARK)[2].partition("\n")[0])


def print_result(result: object) -> None:
    """Mark the result, because Ray prints the cluster's errors to stdout at any time."""
    sys.stdout.write(f"{RESULT_MARK}{json.dumps(result)}\n")


def join_cluster(head_address: str, on_error: Callable[[str], object]) -> None:
    """Connect to the namespace of this daemon's actors, once Ray is up. `on_error` gets each new reason to wait."""
    import ray

    reported = None
    while True:
        try:
            namespace = f"elastic-daemon-{head_address}"
            ray.init(address=find_cluster_address(), namespace=namespace, log_to_driver=False, logging_level="error")
            return
        except (ConnectionError, RuntimeError, ray.exceptions.RayError) as error:
            if str(error) != reported:
                on_error(reported := str(error))
        time.sleep(CONNECT_RETRY_INTERVAL_S)


def count_free_units(resource: str) -> dict[str, int]:
    """Return the units of a resource that no job has, by node id."""
    from ray._private.state import available_resources_per_node

    return {node: int(free.get(resource, 0)) for node, free in available_resources_per_node().items()}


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
    if configured == "local":  # which asks Ray for a new instance on this node
        return None
    if find_spec("ray") is None:
        if configured:
            raise ConnectionError(f"RAY_ADDRESS is set, but {sys.prefix} has no Ray: install the cluster's version")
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
    variables, nodes = RayVariables.from_environ(os.environ), ray.nodes()
    (own,) = (node for node in nodes if node["NodeID"] == node_id)
    others = (node for node in nodes if node["Alive"] and variables.allows(node["NodeManagerAddress"]))
    return {
        "address": own["NodeManagerAddress"],
        "free": count_free_units(resource).get(node_id, 0),
        "total": int(own["Resources"].get(resource, 0)),
        "largest": max(int(node["Resources"].get(resource, 0)) for node in (own, *others)),
    }


if __name__ == "__main__":
    print_result(_describe_node(sys.argv[1]))
