"""Carries out the dispatcher's decisions for each request, and tells it what the daemons send."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final, assert_never

import structlog

from elastic_daemon.api.error_responses import error_response, unavailable
from elastic_daemon.gateway.attempt import AttemptReader
from elastic_daemon.gateway.config import GatewayConfig
from elastic_daemon.gateway.connection import Headers
from elastic_daemon.gateway.decisions.dispatcher import Dispatcher, Timeouts
from elastic_daemon.gateway.decisions.protocol import (
    Attempt,
    Close,
    Daemon,
    Demand,
    Fail,
    Kind,
    Loss,
    Moved,
    Open,
    Refuse,
    Request,
)
from elastic_daemon.gateway.headers import encode_head
from elastic_daemon.gateway.memory import Retention
from elastic_daemon.gateway.metrics import Metrics
from elastic_daemon.gateway.reply import Reply, is_event_stream
from elastic_daemon.gateway.upstreams import Upstreams
from elastic_daemon.wire import tunnel
from elastic_daemon.wire.tunnel import Needs, Progress

log = structlog.get_logger(__name__)

KEEP_ALIVE_INTERVAL_S: Final = 5.0
"""Of the comments in a stream that waits."""
CHARGE_STEP_BYTES: Final = 8 << 10
MAX_ERROR_BYTES: Final = 1 << 20
CONTEXT_ERROR: Final = re.compile(rb"context length|max_model_len|maximum model length")


@dataclass(slots=True)
class Outgoing:
    """A request as it is sent to a daemon."""

    method: str
    target: bytes
    headers: Headers
    body: bytes = b""
    wants_stream: bool = False


class Exchanges:
    """The requests of one worker."""

    def __init__(self, config: GatewayConfig, metrics: Metrics, memory: Retention) -> None:
        self.key_header = tunnel.KEY_HEADER.encode(), config.key.encode()
        self.metrics, self.memory = metrics, memory
        self.dispatcher = Dispatcher(Timeouts(config.silence_timeout_s, config.hold_timeout_s))
        self.upstreams = Upstreams(
            config, self.dispatcher, self.act, lambda: {request.needs.adapter for request in self.running}
        )
        self.running: dict[Request, Exchange] = {}
        self._has_held = False

    def tick(self, now: float) -> None:
        for exchange in self.running.values():
            exchange.tick()
        self.dispatcher.tick(now)
        self.act()

    def end_subscriptions(self) -> None:
        """A daemon's `/events` never ends by itself, and would keep the gateway from stopping."""
        for exchange in self.running.values():
            exchange.end_subscription()

    def act(self) -> None:
        """Call this after telling the dispatcher anything."""
        for action in self.dispatcher.take_actions():
            exchange = self.running[action.request]
            match action:
                case Open():
                    exchange.open(action.attempt)
                case Close():
                    exchange.close(action.attempt)
                case Moved():
                    exchange.count_move(action)
                case Refuse():
                    exchange.refuse()
                case Fail():
                    exchange.fail(action.loss, action.message)
                case _:
                    assert_never(action)
        if self._has_held != bool(self.dispatcher.held):
            self._has_held = not self._has_held
            self.upstreams.poll_all()


