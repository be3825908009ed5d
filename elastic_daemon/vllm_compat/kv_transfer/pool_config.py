"""Decides whether a configuration can use the KV pool, and adds the pool's connector to a rank's config."""

import os
from typing import Final

import torch
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.platforms import current_platform
from vllm.utils.torch_utils import get_kv_cache_torch_dtype

from elastic_daemon import patches
from elastic_daemon.checkpoint.identity import ModelIdentity
from elastic_daemon.vllm_compat.kv_transfer.connectors import uses_remote_kv
from elastic_daemon.vllm_compat.kv_transfer.offloading import CPU_BYTES_KEY, CPU_SPEC_CONFIG
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import PoolConnector
from elastic_daemon.vllm_compat.kv_transfer.pool_spec import OPTIONS_KEY, PoolOptions, PoolSpec
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.vllm_compat.versions import get_vllm_version

SHARED_HASH_PREFIX: Final = "sha256"
"""vLLM seeds its other block hashes randomly in each process, unless PYTHONHASHSEED is set."""


def has_shared_hashes(config: VllmConfig) -> bool:
    """Return whether all ranks compute the same hash for a block."""
    return (
        bool(config.cache_config.prefix_caching_hash_algo.startswith(SHARED_HASH_PREFIX))
        or "PYTHONHASHSEED" in os.environ
    )


def find_pool_refusal(config: VllmConfig) -> str:
    """Return why this configuration runs without the pool, or an empty string."""
    model, cache, transfer = config.model_config, config.cache_config, config.kv_transfer_config
    algorithm = cache.prefix_caching_hash_algo
    problems = {
        "the model has recurrent layers": model.is_hybrid or model.is_attention_free or model.has_inner_state,
        "the model is not a decoder that generates text": model.is_encoder_decoder or model.runner_type != "generate",
        "a rank can have only one KV connector, and it has NixlConnector": uses_remote_kv(transfer),
        f"--prefix-caching-hash-algo {algorithm} gives each rank other hashes, unless PYTHONHASHSEED is set": (
            not has_shared_hashes(config)
        ),
        "--prefix-match-unit is not tested with it": cache.prefix_match_unit is not None,
        "returning routed experts needs every token to be computed on the rank": config.aux_output_config.enabled,
        "KV cache offloading keeps its own memory on GPUs, with KV events, and with options other than its size": (
            transfer is not None and not _is_plain_cpu_offloading(config)
        ),
    }
    return next((problem for problem, applies in problems.items() if applies), "")


def _is_plain_cpu_offloading(config: VllmConfig) -> bool:
    options = config.kv_transfer_config.kv_connector_extra_config.keys() - CPU_SPEC_CONFIG.keys()
    return config.device_config.device_type == "cpu" and config.kv_events_config is None and options == {CPU_BYTES_KEY}


def get_offloading_bytes(config: VllmConfig) -> int:
    transfer = config.kv_transfer_config
    return 0 if transfer is None else int(transfer.get_from_extra_config(CPU_BYTES_KEY, 0))


def estimate_kv_bytes_per_token(config: VllmConfig) -> int:
    """Estimate for all shards of a rank, without the layers of a draft model."""
    model, parallel = config.model_config, config.parallel_config
    values = model.get_num_kv_heads(parallel) * model.get_head_size() * (1 if model.use_mla else 2)
    value_bytes = get_kv_cache_torch_dtype(config.cache_config.cache_dtype, model.dtype).itemsize
    return int(model.get_total_num_hidden_layers() * values * value_bytes * parallel.tensor_parallel_size)


def _describe_device(config: VllmConfig) -> str:
    """Name what vLLM selects its attention kernels by. Each kernel arranges the values in a block in its own way."""
    if config.device_config.device_type != "cpu":
        return repr(current_platform.get_device_capability(get_rank_plan(config).device_index))
    return repr((torch.backends.cpu.get_cpu_capability(), torch.cpu._is_amx_tile_supported()))


def make_transfer_config(options: PoolOptions) -> KVTransferConfig:
    return KVTransferConfig(
        kv_connector=PoolConnector.__name__,
        kv_connector_module_path=PoolConnector.__module__,
        kv_role="kv_both",
        kv_load_failure_policy="recompute",
        kv_connector_extra_config={
            "spec_name": PoolSpec.__name__,
            "spec_module_path": PoolSpec.__module__,
            OPTIONS_KEY: options,
        },
    )


def install_pool_connector(config: VllmConfig, directory: str, budget_bytes: int, model: ModelIdentity) -> None:
    """Give one rank's config the connector. The front end's config has none, so its API and metrics do not change.

    `--kv-offloading-size` uses the pool too, unless the rank's share of the pool is smaller than that size.
    """
    offloading_bytes = get_offloading_bytes(config)
    if budget_bytes < offloading_bytes:
        return
    plan, method = get_rank_plan(config), config.speculative_config and config.speculative_config.method
    digest = model.derive_key(get_vllm_version(), config.attention_config.backend, method, _describe_device(config))
    options = PoolOptions(directory, plan.incarnation, budget_bytes, digest, plan.shard, offloading_bytes > 0)
    config.kv_transfer_config = make_transfer_config(options)
    patches.apply(
        "kv_transfer.engine_id_per_process", kv_transfer_state, _sync_engine_id_across_tp=lambda vllm_config: None
    )
