"""Reads one daemon's response to a request. Of a resumed stream, it passes on only what the client does not have."""

import asyncio
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec
from xxhash import xxh3_128

from elastic_daemon.gateway.connection import Connection, Headers
from elastic_daemon.gateway.headers import filter_headers
from elastic_daemon.gateway.upstreams import Upstream
from elastic_daemon.wire import tunnel
from elastic_daemon.wire.tunnel import Frame, FrameReader, Needs, Progress, ResponseHead

_CONTENT_TYPE: Final = (b"content-type", tunnel.CONTENT_TYPE.encode())
_WEIGHTS_HEADER: Final = tunnel.WEIGHTS_HEADER.encode()
NOT_SERVED: Final = frozenset({403, 502, 503, 504})
"""Outside a tunnel, these come from a supervisor, a daemon with another gateway key, or a proxy on the way."""


class Owner(Protocol):
    """Any call may close the attempt."""

    def on_accepted(self, weights: str) -> None: ...
    def on_head(self, status: int, headers: Headers, request_id: str) -> None: ...
    def on_needs(self, needs: Needs) -> None: ...
    def on_replaying(self) -> None: ...
    def on_output(self, entries: bytes, data: bytes, is_last: bool) -> None: ...
    def on_comment(self) -> None: ...
    def on_progress(self, progress: Progress) -> None: ...
    def on_given_back(self) -> None: ...
    def on_mismatch(self, reason: str) -> None: ...
    def on_broken(self, was_sent: bool) -> None: ...


class AttemptReader:
    def __init__(self, owner: Owner, upstream: Upstream, sent_bytes: int, digest: bytes, *, needs_tunnel: bool) -> None:
        """The client has `sent_bytes` with this `digest`."""
        self._owner: Owner | None = owner
        self._upstream, self._needs_tunnel = upstream, needs_tunnel
        self._connection: Connection | None = None
        self._connecting: asyncio.Task[None] | None = None
        self._frames: FrameReader | None = None  # None for a response outside a tunnel
        self._to_skip, self._expected, self._replayed = sent_bytes, digest, xxh3_128()
        self._entries = b""  # of the journal, until the replay has proven right
        self._is_paused = False
        self._backlog: list[tuple[bytes, bool] | None] = []  # what has arrived while it was paused; None is the close

    @property
    def has_sent_all(self) -> bool:
        return self._connection is not None and self._connection.has_sent_all

    def send(self, head: bytes, body: Sequence[bytes], *, may_reuse: bool) -> None:
        """An idle connection may turn out to be closed, which looks like a server's death."""
        if may_reuse and (connection := self._upstream.pool.take()) is not None:
            self._connection = connection
            connection.send(head, body, self)
        else:
            self._connecting = asyncio.create_task(self._connect(head, body))

    async def _connect(self, head: bytes, body: Sequence[bytes]) -> None:
        try:
            self._connection = await self._upstream.pool.connect()
            self._connection.send(head, body, self)
        except (OSError, RuntimeError):  # uvloop raises the latter if the daemon has already closed the connection
            self._connecting = None
            self._on_failed(was_sent=False)
        self._connecting = None

    def close(self) -> None:
        self._owner = None
        if self._connecting is not None:
            self._connecting.cancel()
        if self._connection is not None:
            self._upstream.pool.give_back(self._connection)
            self._connection = None

    def set_paused(self, is_paused: bool) -> None:
        if is_paused != self._is_paused and self._connection is not None:
            self._is_paused = is_paused
            self._connection.set_paused(is_paused)
            if self._backlog:
                asyncio.get_running_loop().call_soon(self._read_backlog)

    def _read_backlog(self) -> None:
        backlog, self._backlog = self._backlog, []
        for item in backlog:
            self.on_closed() if item is None else self.on_data(*item)

    def _on_failed(self, was_sent: bool) -> None:
        self._upstream.on_request_failed()
        if self._owner is not None:
            self._owner.on_broken(was_sent)

    # The connection's listener

    def on_head(self, status: int, headers: Headers) -> None:
        assert self._owner is not None
        if _CONTENT_TYPE in headers:
            self._frames = FrameReader()
            self._owner.on_accepted(dict(headers).get(_WEIGHTS_HEADER, b"").decode())
        elif self._to_skip or (self._needs_tunnel and status in NOT_SERVED):
            self._upstream.on_request_failed()
            self._owner.on_given_back()
        else:
            self._owner.on_head(status, filter_headers(headers, b"date", b"server"), "")

    def on_closed(self) -> None:
        if self._is_paused or self._backlog:
            return self._backlog.append(None)
        self._on_failed(was_sent=True)

    def on_data(self, chunk: bytes, is_complete: bool) -> None:
        if self._is_paused or self._backlog:
            return self._backlog.append((chunk, is_complete))
        if (owner := self._owner) is None:
            return
        if self._frames is None:
            return owner.on_output(b"", chunk, is_complete)
        if not (self._to_skip or is_complete) and (token := self._frames.split_token(chunk)) is not None:
            return owner.on_output(token[0], token[1], False)
        entries: list[bytes] = []
        parts: list[bytes] = []
        last: tuple[int, bytes] | None = None  # a frame that may end or pause the attempt, so the data must go first
        for kind, payload in self._frames.feed(chunk):
            if kind == Frame.DATA:
                parts.append(payload)
            elif kind == Frame.JOURNAL:
                entries.append(payload)
            elif not self._on_description(owner, kind, payload):
                last = kind, payload
            if self._owner is None:
                return
        is_last = last is not None and last[0] == Frame.END
        if self._to_skip:
            self._check_replay(owner, b"".join(entries), b"".join(parts), is_last)
        elif parts or entries or is_last:
            owner.on_output(b"".join(entries), b"".join(parts), is_last)
        if last is not None and self._owner is not None:
            self._on_state(owner, *last)
        if is_complete and self._owner is not None:
            self.on_closed()

    def _on_description(self, owner: Owner, kind: int, payload: bytes) -> bool:
        match kind:
            case Frame.HEAD:
                head = msgspec.msgpack.decode(payload, type=ResponseHead)
                headers = [(name.lower().encode("latin-1"), value.encode("latin-1")) for name, value in head.headers]
                owner.on_head(head.status, headers, head.request_id)
            case Frame.NEEDS:
                owner.on_needs(msgspec.msgpack.decode(payload, type=Needs))
            case Frame.COMMENT:
                owner.on_comment()
            case Frame.STATE | Frame.RETRY | Frame.FAILED | Frame.END:
                return False
        return True

    def _on_state(self, owner: Owner, kind: int, payload: bytes) -> None:
        if kind == Frame.FAILED:
            return owner.on_mismatch(payload.decode(errors="replace"))
        if kind == Frame.RETRY:
            self._upstream.poll_now.set()
            return owner.on_given_back()
        if kind == Frame.STATE:
            owner.on_progress(Progress.decode(payload))

    def _check_replay(self, owner: Owner, entries: bytes, data: bytes, is_last: bool) -> None:
        repeated, data = data[: self._to_skip], data[self._to_skip :]
        self._replayed.update(repeated)
        self._to_skip -= len(repeated)
        self._entries += entries
        if self._to_skip and is_last:
            owner.on_mismatch("the replay is shorter than what the client has received")
        elif not self._to_skip and self._replayed.digest() != self._expected:
            owner.on_mismatch("the replay differs from what the client has received")
        elif self._to_skip or not (data or self._entries or is_last):
            owner.on_replaying()
        else:
            owner.on_output(self._entries, data, is_last)
