"""The control core: hears events, decides, asks for actions.

Pure: no I/O, no clock, no tasks. The shell around it sends every event with the time, carries out the actions in order,
and sends a Tick no later than `next_deadline()`, or says for how long it could not.

Start-up and recovery share one path, and never more than one is under way (`group.py`). Whatever goes wrong on the way
(one more death, silence, a failed regroup) leads back to fencing, in the next epoch, with the members that are left.

Each part has its own state, and knows the parts before it in `Controller.__init__` only.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import assert_never

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.collective_faults import CollectiveFaultHandler
from elastic_daemon.controller.deadlines import PEER_TIMEOUTS, Deadline
from elastic_daemon.controller.experts import ExpertTracker
from elastic_daemon.controller.failover import Failover
from elastic_daemon.controller.frontend import FrontendLifecycle, FrontendState
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.health import PlacementView
from elastic_daemon.controller.membership import RankRecord, RankState, Status
from elastic_daemon.controller.operations import OperationManager
from elastic_daemon.controller.planned_changes import PlannedChanges
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.recovery import RecoveryCoordinator
from elastic_daemon.controller.respread import RespreadManager
from elastic_daemon.controller.shutdown import EXIT_BAD_CONFIG, EXIT_STOPPED, REASON_DRAIN_TIMEOUT, Shutdown
from elastic_daemon.controller.state import STEPPING_PHASES, ControllerState, Phase
from elastic_daemon.controller.status import StatusReporter
from elastic_daemon.controller.verdict_enforcement import VerdictEnforcer
from elastic_daemon.controller.verdicts import SuspectTracker

SHUTDOWN_PHASES = (Phase.STOPPING, Phase.ABORTING, Phase.EXITED)

EVENTS_WHILE_ABORTING = p.Tick | p.Stalled | p.OperatorEvent | p.FrontendExited | p.RankExited | p.HostLost
"""Nothing that would change the group."""


class Controller:
    def __init__(self, policy: Policy, now: float, gpus: GpuPool | None = None) -> None:
        """`gpus`: None where they are not known."""
        self.core = core = ControllerState(policy, now, self._publish)
        self.shutdown = Shutdown(core)
        self.frontend = FrontendLifecycle(core, self.shutdown)
        self.experts = ExpertTracker(policy)
        self.suspects = SuspectTracker(core)
        self.capacity = CapacityManager(core, self.shutdown, gpus or GpuPool(None, 1, 0.0))
        self.respread = RespreadManager(core, self.experts, self.capacity.gpus)
        self.coordinator = RecoveryCoordinator(
            core, self.shutdown, self.frontend, self.experts, self.suspects, self.capacity, self.respread
        )
        self.faults = CollectiveFaultHandler(core, self.suspects, self.capacity, self.coordinator)
        self.planned = PlannedChanges(core, self.suspects, self.capacity, self.respread, self.coordinator)
        self.enforcer = VerdictEnforcer(core, self.suspects, self.capacity, self.coordinator, self.faults, self.planned)
        self.operations = OperationManager(
            core, self.shutdown, self.experts, self.capacity, self.coordinator, self.planned
        )
        self.reporter = StatusReporter(
            core, self.frontend, self.experts, self.suspects, self.capacity, self.coordinator
        )
        self.failover = Failover(
            core,
            self.shutdown,
            self.frontend,
            self.experts,
            self.capacity,
            self.coordinator,
            self.operations,
            self.reporter,
        )

    def _publish(self) -> None:
        self.reporter.publish()

    # What the shell calls.

    def start(self, now: float) -> tuple[p.Action, ...]:
        """To be called once, first."""
        core = self.core
        core.now = now
        core.deadlines.arm(Deadline.START, now + core.policy.start_timeout_s)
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
        """To be called once, first, instead of `start`: go on with what an earlier controller has left.

        `living`: processes of ranks that exist; what `legacy` does not name is the caller's to kill. `host_copies`:
        (layer, expert) in host memory. `runtime_dir_error`: why the runtime directory is not where operators look.
        """
        self.core.now = now
        self.reporter.runtime_dir_error = runtime_dir_error
        self.failover.restore(snapshot, live_ranks, frontend, host_copies)
        self._reconcile()
        return self._flush()

    def set_policy(self, policy: Policy, now: float) -> tuple[p.Action, ...]:
        """Go on with another policy for the same deployment. What is being waited for keeps its deadline.

        Durations, and what is done by itself, may change; experts, slots and ranks may not.
        """
        self.core.advance_clock(now)
        if self.core.phase is Phase.EXITED:
            return ()
        self.core.policy = policy
        self.capacity.restart_backoff.set_policy(policy)
        self._reconcile()
        return self._flush()

    def handle(self, event: p.Event, now: float) -> tuple[p.Action, ...]:
        self.core.advance_clock(now)
        if self.core.phase is Phase.EXITED:
            return ()
        if self.core.phase is not Phase.ABORTING or isinstance(event, EVENTS_WHILE_ABORTING):
            self._dispatch(event)
        self._reconcile()
        return self._flush()

    def _flush(self) -> tuple[p.Action, ...]:
        """What is to be done, after the legacy: what follows must not be undone by the death of the supervisor."""
        return (*self.failover.save_if_changed(), *self.core.flush())

    def next_deadline(self) -> float | None:
        """When the shell must send Tick at the latest. None: nothing that is waited for can be late."""
        return self.core.deadlines.earliest

    def health_snapshot(self, now: float) -> p.HealthSnapshot:
        self.core.advance_clock(now)
        return self.reporter.health_snapshot()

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
    def phase(self) -> Phase:
        return self.core.phase

    @property
    def epoch(self) -> int:
        return self.core.epoch

    @property
    def target(self) -> int:
        return len(self.capacity.wanted)

    @property
    def automation_enabled(self) -> bool:
        return self.capacity.automation_enabled

    @property
    def stop_requested(self) -> bool:
        """Whether a stop was asked for."""
        return self.shutdown.is_requested

    def can_serve_without(self, ranks: Collection[p.Identity]) -> bool:
        return self.core.can_hold_experts(sum(row.identity not in ranks for row in self.core.ranks.members))

    def is_starting(self, identity: p.Identity) -> bool:
        return (row := self.core.ranks.current(*identity)) is not None and row.state is RankState.STARTING

    def describe(self) -> str:
        return self.reporter.describe()

    # What begins by itself.

    def _reconcile(self) -> None:
        """Begin what can begin now. At most one change of the group is under way."""
        core = self.core
        if self.shutdown.is_due:
            self.shutdown.resume_deferred(self.frontend.is_ready)
        if core.phase not in SHUTDOWN_PHASES:
            self._start_missing_ranks()
        if core.phase in SHUTDOWN_PHASES:
            return
        self.enforcer.schedule_retry()
        self.operations.advance()
        self.planned.advance()
        self.operations.advance()  # a departure may just have ended
        # an order that was undone wants ranks again, and ranks that left have freed GPUs
        self.capacity.start_missing_ranks()
        self.planned.schedule_grow()
        if core.phase is Phase.SERVING:
            self.respread.schedule_respread()
        if core.phase in STEPPING_PHASES:
            self.reporter.publish_if_changed()

    def _start_missing_ranks(self) -> None:
        self.capacity.start_missing_ranks()
        if self.core.phase is Phase.STARTING:
            self.coordinator.form_initial_group()

    @property
    def _is_stable(self) -> bool:
        """Whether the group serves, and nothing else goes on."""
        return self.core.phase is Phase.SERVING and self.planned.departure is None

    # Events.

    def _dispatch(self, event: p.Event) -> None:
        match event:
            case p.Tick():
                self._on_tick()
            case p.Stalled():
                self._on_stalled(event.seconds)
            case p.FrontendReady() | p.FrontendExited() | p.FrontendSynced():
                self._on_frontend_event(event)
            case p.FrontendMoved():
                self.planned.on_requests_moved(event)
            case p.StopRequested() | p.DrainComplete() | p.ScaleCommand() | p.RankCommand() | p.AutomationSwitched():
                self._on_operator_event(event)
            case p.TelemetryVerdict():
                self.enforcer.on_verdict(event)
            case p.Standstill():
                if self.capacity.automation_enabled:
                    self.faults.on_standstill(event)
            case p.GpusSeen():
                self.capacity.gpus.update(event.gpus, self.core.now)
            case p.HostLost(ranks, status):
                current = filter(None, (self.core.ranks.current(*identity) for identity in ranks))
                self.coordinator.exclude_ranks({row.rank: status for row in current})
            case p.SpreadPlanned():
                self.respread.on_planned(event, is_stable=self._is_stable)
            case p.GpuReleased():
                self.capacity.release_gpu(event.uuid)
            case p.CopiesDropped():
                self.respread.on_copies_dropped(event)
            case p.RuntimeDirLost():
                self.reporter.runtime_dir_error = event.trouble
                self.experts.host_copies.clear()
                self.respread.request_respread()
            case _:
                # An old incarnation, or one that was given up, is a zombie, whatever it says.
                if row := self.core.ranks.current(event.rank, event.incarnation):
                    self._on_rank_event(event, row)

    def _on_rank_event(self, event: p.RankEvent, row: RankRecord) -> None:
        match event:
            case p.RankReading():
                self.capacity.on_progress(row)
                self.coordinator.on_progress(row)
            case p.RankLoaded():
                self.capacity.on_loaded(row)
            case p.RankReady():
                self.coordinator.on_ready(event, row)
            case p.RankExited():
                self.coordinator.exclude_ranks({row.rank: event.status}, device_error=event.by_device)
            case p.RankFailed() if event.refused and self.core.phase is Phase.STARTING:
                self.shutdown.exit(EXIT_BAD_CONFIG, event.error)
            case p.RankFailed():
                self.capacity.blame_gpu(row.rank, event.shard)
                self.coordinator.exclude_ranks(
                    {row.rank: event.error}, kill=True, device_error=event.by_device, dump_stacks=False
                )
            case _ if event.epoch != self.core.epoch:
                pass  # belongs to an epoch that is over
            case p.RankQuiesced():
                self.planned.on_quiesced(event)
            case p.RankBusy():
                self.coordinator.on_busy(event)
            case p.RankFenced():
                self.coordinator.on_fenced(event)
            case p.RankRegrouped():
                self.coordinator.on_regrouped(event)
            case p.RegroupFailed():
                if self.core.phase is Phase.REGROUPING:
                    self.faults.on_regroup_failed((row.rank,), event.error)
            case p.RankFault():
                self.faults.on_fault(event, row)
            case p.RankRespread():
                self.respread.on_respread(event, row)
            case p.RankStored():
                self.respread.on_stored(event)
            case p.LoadCounted():
                self.respread.on_load_counted(event, is_stable=self._is_stable)
            case p.ExpertMapChanged():
                self.respread.on_expert_map_changed(event, row)
            case _:
                assert_never(event)

    def _on_frontend_event(self, event: p.FrontendReady | p.FrontendExited | p.FrontendSynced) -> None:
        core = self.core
        match event:
            case p.FrontendReady():
                self.frontend.on_ready()
            case p.FrontendExited():
                self._on_frontend_exited(event.status)
            case p.FrontendSynced():
                if event.epoch == core.epoch:
                    self.coordinator.fault_streak.on_frontend_synced(
                        event.kept + event.replayed + event.restarted, event.delivered
                    )
                if core.phase is Phase.RESUMING and event.epoch == core.epoch:
                    self.coordinator.finish_recovery(
                        p.RequestCounts(event.kept, event.replayed, event.restarted, event.lost)
                    )
            case _:
                assert_never(event)

    def _on_frontend_exited(self, status: str) -> None:
        if not self.frontend.is_up:
            return
        self.frontend.on_exited(status)
        if self.core.phase is Phase.EXITED:
            return
        if self.core.phase is Phase.RESUMING:
            self.coordinator.finish_recovery(None)
        self.core.publish()

    def _on_operator_event(self, event: p.OperatorEvent) -> None:
        match event:
            case p.StopRequested():
                self._on_stop(event)
            case p.DrainComplete():
                if self.shutdown.is_requested:
                    self.shutdown.exit(EXIT_STOPPED, "drained")
            case p.ScaleCommand():
                self.operations.on_scale_command(event)
            case p.RankCommand():
                self.operations.on_rank_command(event)
            case p.AutomationSwitched():
                self.capacity.automation_enabled = event.enabled
                self.core.record_event("automation_switched", enabled=event.enabled)
            case _:
                assert_never(event)

    def _on_stop(self, event: p.StopRequested) -> None:
        self.operations.cancel("the daemon is stopping")
        if self.core.phase in STEPPING_PHASES:
            self.faults.resolve_pending()  # requests could not end in a group that stands still
        if self.core.phase is Phase.RESUMING and self.frontend.is_ready:
            self.coordinator.finish_recovery(None)
        self.shutdown.request(event.timeout_s, event.cause, self.frontend.is_ready)

    # Time.

    def _on_tick(self) -> None:
        core, now, due = self.core, self.core.now, self.core.deadlines.pop_due
        if due(Deadline.SHUTDOWN_DRAIN, now):
            return self.shutdown.abort_requests(REASON_DRAIN_TIMEOUT)
        if due(Deadline.SHUTDOWN_ABORT, now):
            return self.shutdown.exit(EXIT_STOPPED, REASON_DRAIN_TIMEOUT)
        for rank in due(Deadline.RANK_START, now):
            why, by_device = self.capacity.diagnose_start_timeout(core.ranks[rank])
            self.coordinator.exclude_ranks({rank: why}, kill=True, device_error=by_device)
        self.capacity.on_backoff_expired(due(Deadline.RANK_RESTART, now))
        for pause in (Deadline.GPU_PROBATION, Deadline.START, Deadline.FIRST_PARKED):
            due(pause, now)  # what waited for them begins by itself
        if ranks := due(Deadline.QUIESCE, now):
            self.planned.on_quiesce_timeout(ranks)
        if ranks := due(Deadline.FENCE, now):
            self.coordinator.on_fence_timeout(ranks)
        if ranks := due(Deadline.REGROUP, now):
            # One hung rank keeps all others waiting: silence alone does not say which is at fault. The next fence
            # does, since every rank that is alive answers it.
            self.faults.on_regroup_failed(ranks, self.coordinator.on_regroup_timeout())
        if due(Deadline.REGROUP_RETRY, now):
            self.coordinator.regroup_if_ready()
        if due(Deadline.FAULT_GRACE, now):
            self.faults.resolve_pending()  # before all that is about this epoch: it ends here
        if due(Deadline.FRONTEND_SYNC, now):
            if self.frontend.is_ready:
                core.record_event("frontend_not_in_step", epoch=core.epoch)
            self.coordinator.finish_recovery(None)
        if due(Deadline.JOIN, now):
            self.planned.grow()
        if due(Deadline.RESPREAD, now):
            self.respread.on_move_timeout()
        if due(Deadline.RESPREAD_START, now) and self._is_stable:
            self.respread.restore_redundancy()
        if due(Deadline.VERDICT_RETRY, now):
            self.enforcer.retry_refused()
        if due(Deadline.HOST_COPY, now):
            self.respread.store_single_copies()
        if due(Deadline.HOST_COPY_RETRY, now):
            self.respread.retry_host_copies()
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

    def _on_stalled(self, seconds: float) -> None:
        """Do not blame others for time in which the supervisor stood still."""
        self.core.record_event("supervisor_stalled", seconds=round(seconds, 3), doing=self.describe())
        self.core.deadlines.postpone(seconds, *PEER_TIMEOUTS)
