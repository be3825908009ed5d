"""The supervisor's end of the front end: what it is told of the membership, and what it says."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import assert_never

import structlog

from elastic_daemon.api.auth import make_auth_rules
from elastic_daemon.controller import protocol as p
from elastic_daemon.process.exit_status import may_be_caused_by_request
from elastic_daemon.process.hang_detector import HangDetector
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.control_server import FrontendPeer
from elastic_daemon.wire.frontend_messages import (
    Drain,
    Drained,
    FrontendReport,
    FrontendSettings,
    FrontendStats,
    Membership,
    RankExitCause,
    RequestsLost,
    RequestsMoved,
    SettingsApplied,
)

log = structlog.get_logger(__name__)

APPLY_TIMEOUT_S = 10.0
"""A front end that has not adopted new settings after this long is not waited for."""

MAX_REPORTED_EXITS = 4096
"""So many ends of ranks are remembered: far more than come between the first word on one of them and the last."""


class FrontendLink:
    """Whoever connects as a front end is the only one there is, and is told at once how things are."""

    def __init__(self, events: EventLog, metrics: Metrics, dispatch: Callable[[p.Event], None]) -> None:
        self.published: p.MembershipSnapshot | None = None
        self.in_flight = 0
        self.in_flight_by_rank: dict[int, int] = {}
        self.refusal_reason: str | None = None
        """Why it would refuse a request that came now, as of its last word."""
        self.hang_detector = HangDetector()
        self._events = events
        self._metrics = metrics
        self._dispatch = dispatch
        self._refused_total: int | None = None  # by the front end that there is; None before its first report
        self._settings: FrontendSettings | None = None
        self._unacked_settings = (
            0  # how often the front end that there is was sent settings without saying that it has them
        )
        self._apply_callbacks: list[tuple[Callable[[], None], asyncio.TimerHandle]] = []
        self._peer: FrontendPeer | None = None
        self._reported_exits: deque[int] = deque(
            maxlen=MAX_REPORTED_EXITS
        )  # past `forget`: a rank is reaped after that
        self._ready_responses: dict[int, str] = {}  # by incarnation: how vLLM's client gets to know a rank

    def on_connect(self, peer: FrontendPeer) -> None:
        self._peer = peer
        self._refused_total = None
        self.refusal_reason = None
        self._unacked_settings = 0
        self._send_settings()  # they may have changed since it was forked
        self._send_membership()

    def apply_settings(self, settings: FrontendSettings) -> None:
        """What changes while it serves, for this front end and those after it. Secret."""
        self._settings = settings
        self._send_settings()

    def call_when_applied(self, callback: Callable[[], None]) -> None:
        """Call `then` once the front end goes by the settings that it was sent, is gone, or has had time enough."""
        if not self._unacked_settings:
            return callback()
        self._apply_callbacks.append(
            (callback, asyncio.get_running_loop().call_later(APPLY_TIMEOUT_S, self._on_apply_timeout))
        )

    def _on_apply_timeout(self) -> None:
        log.warning("settings_not_adopted", seconds=APPLY_TIMEOUT_S)
        self._run_apply_callbacks()

    def _run_apply_callbacks(self) -> None:
        waiting, self._apply_callbacks = self._apply_callbacks, []
        for then, timer in waiting:
            timer.cancel()
            then()

    def on_exit(self) -> None:
        """It has ended, and its requests with it: as many as it last told of."""
        self._peer = None
        self._record_lost(self.in_flight, "the front end has ended")
        self.in_flight, self.in_flight_by_rank = 0, {}
        self.refusal_reason = None
        self._unacked_settings = 0
        self._run_apply_callbacks()

    def add_ready_response(self, incarnation: int, response: str) -> None:
        """What a rank has to say to it, once it is a member."""
        self._ready_responses[incarnation] = response

    def remove_rank(self, incarnation: int) -> None:
        self._ready_responses.pop(incarnation, None)

    def report_exit_cause(self, identity: p.Identity, status: str) -> None:
        """How a rank has ended, or the error for which it is to be killed. It may have crashed on a request.

        The first word counts, and is best said before the group changes: else others are given that request.
        """
        if identity[1] not in self._reported_exits and self._peer is not None:
            self._reported_exits.append(identity[1])
            self._peer.send(RankExitCause(identity[1], crashed=may_be_caused_by_request(status)))

    def report_gpu_fault(self, incarnation: int) -> None:
        """The GPU of this rank is bad, which explains its end, whatever it has said or will say."""
        if self._peer is not None:
            if incarnation not in self._reported_exits:
                self._reported_exits.append(incarnation)
            self._peer.send(RankExitCause(incarnation, crashed=False))

    def publish(self, snapshot: p.MembershipSnapshot) -> None:
        self.published = snapshot
        self._send_membership()
        if snapshot.left_s is not None and self._peer is not None:
            self._peer.send(Drain(snapshot.left_s))

    def on_message(self, peer: FrontendPeer, message: FrontendReport) -> None:
        if peer is not self._peer:
            return  # a predecessor
        self.hang_detector.reset()
        match message:
            case p.FrontendReady() | p.FrontendSynced() | p.FrontendMoved():
                self._dispatch(message)
            case RequestsMoved(rank=rank, count=count):
                self._metrics.record_moved(count)
                self._events.record("requests_moved", {"rank": rank, "count": count})
            case RequestsLost(count=count, reason=reason):
                self._record_lost(count, reason)
            case FrontendStats():
                self._record_stats(message)
            case SettingsApplied():
                self._unacked_settings -= 1
                if not self._unacked_settings:
                    self._run_apply_callbacks()
            case Drained():
                self._dispatch(p.DrainComplete())
            case _:
                assert_never(message)

    def _record_stats(self, stats: FrontendStats) -> None:
        self.in_flight, self.in_flight_by_rank = stats.in_flight, stats.in_flight_by_rank
        if self._refused_total is not None:  # else it has just started, or another supervisor has counted these
            self._metrics.record_refused(stats.refused - self._refused_total)
        self._refused_total = stats.refused
        self.refusal_reason = stats.refusal_reason
        for gap in stats.token_gaps:
            self._metrics.observe_client_gap(gap)

    def _record_lost(self, requests: int, reason: str) -> None:
        if requests:
            self._metrics.record_lost(requests)
            self._events.record("requests_lost", {"count": requests, "reason": reason})

    def _send_settings(self) -> None:
        if self._settings is not None and self._peer is not None:
            self._peer.send(self._settings)
            self._unacked_settings += 1

    def _send_membership(self) -> None:
        snapshot = self.published
        if snapshot is None or self._peer is None:
            return
        # One that has not introduced itself, or is forgotten, has just ended: the next membership says so.
        ranks = {incarnation: rank for rank, incarnation in snapshot.active if incarnation in self._ready_responses}
        self._peer.send(
            Membership(
                epoch=snapshot.epoch,
                serving=snapshot.serving,
                hold=snapshot.hold,
                reason=snapshot.reason,
                ranks=ranks,
                ready_responses={incarnation: self._ready_responses[incarnation] for incarnation in ranks},
                draining=frozenset(incarnation for _, incarnation in snapshot.draining),
                drain_grace_s=snapshot.patience_s,
            )
        )


def make_frontend_settings(settings: Settings) -> FrontendSettings:
    """What a front end needs of the settings, at its start and after a reload."""
    rules = make_auth_rules(settings)
    return FrontendSettings(
        keys=rules.keys,
        admin_key=rules.admin_key,
        loopback=rules.loopback,
        hold_timeout_s=settings.hold_timeout,
        log_level=settings.log_level,
        max_waiting=settings.max_waiting,
        queue_timeout_s=settings.queue_timeout,
        max_body_bytes=settings.max_body_size,
        ignore_rank_header=settings.ignore_rank_header,
    )
