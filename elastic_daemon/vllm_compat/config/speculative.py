"""Speculative decoding: which of vLLM's ways to draft tokens survive a loss, and what a deployment changes for them."""

from __future__ import annotations

import copy
import os
from argparse import Namespace
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import structlog
import torch
from vllm import envs
from vllm.config import ModelConfig, VllmConfig

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.versions import V0_35

log = structlog.get_logger(__name__)

SUPPORTED_METHODS: Final = ("ngram", "mtp", "eagle", "eagle3", "draft_model")
"""Their state is of requests alone, or in a model whose experts can move."""

INEXACT_REJECTION_METHODS: Final = {"synthetic": "at random", "fly": "that the model would not have said"}
"""Ways to verify drafts, and which ones they accept: tokens would depend on where a step begins."""

ROLLBACK_PHRASE: Final = "drafts can be taken back"

V2_RUNNER_ENV: Final = "VLLM_USE_V2_MODEL_RUNNER"

DraftModelLoader = Callable[[VllmConfig, ModelConfig, str], torch.nn.Module]
"""Called with the prefix of the names of its layers, too, which must differ from those of the other model."""


def adjust_speculative_args(args: Namespace, device: str) -> None:
    """Before vLLM makes its configuration. One that has model runner V1 drafts on that, a step at a time, as on CPU.

    Raises ConfigError where the other one is asked for.
    """
    drafts = (args.speculative_config, args.spec_method, args.spec_model) != (None, None, None)
    if not drafts or device == "cpu" or not VLLM.has_runner_v1:
        return
    if envs.VLLM_USE_V2_MODEL_RUNNER:
        raise ConfigError(
            f"--speculative-config with {V2_RUNNER_ENV}=1: with this vLLM {ROLLBACK_PHRASE} on model runner V1 "
            "only; unset it"
        )
    os.environ[V2_RUNNER_ENV] = "0"
    disable_async_scheduling(args, f"{ROLLBACK_PHRASE} of one step at a time")


def disable_async_scheduling(args: Namespace, reason: str) -> None:
    """Have a GPU compute one step at a time."""
    if args.async_scheduling:
        log.warning("flag_replaced", flag="--async-scheduling", instead="--no-async-scheduling", reason=reason)
    args.async_scheduling = False


def check_speculative_config(config: VllmConfig, max_ranks: int, *, experimental: bool = False) -> None:
    """Raises ConfigError for what would be wrong after a loss. `ranks`: the most that may come to serve."""
    speculative = config.speculative_config
    if speculative is None:
        return
    if config.lora_config is not None and config.device_config.device_type != "cpu":
        feature = "--speculative-config with --enable-lora"
        if not experimental:
            raise ConfigError(f"{feature} is not proven on GPUs: --experimental takes it as it is")
        log.warning("experimental", feature=feature)
    if speculative.method not in SUPPORTED_METHODS:
        raise ConfigError(
            f"--speculative-config: method {speculative.method!r} is not supported: it is not known whether its drafts "
            f"can be taken back after a loss; those of {', '.join(SUPPORTED_METHODS)} can"
        )
    if config.model_config.is_hybrid:
        _check_recurrent_rollback(speculative.method, config.device_config.device_type)
    if (way := speculative.rejection_sample_method) in INEXACT_REJECTION_METHODS:
        raise ConfigError(
            f"--speculative-config: rejection_sample_method {way!r} is not supported: it accepts drafts "
            f"{INEXACT_REJECTION_METHODS[way]}, so that a request would not go on as it began"
        )
    if speculative.enable_adaptive_verification:
        raise ConfigError(
            "--speculative-config: enable_adaptive_verification is not supported: it goes by the times of steps that a "
            "rank measures while it starts, alone; leave it out"
        )
    if not getattr(speculative, "draft_enable_eplb", True) and max_ranks > 1:
        log.warning(
            "flag_without_effect",
            flag="--speculative-config draft_enable_eplb",
            reason="the experts of a model that drafts have to move after a loss too",
        )
    if speculative.num_speculative_tokens_per_batch_size is not None and max_ranks > 1:
        speculative.num_speculative_tokens_per_batch_size = None  # as vLLM does where it knows of several ranks
        log.warning(
            "flag_replaced",
            flag="--speculative-config num_speculative_tokens_per_batch_size",
            instead=f"num_speculative_tokens {speculative.num_speculative_tokens}",
            reason="ranks have to draft alike, whatever batch each has",
        )


def _check_recurrent_rollback(method: str, device: str) -> None:
    """Recurrent layers keep a state for each draft, and have to go on from that of the last one that was accepted."""
    if device == "cpu":
        raise ConfigError(
            "--speculative-config: on CPU vLLM's recurrent layers do not take drafts back in all steps; leave it out"
        )
    if method == "ngram" and VLLM.has_runner_v1:  # https://github.com/vllm-project/vllm/issues/39273
        raise ConfigError(
            "--speculative-config: with this vLLM recurrent layers forget accepted drafts when method 'ngram' finds no "
            f"more, and the text would be wrong; take another method, or vLLM {V0_35}"
        )


def build_draft_config(config: VllmConfig, attention_backend: object) -> VllmConfig:
    """`config` with what the speculative one changes for the model that drafts. `attention`: its backend.

    vLLM makes a new one of it, which would be validated again: for a device that it believes cannot balance experts.
    """
    drafting, speculative = copy.copy(config), config.speculative_config
    assert speculative is not None
    drafting.attention_config = replace(config.attention_config, backend=attention_backend)
    if speculative.moe_backend is not None:
        drafting.kernel_config = replace(config.kernel_config, moe_backend=speculative.moe_backend)
    if speculative.kv_cache_dtype is not None:
        drafting.cache_config = replace(config.cache_config, cache_dtype=speculative.kv_cache_dtype)
    if speculative.method == "draft_model":
        drafting.quant_config = None
        drafting.model_config = speculative.draft_model_config
    return drafting
