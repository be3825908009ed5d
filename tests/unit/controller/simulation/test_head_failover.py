"""Several real controllers at once, as heads that depose each other, in virtual time.

A deposed head may be dead, or may keep running unaware. Agents learn of the new one at different times, and a stale
Service may still lead them to an old one. A head may die at any point, also between two messages or while it adopts.
Nodes may be cut off for a while. Each head admits and drops them with the real roster. Without an election, there are
no terms, and an operator moves the address.
"""

from __future__ import annotations

import heapq
import itertools
import os
import random
from dataclasses import dataclass, field
from functools import partial

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE, GpuPool, node_of
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.membership import RankState, Status
from elastic_daemon.controller.nodes import roster as r
from elastic_daemon.controller.nodes.admission import Admission, JoinRequirements
from elastic_daemon.controller.nodes.head_failover import Follower, HeadInfo, ReplicatedState, is_deposed, make_portable
from elastic_daemon.controller.nodes.timeouts import ESSENTIAL_NODE_TIMEOUT_S, NodeTimeouts
from elastic_daemon.controller.placement import initial, slots_per_rank
from elastic_daemon.controller.policy import Policy
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.zygote_messages import ModelInfo

SCHEDULES = int(os.environ.get("SIM_SCHEDULES", "1000")) // 8
EXPERTS = 6
LAST_ELECTION_S, END_S = 12.0, 75.0
POLL_S = 0.25
MODEL = ModelInfo("model", EXPERTS, 3)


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
    connection: Connection | None = None
    cut_off_until: float = 0.0
    fence_word: int = 0
    daemon_id: str = ""
    state: ReplicatedState | None = None
    ranks: dict[int, Rank] = field(default_factory=dict)
    obeyed_term: int = 0


@dataclass(eq=False)
class Connection:
    head: Head
    agent: Agent


