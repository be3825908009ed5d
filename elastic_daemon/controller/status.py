"""The controller's status, as shown in `/health` and published to the front end."""

from dataclasses import dataclass

from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.holdings import ExpertTracker
from elastic_daemon.controller.frontend import FrontendLifecycle
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.controller.membership import MEMBER_STATES, SERVING_STATES, RankState, Status
from elastic_daemon.controller.placement import survivable_losses
from elastic_daemon.controller.protocol import HealthSnapshot, MembershipSnapshot, Publish, RankHealth, RecoveryKind
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.state import COMPUTING_PHASES, STEPPING_PHASES, ControllerState, Phase


@dataclass
class StatusReporter:
    """Derives the status and its explanation from the other components."""

    _core: ControllerState
    _frontend: FrontendLifecycle
    _experts: ExpertTracker
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator
    _published: tuple[Status, bool] | None = None
    has_served: bool = False  # the endpoint has served at some time
    runtime_dir_error: str | None = None  # set if clients cannot reach the daemon at the usual path

    @property
    def status(self) -> Status:
        core, capacity = self._core, self._capacity
        if core.phase is Phase.EXITED or core.admission_closed:
            return Status.STOPPING
        if core.phase is Phase.UNAVAILABLE:
            return Status.UNAVAILABLE
        if core.phase in STEPPING_PHASES and self._frontend.is_ready:
            serving = core.ranks.ids_in(RankState.ACTIVE, RankState.SUSPECT)
            is_complete = serving >= capacity.wanted and not any(map(capacity.gpus.num_missing, serving))
            return Status.OK if is_complete else Status.DEGRADED
        return Status.RECOVERING if self.has_served else Status.STARTING

    @property
    def reason(self) -> str:
        """The reason for the status. If the status is `ok`, this has any remaining warnings."""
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
        capacity = self._capacity
        wanted = [record for record in self._core.ranks if record.rank in capacity.wanted]
        serving = [record for record in wanted if record.state in SERVING_STATES]
        absent = [record for record in wanted if record.state not in SERVING_STATES]
        problems = [
            *((record.rank, capacity.absence_reason(record)) for record in absent),
            *((record.rank, f"draining: {record.reason}") for record in serving if record.state is RankState.DRAINING),
            *((record.rank, capacity.reduced_tp_warning(record.rank)) for record in serving),
            *self._suspects.unenforced_reasons(),
        ]
        warnings = [f"rank {rank}: {reason}" for rank, reason in problems if reason is not None]
        if capacity.waiting_for_gpu & capacity.wanted:
            warnings += capacity.gpus.barred_reasons
        return [*warnings, self.runtime_dir_error] if self.runtime_dir_error else warnings

    def describe(self) -> str:
        """Return one sentence on what the controller is doing and waiting for."""
        core = self._core
        match core.phase:
            case Phase.EXITED:
                return f"exited: {core.status_reason}"
            case Phase.STARTING | Phase.STOPPING | Phase.ABORTING:
                doing = core.phase.value
            case Phase.UNAVAILABLE:
                doing = f"unavailable in epoch {core.epoch}: {core.status_reason}"
            case Phase.SERVING:
                serving, wanted = len(core.serving_ranks), len(self._capacity.wanted)
                doing = f"serving epoch {core.epoch} with {serving} of {wanted} ranks"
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
            expert_safety=self._experts.safety(core.ranks.ids_in(*SERVING_STATES)),
            survivable_losses=survivable_losses(core.policy.experts, active, core.policy.slots),
            ranks=tuple(
                RankHealth(r.rank, r.state, r.since, r.reason, r.incarnation, gpus.assigned(r.rank)) for r in core.ranks
            ),
            last_recovery=self._coordinator.last_report,
            last_shrink=reports.get(RecoveryKind.SHRINK),
            last_grow=reports.get(RecoveryKind.GROW),
            frontend_ready=self._frontend.is_ready,
            capacity=gpus.capacity_by_node(),
            cache_generation=core.cache_generation,
            gpus_out=gpus.describe_lost(core.ranks.ids_in(*SERVING_STATES)),
            gpus_suspect=gpus.suspects,
            needs_reboot=gpus.needs_reboot,
        )

    @property
    def placement(self) -> PlacementView | None:
        """The current expert placement, or None before the first group."""
        if (placement := self._experts.placement) is None:
            return None
        ranks = tuple(sorted(self._core.ranks.ids_in(*SERVING_STATES).intersection(placement.ranks)))
        return PlacementView(self._core.epoch, placement, ranks, self._experts.host_copies, self._experts.nodes)

    def publish(self) -> None:
        """Send the current membership to the front end."""
        core, recovery = self._core, self._coordinator.recovery
        status, is_starting = self._published = self.status, self._is_starting
        self.has_served = self.has_served or status in (Status.OK, Status.DEGRADED)
        draining = tuple(record.identity for record in core.ranks.in_states(RankState.DRAINING))
        is_stopping = core.admission_closed and core.phase is not Phase.EXITED
        pooled = core.ranks.members if core.policy.kv_pool else ()
        membership = MembershipSnapshot(
            epoch=core.epoch,
            status=status,
            reason=self.reason,
            active=tuple(record.identity for record in core.ranks.members),
            excluded=recovery.lost if recovery else (),
            hold=self._coordinator.hold_requests and core.phase is not Phase.ABORTING,
            draining=draining,
            finishing=core.admission_closed and core.phase in COMPUTING_PHASES,
            left_s=self._time_left(Deadline.SHUTDOWN_DRAIN) if is_stopping else None,
            patience_s=self._drain_grace_s if draining else 0.0,
            pool_nodes={r.incarnation: self._capacity.gpus.rank_node(r.rank) for r in pooled},
            cache_generation=core.cache_generation,
            distrusted_since=core.distrusted_since,
            weights=core.weights.target_digest,
            is_starting=is_starting,
        )
        core.emit(Publish(membership))

    @property
    def _is_starting(self) -> bool:
        core = self._core
        if core.phase is not Phase.UNAVAILABLE:
            return self.status is Status.STARTING
        coming = core.ranks.ids_in(*MEMBER_STATES, RankState.STANDBY, RankState.STARTING)
        return core.policy.can_hold_experts(sum(self._capacity.restart_backoff.last_error(r) is None for r in coming))

    @property
    def _drain_grace_s(self) -> float:
        """The operation's remaining time, minus the time to move experts. A forced departure gets none."""
        if Deadline.DEPARTURE in self._core.deadlines:
            return 0.0
        return max(self._time_left(Deadline.OPERATION) - self._core.policy.spread_timeout_s, 0.0)

    def _time_left(self, kind: Deadline) -> float:
        at = self._core.deadlines.get(kind)
        return 0.0 if at is None else max(at - self._core.now, 0.0)

    def publish_if_changed(self) -> None:
        """Publish a status that has changed without a group change, for example because the target has."""
        if self._published != (self.status, self._is_starting):
            self.publish()
