"""A deterministic simulation of the ranks, the front end and the supervisor, in virtual time.

`run(seed)` plays one random fault schedule, and checks the invariants after each event. A rank may respond promptly,
late, twice or never, and may die or hang at any point. Its exit may be reported late, and old incarnations may keep
sending messages. The machine may stall and the supervisor may die, even between two actions. Some schedules have a
poison rank or request, which fails every step without killing a process.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.experts.respread import plan_respread
from elastic_daemon.controller.placement import EMPTY, Placement, initial, initial_light, slots_per_rank
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.simulation.failover import Supervisors
from tests.unit.controller.simulation.faults import HORIZON, Faults
from tests.unit.controller.simulation.invariants import SERVING, InvariantChecker, Process
from tests.unit.controller.simulation.poison import Poison
from tests.unit.controller.simulation.serving import STEP, Serving, SimulatedFrontend

SETTLE = 120.0  # the time after the last fault by which the simulation must be idle


class SimulationError(AssertionError):
    """An invariant was violated. The message has the seed, and optionally the trace."""


def run(seed: int, *, trace: bool = False, kind: type[World] | None = None) -> World:
    """Play one schedule to its end, or raise SimulationError."""
    world = (kind or World)(seed)
    try:
        world.play()
    except Exception as error:
        history = "\n".join(f"{at:9.3f}  {entry}" for at, entry in world.trace) + "\n" if trace else ""
        replay = f"SIM_SEED={seed} pytest tests/unit/controller/simulation/test_simulation.py -k {type(world).__name__}"
        raise SimulationError(f"{history}seed {seed}, t={world.now:.3f}: {error!r}\nreplay: {replay}") from error
    return world


@cache
def first_placement(experts: int, layers: int, ranks: tuple[int, ...], slots: int) -> Placement:
    return initial(experts, layers, ranks, slots)


class World(InvariantChecker):
    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.trace: list[tuple[float, Any]] = []
        policy = self.make_deployment(seed)
        self.barred: Mapping[str, str] = {}
        super().__init__(policy, self.make_pool(), error_rate=rng.choice((0.0, 0.0, 0.01, 0.04)), poison=Poison(rng))
        self.faults = Faults(self)
        self.supervisors = Supervisors(self)

        self.queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.sequence = 0
        self.background = 0  # queued steps and outputs, which do not keep the simulation running
        self.serving = Serving(self)
        self.stalled_s = 0.0  # not yet reported to the controller
        self.received: list[Any] = []  # rank events that `Faults.stale_event` can repeat

    def make_deployment(self, seed: int) -> Policy:
        """Choose the model and the GPUs."""
        rng = self.rng
        ranks = rng.randint(2, 6)
        experts = rng.randint(2, 10)
        slots = slots_per_rank(experts, ranks, max(rng.randrange(ranks), rng.randrange(ranks)))
        self.layers = rng.randint(1, 2)
        policy = Policy(
            ranks, experts, slots, start_timeout_s=3.0, restart_backoff_s=0.1, max_backoff_s=1.0, fault_grace_s=0.2,
            fence_timeout_s=1.0, regroup_timeout_s=1.0, sync_timeout_s=1.0, hold_timeout_s=5.0,
            frontend_start_timeout_s=3.0, max_fault_streak=4, restore=rng.random() < 0.5,
            max_ranks=ranks + 2, respread=rng.random() < 0.7, host_copies=rng.random() < 0.7, spread_timeout_s=2.0,
            drain_timeout_s=2.0, kv_pool=seed % 7 < 4, cost_limit_s=1.0, cost_backoff_s=1.0, max_join_backoff_s=16.0,
        )  # fmt: skip
        self.shards = 2 if seed % 4 == 1 else 1  # the TP size; each shard has its own GPU
        known = range(ranks * self.shards + rng.randint(0, 2)) if rng.random() < 0.5 else ()
        nodes = ("", "@b", "@c", "@d") if seed % 5 < 2 else ("",) * 4  # two ranks per node
        self.uuids = uuids = [f"GPU-{index}{nodes[index // (2 * self.shards)]}" for index in known]
        self.gpus = dict.fromkeys(uuids, True)  # True if fit
        self.unlisted = not uuids and seed % 3 == 0  # the pool learns the GPUs later, from ranks and the watchdog
        if self.unlisted:
            self.gpus = {f"GPU-{rank}": True for rank in range(ranks + 2)}
        return policy

    def make_pool(self) -> GpuPool:
        return GpuPool(self.uuids or None, 1, 0.3, self.barred, self.shards, tuple(range(self.shards, 0, -1)))

    def play(self) -> None:
        self.faults.schedule()
        self.later(STEP, self.serving.step)
        self.background += 1
        self.execute(self.controller.start(0.0))
        lag = 0.0
        while self.exit is None and not self.is_idle():
            if self.stalled_s and self.supervisors.is_running:
                stalled_s, self.stalled_s = self.stalled_s, 0.0
                self.dispatch(p.Stalled(stalled_s))
                continue
            deadline = self.controller.next_deadline() if self.supervisors.is_running else None
            if deadline is not None and (not self.queue or deadline + lag <= self.queue[0][0]):
                self.now = max(self.now, deadline + lag)
                self.dispatch(p.Tick())
                lag = self.rng.choice((0.0, 0.0, 0.05))
            else:
                at, _, callback, args = heapq.heappop(self.queue)
                self.now = max(self.now, at)  # it may have become due during a stall
                callback(*args)
            assert self.now < HORIZON + SETTLE, f"never settles: {self.controller.describe()}"
        self.check_end()

    def is_idle(self) -> bool:
        if not self.supervisors.is_running:
            return False
        idle = len(self.queue) == self.background and self.controller.next_deadline() is None
        return (idle and not self.poison_acts()) or self.poison_stays()

    def poison_stays(self) -> bool:
        """Return True if a poison rank cannot be spared, so that the simulation would never become idle."""
        if self.now < HORIZON + SETTLE / 2:
            return False
        members = self.members.get(self.epoch, ())
        serves = self.controller.core.phase is Phase.SERVING and not self.recovering
        group = [self.process_of(identity) for identity in members]
        steps = all(peer and peer.works and peer.mode == "stepping" for peer in group)
        starting = any(
            process.identity not in members and process.identity not in self.dead for process in self.processes.values()
        )
        return serves and steps and not starting and self.poison.rank in members

    def poison_acts(self) -> bool:
        """Return True if the group has a poison rank or request that the controller can remove."""
        members = self.members.get(self.epoch, ())
        frontend = self.serving.frontend
        if self.controller.status not in SERVING or frontend is None or not frontend.ready:
            return False
        can_spare = (len(members) - 1) * self.policy.slots >= self.policy.experts
        return (can_spare and self.poison.rank in members) or self.poison.request in frontend.owner

    def later(self, delay: float, callback: Callable[..., None], *args: Any) -> None:
        self.sequence += 1
        heapq.heappush(self.queue, (self.now + delay, self.sequence, callback, args))

    def stall(self, seconds: float) -> None:
        self.trace.append((self.now, f"the machine stalls for {seconds:.3f} s"))
        self.now += seconds
        self.stalled_s += seconds

    def latency(self) -> float:
        return self.rng.uniform(0.001, 0.03)

    def should_fail(self, weight: float = 1.0) -> bool:
        """Decide at random whether to inject an error."""
        return self.now < HORIZON and self.rng.random() < self.error_rate * weight

    def dispatch(self, event: p.Event, *, genuine: bool = False) -> None:
        """Pass an event to the controller, and execute its actions. A `genuine` event really came from its rank."""
        if self.exit is not None or not self.supervisors.is_running:
            return
        self.trace.append((self.now, event))
        lost, epoch = self.lost_members(), self.epoch
        self.observe(event, genuine)
        actions = self.controller.handle(event, self.now)
        self.faults.stall_between()
        self.execute(actions)
        if self.exit is None and self.supervisors.is_running and len(self.lost_members(epoch)) > len(lost):
            assert self.epoch > epoch or self.controller.core.phase is Phase.ABORTING, (
                "lost a member without starting a new epoch"
            )

    def on_rank_event(self, event: Any) -> None:
        if self.supervisors.is_running:
            self.received.append(event)
        self.dispatch(event, genuine=True)

    def send(self, process: Process, event: p.Event) -> None:
        """Send an event from a rank: promptly, late or twice. The rank may also hang instead."""
        if not process.works:
            return
        if self.should_fail():
            return self.hang(process)
        self.later(self.rng.uniform(0.3, 3.0) if self.should_fail(2) else self.latency(), self.on_rank_event, event)
        if self.should_fail(3):
            self.later(self.rng.uniform(0.0, 2.0), self.on_rank_event, event)

    def execute(self, actions: tuple[p.Action, ...]) -> None:
        for index, action in enumerate(actions):
            if self.supervisors.dies_before(action):
                self.unexecuted = actions[index:]
                return
            self.trace.append((self.now, action))
            assert self.exit is None, "acts after its exit"
            self.check_action(action)
            match action:
                case p.SaveSnapshot():
                    assert action is actions[0], "the snapshot must precede all other actions"
                    self.snapshot = action.snapshot
                case p.StoreBarred():
                    self.barred = action.barred
                case p.StartRank():
                    self.start_rank(action)
                case p.KillRank():
                    self.dead.add((action.rank, action.incarnation))
                    delay = self.rng.uniform(0.5, 3.0) if self.should_fail(5) else self.latency()
                    self.later(delay, self.kill, self.processes[action.rank], "killed", self.rng.random() < 0.8)
                case p.Quiesce() | p.Fence() | p.Regroup() | p.Resume() | p.Respread() | p.StoreExperts():
                    process = self.processes[action.rank]
                    self.faults.trigger_trap(type(action).__name__, process)
                    self.later(self.latency(), self.receive, process, action)
                case p.ConnectPair():
                    self.later(self.latency(), self.on_connect_pair, self.processes[action.rank], action)
                case p.ProbeLinks():
                    for node in action.nodes:
                        self.probe(node, action)
                case p.PlanSpread():
                    delay = self.rng.uniform(0.0, 1.0) if self.should_fail(5) else self.latency()
                    self.later(delay, self.on_planned, self.controller, plan_respread(action))
                case p.Publish():
                    self.serving.on_publish(action.membership)
                case p.StartFrontend():
                    assert self.serving.frontend is None, "two front ends"
                    self.serving.frontend = SimulatedFrontend()
                    if not self.should_fail(2):
                        self.later(self.rng.uniform(0.05, 0.5), self.serving.on_frontend_up, self.serving.frontend)
                case p.KillFrontend():
                    self.serving.kill_frontend()
                case p.Exit():
                    self.exit = action
        self.check_state()

    def probe(self, node: str, action: p.ProbeLinks) -> None:
        if not self.should_fail(5):
            self.supervisors.later(self.latency(), p.LinksProbed(action.serial, node=node))

    def can_connect(self, group: Sequence[Process]) -> bool:
        return True

    def can_step(self, group: Sequence[Process]) -> bool:
        return True

    def on_connect_pair(self, process: Process, action: p.ConnectPair) -> None:
        pair = [self.processes[rank] for rank in action.pair]
        passes = all(peer.works for peer in pair) and self.can_connect(pair) and self.can_step(pair)
        result = p.PairTested(*process.identity, action.epoch, action.serial, None if passes else "timed out")
        self.later(0.0 if passes else action.timeout_s, self.send, process, result)

    def on_planned(self, requester: Controller, plan: p.SpreadPlanned) -> None:
        if self.controller is requester:  # otherwise the plan was lost with its supervisor
            self.dispatch(plan)

    def start_rank(self, action: p.StartRank) -> None:
        old = self.processes.get(action.rank)
        assert old is None or old.identity in self.dead, "starts a rank twice"
        assert action.incarnation > self.last_incarnation, "reuses an incarnation"
        self.last_incarnation = action.incarnation
        gpus = action.gpus or ((f"GPU-{action.rank}",) if self.unlisted and self.shards == 1 else ())
        assert len(set(gpus)) == (self.shards if self.uuids or gpus else 0)
        assert all(self.gpus[gpu] for gpu in action.gpus), f"starts on {action.gpus}, not all fit"
        assert self.reported_fit is None or self.reported_fit.issuperset(action.gpus), (
            f"one of {action.gpus} was not seen"
        )
        others = {gpu for other in self.processes.values() if other.identity not in self.dead for gpu in other.gpus}
        assert others.isdisjoint(gpus), f"starts on {gpus}, which another rank uses"
        plan = first_placement(self.policy.experts, self.layers, action.members, action.slots)
        if action.is_light:
            plan = initial_light(self.policy.experts, self.layers, action.members, action.slots, action.rank)
        process = Process(action.rank, action.incarnation, plan.expert_maps[action.rank].tolist(), gpus=gpus)
        self.processes[action.rank] = process
        self.faults.trigger_trap("StartRank", process)
        if self.should_fail(5):
            self.later(self.rng.uniform(0.0, 0.5), self.kill, process, "died while starting")
        self.later(self.rng.uniform(0.1, 0.6), self.on_constructed, process, action.is_light)

    def on_constructed(self, process: Process, is_light: bool) -> None:
        if process.works and (failure := self.faults.start_failure(process)) is not None:
            process.mode = "faulted"
            self.send(process, failure)
        elif process.works:
            process.mode, process.built = "parked", True
            ready = p.RankReady(
                *process.identity, self.layers, process.frozen_expert_map, process.gpu, is_light=is_light
            )
            self.send(process, ready)

    def receive(self, process: Process, action: p.RankAction) -> None:
        match action:
            case p.Quiesce():
                self.on_quiesce(process, action)
            case p.Fence():
                self.on_fence(process, action)
            case p.Regroup():
                self.on_regroup(process, action)
            case p.Resume():
                self.on_resume(process, action)
            case p.Respread():
                if process.works and process.mode == "stepping" and process.epoch == action.epoch:
                    process.move = action
            case p.StoreExperts():
                self.on_store(process, action)

    def on_quiesce(self, process: Process, action: p.Quiesce) -> None:
        """Stop all members after the same step, once the last one has received the message."""
        if not process.works or process.mode != "stepping" or process.epoch != action.epoch:
            return
        process.quiesce_requested = True
        group = [self.process_of(identity) for identity in self.members[action.epoch]]
        if all(peer and peer.works and peer.mode == "stepping" and peer.quiesce_requested for peer in group):
            for peer in group if self.can_step(group) else ():
                assert peer is not None
                peer.mode = "quiet"
                self.send(peer, p.RankQuiesced(*peer.identity, action.epoch))

    def on_store(self, process: Process, action: p.StoreExperts) -> None:
        """Store the requested experts, skipping those that have left their slots."""
        held = [(layer, expert) for layer, slot, expert in action.experts if process.expert_map[layer][slot] == expert]
        if process.works and process.mode == "stepping" and process.epoch == action.epoch and held:
            self.stored[process.node] |= set(held)
            self.send(process, p.RankStored(*process.identity, action.epoch, tuple(held), 0.01, 1))

    def on_fence(self, process: Process, action: p.Fence) -> None:
        if not process.works or action.epoch <= process.epoch:
            return
        if process.mode == "grouping" and process.loads and self.rng.random() < 0.5:
            # Interrupt the repair: some loads are done, and one slot is partly overwritten.
            done = self.rng.randrange(len(process.loads))
            for load in process.loads[:done]:
                process.expert_map[load.layer][load.slot] = load.expert
            interrupted = process.loads[done]
            process.expert_map[interrupted.layer][interrupted.slot] = EMPTY
        process.mode, process.epoch, process.loads, process.move = "parked", action.epoch, (), None
        self.send(process, p.RankFenced(*process.identity, action.epoch, process.frozen_expert_map))

    def on_regroup(self, process: Process, action: p.Regroup) -> None:
        if not process.works or process.mode != "parked" or action.epoch < process.epoch:
            return
        process.mode, process.epoch, process.loads = "grouping", action.epoch, action.loads
        group = [self.process_of(identity) for identity in self.members[action.epoch]]
        if all(peer and peer.works and peer.mode == "grouping" and peer.epoch == action.epoch for peer in group):
            for peer in group if self.can_connect(group) else ():
                self.later(self.latency(), self.on_group_built, peer, action.epoch)

    def on_group_built(self, process: Process, epoch: int) -> None:
        if not process.works or process.mode != "grouping" or process.epoch != epoch:
            return
        if self.should_fail():
            process.mode, process.loads = "faulted", ()
            return self.send(process, p.RegroupFailed(*process.identity, epoch, "connection refused"))
        for load in process.loads:
            process.expert_map[load.layer][load.slot] = load.expert
        process.mode, process.loads = "grouped", ()
        self.send(process, p.RankRegrouped(*process.identity, epoch, {"group": 0.01, "repair": self.latency()}))

    def on_resume(self, process: Process, action: p.Resume) -> None:
        if process.mode == "grouped" and process.epoch == action.epoch:
            process.mode, process.quiesce_requested = "stepping", False
            if process.hung:
                self.watch(process)

    def kill(self, process: Process, status: str, reported: bool = True) -> None:
        if not process.alive:
            return
        self.trace.append((self.now, f"rank {process.rank} ({process.incarnation}) dies: {status}"))
        process.alive = False
        if reported or process.identity not in self.dead:  # a process stuck in the driver is never reaped
            delay = self.rng.uniform(0.1, 3.0) if self.rng.random() < 0.2 else self.latency()
            self.later(delay, self.dispatch, p.RankExited(*process.identity, status))
        group = self.members.get(process.epoch, ())
        if process.mode in ("grouping", "stepping") and process.identity in group:
            position = group.index(process.identity)
            for neighbor in {group[position - 1], group[(position + 1) % len(group)]}:
                peer = self.process_of(neighbor)
                if peer and peer.epoch == process.epoch and self.rng.random() < 0.8:
                    self.fault(peer, "connection closed by peer")

    def fault(self, process: Process, error: str, **evidence: int) -> None:
        """Fail a collective in the process."""
        if process.works and process.mode in ("grouping", "stepping"):
            kind = p.RankFault if process.mode == "stepping" else p.RegroupFailed
            process.mode, process.loads = "faulted", ()
            self.send(process, kind(*process.identity, process.epoch, error, **evidence))

    def hang(self, process: Process) -> None:
        self.trace.append((self.now, f"rank {process.rank} ({process.incarnation}) hangs, {process.mode}"))
        process.hung = True
        if process.mode in ("stepping", "faulted"):
            self.watch(process)

    def watch(self, process: Process) -> None:
        """Simulate the watchdog, which finds the hangs that no controller timeout covers."""
        self.later(self.rng.uniform(1.0, 3.0), self.kill, process, "hung, killed by the watchdog")
