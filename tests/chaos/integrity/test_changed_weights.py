"""Weights change in a running rank. The daemon names and repairs them, and keeps nothing computed from them."""

import contextlib
import os
import secrets
import signal
from collections.abc import Iterator

import httpx
import pytest
from safetensors.torch import load_file

from elastic_daemon.errors import ElasticError
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.wire.corruption_fault import Corruption
from tests.chaos.integrity.corruption import (
    FINDING,
    assert_repaired,
    corrupt,
    corruptible_cluster,
    forget_findings,
    wait_for_check,
    wait_for_finding,
)
from tests.chaos.integrity.process_memory import flip_bit_in_copies
from tests.chaos.long_prompts import PROMPT_TOKENS, long_prompt, moved_tokens
from tests.e2e.cluster import (
    START_TIMEOUT_S,
    Cluster,
    Stream,
    assert_correct_output,
    assert_same,
    run_streams,
    under_load,
)
from tests.e2e.metrics import metric_total

pytestmark = pytest.mark.chaos

RANKS = 3
CACHE_HITS = "vllm:prefix_cache_hits_total"
ACTIONS = {"expert": "reload", "dense": "restart"}
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    flags = ("--data-parallel-size", str(RANKS), "--survive-losses", "1")
    with corruptible_cluster(tmp_path_factory.mktemp("cw"), *flags) as running:
        yield running


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    return forget_findings(shared)


@pytest.mark.parametrize(
    ("damage", "target", "busy"),
    [
        pytest.param("nan", "expert", True, marks=pytest.mark.newer_vllm),
        pytest.param("nan", "expert", False, marks=slow),
        ("nan", "dense", True),
        pytest.param("finite", "expert", False, marks=slow),
        pytest.param("finite", "dense", True, marks=slow),
        pytest.param("bit", "expert", True, marks=slow),
        pytest.param("bit", "dense", False, marks=slow),
    ],
)
def test_damage_is_named_and_repaired(cluster: Cluster, damage, target, busy) -> None:
    before = cluster.health()["ranks"]
    with under_load(cluster, may_differ=damage == "finite") if busy else contextlib.nullcontext():
        finding = wait_for_finding(
            cluster, 1, corrupt(cluster, 1, Corruption(damage, target, layer=1, tensor="qkv_proj"))
        )
        cluster.wait_until_ok()
    assert (finding["gpu"], finding["cause"], finding["action"]) == (before[1]["gpu"], "checksum", ACTIONS[target])
    assert_repaired(cluster, finding)
    after = cluster.health()["ranks"]
    restarted = [old["rank"] for old, new in zip(before, after, strict=True) if old["pids"] != new["pids"]]
    assert restarted == ([1] if target == "dense" else [])


@pytest.mark.parametrize(
    ("stored", "named"),
    [
        ("model.layers.2.mlp.experts.{}.down_proj", "layers.2.mlp.experts"),
        pytest.param("model.layers.1.input_layernorm", "layers.1.input_layernorm", marks=slow),
        pytest.param("model.layers.3.self_attn.o_proj", "layers.3.self_attn.o_proj", marks=slow),
        pytest.param("lm_head", "lm_head", marks=slow),
    ],
)
def test_one_bit_flipped_from_outside_is_found_while_idle(cluster: Cluster, stored: str, named: str) -> None:
    held = cluster.control("/placement", layer=2).json()["held"][2]
    tensor = load_file(BUNDLED_MODEL / "model.safetensors")[f"{stored.format(held.index(1))}.weight"]
    assert flip_bit_in_copies(cluster.pid(2), tensor.float().numpy())
    finding = wait_for_finding(cluster, 2)
    assert [name for name in finding["tensors"] if named in name] == finding["tensors"] != []
    assert_repaired(cluster, finding)


def cache_damaged_blocks(cluster: Cluster, tokens: int) -> tuple[list[Stream], str]:
    """Have rank 0 cache a long prompt while rank 1 is damaged, and wait for the repair.

    Return the correct answer and the prompt's salt. The attempt is repeated if the daemon finds the damage first.
    """
    reference = run_streams(cluster, [long_prompt(0)], tokens, rank=0, cache_salt=secrets.token_hex())
    for _ in range(5):
        injection, salt = corrupt(cluster, 1, Corruption("finite")), secrets.token_hex()
        (answer,) = run_streams(cluster, [long_prompt(0)], 8, rank=0, cache_salt=salt)
        wait_for_finding(cluster, 1, injection)
        cluster.wait_until_ok()
        if answer.token_ids != reference[0].token_ids[:8]:
            return reference, salt
        forget_findings(cluster)
    raise AssertionError("the damage never changed the answer")


def test_intact_rank_drops_its_prefix_cache(cluster: Cluster) -> None:
    reference, salt = cache_damaged_blocks(cluster, 8)
    assert_same(run_streams(cluster, [long_prompt(0)], 8, rank=0, cache_salt=salt), reference)


def test_moved_request_gets_no_damaged_blocks_from_the_kv_pool(cluster: Cluster) -> None:
    reference, salt = cache_damaged_blocks(cluster, 60)
    before = moved_tokens(cluster)["restored"]
    assert_same(run_streams(cluster, [long_prompt(0)], 60, lambda: cluster.kill(0), rank=0, cache_salt=salt), reference)
    cluster.wait_for(lambda: moved_tokens(cluster)["restored"] - before > 0.8 * PROMPT_TOKENS, 10)


def complete(cluster: Cluster, salt: str) -> dict:
    """Return rank 0's response to a long prompt."""
    body = {"model": "tiny-moe", "prompt": long_prompt(0), "max_tokens": 4, "temperature": 0, "logprobs": 0}
    url, headers = f"{cluster.url}/v1/completions", {"X-data-parallel-rank": "0"}
    return httpx.post(url, json=body | {"cache_salt": salt}, headers=headers, timeout=90).raise_for_status().json()


