"""The simulation with things that half work: links between nodes, and ranks that are slow or flaky."""

import itertools
from dataclasses import replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.placement import slots_per_rank
from elastic_daemon.controller.state import STEPPING_PHASES
from tests.unit.controller.simulation.cluster import Cluster, FaultyCluster, NoFaults, StaticExperts
from tests.unit.controller.simulation.invariants import SERVING

REPORT_S = 0.5
STANDSTILL_S = 1.5
PROBE_S = 0.75


class Network(Cluster):
    """A matrix of links, and the reports of the front end and the watchdog that show their state."""

    def __init__(self, seed):
        super().__init__(seed)
        self.broken = set()  # pairs of nodes
        self.passes_small = self.rng.random() < 0.3  # groups then form, but finish no step
        self.is_one_way = self.rng.random() < 0.3  # only one end notices
        self.fails_probes = True  # otherwise only the collectives' transport is broken
        self.begin = self.rng.uniform(3.0, 6.0)
        self.end = self.begin + self.rng.choice((0.5, 3.0, 45.0, 45.0))
        self.token_at, self.seen_tokens, self.standstill_at = 0.0, 0, 0.0
        self.later(REPORT_S, self.report)

    def choose_links(self):
        """Isolate one node, or break one of its links."""
        self.victim, *others = self.rng.sample(sorted({process.node for process in self.processes.values()}), k=2)
        peers = others if self.rng.random() < 0.4 else set(self.pods) - {self.victim}
        return {(self.victim, peer) for peer in peers}

    def is_cut(self, group):
        nodes = {process.node for process in group}
        return any(nodes.issuperset(link) for link in self.broken)

    def can_connect(self, group):
        return self.passes_small or not self.is_cut(group)

    def can_step(self, group):
        return not self.is_cut(group)

    def probe(self, node, action):
        links = self.broken if self.fails_probes else set()
        peers = {b for a, b in links if a == node} | {a for a, b in links if b == node and not self.is_one_way}
        unreachable = tuple(sorted(peers.intersection(action.nodes)))
        result = p.LinksProbed(action.serial, unreachable, node=node)
        self.supervisors.later(PROBE_S if unreachable else self.latency(), result)

    def report(self):
        if self.now < self.end + 15.0:
            self.later(REPORT_S, self.report)
        if self.serving.tokens != self.seen_tokens or not self.seen_tokens:
            self.token_at, self.seen_tokens = self.now, self.serving.tokens
        self.dispatch(p.GroupProgress(self.now - self.token_at, self.count_tokens(), 6))
        if self.controller.core.phase not in STEPPING_PHASES:
            self.standstill_at = self.now
        elif self.now - max(self.token_at, self.standstill_at) >= STANDSTILL_S:
            self.standstill_at = self.now
            self.dispatch(p.Standstill(self.epoch, "all ranks wait"))

    def count_tokens(self):
        return self.serving.tokens

    def is_idle(self):
        return self.now > self.end and super().is_idle()


class FaultyLinks(Network, FaultyCluster):
    """Links break and return among all other faults."""

    def __init__(self, seed):
        super().__init__(seed)
        self.end = self.begin + self.rng.uniform(0.1, 20.0)
        self.later(self.begin, self.break_links)
        self.later(self.end, self.broken.clear)
        self.later(self.begin + self.rng.uniform(0.0, 3.0), self.change_network)

    def change_network(self):
        if self.processes:
            node = self.rng.choice(sorted(process.node for process in self.processes.values()))
            ranks = tuple(process.identity for process in self.processes.values() if process.node == node)
            self.dispatch(p.NetworkChanged(self.rng.choice(((), ranks)), node))

    def break_links(self):
        pairs = list(itertools.combinations(sorted(self.pods), 2))
        self.broken.update(self.rng.sample(pairs, min(len(pairs), self.rng.randint(1, 3))))
        self.poison.has_acted = True  # any rank may be killed if the others cannot serve without it


