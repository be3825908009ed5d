"""A step that is split into chunks gives the same output as one kernel call."""

import pytest
import torch

from elastic_daemon.patches.exact_sums import partial_sums
from elastic_daemon.rank.experts.kernel_chunks import ChunkedKernel

pytestmark = pytest.mark.contract

LIMIT, WIDTH, BLOCKS = 256, 16, 4


def swizzle(scales):
    """Pad to tiles of 128 rows, and interleave each tile's rows in groups of 32, as FP4 kernels expect."""
    padded = torch.nn.functional.pad(scales, (0, 0, 0, -len(scales) % 128))
    return padded.view(-1, 4, 32, BLOCKS).transpose(1, 2).flatten()


def unswizzle(scales, rows):
    assert len(scales) == (rows + -rows % 128) * BLOCKS
    return scales.view(-1, 32, 4, BLOCKS).transpose(1, 2).reshape(-1, BLOCKS)[:rows]


SCALES = {
    "none": (lambda rows: None, lambda scales, rows: 1),
    "static": (lambda rows: torch.tensor(0.5), lambda scales, rows: scales),
    "per token": (lambda rows: torch.rand(rows, 1), lambda scales, rows: scales),
    "per block": (lambda rows: torch.rand(rows, BLOCKS), lambda scales, rows: scales.repeat(1, BLOCKS)),
    "swizzled": (lambda rows: swizzle(torch.rand(rows, BLOCKS)), lambda *args: unswizzle(*args).repeat(1, BLOCKS)),
}


class Kernel:
    """Returns a view of its workspace, as vLLM's kernels do."""

    def __init__(self, expand=lambda *_: 1, exact=False):
        self.expand, self.exact, self.workspace, self.calls = expand, exact, torch.empty(1024, WIDTH), []

    def __call__(self, a1q, a1q_scale, topk_weights, topk_ids, output_alias):
        self.calls.append(len(a1q))
        sums = a1q.double() * self.expand(a1q_scale, len(a1q)) * topk_weights + topk_ids
        output = self.workspace[: len(a1q)].copy_(sums)
        if self.exact:
            partial_sums.put(output, sums)
        return output


def make_step(rows, scales=None, dtype=torch.float32, own_rows=8):
    return {
        "a1q": (100 * torch.rand(rows, WIDTH)).to(dtype),
        "a1q_scale": scales,
        "topk_weights": torch.rand(rows, 1),
        "topk_ids": torch.randint(8, (rows, 1)),
        "output_alias": torch.empty(own_rows, WIDTH),
    }


@pytest.mark.parametrize("scales", SCALES)
@pytest.mark.parametrize(("rows", "calls"), [(256, [256]), (257, [256, 1]), (512, [256, 256]), (700, [256, 256, 188])])
def test_chunks_give_the_output_of_one_call(scales, rows, calls):
    make, expand = SCALES[scales]
    step, kernel = make_step(rows, make(rows), torch.float32 if scales == "none" else torch.int8), Kernel(expand)
    expected = Kernel(expand)(**step)
    assert torch.equal(ChunkedKernel(kernel, LIMIT)(**step), expected)
    assert kernel.calls == calls


def test_outputs_replace_gathered_tokens_but_not_the_layers_input():
    gathered, own = make_step(700), make_step(700, own_rows=700)
    before = own["a1q"].clone()
    assert ChunkedKernel(Kernel(), LIMIT)(**gathered) is gathered["a1q"]
    ChunkedKernel(Kernel(), LIMIT)(**own)
    assert torch.equal(own["a1q"], before)


def test_exact_sums_of_all_chunks_reach_the_combine():
    step = make_step(700)
    expected = partial_sums.take(Kernel(exact=True)(**step))
    sums = partial_sums.take(ChunkedKernel(Kernel(exact=True), LIMIT)(**step))
    assert sums.dtype == torch.float64 and torch.equal(sums, expected)
