"""Several real controllers at once, as heads that depose each other, in virtual time.

A deposed head may be dead, or may keep running unaware. Agents learn of the new one at different times, and a stale
Service may still lead them to an old one. A head may die at any point, also between two messages or while it adopts.
"""

from __future__ import annotations

import heapq
import itertools
import os
import random
from dataclasses import dataclass, field

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.nodes.head_failover import (
    Follower,
    HeadInfo,
    NodeReport,
    ReplicatedState,
    make_portable,
    plan_adoption,
)
from elastic_daemon.controller.placement import initial, slots_per_rank
from elastic_daemon.controller.policy import Policy

SCHEDULES = int(os.environ.get("SIM_SCHEDULES", "1000")) // 8
EXPERTS = 6
LAST_ELECTION_S, END_S = 12.0, 45.0
ADOPTION_TIMEOUT_S = 3.0


@dataclass(eq=False)
class Rank:
    identity: p.Identity
    gpus: tuple[str, ...]
    experts: list[int]
    built: bool = False
    epoch: int = 0
    group: tuple[str, int] | None = None  # the head and epoch of its last regroup
    loads: tuple = ()


@dataclass(eq=False)
class Agent:
    name: str
    gpus: list[str]
    follower: Follower = field(default_factory=Follower)
    head: Head | None = None
    state: ReplicatedState | None = None
    ranks: dict[int, Rank] = field(default_factory=dict)
    obeyed_term: int = 0


class Head:
    def __init__(self, world: World, term: int) -> None:
        self.world, self.info = world, HeadInfo(f"head{term}", "lease", term)
        self.alive, self.controller = True, None
        self.agents: dict[str, Agent] = {}
        self.lineage, self.generation, self.revisions = self.info.id, 0, itertools.count()
        self.state = None
        self.nodes: dict[int, str] = {}  # by rank
        self.messages_left = world.rng.randint(1, 40) if world.is_faulty and world.rng.random() < 0.3 else -1

    def on_connect(self, agent: Agent) -> None:
        self.agents[agent.name] = agent
        if self.controller is not None:  # too late for the adoption
            agent.ranks.clear()
            agent.state = self.state
            self.report_gpus()
        elif len(self.agents) == 1:
            self.world.later(ADOPTION_TIMEOUT_S, self.take_over)
        if len(self.agents) == len(self.world.agents):
            self.take_over()

    def on_disconnect(self, agent: Agent) -> None:
        if self.agents.pop(agent.name, None) and self.controller is not None:
            live = self.controller.health_snapshot(self.world.now).ranks
            lost = tuple((r.rank, r.incarnation) for r in live if self.nodes.get(r.rank) == agent.name)
            self.dispatch(p.HostLost(lost, "silent"))
            self.report_gpus()

    def report_gpus(self) -> None:
        self.dispatch(p.GpusSeen(tuple(p.GpuSeen(gpu, True) for a in self.agents.values() for gpu in a.gpus)))

    def take_over(self) -> None:
        if not self.alive or self.controller is not None:
            return
        world = self.world
        agents = [agent for agent in self.agents.values() if agent.head is self]
        reports = {
            agent.name: NodeReport(agent.state, frozenset(rank.identity for rank in agent.ranks.values()))
            for agent in agents
            if agent.state and agent.ranks
        }
        adoption = plan_adoption(reports)
        for agent in agents:
            adopted = {i for i, node in adoption.ranks.items() if node == agent.name} if adoption else ()
            agent.ranks = {number: rank for number, rank in agent.ranks.items() if rank.identity in adopted}
        pool = GpuPool([gpu for agent in self.agents.values() for gpu in agent.gpus], 1, 0.1)
        self.controller = Controller(world.policy, world.now, pool)
        if adoption is None:
            return self.execute(self.controller.start(world.now))
        self.lineage, self.generation = adoption.state.lineage, adoption.state.generation
        self.nodes = {rank: node for (rank, _), node in adoption.ranks.items()}
        snapshot = adoption.state.controller
        self.execute(self.controller.restore(world.now, snapshot, adoption.ranks, FrontendState.READY, ()))
        self.report_gpus()
        for agent in agents:
            for rank in agent.ranks.values():
                if rank.built:
                    world.report(agent, p.RankReady(*rank.identity, 1, (tuple(rank.experts),), rank.gpus[0]))

    def dispatch(self, event) -> None:
        if self.alive and self.controller is not None:
            self.execute(self.controller.handle(event, self.world.now))

    def execute(self, actions) -> None:
        for action in actions:
            match action:
                case p.SaveSnapshot(snapshot):
                    version = self.lineage, self.generation, next(self.revisions)
                    self.state = ReplicatedState("config", *version, make_portable(snapshot), {})
                    for name in tuple(self.agents):
                        self.send(name, self.state)
                case p.StartRank():
                    self.nodes[action.rank] = gpu_node(action.gpus[0])
                    self.send(self.nodes[action.rank], action)
                case p.KillRank() | p.Quiesce() | p.Fence() | p.Regroup() | p.Resume():
                    self.send(self.nodes.get(action.rank), action)
                case p.StartFrontend():
                    self.world.later(0.1, self.dispatch, p.FrontendReady())
                case p.Exit():
                    self.alive = False

    def send(self, node: str | None, message) -> None:
        self.messages_left -= self.world.now < LAST_ELECTION_S
        self.alive = self.alive and self.messages_left != 0
        if self.alive and node in self.agents:
            self.world.later(self.world.latency[node], self.world.deliver, self, self.agents[node], message)


