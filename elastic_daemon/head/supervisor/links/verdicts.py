"""Validates the verdicts of the nodes' watchdogs, and passes them to the controller."""

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE, gpu_name
from elastic_daemon.controller.membership import ALIVE_STATES
from elastic_daemon.node.watchdog.reports import NOT_CONFIGURED, ReportRejected, VerdictBody
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.metrics import Metrics

MAX_SEEN_VERDICT_IDS = 4096
MAX_VERDICT_AGE_S = 60.0  # a greater age is not part of the recovery time: the clock was set, or delivery was delayed
EXIT_ATTRIBUTION_WINDOW_S = 60.0  # a verdict on a GPU explains the rank exits on it within this time


class VerdictIntake:
    """`clear_suspicion(incarnation)` stops suspecting a rank's requests of its crash, because its GPU explains it."""

    def __init__(
        self,
        events: EventLog,
        metrics: Metrics,
        get_health: Callable[[], p.HealthSnapshot | None],
        dispatch: Callable[[p.Event], None],
        clear_suspicion: Callable[[int], None],
    ) -> None:
        self._events, self._metrics = events, metrics
        self._get_health, self._dispatch, self._clear_suspicion = get_health, dispatch, clear_suspicion
        self._seen_ids: deque[str] = deque(maxlen=MAX_SEEN_VERDICT_IDS)
        self._exits: list[tuple[float, int, tuple[str, ...]]] = []  # time, incarnation and GPUs

    def on_rank_exit(self, incarnation: int, gpus: tuple[str, ...]) -> None:
        """Remember a rank's exit or failure, which a later verdict on one of its GPUs may explain."""
        self._exits = [*self._recent_exits(), (time.monotonic(), incarnation, gpus)]

    def _recent_exits(self) -> list[tuple[float, int, tuple[str, ...]]]:
        since = time.monotonic() - EXIT_ATTRIBUTION_WINDOW_S
        return [entry for entry in self._exits if entry[0] >= since]

    def on_verdict(self, node: str, body: Mapping[str, Any]) -> None:
        """Dispatch a verdict once per ID, or raise ReportRejected."""
        snapshot = self._get_health()
        epoch = 0 if snapshot is None else snapshot.epoch
        verdict = VerdictBody.model_validate(body)
        if node != HEAD_NODE:  # its watchdog knows neither the epoch nor the node's name
            verdict = verdict.model_copy(update={"epoch": epoch, "gpu": verdict.gpu and gpu_name(verdict.gpu, node)})
        if verdict.id in self._seen_ids:
            return
        if verdict.epoch != epoch:
            raise ReportRejected(409, f"the verdict is for epoch {verdict.epoch}, not {epoch}; read the bindings again")
        if verdict.act and verdict.verdict.acts and snapshot is None:
            raise ReportRejected(503, NOT_CONFIGURED)
        ranks = tuple(
            identity
            for identity, gpus in live_rank_gpus(snapshot).items()
            if verdict.gpu in gpus or identity == (verdict.rank, verdict.incarnation)
        )
        if verdict.gpu is None and not ranks:
            raise ReportRejected(404, f"rank {verdict.rank} has no live incarnation {verdict.incarnation}")
        self._seen_ids.append(verdict.id)
        self._record(verdict, [rank.rank for rank in snapshot.ranks if verdict.gpu in rank.gpus] if snapshot else [])
        issued_at = time.monotonic() - min(max(0.0, time.time() - verdict.at), MAX_VERDICT_AGE_S)
        event = p.TelemetryVerdict(
            verdict.subject,
            ranks,
            verdict.verdict,
            verdict.act,
            verdict.description,
            issued_at,
            bool(verdict.of_host),
            verdict.lost_share,
        )
        if event.about_gpu and snapshot is not None:
            # `ranks` is not enough: the crash, and even the restart, may have come before the verdict.
            exited = {incarnation for _, incarnation, gpus in self._recent_exits() if verdict.gpu in gpus}
            current = {rank.incarnation for rank in snapshot.ranks if verdict.gpu in rank.gpus}
            for incarnation in sorted(exited | current):
                self._clear_suspicion(incarnation)
        self._dispatch(event)

    def _record(self, verdict: VerdictBody, ranks: list[int]) -> None:
        labels = verdict.signal or "none", verdict.verdict.value
        self._metrics.record_verdict(*labels)
        if verdict.gpu is not None and verdict.verdict in (p.VerdictKind.DRAIN, p.VerdictKind.EXCLUDE):
            self._metrics.locations.record_verdict(verdict.gpu, ranks, *labels)
        fields = verdict.model_dump(mode="json", exclude_none=True, exclude={"id", "epoch", "at"})
        self._events.record("verdict", {"epoch": verdict.epoch, **fields})


def live_rank_gpus(snapshot: p.HealthSnapshot | None) -> dict[p.Identity, tuple[str, ...]]:
    ranks = () if snapshot is None else snapshot.ranks
    return {(rank.rank, rank.incarnation): rank.gpus for rank in ranks if rank.state in ALIVE_STATES}
