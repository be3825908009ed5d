"""The daemon's exception types and their exit statuses."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Final

NETWORK_DOWN_ERRNOS: Final = frozenset({errno.EADDRNOTAVAIL, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH})
"""Socket errors that occur while the network is not up yet."""


def iter_error_chain(error: BaseException | None, *, include_suppressed: bool = False) -> Iterator[BaseException]:
    """Yield `error` and its causes, each once. With `include_suppressed`, also follow what `from None` hides."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (error.__context__ if include_suppressed or not error.__suppress_context__ else None)


class ElasticError(Exception):
    """Base class of all errors that the daemon raises on purpose."""

    exit_code = 1
    shard = 0
    """The TP rank on which the error occurred."""


class ConfigError(ElasticError):
    """A flag, environment variable, file or model is invalid. The message names it."""

    exit_code = 2


class StartError(ElasticError):
    """Startup cannot succeed, for example because of the port, the runtime directory or the checkpoint."""

    exit_code = 3


class DaemonUnreachable(ElasticError):
    """An operator command found no daemon at the given address."""

    exit_code = 3


class DaemonRefused(ElasticError):
    """The daemon refused a request: it requires a key, or accepts no more readers."""


class OperationUnavailable(ElasticError):
    """The daemon cannot accept an operation, or can no longer report its result."""


class PeerLost(ElasticError):
    """A collective or a rendezvous failed because another member is gone."""


class Fenced(ElasticError):
    """This rank must stop stepping because its epoch is over."""

    def __init__(self, epoch: int) -> None:
        super().__init__(f"fenced by epoch {epoch}")
        self.epoch = epoch


class HostCopyUnusable(ElasticError):
    """An expert's copy in host memory is missing, incomplete, corrupt, or holds other weights."""


class ControlClosed(ElasticError):
    """The control connection to the supervisor or to a child process is closed."""


def missing_engine_error(error: ImportError) -> ConfigError:
    return ConfigError(
        f"vLLM or torch cannot be imported ({error}). Install them with "
        "pip install 'elastic-ep-daemon[cpu]', or [cuda] for NVIDIA GPUs"
    )


def watchdog_conflict_error(error: ImportError) -> StartError:
    return StartError(
        f"the daemon's `watchdog` package is shadowed by the file-watching library of the same name ({error}). "
        "Install the daemon in a virtual environment of its own"
    )
