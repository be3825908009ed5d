"""A scripted stand-in for the supervisor, ranks and front end, for testing one controller rule at a time."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

import msgspec

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.experts.respread import plan_respread
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.membership import MEMBER_STATES, SERVING_STATES, RankState, Status
from elastic_daemon.controller.placement import Placement, initial
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase

LAYERS = 2
POLICY = Policy(target=4, experts=16, slots=8, start_timeout_s=100.0, restart_backoff_s=1.0)
SYNCED = (3, 1, 0, 0)  # kept, replayed, restarted, lost


class Shell:
    """The imperative shell around a controller: it has the clock, the ranks' expert maps, and all actions so far."""

    def __init__(self, policy: Policy = POLICY, gpus: GpuPool | None = None) -> None:
        self.policy = policy
        self.now = 0.0
        self.controller = Controller(policy, self.now, gpus)
        self.snapshot: p.ControllerSnapshot | None = None  # the last one saved
        self.actions = self.strip_snapshot(self.controller.start(self.now))
        self.expert_maps = dict(self.first_placement().expert_maps)
        self.num_commands = 0
        self.auto_quiesce = True  # members respond to `Quiesce` immediately
        self.broken_pairs: Collection[tuple[int, int]] = ()  # in pair tests, which take no time
        self.handled: set[object] = set()  # the drains, moves and stores that `settle` has responded to

    def first_placement(self) -> Placement:
        return initial(self.policy.experts, LAYERS, range(self.policy.target), self.policy.slots)

    def start_of(self, rank: int) -> p.StartRank:
        """Return the rank's latest start action."""
        return [action for action in of(p.StartRank, self.actions) if action.rank == rank][-1]

    def expert_map(self, rank: int) -> p.ExpertMap:
        return tuple(map(tuple, self.expert_maps[rank].tolist()))

    def incarnation(self, rank: int) -> int:
        return self.start_of(rank).incarnation

    def identity(self, rank: int) -> p.Identity:
        return rank, self.incarnation(rank)

    def send(self, *events: p.Event, after: float = 0.0) -> list[p.Action]:
        """Advance the clock by `after`, handle the events, and return the resulting actions."""
        self.now += after
        actions = [action for event in events for action in self.handle(event)]
        self.actions += actions
        stopping = of(p.Quiesce, actions) if self.auto_quiesce else []
        return actions + (self.quiesced(*(command.rank for command in stopping)) if stopping else [])

    def handle(self, event: p.Event) -> list[p.Action]:
        actions = self.strip_snapshot(self.controller.handle(event, self.now))
        for command in of(p.PlanSpread, actions):  # planning takes no time
            actions.remove(command)
            actions += self.handle(plan_respread(command))
        for test in of(p.ConnectPair, actions):
            actions.remove(test)
            error = "timed out" if test.pair in self.broken_pairs else None
            actions += self.handle(p.PairTested(*self.identity(test.rank), test.epoch, test.serial, error))
        return actions

    def strip_snapshot(self, actions: Iterable[p.Action]) -> list[p.Action]:
        """Store the snapshot, and return the other actions."""
        self.snapshot = next((action.snapshot for action in of(p.SaveSnapshot, actions)), self.snapshot)
        return [action for action in actions if not isinstance(action, p.SaveSnapshot)]

    def tick(self) -> list[p.Action]:
        """Advance the clock to the next deadline."""
        deadline = self.controller.next_deadline()
        assert deadline is not None
        return self.send(p.Tick(), after=deadline - self.now)

    # Events from ranks and the front end

    def ready(self, *ranks: int) -> list[p.Action]:
        """Report the ranks as ready, with their initial experts."""
        for rank in ranks:
            members = self.start_of(rank).members
            self.expert_maps[rank] = initial(self.policy.experts, LAYERS, members, self.policy.slots).expert_maps[rank]
        return self.send(*(p.RankReady(r, self.incarnation(r), LAYERS, self.expert_map(r)) for r in ranks))

    def exited(self, *ranks: int) -> list[p.Action]:
        return self.send(*(p.RankExited(r, self.incarnation(r), "signal 9") for r in ranks))

    def failed(self, *ranks: int, error: str = "CUDA error", by_device: bool = True) -> list[p.Action]:
        return self.send(*(p.RankFailed(r, self.incarnation(r), error, by_device) for r in ranks))

    def fault(self, rank: int) -> list[p.Action]:
        return self.send(p.RankFault(rank, self.incarnation(rank), self.controller.epoch, "peer is gone"))

    def quiesced(self, *ranks: int) -> list[p.Action]:
        return self.send(*(p.RankQuiesced(r, self.incarnation(r), self.controller.epoch) for r in ranks))

    def fenced(self, *ranks: int, epoch: int | None = None) -> list[p.Action]:
        epoch = self.controller.epoch if epoch is None else epoch
        return self.send(*(p.RankFenced(r, self.incarnation(r), epoch, self.expert_map(r)) for r in ranks))

    def regrouped(self, *ranks: int, epoch: int | None = None, repair: float = 0.0) -> list[p.Action]:
        """Report the ranks as regrouped. Without a front end, this also finishes the recovery."""
        epoch = self.controller.epoch if epoch is None else epoch
        seconds = {"group": 0.0, "repair": repair}
        for regroup in of(p.Regroup, self.actions):
            if regroup.epoch == epoch and regroup.rank in ranks:
                self.expert_maps[regroup.rank] = regroup.placement.expert_maps[regroup.rank]
        actions = self.send(*(p.RankRegrouped(r, self.incarnation(r), epoch, seconds) for r in ranks))
        return actions + (self.tick() if self.controller.next_deadline() == self.now else [])

    def regroup_failed(self, rank: int) -> list[p.Action]:
        return self.send(p.RegroupFailed(rank, self.incarnation(rank), self.controller.epoch, "no route"))

    def synced(self, delivered: int = 0) -> list[p.Action]:
        return self.send(p.FrontendSynced(self.controller.epoch, *SYNCED, delivered))

    def moved(self) -> list[p.Action]:
        """Report that the draining ranks have no requests left."""
        view = published(self.actions)
        return self.send(p.FrontendMoved(view.epoch, tuple(incarnation for _, incarnation in view.draining)))

    def respread(self, *ranks: int) -> list[p.Action]:
        """Report that the ranks have finished the latest move."""
        actions = []
        for rank in ranks:
            move = of(p.Respread, self.actions)[-1]
            self.expert_maps[rank] = move.placement.expert_maps[rank]
            expert_map = self.expert_map(rank)
            actions += self.send(p.RankRespread(*self.identity(rank), move.epoch, move.serial, expert_map, 0.1, 10))
        return actions

    def stored(self, store: p.StoreExperts) -> list[p.Action]:
        experts = tuple((layer, expert) for layer, _, expert in store.experts)
        return self.send(p.RankStored(*self.identity(store.rank), store.epoch, experts, 0.1, 10))

    # Events from operators and the watchdog

    def scale(
        self, target: int, retire: tuple[int, ...] | None = None, timeout_s: float = 60.0, patient=False
    ) -> list[p.Action]:
        self.num_commands += 1
        return self.send(p.ScaleCommand(f"op-{self.num_commands}", target, retire, timeout_s, patient))

    def command(self, action: p.RankOperation, rank: int, timeout_s: float = 60.0) -> list[p.Action]:
        self.num_commands += 1
        return self.send(p.RankCommand(f"op-{self.num_commands}", rank, action, timeout_s))

    def report_gpus(self, *uuids: str, **unfit: str) -> list[p.Action]:
        """Report all GPUs: the fit ones, and the unfit ones with their reasons. In a keyword, "_" stands for "-"."""
        gpus = [p.GpuSeen(uuid, True) for uuid in uuids]
        gpus += [p.GpuSeen(uuid.replace("_", "-"), False, reason) for uuid, reason in unfit.items()]
        return self.send(p.GpusSeen(tuple(gpus)))

    # Common sequences

    def serve(self) -> Shell:
        ranks = range(self.policy.target)
        self.ready(*ranks)
        self.regrouped(*ranks)
        self.send(p.FrontendReady())
        assert self.controller.status is Status.OK
        return self

    def recover(self, *survivors: int, serving: bool = True) -> Shell:
        self.fenced(*survivors)
        self.regrouped(*survivors)
        self.synced()
        assert not serving or self.controller.core.phase is Phase.SERVING
        return self

    def join(self, *members: int) -> Shell:
        """Let the join delay expire, and complete the regroup with the new ranks."""
        self.tick()
        return self.recover(*members)

    def settle(self, *, failing: Collection[int] = (), unjoinable: Collection[int] = ()) -> Shell:
        """Respond to every action and advance the clock, until no deadline is armed.

        The `failing` ranks get a device error at every start. Every regroup with an `unjoinable` rank fails.
        """
        for _ in range(300):
            if not self.respond_once(failing, unjoinable):
                if self.controller.next_deadline() is None:
                    return self
                self.tick()
        raise AssertionError(f"never settles: {self.controller.describe()}")

    def respond_once(self, failing: Collection[int] = (), unjoinable: Collection[int] = ()) -> bool:
        """Respond to one pending action. Return False if there is none."""
        ranks = self.controller.health_snapshot(self.now).ranks
        members = [health.rank for health in ranks if health.state in MEMBER_STATES]
        starting = [health.rank for health in ranks if health.state is RankState.STARTING]
        draining = published(self.actions).draining if of(p.Publish, self.actions) else ()
        moves = [move for move in of(p.Respread, self.actions)[-1:] if move.epoch == self.controller.epoch]
        if starting:
            self.failed(*(rank for rank in starting if rank in failing))
            self.ready(*(rank for rank in starting if rank not in failing))
        elif self.controller.core.phase is Phase.FENCING:
            self.fenced(*members)
        elif self.controller.core.phase is Phase.REGROUPING and set(unjoinable).intersection(members):
            self.regroup_failed(min(members))
        elif self.controller.core.phase is Phase.REGROUPING:
            self.regrouped(*members)
        elif self.controller.core.phase is Phase.RESUMING:
            self.synced()
        elif draining and (self.controller.epoch, draining) not in self.handled:
            self.handled.add((self.controller.epoch, draining))
            self.moved()
        elif moves and moves[0].serial not in self.handled:
            self.handled.add(moves[0].serial)
            self.respread(*members)
        elif stores := [s for s in of(p.StoreExperts, self.actions) if ("store", id(s)) not in self.handled]:
            self.handled.add(("store", id(stores[0])))  # by identity, since an equal action may follow
            self.stored(stores[0])
        else:
            return False
        return True

    @property
    def serving(self) -> list[int]:
        return [
            health.rank for health in self.controller.health_snapshot(self.now).ranks if health.state in SERVING_STATES
        ]

    def state(self, rank: int) -> RankState:
        return {health.rank: health.state for health in self.controller.health_snapshot(self.now).ranks}[rank]

    def report(self) -> p.OperationReport:
        """Return the latest report of the latest operation."""
        return [
            a.report for a in of(p.OperationChanged, self.actions) if a.report.operation == f"op-{self.num_commands}"
        ][-1]

    def states(self) -> list[RankState]:
        return [rank.state for rank in self.controller.health_snapshot(self.now).ranks]


