"""A scheduler for the bundled model."""

from vllm.config import VllmConfig
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from tests.contract.rank.engine.scheduler_parts import attention, cache
from tests.support.documents import ROOT

MODEL = ROOT / "elastic_daemon" / "models" / "tiny_moe"
BLOCK = 16


def make_scheduler(scheduler_cls: type[ElasticScheduler], config: VllmConfig, blocks: int = 64) -> ElasticScheduler:
    config.cache_config.num_gpu_blocks = blocks
    return scheduler_cls(config, cache(blocks, attention(BLOCK)), StructuredOutputManager(config), BLOCK)
