"""Import vLLM in the zygote, in an order that leaves CUDA usable for its forks."""

import logging
import multiprocessing
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import structlog

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError, StartError, explain_import_errors
from elastic_daemon.resources import locate_pages
from elastic_daemon.settings.schema import Device, default_device
from elastic_daemon.vllm_compat import devices
from elastic_daemon.vllm_compat.error_messages import summarize_error
from elastic_daemon.vllm_compat.imports.breakable_graphs import breakable_cudagraph_imports
from elastic_daemon.vllm_compat.imports.optional_packages import hide_broken_packages
from elastic_daemon.vllm_compat.versions import check_version

log = structlog.get_logger(__name__)


@contextmanager
def explain_env_errors() -> Iterator[None]:
    """Name the environment variable behind an import-time ValueError, which itself shows only the value."""
    try:
        yield
    except ValueError as error:
        candidates = sorted(name for name in os.environ if name.startswith(("VLLM_", "HF_", "TORCH_")))
        if not (names := [name for name in candidates if repr(os.environ[name]) in str(error)]):
            raise
        raise ConfigError(f"{' or '.join(names)}: vLLM cannot read its value ({summarize_error(error)})") from error


@explain_import_errors()
@explain_env_errors()
def import_engine(*, gpuless: bool = False) -> None:
    """Import the modules of ranks and the front end. Raise ElasticError if vLLM is missing, broken or unsupported.

    A `gpuless` zygote configures vLLM for the GPUs of other nodes. It forks no ranks, and never calls the driver.
    """
    if patches.claim("process.no_ray"):
        sys.modules.setdefault("ray", None)  # type: ignore[arg-type]
    # With any other method, the locks of vLLM and tqdm would start a resource tracker process for each rank.
    multiprocessing.set_start_method("fork", force=True)
    # These warn at every start if Triton or a GPU is missing. CPU ranks need neither, and vLLM reports both better.
    for name in ("torch._library.triton", "torch.utils.cpp_extension", "torch.utils.flop_counter"):
        logging.getLogger(name).setLevel(logging.ERROR)
    # vLLM 0.36 applies its log level only after the imports, and would call an absent torchcodec broken.
    logging.getLogger("vllm.utils.import_utils").setLevel(logging.ERROR)
    check_version()  # first, because the imports below fail obscurely with another vLLM version
    if hidden := hide_broken_packages():
        hint = locate_pages("only multimodal models need them: see docs/features/multimodal.md")
        log.info("optional_packages_unusable", errors=hidden, hint=hint)
    if gpuless:
        from elastic_daemon.vllm_compat.imports.gpuless import use_gpuless_platform

        use_gpuless_platform()
    elif has_cuda():
        from elastic_daemon.vllm_compat.imports import lost_gpus

        lost_gpus.install()
        devices.initial_pci_addresses()
    else:
        os.environ[devices.VISIBLE_DEVICES_ENV] = ""  # or a CUDA build of torch would probe and use the GPUs
    with breakable_cudagraph_imports():
        import elastic_daemon.frontend.api_servers.process
        import elastic_daemon.frontend.openai_app
        import elastic_daemon.frontend.process
        import elastic_daemon.vllm_compat.config.accept_or_refuse
        import elastic_daemon.vllm_compat.config.rank

        if not gpuless:
            import elastic_daemon.rank.engine.core
            import elastic_daemon.rank.process
            import elastic_daemon.rank.tensor_parallel.worker_process
            from elastic_daemon.patches import local_groups

            local_groups.install()
        elastic_daemon.frontend.openai_app.preload_frontend_modules()


def has_cuda() -> bool:
    """Return whether both vLLM and torch were built for CUDA. vLLM's CPU build runs with either build of torch."""
    import torch

    return default_device() is Device.CUDA and torch.version.cuda is not None


def require_cuda_uninitialized() -> None:
    """Raise StartError if this process has initialized CUDA, which its forks could then not use."""
    import torch

    if torch.cuda.is_initialized() or torch.cuda._is_in_bad_fork():
        raise StartError("parsing the flags initialized CUDA in the zygote, so ranks cannot be forked. This is a bug")
