"""The protocol between the front end and its API servers.

A packet has a type and frames: one JSON frame, or the frames that vLLM's client and engines would exchange.
"""

import asyncio
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from http import HTTPStatus
from typing import Any

from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.telemetry.exposition import MetricFamily
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership

Frame = bytes | bytearray | memoryview

CLIENT_CONNECTION, NODE_CONNECTION = b"c", b"n"
"""The byte that accompanies a passed socket: it is from the public port, or from a worker node's gateway."""


class PacketType(IntEnum):
    CONTROL = 0
    """One of the messages below, as JSON."""
    ADD_REQUEST = 1
    """An `EngineCoreRequest` from an API server."""
    OUTPUTS = 2
    """A list of `EngineCoreOutputs` for the receiving API server's requests."""
    ADD_NODE_REQUEST = 3
    ADD_GATEWAY_REQUEST = 4


ADD_REQUEST_BY_ORIGIN = (PacketType.ADD_REQUEST, PacketType.ADD_NODE_REQUEST, PacketType.ADD_GATEWAY_REQUEST)
STATUS_INTERVAL_S = 0.5


@dataclass(frozen=True)
class ApiServerReady:
    """The API server with this `pid` accepts connections."""

    pid: int


@dataclass(frozen=True)
class ApiServerStatus:
    """A heartbeat, sent twice a second and answered by `GroupLoad`.

    `connections` are open now, of `connections_received` since startup. `held` requests wait for the group to serve.
    `rejected` and `rejection_reason` are as in `AdmissionStats`. `drained` means that all generation has finished
    after a `DrainApiServer`.
    """

    connections: int
    connections_received: int
    held: int
    rejected: int
    rejection_reason: str | None
    drained: bool = False
    held_relayed: int = 0  # the part of `held` that came through a gateway
    adapters: frozenset[str] = frozenset()  # as in `AdmissionStats`


@dataclass(frozen=True)
class AbortRequests:
    """No client waits for `request_ids` any more."""

    request_ids: tuple[str, ...]


@dataclass(frozen=True)
class FailRequestsReply:
    """The `FailRequests` with this `call_id` has failed `count` requests."""

    call_id: int
    count: int


@dataclass(frozen=True)
class SyncReply:
    """All messages before the `Sync` with this `call_id` have been handled."""

    call_id: int


@dataclass(frozen=True)
class GetAllMetrics:
    """Requests the aggregated metrics of all API servers. Answered by `MetricsReply`."""

    call_id: int


@dataclass(frozen=True)
class MetricsReply:
    """One API server's metrics, or the aggregate of all."""

    call_id: int
    families: tuple[MetricFamily, ...]


@dataclass(frozen=True)
class FailRequests:
    """Fail `request_ids`, or all requests if None. Answered by `FailRequestsReply` unless `call_id` is 0."""

    call_id: int
    request_ids: tuple[str, ...] | None
    reason: str
    status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE


@dataclass(frozen=True)
class Sync:
    """A barrier, answered by `SyncReply`."""

    call_id: int


@dataclass(frozen=True)
class GetLocalMetrics:
    """Requests one API server's metrics. Answered by `MetricsReply`."""

    call_id: int


@dataclass(frozen=True)
class SupervisorLost:
    """The supervisor is gone. The next `Membership` means that another one has taken over."""


@dataclass(frozen=True)
class DrainApiServer:
    """Refuse new generation with `reason`, and keep serving all other routes."""

    reason: str


@dataclass(frozen=True)
class StopApiServer:
    """Stop accepting requests, and cut off those still running after `timeout_s`, unless it is None."""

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
    | DrainApiServer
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
    """Read one packet. Raise asyncio.IncompleteReadError or ConnectionError when the connection closes."""
    kind, count = _HEADER.unpack(await reader.readexactly(_HEADER.size))
    lengths: tuple[Any, ...] = struct.unpack(f"<{count}I", await reader.readexactly(_FRAME_LENGTH.size * count))
    payload = memoryview(await reader.readexactly(sum(lengths)))
    frames, start = [], 0
    for length in lengths:  # copy all frames: torch needs writable memory, and small tensors are in the first frame
        frames.append(bytearray(payload[start : start + length]))
        start += length
    return PacketType(kind), frames
