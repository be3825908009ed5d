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
from elastic_daemon.controller.capacity import Capacity
from elastic_daemon.controller.core import Core
from elastic_daemon.controller.deadlines import OF_OTHERS, Wait
from elastic_daemon.controller.display import Display
from elastic_daemon.controller.enforcement import Enforcement
from elastic_daemon.controller.experts import Experts
from elastic_daemon.controller.faults import Faults
from elastic_daemon.controller.frontend import Frontend, FrontendState
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.group import Group
from elastic_daemon.controller.membership import Rank, RankState, Status
from elastic_daemon.controller.orders import Orders
from elastic_daemon.controller.phases import STEPPING, Phase
from elastic_daemon.controller.placement_view import PlacementView
from elastic_daemon.controller.planned import PlannedChanges
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.spreading import Spreading
from elastic_daemon.controller.stopping import EXIT_REFUSED, EXIT_STOPPED, TIME_OVER, Stopping
from elastic_daemon.controller.succession import Succession
from elastic_daemon.controller.suspects import Suspects

ENDING = (Phase.STOPPING, Phase.PARTING, Phase.EXITED)

HEARD_AT_PARTING = p.Tick | p.Stalled | p.OperatorEvent | p.FrontendExited | p.RankExited | p.HostLost
"""Nothing that would change the group."""