class Head:
    """The supervisor's part: it feeds the roster and the controller, and delivers their output."""

    def __init__(self, world: World, term: int) -> None:
        self.world, self.info = world, HeadInfo(f"head{term}", *(("lease", term) if world.has_lease else ()))
        self.alive, self.controller, self.pending = True, None, []
        self.roster, self.connections = r.Roster(), {}
        self.roster.on_gpus(HEAD_NODE, ())
        self.admission, self.timeouts = Admission(self.roster, "", ""), NodeTimeouts(self.roster, world.now)
        self.admission.open(JoinRequirements(self.info.id, "config", MODEL), may_adopt=True)
        self.lineage, self.generation, self.revisions = self.info.id, 0, itertools.count()
        self.state, self.lost_nodes, self.heads = None, [], ()
        self.messages_left = world.rng.randint(1, 40) if world.is_faulty and world.rng.random() < 0.3 else -1
        self.starting = self.start()
        world.later(POLL_S, self.poll)

    def poll(self) -> None:
        if not self.alive:
            return
        self.world.later(POLL_S, self.poll)
        if self.controller is None:
            return next(self.starting, None)
        self.timeouts.check(self.world.now, self.controller.can_serve_without)
        self.flush()

    def wait(self, get_timeout_s):
        started_at = self.world.now
        while (timeout_s := get_timeout_s()) is not None and self.world.now < started_at + timeout_s:
            yield

    def start(self):
        world, admission, policy = self.world, self.admission, self.world.policy
        yield from self.wait(lambda: None if admission.has_capacity(policy.target) else END_S)
        yield from self.wait(partial(admission.offer_timeout_s, policy.min_ranks))
        adoption = admission.adopt_ranks()
        self.flush()
        yield from self.wait(partial(admission.rejoin_timeout_s, END_S))
        self.heads = admission.heads
        self.controller = Controller(policy, world.now, GpuPool(self.roster.worker_gpus, 1, 0.1))
        if adoption is None:
            self.execute(self.controller.start(world.now))
        else:
            self.lineage, self.generation = adoption.state.lineage, adoption.state.generation
            alive, snapshot = self.roster.take_reconnected(), adoption.state.controller
            self.execute(self.controller.restore(world.now, snapshot, alive, FrontendState.READY, ()))
        self.roster.publish_gpus()
        self.flush()
        for event in self.pending:
            self.dispatch(event)

    def on_connect(self, connection: Connection, application: r.Application) -> None:
        refusal = self.admission.screen(application.node, "", "", self.world.now)
        self.flush()
        if refusal is not None:
            return self.world.close(connection)
        self.connections[application.node] = connection
        self.admission.on_connect(application, self.world.now)
        self.flush()

    def on_message(self, connection: Connection, message) -> None:
        name = connection.agent.name
        if self.connections.get(name) is not connection:
            return
        self.timeouts.on_heard(name, self.world.now)
        match message:
            case "closed":
                self.roster.drop(name, "disconnected")
            case "configured":
                self.admission.on_configured(name, MODEL, ())
            case m.EpochFenced(epoch):
                self.roster.barrier.on_fenced(name, epoch)
            case p.RankExited(rank, incarnation):
                if self.roster.remove_rank(name, (rank, incarnation)):
                    self.dispatch(message)
            case _ if message != "heartbeat":
                self.dispatch(message)
        self.flush()

    def flush(self) -> None:
        for output in self.roster.flush():
            match output:
                case r.InviteNode(node) | r.KillUnknownRank(node):
                    self.send(node, output)
                case r.AcceptNode(node):
                    if self.state is not None:
                        self.send(node, self.state)
                case r.DisconnectNode(node):
                    self.lost_nodes.append(node)
                    self.world.close(self.connections.pop(node))
                case r.StepDown():
                    assert not self.world.has_lease, "agents never return to a lower term"
                    self.alive = False
                    self.world.later(1.0, self.world.start_head)  # as systemd does
                case p.GpusSeen() if self.controller is None:
                    pass  # the controller starts with the current list
                case p.RecordEvent():
                    assert output.name != "host_refused"
                case _:
                    self.dispatch(output)
        for action in self.roster.barrier.release():
            node = next((node.name for node in self.roster.workers for i in node.ranks if i[0] == action.rank), None)
            if isinstance(action, p.Fence) and self.alive:
                starting = {one.identity for one in self.controller.core.ranks.in_states(RankState.STARTING)}
                nodes = (node for node in self.roster.workers if set(node.ranks) - starting)
                agents = (self.connections[node.name].agent for node in nodes)
                assert all(agent.fence_word >= action.epoch for agent in agents if agent.head is self), "too early"
            self.send(node, action)

    def dispatch(self, event) -> None:
        if self.controller is None:
            self.pending.append(event)
        elif self.alive:
            self.execute(self.controller.handle(event, self.world.now))

    def dispatch_and_flush(self, event) -> None:
        self.dispatch(event)
        self.flush()

    def execute(self, actions) -> None:
        roster = self.roster
        for action in actions:
            match action:
                case p.SaveSnapshot(snapshot):
                    version = self.lineage, self.generation, next(self.revisions)
                    self.state = ReplicatedState("config", *version, make_portable(snapshot), {}, "", self.heads)
                    for node in roster.workers:
                        if node.has_joined or node.ranks:
                            self.send(node.name, self.state)
                case p.StartRank(rank, incarnation) if (name := node_of(action.gpus)) not in roster.nodes:
                    self.world.later(0.0, self.dispatch_and_flush, p.RankFailed(rank, incarnation, "lost", False))
                case p.StartRank(rank, incarnation):
                    roster.add_rank(name, (rank, incarnation))
                    self.send(name, action)
                case p.KillRank(rank, incarnation):
                    self.send(roster.find_node((rank, incarnation)), action)
                case p.Quiesce() | p.Fence() | p.Regroup() | p.Resume():
                    if isinstance(action, p.Fence) and action.epoch > roster.barrier.epoch:
                        roster.begin_fence(action.epoch)
                        for node in roster.workers:
                            self.send(node.name, m.FenceEpoch(action.epoch))
                    roster.barrier.submit(action)
                case p.StartFrontend():
                    self.world.later(0.1, self.dispatch_and_flush, p.FrontendReady())
                case p.Exit():
                    self.alive = False

    def send(self, node: str | None, message) -> None:
        self.messages_left -= self.world.now < LAST_ELECTION_S
        self.alive = self.alive and self.messages_left != 0
        if self.alive and (connection := self.connections.get(node)):
            self.world.transmit(connection.agent, self.world.deliver, connection, message)


