"""The controller: a pure state machine that turns events into actions.

Nothing in this package does I/O or reads a clock. The supervisor passes each event with the current time, executes the
returned actions in order, and sends a `Tick` no later than `next_deadline()`, or `Stalled` if it could not.

Startup, recovery and scaling share one path (`recovery.py`), and at most one group change runs at a time. Any failure
along the way (another loss, a timeout, a failed regroup) returns to fencing, in a new epoch, with the remaining ranks.
"""

from collections.abc import Collection
from dataclasses import replace
from typing import assert_never

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdict_enforcement import VerdictEnforcer
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import PEER_TIMEOUTS, Deadline
from elastic_daemon.controller.experts.holdings import ExpertTracker
from elastic_daemon.controller.experts.respread import RespreadManager
from elastic_daemon.controller.frontend import FrontendLifecycle, FrontendState
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.controller.integrity.checks import IntegrityChecks
from elastic_daemon.controller.integrity.corruption import CorruptionHandler
from elastic_daemon.controller.membership import MEMBER_STATES, RankRecord, RankState, Status
from elastic_daemon.controller.nodes.drains import NodeDrains
from elastic_daemon.controller.nodes.readiness import NodeReadiness
from elastic_daemon.controller.nodes.replacement import NodeReplacer
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.recovery.collective_faults import CollectiveFaultHandler
from elastic_daemon.controller.recovery.parking import Parking
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.recovery.supervisor_failover import Failover
from elastic_daemon.controller.scaling.autoscaler import Autoscaler
from elastic_daemon.controller.scaling.operations import OperationManager
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.shutdown import EXIT_BAD_CONFIG, EXIT_STOPPED, REASON_DRAIN_TIMEOUT, Shutdown
from elastic_daemon.controller.state import STEPPING_PHASES, ControllerState, Phase
from elastic_daemon.controller.status import StatusReporter

SHUTDOWN_PHASES = (Phase.STOPPING, Phase.ABORTING, Phase.EXITED)

EVENTS_WHILE_ABORTING = p.Tick | p.Stalled | p.OperatorEvent | p.FrontendExited | p.RankExited | p.HostLost
"""The events that are still handled in that phase. None of them starts a group change."""

REPLIES = p.RankQuiesced | p.RankFenced | p.RankRegrouped | p.RankRespread | p.RankStored | p.PairTested
"""Each member sends these, and a reconciliation looks at all ranks, so one for each would take quadratic time."""

UNHANDLED_DEADLINES = (
    Deadline.GPU_PROBATION,
    Deadline.START,
    Deadline.FIRST_PARKED,
    Deadline.NEXT_PROBE,
    Deadline.BACKOFF,
)
"""Other code checks that these are no longer armed."""


