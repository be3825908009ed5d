"""The daemon's exception types and their exit statuses."""

import errno
import os
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Final

from elastic_daemon.resources import locate_pages

NETWORK_DOWN_ERRNOS: Final = frozenset({errno.EADDRNOTAVAIL, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH})
"""Socket errors that occur while the network is not up yet."""


def iter_error_chain(error: BaseException | None, *, include_suppressed: bool = False) -> Iterator[BaseException]:
    """Yield `error` and its causes, each once. With `include_suppressed`, also follow what `from None` hides."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (error.__context__ if include_suppressed or not error.__suppress_context__ else None)


DISTRUST_REASON = (
    "a GPU computed wrong values while it generated this response, so the tokens that were already sent may be wrong. "
    "Discard them, and send the request again"
)


class ElasticError(Exception):
    """Base class of all errors that the daemon raises on purpose."""

    exit_code = 1
    shard = 0
    """The TP rank on which the error occurred."""

    def __str__(self) -> str:
        return locate_pages(super().__str__())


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


class WeightsChanged(ElasticError):
    """Weights of this process no longer match their reference checksums."""


class HostCopyUnusable(ElasticError):
    """An expert's copy in host memory is missing, incomplete, corrupt, or holds other weights."""


class ControlClosed(ElasticError):
    """The control connection to the supervisor or to a child process is closed."""


def missing_engine_error(error: ImportError) -> ConfigError:
    return ConfigError(
        f"vLLM or torch cannot be imported ({error}). Run `elastic-install cuda`, or `elastic-install cpu` without "
        f"GPUs: see docs/reference/compatibility.md#software"
    )


def describe_exception(error: BaseException) -> str:
    """Return the type and the first line of the message."""
    return ": ".join((type(error).__name__, *str(error).strip().splitlines()[:1]))


def find_broken_package(error: BaseException) -> str | None:
    """Return the package whose import raised `error`, or None if `error` does not come from an import."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    modules = [frame.f_globals.get("__name__", "") for frame in frames if frame.f_code.co_name == "<module>"]
    # An extension module that fails to load reports its name without its package.
    if isinstance(error, ImportError) and error.name and not str(error.path).endswith(".so"):
        modules.append(error.name)
    return modules[-1].partition(".")[0] if modules else None


@contextmanager
def explain_import_errors() -> Iterator[None]:
    """Turn a failed import into an error of one line that names the package. Other exceptions pass unchanged.

    A missing module is a ConfigError. Other failures may be temporary, so they are a StartError.
    """
    try:
        yield
    except ElasticError:
        raise
    except Exception as error:
        cause: BaseException = error
        while cause.__cause__ is not None and find_broken_package(cause.__cause__):
            cause = cause.__cause__  # transformers wraps the error of a broken dependency in one of its own
        if (package := find_broken_package(cause)) is None:
            raise
        if isinstance(cause, ModuleNotFoundError) and package in ("torch", "vllm"):
            raise missing_engine_error(cause) from error
        raise (ConfigError if isinstance(error, ImportError) else StartError)(
            f"the package {package} cannot be imported ({describe_exception(cause)}). Reinstall it in a version and "
            f"build that fit the other packages: see docs/reference/compatibility.md#software"
        ) from error


def require_own_watchdog() -> None:
    """Raise StartError if the name `watchdog` refers to another package, usually the file-watching library."""
    spec = find_spec("watchdog")
    directories = (spec and spec.submodule_search_locations) or ()
    if spec is not None and not any(os.path.isdir(os.path.join(path, "heartbeat")) for path in directories):
        raise StartError(
            f"the daemon's `watchdog` package is shadowed by another one of the same name ({spec.origin}). "
            "Install the daemon in a virtual environment of its own, and check PYTHONPATH"
        )
