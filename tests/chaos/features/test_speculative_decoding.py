"""Speculative decoding: a rank loss changes no token, and the draft model's experts are restored too."""

import json
from pathlib import Path

import httpx
import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import PROMPTS, Cluster, assert_correct_output, assert_same, run_streams
from tests.e2e.metrics import draft_token_counts

pytestmark = pytest.mark.chaos

TOKENS = 40
BALANCING = ("--eplb-config", json.dumps({"window_size": 2, "step_interval": 2, "log_balancedness": True}))
"""Frequent enough that a starting rank would also rebalance before it has peers."""


def assert_survives_a_kill(cluster: Cluster, ranks: int) -> None:
    reference = run_streams(cluster, PROMPTS[:8], TOKENS)
    killed = run_streams(cluster, PROMPTS[:8], TOKENS, during=lambda: cluster.kill(1), at_tokens=60)
    assert_same(killed, reference)
    cluster.wait_for(lambda: cluster.health()["status"] == "ok" and len(cluster.active()) == ranks, 90)
    assert_same(run_streams(cluster, PROMPTS[:8], TOKENS), reference)
    cluster.verify_experts()


@pytest.mark.slow
@pytest.mark.newer_vllm(slow=True)
def test_self_drafting_keeps_full_acceptance_after_a_kill(tmp_path: Path) -> None:
    """The model drafts for itself, so a rejected draft token means that an expert was restored incorrectly."""
    drafting = {"method": "draft_model", "model": str(BUNDLED_MODEL), "num_speculative_tokens": 3}
    arguments = ("--data-parallel-size", "3", "--speculative-config", json.dumps(drafting), *BALANCING)
    with Cluster(tmp_path / "run", *arguments, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        for prompt in PROMPTS[:4] * 2:  # one at a time, so that the other ranks run dummy steps
            run_streams(cluster, [prompt], TOKENS)
        before = draft_token_counts(cluster.url)
        assert before["accepted"] == before["draft"] > 0
        assert_survives_a_kill(
            cluster, 3
        )  # counts are off here: vLLM counts phantom drafts for requests that span a regroup
        before = draft_token_counts(cluster.url)
        run_streams(cluster, PROMPTS[:8], TOKENS)
        after = draft_token_counts(cluster.url)
        assert after["accepted"] - before["accepted"] == after["draft"] - before["draft"] > 0


@pytest.mark.slow
def test_draft_experts_of_a_different_size_move_between_ranks(checkpoint_cache, tmp_path: Path) -> None:
    """As in a quantized checkpoint that leaves its draft layer in bfloat16."""
    drafting = checkpoint_cache.speculative_flags("wider")
    arguments = ("--data-parallel-size", "3", "--survive-losses", "1", *drafting)
    with Cluster(tmp_path / "run", *arguments, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        for ranks in (2, 3):
            body = {"new_data_parallel_size": ranks}
            httpx.post(f"{cluster.url}/scale_elastic_ep", json=body, timeout=120).raise_for_status()
            cluster.verify_experts()
        assert not cluster.events("rank_excluded")
        assert any(move["bytes"] for move in cluster.logged("experts_respread"))
        assert_survives_a_kill(cluster, 3)


@pytest.mark.slow
def test_slow_dense_draft_model_is_not_mistaken_for_a_hang(checkpoint_cache, tmp_path: Path) -> None:
    """It drafts for seconds, while the other rank waits in the next collective."""
    drafting = checkpoint_cache.speculative_flags("dense")
    capacity = ("--kv-cache-memory-bytes", str(512 << 20), "--block-size", "32", "--max-num-seqs", "256")
    arguments = ("--data-parallel-size", "2", "--max-num-batched-tokens", "2048", *capacity, *drafting)
    with Cluster(tmp_path / "run", *arguments) as cluster:
        run_streams(cluster, PROMPTS[:1], TOKENS)  # the watchdog learns how long steps take
        for prompts in ([[7] * 2000], [[7, 8]] * 256):
            body = {"prompt": prompts, "max_tokens": 4, "ignore_eos": True}
            response = httpx.post(
                f"{cluster.url}/v1/completions", json=body, headers={"X-data-parallel-rank": "0"}, timeout=300
            )
            assert response.status_code == 200, response.text
            assert not cluster.events("rank_excluded")


@pytest.mark.slow
def test_multi_token_prediction_with_tensor_parallelism(checkpoint_cache, tmp_path: Path) -> None:
    """The draft layer is part of the checkpoint, and some of its draft tokens are accepted."""
    drafting = checkpoint_cache.speculative_flags("mtp")
    arguments = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--served-model-name", "tiny-moe")
    with Cluster(tmp_path / "run", *arguments, *drafting, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        assert_survives_a_kill(cluster, 2)
        counts = draft_token_counts(cluster.url)
        assert 0 < counts["accepted"] < counts["draft"]


@pytest.mark.newer_vllm
def test_eagle3_with_kv_offloading(checkpoint_cache, tmp_path: Path) -> None:
    """The published setup for gpt-oss. It uses few tokens, because `make test-newer` interprets every kernel."""
    drafting = checkpoint_cache.speculative_flags("eagle3")
    options = ("--data-parallel-size", "2", "--kv-offloading-size", "0.1", "--block-size", "32", *drafting)
    with Cluster(tmp_path / "run", *options, "--max-num-batched-tokens", "256") as cluster:
        assert_correct_output(cluster, lambda: cluster.kill(0), prompts=PROMPTS[:2])
        assert cluster.health()["last_shrink"]["requests"]["replayed"] > 0
        assert draft_token_counts(cluster.url)["draft"] > 0
