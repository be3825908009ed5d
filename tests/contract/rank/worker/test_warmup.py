"""A rank rehearses the groups to come with vLLM's own model runner, and is as before afterwards."""

from __future__ import annotations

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

LIMIT_S = 180
CHOSEN = 2
"""Experts of a token of the bundled model."""


def test_a_rank_steps_as_in_smaller_groups_and_is_as_before(tmp_path: Path) -> None:
    found = fork_server.run_for_json(
        "tests.contract.rank.worker.warmup_rank", str(BUNDLED_MODEL), str(tmp_path), timeout_s=LIMIT_S
    )
    expected = [
        [members, tokens, members * found["slots"]]
        for members in (4, 3, 2)
        for tokens in get_group_token_counts(members, 256, 4 * found["slots"], CHOSEN)
    ]
    assert found["steps"] == expected + [[4, 4 * own, 4 * found["slots"]] for own in get_local_token_counts(256)]
    assert set(found["logits"]) == {1, 2, 4, 8}
    assert found["unchanged"]
    assert found["peak"] == 4 * 256, "what is measured for a larger group spans the dispatch of the largest step"


@pytest.mark.parametrize(
    ("short_cut", "layer", "members"), [("always", 0, 4), ("few tokens", 1, 4), ("after a loss", 1, 2)]
)
def test_a_model_that_goes_past_expert_layers_is_refused(tmp_path, short_cut, layer, members):
    arguments = (str(BUNDLED_MODEL), str(tmp_path), short_cut)
    refused = fork_server.run_for_json("tests.contract.rank.worker.warmup_rank", *arguments, timeout_s=LIMIT_S)[
        "refused"
    ]
    assert refused.startswith(f"model.layers.{layer}.")
    assert f"in a step of size 1 in a group of {members} the model's code goes past it" in refused


@pytest.mark.parametrize(
    ("members", "slots", "chosen"), [(4, 8, 2), (4, 6, 2), (4, 44, 8), (8, 36, 8), (16, 18, 8), (6, 10, 4)]
)
@pytest.mark.parametrize("quantized", [{"dtype": None}, {"dtype": "fp8_w8a8", "block_shape": [128, 128]}])
def test_no_step_after_a_loss_needs_a_kernel_for_the_first_time(
    members: int, slots: int, chosen: int, quantized: dict[str, Any]
) -> None:
    """Of whatever number of tokens, with vLLM's defaults, where it has no tuned table for the device."""
    sizes = (members, members - 1, members - 2)
    rehearsed = {
        kernel
        for size in sizes
        for tokens in get_group_token_counts(size, KERNEL_TOKEN_BUCKETS[-1], members * slots, chosen)
        for kernel in kernels(tokens, members * slots, chosen, quantized)
    }
    for size in sizes[1:]:
        for tokens in range(size, KERNEL_TOKEN_BUCKETS[-1] + 1):
            needed = set(kernels(tokens, members * slots, chosen, quantized))
            assert needed <= rehearsed, f"{size} ranks with {tokens} tokens in all"


def kernels(tokens: int, experts: int, chosen: int, quantized: dict[str, Any]) -> list[tuple[object, ...]]:
    """What the two products of an expert layer are compiled for, as in vLLM's `invoke_fused_moe_triton_kernel`."""
    config = get_default_config(tokens, experts, N=64, K=128, topk=chosen, **quantized)
    block, rows = config["BLOCK_SIZE_M"], tokens * chosen
    padded = rows + experts * (block - 1)
    if rows < experts:
        padded = min(rows * block, padded)
    found: list[tuple[object, ...]] = []
    for given, each in ((tokens, chosen), (rows, 1)):
        launched = min(padded, given * each * block) if given < block else padded
        found.append((each > 1, *config.items(), rows % TRITON_ALIGNMENT == 0, launched % TRITON_ALIGNMENT == 0))
    return found
