"""A simulated rank that offloads KV blocks to host memory."""

import pytest
import torch
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.v1.kv_offload.base import CanonicalKVCacheRef, CanonicalKVCaches, CanonicalKVCacheTensor
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.vllm_compat.kv_transfer import connectors, offloading
from elastic_daemon.vllm_compat.kv_transfer.offloading_cpu import HostCopyWorker
from tests.contract.rank.engine.moving_blocks import World
from tests.contract.rank.engine.scheduler_parts import attention, cache, page_bytes, sliding

BLOCK, BLOCKS, HOST_BLOCKS = 16, 17, 30
"""Tokens per block, blocks in the KV cache, and blocks in host memory."""


class OffloadingWorld(World):
    block = BLOCK

    def __init__(
        self, kind: type[ElasticScheduler], monkeypatch: pytest.MonkeyPatch, seed: int, window: int | None
    ) -> None:
        """`window` adds a sliding-window layer of that size."""
        super().__init__(seed, [256, *([] if window is None else [window])])
        config = self.config(kind, kv_offloading_size=HOST_BLOCKS * 4096 / (1 << 30))
        connectors.install_kv_connector(config, "cpu")
        layers = attention(BLOCK)
        groups = [layers] if window is None else [layers, sliding(BLOCK, window)]
        blocks = config.cache_config.num_gpu_blocks = BLOCKS * len(groups)
        kv_cache = cache(blocks, *groups)
        self.scheduler = kind(config, kv_cache, StructuredOutputManager(config), BLOCK)
        self.worker = offloading.ElasticOffloadingConnector(config, KVConnectorRole.WORKER, kv_cache)
        self.cache = torch.zeros((blocks, page_bytes(layers)), dtype=torch.int8)
        tensor = CanonicalKVCacheTensor(self.cache, page_bytes(layers))
        refs = [[CanonicalKVCacheRef(0, page_bytes(layers))] for _ in groups]
        assert self.worker.connector_worker is not None
        connector_worker, caches = self.worker.connector_worker, CanonicalKVCaches([tensor], refs)
        connector_worker.worker, connector_worker._kv_caches = HostCopyWorker(caches, HOST_BLOCKS), caches
        monkeypatch.setattr(offloading, "get_kv_transfer_group", lambda: self.worker)
