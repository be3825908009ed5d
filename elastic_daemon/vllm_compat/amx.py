"""Support for CPU ranks on processors with AMX (Sapphire Rapids and later), where vLLM selects different kernels."""

import torch
from vllm.config import VllmConfig
from vllm.v1.attention.backends.registry import AttentionBackendEnum

from elastic_daemon.errors import ConfigError

CPU_MLA_FLAG = "--attention-backend CPU_MLA"


def enable_amx(dtype: torch.dtype) -> None:
    """Request permission to use AMX, or raise ConfigError. Without it, Linux kills the process with SIGILL.

    vLLM's kernels do not request it. oneDNN does, but a small model has no linear layer large enough to use oneDNN.
    """
    if torch.cpu._is_amx_tile_supported() and not torch.cpu._init_amx() and dtype != torch.float32:
        raise ConfigError(
            "Linux denied this process the use of AMX, which vLLM's 16-bit kernels need. AMX requires Linux 5.16 and "
            "the arch_prctl system call; otherwise use --dtype float32"
        )


def uses_amx_mla(config: VllmConfig) -> bool:
    forced_generic = config.attention_config.backend == AttentionBackendEnum.CPU_MLA
    return bool(config.model_config.use_mla and not forced_generic and torch.cpu._is_amx_tile_supported())


def check_amx_config(config: VllmConfig) -> None:
    """Raise ConfigError for a CPU configuration that vLLM would reject only after loading the weights."""
    if uses_amx_mla(config) and (dtype := config.model_config.dtype) != torch.bfloat16:
        raise ConfigError(
            f"--dtype {str(dtype).removeprefix('torch.')}: on this processor vLLM runs MLA with AMX, which supports "
            f"only bfloat16; add {CPU_MLA_FLAG}"
        )