def logprobs(response: dict) -> list[float]:
    return response["choices"][0]["logprobs"]["token_logprobs"]


def test_damaged_rank_that_dies_unchecked_leaves_no_wrong_blocks(cluster: Cluster) -> None:
    right = pytest.approx(logprobs(complete(cluster, secrets.token_hex())), abs=1e-3)
    for _ in range(5):  # the daemon may find the damage first
        complete(cluster, older := secrets.token_hex())
        for _ in range(3):  # the last of these passes, and its audit, began after that
            wait_for_check(cluster, 1)
        corrupt(cluster, 1, Corruption("finite"))
        damaged = logprobs(complete(cluster, salt := secrets.token_hex()))
        cluster.kill(1)
        cluster.wait_for(lambda: cluster.events("rank_excluded"))
        cluster.wait_until_ok(START_TIMEOUT_S)
        if not cluster.events(FINDING):
            break
        forget_findings(cluster)
    assert damaged != right and not cluster.events(FINDING)
    assert logprobs(complete(cluster, salt)) == right
    hits = metric_total(cluster.url, CACHE_HITS)
    assert logprobs(complete(cluster, older)) == right
    cluster.wait_for(lambda: metric_total(cluster.url, CACHE_HITS) - hits > PROMPT_TOKENS / 2)


def test_damage_is_found_before_a_drain_and_the_responses_are_named(cluster: Cluster) -> None:
    right = pytest.approx(logprobs(complete(cluster, secrets.token_hex())), abs=1e-3)
    injection = corrupt(cluster, 1, Corruption("finite"))
    response = complete(cluster, salt := secrets.token_hex())
    httpx.post(f"{cluster.url}/ranks/1/drain", json={}, timeout=60).raise_for_status()
    finding = wait_for_finding(cluster, 1, injection)
    assert finding["responses"] == len(finding["request_ids"]) and finding["responses_complete"]
    assert response["id"] in finding["request_ids"] or logprobs(response) == right
    assert logprobs(complete(cluster, salt)) == right
    forget_findings(cluster).wait_until_ok(START_TIMEOUT_S)


def test_repeat_excludes_the_gpu_until_it_is_released(cluster: Cluster) -> None:
    gpu = cluster.health()["ranks"][2]["gpu"]
    with under_load(cluster):
        wait_for_finding(cluster, 2, corrupt(cluster, 2, Corruption("nan")))
        cluster.wait_until_ok()
        cluster.reset()
        finding = wait_for_finding(cluster, 2, corrupt(cluster, 2, Corruption("nan")))
        assert (finding["gpu"], finding["repeat"], finding["action"]) == (gpu, True, "exclude")
        cluster.wait_for(lambda: cluster.events("rank_waits_for_gpu"))
    assert [event["gpu"] for event in cluster.events("gpu_barred")] == [gpu]
    assert cluster.active() == [0, 1] and not cluster.events("rank_starting")
    assert_correct_output(cluster)
    with cluster.control_client() as client:
        assert client.post(f"/gpus/{gpu}/release", json={}).status_code == 200
    assert_repaired(cluster, finding)


@slow
def test_two_ranks_are_damaged_at_once(cluster: Cluster) -> None:
    with under_load(cluster):
        corrupt(cluster, 0, Corruption("nan", "expert"))
        corrupt(cluster, 2, Corruption("nan", "dense", tensor="mlp.gate"))
        findings = cluster.wait_for(lambda: len(found := cluster.events(FINDING)) > 1 and found)
    assert sorted((finding["rank"], finding["action"]) for finding in findings) == [(0, "reload"), (2, "restart")]
    assert_repaired(cluster, findings[-1])


@contextlib.contextmanager
def stopped(pid: int, then: signal.Signals) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):  # the daemon kills a process that stays stopped
            os.kill(pid, then)


@slow
@pytest.mark.parametrize("target", ["expert", "dense"])
def test_supervisor_dies_during_the_repair(cluster: Cluster, target) -> None:
    """A stopped rank cannot respond to the fence, which keeps the repair from finishing before the kill."""
    supervisor, bystander = cluster.supervisor_pid, cluster.pid(0)
    with under_load(cluster), contextlib.ExitStack() as until_killed:
        with stopped(supervisor, then=signal.SIGCONT):
            injection = corrupt(cluster, 1, Corruption("nan", target))
            cluster.wait_for(lambda: cluster.logged("weights_changed"))
            until_killed.enter_context(stopped(bystander, then=signal.SIGCONT))
        finding = wait_for_finding(cluster, 1, injection)
        os.kill(supervisor, signal.SIGKILL)
    cluster.wait_for_failover(supervisor)
    assert_repaired(cluster, finding)


@slow
def test_supervisor_dies_before_it_reads_the_report(cluster: Cluster) -> None:
    with under_load(cluster):
        with stopped(cluster.supervisor_pid, then=signal.SIGKILL):
            injection = corrupt(cluster, 1, Corruption("nan"))
            cluster.wait_for(lambda: cluster.logged("weights_changed"))
        finding = wait_for_finding(cluster, 1, injection)
    assert finding["action"] == "reload"
    assert_repaired(cluster, finding)


def test_fault_that_does_not_fit_the_model_is_refused(cluster: Cluster) -> None:
    for corruption in (Corruption(layer=99), Corruption(slot=99), Corruption(target="dense", tensor="missing")):
        with pytest.raises(ElasticError):
            corrupt(cluster, 0, corruption)
    cluster.verify_experts()
