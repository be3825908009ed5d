"""What must hold after each event, checked against books that the simulated world keeps itself."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from elastic_daemon.placement import Placement, Source
from tests.unit.controller.simulation.poison import Poison

REBOOT = "reboot"
OUTAGE = "the checkpoint cannot be read"
"""Why ranks do not start while something that they need is away."""

SERVING = (Status.OK, Status.DEGRADED)
WAITING = (Phase.STARTING, Phase.FENCING, Phase.REGROUPING, Phase.RESUMING, Phase.STOPPING, Phase.ABORTING)


@dataclass(eq=False)
class Process:
    """One incarnation of a rank."""

    rank: int
    incarnation: int
    column: list[list[int]]
    mode: str = "starting"  # parked, grouping, grouped, stepping, quiet, or faulted: parked unasked
    epoch: int = 0  # the last one it was fenced or regrouped in
    alive: bool = True
    hung_incarnation: bool = False  # answers nothing until it is killed
    loads: tuple[Any, ...] = ()
    requests: set[int] = field(default_factory=set)
    move: p.Respread | None = None  # to be made
    told_to_quiesce: bool = False
    built: bool = False  # and has said so
    gpus: tuple[str, ...] = ()

    @property
    def identity(self) -> tuple[int, int]:
        return self.rank, self.incarnation

    @property
    def gpu(self) -> str | None:
        return next(iter(self.gpus), None)

    @property
    def host(self) -> str:
        return gpu_node(self.gpu or "")

    @property
    def works(self) -> bool:
        return self.alive and not self.hung_incarnation

    @property
    def frozen_column(self) -> p.ExpertMap:
        return tuple(tuple(row) for row in self.column)


class Books:
    """Who is dead, parked or regrouped, by what was really said; never by asking the controller."""

    def __init__(self, policy: Policy, gpus: GpuPool, sloppy: float, poison: Poison) -> None:
        self.now = 0.0
        self.policy = policy
        self.controller = Controller(policy, 0.0, gpus)
        self.orders = 0  # of operators
        self.running: set[str] = set()  # operations
        self.ended: set[str] = set()
        self.target = policy.target  # as the last order that was done wants it
        self.kept_out: set[int] = set()  # ranks that an operator was told are out until they are released
        self.stored: set[tuple[int, int]] = set()  # (layer, expert) in host memory
        self.sloppy = sloppy  # how often an answer goes wrong
        self.poison = poison
        self.processes: dict[int, Process] = {}  # the current one of each rank
        self.epoch = self.last_incarnation = 0
        self.dead: set[p.Identity] = set()  # reported dead, or given up
        self.accused: set[p.Identity] = set()  # to be removed, as the watchdog said
        self.accused_hosts: set[str] = set()
        self.members: dict[int, tuple[p.Identity, ...]] = {}  # by epoch, as regrouped
        self.planned: dict[int, Placement] = {}
        self.fenced: defaultdict[int, set[p.Identity]] = defaultdict(set)  # by epoch: who really said so
        self.end_regroup_phase: defaultdict[int, set[p.Identity]] = defaultdict(set)
        self.ready: set[p.Identity] = set()  # who has said that it is built
        self.built: set[p.Identity] = set()  # the same, to any controller: an echo of that is no lie
        self.served: set[p.Identity] = set()  # who has been told to step
        self.left_out: set[int] = set()  # ranks that are not started again
        self.published: p.MembershipSnapshot | None = None
        self.synced: set[int] = set()  # epochs the front end said it is in step with
        self.recovering = False
        self.recoveries: list[p.RecoveryReport] = []
        self.frontend_exits = 0
        self.frontend_reported = False  # ready, as far as the controller was told
        self.stop_requested = False
        self.clients_told = False  # that the daemon stops: their requests have finished, or are to end with an error
        self.legacy: p.ControllerSnapshot | None = None  # the last one that was kept
        self.unsaid: tuple[p.Action, ...] = ()  # what the last supervisor did not live to do
        self.vouched: set[str] | None = None  # GPUs that this supervisor has heard are fit; None: the first one
        self.exit: p.Exit | None = None

    def succeed(self, legacy: p.ControllerSnapshot, living: set[p.Identity], controller: Controller) -> None:
        """Another controller goes on. It legitimately knows less: of no order under way, nor of a recovery."""
        known = {(one.rank, one.incarnation): one for one in legacy.ranks}
        self.controller = controller
        self.dead |= {q.identity for q in self.processes.values() if q.identity not in living & known.keys()}
        self.ready = {one for one in living & known.keys() if known[one].ready and legacy.epoch}
        self.recovering = False
        self.ended |= self.running
        self.running.clear()
        assert legacy.epoch >= self.epoch, "an epoch would be used again"
        assert legacy.incarnation >= self.last_incarnation, "an incarnation would be used again"
        ended = [action.report for action in self.unsaid if isinstance(action, p.OperationChanged)]
        done = {report.target for report in ended if report.state is p.OperationState.DONE}
        assert len(legacy.wanted) in {self.target, *done}, f"{len(legacy.wanted)} would be wanted"
        self.target, self.unsaid = len(legacy.wanted), ()
        self.vouched = set()

    def process_of(self, identity: p.Identity) -> Process | None:
        process = self.processes.get(identity[0])
        return process if process and process.identity == identity else None

    def lost_members(self, epoch: int | None = None) -> set[p.Identity]:
        """Of the current epoch, or an older one."""
        return self.dead & set(self.members.get(self.epoch if epoch is None else epoch, ()))

    def note(self, event: p.Event, true: bool) -> None:
        """Keep the books; about who has parked and regrouped only by what is true."""
        match event:
            case p.HostLost(ranks):
                self.dead |= set(ranks)
            case p.RankExited(rank, incarnation):
                self.dead.add((rank, incarnation))
            case p.RankFailed(rank, incarnation):
                self.accused.add((rank, incarnation))
            case p.RankReady(rank, incarnation) if true or (rank, incarnation) in self.built:
                self.ready.add((rank, incarnation))
                self.built.add((rank, incarnation))
            case p.RankFenced(rank, incarnation, epoch) if true:
                self.fenced[epoch].add((rank, incarnation))
            case p.RankRegrouped(rank, incarnation, epoch) if true:
                self.end_regroup_phase[epoch].add((rank, incarnation))
            case p.FrontendSynced(epoch):
                self.synced.add(epoch)
            case p.StopRequested():
                self.stop_requested = True
            case p.DrainComplete():
                self.clients_told = True
            case p.GpusSeen(gpus) if self.vouched is not None:
                self.vouched |= {gpu.uuid for gpu in gpus if gpu.fit}
            case p.FrontendReady():
                self.frontend_reported = True
            case p.FrontendExited():
                self.frontend_exits += 1
                self.frontend_reported = False

    def check_action(self, action: p.Action) -> None:
        epoch = self.controller.epoch
        self.check_legacy(action)
        match action:
            case p.Fence() | p.Regroup() | p.Resume():
                identity = self.processes[action.rank].identity
                view = self.published
                assert epoch == 1 or (view and view.epoch == epoch), "the front end is told too late"
                assert identity not in self.dead, f"talks to {identity}, which is excluded"
                assert action.epoch == epoch, f"talks about epoch {action.epoch} in {epoch}"
                if isinstance(action, p.Regroup):
                    self.check_regroup(action)
                elif isinstance(action, p.Resume):
                    missing = set(self.members[epoch]) - self.end_regroup_phase[epoch]
                    assert not missing, f"resumes epoch {epoch} before {missing} regrouped"
                    assert identity in self.members[epoch]
                    self.served.add(identity)
                    assert view and view.epoch == epoch and view.status is self.controller.status
            case p.Publish(view) if view.status in SERVING:
                assert set(view.active) == set(self.members[epoch]), "publishes others than it regrouped"
                assert not set(view.active) & self.dead, "publishes an excluded rank as active"
                assert set(view.active) <= self.end_regroup_phase[epoch], "publishes a rank that has not regrouped"
            case p.Publish(view) if view.left_s == 0 and not view.hold:
                self.clients_told = True
            case p.RecordEvent("rank_left_out", fields):
                assert OUTAGE not in fields["reason"], "a rank is left out for what passes"
                self.left_out.add(fields["rank"])
            case p.RecordEvent("gpu_barred", fields):
                assert OUTAGE not in fields["reason"], "a GPU is blamed for what passes"
            case p.OperationChanged(report):
                self.check_operation(report)
            case p.RecordEvent("recovery_started"):
                assert not self.recovering, "two recoveries at once"
                self.recovering = True
            case p.KillRank() if not self.sloppy and not self.poison.has_acted:
                # Where everybody who can answer does, only the dead, the hung, the accused and who fails to
                # join may be given up.
                process = self.processes[action.rank]
                ordered = self.orders and ("operator" in action.reason or action.reason == "not wanted any more")
                for_host = action.reason == REBOOT and process.host in self.accused_hosts
                accused = process.identity in self.accused or for_host
                excused = ordered or accused or process.identity not in self.served
                assert excused or not process.works, f"gives up a healthy rank: {action}"
            case p.RecoveryDone(report):
                assert report.requests is None or report.epoch in self.synced, "counts requests of another epoch"
                assert self.recovering, "a recovery ends that never began"
                self.recovering = False
                self.recoveries.append(report)
                phases = [seconds for phase, seconds in report.seconds.items() if phase != "total"]
                assert min(phases) >= 0
                assert abs(sum(phases) - report.seconds["total"]) < 1e-6, f"phases do not add up: {report}"
            case p.Exit(code):
                allowed = {0: self.stop_requested, 3: self.epoch == 0, 4: self.frontend_exits > 5}
                assert allowed[code], f"exits for no reason: {action}"
                inherited = self.vouched is not None  # the supervisor before may have died before it told them
                assert code or self.clients_told or inherited or not self.frontend_reported, f"cuts requests: {action}"

    def check_legacy(self, action: p.Action) -> None:
        """The next controller would know of it before it happens."""
        legacy = action.legacy if isinstance(action, p.SaveSnapshot) else self.legacy
        assert legacy is not None, "nothing is left yet"
        match action:
            case p.StartRank():
                assert action.incarnation <= legacy.incarnation, "would be used again"
            case p.KillRank():
                ranks = {(one.rank, one.incarnation) for one in legacy.ranks}
                assert (action.rank, action.incarnation) not in ranks, "would be taken for alive"
            case p.Fence() | p.Regroup():
                assert action.epoch == legacy.epoch, "would be used again"

    def check_operation(self, report: p.OperationReport) -> None:
        name = report.operation
        assert name not in self.ended, f"{name} changes after its end"
        if not report.state.ended:
            self.running.add(name)
            assert self.running == {name}, "two operations at once"
            return
        self.running.discard(name)
        self.ended.add(name)
        if report.state is p.OperationState.DONE and report.kind in (p.OperationKind.DRAIN, p.OperationKind.EXCLUDE):
            self.kept_out.update(report.ranks)
        if report.state is p.OperationState.DONE and report.kind is p.OperationKind.SCALE:
            self.target = report.target
            assert len(self.members[self.epoch]) == report.target, "done, with another number of ranks"
        assert self.running or self.controller.target == self.target, f"{report} leaves {self.controller.target} wanted"

    def check_regroup(self, action: p.Regroup) -> None:
        epoch, placement = action.epoch, action.placement
        processes = [self.processes[rank] for rank in action.members]
        identities = tuple(process.identity for process in processes)
        if self.planned.get(epoch) is not placement:  # once an epoch
            assert epoch not in self.planned, "two plans in one epoch"
            assert not set(identities) & self.dead
            if epoch > 1:
                assert set(identities) <= self.fenced[epoch], "regroups ranks that may still be stepping"
            assert placement.ranks == action.members
            table = placement.physical_to_logical().tolist()
            assert all(set(row) >= set(range(self.policy.experts)) for row in table), "an expert has no place"
            self.members[epoch], self.planned[epoch] = identities, placement
        column = [list(row) for row in self.processes[action.rank].column]
        for load in action.loads:
            assert load.rank == action.rank, "somebody else's load"
            held = {expert for process in processes for expert in process.column[load.layer]}
            assert load.expert not in held, "loads an expert that is in memory"
            assert load.source is not Source.HOST or (load.layer, load.expert) in self.stored, "not in host memory"
            assert column[load.layer][load.slot] == load.evicts
            column[load.layer][load.slot] = load.expert
        assert column == placement.columns[action.rank].tolist(), "placement differs from what the rank holds"

    def check_state(self) -> None:
        controller, policy = self.controller, self.policy
        phase, epoch = controller.phase, controller.epoch
        assert epoch >= self.epoch, "an epoch fell"
        self.epoch = epoch
        assert self.legacy is not None
        known = {(one.rank, one.incarnation) for one in self.legacy.ranks}
        alive = {process.identity for process in self.processes.values()} - self.dead
        assert known == alive or self.exit is not None, "the next one would know others"
        drains = {row.rank for row in controller.core.ranks.in_states(RankState.DRAINING)}
        given_away = controller.capacity.left_out.keys() & {rank for rank, _ in alive}
        assert given_away <= drains, f"{given_away} would not come back"
        self.kept_out -= controller.capacity.start_requested  # released, or counted on by an order to scale
        if not self.running:
            self.kept_out &= controller.capacity.wanted
        back = self.kept_out & {rank for rank, _ in alive}
        assert not back, f"{back} is back, and no operator has asked for it"
        if phase in WAITING or (phase is Phase.SERVING and not self.frontend_reported):
            assert controller.next_deadline() is not None, f"{phase} without a deadline"
        if phase is Phase.STOPPING:
            assert not self.lost_members(), "waits for requests of a group that has lost a member"
            stands = controller.suspects.fault is not None
            assert not stands or Deadline.FAULT_GRACE in controller.core.deadlines, "waits for requests after a fault"
        unavailable = controller.status is Status.UNAVAILABLE
        if unavailable or phase in (Phase.REGROUPING, Phase.RESUMING, Phase.SERVING):
            left = len(self.ready - self.dead)
            enough = left * policy.slots >= policy.experts
            deadline = controller.next_deadline()
            joins = deadline is not None and deadline <= self.now + policy.join_delay_s
            assert enough != unavailable or joins, f"{left} ranks left, but {controller.status}"
        held = [r for process in self.processes.values() if process.identity not in self.dead for r in process.requests]
        assert len(held) == len(set(held)), f"a request has two owners: {held}"
        if view := self.published:
            assert view.status is controller.status, f"published {view.status}, but is {controller.status}"
            assert epoch in (1, view.epoch), f"published epoch {view.epoch}, but is {epoch}"
            assert not self.dead & set(view.active), "published an excluded rank as active"

    def check_end(self) -> None:
        phase = self.controller.phase
        if self.exit is not None:
            assert phase is Phase.EXITED
            assert self.controller.next_deadline() is None
            assert self.controller.handle(p.Tick(), self.now) == (), "acts after its exit"
            return
        assert phase in (Phase.SERVING, Phase.UNAVAILABLE), f"at rest while {phase}"
        assert len(self.ended) <= self.orders and not self.running, f"never ends: {self.running}"
        assert not view_draining(self.published), "somebody drains for ever"
        if self.policy.restore and self.controller.automation_enabled:
            back = {process.rank for process in self.processes.values() if process.identity not in self.dead}
            absent = self.controller.capacity.wanted - back - self.left_out
            cannot = self.controller.capacity.waiting_for_gpu | self.controller.capacity.left_out.keys()
            # In a world that is ended while poison acts, a rank may have just been lost once more.
            coming = self.controller.core.deadlines.by_rank(Deadline.RANK_RESTART).keys()
            assert absent <= cannot | coming, f"{absent} did not come back"
        if phase is Phase.SERVING:
            assert not self.recovering, "serves, but the recovery was never reported done"
            assert self.controller.status in SERVING
            members = self.members[self.epoch]
            for process in map(self.process_of, members):
                assert process and process.works and process.mode == "stepping" and process.epoch == self.epoch, process
            assert all(q.identity in members or q.identity in self.dead for q in self.processes.values())


def view_draining(view: p.MembershipSnapshot | None) -> bool:
    return view is not None and bool(view.draining)
