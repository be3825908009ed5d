"""Adapts the speculators of model runner V2 to groups and expert placements that change."""

from collections.abc import Callable
from typing import Any

import torch
from vllm.compilation.backends import set_model_tag
from vllm.config import CUDAGraphMode, VllmConfig
from vllm.v1.worker.gpu.spec_decode.eagle import utils as eagle_utils
from vllm.v1.worker.gpu.spec_decode.eagle.speculator import EagleSpeculator
from vllm.v1.worker.gpu.spec_decode.mtp.speculator import MTPSpeculator
from vllm.v1.worker.gpu.spec_decode.speculator import DraftModelSpeculator
from vllm.v1.worker.gpu.spec_decode.standalone_ar.speculator import StandaloneARSpeculator

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.vllm_compat.config.speculative import DraftModelLoader, build_draft_config

SUPPORTED_SPECULATORS = (EagleSpeculator, MTPSpeculator, StandaloneARSpeculator)
"""These load their draft model through the functions that `_use_loader` replaces."""


def patch_speculator(speculator: DraftModelSpeculator, config: VllmConfig, load: DraftModelLoader) -> None:
    """Call it before the speculator loads its model, which `load` then does. Raise ConfigError if it is unsupported."""
    if type(speculator) not in SUPPORTED_SPECULATORS:
        raise ConfigError(
            f"--speculative-config: vLLM uses {type(speculator).__name__} for this model, which is not known to "
            "recover from the loss of a rank. Use the method 'ngram' instead."
        )
    _use_loader(speculator, config, load)
    if config.parallel_config.enable_eplb:  # otherwise this rank never has peers
        patches.wrap(
            "spec_decode.no_cuda_graphs",
            speculator,
            init_cudagraph_manager=lambda original: lambda _mode: original(CUDAGraphMode.NONE),
            capture=lambda _original: lambda: None,
        )
    last_token = speculator.vllm_config.model_config.get_vocab_size() - 1

    def clamped(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        return lambda *args, **kwargs: original(*args, **kwargs).clamp_(0, last_token)

    patches.wrap("spec_decode.clamp_draft_tokens", speculator, sample_draft=clamped)


def _use_loader(speculator: DraftModelSpeculator, config: VllmConfig, load: DraftModelLoader) -> None:
    parallel, speculative = config.parallel_config, config.speculative_config
    enable_eplb, original = parallel.enable_eplb, speculator.load_draft_model
    draft_config = build_draft_config(config, speculative.attention_backend or config.attention_config.backend)

    def get_model(prefix: str = "", **_: Any) -> torch.nn.Module:
        with override_attrs(parallel, enable_eplb=enable_eplb):  # EPLB is switched off while vLLM's runner loads
            return load(draft_config, speculative.draft_model_config, prefix)

    def load_draft_model(*target: Any) -> torch.nn.Module:
        if isinstance(speculator, StandaloneARSpeculator):  # vLLM would build it for a process group of its own
            speculator._draft_vllm_config = draft_config
            with set_model_tag("draft_model"):
                return get_model("draft_model")
        with (
            patches.applied("spec_decode.loader", eagle_utils, get_model=get_model),
            patches.applied("spec_decode.loader", type(speculative), apply_draft_overrides=lambda *_: draft_config),
        ):
            return original(*target)

    patches.apply("spec_decode.loader", speculator, load_draft_model=load_draft_model)
