"""The jobs that an API server sends to a sandbox and their outcomes, as pickles on a private socket."""

import io
import pickle
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

LENGTH = struct.Struct("<Q")


@dataclass(frozen=True)
class SandboxLimits:
    """What one job may use. Its result may have a quarter of `memory_bytes`, because other processes copy it."""

    cpu_s: float
    memory_bytes: int


@dataclass(frozen=True)
class Job:
    function: Callable[..., Any]
    """A module-level function or coroutine function. Its first argument is the sandbox's state."""
    args: tuple[Any, ...]


@dataclass(frozen=True)
class Outcome:
    result: Any = None
    error: Exception | None = None


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, Iterator):
            return _reduce_iterator(value)
        kind: Any = type(value)
        if isinstance(value, Exception) and kind.__module__ != "builtins" and kind.__reduce__ is Exception.__reduce__:
            return _restore_error, (kind, value.args), vars(value)  # its constructor may take other arguments
        return NotImplemented


def _reduce_iterator(iterator: Iterator[Any]) -> Any:
    """pydantic validates a request's iterables lazily, so an invalid item is an error only if something reads it."""
    items: list[Any] = []
    try:
        items.extend(iterator)
    except ValueError as error:
        return _fail_after, (items, error)
    return list, (items,)


def _fail_after(items: list[Any], error: ValueError) -> Iterator[Any]:
    yield from items
    raise error


def _restore_error(kind: type[Exception], args: tuple[Any, ...]) -> Exception:
    return kind.__new__(kind, *args)


def encode_frame(*values: Any) -> bytes:
    """Return the pickles of `values`, after their total length."""
    frame = io.BytesIO()
    frame.seek(LENGTH.size)
    for value in values:
        _Pickler(frame, pickle.HIGHEST_PROTOCOL).dump(value)
    length = LENGTH.pack(frame.tell() - LENGTH.size)
    frame.seek(0)
    frame.write(length)
    return frame.getvalue()  # no copy. A view from `getbuffer` in a reference cycle crashes Python 3.12's collector
