"""Enforcement of the watchdog's verdicts, and retries of those that had to be refused."""

from dataclasses import dataclass, replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import gpu_node
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import (
    Decision,
    SuspectTracker,
    VerdictAction,
    VerdictContext,
    decide_action,
)
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import ALIVE_STATES, MEMBER_STATES, SERVING_STATES, RankRecord, RankState
from elastic_daemon.controller.recovery.collective_faults import CollectiveFaultHandler
from elastic_daemon.controller.recovery.record import Fault
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.state import COMPUTING_PHASES, ControllerState, Phase


@dataclass
class VerdictEnforcer:
    """Executes the decisions of `decide_action`."""

    _core: ControllerState
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator
    _faults: CollectiveFaultHandler
    _planned: PlannedChanges

    def on_verdict(self, event: p.TelemetryVerdict) -> None:
        decision = self._decide(event)
        self._suspects.record_verdict(event, decision)
        if event.about_gpu and event.act:
            self._capacity.gpus.mark_unhealthy(event.subject, event.reason)
        self._apply(decision, event)

    def schedule_retry(self) -> None:
        """Retry a refused verdict as soon as it can be enforced, because the watchdog does not repeat it.

        The retry runs on the next tick, so that each batch of actions concerns a single epoch.
        """
        if Deadline.VERDICT_RETRY not in self._core.deadlines and self._find_retryable() is not None:
            self._core.arm(Deadline.VERDICT_RETRY, 0.0)

    def _find_retryable(self) -> p.TelemetryVerdict | None:
        if not self._planned.is_stable:
            return None
        refused = self._suspects.refused_verdicts()
        return next((verdict for verdict in refused if self._decide(verdict).is_enforced), None)

    def retry_refused(self) -> None:
        if (verdict := self._find_retryable()) is None:
            return
        decision, ranks = self._decide(verdict), [record.rank for record in self._affected_ranks(verdict)]
        self._suspects.record_verdict(verdict, decision)
        self._core.record_event("verdict_reconsidered", ranks=ranks, reason=verdict.reason)
        self._apply(decision, replace(verdict, at=self._core.now))

    def _affected_ranks(self, verdict: p.TelemetryVerdict) -> list[RankRecord]:
        if verdict.of_host:
            return self._capacity.ranks_on(gpu_node(verdict.subject), *ALIVE_STATES)
        return [record for identity in verdict.ranks if (record := self._core.ranks.current(*identity))]

    def _decide(self, verdict: p.TelemetryVerdict) -> Decision:
        core, departure, records = self._core, self._planned.departure, self._affected_ranks(verdict)
        identities = {record.identity for record in records}
        context = VerdictContext(
            num_affected=len(records),
            num_affected_members=sum(record.state in MEMBER_STATES for record in records),
            group_size=len(core.ranks.members),
            serving=core.phase in COMPUTING_PHASES,
            stopping=core.phase is Phase.STOPPING,
            may_drain=self._planned.is_stable,
            already_leaving=departure is not None and departure.forced and identities <= departure.ranks.keys(),
            automation_enabled=self._capacity.automation_enabled,
        )
        return decide_action(verdict, context, core.policy)

    def _apply(self, decision: Decision, verdict: p.TelemetryVerdict) -> None:
        records = self._affected_ranks(verdict)
        match decision.action:
            case VerdictAction.DRAIN:
                self._drain(verdict, records)
            case VerdictAction.EXCLUDE:
                reasons = {record.rank: verdict.reason for record in records}
                self._coordinator.exclude_ranks(reasons, kill=True, detected_at=verdict.at, permanent=verdict.about_gpu)
            case VerdictAction.FENCE:
                cause = "; ".join(f"rank {record.rank}: {verdict.reason}" for record in records)
                self._faults.fence_now(Fault(verdict.at, None, cause))
            case VerdictAction.REFUSE:
                self._suspects.record_refusal(verdict, records, decision.refusal_reason)

    def _drain(self, verdict: p.TelemetryVerdict, records: list[RankRecord]) -> None:
        """Drain the serving ranks of a failing GPU, and exclude its other ranks immediately."""
        if others := {record.rank: verdict.reason for record in records if record.state not in SERVING_STATES}:
            self._coordinator.exclude_ranks(others, kill=True, permanent=True)
        members = [record for record in records if record.state in SERVING_STATES]
        deadline = self._core.now + self._core.policy.drain_timeout_s
        self._planned.start_departure(members, verdict.reason, RankState.EXCLUDED, deadline, verdict)
