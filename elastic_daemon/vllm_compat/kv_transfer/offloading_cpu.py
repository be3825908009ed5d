"""Blocks of the KV cache offloaded by a rank on CPU: vLLM has copies to and from GPUs only."""

from __future__ import annotations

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
    """vLLM's books of what is offloaded, with copies of our own."""

    def get_worker(self, kv_caches: CanonicalKVCaches) -> OffloadingWorker:
        if self.blocks_per_chunk != 1:
            raise ValueError("on CPU blocks are offloaded one by one: leave out block_size and blocks_per_chunk")
        return HostCopyWorker(kv_caches, self.num_chunks)


class HostCopyWorker(OffloadingWorker):
    """Each copy is complete when it has been asked for."""

    def __init__(self, kv_caches: CanonicalKVCaches, chunks: int) -> None:
        self._refs = kv_caches.group_data_refs
        self._cache = [one.tensor.view(torch.int8) for one in kv_caches.tensors]
        self._offloaded = [torch.empty((chunks, one.page_size_bytes), dtype=torch.int8) for one in kv_caches.tensors]
        self._finished: list[TransferResult] = []

    def submit_store(self, job_id: int, src_spec: GPULoadStoreSpec, dst_spec: LoadStoreSpec) -> bool:
        return self._copy(job_id, src_spec, dst_spec, store=True)

    def submit_load(self, job_id: int, src_spec: LoadStoreSpec, dst_spec: GPULoadStoreSpec) -> bool:
        return self._copy(job_id, dst_spec, src_spec, store=False)

    def _copy(self, job_id: int, cache_spec: GPULoadStoreSpec, offload_spec: LoadStoreSpec, *, store: bool) -> bool:
        copied = 0
        for tensor, size, ours, theirs in self._iter_copies(cache_spec, offload_spec):
            cache, away = self._cache[tensor], self._offloaded[tensor]
            if store:
                away[theirs, :size] = cache[ours, :size]
            else:
                cache[ours, :size] = away[theirs, :size]
            copied += size * len(ours)
        self._finished.append(TransferResult(job_id, True, copied, 0.0))
        return True

    def _iter_copies(
        self, cache_spec: GPULoadStoreSpec, offload_spec: LoadStoreSpec
    ) -> Iterator[tuple[int, int, torch.Tensor, torch.Tensor]]:
        """Number of a tensor, bytes of a block in it, blocks in the cache, and the places where they are kept."""
        assert isinstance(offload_spec, BlockIDsLoadStoreSpec)
        ours, theirs = torch.from_numpy(cache_spec.block_ids).long(), torch.from_numpy(offload_spec.block_ids).long()
        begin = 0
        for refs, blocks in zip(self._refs, cache_spec.group_sizes, strict=True):
            end = begin + blocks
            for ref in refs:
                yield ref.tensor_idx, ref.page_size_bytes, ours[begin:end], theirs[begin:end]
            begin = end

    def get_finished(self) -> list[TransferResult]:
        done, self._finished = self._finished, []
        return done

    def wait(self, job_ids: set[int]) -> None:
        """None is under way."""

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """Likewise."""
