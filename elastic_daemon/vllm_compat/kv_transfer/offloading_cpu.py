"""KV cache offloading for CPU ranks that have no KV pool. vLLM implements the copies only for GPUs."""

from collections.abc import Iterator

import torch
from vllm.v1.kv_offload.base import (
    BlockIDsLoadStoreSpec,
    CanonicalKVCaches,
    GPULoadStoreSpec,
    LoadStoreSpec,
    OffloadingWorker,
    TransferResult,
)

from elastic_daemon.vllm_compat.kv_transfer.offloading import PerShardOffloadingSpec


class HostCopySpec(PerShardOffloadingSpec):
    """vLLM's offloading spec with a worker that copies within host memory."""

    def get_worker(self, kv_caches: CanonicalKVCaches) -> OffloadingWorker:
        if self.blocks_per_chunk != 1:
            raise ValueError("CPU ranks offload one block at a time: remove block_size and blocks_per_chunk")
        return HostCopyWorker(kv_caches, self.num_chunks)


class HostCopyWorker(OffloadingWorker):
    """Copies blocks synchronously."""

    def __init__(self, kv_caches: CanonicalKVCaches, chunks: int) -> None:
        self._refs = kv_caches.group_data_refs
        self._cache = [cache.tensor.view(torch.int8) for cache in kv_caches.tensors]
        self._offloaded = [
            torch.empty((chunks, cache.page_size_bytes), dtype=torch.int8) for cache in kv_caches.tensors
        ]
        self._finished: list[TransferResult] = []

    def submit_store(self, job_id: int, src_spec: GPULoadStoreSpec, dst_spec: LoadStoreSpec) -> bool:
        return self._copy(job_id, src_spec, dst_spec, store=True)

    def submit_load(self, job_id: int, src_spec: LoadStoreSpec, dst_spec: GPULoadStoreSpec) -> bool:
        return self._copy(job_id, dst_spec, src_spec, store=False)

    def _copy(self, job_id: int, cache_spec: GPULoadStoreSpec, offload_spec: LoadStoreSpec, *, store: bool) -> bool:
        copied = 0
        for index, size, blocks, chunks in self._iter_copies(cache_spec, offload_spec):
            cache, offloaded = self._cache[index], self._offloaded[index]
            if store:
                offloaded[chunks, :size] = cache[blocks, :size]
            else:
                cache[blocks, :size] = offloaded[chunks, :size]
            copied += size * len(blocks)
        self._finished.append(TransferResult(job_id, True, copied, 0.0))
        return True

    def _iter_copies(
        self, cache_spec: GPULoadStoreSpec, offload_spec: LoadStoreSpec
    ) -> Iterator[tuple[int, int, torch.Tensor, torch.Tensor]]:
        """Yield each tensor's index, its page size, the cache block ids and the matching offload chunk ids."""
        assert isinstance(offload_spec, BlockIDsLoadStoreSpec)
        blocks, chunks = torch.from_numpy(cache_spec.block_ids).long(), torch.from_numpy(offload_spec.block_ids).long()
        start = 0
        for refs, count in zip(self._refs, cache_spec.group_sizes, strict=True):
            end = start + count
            for ref in refs:
                yield ref.tensor_idx, ref.page_size_bytes, blocks[start:end], chunks[start:end]
            start = end

    def get_finished(self) -> list[TransferResult]:
        done, self._finished = self._finished, []
        return done

    def wait(self, job_ids: set[int]) -> None:
        """Do nothing: no copy is ever in flight."""

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """Do nothing: no copy is ever in flight."""
