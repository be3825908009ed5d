"""The protocol between a gateway and an API server. Unlike other messages, it must stay the same across releases.

A request with `KEY_HEADER` gets an immediate 200 of `CONTENT_TYPE`, whose body is a series of frames that carry the
real response. To resume a stream, the gateway puts its journal before the request's body. Only API servers can read a
journal. `GET /readyz` with the key returns a `ServerStatus`.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

import msgspec

HEADER_PREFIX: Final = "x-elastic-gateway-"
KEY_HEADER: Final = f"{HEADER_PREFIX}key"
JOURNAL_BYTES_HEADER: Final = f"{HEADER_PREFIX}journal-bytes"
WEIGHTS_HEADER: Final = f"{HEADER_PREFIX}weights"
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
    STATE = 6  # one byte with a `ServerState`
    RETRY = 7  # this server has given the request up, but another one may serve it; the payload is the reason
    FAILED = 8  # the stream cannot be resumed anywhere; the payload is the reason


class ServerState(IntEnum):
    READY = 1  # also during a recovery
    UNAVAILABLE = 2
    STOPPING = 3  # running requests may finish
    HANDING_OVER = 4  # a standby takes over as soon as they have left

    @property
    def label(self) -> str:
        return self.name.lower().replace("_", " ")


class ServerStatus(msgspec.Struct, frozen=True):
    """`weights` identifies the model. Without `has_room`, a new request would wait or be rejected."""

    state: ServerState
    weights: str
    has_room: bool


class ResponseHead(msgspec.Struct, frozen=True, array_like=True):
    status: int
    headers: list[tuple[str, str]]


_FRAME_HEADER: Final = struct.Struct("!BI")


def encode_frame(kind: Frame, payload: bytes = b"") -> bytes:
    return _FRAME_HEADER.pack(kind, len(payload)) + payload


class FrameReader:
    """Splits a byte stream into frames."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._missing = 0  # of the first incomplete frame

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
