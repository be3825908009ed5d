"""The one path of start-up and recovery: fence, regroup, resume. Pure.

    members parked -> plan -> Regroup all -> all regrouped -> Resume all, publish -> the front end is in step

Start-up comes to it with ranks that are parked because they have just been built; a recovery opens a new epoch and
fences every member first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import Capacity
from elastic_daemon.controller.core import Core
from elastic_daemon.controller.deadlines import Wait
from elastic_daemon.controller.experts import Experts
from elastic_daemon.controller.frontend import Frontend
from elastic_daemon.controller.membership import MEMBERS, Rank, RankState
from elastic_daemon.controller.phases import TIMERS, Phase
from elastic_daemon.controller.recovery import FaultRun, Recovery
from elastic_daemon.controller.spreading import Spreading
from elastic_daemon.controller.stopping import EXIT_START, Stopping
from elastic_daemon.controller.suspects import Suspects
from elastic_daemon.placement import NotEnoughSlots, repair

OF_THE_EPOCH = (
    Wait.QUIESCE,
    Wait.FENCE,
    Wait.FIRST_PARKED,
    Wait.REGROUP,
    Wait.RETRY,
    Wait.SYNC,
    Wait.GRACE,
    Wait.HOLD,
    Wait.SPREAD_START,
    Wait.SPREAD,
    Wait.STORE,
    Wait.STORE_AGAIN,
    Wait.RECONSIDER,
)

RECOUNT_S = 0.5
"""How often it is asked anew whether ranks that are late to park are needed."""


class Group:
    def __init__(
        self,
        core: Core,
        stopping: Stopping,
        frontend: Frontend,
        experts: Experts,
        suspects: Suspects,
        capacity: Capacity,
        spreading: Spreading,
    ) -> None:
        self._core = core
        self._stopping = stopping
        self._frontend = frontend
        self._experts = experts
        self._suspects = suspects
        self._capacity = capacity
        self._spreading = spreading
        self._regrouped: dict[int, Mapping[str, float]] = {}  # members that have, in this epoch, and how fast
        self.loading: dict[int, float] = {}  # until when members may load experts, and not hear of a fence
        self._load_s = core.policy.load_silence_s  # how long that is after a word of progress
        self._awaited_since: float | None = None  # when ranks that are needed were first late to park
        self.connect_s = 0.0  # what the last group took to connect, at least
        self._busy: set[int] = set()  # incarnations that have got more time to park
        self.recovery: Recovery | None = None  # the one under way, start-up's first regroup included
        self.reports: dict[p.RecoveryKind, p.RecoveryReport] = {}  # of each kind the last
        self.last_report: p.RecoveryReport | None = None
        self.fault_run = FaultRun(core.policy.max_vain_faults)
        self.holds = True  # whether requests are held while nothing is served
        self._has_served = False  # under an earlier controller

    # Ranks come.

    def on_ready(self, event: p.RankReady, row: Rank) -> None:
        if row.state is not RankState.STARTING:
            return  # said twice
        self._experts.learn_layers(event.layers)
        if error := self._experts.error(event.column):
            return self.lose({row.rank: error}, kill=True)
        self._experts.layouts[row.rank] = event.layout
        if self._core.phase is not Phase.STARTING:  # else it is not known yet what most have
            others = [other.rank for other in self._core.ranks.where(*MEMBERS, RankState.STANDBY)]
            if unlike := self._experts.laid_out_otherwise([*others, row.rank]):
                return self.lose(unlike, kill=True, doubtful=False)
        self._experts.columns[row.rank] = event.column
        self._capacity.on_standby(row, event.gpu)

    def open(self) -> None:
        """The first group: of all ranks, or of enough when the others cannot come or take too long."""
        core, capacity = self._core, self._capacity
        standby = core.ranks.where(RankState.STANDBY)
        pending = any(map(capacity.is_awaited, capacity.wanted))
        overdue = Wait.START not in core.deadlines
        if core.holds_all(len(standby)) and (overdue or not pending):
            if unlike := self._experts.laid_out_otherwise([row.rank for row in standby]):
                self.lose(unlike, kill=True, doubtful=False)
                return self.open()
            core.deadlines.disarm(Wait.START)
            if not capacity.may_restore:  # from here on it takes an order
                core.deadlines.clear(Wait.RANK_RESTART)
            core.ranks.next_epoch()
            self.begin_recovery("start")
            for row in standby:
                core.ranks.move(row.rank, RankState.JOINING, core.now)
            return self._regroup()
        # A GPU may yet come in place of one that is not there, not in place of ranks that fail.
        if not pending and (overdue or not capacity.no_gpu or any(map(capacity.gpus.is_barred, capacity.no_gpu))):
            missing = sorted(capacity.wanted - {row.rank for row in standby})
            self._stopping.exit(EXIT_START, _told_once({rank: capacity.trouble(rank) for rank in missing}))

    def enlist(self) -> None:
        """Let the ranks on standby in: the group regroups with them, in a new epoch."""
        ranks = self._core.ranks
        standby = ranks.where(RankState.STANDBY)
        cause = f"rank {', '.join(str(row.rank) for row in standby)} joins"
        self.begin_recovery(cause).join((row.identity for row in standby), cause)
        for row in standby:
            ranks.move(row.rank, RankState.JOINING, self._core.now)
        self.new_epoch()

    def take_over(
        self, gone: Mapping[int, str], newcomers: Collection[int], loading: Iterable[int], has_served: bool
    ) -> None:
        """An earlier controller has built a group. Whoever is ready regroups in a new epoch, without those `gone`.

        `newcomers` still go first if that fails. Who was `loading` may have got on until now, and nobody has heard it.
        """
        core = self._core
        self._has_served = has_served
        self.loading = dict.fromkeys(loading, core.now + self._load_s)
        core.enter(Phase.FENCING)
        for row in core.ranks.where(RankState.STANDBY):
            core.ranks.move(row.rank, RankState.JOINING, core.now)
            if row.rank not in newcomers:
                core.ranks.move(row.rank, RankState.ACTIVE, core.now)
        epoch, cause = core.epoch, "the supervisor was started again"
        self.begin_recovery(cause).join((row.identity for row in core.ranks.where(RankState.JOINING)), cause)
        self.lose(gone)
        if core.epoch == epoch:  # no member is lost
            self.new_epoch()

    # Ranks are lost.

    def lose(
        self,
        reasons: Mapping[int, str],
        *,
        kill: bool = False,
        evidence_at: float | None = None,
        for_good: bool = False,
        by_device: bool = False,
        in_regroup: bool = False,
        doubtful: bool = True,
    ) -> None:
        """Exclude ranks that are dead, or (`kill`) given up. Nothing waits for them any more.

        `for_good`: they are not started again where they were, since the cause stays. `by_device`: it speaks against
        their GPUs. `in_regroup`: no group could be built with them, which any member or the network may have caused.
        `doubtful`: what those to be killed are doing is worth a look.
        """
        core = self._core
        lost_members = []
        had_served = {row.rank for row in core.group}
        for rank, reason in reasons.items():
            if core.ranks[rank].state in MEMBERS:
                lost_members.append(core.ranks[rank].identity)
            row = core.ranks.move(rank, RankState.EXCLUDED, core.now, reason)
            self._capacity.on_lost(row)
            self._experts.columns.pop(rank, None)
            core.record("rank_excluded", rank=rank, incarnation=row.incarnation, reason=reason)
            if kill:
                core.emit(p.KillRank(rank, row.incarnation, reason, doubtful))
            self._capacity.plan_return(
                row, had_served=rank in had_served, for_good=for_good, by_device=by_device, in_regroup=in_regroup
            )
        if core.phase is Phase.PARTING:
            core.publish()
        elif core.phase is Phase.STOPPING and lost_members and not core.holds_all(len(core.ranks.members)):
            self._stopping.part("a rank was lost while draining")
        elif lost_members:
            cause = "; ".join(f"rank {rank}: {reason}" for rank, reason in reasons.items())
            self.fault_run.lost_member()
            self.begin_recovery(cause, evidence_at).lose(lost_members, cause)
            if core.phase is Phase.UNAVAILABLE:
                core.ranks.next_epoch()
                self._regroup()  # says how few are left now; the survivors stay parked
            else:
                self.new_epoch()

    # The group changes.

    def begin_recovery(self, cause: str, evidence_at: float | None = None) -> Recovery:
        """The recovery under way; a new one if there is none. `evidence_at`: when its cause was first seen."""
        if self.recovery is None:
            now, fault = self._core.now, self._suspects.fault
            seen = (now, evidence_at, fault.at if fault else None)
            self.recovery = Recovery(cause, min(at for at in seen if at is not None), now)
            self._core.record("recovery_started", cause=cause)
        return self.recovery

    def quiesce(self) -> None:
        """Have all members stop together between two steps, for a change that can wait that long: no step is voided."""
        core = self._core
        core.enter(Phase.QUIESCING)
        for row in core.ranks.members:
            core.deadlines.arm(Wait.QUIESCE, core.now + core.policy.quiesce_patience_s, row.rank)
            core.emit(p.Quiesce(row.rank, core.epoch))

    @property
    def fence_timeout_s(self) -> float:
        policy = self._core.policy
        return policy.fence_timeout_s + policy.fence_layer_s * (self._experts.layers or 0)

    @property
    def regroup_timeout_s(self) -> float:
        return self._core.policy.regroup_patience(self.connect_s)

    def on_regroup_overdue(self) -> str:
        """Returns what to tell of it."""
        self.connect_s = self.regroup_timeout_s
        return f"not done within {self.connect_s:.3g} s"

    def new_epoch(self, hold: bool = True) -> None:
        """Void the current epoch and fence every member in the next. The world stops here.

        `hold`: whether requests wait for it, or are ended.
        """
        core = self._core
        if core.phase is Phase.STOPPING:
            self._stopping.interrupt()
        self._lap()
        promised = core.deadlines.of(Wait.FENCE)  # a rank that ignored the last fence keeps its old deadline
        core.deadlines.clear(*OF_THE_EPOCH)
        self._suspects.fault = None
        self._spreading.stop()
        self._experts.columns = {}
        self.holds = hold
        core.enter(Phase.FENCING)
        epoch = core.ranks.next_epoch()
        core.publish()
        for row in core.ranks.members:
            parks = max(core.now, self.loading.get(row.rank, core.now)) + self.fence_timeout_s
            at = promised.get(row.rank, parks)
            core.deadlines.arm(Wait.FENCE, at, row.rank)
            core.emit(p.Fence(row.rank, epoch))
        if not core.ranks.members:
            self._regroup()

    def be_patient(self, patience_s: float) -> None:
        """After a standstill. A driver may hold up all ranks for a while, or a link between them be down. One rank that
        parks shows that the others could, and their time begins then."""
        core = self._core
        if core.phase is Phase.FENCING and self.recovery is not None:
            self.recovery.patient_until = core.now + patience_s
            core.deadlines.arm(Wait.FIRST_PARKED, core.now + patience_s + self.fence_timeout_s)

    def on_busy(self, event: p.RankBusy) -> None:
        """To give up a healthy rank would make two losses of one. It gets its time once, however many fences come."""
        core, due = self._core, self._core.deadlines.of(Wait.FENCE).get(event.rank)
        if due is not None and event.incarnation not in self._busy:
            self._busy.add(event.incarnation)
            core.deadlines.arm(Wait.FENCE, due + event.seconds, event.rank)

    def on_fence_overdue(self, ranks: tuple[int, ...]) -> None:
        """To give up ranks that the others cannot serve without frees no client. One GPU that fails may hold up the
        driver for all: they get as long again as it would take to start them anew."""
        core, members = self._core, len(self._core.ranks.members)
        if Wait.FIRST_PARKED in core.deadlines:
            return self._recount(ranks, core.now + RECOUNT_S)
        since = core.now if self._awaited_since is None else self._awaited_since
        until = since + min(self._capacity.start_s, core.policy.needed_s)
        if core.now < until and core.holds_all(members) and not core.holds_all(members - len(ranks)):
            if self._awaited_since is None:
                core.record("fence_prolonged", epoch=core.epoch, ranks=ranks, seconds=round(until - since, 1))
            self._awaited_since = since
            return self._recount(ranks, min(until, core.now + RECOUNT_S))  # if some park, the rest may not be needed
        why = f"not parked {self.fence_timeout_s + core.now - since:.3g} s after it was fenced"
        self.lose(dict.fromkeys(ranks, why), kill=True)

    def _recount(self, ranks: Iterable[int], at: float) -> None:
        for rank in ranks:
            self._core.deadlines.arm(Wait.FENCE, at, rank)

    def on_fenced(self, event: p.RankFenced) -> None:
        deadlines = self._core.deadlines
        if self._core.phase is not Phase.FENCING:
            return
        if error := self._experts.error(event.column):
            return self.lose({event.rank: error}, kill=True)
        self._experts.columns[event.rank] = event.column
        self.loading.pop(event.rank, None)
        deadlines.disarm(Wait.FENCE, event.rank)
        if Wait.FIRST_PARKED in deadlines:
            deadlines.disarm(Wait.FIRST_PARKED)
            due = self._core.now + self.fence_timeout_s
            self._recount((rank for rank, at in deadlines.of(Wait.FENCE).items() if at < due), due)
        self.regroup_if_ready()

    def regroup_if_ready(self) -> None:
        """While fencing: once all members are parked, and the pause after a failed regroup is over."""
        deadlines = self._core.deadlines
        if Wait.FENCE not in deadlines and Wait.RETRY not in deadlines:
            self._regroup()

    def _regroup(self) -> None:
        """All members are parked and have said what they hold: one plan for all, or none that could serve."""
        core = self._core
        self._busy.clear()
        self._awaited_since = None
        self._lap()
        members = tuple(row.rank for row in core.ranks.members)
        if not core.holds_all(len(members)):
            slots = len(members) * core.policy.slots
            return self._unavailable(NotEnoughSlots(core.policy.experts, slots, len(members)))
        plan = repair(self._experts.held_by(members), members, self._experts.host_copies)
        core.enter(Phase.REGROUPING)
        self._experts.placement = plan.placement
        self._regrouped = {}
        core.record("regrouping", epoch=core.epoch, members=members, loads=len(plan.loads))
        hosts = self._capacity.gpus.hosts_of(members) or {}
        names = sorted(set(hosts.values()))
        numbers = tuple(names.index(hosts[rank]) for rank in members) if hosts else ()
        loads = {rank: tuple(load for load in plan.loads if load.rank == rank) for rank in members}
        load_s = {rank: core.policy.load_patience(len(own)) for rank, own in loads.items() if own}
        self.loading = {rank: core.now + seconds for rank, seconds in load_s.items()}
        self._load_s = max(load_s.values(), default=0.0)
        begins = core.now + self._load_s  # all wait for who loads longest
        for rank in members:
            core.deadlines.arm(Wait.REGROUP, begins + self.regroup_timeout_s, rank)
            core.emit(p.Regroup(rank, core.epoch, members, plan.placement, loads[rank], numbers, self._experts.tokens))

    def on_progress(self, row: Rank) -> None:
        """Loads take as long as they take, unless they stand still. What one rank reads holds up the others at the same
        storage, so its progress counts for all."""
        if row.state not in MEMBERS or row.rank not in self.loading:
            return
        deadlines, until = self._core.deadlines, self._core.now + self._load_s
        self.loading = dict.fromkeys(self.loading, until)
        for rank, at in deadlines.of(Wait.REGROUP).items():
            deadlines.arm(Wait.REGROUP, max(at, until + self.regroup_timeout_s), rank)
        for rank, at in deadlines.of(Wait.FENCE).items():
            if rank in self.loading:
                deadlines.arm(Wait.FENCE, max(at, until + self.fence_timeout_s), rank)

    def on_regrouped(self, event: p.RankRegrouped) -> None:
        deadlines = self._core.deadlines
        if self._core.phase is not Phase.REGROUPING:
            return
        self._regrouped[event.rank] = event.seconds
        self.loading.pop(event.rank, None)
        self._experts.host_copies.difference_update(event.unusable)
        deadlines.disarm(Wait.REGROUP, event.rank)
        if Wait.REGROUP not in deadlines:
            self._resume()

    def _resume(self) -> None:
        core, doubts = self._core, self._suspects.doubts
        assert self.recovery is not None
        self.connect_s = self.recovery.regrouped(self._regrouped.values(), core.now)
        for row in core.ranks.members:
            if row.state is RankState.JOINING or (row.state is RankState.SUSPECT and not doubts.of(row.identity)):
                core.ranks.move(row.rank, RankState.ACTIVE, core.now)
            self._capacity.on_served(row.rank)
        self._suspects.show()
        core.enter(Phase.RESUMING)
        self.holds = True
        self._spreading.fall_due()
        core.publish()  # before any rank steps, so that the front end knows the epoch its output belongs to
        for row in core.ranks.members:
            core.emit(p.Resume(row.rank, core.epoch))
        # No front end, no requests: over at once, though not in this step, which is about this epoch alone.
        patience_s = core.policy.sync_timeout_s if self._frontend.is_ready else 0.0
        core.deadlines.arm(Wait.SYNC, core.now + patience_s)

    def finish(self, requests: p.RequestCounts | None) -> None:
        """The recovery is over; a start that has never served counts as its first."""
        core = self._core
        assert self.recovery is not None
        self._lap()
        report = self.recovery.report(core.epoch, not (self.reports or self._has_served), requests, core.now)
        self.recovery = None
        core.enter(Phase.SERVING)
        core.deadlines.disarm(Wait.SYNC)
        self.last_report = self.reports[report.kind] = report
        core.emit(p.RecoveryDone(report))
        self._frontend.watch()

    def _unavailable(self, why: NotEnoughSlots) -> None:
        """Ranks stay parked, and hold what they hold."""
        core = self._core
        if core.phase is not Phase.UNAVAILABLE:
            core.enter(Phase.UNAVAILABLE)
            core.deadlines.arm(Wait.HOLD, core.now + core.policy.hold_timeout_s)
        core.deadlines.hasten(Wait.RANK_RESTART, core.now + core.policy.max_patience_s)  # a try stops nobody now
        core.trouble = str(why)
        core.record("unavailable", epoch=core.epoch, reason=core.trouble)
        core.publish()

    def on_hold_over(self) -> None:
        self.holds = False
        self._core.record("hold_over", reason=self._core.trouble)
        self._core.publish()

    def _lap(self) -> None:
        """The phase of the recovery under way, if any, ends here."""
        if self.recovery is not None and self._core.phase in TIMERS:
            self.recovery.lap(TIMERS[self._core.phase], self._core.now)


def _told_once(troubles: Mapping[int, str]) -> str:
    """Of ranks, which mostly have the same one."""
    ranks: dict[str, list[str]] = {}
    for rank, trouble in troubles.items():
        ranks.setdefault(trouble, []).append(str(rank))
    return "; ".join(
        f"rank {those[0]} {trouble}" if len(those) == 1 else f"each of ranks {', '.join(those)} {trouble}"
        for trouble, those in ranks.items()
    )
