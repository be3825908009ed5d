"""The versions of vLLM that the daemon can run on. It takes the engine apart, so that any other one is refused."""

from __future__ import annotations

import structlog

from elastic_daemon.errors import ConfigError, missing_engine_error

log = structlog.get_logger(__name__)

V0_32 = "0.32.0"
V0_35 = "0.35.0"
V0_36 = "0.36.0"

SUPPORTED_VERSIONS = {"cpu": (V0_32,), "cuda": (V0_32, V0_35, V0_36)}
"""By the value of `--device`."""
EXPERIMENTAL_VERSIONS = (V0_36,)
"""With these, no model but the bundled one has survived kills on a GPU."""


def base_version(version: str) -> str:
    """Builds for one device carry it as a local version: 0.32.0+cpu."""
    return version.partition("+")[0]


def get_vllm_version() -> str:
    """The release that this process runs."""
    from vllm import __version__

    return base_version(__version__)


def check_version(device: str | None = None) -> None:
    """Raises ConfigError when the vLLM in this environment is missing, or none that we know, on `device` if given."""
    known = sorted({version for one, its in SUPPORTED_VERSIONS.items() if device in (None, one) for version in its})
    needed = f"vLLM {' or '.join(known)} is needed"
    try:
        from vllm import __version__ as found
    except ImportError as error:
        raise ConfigError(f"{needed}: {missing_engine_error(error)}") from error
    if base_version(found) not in known:
        on = f" with --device {device}" if device is not None else ""
        raise ConfigError(f"{needed}{on} for its internals, this environment has {found}")


def check_version_tested(*, experimental: bool) -> None:
    """Of the vLLM in this environment, on GPUs. Raises ConfigError, unless it may be an experiment."""
    if get_vllm_version() not in EXPERIMENTAL_VERSIONS:
        return
    feature = f"vLLM {get_vllm_version()}"
    if not experimental:
        raise ConfigError(
            f"{feature} is not proven on GPUs: install the extra `cuda`, which has {V0_35}, or take this one as it is "
            "with --experimental"
        )
    log.warning("experimental", feature=feature)