class World:
    def __init__(self, seed: int, *, is_faulty: bool) -> None:
        self.rng = rng = random.Random(seed)
        self.is_faulty, self.now, self.queue, self.sequence = is_faulty, 0.0, [], itertools.count()
        nodes, size = rng.randint(2, 3), rng.randint(1, 2)
        names = [f"node{index}" for index in range(nodes + (is_faulty and rng.random() < 0.5))]
        self.agents = [Agent(name, [f"GPU-{name}{index}@{name}" for index in range(size)]) for name in names]
        self.latency = {name: rng.uniform(0.001, 0.05) for name in names}  # constant, so that messages stay in order
        slots = slots_per_rank(EXPERTS, nodes * size, size)
        self.policy = Policy(nodes * size, EXPERTS, slots, restore=True, respread=False, start_timeout_s=5.0)
        self.heads = [Head(self, 1)]
        self.refused_commands = 0
        for agent in self.agents:
            self.probe(agent)

    def later(self, delay_s, callback, *args) -> None:
        heapq.heappush(self.queue, (self.now + delay_s, next(self.sequence), callback, args))

    def run_until(self, end_s: float) -> None:
        while self.now < end_s:
            ticking = [h for h in self.heads if h.alive and h.controller and h.controller.next_deadline() is not None]
            head = min(ticking, key=lambda head: head.controller.next_deadline(), default=None)
            if head is not None and head.controller.next_deadline() <= self.queue[0][0]:
                self.now = max(self.now, head.controller.next_deadline())
                head.dispatch(p.Tick())
            else:
                self.now, _, callback, args = heapq.heappop(self.queue)
                callback(*args)

    def elect(self) -> None:
        self.heads[-1].alive &= self.rng.random() < 0.5
        self.heads.append(Head(self, len(self.heads) + 1))

    def probe(self, agent: Agent) -> None:
        slow = self.is_faulty and self.now < LAST_ELECTION_S and self.rng.random() < 0.1
        self.later(self.rng.uniform(0.1, 5.0 if slow else 0.5), self.probe, agent)
        head = self.rng.choice(self.heads) if self.rng.random() < 0.2 else self.heads[-1]
        responds = agent.head is not None and agent.head.alive and self.rng.random() < 0.9
        if head.alive and agent.follower.consider(head.info, head_responds=responds):
            if agent.head is not None:
                self.later(self.rng.uniform(0.0, 1.5), agent.head.on_disconnect, agent)
            agent.head = head
            head.on_connect(agent)

    def report(self, agent: Agent, event) -> None:
        if agent.head.controller is not None:  # otherwise it learns the ranks' state when it takes over
            self.later(self.latency[agent.name], agent.head.dispatch, event)

    def kill_any_rank(self) -> None:
        agent = self.rng.choice(self.agents)
        if agent.ranks:
            self.report(agent, p.RankExited(*agent.ranks.pop(self.rng.choice(list(agent.ranks))).identity, "killed"))

    def deliver(self, head: Head, agent: Agent, message) -> None:
        if head.info != agent.follower.head:  # the hub and the proxy check this id on every connection
            self.refused_commands += not isinstance(message, ReplicatedState)
            return
        assert head.info.term >= agent.obeyed_term, "obeys a deposed head"
        agent.obeyed_term = head.info.term
        if isinstance(message, ReplicatedState):
            agent.state = message
        elif isinstance(message, p.StartRank):
            used = {gpu for rank in agent.ranks.values() for gpu in rank.gpus}
            assert used.isdisjoint(message.gpus) and message.rank not in agent.ranks, "two ranks in one place"
            experts = initial(EXPERTS, 1, message.members, message.slots).expert_maps[message.rank][0].tolist()
            rank = agent.ranks[message.rank] = Rank((message.rank, message.incarnation), message.gpus, experts)
            self.later(self.rng.uniform(0.1, 1.0), self.on_built, agent, rank)
        elif (rank := agent.ranks.get(message.rank)) is not None:
            self.obey(head, agent, rank, message)

    def on_built(self, agent: Agent, rank: Rank) -> None:
        if rank in agent.ranks.values():
            rank.built = True
            self.report(agent, p.RankReady(*rank.identity, 1, (tuple(rank.experts),), rank.gpus[0]))

    def obey(self, head: Head, agent: Agent, rank: Rank, action) -> None:
        match action:
            case p.KillRank():
                self.report(agent, p.RankExited(*agent.ranks.pop(action.rank).identity, "killed"))
            case p.Quiesce():
                self.report(agent, p.RankQuiesced(*rank.identity, action.epoch))
            case p.Fence():
                assert action.epoch > rank.epoch, "reuses an epoch, so the rank would ignore the fence"
                rank.epoch, rank.group = action.epoch, None
                self.report(agent, p.RankFenced(*rank.identity, action.epoch, (tuple(rank.experts),)))
            case p.Regroup():
                rank.epoch, rank.group, rank.loads = action.epoch, (head.info.id, action.epoch), action.loads
                group = [(a, r) for a in self.agents for r in a.ranks.values() if r.group == rank.group]
                if len(group) == len(action.members):
                    for member_agent, member in group:
                        for load in member.loads:
                            member.experts[load.slot] = load.expert
                        self.report(member_agent, p.RankRegrouped(*member.identity, action.epoch, {}))

    @property
    def ranks(self) -> list[Rank]:
        return [rank for agent in self.agents for rank in agent.ranks.values()]

    def assert_last_head_serves(self) -> None:
        head = self.heads[-1]
        assert head.controller.status is Status.OK, head.controller.describe()
        assert sorted(rank.identity[0] for rank in self.ranks) == list(range(self.policy.target))
        assert {rank.group for rank in self.ranks} == {(head.info.id, head.controller.epoch)}
        assert {expert for rank in self.ranks for expert in rank.experts} >= set(range(EXPERTS))


