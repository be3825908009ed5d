"""What ranks on CPU need where the processor has AMX, as Xeons do from Sapphire Rapids on.

vLLM takes other kernels there, by the processor alone.
"""

from __future__ import annotations

import torch
from vllm.config import VllmConfig
from vllm.v1.attention.backends.registry import AttentionBackendEnum

from elastic_daemon.errors import ConfigError

CPU_MLA_FLAG = "--attention-backend CPU_MLA"


def enable_amx(dtype: torch.dtype) -> None:
    """Linux ends a process with SIGILL that uses them unasked. Raises ConfigError if it refuses.

    vLLM's kernels do not ask. oneDNN does, but no linear layer of a small model is large enough for that library.
    """
    if torch.cpu._is_amx_tile_supported() and not torch.cpu._init_amx() and dtype != torch.float32:
        raise ConfigError(
            "Linux does not let this process use the processor's AMX, which vLLM's kernels take for 16 bits: that "
            "needs Linux 5.16 and the call arch_prctl; or take --dtype float32"
        )


def uses_amx_mla(config: VllmConfig) -> bool:
    plain = config.attention_config.backend == AttentionBackendEnum.CPU_MLA
    return bool(config.model_config.use_mla and not plain and torch.cpu._is_amx_tile_supported())


def check_amx_config(config: VllmConfig) -> None:
    """Of a configuration for CPU. Raises ConfigError where vLLM would fail with the weights loaded."""
    if uses_amx_mla(config) and (dtype := config.model_config.dtype) != torch.bfloat16:
        raise ConfigError(
            f"--dtype {str(dtype).removeprefix('torch.')}: on this processor vLLM computes latent attention with AMX, "
            f"in bfloat16 only; add {CPU_MLA_FLAG}"
        )
