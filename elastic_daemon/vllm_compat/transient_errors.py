"""Separate transient startup errors (the node or the network) from permanent ones (the settings or the model)."""

import errno
import socket
from collections.abc import Iterator
from http import HTTPStatus
from typing import Final

import torch
from huggingface_hub.errors import OfflineModeIsEnabled
from pydantic import ValidationError

from elastic_daemon.errors import NETWORK_DOWN_ERRNOS, ConfigError, ElasticError, StartError

TRANSIENT_ERRNOS: Final = frozenset(
    {errno.EAGAIN, errno.EDQUOT, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC, errno.ESTALE}
    | NETWORK_DOWN_ERRNOS
)
"""ENOENT is absent on purpose: a missing file, program or library is permanent."""

TRANSIENT_MESSAGES: Final = ("can't start new thread", "DefaultCPUAllocator", "unable to open file", "unable to mmap")
"""Fragments of RuntimeError messages from Python and torch."""


def is_transient(error: BaseException) -> bool:
    """Return True if the error, or any error that it wraps, is transient."""
    return any(
        isinstance(link, MemoryError | torch.OutOfMemoryError | torch.AcceleratorError | ConnectionError | TimeoutError)
        or (isinstance(link, OSError) and link.errno in TRANSIENT_ERRNOS)
        or (isinstance(link, socket.gaierror) and link.errno == socket.EAI_AGAIN)
        or (isinstance(link, RuntimeError) and any(fragment in str(link) for fragment in TRANSIENT_MESSAGES))
        or is_server_unavailable(link)
        for link in _iter_error_chain(error, set())
        if not isinstance(link, OfflineModeIsEnabled)  # A ConnectionError, but the user chose offline mode.
    )


def classify_startup_error(error: BaseException) -> type[ElasticError]:
    """Return the exception type to raise. systemd does not restart the daemon after a ConfigError."""
    return StartError if is_transient(error) else ConfigError


def is_server_unavailable(error: BaseException) -> bool:
    """Return True for an HTTP error with status 429 or 5xx."""
    status = getattr(getattr(error, "response", None), "status_code", None)
    return isinstance(status, int) and (
        status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS
    )


def _iter_error_chain(error: object, seen: set[int]) -> Iterator[BaseException]:
    """Yield the error and, recursively, its cause and the errors that it contains."""
    if not isinstance(error, BaseException) or id(error) in seen:
        return
    seen.add(id(error))
    yield error
    # httpcore breaks the chain and keeps the socket error only as an argument.
    children = [error.__cause__ or (None if error.__suppress_context__ else error.__context__), *error.args]
    if isinstance(error, BaseExceptionGroup):
        children += error.exceptions
    if isinstance(error, ValidationError):
        children += [detail.get("ctx", {}).get("error") for detail in error.errors()]
    for child in children:
        yield from _iter_error_chain(child, seen)
