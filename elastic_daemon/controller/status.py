"""What is shown of the controller: status, reason, one sentence, `/health`, and what the front end is told. Pure."""

from __future__ import annotations

from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.deadlines import NO_RANK, Deadline
from elastic_daemon.controller.experts import ExpertTracker
from elastic_daemon.controller.frontend import FrontendLifecycle
from elastic_daemon.controller.health import PlacementView
from elastic_daemon.controller.membership import SERVING_STATES, RankState, Status
from elastic_daemon.controller.protocol import HealthSnapshot, MembershipSnapshot, Publish, RankHealth, RecoveryKind
from elastic_daemon.controller.recovery import RecoveryCoordinator
from elastic_daemon.controller.state import COMPUTING_PHASES, STEPPING_PHASES, ControllerState, Phase
from elastic_daemon.controller.verdicts import SuspectTracker
from elastic_daemon.placement import survivable_losses


class StatusReporter:
    def __init__(
        self,
        core: ControllerState,
        frontend: FrontendLifecycle,
        experts: ExpertTracker,
        suspects: SuspectTracker,
        capacity: CapacityManager,
        coordinator: RecoveryCoordinator,
    ) -> None:
        self._core = core
        self._frontend = frontend
        self._experts = experts
        self._suspects = suspects
        self._capacity = capacity
        self._coordinator = coordinator
        self._published_status: Status | None = None  # to the front end, last
        self.has_served = False  # whether the endpoint has ever served
        self.runtime_dir_error: str | None = None  # why operators do not find this daemon where they look for it

    @property
    def status(self) -> Status:
        match self._core.phase:
            case phase if phase is Phase.EXITED or self._core.admission_closed:
                return Status.STOPPING
            case Phase.UNAVAILABLE:
                return Status.UNAVAILABLE
            case phase if phase in STEPPING_PHASES and self._frontend.is_ready:
                serving = {row.rank for row in self._core.serving_ranks if row.state is not RankState.DRAINING}
                whole = serving >= self._capacity.wanted and not any(map(self._capacity.gpus.num_missing, serving))
                return Status.OK if whole else Status.DEGRADED
            case _:
                return Status.RECOVERING if self.has_served else Status.STARTING

    @property
    def reason(self) -> str:
        """Why the status is not ok. If it is ok, any warning that remains."""
        match self.status:
            case Status.UNAVAILABLE:
                return "; ".join((self._core.status_reason, *self._warnings()))
            case Status.STOPPING:
                return self._core.status_reason
            case Status.OK | Status.DEGRADED:
                return "; ".join(self._warnings())
            case _:
                if self._coordinator.recovery is not None:
                    return self._coordinator.recovery.cause
                starting = self._core.phase is Phase.STARTING
                return "ranks are starting" if starting else f"the front end is {self._frontend.state}"

    def _warnings(self) -> list[str]:
        core, capacity = self._core, self._capacity
        rows = [row for row in core.ranks if row.rank in capacity.wanted]
        wrong = [(row.rank, capacity.absence_reason(row)) for row in rows if row.state not in SERVING_STATES]
        wrong += [(row.rank, f"draining: {row.reason}") for row in rows if row.state is RankState.DRAINING]
        wrong += [
            (row.rank, why)
            for row in rows
            if row.state in SERVING_STATES and (why := capacity.reduced_tp_warning(row.rank))
        ]
        kept = self._suspects.open_verdicts.unenforced
        wrong += [(rank[0], why) for ranks, why in kept for rank in ranks if core.is_current(rank)]
        bars = capacity.gpus.barred_reasons if capacity.waiting_for_gpu & capacity.wanted else ()
        lost = (self.runtime_dir_error,) if self.runtime_dir_error else ()
        return [*(f"rank {rank}: {reason}" for rank, reason in wrong), *bars, *lost]

    def describe(self) -> str:
        """One sentence: what goes on, and what it waits for."""
        core = self._core
        match core.phase:
            case Phase.EXITED:
                return f"exited: {core.status_reason}"
            case Phase.STARTING | Phase.STOPPING | Phase.ABORTING:
                doing = core.phase.value
            case Phase.UNAVAILABLE:
                doing = f"unavailable in epoch {core.epoch}: {core.status_reason}"
            case Phase.SERVING:
                doing = (
                    f"serving epoch {core.epoch} with {len(core.serving_ranks)} of {len(self._capacity.wanted)} ranks"
                )
            case _:
                doing = f"{core.phase} epoch {core.epoch}"
        waits = core.deadlines.describe(core.now)
        return f"{doing}; waiting for {waits}" if waits else doing

    def health_snapshot(self) -> HealthSnapshot:
        core, gpus = self._core, self._capacity.gpus
        reports, active = self._coordinator.reports, len(core.serving_ranks)
        return HealthSnapshot(
            status=self.status,
            reason=self.reason,
            doing=self.describe(),
            epoch=core.epoch,
            target=len(self._capacity.wanted),
            active=active,
            expert_safety=self._experts.safety({row.rank for row in core.serving_ranks}),
            survivable_losses=survivable_losses(core.policy.experts, active, core.policy.slots),
            ranks=tuple(
                RankHealth(row.rank, row.state, row.since, row.reason, row.incarnation, gpus.assigned(row.rank))
                for row in core.ranks
            ),
            last_recovery=self._coordinator.last_report,
            last_shrink=reports.get(RecoveryKind.SHRINK),
            last_grow=reports.get(RecoveryKind.GROW),
            frontend_ready=self._frontend.is_ready,
        )

    @property
    def placement(self) -> PlacementView | None:
        """What the group holds now, as far as is known; None before the first group."""
        if self._experts.placement is None:
            return None
        in_group = {row.rank for row in self._core.serving_ranks}
        left = tuple(rank for rank in self._experts.placement.ranks if rank in in_group)
        return PlacementView(self._core.epoch, self._experts.placement, left, frozenset(self._experts.host_copies))

    def publish(self) -> None:
        """Tell the front end."""
        core, recovery = self._core, self._coordinator.recovery
        self._published_status = self.status
        self.has_served = self.has_served or self._published_status in (Status.OK, Status.DEGRADED)
        members = tuple(row.identity for row in core.ranks.members)
        excluded = recovery.lost if recovery else ()
        draining = tuple(row.identity for row in core.ranks.in_states(RankState.DRAINING))
        hold = self._coordinator.hold_requests and core.phase is not Phase.ABORTING
        finishing = core.admission_closed and core.phase in COMPUTING_PHASES
        left_s, patience_s = self._shutdown_remaining_s, self._drain_grace_s if draining else 0.0
        told = MembershipSnapshot(
            core.epoch,
            self._published_status,
            self.reason,
            members,
            excluded,
            hold,
            draining,
            finishing,
            left_s,
            patience_s,
        )
        core.emit(Publish(told))

    @property
    def _drain_grace_s(self) -> float:
        """What an operator's order leaves beside the time for experts to move. A rank that has to go gets none."""
        core = self._core
        if Deadline.DEPARTURE in core.deadlines:
            return 0.0
        due = core.deadlines.by_rank(Deadline.OPERATION).get(NO_RANK, core.now)
        return max(due - core.now - core.policy.spread_timeout_s, 0.0)

    @property
    def _shutdown_remaining_s(self) -> float | None:
        core = self._core
        if not core.admission_closed or core.phase is Phase.EXITED:
            return None
        return max(core.deadlines.by_rank(Deadline.SHUTDOWN_DRAIN).get(NO_RANK, core.now) - core.now, 0.0)

    def publish_if_changed(self) -> None:
        """Where the status has changed by itself: more or fewer ranks are wanted."""
        if self._published_status is not self.status:
            self.publish()
