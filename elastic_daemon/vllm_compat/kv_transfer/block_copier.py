"""Copies whole KV cache blocks to and from host memory, with a fixed number of kernels for any number of layers."""

import contextlib
import math
from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from vllm.utils.gpu_sync_debug import gpu_sync_allowed
from vllm.v1.kv_offload.base import CanonicalKVCaches

from elastic_daemon.node.kv_pool.segment import Bytes
from elastic_daemon.vllm_compat.devices import is_accelerator

STAGING_BYTES: Final = 32 << 20
"""The size of the host buffer, and of the device buffer on a GPU. Each holds at least one block."""


class BlockCopier:
    """Copies blocks between the KV cache and `rows`, which has one row of host memory per block.

    vLLM places all layers in one allocation. This class views it as equal *chunks*, usually one layer's page each, so
    that a single index selects the blocks of all layers and cache groups.
    """

    def __init__(self, kv_caches: CanonicalKVCaches, group_ids: Sequence[int], block_bytes: int) -> None:
        tensors = [cache.tensor.view(torch.uint8) for cache in kv_caches.tensors]
        storage, device = tensors[0].untyped_storage(), tensors[0].device
        assert all(t.untyped_storage().data_ptr() == storage.data_ptr() for t in tensors), "vLLM allocates one buffer"
        pages = {
            group: [
                (tensors[index].storage_offset(), tensors[index].stride(0), size)
                for index, size in {ref.tensor_idx: ref.page_size_bytes for ref in refs}.items()
            ]
            for group, refs in zip(group_ids, kv_caches.group_data_refs, strict=True)
        }
        chunk_bytes = math.gcd(block_bytes, *(value for group in pages.values() for page in group for value in page))
        dtype = torch.uint8 if chunk_bytes % 8 else torch.int64  # a scatter copies one element at a time
        memory = torch.empty(0, dtype=torch.uint8, device=device).set_(storage)
        self._cache = memory[: len(memory) - len(memory) % chunk_bytes].view(-1, chunk_bytes).view(dtype)

        # By group, for each chunk of a row: its index in block 0, and the distance to the next block. A group that does
        # not fill a row repeats its chunks, so a load writes the same bytes twice instead of touching another block.
        self._first, self._stride = np.zeros((2, max(group_ids) + 1, block_bytes // chunk_bytes), np.int64)
        for group, group_pages in pages.items():
            offsets, strides, counts = np.array(group_pages).T // chunk_bytes
            chunks = np.concatenate([offset + np.arange(count) for offset, count in zip(offsets, counts, strict=True)])
            assert len(chunks) * chunk_bytes <= block_bytes, "a row holds a block of any group"
            self._first[group] = np.resize(chunks, self._first.shape[1])
            self._stride[group] = np.resize(strides.repeat(counts), self._first.shape[1])

        num_rows, on_device = max(1, STAGING_BYTES // block_bytes), is_accelerator(device)
        shape = (num_rows * block_bytes // chunk_bytes, self._cache.shape[1])
        self._host = torch.empty(shape, dtype=dtype, device="cpu", pin_memory=on_device)
        self._gathered = torch.empty(shape, dtype=dtype, device=device) if on_device else self._host
        # On the main stream, a gather would wait for the next step, which is already queued.
        self._stream = torch.Stream(device) if on_device else contextlib.nullcontext()
        self.rows: Bytes = self._host.view(torch.uint8).numpy().reshape(num_rows, block_bytes)

    def read(self, groups: Sequence[int], block_ids: Sequence[int]) -> None:
        """Copy blocks of completed steps to the first rows, and wait for the copy."""
        with self._stream:
            index = self._make_index(groups, block_ids)
            gathered = torch.index_select(self._cache, 0, index, out=self._gathered[: len(index)])
            if self._gathered is not self._host:
                self._host[: len(index)].copy_(gathered)

    def write(self, groups: Sequence[int], block_ids: Sequence[int]) -> None:
        """Copy the first rows to blocks, after the steps that are queued. The rows can be reused on return."""
        with gpu_sync_allowed():  # this runs inside a step, where VLLM_GPU_SYNC_CHECK would crash the rank
            index = self._make_index(groups, block_ids)
            # Not through the buffer of `read`, whose stream does not wait for this kernel.
            self._cache.index_copy_(0, index, self._host[: len(index)].to(self._cache.device))

    def _make_index(self, groups: Sequence[int], block_ids: Sequence[int]) -> torch.Tensor:
        at = np.array(groups)
        index = self._first[at] + self._stride[at] * np.array(block_ids)[:, None]
        return torch.from_numpy(index.ravel()).to(self._cache.device)
