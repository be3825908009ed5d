"""Mamba-2 layers on CPU, for prompts that are longer than a block.

The prefix cache wants the state at the end of a block. These layers promise to hand it out from within a step, which
their kernel for CPUs cannot do: the step would end the rank. Without that promise vLLM ends the step at the block.
So the method of `MambaMixer2` that promises it is replaced; `tests/contract` fails when vLLM changes it.
"""

from __future__ import annotations

from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2

from elastic_daemon.vllm_compat.by_version import VLLM


def end_steps_at_blocks() -> None:
    """Install the replacement in this process. Idempotent."""
    setattr(MambaMixer2, VLLM.promises_states, getattr(MambaBase, VLLM.promises_states))