class Exchange:
    """One request, from its first daemon to the one that completes it."""

    def __init__(
        self,
        shared: Exchanges,
        demand: Demand,
        outgoing: Outgoing,
        reply: Reply,
        on_accepted: Callable[[], object] = lambda: None,
        on_taken: Callable[[], object] = lambda: None,
    ) -> None:
        """`on_accepted` is called when a daemon has the request, and `on_taken` once any works on its whole body."""
        self._on_accepted = on_accepted
        self._shared, self._dispatcher, self._outgoing, self._reply = shared, shared.dispatcher, outgoing, reply
        self._request = Request(demand)
        self._on_taken: Callable[[], object] | None = on_taken
        self._readers: dict[Attempt, AttemptReader] = {}  # the current one is last
        self._journal = bytearray()
        self._head: tuple[int, Headers] | None = None  # of a response that is held, so that another can replace it
        self._held = bytearray()
        self._refusal: tuple[int, Headers, bytes] | None = None
        self._mismatch = ""
        self._charged = 0  # for the journal and the held response
        self._is_reported = False  # the dispatcher knows of output since its last tick
        self._sent_at = self._dispatcher.now
        self.daemon: Daemon | None = None
        self.request_id = ""
        self.status = 0  # also of an error that has ended a stream
        self.moves = 0
        self.first_data_at: float | None = None

    async def run(self) -> None:
        shared, request = self._shared, self._request
        shared.running[request] = self
        try:
            self._dispatcher.on_arrived(request)
            shared.act()
            while await self._reply.run_once():
                if self._readers:
                    self._reader.set_paused(False)
        finally:
            self._dispatcher.on_ended(request)
            shared.act()
            del shared.running[request]
            shared.memory.keep(self._forget, 0)

    @property
    def _reader(self) -> AttemptReader:
        return next(reversed(self._readers.values()))

    def tick(self) -> None:
        dispatcher, request, reply = self._dispatcher, self._request, self._reply
        self._is_reported = False
        if reply.is_ended:
            return
        if reply.is_blocked and request.attempt is not None and request.fallback is None:  # not the daemon's fault
            dispatcher.on_output(request, bool(reply.sent_bytes))
        is_stream = reply.is_stream or (self._outgoing.wants_stream and not reply.status)
        if is_stream and dispatcher.now - self._sent_at >= KEEP_ALIVE_INTERVAL_S and dispatcher.is_waiting(request):
            self._sent_at = dispatcher.now
            reply.keep_alive()

    # Actions

    def open(self, attempt: Attempt) -> None:
        outgoing, reply, demand = self._outgoing, self._reply, self._request.demand
        if self._readers:
            self._reader.set_paused(True)
        if not reply.sent_bytes:  # it starts again, on any weights
            self._journal, self._request.needs = bytearray(), Needs(self._request.needs.adapter)
        self._head, self._held, self._is_reported, self.daemon = None, bytearray(), False, attempt.daemon
        upstream, headers = self._shared.upstreams[attempt.daemon], [*outgoing.headers]
        if not any(name == b"host" for name, _ in headers):  # HTTP/1.0
            headers.append((b"host", upstream.authority))
        # A response to HEAD has no body for a tunnel, and with the key, a client's probe would be taken for a poll.
        if outgoing.method != "HEAD" and not outgoing.target.startswith(tunnel.STATUS_PATH.encode()):
            headers.append(self._shared.key_header)
        if adapter := self._request.needs.adapter:
            headers.append((tunnel.ADAPTER_HEADER.encode(), adapter.encode()))
        if journal := bytes(self._journal):
            headers.append((tunnel.JOURNAL_BYTES_HEADER.encode(), b"%d" % len(journal)))
        if size := len(journal) + len(outgoing.body):
            headers.append((b"content-length", b"%d" % size))
        reader = self._readers[attempt] = AttemptReader(
            self, upstream, reply.sent_bytes, reply.digest.digest(), needs_tunnel=demand.kind is not Kind.CONTROL
        )
        head = encode_head(outgoing.method, outgoing.target, headers)
        reader.send(head, (journal, outgoing.body), may_reuse=demand.is_repeatable)

    def close(self, attempt: Attempt) -> None:
        self._readers.pop(attempt).close()
        if self._readers and (current := self._request.attempt) in self._readers:
            self._is_reported, self.daemon = False, current.daemon
            self._readers[current].set_paused(False)

    def count_move(self, move: Moved) -> None:
        if self._request.demand.kind is Kind.GENERATION:
            self.moves += 1
            self._shared.metrics.count("requests_moved_total", move.reason)
            fields = {"request_id": self.request_id or None, "sent_bytes": self._reply.sent_bytes}
            log.info("request_moved", upstream=move.daemon.url, reason=move.reason.value, **fields)

    def end_subscription(self) -> bool:
        """End an event stream, if this is one. Its readers reconnect, and would take an error for an event."""
        is_subscription = self._request.demand.kind is Kind.CONTROL and self._reply.is_stream
        if is_subscription and not self._reply.is_ended:
            self._dispatcher.on_ended(self._request)
            self._reply.end()
        return is_subscription

    def refuse(self) -> None:
        assert self._refusal is not None
        self.status = self._refusal[0]
        self._reply.fail(*self._refusal)

    def fail(self, loss: Loss, message: str) -> None:
        message += f": {self._mismatch}" if loss in (Loss.MISMATCH, Loss.NO_UPSTREAM) and self._mismatch else ""
        if self.end_subscription():
            return
        if self._request.demand.kind is Kind.GENERATION:
            self._shared.metrics.count("requests_lost_total", loss)
            fields = {"request_id": self.request_id or None, "sent_bytes": self._reply.sent_bytes}
            log.warning("request_lost", reason=message, **fields)
        # Clients retry a 5xx, which must not happen to a request that kills servers.
        error = error_response(422, "BadRequestError", message) if loss is Loss.SUSPECT else unavailable(message)
        self._refusal = error.status_code, error.raw_headers, bytes(error.body)
        self.refuse()

    # What the current attempt reports

    def on_accepted(self, weights: str) -> None:
        self._dispatcher.on_accepted(self._request, weights)
        self._on_accepted()

    def on_head(self, status: int, headers: Headers, request_id: str) -> None:
        reply, is_stream = self._reply, is_event_stream(headers)
        if reply.sent_bytes:
            if not is_stream:
                self._mismatch = f"the next daemon responded with status {status}"
                self._dispatcher.on_refused(self._request, status)
                self._shared.act()
            return
        self.request_id = request_id
        if request_id and self.daemon and self.daemon.status and self.daemon.status.stores_responses:
            self._dispatcher.on_stored(self._request, request_id)
        if not is_stream:
            self._head = status, headers
        elif not reply.status:
            reply.start(status, headers)
        self.status = status

    def on_needs(self, needs: Needs) -> None:
        if not self._reply.sent_bytes or needs.context > self._request.needs.context:
            self._request.needs = needs

    def on_replaying(self) -> None:
        self._dispatcher.on_replaying(self._request)

    def on_output(self, entries: bytes, data: bytes, is_last: bool) -> None:
        """This runs for every token."""
        request, reply = self._request, self._reply
        if self._head is not None:
            return self._hold(self._head, data, is_last)
        if not request.is_forgotten:
            self._journal += entries
        if is_last:
            self.first_data_at = self.first_data_at or time.monotonic()
            self._report_output()
            reply.end(data)
            self._dispatcher.on_ended(request)
            return self._shared.act()
        if data:
            reply.write(data)
        if not self._is_reported or not request.has_begun:
            self._report_output()
        if len(self._journal) > self._charged:
            self._charge()
        if reply.is_blocked:
            self._reader.set_paused(True)

    def _report_output(self) -> None:
        self._is_reported, self._sent_at = True, self._dispatcher.now
        if self.first_data_at is None and self._reply.sent_bytes:
            self.first_data_at = time.monotonic()
        self._dispatcher.on_output(self._request, bool(self._reply.sent_bytes))
        self._shared.act()
        self._check_taken()

    def _hold(self, head: tuple[int, Headers], data: bytes, is_last: bool) -> None:
        """Collect a response that is no stream, so that another attempt can replace it until it is complete."""
        status, request = head[0], self._request
        self._held += data
        if status >= HTTPStatus.BAD_REQUEST or self._reply.status:  # a stream may have started while it waited
            del self._held[MAX_ERROR_BYTES:]
            if is_last:
                if self._refusal is None or status != HTTPStatus.NOT_FOUND:  # the daemon that has it knows better
                    self._refusal = *head, bytes(self._held)
                request.is_too_long = status == HTTPStatus.BAD_REQUEST and bool(CONTEXT_ERROR.search(self._held))
                self._dispatcher.on_refused(request, status)
                self._shared.act()
        elif is_last or request.is_forgotten or request.demand.kind is Kind.CONTROL:
            data, self._head, self._held = bytes(self._held), None, bytearray()
            self._reply.start(*head)
            self.on_output(b"", data, is_last)
        else:
            self._report_output()
            self._charge()

    def on_comment(self) -> None:
        self._sent_at = self._dispatcher.now
        self._reply.keep_alive()

    def on_progress(self, progress: Progress) -> None:
        self._dispatcher.on_progress(self._request, progress)
        self._shared.act()
        self._check_taken()

    def on_given_back(self) -> None:
        self._dispatcher.on_given_back(self._request)
        self._shared.act()

    def on_mismatch(self, reason: str) -> None:
        self._mismatch = reason
        log.info("request_not_resumed", upstream=self.daemon and self.daemon.url, reason=reason)
        self._dispatcher.on_refused(self._request, 0)
        self._shared.act()

    def on_broken(self, was_sent: bool) -> None:
        self._dispatcher.on_broken(self._request, was_sent=was_sent)
        self._shared.act()

    # Memory

    def _check_taken(self) -> None:
        if self._on_taken is not None and self._readers and self._reader.has_sent_all:
            self._on_taken()
            self._on_taken = None
            self._charge()

    def _charge(self) -> None:
        if self._on_taken is not None or self._request.is_forgotten:
            return
        self._charged = (len(self._journal) + len(self._held)) * 9 // 8 + CHARGE_STEP_BYTES
        if len(self._journal) > tunnel.MAX_JOURNAL_BYTES - CHARGE_STEP_BYTES:
            self._shared.memory.keep(self._forget, 0)
            return self._forget()
        self._shared.memory.keep(self._forget, len(self._outgoing.body) + self._charged)
        self._charged = min(self._charged, tunnel.MAX_JOURNAL_BYTES - CHARGE_STEP_BYTES)

    def _forget(self) -> None:
        self._request.is_forgotten, self._outgoing.body, self._journal = True, b"", bytearray()
        self._shared.metrics.count("requests_unprotected_total")
