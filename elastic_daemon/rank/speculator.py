"""Speculative decoding on model runner V2: what vLLM's speculators need for groups and experts that change."""

from __future__ import annotations

from typing import Any

import torch
from vllm.compilation.backends import set_model_tag
from vllm.config import CUDAGraphMode, VllmConfig
from vllm.v1.worker.gpu.spec_decode.eagle import utils as heads
from vllm.v1.worker.gpu.spec_decode.eagle.speculator import EagleSpeculator
from vllm.v1.worker.gpu.spec_decode.mtp.speculator import MTPSpeculator
from vllm.v1.worker.gpu.spec_decode.speculator import DraftModelSpeculator
from vllm.v1.worker.gpu.spec_decode.standalone_ar.speculator import StandaloneARSpeculator

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.speculation import LoadDrafting, drafting_config

KNOWN = (EagleSpeculator, MTPSpeculator, StandaloneARSpeculator)
"""They load their models where `_load_by` expects it."""


def make_elastic(speculator: DraftModelSpeculator, config: VllmConfig, load: LoadDrafting) -> None:
    """Before it loads its model, which it does by `load` then. Raises ConfigError."""
    if type(speculator) not in KNOWN:
        raise ConfigError(
            f"--speculative-config: vLLM drafts for this model in a way of its own ({type(speculator).__name__}), of "
            "which it is not known whether it can be taken back after a loss; the method 'ngram' can"
        )
    _load_by(speculator, config, load)
    if config.parallel_config.enable_eplb:  # else this rank never has peers
        _draft_without_graphs(speculator)
    _draft_known_tokens(speculator)


def _load_by(speculator: DraftModelSpeculator, config: VllmConfig, load: LoadDrafting) -> None:
    parallel, speculative = config.parallel_config, config.speculative_config
    balanced, load_head = parallel.enable_eplb, speculator.load_draft_model
    drafting = drafting_config(config, speculative.attention_backend or config.attention_config.backend)

    def get_model(prefix: str = "", **_: Any) -> torch.nn.Module:
        with changed(parallel, enable_eplb=balanced):  # vLLM's runner loads with our balancing switched off
            return load(drafting, speculative.draft_model_config, prefix)

    def load_draft_model(*target: Any) -> torch.nn.Module:
        if isinstance(speculator, StandaloneARSpeculator):  # vLLM would build it for a group of its own
            speculator._draft_vllm_config = drafting
            with set_model_tag("draft_model"):
                return get_model("draft_model")
        with changed(heads, get_model=get_model), changed(type(speculative), apply_draft_overrides=lambda *_: drafting):
            return load_head(*target)

    speculator.load_draft_model = load_draft_model


def _draft_without_graphs(speculator: DraftModelSpeculator) -> None:
    """Its graphs would be captured while the rank starts. They would hold the collectives of no group, and take for
    granted that the step before them was a graph too."""
    prepare = speculator.init_cudagraph_manager
    speculator.init_cudagraph_manager = lambda _: prepare(CUDAGraphMode.NONE)
    speculator.capture = lambda: None


def _draft_known_tokens(speculator: DraftModelSpeculator) -> None:
    """Each draft is looked up for the next one, also in a void step: see `ElasticRunnerV2.sample`."""
    sample, last = speculator.sample_draft, speculator.vllm_config.model_config.get_vocab_size() - 1
    speculator.sample_draft = lambda *arguments, **options: sample(*arguments, **options).clamp_(0, last)
