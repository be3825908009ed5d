"""How many Ray nodes the daemon books, and which it gives back."""

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass, field

import pytest

from elastic_daemon.cluster.ray.pool_size import (
    HEAD_NODE,
    JOIN_TIMEOUT_S,
    RELEASE_AFTER_S,
    REPLACE_AFTER_S,
    GroupReport,
    PoolPlan,
    PoolSizer,
    count_needed_ranks,
)


def booked(nodes: Iterable[str]) -> dict[str, int]:
    return dict.fromkeys(nodes, 2)


def report(ranks: dict[str, int] | None = None, may_move: bool = True, **capacity: int) -> GroupReport:
    return GroupReport(capacity, ranks or {}, may_move)


@pytest.mark.parametrize(("max_ranks", "local_ranks", "nodes"), [(4, 2, 1), (5, 2, 2), (4, 0, 2), (2, 2, 0), (4, 1, 2)])
def test_nodes_are_booked_at_once_before_the_first_report(max_ranks: int, local_ranks: int, nodes: int) -> None:
    assert PoolSizer(max_ranks, local_ranks, 2, max_ranks).update(0, {}, (), None) == PoolPlan(book=nodes)


@pytest.mark.parametrize("lost", [{"localhost": 2, "a": 1}, {"localhost": 1, "a": 2}, {"localhost": 2}])
def test_lost_gpu_is_replaced_unless_it_returns_soon(lost: dict[str, int]) -> None:
    sizer, whole = PoolSizer(4, 2, 2, 4), report(localhost=2, a=2)
    for now, seen in enumerate((whole, report(**lost), whole)):
        assert sizer.update(now, booked(["a"]), (), seen) == PoolPlan()
    assert sizer.update(100, booked(["a"]), (), report(**lost)) == PoolPlan()
    assert sizer.update(100 + REPLACE_AFTER_S, booked(["a"]), (), report(**lost)) == PoolPlan(book=1)
    assert sizer.update(1000, booked(["a", "b"]), (), report(**lost)) == PoolPlan(), "b is joining"


def test_lost_node_is_replaced_at_once_even_without_a_supervisor() -> None:
    sizer = PoolSizer(4, 0, 2, 4)
    assert sizer.update(0, booked(["a", "b"]), (), report(a=2, b=2)) == PoolPlan()
    assert sizer.update(1, booked(["a"]), (), None) == PoolPlan(book=1)


def test_agent_without_an_actor_still_counts() -> None:
    assert PoolSizer(4, 0, 2, 4).update(0, booked(["a"]), (), report(a=2, b=2)) == PoolPlan()


def test_agent_that_never_joins_is_replaced_but_not_during_startup() -> None:
    sizer = PoolSizer(4, 2, 2, 4)
    for now in (0, JOIN_TIMEOUT_S, 2 * JOIN_TIMEOUT_S):
        assert sizer.update(now, booked(["a"]), (), None) == PoolPlan()
    assert sizer.update(now, booked(["a"]), (), report(localhost=2)) == PoolPlan()
    assert sizer.update(now + REPLACE_AFTER_S, booked(["a"]), (), report(localhost=2)) == PoolPlan(book=1)


def test_pool_stops_growing_if_every_node_is_bad() -> None:
    sizer, agents = PoolSizer(4, 0, 2, 4), []
    for now in range(0, 2000, 10):
        plan = sizer.update(now, booked(agents), (), report(**dict.fromkeys(agents, 0)))
        agents += [f"n{now}"] * min(plan.book, 1)
    assert (len(agents), plan) == (4, PoolPlan(at_limit=True))


@pytest.mark.parametrize(
    ("seen", "released"),
    [
        (report({"a": 2, "b": 1, "c": 1}, a=2, b=2, c=2), "b"),
        (report({"a": 2, "b": 1, "c": 1}, may_move=False, a=2, b=2, c=2), None),
        (report({"a": 2, "b": 2}, may_move=False, a=2, b=2, c=2), "c"),
        (report({"a": 2, "b": 2}, a=2, b=2, c=1), None),
        (report({"a": 2, "b": 2}, a=2, b=2), None),
    ],
    ids=["fewest ranks", "ranks may not move", "idle", "bad GPU", "another is joining"],
)
def test_surplus_node_is_released(seen: GroupReport, released: str | None) -> None:
    sizer = PoolSizer(4, 0, 2, 4)
    assert sizer.update(0, booked("abc"), (), seen) == PoolPlan()
    assert sizer.update(RELEASE_AFTER_S, booked("abc"), (), seen) == PoolPlan(release=released)


def test_report_is_read_from_health() -> None:
    gpus = ["GPU-1", "GPU-2@a", "GPU-3@a", None]
    health = {"status": "ok", "capacity": {HEAD_NODE: 1, "a": 2}, "ranks": [{"gpu": gpu} for gpu in gpus]}
    assert GroupReport.from_health(health, True) == report({HEAD_NODE: 1, "a": 2}, localhost=1, a=2)
    assert not GroupReport.from_health(health, False).may_move_ranks
    assert not GroupReport.from_health({**health, "status": "degraded"}, True).may_move_ranks
    assert GroupReport.from_health({**health, "status": "starting"}, True) is None


def follow(sizer: PoolSizer, now: float, hosts: str, nodes: str, target: int = 0, **autoscale: object) -> PoolPlan:
    """Update `sizer` from `/health`. `hosts` has the node of each rank."""
    health = {
        "status": "ok",
        "data_parallel_size": {"target": target or len(hosts)},
        "capacity": booked(nodes),
        "ranks": [{"gpu": f"GPU-{rank}@{host}"} for rank, host in enumerate(hosts)],
        "autoscale": {"mode": "on", "enabled": True, **autoscale} if autoscale else None,
    }
    sizer.resize(count_needed_ranks(health))
    return sizer.update(now, booked(nodes), (), GroupReport.from_health(health, True))


