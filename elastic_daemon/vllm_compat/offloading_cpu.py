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

from elastic_daemon.vllm_compat.offloading import ShardSpec


class CopyingSpec(ShardSpec):
    """vLLM's books of what is offloaded, with copies of our own."""

    def get_worker(self, kv_caches: CanonicalKVCaches) -> OffloadingWorker:
        if self.blocks_per_chunk != 1:
            raise ValueError("on CPU blocks are offloaded one by one: leave out block_size and blocks_per_chunk")
        return CopyingWorker(kv_caches, self.num_chunks)


class CopyingWorker(OffloadingWorker):
    """Each copy is complete when it has been asked for."""

    def __init__(self, kv_caches: CanonicalKVCaches, chunks: int) -> None:
        self._refs = kv_caches.group_data_refs
        self._cache = [one.tensor.view(torch.int8) for one in kv_caches.tensors]
        self._kept = [torch.empty((chunks, one.page_size_bytes), dtype=torch.int8) for one in kv_caches.tensors]
        self._done: list[TransferResult] = []

    def submit_store(self, job_id: int, src_spec: GPULoadStoreSpec, dst_spec: LoadStoreSpec) -> bool:
        return self._copy(job_id, src_spec, dst_spec, store=True)

    def submit_load(self, job_id: int, src_spec: LoadStoreSpec, dst_spec: GPULoadStoreSpec) -> bool:
        return self._copy(job_id, dst_spec, src_spec, store=False)

    def _copy(self, job_id: int, cached: GPULoadStoreSpec, kept: LoadStoreSpec, *, store: bool) -> bool:
        copied = 0
        for tensor, size, ours, theirs in self._parts(cached, kept):
            cache, away = self._cache[tensor], self._kept[tensor]
            if store:
                away[theirs, :size] = cache[ours, :size]
            else:
                cache[ours, :size] = away[theirs, :size]
            copied += size * len(ours)
        self._done.append(TransferResult(job_id, True, copied, 0.0))
        return True

    def _parts(
        self, cached: GPULoadStoreSpec, kept: LoadStoreSpec
    ) -> Iterator[tuple[int, int, torch.Tensor, torch.Tensor]]:
        """Number of a tensor, bytes of a block in it, blocks in the cache, and the places where they are kept."""
        assert isinstance(kept, BlockIDsLoadStoreSpec)
        ours, theirs = torch.from_numpy(cached.block_ids).long(), torch.from_numpy(kept.block_ids).long()
        begin = 0
        for refs, blocks in zip(self._refs, cached.group_sizes, strict=True):
            end = begin + blocks
            for ref in refs:
                yield ref.tensor_idx, ref.page_size_bytes, ours[begin:end], theirs[begin:end]
            begin = end

    def get_finished(self) -> list[TransferResult]:
        done, self._done = self._done, []
        return done

    def wait(self, job_ids: set[int]) -> None:
        """None is under way."""

    def make_compute_wait(self, job_ids: set[int]) -> None:
        """Likewise."""
