"""`plan` has vLLM's own size of DeepSeek-V4's KV cache, from the specs of its layers and vLLM's packing of them."""

from types import SimpleNamespace

import pytest
import torch
from vllm.config import VllmConfig, set_current_vllm_config

from elastic_daemon.checkpoint.size.kv_cache import estimate_kv_cache
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.models.published_models import DEEPSEEK_V4_FLASH, DEEPSEEK_V4_PRO
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm, needs(V0_36)]


def layer_configs(model, config):
    """Create the caches with the arguments that the layers give them. The layers themselves need a GPU."""
    from vllm.models.deepseek_v4.attention import DeepseekV4Attention, DeepseekV4IndexerCache
    from vllm.models.deepseek_v4.compressor import CompressorStateCache
    from vllm.v1.attention.backends.mla.sparse_swa import DeepseekV4SWACache

    head, index_head, cache = model["head_dim"], model["index_head_dim"], config.cache_config
    compressed = {}
    with set_current_vllm_config(config):
        for n, ratio in enumerate(model["compress_ratios"][: model["num_hidden_layers"]]):
            DeepseekV4SWACache(head, model["sliding_window"], torch.uint8, f"{n}.window", cache)
            if ratio:
                layer = SimpleNamespace(compress_ratio=ratio, kv_cache_dtype=cache.cache_dtype, head_dim=head)
                compressed[f"{n}.attention"] = DeepseekV4Attention.get_kv_cache_config(layer, config)
                CompressorStateCache((4 if ratio == 4 else 2) * head, torch.float32, ratio, f"{n}.state")
            if ratio == 4:
                DeepseekV4IndexerCache(index_head + 4, torch.uint8, f"{n}.indexer", cache, ratio)
                CompressorStateCache(4 * index_head, torch.float32, ratio, f"{n}.indexer.state")
    created = config.compilation_config.static_forward_context
    return compressed | {name: layer.get_kv_cache_config(config) for name, layer in created.items()}


@pytest.mark.parametrize(("length", "step", "steps"), [(1 << 20, 8192, 2), (16384, 2048, 2), (5000, 8192, 1)])
@pytest.mark.parametrize("model", [DEEPSEEK_V4_FLASH, DEEPSEEK_V4_PRO], ids=["Flash", "Pro"])
def test_request_takes_the_bytes_that_vllm_requires(model, length, step, steps):
    from vllm.models.deepseek_v4.sparse_mla import DeepseekV4FlashMLABackend
    from vllm.v1.core import kv_cache_planning as planning

    config = VllmConfig()
    cache, scheduler = config.cache_config, config.scheduler_config
    (cache.block_size,) = DeepseekV4FlashMLABackend.get_supported_kernel_block_sizes()
    cache.cache_dtype, cache.kv_cache_layout = "fp8_ds_mla", "BLHNC"
    scheduler.max_num_batched_tokens, scheduler.async_scheduling = step, steps == 2
    scheduler.disable_hybrid_kv_cache_manager = False
    groups = planning.get_kv_cache_groups(config, layer_configs(model, config))
    config.model_config = SimpleNamespace(max_model_len=length)
    blocks = sum(group.max_allocated_blocks_per_request(config) for group in groups)
    expected = blocks * planning._pool_bytes_per_block(config, groups)
    assert estimate_kv_cache(model, 1, 2).bytes_for(length, steps * step) == expected
