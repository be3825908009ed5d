"""The protocol between a gateway and an API server. Unlike other messages, it must stay the same across releases.

A request with `KEY_HEADER` gets an immediate 200 of `CONTENT_TYPE`, whose body is a series of frames that carry the
real response. To resume a stream, the gateway puts its journal before the request's body. Only API servers can read a
journal. `GET /readyz` with the key returns a `ServerStatus`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgspec

HEADER_PREFIX: Final = "x-elastic-gateway-"
KEY_HEADER: Final = f"{HEADER_PREFIX}key"
JOURNAL_BYTES_HEADER: Final = f"{HEADER_PREFIX}journal-bytes"
WEIGHTS_HEADER: Final = f"{HEADER_PREFIX}weights"
ADAPTER_HEADER: Final = f"{HEADER_PREFIX}adapter"
"""The digest of the adapter with which a request has begun. A poll lists those that the daemon should keep."""
STARTING_HEADER: Final = f"{HEADER_PREFIX}starting"
"""In the 503 with which a daemon answers a poll before it has a front end, as long as its start makes progress."""
FORWARDED_FOR: Final = b"x-forwarded-for"
"""A gateway adds this last, with its client's address."""
CONTENT_TYPE: Final = "application/vnd.elastic-daemon.tunnel.v1"
STATUS_PATH: Final = "/readyz"
KEEP_ALIVE_COMMENT: Final = b": keep-alive\n\n"

STATE_INTERVAL_S: Final = 0.5
"""The longest silence of a live API server."""
MAX_JOURNAL_BYTES: Final = 32 << 20
"""Enough for a million tokens, or 50,000 with 20 logprobs each."""


class Frame(IntEnum):
    DATA = 1  # bytes of the body, which a replay repeats exactly
    JOURNAL = 2  # what a replay needs to repeat the data that follows
    HEAD = 3  # a `ResponseHead`
    END = 4
    COMMENT = 5  # an SSE comment, which depends on timing
    STATE = 6  # a `Progress`
    RETRY = 7  # this server has given the request up, but another one may serve it; the payload is the reason
    FAILED = 8  # this daemon cannot resume the stream; the payload is the reason
    NEEDS = 9  # the `Needs` of the data that follows


class ServerState(IntEnum):
    READY = 1  # also during a recovery
    UNAVAILABLE = 2  # it is starting, or has too few ranks
    STOPPING = 3  # running requests may finish
    HANDING_OVER = 4  # the next head takes over as soon as they have left

    @property
    def label(self) -> str:
        return self.name.lower().replace("_", " ")


class ServerStatus(msgspec.Struct, frozen=True):
    """What a daemon can do. `weights` identifies the model, and `models` has the digest of each name's adapter, or "".

    Without `has_room`, a new request would wait or be rejected. `stalled_s` is as in `Progress`. `edge` has the options
    of `add_edge_middleware`. `retired` has the names and digests of adapters that only serve requests that have begun.
    """

    state: ServerState
    weights: str
    has_room: bool
    models: dict[str, str] = {}
    stalled_s: float = 0.0
    max_model_len: int = 0
    max_body_bytes: int = 1 << 62
    stores_responses: bool = False
    edge: dict[str, Any] = {}
    retired: frozenset[tuple[str, str]] = frozenset()
    loads_adapters: bool = False  # while it serves
    corruption: tuple[int, float] = (0, 0.0)  # the number of findings, and since when the last distrusts tokens
    sent_at: float = 0.0  # on the same clock
    health: str = "ok"  # the status in `/health`
    is_starting: bool = False  # it does not serve, but enough ranks are on their way


_PROGRESS: Final = struct.Struct("!Bf?")


class Progress(NamedTuple):
    """For `stalled_s`, the daemon has had requests or no group, and has finished no step.

    `is_distrusted` means that it has found corruption, and has yet to confirm the stream's tokens.
    """

    state: ServerState
    stalled_s: float = 0.0
    is_distrusted: bool = False

    def encode(self) -> bytes:
        return _PROGRESS.pack(*self)

    @classmethod
    def decode(cls, payload: bytes) -> Progress:
        state, *rest = _PROGRESS.unpack_from(payload.ljust(_PROGRESS.size, b"\0"))
        return cls(ServerState(state), *rest)


class Needs(msgspec.Struct, frozen=True, array_like=True):
    """Besides the weights, a daemon needs this adapter and context length to continue a stream."""

    adapter: str = ""
    context: int = 0


class ResponseHead(msgspec.Struct, frozen=True, array_like=True):
    status: int
    headers: list[tuple[str, str]]
    request_id: str = ""


def is_status_poll(scope: Mapping[str, Any]) -> bool:
    """`scope` is a request's ASGI scope."""
    return scope.get("path") == STATUS_PATH and KEY_HEADER.encode() in dict(scope["headers"])


_FRAME_HEADER: Final = struct.Struct("!BI")
_DATA, _JOURNAL = int(Frame.DATA), int(Frame.JOURNAL)  # an enum's members are slow to look up


def encode_frame(kind: Frame, payload: bytes = b"") -> bytes:
    return _FRAME_HEADER.pack(kind, len(payload)) + payload


class FrameReader:
    """Splits a byte stream into frames."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._missing = 0  # of the first incomplete frame

    def split_token(self, data: bytes) -> tuple[bytes, bytes] | None:
        """Return the payloads if `data` is one JOURNAL and one DATA frame, as for most tokens. Otherwise `feed` it."""
        if not self._parts and len(data) > 5 and data[0] == _JOURNAL:
            end = 5 + int.from_bytes(data[1:5])
            if data[end : end + 5] == _FRAME_HEADER.pack(_DATA, max(len(data) - end - 5, 0)):
                return data[5:end], data[end + 5 :]
        return None

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the kind and payload of each frame that `data` completes. Exhaust the result before the next call."""
        if self._parts:
            self._parts.append(data)
            self._missing -= len(data)
            if self._missing > 0:  # joining the parts of a large frame each time would take quadratic time
                return
            data, self._parts = b"".join(self._parts), []
        start, size = 0, len(data)
        while start < size:
            end = start + _FRAME_HEADER.size
            if end <= size:
                kind, length = _FRAME_HEADER.unpack_from(data, start)
                if (end := end + length) <= size:
                    yield kind, data[end - length : end]
                    start = end
                    continue
            self._parts, self._missing = [data[start:]], end - size
            return
