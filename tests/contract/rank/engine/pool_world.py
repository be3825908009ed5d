"""The simulation of `moving_blocks` with the KV pool's connector on both the scheduler's side and the worker's."""

from pathlib import Path

import pytest
import torch
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.kv_offload.base import CanonicalKVCacheRef, CanonicalKVCaches, CanonicalKVCacheTensor
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.vllm_compat.kv_transfer import pool_connector
from elastic_daemon.vllm_compat.kv_transfer.pool_config import make_transfer_config
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import PoolConnector
from elastic_daemon.vllm_compat.kv_transfer.pool_spec import PoolOptions
from tests.contract.rank.engine.moving_blocks import World
from tests.contract.rank.engine.scheduler_parts import attention, cache, page_bytes, sliding

POOL_BYTES = 1 << 17


def pool_transfer_config(directory: Path, incarnation: int = 1) -> KVTransferConfig:
    return make_transfer_config(PoolOptions(str(directory), incarnation, POOL_BYTES, "model"))


def make_pool_worker(config: VllmConfig, kv_cache: KVCacheConfig) -> tuple[PoolConnector, torch.Tensor]:
    """Return the worker's connector, and the KV cache as [blocks, bytes]."""
    size = page_bytes(kv_cache.kv_cache_groups[0])
    blocks = torch.zeros((kv_cache.num_blocks, size), dtype=torch.int8)
    refs = [[CanonicalKVCacheRef(0, size)] for _ in kv_cache.kv_cache_groups]
    caches = CanonicalKVCaches([CanonicalKVCacheTensor(blocks, size)], refs)
    connector = PoolConnector(config, KVConnectorRole.WORKER, kv_cache)
    worker = connector.connector_worker
    worker.worker, worker._kv_caches = worker.spec.get_worker(caches), caches
    return connector, blocks


class PoolWorld(World):
    """One rank. Only the newest one can run, because vLLM keeps the worker's connector in a global."""

    block = 16

    def __init__(
        self,
        kind: type[ElasticScheduler],
        monkeypatch: pytest.MonkeyPatch,
        directory: Path,
        *,
        seed: int = 0,
        window: int | None = None,
        incarnation: int = 1,
        blocks: int = 17,
    ) -> None:
        """`window` adds a sliding-window layer of that size."""
        super().__init__(seed, [256, *([] if window is None else [window])])
        monkeypatch.setattr(pool_connector, "MIN_TOKENS", 2 * self.block)
        config = self.config(kind)
        config.kv_transfer_config = pool_transfer_config(directory, incarnation)
        groups = [attention(self.block), *([] if window is None else [sliding(self.block, window)])]
        config.cache_config.num_gpu_blocks = blocks * len(groups)
        kv_cache = cache(blocks * len(groups), *groups)
        self.scheduler = kind(config, kv_cache, StructuredOutputManager(config), self.block)
        self.worker, self.cache = make_pool_worker(config, kv_cache)
        monkeypatch.setattr(kv_transfer_state, "_KV_CONNECTOR_AGENT", self.worker)

    def before_update(self) -> None:
        self.scheduler.connector.on_step_completed()