class World:
    def __init__(self, seed: int, *, is_faulty: bool, has_lease: bool = True) -> None:
        self.rng = rng = random.Random(seed)
        self.has_lease = has_lease
        self.is_faulty, self.now, self.queue, self.sequence = is_faulty, 0.0, [], itertools.count()
        nodes, size = rng.randint(2, 3), rng.randint(1, 2)
        names = [f"node{index}" for index in range(nodes + (is_faulty and rng.random() < 0.5))]
        self.agents = [Agent(name, [f"GPU-{name}{index}" for index in range(size)]) for name in names]
        self.latency = {name: rng.uniform(0.001, 0.05) for name in names}  # constant, so that messages stay in order
        slots = slots_per_rank(EXPERTS, nodes * size, size)
        self.policy = Policy(nodes * size, EXPERTS, slots, restore=True, respread=False, start_timeout_s=5.0)
        self.heads = []
        self.start_head()
        self.refused_commands = 0
        for agent in self.agents:
            self.probe(agent)
            self.send_heartbeat(agent)

    def later(self, delay_s, callback, *args) -> None:
        heapq.heappush(self.queue, (self.now + delay_s, next(self.sequence), callback, args))

    def run_until(self, end_s: float) -> None:
        while self.now < end_s:
            ticking = [h for h in self.heads if h.alive and h.controller and h.controller.next_deadline() is not None]
            head = min(ticking, key=lambda head: head.controller.next_deadline(), default=None)
            if head is not None and head.controller.next_deadline() <= self.queue[0][0]:
                self.now = max(self.now, head.controller.next_deadline())
                head.dispatch_and_flush(p.Tick())
            else:
                self.now, _, callback, args = heapq.heappop(self.queue)
                callback(*args)

    def elect(self) -> None:
        self.heads[-1].alive &= self.rng.random() < 0.5
        self.start_head()

    def start_head(self) -> None:
        self.addressed = Head(self, len(self.heads) + 1)
        self.heads.append(self.addressed)

    def freeze_and_replace(self) -> None:
        """The head wakes up after its nodes have left it."""
        frozen = self.addressed
        frozen.alive = False
        self.start_head()
        self.run_until(self.now + 8.0)
        frozen.alive = True
        frozen.poll()
        self.run_until(self.now + ESSENTIAL_NODE_TIMEOUT_S + 2.0)
        assert frozen.controller.status is Status.UNAVAILABLE

    def probe(self, agent: Agent) -> None:
        slow = self.is_faulty and self.now < LAST_ELECTION_S and self.rng.random() < 0.1
        self.later(self.rng.uniform(0.1, 5.0 if slow else 0.5), self.probe, agent)
        head = self.rng.choice(self.heads) if self.has_lease and self.rng.random() < 0.2 else self.addressed
        responds = agent.head is not None and agent.head.alive and self.rng.random() < 0.9
        if head.alive and agent.follower.consider(head.info, head_responds=responds):
            if agent.connection is not None:
                self.report(agent, "closed")
            agent.head = head
            self.connect(agent)

    def transmit(self, agent: Agent, callback, *args) -> None:
        """As with TCP, what is sent while a node is cut off arrives afterwards, in order."""
        arrives_at = max(self.now, agent.cut_off_until) + self.latency[agent.name]
        heapq.heappush(self.queue, (arrives_at, next(self.sequence), callback, args))

    def cut_off(self, agent: Agent, seconds: float) -> None:
        agent.cut_off_until = max(agent.cut_off_until, self.now + seconds)

    def connect(self, agent: Agent) -> None:
        agent.connection = connection = Connection(agent.head, agent)
        ranks = {rank.identity: () for rank in agent.ranks.values()}
        application = r.Application(agent.name, tuple(agent.gpus), agent.daemon_id, ranks, agent.state)
        self.transmit(agent, lambda: connection.head.alive and connection.head.on_connect(connection, application))
        for rank in agent.ranks.values():
            if rank.built:
                self.on_built(agent, rank)

    def close(self, connection: Connection) -> None:
        agent = connection.agent
        self.transmit(agent, self.later, 0.2, lambda: agent.connection is connection and self.connect(agent))

    def send_heartbeat(self, agent: Agent) -> None:
        self.later(0.4, self.send_heartbeat, agent)
        self.report(agent, "heartbeat")

    def report(self, agent: Agent, message) -> None:
        if (connection := agent.connection) is not None:
            self.transmit(agent, lambda: connection.head.alive and connection.head.on_message(connection, message))

    def kill_any_rank(self) -> None:
        agent = self.rng.choice(self.agents)
        if agent.ranks:
            self.report(agent, p.RankExited(*agent.ranks.pop(self.rng.choice(list(agent.ranks))).identity, "killed"))

    def deliver(self, connection: Connection, message) -> None:
        head, agent = connection.head, connection.agent
        if connection is not agent.connection:  # an agent closes all connections to a head that it has left
            self.refused_commands += not isinstance(message, ReplicatedState)
            return
        assert head.info.term >= agent.obeyed_term, "obeys a deposed head"
        agent.obeyed_term = head.info.term
        if isinstance(message, ReplicatedState):
            agent.state = message
        elif isinstance(message, r.InviteNode):
            if agent.daemon_id != head.info.id and not (message.adopt and agent.ranks):
                agent.ranks, agent.fence_word, agent.state = {}, 0, agent.state if message.adopt else None
            agent.daemon_id = head.info.id
            self.report(agent, "configured")
        elif isinstance(message, r.KillUnknownRank):
            agent.ranks = {number: rank for number, rank in agent.ranks.items() if rank.identity != message.identity}
        elif isinstance(message, m.FenceEpoch):
            agent.fence_word = max(agent.fence_word, message.epoch)
            self.report(agent, m.EpochFenced(message.epoch))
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


