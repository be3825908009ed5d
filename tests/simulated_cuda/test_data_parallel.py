"""Ranks with the GPU worker keep their answers correct through faults and scaling."""

import json
from array import array
from pathlib import Path

import pytest

from bench.lib.log_errors import INTEGRITY_ALARMS
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.wire.corruption_fault import Corruption
from tests.chaos.integrity.corruption import assert_repaired, corrupt, wait_for_finding
from tests.chaos.long_prompts import PROMPT_TOKENS, disturb
from tests.e2e.cluster import PROMPTS, START_TIMEOUT_S, assert_correct_output, under_load
from tests.simulated_cuda.cluster import SimulatedCudaCluster
from tests.simulated_cuda.protocol import CollectiveFault
from watchdog.heartbeat.layout import GRANULARITY, Granularity

LAST_LAYER = json.loads((BUNDLED_MODEL / "config.json").read_text())["num_hidden_layers"] - 1
FEW_PROMPTS = PROMPTS[:6]


def get_pids(cluster: SimulatedCudaCluster) -> list[int]:
    return [cluster.pid(rank) for rank in cluster.active()]


@pytest.mark.parametrize(
    ("victim", "collective", "layer"),
    [
        pytest.param(0, "all_gather", 1, id="expert ids"),
        pytest.param(1, "reduce_scatter", 0, id="KV cache"),
    ],
)
def test_garbage_of_an_aborted_collective_does_no_harm(cluster: SimulatedCudaCluster, victim, collective, layer):
    """Each case is named after what the garbage reaches."""
    survivors = get_pids(cluster)
    pid, fault = survivors.pop(victim), CollectiveFault("kill", collective, layer, survivors[0])
    assert_correct_output(cluster, lambda: cluster.inject(pid, fault), prompts=FEW_PROMPTS)
    assert [cluster.garbage(survivor) for survivor in survivors] == [[(collective, layer)]] * 2
    report = cluster.wait_for(cluster.last_shrink)
    assert (report["ranks"], report["requests"]["lost"]) == ([victim], 0)

    cluster.wait_until_ok(START_TIMEOUT_S)
    assert set(survivors) < set(get_pids(cluster))
    cluster.verify_experts()
    assert [alarm for alarm in INTEGRITY_ALARMS if cluster.events(alarm)] == []


def test_token_sampled_from_garbage_reaches_no_client(socket_dir: Path) -> None:
    """Only the fence check is left to stop it: no collective or step follows, and integrity checks are off."""
    flags = ("--data-parallel-size", "2", "--no-async-scheduling", "--integrity-checks", "off", "--kv-pool-size", "0")
    with SimulatedCudaCluster(socket_dir / "run", *flags) as cluster:
        survivor, victim = get_pids(cluster)
        fault = CollectiveFault("kill", "reduce_scatter", LAST_LAYER, survivor)
        assert_correct_output(cluster, lambda: cluster.inject(victim, fault), prompts=FEW_PROMPTS)
        assert cluster.garbage(survivor) == [("reduce_scatter", LAST_LAYER)]


def test_watchdog_finds_a_hung_rank_by_its_device_counters(cluster: SimulatedCudaCluster) -> None:
    *survivors, hung = get_pids(cluster)
    for page in (cluster.runtime_dir / "heartbeats").iterdir():
        assert array("Q", page.read_bytes())[GRANULARITY] == Granularity.DEVICE
    fault = CollectiveFault("hang", "reduce_scatter", 1, survivors[0])
    assert_correct_output(cluster, lambda: cluster.inject(hung, fault), prompts=FEW_PROMPTS)
    assert [(one["rank"], one["verdict"]) for one in cluster.events("verdict") if one["act"]] == [(2, "restart-rank")]
    assert [cluster.garbage(pid) for pid in survivors] == [[("all_gather", 2)]] * 2
    cluster.wait_until_ok(START_TIMEOUT_S)
    assert get_pids(cluster)[:2] == survivors


def test_scaling_disturbs_no_request(cluster: SimulatedCudaCluster) -> None:
    def scale(ranks: int) -> None:
        with cluster.control_client() as client:
            response = client.post("/scale_elastic_ep", json={"new_data_parallel_size": ranks}, timeout=START_TIMEOUT_S)
        assert response.is_success and len(cluster.active()) == ranks, response.text
        cluster.verify_experts()

    pids = get_pids(cluster)
    with under_load(cluster, 4):
        scale(4)
        scale(3)
    assert get_pids(cluster) == pids


def test_killed_ranks_request_continues_from_the_kv_pool(cluster: SimulatedCudaCluster) -> None:
    pid, fault = cluster.pid(1), CollectiveFault("kill", "reduce_scatter", 1, cluster.pid(0))
    assert disturb(cluster, lambda: cluster.inject(pid, fault), tokens=24)["restored"] > 0.8 * PROMPT_TOKENS


def test_nan_in_an_expert_reaches_no_client(cluster: SimulatedCudaCluster) -> None:
    pids = get_pids(cluster)
    with under_load(cluster, 4):
        finding = wait_for_finding(cluster, 1, corrupt(cluster, 1, Corruption("nan", layer=1)))
    assert finding["action"] == "reload"
    assert_repaired(cluster, finding)
    assert get_pids(cluster) == pids


def test_rolling_check_finds_a_flipped_bit_while_idle(cluster: SimulatedCudaCluster) -> None:
    finding = wait_for_finding(cluster, 2, corrupt(cluster, 2, Corruption("bit")))
    assert (finding["cause"], finding["action"]) == ("checksum", "reload")
    cluster.wait_until_ok()
    cluster.verify_experts()
