"""Startup work of CPU ranks that the zygote does once before forking, so that ranks start faster."""

import contextlib
import importlib

from vllm.config import VllmConfig
from vllm.model_executor.model_loader.utils import get_model_architecture
from vllm.platforms import current_platform
from vllm.utils.import_utils import resolve_obj_by_qualname

from elastic_daemon import patches
from elastic_daemon.patches import moe

PRELOAD_MODULES = (
    "numpy.ma",
    "vllm.distributed.elastic_ep.elastic_execute",
    "vllm.model_executor.layers.fused_moe.experts.cpu_moe",
    "vllm.model_executor.layers.quantization.online.base",
    "vllm.v1.attention.backends.cpu_attn",
    "vllm.v1.pool.flash_maxsim",
)
"""Modules that vLLM imports lazily while it loads a model."""


def preload_for_ranks(config: VllmConfig) -> None:
    """Import the worker and model modules, and register vLLM's CPU kernels, which scans all loaded modules.

    This is skipped for GPUs, because an import may initialize CUDA, which forks could then no longer use.
    """
    if config.device_config.device_type != "cpu":
        return
    resolve_obj_by_qualname(config.parallel_config.worker_cls)
    import_preload_modules()
    with contextlib.suppress(Exception):  # model code can raise anything, and the ranks will report it
        get_model_architecture(config.model_config)
    register_cpu_kernels_once()
    moe.install()


def import_preload_modules() -> None:
    for name in PRELOAD_MODULES:
        importlib.import_module(name)


def register_cpu_kernels_once() -> None:
    """Register the kernels and disable later registrations. Modules that are imported later get the overrides too."""
    platform = type(current_platform)
    platform.register_triton_kernel_overrides()
    patches.apply("cpu.register_kernels_once", platform, register_triton_kernel_overrides=classmethod(lambda cls: None))