class OneFault(Network):
    """Nothing else goes wrong, and the group can spare a node. So it keeps serving, and no healthy rank suffers."""

    max_wait_s = 4.0
    max_epochs = 40

    def __init__(self, seed):
        super().__init__(seed)
        self.faults, self.serving = NoFaults(self), StaticExperts(self)
        self.error_rate, self.supervisors.trap, self.poison.request = 0.0, None, None
        self.to_blame = set()  # ranks

    def make_deployment(self, seed):
        policy = super().make_deployment(seed)
        self.spares, ranks = 0, self.rng.randint(3, 4) * self.ranks_per_node
        while len(self.pods) * self.ranks_per_node < ranks:
            self.pods[name] = type(next(iter(self.pods.values())))(name := f"node{next(self.serial)}")
            self.gpus |= dict.fromkeys(self.new_gpus(name), True)
        self.uuids, self.replicas = list(self.gpus), len(self.pods)
        slots = slots_per_rank(policy.experts, ranks, self.ranks_per_node)
        costs = {"cost_limit_s": 2.9, "cost_backoff_s": 10.0, "fault_grace_s": 0.5, "max_fault_streak": 10}
        return replace(policy, target=ranks, max_ranks=ranks, slots=slots, restore=True, **costs)

    def check_action(self, action):
        match action:
            case p.KillRank(rank):
                assert rank in self.to_blame, f"kills a healthy rank: {action}"
                self.accused.add(self.processes[rank].identity)
            case p.RecordEvent("rank_parked", fields):
                assert fields["rank"] in self.to_blame, f"parks a healthy rank: {action}"
            case p.RecordEvent("requests_given_up" | "unavailable"):
                raise AssertionError(f"the healthy ranks could serve: {action}")
        super().check_action(action)

    def report(self):
        super().report()
        assert self.now - self.token_at <= self.max_wait_s, "the healthy ranks do not serve"

    def check_end(self):
        super().check_end()
        assert self.controller.status is Status.OK, self.controller.reason
        assert self.epoch <= self.max_epochs, f"{self.epoch} epochs"


class BrokenLinks(OneFault):
    def __init__(self, seed):
        super().__init__(seed)
        self.flaps = self.rng.random() < 0.3
        self.fails_probes = self.flaps or self.rng.random() < 0.7
        self.max_wait_s = 4.0 if self.fails_probes else 15.0
        self.later(self.begin, self.break_links)

    def break_links(self):
        self.links = self.choose_links()
        if not self.fails_probes:  # three rounds of pairs do not cover every link of a larger group
            self.links = {(self.victim, peer) for peer in self.pods if peer != self.victim}
        ends = set(*self.links) if len(self.links) == 1 else {self.victim}
        self.to_blame = {process.rank for process in self.processes.values() if process.node in ends}
        self.toggle()

    def toggle(self):
        self.broken = set() if self.broken or self.now >= self.end else self.links
        if self.now < self.end:
            self.later(self.rng.uniform(0.5, 3.0) if self.flaps else self.end - self.now + 1e-6, self.toggle)


class LinksInTurn(BrokenLinks):
    """One node flaps until it backs off. Then another loses its links, and the group needs the first again."""

    max_epochs = 60

    def break_links(self):
        self.fails_probes, self.max_wait_s, self.end = True, 4.0, self.begin + 30.0
        self.to_blame, nodes = set(self.processes), self.rng.sample(sorted(self.pods), 2)
        for at, seconds, node in (*((4.5 * turn, 2.5, nodes[0]) for turn in range(3)), (14.0, 16.0, nodes[1])):
            self.later(at, self.broken.update, {(node, peer) for peer in self.pods if peer != node})
            self.later(at + seconds, self.broken.clear)

    def check_action(self, action):
        if not (isinstance(action, p.RecordEvent) and action.name == "unavailable"):  # until the first has joined
            super().check_action(action)


