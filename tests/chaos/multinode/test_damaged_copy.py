"""A worker node whose copy of the model is damaged."""

import contextlib
import os
import shutil
import socket

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.agent import Agent
from tests.e2e.cluster import BUNDLED_COPY_FLAGS, START_TIMEOUT_S, Cluster, assert_correct_output
from tests.support.certificates import make_hosts_key
from tests.support.checkpoints import damage_tensor
from tests.support.tools import require_namespaces

pytestmark = pytest.mark.chaos

TENSOR = "model.layers.0.mlp.experts.0.down_proj.weight"
"""The arithmetic audit uses it too, and must not blame a GPU for it."""


def test_rank_stays_out_until_its_copy_is_repaired(socket_dir):
    require_namespaces()
    key, damaged = make_hosts_key(socket_dir / "hosts.pem"), socket_dir / "worker-model"
    shutil.copytree(BUNDLED_MODEL, damaged)
    for offset in range(1, 200, 4):
        damage_tensor(damaged / "model.safetensors", TENSOR, offset)
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    flags = "-dp", "2", "--local-ranks", "1", "--hosts-listen", head, "--hosts-key", str(key), "--restore", "auto"
    with contextlib.ExitStack() as stack:
        mount = "unshare", "--mount", "sh", "-c", 'mount --bind "$0" "$1" && shift && exec "$@"', damaged, BUNDLED_MODEL
        agent = Agent(socket_dir, key, "worker", head, warm=False, wrapper=mount)
        stack.callback(agent.process.kill)
        cluster = Cluster(socket_dir / "run", str(BUNDLED_MODEL), *BUNDLED_COPY_FLAGS, *flags)
        stack.callback(cluster.stop)
        event = cluster.wait_for(lambda: cluster.events("weights_differ"), START_TIMEOUT_S)[0]
        assert event["host"] == "worker" and TENSOR in event["reason"]
        cluster.wait_for(lambda: cluster.active() == [0] and cluster.health()["status"] == "degraded")
        weights = cluster.health()["weights"]

        shutil.copy(BUNDLED_MODEL / "model.safetensors", damaged / "new")
        os.replace(damaged / "new", damaged / "model.safetensors")
        stack.enter_context(cluster)
        assert_correct_output(cluster)
        assert cluster.health()["weights"] == weights