class Controller:
    def __init__(self, policy: Policy, now: float, gpus: GpuPool | None = None) -> None:
        """`gpus`: None where they are not known."""
        self.core = core = Core(policy, now, self._publish)
        self.stopping = Stopping(core)
        self.frontend = Frontend(core, self.stopping)
        self.experts = Experts(policy)
        self.suspects = Suspects(core)
        self.capacity = Capacity(core, self.stopping, gpus or GpuPool(None, 1, 0.0))
        self.spreading = Spreading(core, self.experts, self.capacity.gpus)
        self.group = Group(
            core, self.stopping, self.frontend, self.experts, self.suspects, self.capacity, self.spreading
        )
        self.faults = Faults(core, self.suspects, self.capacity, self.group)
        self.planned = PlannedChanges(core, self.suspects, self.capacity, self.spreading, self.group)
        self.enforcement = Enforcement(core, self.suspects, self.capacity, self.group, self.faults, self.planned)
        self.orders = Orders(core, self.stopping, self.experts, self.capacity, self.group, self.planned)
        self.display = Display(core, self.frontend, self.experts, self.suspects, self.capacity, self.group)
        self.succession = Succession(
            core, self.stopping, self.frontend, self.experts, self.capacity, self.group, self.orders, self.display
        )

    def _publish(self) -> None:
        self.display.publish()

    # What the shell calls.

    def start(self, now: float) -> tuple[p.Action, ...]:
        """To be called once, first."""
        core = self.core
        core.now = now
        core.deadlines.arm(Wait.START, now + core.policy.start_timeout_s)
        self._fill()
        self.frontend.start()
        return self._flush()

    def resume(
        self,
        now: float,
        legacy: p.Legacy,
        living: Collection[p.Identity],
        frontend: FrontendState,
        host_copies: Collection[tuple[int, int]],
        not_found: str | None = None,
    ) -> tuple[p.Action, ...]:
        """To be called once, first, instead of `start`: go on with what an earlier controller has left.

        `living`: processes of ranks that exist; what `legacy` does not name is the caller's to kill. `host_copies`:
        (layer, expert) in host memory. `not_found`: why the runtime directory is not where operators look.
        """
        self.core.now = now
        self.display.not_found = not_found
        self.succession.take_over(legacy, living, frontend, host_copies)
        self._go_on()
        return self._flush()

    def adopt(self, policy: Policy, now: float) -> tuple[p.Action, ...]:
        """Go on with another policy for the same deployment. What is being waited for keeps its deadline.

        Durations, and what is done by itself, may change; experts, slots and ranks may not.
        """
        self.core.advance(now)
        if self.core.phase is Phase.EXITED:
            return ()
        self.core.policy = policy
        self.capacity.comebacks.adopt(policy)
        self._go_on()
        return self._flush()

    def handle(self, event: p.Event, now: float) -> tuple[p.Action, ...]:
        self.core.advance(now)
        if self.core.phase is Phase.EXITED:
            return ()
        if self.core.phase is not Phase.PARTING or isinstance(event, HEARD_AT_PARTING):
            self._hear(event)
        self._go_on()
        return self._flush()

    def _flush(self) -> tuple[p.Action, ...]:
        """What is to be done, after the legacy: what follows must not be undone by the death of the supervisor."""
        return (*self.succession.bequeath(), *self.core.flush())

    def next_deadline(self) -> float | None:
        """When the shell must send Tick at the latest. None: nothing that is waited for can be late."""
        return self.core.deadlines.next

    def snapshot(self, now: float) -> p.HealthSnapshot:
        self.core.advance(now)
        return self.display.snapshot()

    @property
    def placement(self) -> PlacementView | None:
        return self.display.placement

    @property
    def status(self) -> Status:
        return self.display.status

    @property
    def reason(self) -> str:
        return self.display.reason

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
    def automatic(self) -> bool:
        return self.capacity.automatic

    @property
    def ending(self) -> bool:
        """Whether a stop was asked for."""
        return self.stopping.asked

    def can_serve_without(self, ranks: Collection[p.Identity]) -> bool:
        return self.core.holds_all(sum(row.identity not in ranks for row in self.core.ranks.members))

    def is_starting(self, identity: p.Identity) -> bool:
        return (row := self.core.ranks.current(*identity)) is not None and row.state is RankState.STARTING

    def describe(self) -> str:
        return self.display.describe()

    # What begins by itself.

    def _go_on(self) -> None:
        """Begin what can begin now. At most one change of the group is under way."""
        core = self.core
        if self.stopping.is_due:
            self.stopping.begin(self.frontend.is_ready)
        if core.phase not in ENDING:
            self._fill()
        if core.phase in ENDING:
            return
        self.enforcement.wait_to_reconsider()
        self.orders.advance()
        self.planned.advance()
        self.orders.advance()  # a departure may just have ended
        self.capacity.fill()  # an order that was undone wants ranks again, and ranks that left have freed GPUs
        self.planned.wait_to_grow()
        if core.phase is Phase.SERVING:
            self.spreading.wait()
        if core.phase in STEPPING:
            self.display.publish_change()

    def _fill(self) -> None:
        self.capacity.fill()
        if self.core.phase is Phase.STARTING:
            self.group.open()

    @property
    def _is_quiet(self) -> bool:
        """Whether the group serves, and nothing else goes on."""
        return self.core.phase is Phase.SERVING and self.planned.departure is None

    # Events.

    def _hear(self, event: p.Event) -> None:
        match event:
            case p.Tick():
                self._on_tick()
            case p.Stalled():
                self._on_stalled(event.seconds)
            case p.FrontendReady() | p.FrontendExited() | p.FrontendSynced():
                self._on_frontend(event)
            case p.FrontendMoved():
                self.planned.on_moved(event)
            case p.StopRequested() | p.DrainComplete() | p.ScaleOrder() | p.RankOrder() | p.AutomationSwitched():
                self._on_operator(event)
            case p.TelemetryVerdict():
                self.enforcement.on_verdict(event)
            case p.Standstill():
                if self.capacity.automatic:
                    self.faults.on_standstill(event)
            case p.GpusSeen():
                self.capacity.gpus.see(event.gpus, self.core.now)
            case p.HostLost(ranks, status):
                current = filter(None, (self.core.ranks.current(*identity) for identity in ranks))
                self.group.lose({row.rank: status for row in current})
            case p.SpreadPlanned():
                self.spreading.on_planned(event, is_quiet=self._is_quiet)
            case p.GpuReleased():
                self.capacity.release_gpu(event.uuid)
            case p.CopiesDropped():
                self.spreading.on_dropped(event)
            case p.RuntimeDirLost():
                self.display.not_found = event.trouble
                self.experts.host_copies.clear()
                self.spreading.fall_due()
            case _:
                # An old incarnation, or one that was given up, is a zombie, whatever it says.
                if row := self.core.ranks.current(event.rank, event.incarnation):
                    self._on_rank(event, row)

    def _on_rank(self, event: p.RankEvent, row: Rank) -> None:
        match event:
            case p.RankReading():
                self.capacity.on_progress(row)
                self.group.on_progress(row)
            case p.RankLoaded():
                self.capacity.on_loaded(row)
            case p.RankReady():
                self.group.on_ready(event, row)
            case p.RankExited():
                self.group.lose({row.rank: event.status}, by_device=event.by_device)
            case p.RankFailed() if event.refused and self.core.phase is Phase.STARTING:
                self.stopping.exit(EXIT_REFUSED, event.error)
            case p.RankFailed():
                self.capacity.blame(row.rank, event.shard)
                self.group.lose({row.rank: event.error}, kill=True, by_device=event.by_device, doubtful=False)
            case _ if event.epoch != self.core.epoch:
                pass  # belongs to an epoch that is over
            case p.RankQuiesced():
                self.planned.on_quiesced(event)
            case p.RankBusy():
                self.group.on_busy(event)
            case p.RankFenced():
                self.group.on_fenced(event)
            case p.RankRegrouped():
                self.group.on_regrouped(event)
            case p.RegroupFailed():
                if self.core.phase is Phase.REGROUPING:
                    self.faults.regroup_failed((row.rank,), event.error)
            case p.RankFault():
                self.faults.on_fault(event, row)
            case p.RankRespread():
                self.spreading.on_respread(event, row)
            case p.RankStored():
                self.spreading.on_stored(event)
            case p.LoadCounted():
                self.spreading.on_load(event, is_quiet=self._is_quiet)
            case p.ColumnChanged():
                self.spreading.on_column(event, row)
            case _:
                assert_never(event)

    def _on_frontend(self, event: p.FrontendReady | p.FrontendExited | p.FrontendSynced) -> None:
        core = self.core
        match event:
            case p.FrontendReady():
                self.frontend.on_ready()
            case p.FrontendExited():
                self._on_frontend_exited(event.status)
            case p.FrontendSynced():
                if event.epoch == core.epoch:
                    self.group.fault_run.in_step(event.kept + event.replayed + event.restarted, event.delivered)
                if core.phase is Phase.RESUMING and event.epoch == core.epoch:
                    self.group.finish(p.RequestCounts(event.kept, event.replayed, event.restarted, event.lost))
            case _:
                assert_never(event)

    def _on_frontend_exited(self, status: str) -> None:
        if not self.frontend.is_up:
            return
        self.frontend.on_exited(status)
        if self.core.phase is Phase.EXITED:
            return
        if self.core.phase is Phase.RESUMING:
            self.group.finish(None)
        self.core.publish()

    def _on_operator(self, event: p.OperatorEvent) -> None:
        match event:
            case p.StopRequested():
                self._on_stop(event)
            case p.DrainComplete():
                if self.stopping.asked:
                    self.stopping.exit(EXIT_STOPPED, "drained")
            case p.ScaleOrder():
                self.orders.on_scale_order(event)
            case p.RankOrder():
                self.orders.on_rank_order(event)
            case p.AutomationSwitched():
                self.capacity.automatic = event.enabled
                self.core.record("automation_switched", enabled=event.enabled)
            case _:
                assert_never(event)

    def _on_stop(self, event: p.StopRequested) -> None:
        self.orders.stop("the daemon is stopping")
        if self.core.phase in STEPPING:
            self.faults.settle()  # requests could not end in a group that stands still
        if self.core.phase is Phase.RESUMING and self.frontend.is_ready:
            self.group.finish(None)
        self.stopping.ask(event.timeout_s, event.cause, self.frontend.is_ready)

    # Time.

    def _on_tick(self) -> None:
        core, now, due = self.core, self.core.now, self.core.deadlines.pop_due
        if due(Wait.DRAIN, now):
            return self.stopping.part(TIME_OVER)
        if due(Wait.PARTING, now):
            return self.stopping.exit(EXIT_STOPPED, TIME_OVER)
        for rank in due(Wait.RANK_START, now):
            why, by_device = self.capacity.lateness(core.ranks[rank])
            self.group.lose({rank: why}, kill=True, by_device=by_device)
        self.capacity.on_pause_over(due(Wait.RANK_RESTART, now))
        for pause in (Wait.GPU, Wait.START, Wait.FIRST_PARKED):
            due(pause, now)  # what waited for them begins by itself
        if ranks := due(Wait.QUIESCE, now):
            self.planned.on_quiesce_overdue(ranks)
        if ranks := due(Wait.FENCE, now):
            self.group.on_fence_overdue(ranks)
        if ranks := due(Wait.REGROUP, now):
            # One hung rank keeps all others waiting: silence alone does not say which is at fault. The next fence
            # does, since every rank that is alive answers it.
            self.faults.regroup_failed(ranks, self.group.on_regroup_overdue())
        if due(Wait.RETRY, now):
            self.group.regroup_if_ready()
        if due(Wait.GRACE, now):
            self.faults.settle()  # before all that is about this epoch: it ends here
        if due(Wait.SYNC, now):
            if self.frontend.is_ready:
                core.record("frontend_not_in_step", epoch=core.epoch)
            self.group.finish(None)
        if due(Wait.JOIN, now):
            self.planned.grow()
        if due(Wait.SPREAD, now):
            self.spreading.on_overdue()
        if due(Wait.SPREAD_START, now) and self._is_quiet:
            self.spreading.spread_for_safety()
        if due(Wait.RECONSIDER, now):
            self.enforcement.reconsider()
        if due(Wait.STORE, now):
            self.spreading.store_single_copies()
        if due(Wait.STORE_AGAIN, now):
            self.spreading.store_again()
        if due(Wait.DEPARTURE, now):
            self.planned.on_overdue()
        if due(Wait.OPERATION, now):
            self.orders.on_overdue()
        if due(Wait.HOLD, now):
            self.group.on_hold_over()
        if due(Wait.FRONTEND_START, now):
            self.frontend.on_overdue()
        if due(Wait.FRONTEND_RESTART, now):
            self.frontend.start()

    def _on_stalled(self, seconds: float) -> None:
        """Do not blame others for time in which the supervisor stood still."""
        self.core.record("supervisor_stalled", seconds=round(seconds, 3), doing=self.describe())
        self.core.deadlines.postpone(seconds, *OF_OTHERS)