class LossyNode(OneFault):
    """Steps only get slow, and a probe shows each of the node's links as lossy most of the time."""

    def __init__(self, seed):
        super().__init__(seed)
        self.victim, self.end = self.rng.choice(sorted(self.pods)), self.begin + 60.0
        self.tokens, self.slow_s = 0, 0.0

    def probe(self, node, action):
        self.to_blame = {process.rank for process in self.processes.values() if process.node == self.victim}
        peers = [peer for peer in action.nodes if (node == self.victim) != (peer == self.victim)]
        lossy = tuple(peer for peer in peers if self.begin <= self.now < self.end and self.rng.random() < 0.8)
        self.supervisors.later(0.2, p.LinksProbed(action.serial, lossy=lossy, node=node))

    def count_tokens(self):
        members = filter(None, map(self.process_of, self.members.get(self.epoch, ())))
        is_slow = self.begin <= self.now < self.end and any(process.node == self.victim for process in members)
        self.tokens, self.slow_s = self.tokens + (30 if is_slow else 100), self.slow_s + REPORT_S * is_slow
        return self.tokens

    def check_end(self):
        super().check_end()
        assert self.slow_s < 20.0


class FlakyRank(OneFault):
    """A rank breaks its connections once a second, and one of its peers reports that first."""

    def __init__(self, seed):
        super().__init__(seed)
        self.to_blame, self.end = {self.rng.randrange(self.policy.target)}, self.begin + 60.0
        self.late_faults = 0
        self.later(self.begin, self.break_connections)

    def break_connections(self):
        if self.now < self.end:
            self.later(1.0, self.break_connections)
        (culprit,), members = self.to_blame, self.members.get(self.epoch, ())
        reporter = self.process_of(self.rng.choice(members)) if members else None
        if self.processes[culprit].identity in members and reporter is not None and reporter.mode == "stepping":
            self.late_faults += self.now > self.begin + 30.0
            self.fault(reporter, "connection closed by peer", culprit=culprit)

    def check_end(self):
        super().check_end()
        assert self.late_faults <= 6, "each return may cost the group a few faults"


class SlowRank(OneFault):
    """The watchdog finds a straggler. It may have a hardware signal too, or the load may only be skewed."""

    def __init__(self, seed):
        super().__init__(seed)
        self.slow, self.end = self.rng.randrange(self.policy.target), self.begin + 60.0
        self.has_signal, self.is_skewed = self.rng.random() < 0.7, self.rng.random() < 0.3
        self.to_blame = {self.slow} if self.has_signal else set()
        self.tokens, self.late_slow_s, self.parkings = 0, 0.0, 0

    @property
    def is_slowed(self):
        is_member = any(rank == self.slow for rank, _ in self.members.get(self.epoch, ()))
        return self.begin <= self.now < self.end and (is_member or self.is_skewed)

    def count_tokens(self):
        self.tokens += 10 if self.is_slowed else 100
        self.late_slow_s += REPORT_S * (self.is_slowed and self.now > self.begin + 30.0)
        return self.tokens

    def report(self):
        super().report()
        if self.now >= self.begin and self.controller.status in SERVING:
            kind = p.VerdictKind.SUSPECT if self.now < self.end else p.VerdictKind.OK
            ranks = (self.processes[self.slow].identity,)
            self.dispatch(p.TelemetryVerdict(f"rank {self.slow}", ranks, kind, True, "slow", self.now, lost_share=0.9))
            if self.has_signal:
                self.dispatch(p.TelemetryVerdict("GPU", ranks, kind, True, "hw_slowdown", self.now))

    def check_action(self, action):
        super().check_action(action)
        self.parkings += isinstance(action, p.RecordEvent) and action.name == "rank_parked"

    def check_end(self):
        super().check_end()
        assert self.parkings == 1 if self.is_skewed and self.has_signal else self.parkings >= self.has_signal
        assert self.is_skewed or not self.has_signal or self.late_slow_s <= 3.0
