"""One request for an inference route, from its first upstream to the one that completes it."""

import asyncio
import io
import math
import time
from dataclasses import dataclass, field
from typing import Final

import aiohttp
import msgspec
import structlog
from aiohttp import web

from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.headers import make_upstream_headers
from elastic_daemon.gateway.memory import Allocation, MemoryBudget
from elastic_daemon.gateway.metrics import Count, SharedCounts
from elastic_daemon.gateway.reply import Mismatch, Reply
from elastic_daemon.gateway.routing import choose_upstream, identify_conversation
from elastic_daemon.gateway.suspects import Record, Trials
from elastic_daemon.gateway.upstreams import CONNECTION_ERRORS, Upstream, Upstreams, describe_error
from elastic_daemon.wire import tunnel
from elastic_daemon.wire.tunnel import Frame, FrameReader, ResponseHead, ServerState

log = structlog.get_logger(__name__)

TICK_S: Final = 0.25
KEEP_ALIVE_INTERVAL_S: Final = 5.0
"""Of the comments in a stream that waits for an upstream."""
MAX_INLINE_BYTES: Final = 1 << 20
"""aiohttp writes a larger body in parts only if it is a file."""


@dataclass(frozen=True)
class Shared:
    """What the exchanges of one worker have in common."""

    config: GatewayConfig
    upstreams: Upstreams
    counts: SharedCounts
    response_memory: MemoryBudget
    stopping: asyncio.Event
    trials: Trials = field(default_factory=Trials)


class _Left(Exception):
    """The request has left an upstream, and needs another."""

    def __init__(self, reason: str, count: Count | None = None, *, is_loss: bool = False) -> None:
        """Without `count`, that upstream never had the request. `is_loss` means that it died while it had."""
        super().__init__(reason)
        self.count, self.is_loss = count, is_loss


class _Lost(Exception):
    def __init__(self, count: Count, reason: str) -> None:
        super().__init__(reason)
        self.count = count


