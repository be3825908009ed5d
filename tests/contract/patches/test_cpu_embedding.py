"""A TP worker on CPU masks its vocabulary shard without invoking torch.compile."""

import pytest
import torch
from vllm.model_executor.layers import vocab_parallel_embedding as embedding

from elastic_daemon.patches import cpu

pytestmark = pytest.mark.contract


def test_tokens_are_masked_without_a_compiler(undo_patches):
    cpu.install()
    cpu.install()
    with torch.compiler.set_stance("fail_on_recompile"):
        rows, foreign = embedding.get_masked_input_and_mask(torch.tensor([3, 64, 127, 63]), 64, 128, 0, 128, 128)
    assert (rows.tolist(), foreign.tolist()) == ([0, 0, 63, 0], [True, False, False, True])
