"""The whole cycle on one daemon, with vLLM's own flags: each fault strikes under load, and no client notices."""

import os
import signal

import httpx
import pytest

from bench.lib.gateway import write_key
from tests.e2e.cluster import PROMPTS, Cluster, assert_correct_output, under_load
from tests.support.gateway import KEY, Gateway
from tests.support.messages import numbers_in
from watchdog.simulator import Simulator

pytestmark = [pytest.mark.e2e, pytest.mark.smoke, pytest.mark.newer_vllm]

ELASTIC_EP_FLAGS = """
    --trust-remote-code --tensor-parallel-size 1 --gpu-memory-utilization 0.8 --enable-expert-parallel
    --all2all-backend allgather_reducescatter --enable-elastic-ep --elastic-ep-max-dp-size 4 --enable-eplb
    --eplb-config.num_redundant_experts 0 --eplb-config.use_async true --eplb-config.step_interval 300
    --eplb-config.window_size 5 --data-parallel-backend ray --data-parallel-size 3 --data-parallel-size-local 3
    --api-server-count 1 --disable-access-log-for-endpoints /is_scaling_elastic_ep --enforce-eager
"""
"""The flags that vLLM's own test and example of Elastic EP use."""

FEW_PROMPTS = PROMPTS[:4]
ADMIN_KEY = "needed-beside-a-gateway-key"


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    """Each rank has half of the experts, so a loss takes the only replica of some. Each test fails another rank."""
    directory = tmp_path_factory.mktemp("m")
    flags = *ELASTIC_EP_FLAGS.split(), "--survive-losses", "1", "--gateway-key", str(write_key(directory / "key", KEY))
    env = {"RAY_ADDRESS": "local", "ELASTIC_RESTORE": "auto", "ELASTIC_ADMIN_KEY": ADMIN_KEY}
    with Cluster(directory / "run", *flags, env=env) as running:
        assert not running.events("no_loss_survivable") and not running.logged("flag_without_effect")
        yield running


@pytest.fixture
def cluster(daemon):
    yield daemon.reset()
    daemon.wait_until_ok()
    daemon.verify_experts()


def get_health(cluster):
    response = httpx.get(f"{cluster.url}/health")
    assert response.status_code == 200
    return response.json()


def scale(cluster, size):
    body, headers = {"new_data_parallel_size": size}, {"Authorization": f"Bearer {ADMIN_KEY}"}
    response = httpx.post(f"{cluster.url}/scale_elastic_ep", json=body, headers=headers, timeout=120)
    assert (response.status_code, len(cluster.active())) == (200, size), response.text


def assert_only_rank_was_lost(cluster, rank):
    shrink = cluster.wait_for(cluster.last_shrink)
    assert (shrink["ranks"], shrink["requests"]["lost"]) == ([rank], 0)
    assert [event["rank"] for event in cluster.events("rank_excluded")] == [rank]


def test_killed_rank_loses_no_request_or_expert_and_rejoins(cluster):
    pid = cluster.pid(0)
    assert_correct_output(cluster, lambda: cluster.kill(0), prompts=FEW_PROMPTS)
    assert_only_rank_was_lost(cluster, 0)
    assert cluster.last_shrink()["requests"]["replayed"] > 0
    assert cluster.events("regrouping")[0]["loads"] > 0
    cluster.wait_until_ok()
    assert cluster.pid(0) != pid


def test_hung_rank_is_found_and_replaced(cluster):
    cluster.wait_for_watchdog(4)
    assert_correct_output(cluster, lambda: os.kill(cluster.pid(1), signal.SIGSTOP), prompts=FEW_PROMPTS)
    assert_only_rank_was_lost(cluster, 1)
    assert [(event["rank"], event["signal"]) for event in cluster.events("verdict") if event["act"]] == [(1, "hung")]


def test_group_grows_loses_a_gpu_returns_on_its_replacement_and_shrinks(cluster):
    with under_load(cluster, clients=2), Simulator.open(cluster.runtime_dir) as simulator:
        scale(cluster, 4)
        cluster.wait_for_watchdog(4)
        failed = get_health(cluster)["ranks"][2]["gpu"]
        simulator.xid(failed, 79)
        assert_only_rank_was_lost(cluster, 2)
        health = cluster.wait_for(lambda: (now := get_health(cluster))["status"] == "degraded" and now)
        assert (health["data_parallel_size"]["active"], health["ranks"][2]["state"]) == (3, "excluded")
        assert 79 in numbers_in(health["last_shrink"]["cause"])

        replacement = simulator.replace(failed)
        assert cluster.wait_until_ok(120)["ranks"][2]["gpu"] == replacement
        scale(cluster, 3)
    assert httpx.post(f"{cluster.url}/is_scaling_elastic_ep").json()["phase"] == "completed"


def test_ranks_and_requests_outlive_the_supervisor(cluster):
    supervisor, pids = cluster.supervisor_pid, list(map(cluster.pid, range(3)))
    assert_correct_output(cluster, lambda: os.kill(supervisor, signal.SIGKILL), prompts=FEW_PROMPTS)
    cluster.wait_for_failover(supervisor)
    assert list(map(cluster.pid, range(3))) == pids


def test_gateway_keeps_requests_through_a_kill_of_the_front_end(cluster, tmp_path):
    (front_end,) = cluster.find_processes("front end")
    with Gateway(tmp_path, cluster.url) as gateway:
        gateway.wait_until_ready()
        assert_correct_output(gateway, lambda: os.kill(front_end, signal.SIGKILL), prompts=FEW_PROMPTS)
        assert gateway.count("requests_moved_total") > 0 == gateway.count("requests_lost_total")
