"""Configure multimodal models so that any rank can replay any request.

With a single engine, vLLM sends an image once and only its hash afterwards, which a new rank could not resolve. Here
each request carries its own data, and only the API servers cache it.
"""

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from importlib.util import find_spec
from typing import Any

from transformers import PretrainedConfig
from vllm.config import VllmConfig
from vllm.multimodal.cache import processor_only_cache_from_config
from vllm.renderers import base as renderers
from vllm.v1.core.sched import output as scheduler_output

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.flag_warnings import warn_replaced
from elastic_daemon.vllm_compat.imports.gpuless import is_gpuless
from elastic_daemon.vllm_compat.imports.optional_packages import hidden_packages

IMPORT_ERROR_MARKERS = ("failed to be inspected", "torchvision")
"""Fragments of the errors that vLLM and transformers raise when they cannot import a model's code."""

PLACEHOLDER_KEY_PATTERN = re.compile(r"(image|video|audio|media_placeholder)_token_(id|index)")


def configure_multimodal(config: VllmConfig) -> None:
    """Adjust the multimodal settings, and raise ConfigError for those that would break a replay."""
    mm_config, compilation = config.model_config.multimodal_config, config.compilation_config
    if mm_config is not None:
        if mm_config.is_multimodal_pruning_enabled():
            raise ConfigError(
                "--video-pruning-rate is not supported: vLLM adjusts token positions while it prefills a video, and a "
                "replayed request would get the wrong positions"
            )
        # vLLM lets a decode server accept embeddings, or only their sizes. A rank cannot prefill from sizes, and
        # embeddings of the wrong size crash it.
        mm_config.allow_missing_mm_embeddings = mm_config.enable_mm_embeds = False
    if is_gpuless() and decodes_video_on_gpu(config):
        raise ConfigError(
            "--local-ranks 0: the front end would decode video on a GPU, but the head has none; remove "
            "--mm-ipc-gpu-memory-gb and the GPU video backend"
        )
    if compilation.cudagraph_mm_encoder and config.parallel_config.tensor_parallel_size > 1:
        compilation.cudagraph_mm_encoder = False
        reason = "these graphs are captured before the TP group exists"
        warn_replaced("--compilation-config cudagraph_mm_encoder", False, reason)


def decodes_video_on_gpu(config: VllmConfig) -> bool:
    """Return whether the front end itself uses a GPU."""
    mm_config = config.model_config.multimodal_config
    return mm_config is not None and bool(mm_config.mm_ipc_gpu_memory_gb or mm_config.use_gpu_video_backend())


def get_placeholder_token_ids(config: PretrainedConfig) -> frozenset[int]:
    """Return the ids of the image, video and audio placeholder tokens."""
    token_ids: set[int] = set()
    for name, value in vars(config).items():
        if isinstance(value, PretrainedConfig):
            token_ids |= get_placeholder_token_ids(value)
        elif isinstance(value, int) and PLACEHOLDER_KEY_PATTERN.fullmatch(name):
            token_ids.add(value)
    return frozenset(token_ids)


def torchvision_hint(message: str) -> str:
    """Return a suffix for a model import error that a missing or broken torchvision may have caused."""
    if any(part in message for part in IMPORT_ERROR_MARKERS) and find_spec("torchvision") is None:
        broken = f", which cannot be imported ({error})" if (error := hidden_packages.get("torchvision")) else ""
        return f"; multimodal models need the torchvision package{broken}: see docs/features/multimodal.md"
    return ""


def processor_only_mm_cache() -> AbstractContextManager[None]:
    """Give renderers created in this context a cache that never replaces data with its hash."""
    return patches.applied(
        "frontend.processor_only_cache", renderers, processor_cache_from_config=processor_only_cache_from_config
    )


def ignore_media_uuids() -> None:
    """Identify media by content. vLLM trusts a client's `uuid`, so a reused one would select another client's image."""

    def without_uuids(process: Callable[..., Any]) -> Callable[..., Any]:
        return lambda renderer, data, items, _uuids, request_id: process(renderer, data, items, {}, request_id)

    patches.wrap("frontend.ignored_uuids", renderers.BaseRenderer, _process_mm_uuids=without_uuids)


def disable_mm_processor_cache(config: VllmConfig) -> None:
    if (mm_config := config.model_config.multimodal_config) is not None:
        mm_config.mm_processor_cache_gb = 0


def keep_computed_mm_inputs() -> None:
    """Send model runner V1 all images of a request, including those whose tokens are already computed."""
    if VLLM.has_runner_v1:
        patches.apply(
            "runner_v1.keep_mm_data", scheduler_output, strip_covered_mm_data=lambda features, *_, **__: features
        )