def of[A](kind: type[A], actions: Iterable[object]) -> list[A]:
    return [action for action in actions if isinstance(action, kind)]


def published(actions: Iterable[p.Action]) -> p.MembershipSnapshot:
    return of(p.Publish, actions)[-1].membership


def events(name: str, actions: Iterable[p.Action]) -> list[Mapping[str, Any]]:
    """Return the fields of each recorded event with this name."""
    return [event.fields for event in of(p.RecordEvent, actions) if event.name == name]


def unavailable_shell() -> Shell:
    """Return an unavailable deployment: one rank with 8 slots is left for 16 experts."""
    shell = Shell().serve()
    for rank in (1, 2, 3):
        shell.exited(rank)
    shell.fenced(0)
    return shell


def killed(actions):
    return [kill.rank for kill in of(p.KillRank, actions)]


def fail_over(
    shell: Shell, *dead: int, frontend: FrontendState = FrontendState.READY, gpus: GpuPool | None = None
) -> list[p.Action]:
    """Restore a new controller from the last snapshot, one second later. The `dead` ranks have exited meanwhile."""
    assert shell.snapshot is not None
    snapshot = msgspec.json.decode(msgspec.json.encode(shell.snapshot), type=p.ControllerSnapshot)
    assert snapshot == shell.snapshot
    live_ranks = {(saved.rank, saved.incarnation) for saved in snapshot.ranks if saved.rank not in dead}
    shell.now += 1.0
    shell.controller = Controller(shell.policy, shell.now, gpus)
    actions = shell.strip_snapshot(shell.controller.restore(shell.now, snapshot, live_ranks, frontend, ()))
    shell.actions += actions
    return actions


RESTORING = replace(POLICY, restore=True)


def degraded() -> Shell:
    """Return a shell in which rank 2 of 4 was lost, and the others serve."""
    shell = Shell(RESTORING).serve()
    shell.exited(2)
    return shell.recover(0, 1, 3)
