"""The sequence that every group change follows: fence, regroup, resume.

    Fence -> all RankFenced -> plan the repair -> Regroup -> all RankRegrouped -> Publish, Resume -> FrontendSynced

The first group skips the fence, because newly started ranks run no step yet.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.holdings import ExpertTracker
from elastic_daemon.controller.experts.respread import RespreadManager
from elastic_daemon.controller.frontend import FrontendLifecycle
from elastic_daemon.controller.membership import MEMBER_STATES, SERVING_STATES, RankRecord, RankState
from elastic_daemon.controller.placement import NotEnoughSlots, SlotLoad, reload_slots, repair
from elastic_daemon.controller.recovery.record import FaultStreak, Recovery
from elastic_daemon.controller.shutdown import EXIT_START_FAILED, Shutdown
from elastic_daemon.controller.state import PHASE_TIMERS, ControllerState, Phase

EPOCH_DEADLINES = (
    Deadline.QUIESCE,
    Deadline.FENCE,
    Deadline.FIRST_PARKED,
    Deadline.REGROUP,
    Deadline.REGROUP_RETRY,
    Deadline.PAIRS,
    Deadline.FRONTEND_SYNC,
    Deadline.FAULT_GRACE,
    Deadline.HOLD,
    Deadline.RESPREAD_START,
    Deadline.RESPREAD,
    Deadline.HOST_COPY,
    Deadline.HOST_COPY_RETRY,
    Deadline.VERDICT_RETRY,
    Deadline.EXCLUSION,
    Deadline.DEPARTURE_CHECK,
)

UNCONFIRMED_LIGHT_START = "it must load all its experts, because its state outside them is not that of its peers"

FENCE_RECHECK_S = 0.5
"""The interval for checking whether the group still needs the ranks that have not stopped."""


@dataclass
class RecoveryCoordinator:
    """Takes the group through a recovery, and excludes the ranks that fail or time out."""

    _core: ControllerState
    _shutdown: Shutdown
    _frontend: FrontendLifecycle
    _experts: ExpertTracker
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _respread: RespreadManager

    def __post_init__(self) -> None:
        self.recovery: Recovery | None = None  # the running one; forming the first group also counts
        self.reports: dict[p.RecoveryKind, p.RecoveryReport] = {}  # the latest of each kind
        self.last_report: p.RecoveryReport | None = None
        self.fault_streak = FaultStreak(self._core.policy.max_fault_streak)
        self.hold_requests = True  # while nothing is served, hold requests instead of failing them
        self.last_connect_s = 0.0  # how long the last group took to connect, or ran before it timed out
        self.loading_until: dict[int, float] = {}  # by rank: until when expert loads may delay its fence response
        self._load_timeout_s = self._core.policy.load_stall_timeout_s  # the extension after each progress report
        self._regroup_seconds: dict[int, Mapping[str, float]] = {}  # of the members that regrouped in this epoch
        self._fence_extended_at: float | None = None  # when indispensable ranks first missed the fence timeout
        self._busy_extended: set[int] = set()  # incarnations whose fence timeout was extended by `RankBusy`
        self._has_served = False  # under a previous controller
        self._cut_off: dict[int, p.Identity] = {}  # by rank: those that were lost with their node, and may still run
        self.may_regroup: Callable[[], bool] = lambda: True  # called when all members have stopped

    # Adding ranks

    def on_ready(self, event: p.RankReady, record: RankRecord) -> None:
        difference = self._core.weights.check(record.rank, event.weights, self._capacity.gpus.rank_node(record.rank))
        if record.state is not RankState.STARTING:
            return  # repeated for a new supervisor
        if difference:
            return self._exclude_for_weights({record.rank: difference})
        if self._experts.layers is None:
            self._experts.layers = event.layers
        if error := self._experts.check_expert_map(event.expert_map):
            return self.exclude_ranks({record.rank: error}, kill=True)
        self._experts.layouts[record.rank] = event.layout
        others = [other.rank for other in self._core.ranks.in_states(*MEMBER_STATES, RankState.STANDBY)]
        has_majority = self._core.phase is not Phase.STARTING
        if has_majority and (mismatches := self._experts.find_layout_mismatches([*others, record.rank])):
            return self.exclude_ranks(mismatches, kill=True, dump_stacks=False)
        if event.is_light and not self._experts.shares_state(record.rank, others):
            return self.exclude_ranks({record.rank: UNCONFIRMED_LIGHT_START}, kill=True, dump_stacks=False)
        self._experts.remember_states([*others, record.rank])
        self._experts.expert_maps[record.rank] = event.expert_map
        self._experts.damaged.pop(record.rank, None)  # of an earlier incarnation
        self._capacity.on_standby(record, event)

    def form_initial_group(self) -> None:
        """Form the first group from all ranks, or from enough ranks if the others fail or take too long."""
        core, capacity = self._core, self._capacity
        standby = core.ranks.in_states(RankState.STANDBY)
        pending = any(map(capacity.is_pending, capacity.wanted))
        overdue = Deadline.START not in core.deadlines
        if core.policy.can_hold_experts(len(standby)) and (overdue or not pending):
            if mismatches := self._experts.find_layout_mismatches([record.rank for record in standby]):
                self.exclude_ranks(mismatches, kill=True, dump_stacks=False)
                return self.form_initial_group()
            if differences := core.weights.elect({r.rank: capacity.gpus.rank_node(r.rank) for r in standby}):
                self._exclude_for_weights(differences)
                return self.form_initial_group()
            if core.weights.refusal:  # a later try succeeds once the copy is complete
                return self._shutdown.exit(EXIT_START_FAILED, core.weights.refusal)
            core.deadlines.disarm(Deadline.START)
            if not capacity.may_restore:  # from now on, only an operator starts ranks
                core.deadlines.clear(Deadline.RANK_RESTART)
            core.ranks.next_epoch()
            self.begin_recovery("start")
            for record in standby:
                core.ranks.transition(record.rank, RankState.JOINING, core.now)
            return self._regroup()
        # A missing GPU may still appear, but a GPU that was barred after failed starts is not worth waiting for.
        expects_gpu = capacity.waiting_for_gpu and not any(map(capacity.gpus.has_barred_gpu, capacity.waiting_for_gpu))
        if not pending and (overdue or not expects_gpu):
            missing = sorted(capacity.wanted - {record.rank for record in standby})
            reasons = {rank: capacity.start_failure_reason(rank) for rank in missing}
            self._shutdown.exit(EXIT_START_FAILED, _summarize_failures(reasons))

    def _exclude_for_weights(self, reasons: Mapping[int, str]) -> None:
        """The ranks are restarted with a backoff, so they join once the file has been replaced."""
        for rank, reason in reasons.items():
            host = self._capacity.gpus.rank_node(rank) or "localhost"
            self._core.record_event("weights_differ", rank=rank, host=host, reason=reason)
            self._capacity.gpus.prefer_other_nodes(rank)
        self.exclude_ranks(reasons, kill=True, dump_stacks=False)

    def admit_standby_ranks(self) -> None:
        """Regroup with the ranks on standby, in a new epoch."""
        ranks = self._core.ranks
        standby = ranks.in_states(RankState.STANDBY)
        cause = f"rank {', '.join(str(record.rank) for record in standby)} joins"
        recovery = self.begin_recovery(cause)
        recovery.add_cause(cause)  # while unavailable, the previous recovery is still running
        recovery.add_joining(standby)
        for record in standby:
            ranks.transition(record.rank, RankState.JOINING, self._core.now)
        self.fence_new_epoch()

    def on_host_lost(self, event: p.HostLost) -> None:
        lost = {identity[0]: identity for identity in event.ranks if self._core.is_current(identity)}
        self._cut_off |= lost
        self.exclude_ranks(dict.fromkeys(lost, event.status))

    def adopt_ranks(self, ranks: Iterable[p.Identity]) -> list[int]:
        """Take back the ranks of a node that was only cut off, unless they have been replaced. Return those taken."""
        core, adopted = self._core, []
        for rank, incarnation in ranks:
            is_latest = self._cut_off.get(rank) == (rank, incarnation) and core.ranks[rank].incarnation == incarnation
            if is_latest and self._capacity.resume_start(core.ranks[rank]):
                core.record_event("rank_adopted", rank=rank, incarnation=incarnation)
                adopted.append(self._cut_off.pop(rank)[0])
            elif not core.is_current((rank, incarnation)):
                core.emit(p.KillRank(rank, incarnation, "it is no longer wanted there", dump_stacks=False))
        return adopted

    def restore(
        self, dead: Mapping[int, str], joining: Collection[int], loading: Iterable[int], has_served: bool
    ) -> None:
        """Regroup a previous controller's ready ranks in a new epoch, without the `dead` ones.

        If that fails, the `joining` ranks are still excluded first. The `loading` ranks get a full load timeout,
        because no supervisor received their progress reports.
        """
        core = self._core
        self._has_served = has_served
        self.loading_until = dict.fromkeys(loading, core.now + self._load_timeout_s)
        core.enter_phase(Phase.FENCING)
        for record in core.ranks.in_states(RankState.STANDBY):
            core.ranks.transition(record.rank, RankState.JOINING, core.now)
            if record.rank not in joining:
                core.ranks.transition(record.rank, RankState.ACTIVE, core.now)
        epoch = core.epoch
        self.begin_recovery("the supervisor was restarted").add_joining(core.ranks.in_states(RankState.JOINING))
        self.exclude_ranks(dead)
        if core.epoch == epoch:  # no member was lost, so `exclude_ranks` did not fence
            self.fence_new_epoch()

    # Removing ranks

    def exclude_ranks(
        self,
        reasons: Mapping[int, str],
        *,
        kill: bool = False,
        detected_at: float | None = None,
        permanent: bool = False,
        device_error: bool = False,
        in_regroup: bool = False,
        dump_stacks: bool = True,
        corrupted: bool = False,
    ) -> None:
        """Remove ranks immediately, schedule their restarts, and start a recovery if any was a member.

        Args:
            kill: The processes may still be alive. With `dump_stacks`, they log their stack traces first.
            permanent: The cause persists, so they must not restart on the same GPUs.
            device_error: The failure counts against their GPUs.
            in_regroup: No group could be formed with them, which any member or the network may have caused.
            corrupted: They are killed for corruption, which no request has caused.
        """
        core = self._core
        lost_members = []
        serving = core.ranks.ids_in(*SERVING_STATES)
        for rank, reason in reasons.items():
            if core.ranks[rank].state in MEMBER_STATES:
                lost_members.append(core.ranks[rank].identity)
                core.doubt_steps_of(core.ranks[rank].identity)
            record = core.ranks.transition(rank, RankState.EXCLUDED, core.now, reason)
            self._capacity.on_lost(record)
            self._experts.expert_maps.pop(rank, None)
            core.record_event("rank_excluded", rank=rank, incarnation=record.incarnation, reason=reason)
            if kill:
                core.emit(p.KillRank(rank, record.incarnation, reason, dump_stacks, corrupted))
            self._capacity.schedule_restart(
                record,
                had_served=rank in serving,
                permanent=permanent,
                device_error=device_error,
                in_regroup=in_regroup,
            )
        if lost_members:
            self.fault_streak.reset()
        self._regroup_without(lost_members, reasons, detected_at)

    def park_ranks(self, reasons: Mapping[int, str]) -> None:
        """Take ranks out of the group, and keep their processes. One that was about to leave anyway is killed."""
        core, members = self._core, []
        leaving = {rank: reasons[rank] for rank in core.ranks.ids_in(RankState.DRAINING) & reasons.keys()}
        for rank in sorted(reasons.keys() - leaving.keys()):
            if (record := core.ranks[rank]).state in MEMBER_STATES:
                members.append(record.identity)
                core.doubt_steps_of(record.identity)
                core.emit(p.RankParked(record.incarnation))
            core.ranks.transition(rank, RankState.PARKED, core.now, reasons[rank])
            core.record_event("rank_parked", rank=rank, incarnation=record.incarnation, reason=reasons[rank])
        if leaving:
            self.exclude_ranks(leaving, kill=True, dump_stacks=False)
        else:
            self._regroup_without(members, reasons)
        for rank, _ in members if core.phase is not Phase.ABORTING else ():
            core.emit(p.Fence(rank, core.epoch))  # or it would wait in its collective

    def _regroup_without(
        self, lost_members: Collection[p.Identity], reasons: Mapping[int, str], detected_at: float | None = None
    ) -> None:
        core = self._core
        if core.phase is Phase.ABORTING:
            core.publish()
        elif core.phase is Phase.STOPPING and lost_members and not core.has_enough_members:
            self._shutdown.abort_requests("too few ranks remain to finish the running requests")
        elif lost_members:
            cause = "; ".join(f"rank {rank}: {reason}" for rank, reason in reasons.items())
            self.begin_recovery(cause, detected_at).add_fault(cause, lost_members)
            if core.phase is Phase.UNAVAILABLE:
                core.ranks.next_epoch()
                self._regroup()  # only updates the reason; the survivors stay stopped
            else:
                self.fence_new_epoch()

    # Fence

    def begin_recovery(self, cause: str, detected_at: float | None = None) -> Recovery:
        """Return the running recovery, or start one. `detected_at` is when the cause was first observed."""
        if self.recovery is None:
            now, fault = self._core.now, self._suspects.fault
            times = (now, detected_at, fault.at if fault else None)
            self.recovery = Recovery(cause, min(at for at in times if at is not None), now)
            self._core.record_event("recovery_started", cause=cause)
        return self.recovery

    @property
    def fence_timeout_s(self) -> float:
        policy = self._core.policy
        return policy.fence_timeout_s + policy.fence_per_layer_s * (self._experts.layers or 0)

    def fence_new_epoch(self, hold: bool = True) -> None:
        """Start a new epoch and fence every member, which stops all computation. Without `hold`, requests fail."""
        core = self._core
        if core.phase is Phase.STOPPING:
            self._shutdown.defer()
        self._record_phase_time()
        previous = core.deadlines.by_rank(Deadline.FENCE)  # a rank that ignored the last fence keeps its deadline
        core.deadlines.clear(*EPOCH_DEADLINES)
        self._suspects.fault = None
        self._respread.cancel_move()
        self._experts.expert_maps = {}
        self.hold_requests = hold
        core.enter_phase(Phase.FENCING)
        epoch = core.ranks.next_epoch()
        core.publish()
        for record in core.ranks.members:
            deadline = max(core.now, self.loading_until.get(record.rank, core.now)) + self.fence_timeout_s
            core.deadlines.arm(Deadline.FENCE, previous.get(record.rank, deadline), record.rank)
            core.emit(p.Fence(record.rank, epoch))
        if not core.ranks.members:
            self._regroup()

    def extend_timeouts(self, grace_s: float) -> None:
        """Exclude no rank for `grace_s` after a standstill, since a driver or a broken link may be blocking them all.

        Once one rank stops, the others should be able to as well, and get the normal timeout from then on.
        """
        core = self._core
        if core.phase is Phase.FENCING and self.recovery is not None:
            self.recovery.grace_until = core.now + grace_s
            core.deadlines.arm(Deadline.FIRST_PARKED, core.now + grace_s + self.fence_timeout_s)

    def on_busy(self, event: p.RankBusy) -> None:
        """Extend a busy rank's fence timeout instead of losing a healthy rank, but only once until the next regroup."""
        core, due = self._core, self._core.deadlines.get(Deadline.FENCE, event.rank)
        if due is not None and event.incarnation not in self._busy_extended:
            self._busy_extended.add(event.incarnation)
            core.deadlines.arm(Deadline.FENCE, due + event.seconds, event.rank)

    def on_fence_timeout(self, ranks: tuple[int, ...]) -> None:
        """Exclude the ranks that have not stopped.

        One failing GPU can block the driver for all ranks, and excluding indispensable ones helps no client. Those
        therefore get as much extra time as a restart would take.
        """
        core = self._core
        if Deadline.FIRST_PARKED in core.deadlines:
            return self._rearm_fence(ranks, core.now + FENCE_RECHECK_S)
        since = core.now if self._fence_extended_at is None else self._fence_extended_at
        until = since + min(self._capacity.last_start_s, core.policy.max_fence_extension_s)
        if core.now < until and core.has_enough_members and not core.can_spare(len(ranks)):
            if self._fence_extended_at is None:
                core.record_event("fence_prolonged", epoch=core.epoch, ranks=ranks, seconds=round(until - since, 1))
            self._fence_extended_at = since
            return self._rearm_fence(ranks, min(until, core.now + FENCE_RECHECK_S))
        reason = f"did not respond to the fence within {self.fence_timeout_s + core.now - since:.3g} s"
        for rank in ranks:
            core.charge_absent(rank, self.fence_timeout_s, reason)
        self.exclude_ranks(dict.fromkeys(ranks, reason), kill=True)

    def on_host_awaited(self) -> None:
        core = self._core
        due = core.now + self.fence_timeout_s
        self._rearm_fence([rank for rank, at in core.deadlines.by_rank(Deadline.FENCE).items() if at < due], due)

    def _rearm_fence(self, ranks: Iterable[int], at: float) -> None:
        for rank in ranks:
            self._core.deadlines.arm(Deadline.FENCE, at, rank)

    def on_fenced(self, event: p.RankFenced) -> None:
        deadlines = self._core.deadlines
        if self._core.phase is not Phase.FENCING or self._core.ranks[event.rank].state not in MEMBER_STATES:
            return
        if error := self._experts.check_expert_map(event.expert_map):
            return self.exclude_ranks({event.rank: error}, kill=True)
        self._experts.expert_maps[event.rank] = event.expert_map
        self.loading_until.pop(event.rank, None)
        deadlines.disarm(Deadline.FENCE, event.rank)
        if Deadline.FIRST_PARKED in deadlines:
            deadlines.disarm(Deadline.FIRST_PARKED)
            due = self._core.now + self.fence_timeout_s
            self._rearm_fence((rank for rank, at in deadlines.by_rank(Deadline.FENCE).items() if at < due), due)
        self.regroup_if_ready()

    # Regroup

    @property
    def regroup_timeout_s(self) -> float:
        return self._core.policy.next_regroup_timeout(self.last_connect_s)

    def regroup_if_ready(self) -> None:
        """End the fence phase if all members have stopped, and any backoff after a failed regroup has expired."""
        deadlines = self._core.deadlines
        have_stopped = self._core.phase is Phase.FENCING and Deadline.FENCE not in deadlines
        if have_stopped and self.may_regroup() and Deadline.REGROUP_RETRY not in deadlines:
            self._regroup()

    def _regroup(self) -> None:
        """Plan the repair from the reported expert maps and send it to the members, or become unavailable."""
        core = self._core
        self._busy_extended.clear()
        self._fence_extended_at = None
        self._record_phase_time()
        members = tuple(record.rank for record in core.ranks.members)
        if not core.policy.can_hold_experts(len(members)):
            slots = len(members) * core.policy.slots
            return self._enter_unavailable(NotEnoughSlots(core.policy.experts, slots, len(members)))
        nodes = {rank: self._capacity.gpus.rank_node(rank) for rank in members}
        plan = repair(self._experts.reported_placement(members), members, self._experts.host_copies, nodes)
        plan = reload_slots(plan, self._experts.damaged, self._experts.host_copies, nodes)
        core.enter_phase(Phase.REGROUPING)
        self._experts.placement, self._experts.nodes = plan.placement, nodes
        self._regroup_seconds = {}
        core.record_event("regrouping", epoch=core.epoch, members=members, loads=len(plan.loads))
        node_names = sorted(set(nodes.values()))
        node_ids = tuple(node_names.index(nodes[rank]) for rank in members) if len(node_names) > 1 else ()
        loads: dict[int, list[SlotLoad]] = {rank: [] for rank in members}
        for load in plan.loads:
            loads[load.rank].append(load)
        load_s = {rank: core.policy.expert_load_timeout(len(loads[rank])) for rank in members if loads[rank]}
        self.loading_until = {rank: core.now + seconds for rank, seconds in load_s.items()}
        self._load_timeout_s = max(load_s.values(), default=0.0)
        loads_done_at = core.now + self._load_timeout_s  # all members wait for the slowest one
        for rank in load_s if core.policy.integrity_checks else ():
            core.steps.doubt(core.ranks[rank].identity, core.epoch - 1)
        tokens, caches = self._experts.expert_load, (core.cache_generation, core.steps.doubted)
        for rank in members:
            core.deadlines.arm(Deadline.REGROUP, loads_done_at + self.regroup_timeout_s, rank)
            own_loads = tuple(loads[rank])
            core.emit(p.Regroup(rank, core.epoch, members, plan.placement, own_loads, node_ids, tokens, *caches))

    def on_regroup_timeout(self) -> str:
        """Lengthen the next regroup's timeout, and return the error message for this one."""
        self.last_connect_s = self.regroup_timeout_s
        return f"timed out after {self.last_connect_s:.3g} s"

    def on_progress(self, record: RankRecord) -> None:
        """Extend the timeouts while experts load. Ranks share their storage, so one rank's progress counts for all."""
        if record.state not in MEMBER_STATES or record.rank not in self.loading_until:
            return
        deadlines, until = self._core.deadlines, self._core.now + self._load_timeout_s
        self.loading_until = dict.fromkeys(self.loading_until, until)
        for rank, at in deadlines.by_rank(Deadline.REGROUP).items():
            deadlines.arm(Deadline.REGROUP, max(at, until + self.regroup_timeout_s), rank)
        for rank, at in deadlines.by_rank(Deadline.FENCE).items():
            if rank in self.loading_until:
                deadlines.arm(Deadline.FENCE, max(at, until + self.fence_timeout_s), rank)

    def on_regrouped(self, event: p.RankRegrouped) -> None:
        deadlines = self._core.deadlines
        if self._core.phase is not Phase.REGROUPING:
            return
        self._regroup_seconds[event.rank] = event.seconds
        self._experts.damaged.pop(event.rank, None)
        self.loading_until.pop(event.rank, None)
        self._experts.forget_copies(self._capacity.gpus.rank_node(event.rank), event.unusable)
        deadlines.disarm(Deadline.REGROUP, event.rank)
        if Deadline.REGROUP not in deadlines:
            self._resume()

    # Resume

    def _resume(self) -> None:
        core = self._core
        assert self.recovery is not None
        self.last_connect_s = self.recovery.end_regroup_phase(self._regroup_seconds.values(), core.now)
        for record in core.ranks.members:
            is_cleared = record.state is RankState.SUSPECT and not self._suspects.reason_for(record.identity)
            if record.state is RankState.JOINING or is_cleared:
                core.ranks.transition(record.rank, RankState.ACTIVE, core.now)
            self._capacity.on_served(record.rank)
            core.steps.on_resumed(record.identity, core.epoch)
        self._suspects.update_rank_states()
        core.enter_phase(Phase.RESUMING)
        self.hold_requests = True
        self._respread.request_respread()
        core.publish()  # before any rank steps, so that the front end accepts the new epoch's output
        for record in core.ranks.members:
            core.emit(p.Resume(record.rank, core.epoch))
        # Without a front end there are no requests to wait for. The recovery then finishes on the next tick, so that
        # each batch of actions concerns a single epoch.
        core.arm(Deadline.FRONTEND_SYNC, core.policy.sync_timeout_s if self._frontend.is_ready else 0.0)

    def on_frontend_synced(self, event: p.FrontendSynced) -> None:
        if event.epoch != self._core.epoch:
            return
        self.fault_streak.on_frontend_synced(event.kept + event.replayed + event.restarted, event.delivered)
        if self._core.phase is Phase.RESUMING and self.recovery is not None:
            self.recovery.backdate(self._core.now - event.paused_s)
            self.finish_recovery(p.RequestCounts(event.kept, event.replayed, event.restarted, event.lost))

    def finish_recovery(self, requests: p.RequestCounts | None) -> None:
        """Report the recovery and return to serving. The daemon's first recovery is reported as its start."""
        core = self._core
        assert self.recovery is not None
        self._record_phase_time()
        report = self.recovery.report(core.epoch, not (self.reports or self._has_served), requests, core.now)
        self.recovery = None
        core.enter_phase(Phase.SERVING)
        core.deadlines.disarm(Deadline.FRONTEND_SYNC)
        self.last_report = self.reports[report.kind] = report
        core.emit(p.RecoveryDone(report))
        self._frontend.arm_start_timeout()

    def _enter_unavailable(self, error: NotEnoughSlots) -> None:
        """Leave the remaining ranks stopped, with their experts, until more ranks arrive."""
        core = self._core
        if core.phase is not Phase.UNAVAILABLE:
            core.enter_phase(Phase.UNAVAILABLE)
            core.arm(Deadline.HOLD, core.policy.hold_timeout_s)
        # A failed join no longer pauses anything, so the long join backoff does not apply.
        core.deadlines.shorten(Deadline.RANK_RESTART, core.now + core.policy.max_start_backoff_s)
        core.status_reason = str(error)
        core.record_event("unavailable", epoch=core.epoch, reason=core.status_reason)
        core.publish()

    def on_hold_timeout(self) -> None:
        self.hold_requests = False
        self._core.record_event("hold_over", reason=self._core.status_reason)
        self._core.publish()

    def _record_phase_time(self) -> None:
        if self.recovery is not None and self._core.phase in PHASE_TIMERS:
            self.recovery.end_phase(PHASE_TIMERS[self._core.phase], self._core.now)


def _summarize_failures(reasons: Mapping[int, str]) -> str:
    """Join the reasons into one message, grouping the ranks that have the same one."""
    ranks_by_reason: dict[str, list[str]] = {}
    for rank, reason in reasons.items():
        ranks_by_reason.setdefault(reason, []).append(str(rank))
    return "; ".join(
        f"rank {ranks[0]} {reason}" if len(ranks) == 1 else f"each of ranks {', '.join(ranks)} {reason}"
        for reason, ranks in ranks_by_reason.items()
    )
