"""Encodes typed messages as lines of JSON: the name of the message's class, then its fields.

    ["Fence",{"rank":2,"epoch":5}]

Decoding validates a line against the type annotations of its class. Nothing is unpickled.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from dataclasses import fields
from typing import Any, get_args

import msgspec
import numpy as np
import structlog

from elastic_daemon.controller.nodes.head_failover import ReplicatedState
from elastic_daemon.controller.placement import IntArray
from elastic_daemon.controller.protocol import Regroup, Respread

log = structlog.get_logger(__name__)

MAX_LINE_BYTES = 64 * 1024 * 1024
"""Far above the largest message: placement tables for 58 layers and 72 ranks take 100 kB."""
CACHED_FIELDS = ("placement", "tokens", "controller")
"""Large immutable fields that are the same for all ranks or nodes, and are therefore encoded only once."""

_encoded_fields: dict[str, tuple[object, msgspec.Raw]] = {}


class InvalidMessage(ValueError):
    """A line is not a message, or its fields do not match its class."""


def _with_cached_fields(message: Any) -> object:
    if not isinstance(message, Regroup | Respread | ReplicatedState):
        return message
    values = {field.name: getattr(message, field.name) for field in fields(message)}
    for name in values.keys() & CACHED_FIELDS:
        if name not in _encoded_fields or _encoded_fields[name][0] is not values[name]:
            _encoded_fields[name] = values[name], msgspec.Raw(_ENCODER.encode(values[name]))
        values[name] = _encoded_fields[name][1]
    return values


def wire_tag(type_: type) -> str:
    """Return a class's name on the wire. Only messages that different releases must understand set their own."""
    return getattr(type_, "wire_tag", type_.__name__)


def encode(message: Any) -> bytes:
    tag = wire_tag(type(message))
    try:
        return _ENCODER.encode((tag, _with_cached_fields(message))) + b"\n"
    except UnicodeEncodeError:  # an error text can contain a file name that is not valid UTF-8
        plain = msgspec.to_builtins((tag, message), enc_hook=_encode_hook)
        return json.dumps(plain, ensure_ascii=False).encode(errors="replace") + b"\n"


class Decoder[T]:
    """Decodes the messages of one direction, given as a union of message classes or as a single class."""

    def __init__(self, union: Any) -> None:
        types = get_args(union) or (union,)
        self._decoders = {wire_tag(type_): msgspec.json.Decoder(type_, dec_hook=_decode_hook) for type_ in types}

    def decode(self, line: bytes) -> T | None:
        """Return the message, or None for an unknown tag. Raise InvalidMessage if it is malformed. Both are logged."""
        tag = ""
        try:
            tag, body = _ENVELOPE_DECODER.decode(line)
            if tag in self._decoders:
                message: T = self._decoders[tag].decode(body)
                return message
        except ValueError as error:
            log.error("message_refused", type=tag, error=str(error))
            raise InvalidMessage(f"invalid {tag or 'message'}: {error}") from error
        log.error("message_unknown", type=tag)
        return None

    async def messages(self, reader: asyncio.StreamReader) -> AsyncIterator[T]:
        """Yield messages until the connection closes, dropping a truncated last line. Raise InvalidMessage."""
        while (line := await reader.readline()).endswith(b"\n"):
            if (message := self.decode(line)) is not None:
                yield message


def _encode_hook(value: object) -> object:
    if isinstance(value, np.ndarray):
        return value.tolist()
    raise TypeError(f"cannot encode a {type(value).__name__} in a message")


def _decode_hook(_: type, value: object) -> IntArray:
    """Decode an expert map of a placement, the only custom type in messages."""
    return np.asarray(value)


_ENCODER = msgspec.json.Encoder(enc_hook=_encode_hook)
_ENVELOPE_DECODER = msgspec.json.Decoder(tuple[str, msgspec.Raw])