def test_a_failover_keeps_every_rank_whatever_the_old_head_does():
    refused_commands = 0
    for seed in range(SCHEDULES):
        world = World(seed, is_faulty=False)
        world.run_until(6.0)
        ranks = world.ranks
        world.elect()
        world.run_until(20.0)
        world.assert_last_head_serves()
        assert world.ranks == ranks, f"seed {seed}"
        refused_commands += world.refused_commands
    assert refused_commands


@pytest.mark.parametrize("batch", range(2))
def test_the_last_head_serves_after_elections_among_other_faults(batch):
    for seed in range(batch, SCHEDULES, 2):
        world = World(seed, is_faulty=True)
        for _ in range(world.rng.randint(0, 4)):
            world.later(at := world.rng.uniform(0.0, LAST_ELECTION_S), world.elect)
            world.later(max(0.0, at + world.rng.uniform(-1.0, 1.0)), world.kill_any_rank)
        world.later(LAST_ELECTION_S, world.elect)
        try:
            world.run_until(END_S)
            world.assert_last_head_serves()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}, t={world.now:.3f}") from error


@pytest.mark.parametrize(
    ("current", "candidate", "if_responsive", "if_silent"),
    [
        (HeadInfo("a"), HeadInfo("b"), False, True),
        (HeadInfo("a", "uid", 2), HeadInfo("b", "uid", 3), True, True),
        (HeadInfo("a", "uid", 2), HeadInfo("b", "uid", 1), False, False),
        (HeadInfo("a", "uid", 2), HeadInfo("b", "recreated", 1), False, True),
        (HeadInfo("a", "uid", 2), HeadInfo("b"), False, True),
        (HeadInfo("a", "uid", 2), HeadInfo("a", "uid", 2), False, False),
    ],
)
def test_which_head_supersedes_the_current_one(current, candidate, if_responsive, if_silent):
    for responds, expected in ((True, if_responsive), (False, if_silent)):
        follower = Follower()
        assert follower.consider(current, head_responds=False)
        assert follower.consider(candidate, head_responds=responds) is expected
        assert follower.head == (candidate if expected else current)
