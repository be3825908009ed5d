"""What the watchdog says is acted on; what was refused is tried again when nothing stands against it. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.collective_faults import CollectiveFaultHandler
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.gpu_pool import gpu_node
from elastic_daemon.controller.membership import ALIVE_STATES, MEMBER_STATES, SERVING_STATES, RankRecord, RankState
from elastic_daemon.controller.planned_changes import Departure, PlannedChanges
from elastic_daemon.controller.recovery import RecoveryCoordinator
from elastic_daemon.controller.recovery_record import Fault
from elastic_daemon.controller.state import COMPUTING_PHASES, ControllerState, Phase
from elastic_daemon.controller.verdicts import Decision, SuspectTracker, VerdictAction, VerdictContext, decide_action


class VerdictEnforcer:
    def __init__(
        self,
        core: ControllerState,
        suspects: SuspectTracker,
        capacity: CapacityManager,
        coordinator: RecoveryCoordinator,
        faults: CollectiveFaultHandler,
        planned: PlannedChanges,
    ) -> None:
        self._core = core
        self._suspects = suspects
        self._capacity = capacity
        self._coordinator = coordinator
        self._faults = faults
        self._planned = planned

    def on_verdict(self, event: p.TelemetryVerdict) -> None:
        rows = self._affected_ranks(event)
        decision = decide_action(event, self._build_context(rows), self._core.policy)
        self._suspects.record_verdict(event, decision)
        if event.about_gpu and event.act:
            self._capacity.gpus.mark_unhealthy(event.subject, event.reason)
        self._apply(decision, event, rows)

    def schedule_retry(self) -> None:
        """The watchdog says a thing once. What was refused is acted on as soon as it can be: a rank has joined, or
        automation is on again. As a step of its own, so that one step is never about two epochs."""
        deadlines = self._core.deadlines
        if Deadline.VERDICT_RETRY not in deadlines and self._retryable_verdict is not None:
            deadlines.arm(Deadline.VERDICT_RETRY, self._core.now)

    @property
    def _retryable_verdict(self) -> tuple[p.TelemetryVerdict, list[RankRecord], Decision] | None:
        """A verdict that was refused and could be acted on now, the ranks it is about, and how."""
        core = self._core
        if core.phase is not Phase.SERVING or self._planned.departure is not None:
            return None
        for verdict in self._suspects.open_verdicts.refused(core.epoch):
            rows = self._affected_ranks(verdict)
            decision = decide_action(verdict, self._build_context(rows), core.policy)
            if decision.is_enforced:
                return verdict, rows, decision
        return None

    def retry_refused(self) -> None:
        if (found := self._retryable_verdict) is None:
            return
        verdict, rows, decision = found
        self._suspects.record_verdict(verdict, decision)
        self._core.record_event("verdict_reconsidered", ranks=[row.rank for row in rows], reason=verdict.reason)
        self._apply(decision, replace(verdict, at=self._core.now), rows)

    def _affected_ranks(self, verdict: p.TelemetryVerdict) -> list[RankRecord]:
        if verdict.of_host:
            host, gpus = gpu_node(verdict.subject), self._capacity.gpus
            return [row for row in self._core.ranks.in_states(*ALIVE_STATES) if gpus.rank_node(row.rank) == host]
        return [row for identity in verdict.ranks if (row := self._core.ranks.current(*identity))]

    def _build_context(self, rows: list[RankRecord]) -> VerdictContext:
        phase, departure = self._core.phase, self._planned.departure
        return VerdictContext(
            num_affected=len(rows),
            num_affected_members=sum(row.state in MEMBER_STATES for row in rows),
            group_size=len(self._core.ranks.members),
            serving=phase in COMPUTING_PHASES,
            stopping=phase is Phase.STOPPING,
            may_drain=phase is Phase.SERVING and departure is None,
            already_leaving=departure is not None
            and departure.forced
            and {row.identity for row in rows} <= departure.ranks,
            automation_enabled=self._capacity.automation_enabled,
        )

    def _apply(self, decision: Decision, verdict: p.TelemetryVerdict, rows: list[RankRecord]) -> None:
        match decision.action:
            case VerdictAction.DRAIN:
                self._drain(verdict, rows)
            case VerdictAction.EXCLUDE:
                reasons = {row.rank: verdict.reason for row in rows}
                self._coordinator.exclude_ranks(reasons, kill=True, detected_at=verdict.at, permanent=verdict.about_gpu)
            case VerdictAction.FENCE:
                cause = "; ".join(f"rank {row.rank}: {verdict.reason}" for row in rows)
                self._faults.fence_now(Fault(verdict.at, None, cause))
            case VerdictAction.REFUSE:
                self._suspects.record_refusal(verdict, rows, decision.refusal_reason)

    def _drain(self, verdict: p.TelemetryVerdict, rows: Iterable[RankRecord]) -> None:
        """A GPU is going bad: what still works on it moves away first."""
        core = self._core
        members = [row for row in rows if row.state in SERVING_STATES]
        if others := {row.rank: verdict.reason for row in rows if row.state not in SERVING_STATES}:
            self._coordinator.exclude_ranks(others, kill=True, permanent=True)
        ranks = frozenset(row.identity for row in members)
        departure = Departure(ranks, verdict.reason, RankState.EXCLUDED, forced=True, verdict=verdict)
        self._planned.start_departure(members, departure, core.now + core.policy.drain_timeout_s)
