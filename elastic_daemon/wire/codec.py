"""Typed messages as lines of JSON: a message's `wire_tag`, then its fields.

    ["Fence",{"rank":2,"epoch":5}]

The classes themselves say what a line may have, and what is read is held to it. Nothing is unpickled.
A tag never changes, so a message class can move or be renamed without breaking live upgrades.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import fields
from typing import Any, Generic, TypeVar, get_args

import msgspec
import numpy as np
import structlog

from elastic_daemon.placement import IntArray, Placement

log = structlog.get_logger(__name__)

MAX_LINE_BYTES = 64 * 1024 * 1024
"""Placement tables of 58 layers and 72 ranks are a hundred kilobytes; a longer line than this is not ours."""

T = TypeVar("T")


class InvalidMessage(ValueError):
    """A line that is no message, or one whose fields are not those of its class."""


CACHED_FIELDS = ("placement", "tokens")
"""Fields that are long, never change, and are the same for all ranks."""

_encoded_fields: dict[str, tuple[object, msgspec.Raw]] = {}


def _with_cached_fields(message: Any) -> object:
    """Each is encoded once."""
    if not isinstance(getattr(message, "placement", None), Placement):
        return message
    plain = {one.name: getattr(message, one.name) for one in fields(message)}
    for name in plain.keys() & CACHED_FIELDS:
        if name not in _encoded_fields or _encoded_fields[name][0] is not plain[name]:
            _encoded_fields[name] = plain[name], msgspec.Raw(_ENCODER.encode(plain[name]))
        plain[name] = _encoded_fields[name][1]
    return plain


def encode(message: Any) -> bytes:
    named = (message.wire_tag, _with_cached_fields(message))
    try:
        return _ENCODER.encode(named) + b"\n"
    except UnicodeEncodeError:  # names of files need not be text, and errors have them in their words
        plain = msgspec.to_builtins(named, enc_hook=_encode_hook)
        return json.dumps(plain, ensure_ascii=False).encode(errors="replace") + b"\n"


class Decoder(Generic[T]):
    """Reads the messages of one direction, which are those of `union`, or the only one there is."""

    def __init__(self, union: Any) -> None:
        types = get_args(union) or (union,)
        self._decoders = {type_.wire_tag: msgspec.json.Decoder(type_, dec_hook=_decode_hook) for type_ in types}

    def decode(self, line: bytes) -> T | None:
        """None for a message that nobody sends in this direction: it is passed over. Raises BadMessage.

        The log tells of both.
        """
        name = ""
        try:
            name, body = _ENVELOPE_DECODER.decode(line)
            if name in self._decoders:
                message: T = self._decoders[name].decode(body)
                return message
        except ValueError as error:
            log.error("message_refused", type=name, error=str(error))
            raise InvalidMessage(f"{name or 'a line'}: {error}") from error
        log.error("message_unknown", type=name)
        return None

    async def messages(self, reader: asyncio.StreamReader) -> AsyncIterator[T]:
        """Messages until the connection ends: what was cut off by its end is no message. Raises BadMessage."""
        while (line := await reader.readline()).endswith(b"\n"):
            if (message := self.decode(line)) is not None:
                yield message


def _encode_hook(value: object) -> object:
    if isinstance(value, np.ndarray):
        return value.tolist()
    raise TypeError(f"{type(value).__name__} is nothing to send")


def _decode_hook(_: type, value: object) -> IntArray:
    """Of all that messages have, only columns of placements are no plain data."""
    return np.asarray(value)


_ENCODER = msgspec.json.Encoder(enc_hook=_encode_hook)
_ENVELOPE_DECODER = msgspec.json.Decoder(tuple[str, msgspec.Raw])
