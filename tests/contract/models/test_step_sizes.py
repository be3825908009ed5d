"""The default token budget of a step, and the MoE workspace that it needs."""

from math import prod
from types import SimpleNamespace

import pytest
from vllm.model_executor.layers.fused_moe.experts.triton_moe import TritonExperts

from elastic_daemon.checkpoint.size.estimate import load_text_config
from elastic_daemon.checkpoint.size.moe_workspace import MoeWorkspace
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from tests.contract.models.published_models import MODELS

pytestmark = pytest.mark.contract

LOW_LATENCY = ("--all2all-backend", "deepep_low_latency")


def step_tokens(ranks, *flags):
    deployment = build_deployment(["--model", str(BUNDLED_MODEL), *flags], ranks, 0, "cpu")
    return deployment.config.scheduler_config.max_num_batched_tokens


@pytest.mark.parametrize(
    ("flags", "tokens"),
    [((), 256), (("--max-num-seqs", "512"), 512), (("--max-num-batched-tokens", "1000"), 1000)],
    ids=str,
)
def test_replaced_backend_keeps_its_small_token_budget(flags, tokens):
    assert step_tokens(2, *LOW_LATENCY, *flags) == tokens


def test_other_backends_and_a_single_rank_keep_the_default_budget():
    assert step_tokens(2, "--all2all-backend", "deepep_high_throughput") == step_tokens(2) > 256
    assert step_tokens(1, *LOW_LATENCY) == step_tokens(1) > 256


@pytest.mark.parametrize(("hidden", "intermediate", "top_k"), [(7168, 2048, 8), (2880, 2880, 4), (4096, 14336, 2)])
def test_workspace_estimate_matches_the_kernel(hidden, intermediate, top_k):
    ranks, tokens = 16, 4096
    kernel = SimpleNamespace(adjust_N_for_activation=lambda width, _: width // 2)
    *shapes, _ = TritonExperts.workspace_shapes(kernel, 8192, 2 * intermediate, hidden, top_k, 256, 16, None, None)
    gathered = ranks * tokens * hidden * (1 + 2)  # FP8 tokens and their outputs
    config = {"hidden_size": hidden, "moe_intermediate_size": intermediate, "num_experts_per_tok": top_k}
    assert MoeWorkspace.from_config(config, ranks).bytes_for(tokens) == gathered + 2 * sum(map(prod, shapes))


@pytest.mark.parametrize("model", MODELS)
def test_workspace_is_known_for_every_published_model(tmp_path, model):
    assert MoeWorkspace.from_config(load_text_config(MODELS[model].write(tmp_path)), 8)
