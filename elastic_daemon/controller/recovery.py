"""The one path of start-up and recovery: fence, regroup, resume. Pure.

    members parked -> plan -> Regroup all -> all regrouped -> Resume all, publish -> the front end is in step

Start-up comes to it with ranks that are parked because they have just been built; a recovery opens a new epoch and
fences every member first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts import ExpertTracker
from elastic_daemon.controller.frontend import FrontendLifecycle
from elastic_daemon.controller.membership import MEMBER_STATES, RankRecord, RankState
from elastic_daemon.controller.recovery_record import FaultStreak, Recovery
from elastic_daemon.controller.respread import RespreadManager
from elastic_daemon.controller.shutdown import EXIT_START_FAILED, Shutdown
from elastic_daemon.controller.state import PHASE_TIMERS, ControllerState, Phase
from elastic_daemon.controller.verdicts import SuspectTracker
from elastic_daemon.placement import NotEnoughSlots, repair

EPOCH_DEADLINES = (
    Deadline.QUIESCE,
    Deadline.FENCE,
    Deadline.FIRST_PARKED,
    Deadline.REGROUP,
    Deadline.REGROUP_RETRY,
    Deadline.FRONTEND_SYNC,
    Deadline.FAULT_GRACE,
    Deadline.HOLD,
    Deadline.RESPREAD_START,
    Deadline.RESPREAD,
    Deadline.HOST_COPY,
    Deadline.HOST_COPY_RETRY,
    Deadline.VERDICT_RETRY,
)

FENCE_RECHECK_S = 0.5
"""How often it is asked anew whether ranks that are late to park are needed."""


class RecoveryCoordinator:
    def __init__(
        self,
        core: ControllerState,
        shutdown: Shutdown,
        frontend: FrontendLifecycle,
        experts: ExpertTracker,
        suspects: SuspectTracker,
        capacity: CapacityManager,
        respread: RespreadManager,
    ) -> None:
        self._core = core
        self._shutdown = shutdown
        self._frontend = frontend
        self._experts = experts
        self._suspects = suspects
        self._capacity = capacity
        self._respread = respread
        self._regrouped: dict[int, Mapping[str, float]] = {}  # members that have, in this epoch, and how fast
        self.loading_until: dict[int, float] = {}  # until when members may load experts, and not hear of a fence
        self._load_timeout_s = core.policy.load_stall_timeout_s  # how long that is after a word of progress
        self._fence_extended_at: float | None = None  # when ranks that are needed were first late to park
        self.last_connect_s = 0.0  # what the last group took to connect, at least
        self._busy_extended: set[int] = set()  # incarnations that have got more time to park
        self.recovery: Recovery | None = None  # the one under way, start-up's first regroup included
        self.reports: dict[p.RecoveryKind, p.RecoveryReport] = {}  # of each kind the last
        self.last_report: p.RecoveryReport | None = None
        self.fault_streak = FaultStreak(core.policy.max_fault_streak)
        self.hold_requests = True  # whether requests are held while nothing is served
        self._has_served = False  # under an earlier controller

    # Ranks come.

    def on_ready(self, event: p.RankReady, row: RankRecord) -> None:
        if row.state is not RankState.STARTING:
            return  # said twice
        self._experts.init_layers(event.layers)
        if error := self._experts.check_expert_map(event.column):
            return self.exclude_ranks({row.rank: error}, kill=True)
        self._experts.layouts[row.rank] = event.layout
        if self._core.phase is not Phase.STARTING:  # else it is not known yet what most have
            others = [other.rank for other in self._core.ranks.in_states(*MEMBER_STATES, RankState.STANDBY)]
            if unlike := self._experts.find_layout_mismatches([*others, row.rank]):
                return self.exclude_ranks(unlike, kill=True, dump_stacks=False)
        self._experts.expert_maps[row.rank] = event.column
        self._capacity.on_standby(row, event.gpu)

    def form_initial_group(self) -> None:
        """The first group: of all ranks, or of enough when the others cannot come or take too long."""
        core, capacity = self._core, self._capacity
        standby = core.ranks.in_states(RankState.STANDBY)
        pending = any(map(capacity.is_pending, capacity.wanted))
        overdue = Deadline.START not in core.deadlines
        if core.can_hold_experts(len(standby)) and (overdue or not pending):
            if unlike := self._experts.find_layout_mismatches([row.rank for row in standby]):
                self.exclude_ranks(unlike, kill=True, dump_stacks=False)
                return self.form_initial_group()
            core.deadlines.disarm(Deadline.START)
            if not capacity.may_restore:  # from here on it takes an order
                core.deadlines.clear(Deadline.RANK_RESTART)
            core.ranks.next_epoch()
            self.begin_recovery("start")
            for row in standby:
                core.ranks.transition(row.rank, RankState.JOINING, core.now)
            return self._regroup()
        # A GPU may yet come in place of one that is not there, not in place of ranks that fail.
        if not pending and (
            overdue or not capacity.waiting_for_gpu or any(map(capacity.gpus.has_barred_gpu, capacity.waiting_for_gpu))
        ):
            missing = sorted(capacity.wanted - {row.rank for row in standby})
            self._shutdown.exit(
                EXIT_START_FAILED, _summarize_failures({rank: capacity.start_failure_reason(rank) for rank in missing})
            )

    def admit_standby_ranks(self) -> None:
        """Let the ranks on standby in: the group regroups with them, in a new epoch."""
        ranks = self._core.ranks
        standby = ranks.in_states(RankState.STANDBY)
        cause = f"rank {', '.join(str(row.rank) for row in standby)} joins"
        self.begin_recovery(cause).add_joining((row.identity for row in standby), cause)
        for row in standby:
            ranks.transition(row.rank, RankState.JOINING, self._core.now)
        self.fence_new_epoch()

    def restore(
        self, dead: Mapping[int, str], joining: Collection[int], loading: Iterable[int], has_served: bool
    ) -> None:
        """An earlier controller has built a group. Whoever is ready regroups in a new epoch, without those `gone`.

        `newcomers` still go first if that fails. Who was `loading` may have got on until now, and nobody has heard it.
        """
        core = self._core
        self._has_served = has_served
        self.loading_until = dict.fromkeys(loading, core.now + self._load_timeout_s)
        core.enter_phase(Phase.FENCING)
        for row in core.ranks.in_states(RankState.STANDBY):
            core.ranks.transition(row.rank, RankState.JOINING, core.now)
            if row.rank not in joining:
                core.ranks.transition(row.rank, RankState.ACTIVE, core.now)
        epoch, cause = core.epoch, "the supervisor was started again"
        self.begin_recovery(cause).add_joining((row.identity for row in core.ranks.in_states(RankState.JOINING)), cause)
        self.exclude_ranks(dead)
        if core.epoch == epoch:  # no member is lost
            self.fence_new_epoch()

    # Ranks are lost.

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
    ) -> None:
        """Exclude ranks that are dead, or (`kill`) given up. Nothing waits for them any more.

        `permanent`: they are not started again where they were, since the cause stays. `device_error`: it speaks
        against their GPUs. `in_regroup`: no group could be built with them, which any member or the network may have
        caused. `doubtful`: what those to be killed are doing is worth a look.
        """
        core = self._core
        lost_members = []
        had_served = {row.rank for row in core.serving_ranks}
        for rank, reason in reasons.items():
            if core.ranks[rank].state in MEMBER_STATES:
                lost_members.append(core.ranks[rank].identity)
            row = core.ranks.transition(rank, RankState.EXCLUDED, core.now, reason)
            self._capacity.on_lost(row)
            self._experts.expert_maps.pop(rank, None)
            core.record_event("rank_excluded", rank=rank, incarnation=row.incarnation, reason=reason)
            if kill:
                core.emit(p.KillRank(rank, row.incarnation, reason, dump_stacks))
            self._capacity.schedule_restart(
                row,
                had_served=rank in had_served,
                permanent=permanent,
                device_error=device_error,
                in_regroup=in_regroup,
            )
        if core.phase is Phase.ABORTING:
            core.publish()
        elif core.phase is Phase.STOPPING and lost_members and not core.can_hold_experts(len(core.ranks.members)):
            self._shutdown.abort_requests("a rank was lost while draining")
        elif lost_members:
            cause = "; ".join(f"rank {rank}: {reason}" for rank, reason in reasons.items())
            self.fault_streak.reset()
            self.begin_recovery(cause, detected_at).add_lost(lost_members, cause)
            if core.phase is Phase.UNAVAILABLE:
                core.ranks.next_epoch()
                self._regroup()  # says how few are left now; the survivors stay parked
            else:
                self.fence_new_epoch()

    # The group changes.

    def begin_recovery(self, cause: str, detected_at: float | None = None) -> Recovery:
        """The recovery under way; a new one if there is none. `detected_at`: when its cause was first seen."""
        if self.recovery is None:
            now, fault = self._core.now, self._suspects.fault
            seen = (now, detected_at, fault.at if fault else None)
            self.recovery = Recovery(cause, min(at for at in seen if at is not None), now)
            self._core.record_event("recovery_started", cause=cause)
        return self.recovery

    def quiesce(self) -> None:
        """Have all members stop together between two steps, for a change that can wait that long: no step is voided."""
        core = self._core
        core.enter_phase(Phase.QUIESCING)
        for row in core.ranks.members:
            core.deadlines.arm(Deadline.QUIESCE, core.now + core.policy.quiesce_start_timeout_s, row.rank)
            core.emit(p.Quiesce(row.rank, core.epoch))

    @property
    def fence_timeout_s(self) -> float:
        policy = self._core.policy
        return policy.fence_timeout_s + policy.fence_per_layer_s * (self._experts.layers or 0)

    @property
    def regroup_timeout_s(self) -> float:
        return self._core.policy.next_regroup_timeout(self.last_connect_s)

    def on_regroup_timeout(self) -> str:
        """Returns what to tell of it."""
        self.last_connect_s = self.regroup_timeout_s
        return f"not done within {self.last_connect_s:.3g} s"

    def fence_new_epoch(self, hold: bool = True) -> None:
        """Void the current epoch and fence every member in the next. The world stops here.

        `hold`: whether requests wait for it, or are ended.
        """
        core = self._core
        if core.phase is Phase.STOPPING:
            self._shutdown.defer()
        self._record_phase_time()
        promised = core.deadlines.by_rank(Deadline.FENCE)  # a rank that ignored the last fence keeps its old deadline
        core.deadlines.clear(*EPOCH_DEADLINES)
        self._suspects.fault = None
        self._respread.cancel_move()
        self._experts.expert_maps = {}
        self.hold_requests = hold
        core.enter_phase(Phase.FENCING)
        epoch = core.ranks.next_epoch()
        core.publish()
        for row in core.ranks.members:
            parks = max(core.now, self.loading_until.get(row.rank, core.now)) + self.fence_timeout_s
            at = promised.get(row.rank, parks)
            core.deadlines.arm(Deadline.FENCE, at, row.rank)
            core.emit(p.Fence(row.rank, epoch))
        if not core.ranks.members:
            self._regroup()

    def extend_timeouts(self, grace_s: float) -> None:
        """After a standstill. A driver may hold up all ranks for a while, or a link between them be down. One rank that
        parks shows that the others could, and their time begins then."""
        core = self._core
        if core.phase is Phase.FENCING and self.recovery is not None:
            self.recovery.grace_until = core.now + grace_s
            core.deadlines.arm(Deadline.FIRST_PARKED, core.now + grace_s + self.fence_timeout_s)

    def on_busy(self, event: p.RankBusy) -> None:
        """To give up a healthy rank would make two losses of one. It gets its time once, however many fences come."""
        core, due = self._core, self._core.deadlines.by_rank(Deadline.FENCE).get(event.rank)
        if due is not None and event.incarnation not in self._busy_extended:
            self._busy_extended.add(event.incarnation)
            core.deadlines.arm(Deadline.FENCE, due + event.seconds, event.rank)

    def on_fence_timeout(self, ranks: tuple[int, ...]) -> None:
        """To give up ranks that the others cannot serve without frees no client. One GPU that fails may hold up the
        driver for all: they get as long again as it would take to start them anew."""
        core, members = self._core, len(self._core.ranks.members)
        if Deadline.FIRST_PARKED in core.deadlines:
            return self._rearm_fence(ranks, core.now + FENCE_RECHECK_S)
        since = core.now if self._fence_extended_at is None else self._fence_extended_at
        until = since + min(self._capacity.last_start_s, core.policy.max_fence_extension_s)
        if core.now < until and core.can_hold_experts(members) and not core.can_hold_experts(members - len(ranks)):
            if self._fence_extended_at is None:
                core.record_event("fence_prolonged", epoch=core.epoch, ranks=ranks, seconds=round(until - since, 1))
            self._fence_extended_at = since
            return self._rearm_fence(
                ranks, min(until, core.now + FENCE_RECHECK_S)
            )  # if some park, the rest may not be needed
        why = f"not parked {self.fence_timeout_s + core.now - since:.3g} s after it was fenced"
        self.exclude_ranks(dict.fromkeys(ranks, why), kill=True)

    def _rearm_fence(self, ranks: Iterable[int], at: float) -> None:
        for rank in ranks:
            self._core.deadlines.arm(Deadline.FENCE, at, rank)

    def on_fenced(self, event: p.RankFenced) -> None:
        deadlines = self._core.deadlines
        if self._core.phase is not Phase.FENCING:
            return
        if error := self._experts.check_expert_map(event.column):
            return self.exclude_ranks({event.rank: error}, kill=True)
        self._experts.expert_maps[event.rank] = event.column
        self.loading_until.pop(event.rank, None)
        deadlines.disarm(Deadline.FENCE, event.rank)
        if Deadline.FIRST_PARKED in deadlines:
            deadlines.disarm(Deadline.FIRST_PARKED)
            due = self._core.now + self.fence_timeout_s
            self._rearm_fence((rank for rank, at in deadlines.by_rank(Deadline.FENCE).items() if at < due), due)
        self.regroup_if_ready()

    def regroup_if_ready(self) -> None:
        """While fencing: once all members are parked, and the pause after a failed regroup is over."""
        deadlines = self._core.deadlines
        if Deadline.FENCE not in deadlines and Deadline.REGROUP_RETRY not in deadlines:
            self._regroup()

    def _regroup(self) -> None:
        """All members are parked and have said what they hold: one plan for all, or none that could serve."""
        core = self._core
        self._busy_extended.clear()
        self._fence_extended_at = None
        self._record_phase_time()
        members = tuple(row.rank for row in core.ranks.members)
        if not core.can_hold_experts(len(members)):
            slots = len(members) * core.policy.slots
            return self._enter_unavailable(NotEnoughSlots(core.policy.experts, slots, len(members)))
        plan = repair(self._experts.reported_placement(members), members, self._experts.host_copies)
        core.enter_phase(Phase.REGROUPING)
        self._experts.placement = plan.placement
        self._regrouped = {}
        core.record_event("regrouping", epoch=core.epoch, members=members, loads=len(plan.loads))
        hosts = self._capacity.gpus.nodes_by_rank(members) or {}
        names = sorted(set(hosts.values()))
        numbers = tuple(names.index(hosts[rank]) for rank in members) if hosts else ()
        loads = {rank: tuple(load for load in plan.loads if load.rank == rank) for rank in members}
        load_s = {rank: core.policy.expert_load_timeout(len(own)) for rank, own in loads.items() if own}
        self.loading_until = {rank: core.now + seconds for rank, seconds in load_s.items()}
        self._load_timeout_s = max(load_s.values(), default=0.0)
        begins = core.now + self._load_timeout_s  # all wait for who loads longest
        for rank in members:
            core.deadlines.arm(Deadline.REGROUP, begins + self.regroup_timeout_s, rank)
            core.emit(
                p.Regroup(rank, core.epoch, members, plan.placement, loads[rank], numbers, self._experts.expert_load)
            )

    def on_progress(self, row: RankRecord) -> None:
        """Loads take as long as they take, unless they stand still. What one rank reads holds up the others at the same
        storage, so its progress counts for all."""
        if row.state not in MEMBER_STATES or row.rank not in self.loading_until:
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
        self._regrouped[event.rank] = event.seconds
        self.loading_until.pop(event.rank, None)
        self._experts.host_copies.difference_update(event.unusable)
        deadlines.disarm(Deadline.REGROUP, event.rank)
        if Deadline.REGROUP not in deadlines:
            self._resume()

    def _resume(self) -> None:
        core, doubts = self._core, self._suspects.open_verdicts
        assert self.recovery is not None
        self.last_connect_s = self.recovery.end_regroup_phase(self._regrouped.values(), core.now)
        for row in core.ranks.members:
            if row.state is RankState.JOINING or (
                row.state is RankState.SUSPECT and not doubts.reason_for(row.identity)
            ):
                core.ranks.transition(row.rank, RankState.ACTIVE, core.now)
            self._capacity.on_served(row.rank)
        self._suspects.update_rank_states()
        core.enter_phase(Phase.RESUMING)
        self.hold_requests = True
        self._respread.request_respread()
        core.publish()  # before any rank steps, so that the front end knows the epoch its output belongs to
        for row in core.ranks.members:
            core.emit(p.Resume(row.rank, core.epoch))
        # No front end, no requests: over at once, though not in this step, which is about this epoch alone.
        patience_s = core.policy.sync_timeout_s if self._frontend.is_ready else 0.0
        core.deadlines.arm(Deadline.FRONTEND_SYNC, core.now + patience_s)

    def finish_recovery(self, requests: p.RequestCounts | None) -> None:
        """The recovery is over; a start that has never served counts as its first."""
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

    def _enter_unavailable(self, why: NotEnoughSlots) -> None:
        """Ranks stay parked, and hold what they hold."""
        core = self._core
        if core.phase is not Phase.UNAVAILABLE:
            core.enter_phase(Phase.UNAVAILABLE)
            core.deadlines.arm(Deadline.HOLD, core.now + core.policy.hold_timeout_s)
        core.deadlines.shorten(
            Deadline.RANK_RESTART, core.now + core.policy.max_start_backoff_s
        )  # a try stops nobody now
        core.status_reason = str(why)
        core.record_event("unavailable", epoch=core.epoch, reason=core.status_reason)
        core.publish()

    def on_hold_timeout(self) -> None:
        self.hold_requests = False
        self._core.record_event("hold_over", reason=self._core.status_reason)
        self._core.publish()

    def _record_phase_time(self) -> None:
        """The phase of the recovery under way, if any, ends here."""
        if self.recovery is not None and self._core.phase in PHASE_TIMERS:
            self.recovery.end_phase(PHASE_TIMERS[self._core.phase], self._core.now)


def _summarize_failures(reasons: Mapping[int, str]) -> str:
    """Of ranks, which mostly have the same one."""
    ranks: dict[str, list[str]] = {}
    for rank, trouble in reasons.items():
        ranks.setdefault(trouble, []).append(str(rank))
    return "; ".join(
        f"rank {those[0]} {trouble}" if len(those) == 1 else f"each of ranks {', '.join(those)} {trouble}"
        for trouble, those in ranks.items()
    )
