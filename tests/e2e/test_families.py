"""Other model families, and expert placement in motion: outputs are those of stock vLLM on one rank."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests import nursery
from tests.e2e.cluster import PROMPTS, TOKENS, Cluster, assert_right, assert_same, run_streams

pytestmark = pytest.mark.e2e

FLAGS = ("--dtype", "float32", "--kv-cache-memory-bytes", str(64 << 20), "--served-model-name", "tiny-moe")


def checkpoint(family: str, directory: Path) -> Path:
    """Written by a process that has imported torch: with it here, each process of pytest would take seconds more."""
    status, said = nursery.run("tests.e2e.models", family, str(directory), timeout_s=60)
    assert status == 0, said
    return directory


def stock_vllm(model: Path, prompts: Sequence[str] = PROMPTS, tokens: int = TOKENS, batch: int = 64) -> list[list[int]]:
    """Tokens of stock vLLM, one rank, no expert parallelism."""
    arguments = (str(model), json.dumps(prompts), str(tokens), str(batch))
    answers: list[list[int]] = nursery.answer("tests.e2e.stock_tokens", *arguments, timeout_s=200)
    return answers


def test_rearranging_experts_changes_no_token(tmp_path: Path) -> None:
    """Before, during and after live rearrangements."""
    balancing = json.dumps({"step_interval": 10, "window_size": 2})  # each window has another load
    with Cluster(tmp_path / "run", "--eplb-config", balancing) as cluster:
        placed = cluster.control("/experts").json()
        for _ in range(2):
            assert_right(cluster)
        assert cluster.control("/experts").json() != placed
        assert cluster.log.count("experts_rearranged") >= 2
        cluster.verify_experts()


@pytest.mark.thorough
def test_qwen3_moe_serves_and_survives(tmp_path: Path) -> None:
    model = checkpoint("qwen3_moe", tmp_path / "model")
    expected = stock_vllm(model)
    with Cluster(tmp_path / "run", str(model), "--data-parallel-size", "3", *FLAGS) as cluster:
        reference = run_streams(cluster)
        assert [seen.token_ids for seen in reference] == expected
        assert_same(run_streams(cluster, during=lambda: cluster.kill(1)), reference)
        cluster.verify_experts()


def test_deepseek_v2_serves_and_survives(tmp_path: Path) -> None:
    """Latent attention."""
    model = checkpoint("deepseek_v2", tmp_path / "model")
    expected = stock_vllm(model)
    with Cluster(tmp_path / "run", str(model), "-dp", "3", "--attention-backend", "CPU_MLA", *FLAGS) as cluster:
        reference = run_streams(cluster)
        assert [seen.token_ids for seen in reference] == expected
        assert_same(run_streams(cluster, during=lambda: cluster.kill(1)), reference)
        cluster.verify_experts()


@pytest.mark.skipif("amx_tile" not in Path("/proc/cpuinfo").read_text(), reason="the processor has no AMX")
def test_latent_attention_by_amx_survives(tmp_path):
    """It has bfloat16 only, in which close draws change. After another prompt a token is 0.3 nats from the best."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = checkpoint("deepseek_v2", tmp_path / "model")
    chunks = ("--max-num-batched-tokens", "64", "--max-num-seqs", "16", "--block-size", "32")
    with Cluster(tmp_path / "run", str(model), "-dp", "3", *FLAGS, "--dtype", "bfloat16", *chunks) as cluster:
        prompts = [prompt * times for prompt in PROMPTS[:6] for times in (1, 9)]
        streams = run_streams(cluster, prompts, during=lambda: cluster.kill(1), at_tokens=len(prompts) * TOKENS // 2)
        assert cluster.logged("request_readmitted")
        cluster.verify_experts()
    exact, tokenizer = AutoModelForCausalLM.from_pretrained(model), AutoTokenizer.from_pretrained(model)
    for seen in streams:
        assert (seen.error, len(seen.token_ids)) == (None, TOKENS)
        tokens = torch.tensor([tokenizer.encode(seen.prompt) + seen.token_ids])
        with torch.no_grad():
            logits = exact(tokens[:, :-1]).logits[0, -TOKENS:]
        assert (logits.amax(-1) - logits[range(TOKENS), seen.token_ids]).mean() < 0.01


@pytest.mark.thorough
def test_experts_for_pictures_alone_are_not_shared_among_ranks(tmp_path):
    """The first picture would end its rank."""
    model = str(tmp_path / "model")
    status, said = nursery.run("tests.contract.ernie_vl", model, timeout_s=60)
    assert status == 0, said
    no_kernel = '{"custom_ops": ["-rotary_embedding"]}'  # on CPU vLLM calls that of this model wrongly
    flags = (model, *FLAGS, "--trust-remote-code", "--compilation-config", no_kernel)
    env = {"HF_MODULES_CACHE": str(tmp_path / "code")}
    with pytest.raises(AssertionError, match=r"(?s)ended with 2.*two sets of experts.*--language-model-only"):
        Cluster(tmp_path / "refused", *flags, "-dp", "2", env=env, warm=False).__enter__()
    with Cluster(tmp_path / "alone", *flags, "-dp", "1", "--survive-losses", "0", env=env, warm=False) as cluster:
        reference = run_streams(cluster)
    with Cluster(tmp_path / "run", *flags, "-dp", "3", "--language-model-only", env=env, warm=False) as cluster:
        assert_same(run_streams(cluster, during=lambda: cluster.kill(1)), reference)
        cluster.verify_experts()


def test_ranks_with_more_slots_than_there_are_experts_fill_all(tmp_path):
    with Cluster(tmp_path / "run", "--eplb-config", '{"num_redundant_experts": 24}', "-dp", "2") as cluster:
        assert cluster.control("/experts/verify").json()["ok"]
        assert_right(cluster)
