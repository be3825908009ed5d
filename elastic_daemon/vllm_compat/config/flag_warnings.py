"""Log the vLLM flags that the daemon overrides, ignores, or accepts only with `--experimental`."""

import structlog

from elastic_daemon.errors import ConfigError

log = structlog.get_logger(__name__)


def warn_replaced(flag: str, instead: object, reason: str) -> None:
    log.warning("flag_replaced", flag=flag, instead=instead, reason=reason)


def warn_ignored(flag: str, reason: str) -> None:
    log.warning("flag_without_effect", flag=flag, reason=reason)


def require_experimental(feature: str, problem: str, *, experimental: bool) -> None:
    """Raise ConfigError for an untested feature, or only log a warning under `--experimental`."""
    if not experimental:
        raise ConfigError(f"{problem}; add --experimental to use it anyway")
    log.warning("experimental", feature=feature)
