"""Speculative decoding: a loss changes no token, and the model that drafts gets its experts back, too."""

from __future__ import annotations

import json
from pathlib import Path

import httpx
import pytest

from bench.exposition import samples_of
from elastic_daemon.settings.settings import BUNDLED_MODEL
from tests import nursery
from tests.e2e.cluster import PROMPTS, Cluster, assert_right, assert_same, run_streams

pytestmark = pytest.mark.chaos

TOKENS = 40
BALANCING = ("--eplb-config", json.dumps({"window_size": 2, "step_interval": 2, "log_balancedness": True}))
"""So often that a rank would also do it before it has peers."""


def drafts(cluster: Cluster) -> dict[str, float]:
    """How many tokens were drafted and accepted so far."""
    text = httpx.get(f"{cluster.url}/metrics").text
    return {
        what: sum(one.value for one in samples_of(text, f"vllm:spec_decode_num_{what}_tokens_total"))
        for what in ("draft", "accepted")
    }


def survive(cluster: Cluster, ranks: int) -> None:
    reference = run_streams(cluster, PROMPTS[:8], TOKENS)
    killed = run_streams(cluster, PROMPTS[:8], TOKENS, during=lambda: cluster.kill(1), at_tokens=60)
    assert_same(killed, reference)
    cluster.wait_for(lambda: cluster.health()["status"] == "ok" and len(cluster.active()) == ranks, 90)
    assert_same(run_streams(cluster, PROMPTS[:8], TOKENS), reference)
    cluster.verify_experts()


def test_all_drafts_stay_right(tmp_path: Path) -> None:
    """The model drafts for itself: one that is refused would have come from an expert that is not what it was."""
    drafting = {"method": "draft_model", "model": str(BUNDLED_MODEL), "num_speculative_tokens": 3}
    arguments = ("--data-parallel-size", "3", "--speculative-config", json.dumps(drafting), *BALANCING)
    with Cluster(tmp_path / "run", *arguments, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        for prompt in PROMPTS[:4] * 2:  # one at a time: the other ranks step without requests
            run_streams(cluster, [prompt], TOKENS)
        before = drafts(cluster)
        assert before["accepted"] == before["draft"] > 0
        survive(cluster, 3)  # where vLLM counts drafts that it never made, for requests that go on in a new group
        before = drafts(cluster)
        run_streams(cluster, PROMPTS[:8], TOKENS)
        after = drafts(cluster)
        assert after["accepted"] - before["accepted"] == after["draft"] - before["draft"] > 0


@pytest.mark.thorough
def test_experts_that_draft_may_be_of_another_size(tmp_path: Path) -> None:
    """As where a quantized checkpoint leaves the layer that drafts in bfloat16. They go to peers, and come back."""
    drafting = nursery.answer("tests.contract.drafting_models", "wider", str(tmp_path / "model"), timeout_s=60)
    arguments = ("--data-parallel-size", "3", "--survive-losses", "1", *drafting)
    with Cluster(tmp_path / "run", *arguments, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        for ranks in (2, 3):
            order = {"new_data_parallel_size": ranks}
            httpx.post(f"{cluster.url}/scale_elastic_ep", json=order, timeout=120).raise_for_status()
            cluster.verify_experts()
        assert not cluster.events("rank_excluded")
        assert any(move["bytes"] for move in cluster.logged("experts_respread"))
        survive(cluster, 3)


@pytest.mark.thorough
def test_a_dense_model_that_drafts_for_seconds_is_not_taken_for_a_hang(tmp_path: Path) -> None:
    """The other rank waits for the next collective meanwhile."""
    drafting = nursery.answer("tests.contract.drafting_models", "dense", str(tmp_path / "model"), timeout_s=60)
    room = ("--kv-cache-memory-bytes", str(512 << 20), "--block-size", "32", "--max-num-seqs", "256")
    arguments = ("--data-parallel-size", "2", "--max-num-batched-tokens", "2048", *room, *drafting)
    with Cluster(tmp_path / "run", *arguments) as cluster:
        run_streams(cluster, PROMPTS[:1], TOKENS)  # the watchdog learns how long steps take
        for prompts in ([[7] * 2000], [[7, 8]] * 256):
            body = {"prompt": prompts, "max_tokens": 4, "ignore_eos": True}
            answer = httpx.post(
                f"{cluster.url}/v1/completions", json=body, headers={"X-data-parallel-rank": "0"}, timeout=300
            )
            assert answer.status_code == 200, answer.text
            assert not cluster.events("rank_excluded")


@pytest.mark.thorough
def test_multi_token_prediction(tmp_path: Path) -> None:
    """The layer that drafts is part of the checkpoint, and some of its drafts are right. Ranks have two processes."""
    drafting = nursery.answer("tests.contract.drafting_models", "mtp", str(tmp_path / "model"), timeout_s=60)
    arguments = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--served-model-name", "tiny-moe")
    with Cluster(tmp_path / "run", *arguments, *drafting, env={"ELASTIC_RESTORE": "auto"}) as cluster:
        survive(cluster, 2)
        told = drafts(cluster)
        assert 0 < told["accepted"] < told["draft"]


def test_a_head_drafts_while_blocks_are_offloaded(tmp_path: Path) -> None:
    """As it is published for gpt-oss. Few tokens, since `make test-newer` interprets each kernel of a step."""
    drafting = nursery.answer("tests.contract.drafting_models", "eagle3", str(tmp_path / "head"), timeout_s=60)
    options = ("--data-parallel-size", "2", "--kv-offloading-size", "0.1", "--block-size", "32", *drafting)
    with Cluster(tmp_path / "run", *options, "--max-num-batched-tokens", "256") as cluster:
        assert_right(cluster, lambda: cluster.kill(0), prompts=PROMPTS[:2])
        assert cluster.health()["last_shrink"]["requests"]["replayed"] > 0
        assert drafts(cluster)["draft"] > 0
