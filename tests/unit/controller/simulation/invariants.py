"""The invariants that must hold after each event, checked against the simulation's own record of the state."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.placement import Placement, SlotLoad, Source
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.simulation.poison import Poison

REBOOT = "reboot"
OUTAGE = "the checkpoint cannot be read"
"""The error of ranks that start during a storage outage."""

SERVING = (Status.OK, Status.DEGRADED)
WAITING = (Phase.STARTING, Phase.FENCING, Phase.REGROUPING, Phase.RESUMING, Phase.STOPPING, Phase.ABORTING)


@dataclass(eq=False)
class Process:
    """One incarnation of a rank."""

    rank: int
    incarnation: int
    expert_map: list[list[int]]
    mode: str = "starting"  # or parked, grouping, grouped, stepping, quiet (quiesced), faulted (parked itself)
    epoch: int = 0  # the last one in which it was fenced or regrouped
    alive: bool = True
    hung: bool = False  # unresponsive until it is killed
    loads: tuple[Any, ...] = ()
    requests: set[int] = field(default_factory=set)
    move: p.Respread | None = None  # pending
    quiesce_requested: bool = False
    built: bool = False  # it has sent `RankReady`
    gpus: tuple[str, ...] = ()

    @property
    def identity(self) -> tuple[int, int]:
        return self.rank, self.incarnation

    @property
    def gpu(self) -> str | None:
        return next(iter(self.gpus), None)

    @property
    def node(self) -> str:
        return gpu_node(self.gpu or "")

    @property
    def works(self) -> bool:
        return self.alive and not self.hung

    @property
    def frozen_expert_map(self) -> p.ExpertMap:
        return tuple(tuple(row) for row in self.expert_map)


class InvariantChecker:
    """Tracks which ranks are dead, parked or regrouped from the events, independently of the controller."""

    def __init__(self, policy: Policy, gpus: GpuPool, error_rate: float, poison: Poison) -> None:
        self.now = 0.0
        self.policy = policy
        self.controller = Controller(policy, 0.0, gpus)
        self.num_commands = 0  # sent by operators
        self.running: set[str] = set()  # operations
        self.ended: set[str] = set()
        self.target = policy.target  # as set by the last successful scale operation
        self.kept_out: set[int] = set()  # ranks that were drained or excluded, and not released since
        self.stored: defaultdict[str, set[tuple[int, int]]] = defaultdict(set)  # (layer, expert) by node
        self.error_rate = error_rate  # the probability of an injected error
        self.poison = poison
        self.processes: dict[int, Process] = {}  # the current one of each rank
        self.epoch = self.last_incarnation = 0
        self.dead: set[p.Identity] = set()  # reported dead, or killed by the controller
        self.accused: set[p.Identity] = set()  # ranks that have failed, or have a verdict against them
        self.accused_nodes: set[str] = set()
        self.members: dict[int, tuple[p.Identity, ...]] = {}  # by epoch, as regrouped
        self.planned: dict[int, Placement] = {}
        self.fenced: defaultdict[int, set[p.Identity]] = defaultdict(set)  # by epoch, from genuine events
        self.regrouped: defaultdict[int, set[p.Identity]] = defaultdict(set)
        self.ready: set[p.Identity] = set()  # ranks that reported ready to this controller
        self.built: set[p.Identity] = set()  # ranks that reported ready to any controller
        self.served: set[p.Identity] = set()  # ranks that have received `Resume`
        self.left_out: set[int] = set()  # ranks that will not be restarted
        self.published: p.MembershipSnapshot | None = None
        self.synced: set[int] = set()  # epochs that the front end has confirmed
        self.recovering = False
        self.recoveries: list[p.RecoveryReport] = []
        self.failed_frontend_starts = 0  # in a row
        self.frontend_reported = False  # the controller has received `FrontendReady`
        self.stop_requested = False
        self.clients_notified = False  # in a shutdown, all requests have finished or are being failed
        self.snapshot: p.ControllerSnapshot | None = None  # the last one saved
        self.unexecuted: tuple[p.Action, ...] = ()  # the actions that the last supervisor dropped when it died
        self.reported_fit: set[str] | None = None  # GPUs reported fit since the last failover; None before any
        self.exit: p.Exit | None = None

    def on_failover(self, snapshot: p.ControllerSnapshot, alive: set[p.Identity], controller: Controller) -> None:
        """Switch to the next controller, which knows nothing of a running operation or recovery."""
        known = {(saved.rank, saved.incarnation): saved for saved in snapshot.ranks}
        self.controller = controller
        self.dead |= {
            process.identity for process in self.processes.values() if process.identity not in alive & known.keys()
        }
        self.ready = {key for key in alive & known.keys() if known[key].ready and snapshot.epoch}
        self.recovering = False
        self.ended |= self.running
        self.running.clear()
        assert snapshot.epoch >= self.epoch, "an epoch would be reused"
        assert snapshot.incarnation >= self.last_incarnation, "an incarnation would be reused"
        ended = [action.report for action in self.unexecuted if isinstance(action, p.OperationChanged)]
        done = {report.target for report in ended if report.state is p.OperationState.DONE}
        assert len(snapshot.wanted) in {self.target, *done}, f"{len(snapshot.wanted)} would be wanted"
        self.target, self.unexecuted = len(snapshot.wanted), ()
        self.reported_fit = set()

    def process_of(self, identity: p.Identity) -> Process | None:
        process = self.processes.get(identity[0])
        return process if process and process.identity == identity else None

    def lost_members(self, epoch: int | None = None) -> set[p.Identity]:
        """Return the dead members of an epoch, by default the current one."""
        return self.dead & set(self.members.get(self.epoch if epoch is None else epoch, ()))

    def observe(self, event: p.Event, genuine: bool) -> None:
        """Record an event. Only genuine events show that a rank has parked or regrouped."""
        match event:
            case p.HostLost(ranks):
                self.dead |= set(ranks)
            case p.RankExited(rank, incarnation):
                self.dead.add((rank, incarnation))
            case p.RankFailed(rank, incarnation):
                self.accused.add((rank, incarnation))
            case p.RankReady(rank, incarnation) if genuine or (rank, incarnation) in self.built:
                self.ready.add((rank, incarnation))
                self.built.add((rank, incarnation))
            case p.RankFenced(rank, incarnation, epoch) if genuine:
                self.fenced[epoch].add((rank, incarnation))
            case p.RankRegrouped(rank, incarnation, epoch) if genuine:
                self.regrouped[epoch].add((rank, incarnation))
            case p.FrontendSynced(epoch):
                self.synced.add(epoch)
            case p.StopRequested():
                self.stop_requested = True
            case p.DrainComplete():
                self.clients_notified = True
            case p.GpusSeen(gpus) if self.reported_fit is not None:
                self.reported_fit |= {gpu.uuid for gpu in gpus if gpu.fit}
            case p.FrontendReady():
                self.frontend_reported, self.failed_frontend_starts = True, 0
            case p.FrontendExited():
                self.failed_frontend_starts += not self.frontend_reported
                self.frontend_reported = False

    def check_action(self, action: p.Action) -> None:
        epoch = self.controller.epoch
        self.check_snapshot(action)
        match action:
            case p.Fence() | p.Regroup() | p.Resume():
                identity = self.processes[action.rank].identity
                view = self.published
                assert epoch == 1 or (view and view.epoch == epoch), "the epoch was not published first"
                assert identity not in self.dead, f"sends to {identity}, which is excluded"
                assert action.epoch == epoch, f"uses epoch {action.epoch} in epoch {epoch}"
                if isinstance(action, p.Regroup):
                    self.check_regroup(action)
                elif isinstance(action, p.Resume):
                    missing = set(self.members[epoch]) - self.regrouped[epoch]
                    assert not missing, f"resumes epoch {epoch} before {missing} regrouped"
                    assert identity in self.members[epoch]
                    self.served.add(identity)
                    assert view and view.epoch == epoch and view.status is self.controller.status
            case p.Publish(view) if view.status in SERVING:
                assert set(view.active) == set(self.members[view.epoch]), "publishes other ranks than it regrouped"
                assert not set(view.active) & self.dead, "publishes an excluded rank as active"
                assert set(view.active) <= self.regrouped[view.epoch], "publishes a rank that has not regrouped"
            case p.Publish(view) if view.left_s == 0 and not view.hold:
                self.clients_notified = True
            case p.RecordEvent("rank_left_out", fields):
                assert OUTAGE not in fields["reason"], "a rank is left out for a temporary outage"
                self.left_out.add(fields["rank"])
            case p.RecordEvent("gpu_barred", fields):
                assert OUTAGE not in fields["reason"], "a GPU is barred for a temporary outage"
            case p.OperationChanged(report):
                self.check_operation(report)
            case p.RecordEvent("recovery_started"):
                assert not self.recovering, "two recoveries at once"
                self.recovering = True
            case p.KillRank() if not self.error_rate and not self.poison.has_acted:
                # If all healthy ranks respond, only dead, hung, accused or joining ranks may be killed.
                process = self.processes[action.rank]
                requested = self.num_commands and ("operator" in action.reason or action.reason == "no longer wanted")
                on_node = action.reason == REBOOT and process.node in self.accused_nodes
                accused = process.identity in self.accused or on_node
                justified = requested or accused or process.identity not in self.served
                assert justified or not process.works, f"kills a healthy rank: {action}"
            case p.RecoveryDone(report):
                assert report.requests is None or report.epoch in self.synced, "counts requests of another epoch"
                assert self.recovering, "a recovery ends that never began"
                self.recovering = False
                self.recoveries.append(report)
                phases = [seconds for phase, seconds in report.seconds.items() if phase != "total"]
                assert min(phases) >= 0
                assert abs(sum(phases) - report.seconds["total"]) < 1e-6, f"phases do not add up: {report}"
            case p.Exit(code):
                allowed = {0: self.stop_requested, 3: self.epoch == 0, 4: self.failed_frontend_starts > 5}
                assert allowed[code], f"exits for no reason: {action}"
                inherited = self.reported_fit is not None  # the previous supervisor may have died before publishing it
                assert code or self.clients_notified or inherited or not self.frontend_reported, (
                    f"cuts requests: {action}"
                )

    def check_snapshot(self, action: p.Action) -> None:
        """Check that the saved snapshot already reflects the action."""
        snapshot = action.snapshot if isinstance(action, p.SaveSnapshot) else self.snapshot
        assert snapshot is not None, "no snapshot has been saved"
        match action:
            case p.StartRank():
                assert action.incarnation <= snapshot.incarnation, "the incarnation would be reused"
            case p.KillRank():
                ranks = {(saved.rank, saved.incarnation) for saved in snapshot.ranks}
                assert (action.rank, action.incarnation) not in ranks, "the rank would be considered alive"
            case p.Fence() | p.Regroup():
                assert action.epoch == snapshot.epoch, "the epoch would be reused"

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
            assert len(self.members[self.epoch]) == report.target, "the group size differs from the target"
        assert self.running or len(self.controller.capacity.wanted) == self.target, (
            f"{report} leaves {len(self.controller.capacity.wanted)} wanted"
        )

    def check_regroup(self, action: p.Regroup) -> None:
        epoch, placement = action.epoch, action.placement
        processes = [self.processes[rank] for rank in action.members]
        identities = tuple(process.identity for process in processes)
        if self.planned.get(epoch) is not placement:  # once per epoch
            assert epoch not in self.planned, "two plans in one epoch"
            assert not set(identities) & self.dead
            if epoch > 1:
                assert set(identities) <= self.fenced[epoch], "regroups ranks that may still be stepping"
            assert placement.ranks == action.members
            table = placement.physical_to_logical().tolist()
            assert all(set(row) >= set(range(self.policy.experts)) for row in table), "an expert has no slot"
            self.members[epoch], self.planned[epoch] = identities, placement
        expert_map = [list(row) for row in self.processes[action.rank].expert_map]
        for load in action.loads:
            assert load.rank == action.rank, "a load for another rank"
            held = {expert for process in processes for expert in process.expert_map[load.layer]}
            assert load.expert not in held or self.is_reload(load), "loads an expert that is in memory"
            stored = self.stored[self.processes[action.rank].node]
            assert load.source is not Source.HOST or (load.layer, load.expert) in stored, "not in this node's memory"
            assert expert_map[load.layer][load.slot] == load.evicts
            expert_map[load.layer][load.slot] = load.expert
        assert expert_map == placement.expert_maps[action.rank].tolist(), "placement differs from what the rank holds"

    def is_reload(self, load: SlotLoad) -> bool:
        """Return True if the slot has been damaged."""
        return False

    def check_state(self) -> None:
        controller, policy = self.controller, self.policy
        phase, epoch = controller.core.phase, controller.epoch
        assert epoch >= self.epoch, "the epoch decreased"
        self.epoch = epoch
        assert self.snapshot is not None
        known = {(saved.rank, saved.incarnation) for saved in self.snapshot.ranks}
        alive = {process.identity for process in self.processes.values()} - self.dead
        assert known == alive or self.exit is not None, "the snapshot has the wrong ranks"
        drains = {row.rank for row in controller.core.ranks.in_states(RankState.DRAINING)}
        left_out = controller.capacity.left_out.keys() & {rank for rank, _ in alive}
        assert left_out <= drains, f"{left_out} would not come back"
        self.kept_out -= controller.capacity.start_requested  # released, or needed by a scale operation
        if not self.running:
            self.kept_out &= controller.capacity.wanted
        running = self.kept_out & {rank for rank, _ in alive}
        assert not running, f"{running} restarted without an operator's request"
        if phase in WAITING or (phase is Phase.SERVING and not self.frontend_reported):
            assert controller.next_deadline() is not None, f"{phase} without a deadline"
        if phase is Phase.STOPPING:
            assert not self.lost_members(), "waits for requests of a group that has lost a member"
            has_fault = controller.suspects.fault is not None
            assert not has_fault or Deadline.FAULT_GRACE in controller.core.deadlines, (
                "waits for requests after a fault"
            )
        unavailable = controller.status is Status.UNAVAILABLE
        if unavailable or phase in (Phase.REGROUPING, Phase.RESUMING, Phase.SERVING):
            parked = {record.identity for record in controller.core.ranks.in_states(RankState.PARKED)}
            left = len(self.ready - self.dead - parked)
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
        phase = self.controller.core.phase
        if self.exit is not None:
            assert phase is Phase.EXITED
            assert self.controller.next_deadline() is None
            assert self.controller.handle(p.Tick(), self.now) == (), "acts after its exit"
            return
        assert phase in (Phase.SERVING, Phase.UNAVAILABLE), f"idle while {phase}"
        assert len(self.ended) <= self.num_commands and not self.running, f"never ends: {self.running}"
        assert not is_draining(self.published), "a drain never finishes"
        if self.policy.restore and self.controller.automation_enabled:
            running = {process.rank for process in self.processes.values() if process.identity not in self.dead}
            absent = self.controller.capacity.wanted - running - self.left_out
            blocked = self.controller.capacity.waiting_for_gpu | self.controller.capacity.left_out.keys()
            # If the simulation ended with an active poison rank, a rank may have just been lost again.
            restarting = self.controller.core.deadlines.by_rank(Deadline.RANK_RESTART).keys()
            assert absent <= blocked | restarting, f"{absent} did not come back"
        if phase is Phase.SERVING:
            assert not self.recovering, "serves, but the recovery was never reported done"
            assert self.controller.status in SERVING
            members = self.members[self.epoch]
            for process in map(self.process_of, members):
                assert process and process.works and process.mode == "stepping" and process.epoch == self.epoch, process
            assert all(
                process.identity in members or process.identity in self.dead for process in self.processes.values()
            )


def is_draining(view: p.MembershipSnapshot | None) -> bool:
    return view is not None and bool(view.draining)
