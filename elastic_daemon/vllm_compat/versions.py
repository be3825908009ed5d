"""The supported versions of vLLM, torch and NCCL. The daemon depends on vLLM's internals, so it pins vLLM."""

from elastic_daemon.errors import ConfigError, explain_import_errors
from elastic_daemon.vllm_compat.nccl_library import get_nccl_version

V0_32 = "0.32.0"
V0_36 = "0.36.0"

VERSION_BY_DEVICE = {"cpu": V0_32, "cuda": V0_36}

MIN_TORCH = (2, 11)
MIN_TORCH_FOR_ENCODER_GRAPHS = (2, 12)
"""vLLM copies their outputs with `torch._foreach_clone`."""
MIN_NCCL_FOR_SHARED_GPUS = (2, 30)


def base_version(version: str) -> str:
    """Strip the local version: 0.32.0+cpu becomes 0.32.0."""
    return version.partition("+")[0]


def get_vllm_version() -> str:
    from vllm import __version__

    return base_version(__version__)


def require_torch(minimum: tuple[int, int], feature: str) -> None:
    from torch import __version__

    _require("torch", __version__, minimum, feature)


def require_nccl(minimum: tuple[int, int], feature: str) -> None:
    _require("NCCL", get_nccl_version(), minimum, feature)


def _require(library: str, installed: str, minimum: tuple[int, int], feature: str) -> None:
    """Compare only major and minor, because vendors ship builds such as 2.11.0a0+gitabc."""
    if tuple(map(int, installed.split(".")[:2])) < minimum:
        raise ConfigError(
            f"{feature} needs {library} {minimum[0]}.{minimum[1]} or newer, but this environment has {installed}. "
            f"See docs/reference/compatibility.md#keep-an-existing-torch"
        )


def check_version(device: str | None = None) -> None:
    """Raise ConfigError if vLLM is missing or unsupported (on `device`, if given), or torch is too old or for AMD."""
    supported = [VERSION_BY_DEVICE[device]] if device else sorted(VERSION_BY_DEVICE.values())
    requirement = f"vLLM {' or '.join(supported)} is needed"
    try:
        with explain_import_errors():
            from vllm import __version__ as installed
    except ConfigError as error:
        raise ConfigError(f"{requirement}: {error}") from error
    from torch.version import hip

    require_torch(MIN_TORCH, "the daemon")
    if hip is not None:  # torch calls these GPUs `cuda` too, so nothing else would refuse them
        raise ConfigError(
            f"AMD GPUs are not supported, and this environment's torch is built for ROCm {hip}: the watchdog needs "
            f"NVIDIA's driver to detect faults. See docs/reference/compatibility.md#software"
        )
    if base_version(installed) not in supported:
        condition = f" with --device {device}" if device else ""
        raise ConfigError(f"{requirement}{condition}, but this environment has {installed}")
