"""Stamps the blocks that vLLM offloads to host memory, and keeps doubted ones from new requests."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext
from vllm.v1.kv_offload.cpu.manager import CPUOffloadingManager
from vllm.v1.request import Request

from elastic_daemon import patches
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.kv_transfer.provenance import Provenance


class StampedOffloads:
    def __init__(
        self, manager: CPUOffloadingManager, provenance: Provenance, get_request: Callable[[ReqContext], Request]
    ) -> None:
        self._manager, self._provenance, self._get_request = manager, provenance, get_request
        self._stamps: dict[int, int] = {}  # by chunk id
        patches.wrap(
            "integrity.stamped_offloads",
            manager,
            lookup=lambda original: partial(self._lookup, original),
            prepare_store=lambda original: partial(self._prepare_store, original),
        )

    def _find_doubted(self, key: OffloadKey, context: ReqContext) -> Any:
        """Return the chunk that has this key, if the request must not use it."""
        if not self._provenance.doubted or (chunk := self._manager._policy.get(key)) is None:
            return None
        return None if self._provenance.may_read(self._get_request(context), self._stamps[chunk.chunk_id]) else chunk

    def _lookup(self, original: Callable[..., LookupResult], key: OffloadKey, req_context: ReqContext) -> LookupResult:
        return original(key, req_context) if self._find_doubted(key, req_context) is None else LookupResult.MISS

    def _prepare_store(
        self, original: Callable[..., Any], keys: Collection[OffloadKey], req_context: ReqContext, **kwargs: Any
    ) -> Any:
        manager, keys = self._manager, list(keys)
        for key in keys:  # vLLM stores no key twice, so a doubted chunk would keep out its replacement
            if (chunk := self._find_doubted(key, req_context)) is not None and chunk.ref_cnt == 0:
                manager._policy.mark_non_evictable(key)
                manager._policy.remove(key)
                manager._num_evictable_cache_chunks -= 1
                VLLM.free_offloaded_chunk(manager, key, chunk)
        if (store := original(keys, req_context, **kwargs)) is not None:
            stamp = self._provenance.stamp(self._get_request(req_context))
            self._stamps.update((manager._policy.get(key).chunk_id, stamp) for key in store.keys_to_store)
        return store
