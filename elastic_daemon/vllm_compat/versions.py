"""The supported vLLM versions. The daemon depends on vLLM's internals, so it refuses all others."""

from elastic_daemon.errors import MANUAL_URL, ConfigError, explain_import_errors
from elastic_daemon.vllm_compat.config.flag_warnings import require_experimental

V0_32 = "0.32.0"
V0_35 = "0.35.0"
V0_36 = "0.36.0"

SUPPORTED_VERSIONS = {"cpu": (V0_32,), "cuda": (V0_32, V0_35, V0_36)}
EXPERIMENTAL_VERSIONS = (V0_36,)
"""Only the bundled model has been tested through kills on a GPU with these."""


def base_version(version: str) -> str:
    """Strip the local version: 0.32.0+cpu becomes 0.32.0."""
    return version.partition("+")[0]


def get_vllm_version() -> str:
    from vllm import __version__

    return base_version(__version__)


def check_version(device: str | None = None) -> None:
    """Raise ConfigError if vLLM is missing, built for AMD, or of an unsupported version (on `device`, if given)."""
    supported = SUPPORTED_VERSIONS[device] if device else sorted(set().union(*SUPPORTED_VERSIONS.values()))
    requirement = f"vLLM {' or '.join(supported)} is needed"
    try:
        with explain_import_errors():
            from vllm import __version__ as installed
    except ConfigError as error:
        raise ConfigError(f"{requirement}: {error}") from error
    from torch.version import hip

    if hip is not None:  # torch calls these GPUs `cuda` too, so nothing else would refuse them
        raise ConfigError(
            f"AMD GPUs are not supported, and this environment's torch is built for ROCm {hip}: the watchdog needs "
            f"NVIDIA's driver to detect faults. See {MANUAL_URL}/docs/compatibility.md#software"
        )
    if base_version(installed) not in supported:
        condition = f" with --device {device}" if device else ""
        raise ConfigError(f"{requirement}{condition}, but this environment has {installed}")


def check_version_tested(*, experimental: bool) -> None:
    """Raise ConfigError if the installed vLLM is untested on GPUs, unless `experimental` is set."""
    if (version := get_vllm_version()) in EXPERIMENTAL_VERSIONS:
        problem = f"vLLM {version} is not tested on GPUs (the `cuda` extra installs {V0_35})"
        require_experimental(f"vLLM {version}", problem, experimental=experimental)