def test_a_replaced_head_that_gets_its_address_back_keeps_ranks_and_exclusions():
    for seed in range(max(1, SCHEDULES // 5)):
        world = World(seed, is_faulty=False, has_lease=False)
        world.run_until(6.0)
        if world.rng.random() < 0.3:  # the head timeout has passed, so the second head has nothing to adopt
            for agent in world.agents:
                agent.ranks, agent.state = {}, None
        for _ in range(world.rng.randint(1, 3)):
            world.freeze_and_replace()
        excluded = world.rng.randrange(world.policy.target)
        world.addressed.dispatch_and_flush(p.RankCommand("exclude", excluded, p.RankOperation.EXCLUDE, 5.0))
        world.run_until(world.now + 5.0)
        ranks = world.ranks
        assert len(ranks) == world.policy.target - 1, f"seed {seed}"

        world.addressed.alive, world.addressed = False, world.rng.choice(world.heads[:-1])
        world.run_until(world.now + 20.0)
        assert world.ranks == ranks, f"seed {seed}"
        head = world.addressed
        assert head.controller.status is Status.DEGRADED, f"seed {seed}"
        assert {rank.group for rank in ranks} == {(head.info.id, head.controller.epoch)}, f"seed {seed}"


def test_a_late_node_does_not_depose_a_new_head():
    """Its state is from more adoptions than the new head has seen, but from before that head."""
    state = ReplicatedState("config", "a", 5, 0, None, {}, "", ("a", "b"))
    assert [is_deposed(head, "b", state) for head in "abc"] == [True, False, False]
    assert is_deposed("b", "c", state), "c has invited the node, and died before it sent a state"


@pytest.mark.parametrize("batch", range(2))
def test_the_last_head_serves_after_elections_among_other_faults(batch):
    for seed in range(batch, SCHEDULES, 2):
        world = World(seed, is_faulty=True)
        for _ in range(world.rng.randint(0, 4)):
            world.later(at := world.rng.uniform(0.0, LAST_ELECTION_S), world.elect)
            world.later(max(0.0, at + world.rng.uniform(-1.0, 1.0)), world.kill_any_rank)
        for _ in range(world.rng.randint(0, 2)):
            at, agent = world.rng.uniform(0.0, LAST_ELECTION_S + 5.0), world.rng.choice(world.agents)
            world.later(at, world.cut_off, agent, world.rng.choice((0.7, 3.0, 20.0)))
        world.later(LAST_ELECTION_S, world.elect)
        try:
            world.run_until(END_S)
            world.assert_last_head_serves()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}, t={world.now:.3f}") from error


@pytest.mark.parametrize(
    ("silent_s", "all_nodes", "are_lost"),
    [(0.7, False, False), (3.0, False, True), (10.0, True, False), (ESSENTIAL_NODE_TIMEOUT_S + 2.0, True, True)],
)
def test_silent_nodes_are_dropped_only_if_that_helps_or_they_stay_silent(silent_s, all_nodes, are_lost):
    for seed in range(max(1, SCHEDULES // 10)):
        world = World(seed, is_faulty=False)
        world.run_until(6.0)
        ranks, silent = world.ranks, world.agents if all_nodes else world.agents[:1]
        for agent in silent:
            world.cut_off(agent, silent_s)
        world.run_until(40.0)
        world.assert_last_head_serves()
        assert sorted(world.heads[0].lost_nodes) == [agent.name for agent in silent if are_lost], f"seed {seed}"
        assert world.ranks == ranks, f"seed {seed}: ranks that were only cut off keep their processes"


@pytest.mark.parametrize("all_nodes", [False, True])
def test_a_head_claims_to_serve_only_while_it_hears_from_enough_nodes(all_nodes):
    """The claim keeps standbys from taking over, so it must end before they first ask, and outlast a recovery."""
    for seed in range(max(1, SCHEDULES // 10)):
        world = World(seed, is_faulty=False)
        world.run_until(6.0)
        (head,) = world.heads
        for agent in world.agents if all_nodes else world.agents[:1]:
            world.cut_off(agent, 30.0)
        world.run_until(7.0)
        while world.now < 25.0:
            status, can_serve_without = head.controller.status, head.controller.can_serve_without
            assert head.timeouts.is_serving(status, world.now, can_serve_without) is not all_nodes, f"seed {seed}"
            world.run_until(world.now + 0.01)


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
