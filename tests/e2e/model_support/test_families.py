"""Other model families and expert placements produce the same tokens as stock vLLM on one rank."""

import json
from pathlib import Path

import pytest

from tests.e2e.cluster import (
    BUNDLED_COPY_FLAGS,
    PROMPTS,
    TOKENS,
    Cluster,
    assert_correct_output,
    assert_same,
    log_records,
    run_streams,
)
from tests.e2e.stock_tokens import stock_tokens
from tests.support import fork_server

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_expert_rebalancing_changes_no_token(tmp_path: Path) -> None:
    balancing = json.dumps({"step_interval": 10, "window_size": 2})  # each window sees a different load
    with Cluster(tmp_path / "run", "--eplb-config", balancing) as cluster:
        placed = cluster.control("/experts").json()
        for _ in range(2):
            assert_correct_output(cluster)
        assert cluster.control("/experts").json() != placed
        assert cluster.log.count("experts_rearranged") >= 2
        cluster.verify_experts()


def test_qwen3_moe_matches_stock_through_a_kill(checkpoint_cache, tmp_path: Path) -> None:
    model = checkpoint_cache.path("tests.e2e.models", "qwen3_moe")
    expected = stock_tokens(model, PROMPTS, TOKENS)
    with Cluster(tmp_path / "run", str(model), "--data-parallel-size", "3", *BUNDLED_COPY_FLAGS) as cluster:
        reference = run_streams(cluster)
        assert [seen.token_ids for seen in reference] == expected
        assert_same(run_streams(cluster, during=lambda: cluster.kill(1)), reference)
        cluster.verify_experts()


def test_deepseek_v2_matches_stock_through_a_kill(checkpoint_cache, tmp_path: Path) -> None:
    model = checkpoint_cache.path("tests.e2e.models", "deepseek_v2")
    expected = stock_tokens(model, PROMPTS, TOKENS)
    flags = ("-dp", "3", "--attention-backend", "CPU_MLA", *BUNDLED_COPY_FLAGS)
    with Cluster(tmp_path / "run", str(model), *flags) as cluster:
        reference = run_streams(cluster)
        assert [seen.token_ids for seen in reference] == expected
        assert_same(run_streams(cluster, during=lambda: cluster.kill(1)), reference)
        cluster.verify_experts()


@pytest.mark.skipif("amx_tile" not in Path("/proc/cpuinfo").read_text(), reason="the CPU has no AMX")
def test_amx_mla_kernel_survives_a_kill(checkpoint_cache, tmp_path):
    """This kernel is bfloat16 only, where near-ties flip. A token from the wrong prompt would be 0.3 nats off."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = checkpoint_cache.path("tests.e2e.models", "deepseek_v2")
    chunks = ("--max-num-batched-tokens", "64", "--max-num-seqs", "16", "--block-size", "32")
    flags = ("-dp", "3", *BUNDLED_COPY_FLAGS, "--dtype", "bfloat16", *chunks)
    with Cluster(tmp_path / "run", str(model), *flags) as cluster:
        prompts = [prompt * times for prompt in PROMPTS[:6] for times in (1, 9)]
        streams = run_streams(cluster, prompts, during=lambda: cluster.kill(1), at_tokens=len(prompts) * TOKENS // 2)
        assert cluster.readmitted()
        cluster.verify_experts()
    exact = AutoModelForCausalLM.from_pretrained(model, use_kernels=False)
    tokenizer = AutoTokenizer.from_pretrained(model)
    for seen in streams:
        assert (seen.error, len(seen.token_ids)) == (None, TOKENS)
        tokens = torch.tensor([tokenizer.encode(seen.prompt) + seen.token_ids])
        with torch.no_grad():
            logits = exact(tokens[:, :-1]).logits[0, -TOKENS:]
        assert (logits.amax(-1) - logits[range(TOKENS), seen.token_ids]).mean() < 0.01


def test_model_with_separate_vision_experts_needs_one_rank_or_text_only(tmp_path):
    """Otherwise the first image would crash its rank."""
    model = str(tmp_path / "model")
    status, output = fork_server.run("tests.contract.models.ernie_vl", model, timeout_s=60)
    assert status == 0, output
    no_kernel = '{"custom_ops": ["-rotary_embedding"]}'  # on CPU, vLLM calls this kernel incorrectly for this model
    flags = (model, *BUNDLED_COPY_FLAGS, "--trust-remote-code", "--compilation-config", no_kernel)
    env = {"HF_MODULES_CACHE": str(tmp_path / "code")}
    status, log = Cluster(tmp_path / "refused", *flags, "-dp", "2", env=env, warm=False).wait_for_exit()
    assert status == 2 and "--language-model-only" in log_records(log, "stopped")[0]["reason"]
    with Cluster(tmp_path / "alone", *flags, "-dp", "1", "--survive-losses", "0", env=env, warm=False) as cluster:
        reference = run_streams(cluster)
    with Cluster(tmp_path / "run", *flags, "-dp", "3", "--language-model-only", env=env, warm=False) as cluster:
        assert_same(run_streams(cluster, during=lambda: cluster.kill(1)), reference)
        cluster.verify_experts()


def test_more_slots_than_experts_are_all_filled(tmp_path):
    with Cluster(tmp_path / "run", "--eplb-config", '{"num_redundant_experts": 24}', "-dp", "2") as cluster:
        assert cluster.control("/experts/verify").json()["ok"]
        assert_correct_output(cluster)
