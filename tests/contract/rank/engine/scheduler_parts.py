"""KV cache configurations and step outputs for a scheduler, in the API of the installed vLLM."""

from collections.abc import Sequence
from typing import Any

import torch
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput

from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import has


def attention(block: int) -> Any:
    """Return a KV cache group of one full attention layer, with `block` tokens per block."""
    layout = {"block_size": block, "num_kv_heads": 1, "head_size": 8, "dtype": torch.float32}
    if VLLM.has_runner_v1:
        return interface.KVCacheGroupSpec(["layer"], interface.FullAttentionSpec(**layout))
    from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager

    layer = FullAttentionManager.layer_config(interface.AttentionSpec(**layout))
    return interface.KVCacheGroup.from_layers({"layer": layer})


def sliding(block: int, window: int) -> Any:
    """Return a KV cache group of one sliding window layer."""
    layout = {"block_size": block, "num_kv_heads": 1, "head_size": 8, "dtype": torch.float32}
    if VLLM.has_runner_v1:
        return interface.KVCacheGroupSpec(["sliding"], interface.SlidingWindowSpec(**layout, sliding_window=window))
    from vllm.v1.core.single_type_kv_cache_manager import SlidingWindowManager

    layer = SlidingWindowManager.layer_config(interface.AttentionSpec(**layout), sliding_window=window)
    return interface.KVCacheGroup.from_layers({"sliding": layer})


def recurrent(block: int, page_bytes: int, **kwargs: Any) -> Any:
    """Return a KV cache group of one recurrent layer, whose state is cached every `block` tokens."""
    state = {"block_size": block, "shapes": ((16,),), "dtypes": (torch.float32,), "page_size_padded": page_bytes}
    if VLLM.has_runner_v1:
        return interface.KVCacheGroupSpec(
            ["recurrent"], interface.MambaSpec(**state, mamba_cache_mode="align", **kwargs)
        )
    from vllm.v1.core.single_type_kv_cache_manager import MambaManager

    layer = MambaManager.layer_config(interface.MambaSpec(**state), enable_prefix_caching=True, **kwargs)
    return interface.KVCacheGroup.from_layers({"recurrent": layer})


def page_bytes(group: Any) -> int:
    specs = [group.kv_cache_spec] if VLLM.has_runner_v1 else list(group.kv_cache_specs.values())
    return int(specs[0].page_size_bytes)


def cache(blocks: int, *groups: Any) -> interface.KVCacheConfig:
    config = interface.KVCacheConfig(blocks, [], list(groups))
    if has(V0_36):
        layers = frozenset(name for group in groups for name in group.kv_cache_specs)
        config.pipeline_stages = (interface.KVCacheStage(page_bytes(groups[0]), layers),)
        config.global_kv_cache_groups = groups
    return config


def sampled(step: SchedulerOutput, tokens: Sequence[int]) -> ModelRunnerOutput:
    """Return a step's output with `tokens` for each request."""
    names = list(step.num_scheduled_tokens)
    output = {"req_ids": names, "sampled_token_ids": [list(tokens) for _ in names]}
    if VLLM.has_runner_v1:
        output["req_id_to_index"] = {name: index for index, name in enumerate(names)}
    return ModelRunnerOutput(**output)
