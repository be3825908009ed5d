"""The supervisor's side of the control connection to the front end."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, assert_never

import structlog

from elastic_daemon.api.auth import make_auth_rules
from elastic_daemon.api.group_reports import RecoveryHistory
from elastic_daemon.api.listeners import is_loopback
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.adapters import AdapterCatalog
from elastic_daemon.head.supervisor.links import affected_responses
from elastic_daemon.node.processes.event_loop_liveness import HangDetector
from elastic_daemon.node.processes.exit_status import may_be_caused_by_request
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.exposition import observe_repeated
from elastic_daemon.telemetry.integrity import NonFiniteLog
from elastic_daemon.telemetry.metrics import MOVED_TOKEN_LABELS, Metrics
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
    ResponsesListed,
    SettingsApplied,
)
from elastic_daemon.wire.zygote_messages import ModelInfo

log = structlog.get_logger(__name__)

APPLY_TIMEOUT_S = 10.0
"""How long a reload waits for the front end to acknowledge new settings."""
MAX_REPORTED_EXITS = 4096
"""Far more exits than can occur between the first and the last report of one rank's exit."""


class FrontendLink:
    """Sends membership and settings to the front end that connected last, and handles its reports.

    `on_not_accepting` is called repeatedly once that front end has left the public port.
    """

    def __init__(
        self,
        settings: FrontendSettings,
        events: EventLog,
        metrics: Metrics,
        recoveries: RecoveryHistory,
        dispatch: Callable[[p.Event], None],
        on_not_accepting: Callable[[], None],
        get_model: Callable[[], ModelInfo | None] = lambda: None,
    ) -> None:
        self.settings = settings
        self.adapters: AdapterCatalog | None = None
        self._adapters_in_use: frozenset[str] | None = None
        self.published: p.MembershipSnapshot | None = None
        self.recoveries = recoveries
        self.in_flight = 0
        self.direct = 0  # the part of them that no gateway would save
        self.resuming = 0  # moved requests that have yet to produce a token
        self.in_flight_by_rank: dict[int, int] = {}
        self.refusal_reason: str | None = None  # why a new request would be refused, as last reported
        self.hang_detector = HangDetector()
        self._on_not_accepting, self._get_model = on_not_accepting, get_model
        self._events = events
        self._metrics = metrics
        self._dispatch = dispatch
        self._non_finite = NonFiniteLog(events, metrics.integrity)
        self._affected = affected_responses.AffectedResponses(events)
        self._refused_total: int | None = None  # None until the current front end's first report
        self._unacked_settings = 0
        self._apply_callbacks: list[tuple[Callable[[], None], asyncio.TimerHandle]] = []
        self._peer: FrontendPeer | None = None
        self._reported_exits = deque[int](maxlen=MAX_REPORTED_EXITS)  # outlives `remove_rank`, which precedes reaping
        self._ready_responses: dict[int, str] = {}  # vLLM's engine handshake, by incarnation

    def on_connect(self, peer: FrontendPeer) -> None:
        self._peer = peer
        self._refused_total = None
        self.refusal_reason = None
        self._unacked_settings = 0
        self._send_settings()  # they may have changed since the fork, or since the previous supervisor sent them
        self._send_membership()

    def apply_settings(self, settings: FrontendSettings) -> None:
        """Send reloaded settings to the current front end and to any later one."""
        self.settings = settings
        self._send_settings()

    def apply_adapters(self, catalog: AdapterCatalog) -> None:
        self.adapters = catalog
        self._send_settings()

    def get_adapters_in_use(self) -> frozenset[str] | None:
        """Return their digests, or None if requests may be waiting in the supervisor or in a gateway."""
        return self._adapters_in_use if self.published is not None and self.published.serving else None

    @property
    def weights_id(self) -> str:
        """Identifies the served weights. It is empty until the first group has formed."""
        model = self._get_model()
        return model.identity.identify_weights(self.published.weights) if model and self.published else ""

    def are_moves_pending(self) -> bool:
        """Return whether requests may still need the KV blocks of a rank that has left."""
        return self.published is None or not self.published.serving or bool(self.published.draining or self.resuming)

    def call_when_applied(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the front end has acknowledged its settings, exited or timed out."""
        if not self._unacked_settings:
            return callback()
        timer = asyncio.get_running_loop().call_later(APPLY_TIMEOUT_S, self._on_apply_timeout)
        self._apply_callbacks.append((callback, timer))

    def call_when_current(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the front end has handled all messages so far."""
        self._send_settings()
        self.call_when_applied(callback)

    def _on_apply_timeout(self) -> None:
        log.warning("settings_not_adopted", seconds=APPLY_TIMEOUT_S)
        self._run_apply_callbacks()

    def _run_apply_callbacks(self) -> None:
        callbacks, self._apply_callbacks = self._apply_callbacks, []
        for callback, timer in callbacks:
            timer.cancel()
            callback()

    def on_exit(self) -> None:
        """Count the requests that the front end last reported in flight as lost, unless a gateway has them."""
        self._peer = self._adapters_in_use = None
        self._affected.give_up()
        self.record_lost(self.direct, "the front end exited")
        self.in_flight, self.direct, self.in_flight_by_rank, self.resuming = 0, 0, {}, 0
        self._metrics.kv_pool_protected.set(math.nan)
        self.refusal_reason = None
        self._unacked_settings = 0
        self._run_apply_callbacks()

    def add_ready_response(self, incarnation: int, response: str) -> None:
        self._ready_responses[incarnation] = response

    def remove_rank(self, incarnation: int) -> None:
        self._ready_responses.pop(incarnation, None)

    def report_exit_cause(self, identity: p.Identity, status: str) -> None:
        """Tell the front end whether a request may have crashed a rank, given its exit status or fatal error.

        Only the first report counts. It should precede the membership change, which replays the request elsewhere.
        """
        if identity[1] not in self._reported_exits and self._peer is not None:
            self._reported_exits.append(identity[1])
            self._peer.send(RankExitCause(identity[1], crashed=may_be_caused_by_request(status)))

    def report_gpu_fault(self, incarnation: int) -> None:
        """Attribute a rank's exit to its GPU instead of a request, overriding earlier and later reports."""
        if self._peer is not None:
            if incarnation not in self._reported_exits:
                self._reported_exits.append(incarnation)
            self._peer.send(RankExitCause(incarnation, crashed=False))

    def report_parked(self, incarnation: int) -> None:
        if self._peer is not None:
            self._peer.send(RankExitCause(incarnation, crashed=False))

    def report_check_finished(self, message: p.CheckFinished) -> None:
        """Nothing is queued for a disconnected front end, which repeats its request when it reconnects."""
        if self._peer is not None:
            self._peer.send(message)

    def record_event(self, name: str, fields: Mapping[str, Any]) -> None:
        """Record one of the controller's events, with what the front end knows about it."""
        if name == affected_responses.EVENT:
            self._affected.record(fields, None if self._peer is None else self._peer.send)
        else:
            self._events.record(name, fields)

    def publish(self, snapshot: p.MembershipSnapshot) -> None:
        self.published = snapshot
        self.recoveries.discard_tokens(incarnation for _, incarnation in set(snapshot.active) - set(snapshot.draining))
        self._send_membership()
        if snapshot.left_s is not None and self._peer is not None:
            self._peer.send(Drain(snapshot.left_s))

    def on_message(self, peer: FrontendPeer, message: FrontendReport) -> None:
        if peer is not self._peer:
            return  # from a previous front end
        self.hang_detector.reset()
        match message:
            case p.FrontendReady() | p.FrontendSynced() | p.FrontendMoved() | p.CheckRequested():
                self._dispatch(message)
            case RequestsMoved(rank=rank, count=count):
                self._metrics.preserved.labels("moved").inc(count)
                self._events.record("requests_moved", {"rank": rank, "count": count})
            case RequestsLost(count=count, reason=reason):
                self.record_lost(count, reason)
            case ResponsesListed():
                self._affected.on_listed(message)
            case FrontendStats():
                self._record_stats(message)
            case p.GroupProgress():
                self._dispatch(message)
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
        self.resuming, self.direct = stats.resuming, stats.in_flight - stats.relayed
        self._adapters_in_use = stats.adapters
        if self._refused_total is not None:  # the first report may include refusals that a previous supervisor counted
            self._metrics.refused.inc(stats.refused - self._refused_total)
        self._refused_total = stats.refused
        self.refusal_reason = stats.refusal_reason
        if not stats.accepting:
            self._on_not_accepting()
        for gap, requests in stats.token_gaps:
            observe_repeated(self._metrics.client_gap, gap, requests)
        if stats.token_gaps:
            self.recoveries.add_wait(max(stats.token_gaps)[0], time.time())
        self._metrics.kv_pool_protected.set(math.nan if stats.protected_share is None else stats.protected_share)
        for incarnation, counts in stats.moved_tokens.items():
            tokens = dict(zip(MOVED_TOKEN_LABELS, counts, strict=True))
            self.recoveries.add_tokens(incarnation, tokens)
            for how, count in tokens.items():
                self._metrics.moved_tokens.labels(how).inc(count)
        self._non_finite.add(stats.non_finite_logits, time.monotonic())
        if stats.load is not None:
            self._dispatch(stats.load)

    def record_lost(self, requests: int, reason: str) -> None:
        if requests:
            self._metrics.lost.inc(requests)
            self._events.record("requests_lost", {"count": requests, "reason": reason})

    def _send_settings(self) -> None:
        if self._peer is not None:
            self._peer.send(self.settings if self.adapters is None else replace(self.settings, adapters=self.adapters))
            self._unacked_settings += 1

    def _send_membership(self) -> None:
        snapshot = self.published
        if snapshot is None or self._peer is None:
            return
        # A rank without a handshake has just exited, and the next membership will omit it.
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
                pool_nodes=dict(snapshot.pool_nodes),
                cache_generation=snapshot.cache_generation,
                distrusted_since=snapshot.distrusted_since,
                weights=self.weights_id,
                status=snapshot.status.value,
                is_starting=snapshot.is_starting,
            )
        )


def make_frontend_settings(settings: Settings) -> FrontendSettings:
    rules, hub_host = make_auth_rules(settings), (settings.hosts_listen or "").rpartition(":")[0]
    # A daemon on loopback trusts its clients as local users, so other machines must not bring it theirs.
    admits_workers_clients = bool(hub_host) and (not rules.loopback or is_loopback(hub_host))
    return FrontendSettings(
        keys=rules.keys,
        admin_key=rules.admin_key,
        loopback=rules.loopback,
        hold_timeout_s=settings.hold_timeout,
        log_level=settings.log_level,
        max_waiting=settings.max_waiting,
        queue_timeout_s=settings.queue_timeout,
        max_body_bytes=settings.max_body_size,
        max_request_cpu_s=settings.max_request_cpu,
        max_request_memory_bytes=settings.max_request_memory,
        ignore_rank_header=settings.ignore_rank_header,
        gateway_key=settings.gateway_secret,
        runtime_lora=settings.runtime_lora,
        hosts_key=str(settings.hosts_key) if admits_workers_clients else None,
    )
