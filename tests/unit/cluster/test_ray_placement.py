"""Which GPUs and nodes of a Ray cluster the daemon uses, and what its agents get from the head node."""

import os
from pathlib import Path

import pytest

from elastic_daemon.cluster.ray import discovery, sidecar
from elastic_daemon.cluster.ray.discovery import RayNode
from elastic_daemon.cluster.ray.pool_size import NodeRequest, request_node
from elastic_daemon.cluster.ray.variables import RayVariables
from elastic_daemon.errors import StartError
from elastic_daemon.settings.schema import Device, Settings

VISIBLE = "CUDA_VISIBLE_DEVICES"


@pytest.fixture(autouse=True)
def all_gpus_visible(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VISIBLE, "")  # so that it is restored
    monkeypatch.delenv(VISIBLE)


@pytest.mark.parametrize(
    ("free", "visible", "tp_size", "expected"),
    [(8, None, 1, (8, 4, 4)), (3, None, 1, (3, 4, 4)), (7, None, 4, (1, 2, 2)), (8, "4,5", 1, (2, 4, 4))],
)
def test_head_node_counts_only_free_gpus(monkeypatch, free, visible, tp_size, expected) -> None:
    described = {"address": "a", "free": free, "total": 8, "largest": 8}
    monkeypatch.setattr(discovery, "run_ray_child", lambda *_, **__: described)
    if visible is not None:
        monkeypatch.setenv(VISIBLE, visible)
    assert discovery.find_ray_node(Device.CUDA, tp_size, 4) == RayNode("a", *expected)


def reserve(monkeypatch: pytest.MonkeyPatch, given: list[str]) -> sidecar.AgentPoolConfig:
    """Start a head for two ranks of two GPUs each, to which Ray gives the GPUs `given`."""
    settings = Settings(
        hosts_listen="10.0.0.1:7700",
        hosts_key=Path("hosts.pem"),
        device="cuda",
        local_ranks=2,
        agents="ray",
        engine_flags=("--tensor-parallel-size", "2"),
    )
    monkeypatch.setattr(sidecar, "run_ray_child", lambda *_, **__: given)
    sidecar.reserve_head_gpus(settings)
    return sidecar.AgentPoolConfig.from_settings(settings)


@pytest.mark.parametrize(("given", "visible", "ranks"), [("10 2 7 5", "2,5,7,10", 2), ("6 4 5", "4,5,6", 1)])
def test_head_node_sees_only_the_gpus_that_ray_gave_it(monkeypatch, given, visible, ranks) -> None:
    config = reserve(monkeypatch, given.split())
    assert os.environ[VISIBLE] == ",".join(config.head_units) == visible
    assert config.local_ranks == ranks, "other nodes make up for what is missing"


def test_head_node_without_gpus_for_one_rank_does_not_start(monkeypatch) -> None:
    with pytest.raises(StartError, match=r"4 GPUs.* 1 free"):
        reserve(monkeypatch, ["3"])


@pytest.mark.parametrize(
    ("free", "fill", "only_listed", "expected"),
    [
        ({"a": 3, "b": 1}, False, False, NodeRequest(4, frozenset({"head"}), excluded=True)),
        ({"a": 3, "b": 1}, True, False, NodeRequest(3, frozenset({"head"}), excluded=True)),
        ({"a": 8}, True, False, NodeRequest(4, frozenset({"head"}), excluded=True)),
        ({"a": 0}, True, False, NodeRequest(4, frozenset({"head"}), excluded=True)),
        ({"a": 3}, False, True, NodeRequest(4, frozenset({"a"}), excluded=False)),
        ({}, True, True, None),
    ],
)
def test_request_for_another_node(free, fill, only_listed, expected) -> None:
    assert request_node({"head": 8, **free}, {"head"}, 4, fill=fill, only_listed=only_listed) == expected


def test_placement_can_be_limited_to_listed_nodes() -> None:
    assert RayVariables.from_environ({"VLLM_RAY_DP_PLACEMENT_NODE_IPS": ""}).allows("10.0.0.3")
    variables = RayVariables.from_environ({"VLLM_RAY_DP_PLACEMENT_NODE_IPS": "10.0.0.2, 10.0.0.3,"})
    assert variables.allows("10.0.0.3") and not variables.allows("10.0.0.30")


def test_agent_gets_its_gpus_and_the_listed_variables_but_not_rays() -> None:
    make_agent_environment = pytest.importorskip("elastic_daemon.cluster.ray.actor").make_agent_environment
    head = {
        "VLLM_RAY_EXTRA_ENV_VARS_TO_COPY": "SITE, UNSET",
        "VLLM_RAY_EXTRA_ENV_VAR_PREFIXES_TO_COPY": "CUDA_,VLLM_HOST",
        **{"SITE": "east", "SITE_2": "x", "CUDA_CACHE_PATH": "/c", VISIBLE: "0", "VLLM_HOST_IP": "10.0.0.1"},
    }
    actor = {"PATH": "/bin", "SITE": "west", "RAY_AUTH_TOKEN": "secret", "OMP_NUM_THREADS": "8"}
    env = make_agent_environment(actor, RayVariables.from_environ(head).copied, ["5", "4"])
    assert env == {"PATH": "/bin", "SITE": "east", "CUDA_CACHE_PATH": "/c", VISIBLE: "4,5", "PYTHONSAFEPATH": "1"}
