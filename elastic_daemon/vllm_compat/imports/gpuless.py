"""Configure vLLM for GPUs on a head that has no ranks, and needs neither a GPU nor a driver.

vLLM's CUDA platform cannot be imported without the driver. Like `vllm launch render`, the head therefore uses a
platform without kernels. Its config serves only the front end. Each agent builds and validates its own from the same
flags, and the front end takes whatever depends on the GPU type from the ranks' ready responses.
"""

import os
from typing import Final

from vllm import platforms
from vllm.platforms import Platform, PlatformEnum

from elastic_daemon import patches
from elastic_daemon.vllm_compat.devices import VISIBLE_DEVICES_ENV

RANK_ONLY_ARGS: Final = (
    "enable_hc_sp",
    "enable_mamba_cache_stochastic_rounding",
    "engram_config",
    "kda_prefill_backend",
    "mamba_config",
    "mamba_prefill_backend",
)
RANK_ONLY_ENV_VARS: Final = ("VLLM_LORA_ENABLE_DUAL_STREAM",)
"""vLLM refuses these options without a suitable GPU, and the front end reads none of them."""


class GpulessPlatform(Platform):
    """CUDA GPUs of an unknown type. `is_cuda()` is false, because vLLM would otherwise call its kernels on import."""

    _enum = PlatformEnum.UNSPECIFIED
    device_name = device_type = "cuda"

    @classmethod
    def import_kernels(cls) -> None:
        """Import nothing: the kernels are linked against the driver."""

    @classmethod
    def is_pin_memory_available(cls) -> bool:
        return False

    @classmethod
    def support_hybrid_kv_cache(cls) -> bool:
        return True


def use_gpuless_platform() -> None:
    """Call this before vLLM detects its platform. GPUs of this node are hidden, so that their faults cannot matter."""
    os.environ[VISIBLE_DEVICES_ENV] = ""
    for name in RANK_ONLY_ENV_VARS:
        os.environ.pop(name, None)
    patches.apply("config.gpuless_platform", platforms, _current_platform=GpulessPlatform())


def is_gpuless() -> bool:
    return isinstance(platforms.current_platform, GpulessPlatform)
