"""What the front end and the processes that speak with clients tell each other.

A message is a kind and some frames: one with JSON, or what vLLM's own client and engines would send each other.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from elastic_daemon.frontend.load_header import Load
from elastic_daemon.telemetry.families import Family
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership

Frame = bytes | bytearray | memoryview


class Kind(IntEnum):
    WORD = 0
    """A message of those below."""
    ADD = 1
    """A request, from a client."""
    OUTPUTS = 2
    """Of steps, for requests of the process that gets them."""


@dataclass(frozen=True)
class Ready:
    """It accepts connections."""

    pid: int


@dataclass(frozen=True)
class Seen:
    """Said twice a second. `connections`: how many are open, of `taken` since the start. `held`: requests that wait for
    a group to serve them. `refused`, `refusing`: as in `Waits`. Answered by `Load`."""

    connections: int
    taken: int
    held: int
    refused: int
    refusing: str | None


@dataclass(frozen=True)
class Abort:
    """Nobody waits for these any more."""

    requests: tuple[str, ...]


@dataclass(frozen=True)
class Failed:
    """So many requests (`count`) have ended with an error, as `Fail` has asked."""

    question: int
    count: int


@dataclass(frozen=True)
class Synced:
    """All is done that it was told before this `question`."""

    question: int


@dataclass(frozen=True)
class AskMetrics:
    """Somebody wants to know the metrics of all processes. Answered by `Metrics`."""

    question: int


@dataclass(frozen=True)
class Metrics:
    """Of the process that says it, or of all together."""

    question: int
    families: tuple[Family, ...]


@dataclass(frozen=True)
class Fail:
    """End `requests` with an error, null: all. Answered by `Failed`."""

    question: int
    requests: tuple[str, ...] | None
    reason: str


@dataclass(frozen=True)
class Sync:
    """Answered by `Synced`."""

    question: int


@dataclass(frozen=True)
class TellMetrics:
    """Answered by `Metrics`."""

    question: int


@dataclass(frozen=True)
class SupervisorGone:
    """Another one may come: a `Membership` says so."""


@dataclass(frozen=True)
class Stop:
    """Take nothing new. `within_s`: what still runs then is cut off; null: nothing is."""

    within_s: float | None


FromApi = Ready | Seen | Abort | Failed | Synced | AskMetrics | Metrics
ToApi = Membership | FrontendSettings | Sync | Fail | TellMetrics | Metrics | Load | SupervisorGone | Stop
FROM_API: Decoder[FromApi] = Decoder(FromApi)
TO_API: Decoder[ToApi] = Decoder(ToApi)

_HEAD = struct.Struct("<BI")
_LENGTH = struct.Struct("<I")


def packed(kind: Kind, frames: Sequence[Frame]) -> bytes:
    lengths = (_LENGTH.pack(memoryview(frame).nbytes) for frame in frames)
    return b"".join((_HEAD.pack(kind, len(frames)), *lengths, *frames))


def word(message: object) -> bytes:
    return packed(Kind.WORD, (encode(message),))


async def read(reader: asyncio.StreamReader) -> tuple[Kind, list[Any]]:
    """Raises asyncio.IncompleteReadError or ConnectionError at the end of the connection."""
    kind, count = _HEAD.unpack(await reader.readexactly(_HEAD.size))
    lengths: tuple[Any, ...] = struct.unpack(f"<{count}I", await reader.readexactly(_LENGTH.size * count))
    whole = memoryview(await reader.readexactly(sum(lengths)))
    frames, start = [], 0
    for length in lengths:  # torch wants tensors in memory that it may write to, and small ones lie in the first frame
        frames.append(bytearray(whole[start : start + length]))
        start += length
    return Kind(kind), frames
