"""Speculative decoding in a rank: what vLLM's drafters of model runner V1 need for groups and experts that change."""

from __future__ import annotations

from typing import Any

import torch
from vllm.compilation.backends import set_model_tag
from vllm.config import VllmConfig
from vllm.v1.spec_decode.llm_base_proposer import SpecDecodeBaseProposer
from vllm.v1.spec_decode.utils import PADDING_SLOT_ID

from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.speculation import LoadDrafting, drafting_config


def load_by(drafter: Any, config: VllmConfig, load: LoadDrafting) -> None:
    """Have a drafter load its model by `load`, if it has one."""
    if not isinstance(drafter, SpecDecodeBaseProposer):
        return
    parallel = config.parallel_config
    balanced = parallel.enable_eplb
    prefix = "draft_model" if drafter.speculative_config.uses_draft_model() else ""

    def get_model() -> torch.nn.Module:
        # vLLM's runner loads with our balancing switched off. The tag is that of vLLM, for its cache of compiled code.
        with changed(parallel, enable_eplb=balanced), set_model_tag(prefix or "eagle_head"):
            drafting = drafting_config(config, drafter.speculative_config.attention_backend)
            return load(drafting, drafter.draft_model_config, prefix)

    drafter._get_model = get_model
    _write_nothing_without_requests(drafter)


def _write_nothing_without_requests(drafter: SpecDecodeBaseProposer) -> None:
    """vLLM's drafter keeps step with the others by a step without requests, and writes to the slots of the KV cache
    that its last request had: whoever reads that prefix later gets drafts of no use."""
    dummy_run, slot_mapping = drafter.dummy_run, drafter._get_slot_mapping

    def no_slots(*arguments: Any, **options: Any) -> dict[str, torch.Tensor]:
        slots = slot_mapping(*arguments, **options)
        for layer in slots.values():
            layer.fill_(PADDING_SLOT_ID)
        return slots

    def run_without_requests(*arguments: Any, **options: Any) -> None:
        with changed(drafter, _get_slot_mapping=no_slots):
            dummy_run(*arguments, **options)

    drafter.dummy_run = run_without_requests