class Exchange:
    def __init__(self, shared: Shared, request: web.BaseRequest, body: bytes) -> None:
        self._shared, self._request, self._body = shared, request, body
        self._memory = Allocation(shared.response_memory)
        self._reply = Reply(request, self._memory, shared.stopping)
        self._journal: bytearray | None = bytearray()  # None once it has outgrown its memory
        self._weights: str | None = None
        self._record = Record()
        self._held_since: float | None = None
        self._left_at: dict[Upstream, float] = {}
        self._is_upstream_stopping = False
        self._attempt: asyncio.Timeout | None = None  # set while this waits for an upstream's bytes
        self._silent_s = 0.0
        self._is_shutting_down = False
        self._task = asyncio.current_task()

    async def run(self) -> web.StreamResponse:
        """Raise ClientGone."""
        try:
            return await self._complete()
        except Mismatch as error:
            return await self._fail(_Lost(Count.LOST_MISMATCH, f"the response cannot be resumed: {error}"))
        except _Lost as error:
            return await self._fail(error)
        except asyncio.CancelledError:
            if not self._is_shutting_down or self._task is None or self._task.uncancel():
                raise
            return await self._fail(_Lost(Count.LOST_SHUTDOWN, "the gateway has stopped"))
        finally:
            self._memory.release()
            self._shared.trials.release(self._record)

    def tick(self) -> None:
        """Silence is counted in ticks, so that a stall of the gateway is not blamed on an upstream."""
        if self._attempt is not None and not self._attempt.expired():
            self._silent_s += TICK_S
            if self._silent_s > self._shared.config.silence_timeout_s:
                self._attempt.reschedule(0.0)

    def shut_down(self) -> None:
        self._is_shutting_down = True
        if self._task is not None:
            self._task.cancel()

    async def _fail(self, error: _Lost) -> web.StreamResponse:
        self._shared.counts.add(error.count)
        log.warning("request_lost", path=self._request.path, sent_bytes=self._reply.sent_bytes, reason=str(error))
        # Clients retry a 5xx, which must not happen to a request that kills servers.
        return await self._reply.fail(422 if error.count is Count.LOST_SUSPECT else 503, str(error))

    async def _complete(self) -> web.StreamResponse:
        while True:
            upstream = await self._find_upstream()
            upstream.in_flight += 1
            try:
                return await self._try(upstream)
            except _Left as left:
                self._leave(upstream, left)
            finally:
                upstream.in_flight -= 1

    def _leave(self, upstream: Upstream, left: _Left) -> None:
        """Prepare the next attempt, or raise _Lost."""
        shared, sent_bytes = self._shared, self._reply.sent_bytes
        self._left_at[upstream] = time.monotonic()
        upstream.on_request_failed()
        if left.count is not None:
            shared.counts.add(left.count)
            log.info("request_moved", upstream=upstream.url, sent_bytes=sent_bytes, reason=str(left))
        if left.is_loss and shared.trials.on_loss(self._record):
            reason = f"{self._record.losses} servers died while they had this request, so it is not retried"
            raise _Lost(Count.LOST_SUSPECT, reason)
        shared.trials.release(self._record)
        if not sent_bytes:  # it starts again, on any weights
            self._journal, self._weights = bytearray(), None
            self._memory.release()
        elif self._journal is None:
            raise _Lost(Count.LOST_MEMORY, f"{left}, and the gateway had no memory to resume the response")

    async def _find_upstream(self) -> Upstream:
        shared = self._shared
        self._held_since = self._held_since or time.monotonic()
        if self._record.is_suspect:
            await shared.trials.wait_for_turn(self._record)
        if self._left_at or not (ready := self._find_ready()):
            ready = await self._hold()
        return ready[0] if len(ready) == 1 else choose_upstream(ready, identify_conversation(self._body))

    def _find_ready(self) -> list[Upstream]:
        """An upstream that the request has left counts again after a poll: its address can lead to another daemon."""
        ready = self._shared.upstreams.find_ready(self._weights)
        return [one for one in ready if one.polled_at > self._left_at.get(one, -math.inf)]

    async def _hold(self) -> list[Upstream]:
        """The timeout restarts only when an upstream works on the request, however many others look ready."""
        shared = self._shared
        assert self._held_since is not None
        shared.counts.add(Count.HELD)
        try:
            while (left_s := self._held_since + shared.config.hold_timeout_s - time.monotonic()) > 0:
                try:
                    async with asyncio.timeout(min(left_s, KEEP_ALIVE_INTERVAL_S)):
                        return await shared.upstreams.wait_for(self._find_ready)
                except TimeoutError:
                    if self._reply.response is not None:
                        await self._reply.send_comment()
        finally:
            shared.counts.add(Count.HELD, -1)
        raise _Lost(Count.LOST_NO_UPSTREAM, f"no daemon could take the request for {shared.config.hold_timeout_s:g} s")

    async def _try(self, upstream: Upstream) -> web.StreamResponse:
        """Raise _Left, Mismatch or ClientGone."""
        journal = self._journal or b""
        headers = [*make_upstream_headers(self._request), (tunnel.KEY_HEADER, self._shared.config.key)]
        if journal:
            headers.append((tunnel.JOURNAL_BYTES_HEADER, str(len(journal))))
        body = b"".join((journal, self._body))
        data = body if len(body) <= MAX_INLINE_BYTES else io.BytesIO(body)
        self._silent_s, self._is_upstream_stopping, is_accepted = 0.0, False, False
        try:
            async with (
                asyncio.timeout(None) as self._attempt,
                upstream.request(self._request.method, self._request.raw_path, headers, data) as response,
            ):
                if response.content_type != tunnel.CONTENT_TYPE:
                    return await self._relay_plain(response)
                is_accepted, self._weights = True, self._weights or response.headers.get(tunnel.WEIGHTS_HEADER)
                self._shared.trials.on_accepted(self._record)
                return await self._relay_frames(upstream, response)
        except CONNECTION_ERRORS as error:
            reason = describe_error(error)
            count = Count.MOVED_SILENT if isinstance(error, TimeoutError) else Count.MOVED_BROKEN
            raise _Left(f"the upstream failed: {reason}", count if is_accepted else None, is_loss=is_accepted) from None
        finally:
            self._attempt = None

    async def _relay_plain(self, response: aiohttp.ClientResponse) -> web.StreamResponse:
        """Relay the refusal of a supervisor, which answers while the front end restarts, or of a proxy on the way."""
        if self._reply.response is not None or response.status in (403, 502, 503, 504):
            raise _Left(f"it answered {response.status}")
        self._reply.begin(ResponseHead(response.status, list(response.headers.items())))
        self._reply.add(await response.read())
        return await self._reply.finish()

    async def _relay_frames(self, upstream: Upstream, response: aiohttp.ClientResponse) -> web.StreamResponse:
        reader, reply, attempt = FrameReader(), self._reply, self._attempt
        while data := await response.content.readany():
            self._silent_s, self._attempt = 0.0, None  # a client that does not read is not the upstream's fault
            for kind, payload in reader.feed(data):
                if kind == Frame.DATA:
                    reply.add(payload)
                elif kind == Frame.JOURNAL:
                    self._add_to_journal(payload)
                elif kind == Frame.END:
                    return await reply.finish()
                else:
                    await self._on_frame(upstream, kind, payload)
            if await reply.flush() and self._record.losses_in_a_row:
                self._shared.trials.clear_suspicion(self._record)
            self._attempt = attempt
        raise aiohttp.ServerDisconnectedError("the response has no end")

    def _add_to_journal(self, entries: bytes) -> None:
        if self._journal is None:
            return
        if len(self._journal) + len(entries) <= tunnel.MAX_JOURNAL_BYTES and self._memory.grow(len(entries)):
            self._journal += entries
        else:
            self._journal = None
            self._memory.release()

    async def _on_frame(self, upstream: Upstream, kind: int, payload: bytes) -> None:
        if kind == Frame.RETRY:
            raise _Left(payload.decode(), Count.MOVED_STOPPING if self._held_since is None else None)
        self._held_since = None
        match kind:
            case Frame.HEAD:
                self._reply.begin(msgspec.msgpack.decode(payload, type=ResponseHead))
            case Frame.COMMENT:
                await self._reply.flush()
                await self._reply.send_comment()
            case Frame.FAILED:
                raise Mismatch(payload.decode())
            case Frame.STATE if self._should_leave(upstream, payload[0]):
                raise _Left("the daemon is stopping", Count.MOVED_STOPPING)

    def _should_leave(self, upstream: Upstream, state: int) -> bool:
        """Leave a stopping daemon if nothing is lost by it. A response that is not streamed would begin again."""
        if state not in (ServerState.STOPPING, ServerState.HANDING_OVER) or self._journal is None:
            return False
        if not self._is_upstream_stopping:
            self._is_upstream_stopping, self._left_at[upstream] = True, time.monotonic()
            upstream.poll_now.set()
        return state == ServerState.HANDING_OVER or (self._reply.is_stream and bool(self._find_ready()))