def test_pool_follows_the_target_and_not_the_maximum() -> None:
    sizer = PoolSizer(32, 0, 2, initial_ranks=2)
    assert sizer.update(0, {}, (), None) == PoolPlan(book=1)
    assert follow(sizer, 1, "aa", "a") == PoolPlan()
    assert follow(sizer, 2, "aa", "a", target=6) == PoolPlan(book=2)
    assert follow(sizer, 3, "aa", "abc") == PoolPlan()
    assert follow(sizer, 3 + RELEASE_AFTER_S, "aa", "abc") == PoolPlan(release="b")


def test_pool_follows_the_recommended_size() -> None:
    sizer = PoolSizer(8, 0, 2, initial_ranks=2)
    assert follow(sizer, 1, "aa", "a", recommended_ranks=2) == PoolPlan()
    assert follow(sizer, 2, "aa", "a", recommended_ranks=5) == PoolPlan(book=2)
    assert sizer.update(3, booked("ab"), (), None) == PoolPlan(book=1), "the size outlasts a supervisor"
    for now in (100, 100 + RELEASE_AFTER_S):
        assert follow(sizer, now, "aabbc", "abc", target=2, recommended_ranks=2) == PoolPlan(), (
            "no rank has retired yet"
        )
    assert follow(sizer, 200, "aacc", "abc", recommended_ranks=4) == PoolPlan()
    assert follow(sizer, 200 + RELEASE_AFTER_S, "aacc", "abc", recommended_ranks=4) == PoolPlan(release="b")


def test_idle_node_is_kept_if_demand_returns() -> None:
    sizer = PoolSizer(4, 0, 2, initial_ranks=2)
    for now, recommended in ((0, 2), (RELEASE_AFTER_S - 1, 3), (RELEASE_AFTER_S, 2)):
        assert follow(sizer, now, "aa", "ab", recommended_ranks=recommended) == PoolPlan()


@pytest.mark.parametrize("autoscale", [{"mode": "advise"}, {"enabled": False}])
def test_advice_books_no_node(autoscale: dict[str, object]) -> None:
    assert follow(PoolSizer(8, 0, 2, 2), 0, "aa", "a", recommended_ranks=8, **autoscale) == PoolPlan()


def test_partly_free_nodes_count_as_what_was_booked() -> None:
    sizer, agents = PoolSizer(4, 0, 4, 4), {"a": 1, "b": 1, "c": 1}
    assert sizer.update(0, agents, (), None) == PoolPlan(book=1)
    agents["d"] = 2
    assert sizer.update(1, agents, (), report(**agents)) == PoolPlan()
    assert sizer.update(1 + RELEASE_AFTER_S, agents, (), report(**agents)) == PoolPlan(release="a")


@dataclass
class Node:
    joins_at: float
    bad_gpus: int = 0
    exits_at: float = math.inf


@dataclass
class World:
    per_node: int
    nodes: dict[str, Node] = field(default_factory=dict)

    def capacity(self, now: float) -> dict[str, int]:
        joined = {name: node for name, node in self.nodes.items() if node.joins_at <= now}
        return {name: self.per_node - node.bad_gpus for name, node in joined.items()}

    @property
    def stopping(self) -> list[str]:
        return [name for name, node in self.nodes.items() if node.exits_at < math.inf]


@pytest.mark.parametrize("seed", range(40))
def test_random_faults_end_with_enough_capacity_and_no_surplus_node(seed: int) -> None:
    rng = random.Random(seed)
    max_ranks, world = rng.randint(2, 12), World(rng.choice([1, 2, 4]))
    sizer = PoolSizer(max_ranks, 0, world.per_node, max_ranks)
    for now in range(0, 5000, 5):
        world.nodes = {name: node for name, node in world.nodes.items() if now < node.exits_at}
        has_faults = now < 3000
        if has_faults and world.nodes and rng.random() < 0.08:
            name = rng.choice(sorted(world.nodes))
            match rng.choice(["gpu", "gpu", "heal", "node", "pool"]):
                case "gpu":
                    world.nodes[name].bad_gpus = min(world.per_node, world.nodes[name].bad_gpus + 1)
                case "heal":
                    world.nodes[name].bad_gpus = 0
                case "node":
                    del world.nodes[name]
                case "pool":
                    sizer = PoolSizer(max_ranks, 0, world.per_node, max_ranks)
        capacity = world.capacity(now)
        seen = None if has_faults and rng.random() < 0.02 else report(**capacity)
        plan = sizer.update(now, dict.fromkeys(world.nodes, world.per_node), world.stopping, seen)
        if plan.release is not None:
            assert not world.stopping and world.nodes[plan.release].bad_gpus == 0
            assert sum(capacity.values()) - capacity[plan.release] >= max_ranks
            world.nodes[plan.release].exits_at = now + rng.uniform(1, 60)
        if plan.book:
            world.nodes[f"n{now}"] = Node(now + rng.uniform(1, 100))
        assert len(world.nodes) <= sizer.max_nodes
    surplus = sum(capacity.values()) - max_ranks
    assert surplus >= 0 or (plan.at_limit and len(world.nodes) == sizer.max_nodes)
    assert surplus < world.per_node or all(node.bad_gpus for node in world.nodes.values())
