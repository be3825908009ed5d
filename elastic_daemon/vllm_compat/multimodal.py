"""Requests with pictures or videos, which any rank has to be able to take over.

Where vLLM knows of one engine, it sends that a picture once, and later only its hash. A rank that comes later would not
have the picture. So each request carries its own, and only the processes that speak with clients keep any.
"""

from __future__ import annotations

import re
from contextlib import AbstractContextManager
from importlib.util import find_spec

import structlog
from transformers import PretrainedConfig
from vllm.config import VllmConfig
from vllm.multimodal.cache import processor_only_cache_from_config
from vllm.renderers import base as renderers
from vllm.v1.core.sched import output as planned

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM

log = structlog.get_logger(__name__)

IMPORT_ERROR_MARKERS = ("failed to be inspected", "torchvision")
"""Parts of what vLLM and transformers say of a model whose code they cannot import."""

PLACEHOLDER_KEY_PATTERN = re.compile(r"(image|video|audio|media_placeholder)_token_(id|index)")
"""What configurations call such a token."""


def configure_multimodal(config: VllmConfig) -> None:
    """Raises ConfigError for what would be wrong after a loss."""
    media, compilation = config.model_config.multimodal_config, config.compilation_config
    if media is not None and media.is_multimodal_pruning_enabled():
        raise ConfigError(
            "--video-pruning-rate is not supported: vLLM corrects the positions of tokens while it reads a video, and "
            "a request that goes on behind it would have the wrong ones"
        )
    if media is not None:
        # vLLM lets a server that decodes take embeddings, or their sizes alone. No rank can make a prompt of sizes, and
        # embeddings of a wrong size end a rank.
        media.allow_missing_mm_embeddings = media.enable_mm_embeds = False
    if compilation.cudagraph_mm_encoder and config.parallel_config.tensor_parallel_size > 1:
        compilation.cudagraph_mm_encoder = False
        log.warning(
            "flag_replaced",
            flag="--compilation-config cudagraph_mm_encoder",
            instead=False,
            reason="these graphs are captured before the processes of a rank can exchange anything",
        )


def get_placeholder_token_ids(config: PretrainedConfig) -> frozenset[int]:
    """The tokens that stand for a part of a picture, video or sound in a prompt."""
    found: set[int] = set()
    for name, value in vars(config).items():
        if isinstance(value, PretrainedConfig):
            found |= get_placeholder_token_ids(value)
        elif isinstance(value, int) and PLACEHOLDER_KEY_PATTERN.fullmatch(name):
            found.add(value)
    return frozenset(found)


def torchvision_hint(message: str) -> str:
    """To be added to one about a model."""
    if any(part in message for part in IMPORT_ERROR_MARKERS) and find_spec("torchvision") is None:
        return "; a model that reads pictures needs the package torchvision: see docs/features/multimodal.md"
    return ""


def processor_only_mm_cache() -> AbstractContextManager[None]:
    """While vLLM makes what turns messages into requests."""
    return patches.applied(
        "frontend.processor_only_cache", renderers, processor_cache_from_config=processor_only_cache_from_config
    )


def disable_mm_processor_cache(config: VllmConfig) -> None:
    """Of one rank."""
    if (media := config.model_config.multimodal_config) is not None:
        media.mm_processor_cache_gb = 0


def keep_computed_mm_inputs(config: VllmConfig) -> None:
    """Send model runner V1 all images of a request, including those whose tokens are already computed."""
    if VLLM.uses_runner_v1(config):
        patches.apply("runner_v1.keep_mm_data", planned, strip_covered_mm_data=lambda features, *_, **__: features)