class Controller:
    """Routes events to the components. Each has its own state, and depends only on those constructed before it."""

    def __init__(self, policy: Policy, now: float, gpus: GpuPool | None = None) -> None:
        self.core = core = ControllerState(policy, now, self._publish)
        self.shutdown = shutdown = Shutdown(core)
        self.frontend = frontend = FrontendLifecycle(core, shutdown)
        self.experts = experts = ExpertTracker(policy)
        self.suspects = suspects = SuspectTracker(core)
        self.capacity = capacity = CapacityManager(core, shutdown, gpus or GpuPool(None, 1, 0.0))
        self.respread = respread = RespreadManager(core, experts, capacity.gpus)
        self.coordinator = RecoveryCoordinator(core, shutdown, frontend, experts, suspects, capacity, respread)
        self.parking = Parking(core, suspects, capacity, self.coordinator)
        self.faults = CollectiveFaultHandler(core, suspects, capacity, self.coordinator, self.parking)
        self.planned = PlannedChanges(core, suspects, capacity, respread, self.coordinator)
        self.enforcer = VerdictEnforcer(core, suspects, capacity, self.coordinator, self.faults, self.planned)
        self.operations = OperationManager(core, shutdown, experts, capacity, self.coordinator, self.planned)
        self.corruption = CorruptionHandler(core, shutdown, experts, suspects, capacity, self.coordinator, self.planned)
        self.checks = IntegrityChecks(core, suspects, capacity, self.corruption, self.planned)
        self.reporter = StatusReporter(core, frontend, experts, suspects, capacity, self.coordinator)
        self.node_drains = NodeDrains(core, shutdown, capacity, self.coordinator, self.planned)
        self.replacer = replacer = NodeReplacer(core, capacity)
        self.readiness = NodeReadiness(core, capacity, respread, self.planned, replacer, self.reporter)
        self.autoscaler = Autoscaler(core, shutdown, capacity, respread, self.planned, self.operations)
        self.failover = Failover(
            core, shutdown, frontend, experts, capacity, self.coordinator, self.operations, self.reporter, replacer,
            self.autoscaler, self.corruption,
        )  # fmt: skip

    def _publish(self) -> None:
        self.reporter.publish()

    # Input

    def start(self, now: float) -> tuple[p.Action, ...]:
        """Start the ranks and the front end. Call this or `restore` once, before anything else."""
        self.core.now = now
        self.core.arm(Deadline.START, self.core.policy.start_timeout_s)
        self._start_missing_ranks()
        self.frontend.start()
        return self._flush()

    def restore(
        self,
        now: float,
        snapshot: p.ControllerSnapshot,
        live_ranks: Collection[p.Identity],
        frontend: FrontendState,
        host_copies: Collection[tuple[int, int]],
        runtime_dir_error: str | None = None,
    ) -> tuple[p.Action, ...]:
        """Take over from a previous controller's snapshot.

        `live_ranks` are the rank processes that still exist; the caller must kill those that are not in the snapshot.
        `host_copies` are the (layer, expert) pairs in the head node's memory. Others follow as `CopiesListed`.
        """
        self.core.now = now
        self.reporter.runtime_dir_error = runtime_dir_error
        self.failover.restore(snapshot, live_ranks, frontend, host_copies)
        self._reconcile()
        return self._flush()

    def set_policy(self, policy: Policy, now: float) -> tuple[p.Action, ...]:
        """Apply new timeouts and switches. Armed deadlines stay, and the experts, slots and ranks must not change."""
        self.core.advance_clock(now)
        if self.core.phase is Phase.EXITED:
            return ()
        self.core.policy = policy
        self.capacity.restart_backoff.policy = policy
        self._reconcile()
        return self._flush()

    def handle(self, event: p.Event, now: float) -> tuple[p.Action, ...]:
        """Process one event, and return the actions to execute, in order."""
        self.core.advance_clock(now)
        if self.core.phase is Phase.EXITED:
            return ()
        stage = self._stage
        if self.core.phase is not Phase.ABORTING or isinstance(event, EVENTS_WHILE_ABORTING):
            self._dispatch(event)
        if not isinstance(event, REPLIES) or self._stage != stage:
            self._reconcile()
        return self._flush()

    @property
    def _stage(self) -> tuple[Phase, int, bool]:
        """All that one of the `REPLIES` can change and a reconciliation depends on. Usually only the last one does."""
        return self.core.phase, self.core.ranks.revision, self.respread.is_moving

    def _flush(self) -> tuple[p.Action, ...]:
        """Return the pending actions, preceded by the snapshot so that a supervisor crash cannot undo them."""
        return (*self.failover.save_if_changed(), *self.core.flush())

    # Queries

    def next_deadline(self) -> float | None:
        """Return when the next `Tick` is due, or None if no deadline is armed."""
        return self.core.deadlines.earliest

    def health_snapshot(self, now: float) -> p.HealthSnapshot:
        self.core.advance_clock(now)
        health = self.reporter.health_snapshot()
        ranks = tuple(map(self.checks.add_last_check, health.ranks))
        return replace(health, ranks=ranks, autoscale=self.autoscaler.report())

    @property
    def placement(self) -> PlacementView | None:
        return self.reporter.placement

    @property
    def status(self) -> Status:
        return self.reporter.status

    @property
    def reason(self) -> str:
        return self.reporter.reason

    @property
    def epoch(self) -> int:
        return self.core.epoch

    @property
    def automation_enabled(self) -> bool:
        return self.capacity.automation_enabled

    @property
    def stop_requested(self) -> bool:
        return self.shutdown.is_requested

    def can_serve_without(self, ranks: Collection[p.Identity]) -> bool:
        ready = self.core.ranks.in_states(*MEMBER_STATES, RankState.STANDBY)
        return self.core.policy.can_hold_experts(sum(record.identity not in ranks for record in ready))

    def is_starting(self, identity: p.Identity) -> bool:
        return (record := self.core.ranks.current(*identity)) is not None and record.state is RankState.STARTING

    def node_unready_reason(self, node: str) -> str | None:
        """Return why a worker node's readiness probe must fail, or None if the node is ready."""
        return self.readiness.unready_reason(node)

    def describe(self) -> str:
        return self.reporter.describe()

    # Reconciliation

    def _reconcile(self) -> None:
        """Start whatever the current state allows. This runs after every event."""
        core = self.core
        if self.shutdown.is_due:
            self.shutdown.resume_deferred(self.frontend.is_ready)
        if core.phase not in SHUTDOWN_PHASES:
            self.node_drains.release_ranks()
            self._start_missing_ranks()
        if core.phase is Phase.STOPPING:
            self.checks.advance()  # the remaining requests may wait for one
        if core.phase in SHUTDOWN_PHASES:
            return
        self.parking.advance()
        self.enforcer.schedule_retry()
        self.autoscaler.cancel_if_paused()
        self.operations.advance()
        self.planned.advance()
        self.operations.advance()  # a departure may have just finished
        self.node_drains.release_ranks()
        self.capacity.start_missing_ranks()  # after a rollback, or on the GPUs that departed ranks have freed
        self.node_drains.start_departures()
        self.planned.schedule_grow()
        self.corruption.advance()
        self.checks.advance()
        self.planned.advance()  # a check that no rank can run has ended at once
        if core.phase is Phase.SERVING:
            self.respread.schedule_respread()
        if core.phase in (*STEPPING_PHASES, Phase.UNAVAILABLE):
            self.reporter.publish_if_changed()
        self.autoscaler.advance()
        self.replacer.advance(self._is_settled)
        self.readiness.update()

    def _is_settled(self) -> bool:
        return not (self.shutdown.is_requested or self.operations.is_running or self.readiness.pending_change())

    def _start_missing_ranks(self) -> None:
        self.capacity.start_missing_ranks()
        if self.core.phase is Phase.STARTING:
            self.coordinator.form_initial_group()

    # Events

    def _dispatch(self, event: p.Event) -> None:
        core = self.core
        match event:
            case p.Tick():
                self._on_tick()
            case p.Stalled():
                core.record_event("supervisor_stalled", seconds=round(event.seconds, 3), doing=self.describe())
                core.deadlines.postpone(event.seconds, *PEER_TIMEOUTS)  # other processes are not to blame
            case p.FrontendReady():
                self.frontend.on_ready()
            case p.FrontendExited():
                self._on_frontend_exited(event.status)
            case p.FrontendSynced():
                self.coordinator.on_frontend_synced(event)
            case p.FrontendMoved():
                self.planned.on_requests_moved(event)
            case p.CheckRequested():
                self.checks.on_requested(event)
            case p.StopRequested():
                self._on_stop(event)
            case p.DrainComplete():
                if self.shutdown.is_requested:
                    self.shutdown.exit(EXIT_STOPPED, "drained")
            case p.ScaleCommand():
                if self.operations.on_scale_command(event):
                    self.autoscaler.on_manual_scale()
            case p.AutoscaleSwitched():
                self.autoscaler.switch(event.enabled)
            case p.LoadSampled():
                self.autoscaler.on_sample(event)
            case p.RankCommand():
                self.operations.on_rank_command(event)
                if event.kind is p.RankOperation.RELEASE:
                    self.checks.on_released({event.rank})
            case p.AutomationSwitched():
                self.capacity.automation_enabled = event.enabled
                core.record_event("automation_switched", enabled=event.enabled)
            case p.TelemetryVerdict():
                self.enforcer.on_verdict(event)
            case p.Standstill():
                self.faults.on_standstill(event)
            case p.GpusSeen():
                self.capacity.on_gpus_seen(event)
                self.node_drains.on_gpus_seen()
                self.autoscaler.note_worker_size()
            case p.HostLost():
                self.coordinator.on_host_lost(event)
            case p.HostReturned():
                self.parking.charge_outage(self.coordinator.adopt_ranks(event.ranks), "its node keeps losing the head")
            case p.HostAwaited():
                self.coordinator.on_host_awaited()
            case p.LinksProbed():
                self.parking.on_probed(event)
                self.coordinator.regroup_if_ready()
            case p.NetworkChanged():
                self.faults.on_network_changed(event)
            case p.GroupProgress():
                self.parking.on_progress(event)
            case p.NodeLeaving():
                self.node_drains.on_leaving(event)
            case p.NodeReplacement():
                self.replacer.on_response(event)
            case p.SpreadPlanned():
                self.respread.on_planned(event, is_stable=self.planned.is_stable)
            case p.GpuReleased():
                self.capacity.release_gpu(event.uuid)
                self.checks.on_released(
                    {r.rank for r in core.ranks if event.uuid in self.capacity.gpus.assigned(r.rank)}
                )
            case p.CopiesDropped():
                self.respread.on_copies_dropped(event)
            case p.CopiesListed():
                self.respread.on_copies_listed(event)
            case p.RuntimeDirLost():
                self.reporter.runtime_dir_error = event.error
                self.experts.set_copies("", ())
                self.respread.request_respread()
            case _:
                if record := core.ranks.current(event.rank, event.incarnation):  # ignore old and excluded incarnations
                    self._on_rank_event(event, record)

    def _on_rank_event(self, event: p.RankEvent, record: RankRecord) -> None:
        match event:
            case p.RankReading():
                self.capacity.on_progress(record)
                self.coordinator.on_progress(record)
            case p.RankLoaded():
                self.capacity.on_loaded(record)
            case p.RankReady():
                self.checks.on_ready(event, record)
                if self.core.is_current(record.identity):  # unless its audit has excluded it
                    self.coordinator.on_ready(event, record)
            case p.RankExited():
                self.coordinator.exclude_ranks({record.rank: event.status}, device_error=event.by_device)
            case p.RankFailed() if event.refused and self.core.phase is Phase.STARTING:
                self.shutdown.exit(EXIT_BAD_CONFIG, event.error)
            case p.RankFailed():
                self.capacity.blame_gpu(record.rank, event.shard)
                self.coordinator.exclude_ranks(
                    {record.rank: event.error}, kill=True, device_error=event.by_device, dump_stacks=False
                )
            case p.RankCorrupted():
                self.corruption.on_corrupted(event, record)
            case p.RankChecked():
                self.checks.on_checked(event, record)
            case _ if event.epoch != self.core.epoch:
                pass  # the remaining events only apply to their own epoch
            case p.RankQuiesced():
                self.planned.on_quiesced(event)
            case p.RankBusy():
                self.coordinator.on_busy(event)
            case p.RankFenced():
                self.coordinator.on_fenced(event)
            case p.RankRegrouped():
                self.coordinator.on_regrouped(event)
            case p.RegroupFailed():
                self.faults.on_regroup_failed((record.rank,), event.error)
            case p.PairTested():
                self.faults.on_pair_tested(event)
            case p.RankFault():
                self.faults.on_fault(event, record)
            case p.RankRespread():
                self.respread.on_respread(event, record)
            case p.RankStored():
                self.respread.on_stored(event)
            case p.LoadCounted():
                self.respread.on_load_counted(event, is_stable=self.planned.is_stable)
            case p.ExpertMapChanged():
                self.respread.on_expert_map_changed(event, record)
            case _:
                assert_never(event)

    def _on_frontend_exited(self, status: str) -> None:
        if not self.frontend.is_up:
            return
        self.frontend.on_exited(status)
        self.checks.on_frontend_exited()
        if self.core.phase is Phase.EXITED:
            return
        if self.core.phase is Phase.RESUMING:
            self.coordinator.finish_recovery(None)
        self.core.publish()

    def _on_stop(self, event: p.StopRequested) -> None:
        self.operations.cancel("the daemon is stopping")
        if self.core.phase in STEPPING_PHASES:
            self.faults.resolve_pending()  # requests cannot finish in a stalled group
        if self.core.phase is Phase.RESUMING and self.frontend.is_ready:
            self.coordinator.finish_recovery(None)
        self.shutdown.request(event.timeout_s, event.cause, self.frontend.is_ready)

    def _on_tick(self) -> None:
        """Handle the expired deadlines. The order matters, because each handler may disarm later ones."""
        core, now, due = self.core, self.core.now, self.core.deadlines.pop_due
        if due(Deadline.SHUTDOWN_DRAIN, now):
            return self.shutdown.abort_requests(REASON_DRAIN_TIMEOUT)
        if due(Deadline.SHUTDOWN_ABORT, now):
            return self.shutdown.exit(EXIT_STOPPED, REASON_DRAIN_TIMEOUT)
        for rank in due(Deadline.RANK_START, now):
            reason, device_error = self.capacity.diagnose_start_timeout(core.ranks[rank])
            self.coordinator.exclude_ranks({rank: reason}, kill=True, device_error=device_error)
        self.capacity.on_backoff_expired(due(Deadline.RANK_RESTART, now))
        for kind in UNHANDLED_DEADLINES:
            due(kind, now)
        if ranks := due(Deadline.QUIESCE, now):
            self.planned.on_quiesce_timeout(ranks)
        if ranks := due(Deadline.FENCE, now):
            self.coordinator.on_fence_timeout(ranks)
        if ranks := due(Deadline.REGROUP, now):
            # One hung rank blocks all others, so the timeout does not identify it. The next fence does, because every
            # healthy rank responds to it.
            self.faults.on_regroup_failed(ranks, self.coordinator.on_regroup_timeout())
        if has_probed := due(Deadline.PROBE, now):
            self.parking.end_probe()
        if due(Deadline.REGROUP_RETRY, now) + due(Deadline.PAIRS, now) + has_probed:
            self.coordinator.regroup_if_ready()
        if due(Deadline.FAULT_GRACE, now):
            self.faults.resolve_pending()  # this ends the epoch, so it precedes the epoch's other deadlines
        if due(Deadline.FRONTEND_SYNC, now):
            if self.frontend.is_ready:
                core.record_event("frontend_not_in_step", epoch=core.epoch)
            self.coordinator.finish_recovery(None)
        if due(Deadline.JOIN, now):
            self.planned.grow()
        if due(Deadline.RESPREAD, now):
            self.respread.on_move_timeout()
        if due(Deadline.RESPREAD_START, now) and self.planned.is_stable:
            self.respread.restore_redundancy()
        if due(Deadline.VERDICT_RETRY, now):
            self.enforcer.retry_refused()
        if due(Deadline.EXCLUSION, now):
            self.corruption.exclude_pending()
        if due(Deadline.CHECK, now):
            self.checks.on_timeout()
        if due(Deadline.HOST_COPY, now):
            self.respread.store_single_copies()
        if due(Deadline.HOST_COPY_RETRY, now):
            self.respread.retry_host_copies()
        if due(Deadline.DEPARTURE_CHECK, now):
            self.planned.on_check_ended()
        if due(Deadline.DEPARTURE, now):
            self.planned.on_departure_timeout()
        if due(Deadline.OPERATION, now):
            self.operations.on_timeout()
        if due(Deadline.HOLD, now):
            self.coordinator.on_hold_timeout()
        if due(Deadline.FRONTEND_START, now):
            self.frontend.on_start_timeout()
        if due(Deadline.FRONTEND_RESTART, now):
            self.frontend.start()
