"""Predicts, without vLLM, whether `serve` would refuse a model or layout on GPUs.

The real checks are in `vllm_compat/config/accept_or_refuse.py`. tests/contract/models/test_planned_commands.py and
scripts/configure_published.py compare the two.
"""

import argparse
from typing import Final

from elastic_daemon.checkpoint.size.compressed_kv_cache import is_compressed
from elastic_daemon.checkpoint.size.tp_sizes import TextConfig, find_undivided_heads
from elastic_daemon.checkpoint.size.traits import ModelTraits
from elastic_daemon.cli.plan.arguments import KV_VALUE_BYTES
from elastic_daemon.settings.tested_models import (
    TESTED_ARCHS,
    TESTED_GPU_ARCHS,
    TESTED_MULTIMODAL_ARCHS,
    TESTED_QUANT_FORMATS,
    TESTED_SINGLE_RANK_GPU_ARCHS,
    TESTED_TRANSFORMERS_ARCHS,
)

TESTED_TP_ARCHS: Final = TESTED_ARCHS | TESTED_MULTIMODAL_ARCHS | TESTED_TRANSFORMERS_ARCHS | TESTED_GPU_ARCHS
REMOVED_ARCHS: Final = frozenset({"JambaForCausalLM"})


def is_experimental(args: argparse.Namespace) -> bool:
    """The KV pool on GPUs implies the flag."""
    return bool(args.experimental or args.kv_pool_size)


def find_refusal(args: argparse.Namespace, config: TextConfig, traits: ModelTraits) -> str | None:
    """Return the reason, and what to do about it."""
    shards, limit = args.tensor_parallel_size, traits.max_model_len
    if traits.architecture in REMOVED_ARCHS:
        return f"the vLLM for GPUs no longer has {traits.architecture}"
    if heads := find_undivided_heads(config, shards):
        return f"--tensor-parallel-size {shards} does not divide the model's {heads}, which is {config[heads]}"
    if limit and (args.max_model_len or 0) > limit:
        return f"--max-model-len {args.max_model_len} exceeds the model's context of {limit} tokens"
    if is_compressed(config) and KV_VALUE_BYTES.get(args.kv_cache_dtype, 1) != 1:
        return f"--kv-cache-dtype {args.kv_cache_dtype}: this model's KV cache is always fp8; omit the flag"
    return None if is_experimental(args) else _find_untested(traits, args.data_parallel_size, shards)


def _find_untested(traits: ModelTraits, ranks: int, shards: int) -> str | None:
    name, method = traits.architecture, traits.quantization
    if method and method not in TESTED_QUANT_FORMATS:
        return f"the weight format {method} is not tested on GPUs; use another checkpoint, or add --experimental"
    works_alone = name in TESTED_SINGLE_RANK_GPU_ARCHS
    if shards > 1 and name and not (name in TESTED_TP_ARCHS or (works_alone and ranks == 1)):
        where = " on several ranks" if works_alone else ""
        fix = f"use --data-parallel-size {ranks * shards} without it, or add --experimental"
        return f"tensor parallelism of {name}{where} is not tested; {fix}"
    return None
