"""Whether an error at the start comes from the host or the network, and may pass. Others are about the settings or the
model, and come again."""

from __future__ import annotations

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
"""Not a file, program or library that is missing."""

TRANSIENT_MESSAGES: Final = ("can't start new thread", "DefaultCPUAllocator", "unable to open file", "unable to mmap")
"""What Python and torch say in a RuntimeError."""


def is_transient(error: BaseException) -> bool:
    """Also if it was wrapped, as compilers and libraries of HTTP do."""
    return any(
        isinstance(one, MemoryError | torch.OutOfMemoryError | torch.AcceleratorError | ConnectionError | TimeoutError)
        or (isinstance(one, OSError) and one.errno in TRANSIENT_ERRNOS)
        or (isinstance(one, socket.gaierror) and one.errno == socket.EAI_AGAIN)
        or (isinstance(one, RuntimeError) and any(words in str(one) for words in TRANSIENT_MESSAGES))
        or _is_server_unavailable(one)
        for one in _iter_error_chain(error, set())
        if not isinstance(one, OfflineModeIsEnabled)  # a ConnectionError, but of the user's choice
    )


def classify_startup_error(error: BaseException) -> type[ElasticError]:
    """What to raise for it: nobody starts the daemon again after a ConfigError."""
    return StartError if is_transient(error) else ConfigError


def _is_server_unavailable(error: BaseException) -> bool:
    status = getattr(getattr(error, "response", None), "status_code", None)
    return isinstance(status, int) and (
        status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS
    )


def _iter_error_chain(error: object, seen: set[int]) -> Iterator[BaseException]:
    """The error, what it was raised from, what it holds, and so on."""
    if not isinstance(error, BaseException) or id(error) in seen:
        return
    seen.add(id(error))
    yield error
    # httpcore cuts the chain, and has the socket's error only as an argument.
    inner = [error.__cause__ or (None if error.__suppress_context__ else error.__context__), *error.args]
    if isinstance(error, BaseExceptionGroup):
        inner += error.exceptions
    if isinstance(error, ValidationError):
        inner += [one.get("ctx", {}).get("error") for one in error.errors()]
    for one in inner:
        yield from _iter_error_chain(one, seen)
