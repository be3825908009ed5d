"""Check and adjust speculative decoding, so that draft tokens can be rolled back after a loss."""

import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import torch
from vllm.config import ModelConfig, VllmConfig

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.flag_warnings import require_experimental, warn_ignored, warn_replaced

SUPPORTED_METHODS: Final = ("ngram", "mtp", "eagle", "eagle3", "draft_model")
"""These keep their state per request, or in a draft model whose experts can move."""

INEXACT_REJECTION_METHODS: Final = {"synthetic": "at random", "fly": "that the model would not have sampled"}
"""Which draft tokens each accepts. The output would depend on the step boundaries."""


DraftModelLoader = Callable[[VllmConfig, ModelConfig, str], torch.nn.Module]
"""The last argument is the prefix of the layer names, which must differ from the target model's."""


def check_speculative_config(config: VllmConfig, max_ranks: int, *, experimental: bool = False) -> None:
    """Raise ConfigError for speculative settings that would give wrong output after a loss."""
    speculative = config.speculative_config
    if speculative is None:
        return
    if config.lora_config is not None and config.device_config.device_type != "cpu":
        feature = "--speculative-config with --enable-lora"
        require_experimental(feature, f"{feature} is not tested on GPUs", experimental=experimental)
    if speculative.method not in SUPPORTED_METHODS:
        raise ConfigError(
            f"--speculative-config: method {speculative.method!r} is not supported, because rolling back its draft "
            f"tokens is untested; use one of {', '.join(SUPPORTED_METHODS)}"
        )
    if config.model_config.is_hybrid and config.device_config.device_type == "cpu":
        raise ConfigError(
            "--speculative-config: on CPU, vLLM's recurrent layers do not always roll back draft tokens; remove it"
        )
    if (method := speculative.rejection_sample_method) in INEXACT_REJECTION_METHODS:
        raise ConfigError(
            f"--speculative-config: rejection_sample_method {method!r} is not supported: it accepts draft tokens "
            f"{INEXACT_REJECTION_METHODS[method]}, so a replayed request would diverge"
        )
    if speculative.enable_adaptive_verification:
        raise ConfigError(
            "--speculative-config: enable_adaptive_verification is not supported: it relies on step times that a rank "
            "measures at startup, without its peers; remove it"
        )
    if not VLLM.get_option(speculative, "draft_enable_eplb") and max_ranks > 1:
        warn_ignored("--speculative-config draft_enable_eplb", "the draft model's experts must also move after a loss")
    if speculative.num_speculative_tokens_per_batch_size is not None and max_ranks > 1:
        speculative.num_speculative_tokens_per_batch_size = None  # vLLM does the same with data parallelism.
        warn_replaced(
            "--speculative-config num_speculative_tokens_per_batch_size",
            f"num_speculative_tokens {speculative.num_speculative_tokens}",
            "all ranks must draft the same number of tokens, whatever their batch size",
        )


def build_draft_config(config: VllmConfig, attention_backend: object) -> VllmConfig:
    """Return the draft model's config. vLLM's own copy would be validated again, which refuses EPLB on CPU."""
    draft, speculative = copy.copy(config), config.speculative_config
    assert speculative is not None
    draft.attention_config = replace(config.attention_config, backend=attention_backend)
    if speculative.moe_backend is not None:
        draft.kernel_config = replace(config.kernel_config, moe_backend=speculative.moe_backend)
    if speculative.kv_cache_dtype is not None:
        draft.cache_config = replace(config.cache_config, cache_dtype=speculative.kv_cache_dtype)
    if speculative.method == "draft_model":
        draft.quant_config = None
        draft.model_config = speculative.draft_model_config
    return draft
