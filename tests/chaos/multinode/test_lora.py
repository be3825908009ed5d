"""LoRA adapters on worker nodes, with a head that has no ranks."""

import contextlib
import shutil
import socket

import pytest

from tests.chaos.features.test_lora import (  # noqa: F401 (fixtures)
    REQUESTS,
    TOKENS,
    adapters,
    assert_adapter_output,
    expected,
    models,
    write_all,
)
from tests.e2e.agent import Agent
from tests.e2e.cluster import Cluster
from tests.support.certificates import make_hosts_key
from tests.support.lora_adapters import write_adapter

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_lora_streams_survive_losses_and_other_weights_are_refused(expected, tmp_path):  # noqa: F811
    key, paths = make_hosts_key(tmp_path / "hosts.pem"), write_all(tmp_path / "adapters")
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    nodes = ("--data-parallel-size", "2", "--local-ranks", "0", "--ranks-per-host", "1", "--restore", "auto")
    lora = ("--enable-lora", "--max-loras", "2", "--lora-modules", *(f"{name}={path}" for name, path in paths.items()))
    midway = len(REQUESTS) * TOKENS // 3
    with contextlib.ExitStack() as stack:

        def start_agent(name):
            agent = Agent(tmp_path, key, name, head, None, "agent", head, "--name", name, "--ranks", "1")
            stack.callback(agent.process.kill)
            return agent

        first, _ = start_agent("a"), start_agent("b")
        flags = (*nodes, "--hosts-listen", head, "--hosts-key", str(key), *lora)
        cluster = stack.enter_context(Cluster(tmp_path / "run", *flags))
        shutil.rmtree(paths["attention"])
        write_adapter(paths["attention"], seed=9)  # the nodes that have joined keep the original in memory

        victim = cluster.pid(1)
        assert_adapter_output(cluster, expected, during=lambda: cluster.kill(1), at_tokens=midway)
        assert cluster.health()["last_shrink"]["requests"]["replayed"] > 0
        cluster.wait_for(lambda: cluster.health()["status"] == "ok" and cluster.pid(1) != victim)
        assert_adapter_output(cluster, expected)

        assert start_agent("c").process.wait(180) == 2
        (refusal,) = cluster.events("host_refused")
        assert [name for name in paths if f"--lora-modules {name}" in refusal["reason"]] == ["attention"]

        assert_adapter_output(cluster, expected, during=first.process.kill, at_tokens=midway)
        assert [event["host"] for event in cluster.events("host_lost")] == ["a"]
        assert cluster.health()["last_shrink"]["requests"]["replayed"] > 0
