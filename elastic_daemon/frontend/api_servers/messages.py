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

from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.telemetry.exposition import MetricFamily
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership

Frame = bytes | bytearray | memoryview


class PacketType(IntEnum):
    CONTROL = 0
    """A message of those below."""
    ADD_REQUEST = 1
    """A request, from a client."""
    OUTPUTS = 2
    """Of steps, for requests of the process that gets them."""


@dataclass(frozen=True)
class ApiServerReady:
    """It accepts connections."""

    wire_tag = "ApiServerReady"
    pid: int


@dataclass(frozen=True)
class ApiServerStatus:
    """Said twice a second. `connections`: how many are open, of `taken` since the start. `held`: requests that wait for
    a group to serve them. `refused`, `refusing`: as in `Waits`. Answered by `GroupLoad`."""

    wire_tag = "ApiServerStatus"
    connections: int
    connections_received: int
    held: int
    rejected: int
    rejection_reason: str | None


@dataclass(frozen=True)
class AbortRequests:
    """Nobody waits for these any more."""

    wire_tag = "AbortRequests"
    request_ids: tuple[str, ...]


@dataclass(frozen=True)
class FailRequestsReply:
    """So many requests (`count`) have ended with an error, as `FailRequests` has asked."""

    wire_tag = "FailRequestsReply"
    call_id: int
    count: int


@dataclass(frozen=True)
class SyncReply:
    """All is done that it was told before this `question`."""

    wire_tag = "SyncReply"
    call_id: int


@dataclass(frozen=True)
class GetAllMetrics:
    """Somebody wants to know the metrics of all processes. Answered by `MetricsReply`."""

    wire_tag = "GetAllMetrics"
    call_id: int


@dataclass(frozen=True)
class MetricsReply:
    """Of the process that says it, or of all together."""

    wire_tag = "MetricsReply"
    call_id: int
    families: tuple[MetricFamily, ...]


@dataclass(frozen=True)
class FailRequests:
    """End `requests` with an error, null: all. Answered by `FailRequestsReply`."""

    wire_tag = "FailRequests"
    call_id: int
    request_ids: tuple[str, ...] | None
    reason: str


@dataclass(frozen=True)
class Sync:
    """Answered by `SyncReply`."""

    wire_tag = "Sync"
    call_id: int


@dataclass(frozen=True)
class GetLocalMetrics:
    """Answered by `MetricsReply`."""

    wire_tag = "GetLocalMetrics"
    call_id: int


@dataclass(frozen=True)
class SupervisorLost:
    """Another one may come: a `Membership` says so."""

    wire_tag = "SupervisorLost"


@dataclass(frozen=True)
class StopApiServer:
    """Take nothing new. `timeout_s`: what still runs then is cut off; null: nothing is."""

    wire_tag = "StopApiServer"
    timeout_s: float | None


FromApiServer = (
    ApiServerReady | ApiServerStatus | AbortRequests | FailRequestsReply | SyncReply | GetAllMetrics | MetricsReply
)
ToApiServer = (
    Membership
    | FrontendSettings
    | Sync
    | FailRequests
    | GetLocalMetrics
    | MetricsReply
    | GroupLoad
    | SupervisorLost
    | StopApiServer
)
FROM_API_SERVER: Decoder[FromApiServer] = Decoder(FromApiServer)
TO_API_SERVER: Decoder[ToApiServer] = Decoder(ToApiServer)

_HEADER = struct.Struct("<BI")
_FRAME_LENGTH = struct.Struct("<I")


def encode_packet(kind: PacketType, frames: Sequence[Frame]) -> bytes:
    lengths = (_FRAME_LENGTH.pack(memoryview(frame).nbytes) for frame in frames)
    return b"".join((_HEADER.pack(kind, len(frames)), *lengths, *frames))


def encode_control(message: object) -> bytes:
    return encode_packet(PacketType.CONTROL, (encode(message),))


async def read_packet(reader: asyncio.StreamReader) -> tuple[PacketType, list[Any]]:
    """Raises asyncio.IncompleteReadError or ConnectionError at the end of the connection."""
    kind, count = _HEADER.unpack(await reader.readexactly(_HEADER.size))
    lengths: tuple[Any, ...] = struct.unpack(f"<{count}I", await reader.readexactly(_FRAME_LENGTH.size * count))
    whole = memoryview(await reader.readexactly(sum(lengths)))
    frames, start = [], 0
    for length in lengths:  # torch wants tensors in memory that it may write to, and small ones lie in the first frame
        frames.append(bytearray(whole[start : start + length]))
        start += length
    return PacketType(kind), frames
