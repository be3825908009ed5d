"""Copies of KV cache blocks, for each way in which vLLM arranges pages in its one allocation."""

import contextlib
import warnings

import pytest
import torch
from torch.overrides import TorchFunctionMode
from vllm.utils import gpu_sync_debug
from vllm.v1.kv_offload.base import CanonicalKVCacheRef, CanonicalKVCaches, CanonicalKVCacheTensor

from elastic_daemon.node.kv_pool.pool import Pool, ShardIO
from elastic_daemon.node.kv_pool.segment import Layout
from elastic_daemon.vllm_compat.kv_transfer import block_copier
from elastic_daemon.vllm_compat.kv_transfer.block_copier import BlockCopier
from elastic_daemon.vllm_compat.kv_transfer.pool_spec import BlockCopy, PoolWorker

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCKS = 12
GEOMETRIES = {
    "layers": ([64] * 48, {0: dict.fromkeys(range(48), 64)}),
    "packed": ([192], {0: {0: 192}, 1: {0: 192}}),
    "mixed-sizes": ([96, 32, 64], {0: {0: 96, 1: 32, 2: 64}}),
    "unaligned": ([12, 18], {0: {0: 12, 1: 18}}),
    "padded-groups": ([64, 64, 64], {0: {0: 64, 1: 64, 2: 64}, 2: {2: 48, 1: 48}}),
}
"""The page size of each tensor, and for each cache group the bytes that it uses in the pages of its tensors."""


class Cache:
    """A KV cache of random bytes."""

    def __init__(self, geometry):
        sizes, self.groups = GEOMETRIES[geometry]
        self.block_bytes = sum(sizes)
        self.memory = torch.randint(-128, 128, (BLOCKS * self.block_bytes,), dtype=torch.int8)
        self.tensors = [part.view(BLOCKS, -1) for part in self.memory.split([BLOCKS * size for size in sizes])]
        caches = CanonicalKVCaches(
            [CanonicalKVCacheTensor(tensor, tensor.shape[1]) for tensor in self.tensors],
            [[CanonicalKVCacheRef(*page) for page in pages.items()] for pages in self.groups.values()],
        )
        self.copier = BlockCopier(caches, list(self.groups), self.block_bytes)

    def pages(self, group, block):
        return [self.tensors[index][block, :size] for index, size in self.groups[group].items()]


class Calls(TorchFunctionMode):
    """Records the calls that would launch a kernel or a copy, and reports blocking copies as torch does on a GPU."""

    def __init__(self, *, warns=False):
        super().__init__()
        self.made, self._warns = [], warns

    def __torch_function__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        name = func.__name__
        if name.startswith(("index_", "copy_", "__setitem__")) or (name == "__getitem__" and not result._is_view()):
            self.made.append((name, result))
        if self._warns and name in ("to", "copy_"):
            warnings.warn("called a synchronizing CUDA operation", stacklevel=1)
        return result


@pytest.fixture
def pinned(monkeypatch):
    """Take the GPU's path on CPU tensors. Return the tensors that would be pinned."""
    empty, tensors = torch.empty, []

    def allocate(*args, pin_memory=False, **kwargs):
        tensor = empty(*args, **kwargs)
        tensors.extend([tensor] * pin_memory)
        return tensor

    monkeypatch.setattr(block_copier, "is_accelerator", lambda device: True)
    monkeypatch.setattr(torch, "empty", allocate)
    monkeypatch.setattr(torch, "Stream", lambda device: contextlib.nullcontext())
    return tensors


@pytest.mark.parametrize("as_gpu", [False, True])
@pytest.mark.parametrize("buffer_blocks", [0, 2, 100])
@pytest.mark.parametrize("geometry", GEOMETRIES)
def test_a_load_restores_the_stored_pages_and_changes_nothing_else(
    geometry, buffer_blocks, as_gpu, request, monkeypatch, tmp_path
):
    if as_gpu:
        request.getfixturevalue("pinned")
    monkeypatch.setattr(block_copier, "STAGING_BYTES", buffer_blocks * sum(GEOMETRIES[geometry][0]))
    source, target, expected = Cache(geometry), Cache(geometry), Cache(geometry)
    assert len(source.copier.rows) == max(1, buffer_blocks)
    pool = Pool(tmp_path, Layout(bytes(32), source.block_bytes))
    pool.create_segment("a.kv", 1 << 16)
    locations = pool.reserve("request", [bytes([key]) for key in range(5)], range(5)).values()
    groups = (list(source.groups) * 5)[:5]
    stores = list(map(BlockCopy, groups, [11, 0, 4, 5, 2], locations))
    loads = list(map(BlockCopy, groups, [3, 11, 1, 0, 8], locations))
    expected.memory.copy_(target.memory)
    for store, load in zip(stores, loads, strict=True):
        for new, old in zip(expected.pages(*load[:2]), source.pages(*store[:2]), strict=True):
            new.copy_(old)

    io = ShardIO(tmp_path, pool.layout, 0)
    assert PoolWorker(io, source.copier).store(stores)
    assert PoolWorker(io, target.copier).load(loads)
    assert torch.equal(target.memory, expected.memory)
    pool.close()


@pytest.mark.parametrize("geometry", GEOMETRIES)
def test_a_gpu_reads_all_layers_and_groups_with_one_gather_and_one_copy_to_pinned_memory(geometry, pinned):
    cache = Cache(geometry)
    with Calls() as calls:
        cache.copier.read((list(cache.groups) * 4)[:4], [7, 1, 9, 3])
    assert [name for name, _ in calls.made] == ["index_select", "copy_"]
    (host,), (_, destination) = pinned, calls.made[1]
    assert destination.data_ptr() == host.data_ptr() and destination.is_contiguous()
    assert destination.nbytes == 4 * cache.block_bytes
    assert host.nbytes <= block_copier.STAGING_BYTES


def test_a_load_passes_the_sync_check_of_a_step(pinned, monkeypatch):
    monkeypatch.setattr(gpu_sync_debug, "_SYNC_CHECK_MODE", "error")
    monkeypatch.setattr(gpu_sync_debug, "_sync_check_enabled", True)
    monkeypatch.setattr(torch.cuda, "get_sync_debug_mode", int)
    monkeypatch.setattr(torch.cuda, "set_sync_debug_mode", lambda _: None)
    cache = Cache("layers")
    cache.copier.rows[0] = 7
    with Calls(warns=True):
        with pytest.raises(RuntimeError, match="sync detected"):
            gpu_sync_debug.with_gpu_sync_check(cache.memory.to)("cpu")
        gpu_sync_debug.with_gpu_sync_check(cache.copier.write)([0], [5])
    assert torch.cat(cache.pages(0, 5)).unique().tolist() == [7]
