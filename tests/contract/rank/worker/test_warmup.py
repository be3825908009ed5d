"""A rank warms up for smaller groups with vLLM's model runner, and is unchanged afterwards."""

import re
from pathlib import Path
from typing import Any

import pytest
from vllm.model_executor.layers.fused_moe.fused_moe import get_default_config

from elastic_daemon.rank.warmup_sizes import (
    KERNEL_TOKEN_BUCKETS,
    TRITON_ALIGNMENT,
    get_group_token_counts,
    get_local_token_counts,
)
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.support import fork_server

pytestmark = pytest.mark.long

TIMEOUT_S = 180
TOP_K = 2  # of the bundled model


def test_warmup_covers_smaller_groups_and_restores_the_rank(tmp_path: Path) -> None:
    result = fork_server.run_for_json(
        "tests.contract.rank.worker.warmup_rank", str(BUNDLED_MODEL), str(tmp_path), timeout_s=TIMEOUT_S
    )
    expected = [
        [group_size, tokens, group_size * result["slots"]]
        for group_size in (4, 3, 2)
        for tokens in get_group_token_counts(group_size, 256, 4 * result["slots"], TOP_K)
    ]
    assert result["steps"] == expected + [[4, 4 * local, 4 * result["slots"]] for local in get_local_token_counts(256)]
    assert set(result["logits"]) == {1, 2, 4, 8}
    assert result["unchanged"]
    assert result["peak"] == 4 * 256, "the measured peak includes the dispatch of the largest step"


@pytest.mark.parametrize(
    ("bypass", "layer", "group_size"), [("always", 0, 4), ("few tokens", 1, 4), ("after a loss", 1, 2)]
)
def test_model_that_bypasses_moe_layers_is_refused(tmp_path, bypass, layer, group_size):
    args = (str(BUNDLED_MODEL), str(tmp_path), bypass)
    result = fork_server.run_for_json("tests.contract.rank.worker.warmup_rank", *args, timeout_s=TIMEOUT_S)
    assert result["refused"].startswith(f"model.layers.{layer}.")
    assert re.search(rf"\s1\b\D*\b{group_size}\b", result["refused"]), "names the batch size and the group size"


@pytest.mark.parametrize(
    ("group_size", "slots", "top_k"), [(4, 8, 2), (4, 6, 2), (4, 44, 8), (8, 36, 8), (16, 18, 8), (6, 10, 4)]
)
@pytest.mark.parametrize("quantized", [{"dtype": None}, {"dtype": "fp8_w8a8", "block_shape": [128, 128]}])
def test_no_step_after_a_loss_needs_a_new_kernel(
    group_size: int, slots: int, top_k: int, quantized: dict[str, Any]
) -> None:
    """This holds for any number of tokens with vLLM's default configs, which apply to devices without tuned ones."""
    sizes = (group_size, group_size - 1, group_size - 2)
    warmed_up = {
        kernel
        for size in sizes
        for tokens in get_group_token_counts(size, KERNEL_TOKEN_BUCKETS[-1], group_size * slots, top_k)
        for kernel in kernels(tokens, group_size * slots, top_k, quantized)
    }
    for size in sizes[1:]:
        for tokens in range(size, KERNEL_TOKEN_BUCKETS[-1] + 1):
            needed = set(kernels(tokens, group_size * slots, top_k, quantized))
            assert needed <= warmed_up, f"{size} ranks with {tokens} tokens in all"


def kernels(tokens: int, experts: int, top_k: int, quantized: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return the specializations of a MoE layer's two GEMMs, as in vLLM's `invoke_fused_moe_triton_kernel`."""
    config = get_default_config(tokens, experts, N=64, K=128, topk=top_k, **quantized)
    block, rows = config["BLOCK_SIZE_M"], tokens * top_k
    padded = rows + experts * (block - 1)
    if rows < experts:
        padded = min(rows * block, padded)
    variants: list[tuple[object, ...]] = []
    for inputs, fanout in ((tokens, top_k), (rows, 1)):
        launched = min(padded, inputs * fanout * block) if inputs < block else padded
        variants.append((fanout > 1, *config.items(), rows % TRITON_ALIGNMENT == 0, launched % TRITON_ALIGNMENT == 0))
    return variants
