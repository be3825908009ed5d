"""Which kernels apply `top_p` to a row on a GPU. tests/gpu/test_invariant_sampling.py runs them."""

from collections import defaultdict

import pytest
import torch
from vllm.v1.sample.ops import topk_topp_sampler as sampler
from vllm.v1.sample.ops import topk_topp_triton as kernels

from elastic_daemon import patches
from elastic_daemon.patches.batch_invariance import mask_top_p_per_row
from elastic_daemon.vllm_compat.by_version import VLLM

pytestmark = [
    pytest.mark.contract,
    pytest.mark.skipif(not patches.is_needed("invariance.top_p"), reason="it has one kernel for all steps"),
    pytest.mark.newer_vllm,
]

WORDS, MULTIPROCESSORS = 256, 132
SIZES = (1, 7, 64, 65, 200)


class AsOnGpu(torch.Tensor):
    device = torch.device("cuda", 0)


@pytest.fixture
def ways(monkeypatch):
    """Return a function that masks a batch and reports each row's kernel, slice count and arguments."""
    seen = defaultdict(list)

    def note(way, logits, k, p):
        for row, number in enumerate(logits[:, 0].tolist()):
            seen[number].append((way, None if k is None else int(k[row]), float(p[row])))

    def whole(logits, _buffer, _table, _other_table, k, p, *_):
        note("whole", logits, k, p)

    def sliced(logits, k, p, _value, multiprocessors):
        sizes = (multiprocessors,) if VLLM.has_runner_v1 else (WORDS, multiprocessors)
        note(kernels._topp_split_count(len(logits), *sizes), logits, k, p)

    def mask(rows, with_k):
        seen.clear()
        numbers = torch.arange(rows)
        logits = numbers.float()[:, None].repeat(1, WORDS).as_subclass(AsOnGpu)
        sampler.apply_top_k_top_p(logits, numbers + 1 if with_k else None, 1 / (numbers + 2))
        return [seen[number] for number in range(rows)]

    stand_ins = {"_topk_topp": whole, "_apply_topp_split": sliced, "num_compute_units": lambda _: MULTIPROCESSORS}
    for name in ("_TRITON_BUFFER_CACHE", "_TRITON_TABLE_CACHE"):
        stand_ins[name] = {}
    for name, stand_in in (stand_ins | {"_topp_split_count": kernels._topp_split_count}).items():
        monkeypatch.setattr(kernels, name, stand_in)
    monkeypatch.setattr(sampler, "HAS_TRITON", True)
    monkeypatch.setattr(sampler, "apply_top_k_top_p_triton", kernels.apply_top_k_top_p_triton, raising=False)
    return mask


def test_stock_vllm_selects_the_kernel_by_batch_size(ways):
    assert [ways(rows, False)[0][0][0] for rows in SIZES] == [32, 16, 2, "whole", "whole"]


@pytest.mark.parametrize("with_k", [False, True])
def test_each_row_is_masked_as_if_it_were_alone(ways, with_k):
    alone = [way for way, *_ in ways(1, with_k)[0]]
    mask_top_p_per_row()
    for rows in SIZES:
        for number, row in enumerate(ways(rows, with_k)):
            assert row == [(way, number + 1 if with_k else None, pytest.approx(1 / (number + 2))) for way in alone]
