"""A request that crashes whoever computes it: it ends soon, and nobody else is lost for it. In simulated schedules."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from elastic_daemon.frontend.requests.ledger import (
    ISOLATION_ROUNDS,
    MAX_CRASHES,
    MAX_DEATHS,
    TOKENS_TO_CLEAR_SUSPICION,
    Ledger,
)

Poison = Callable[[int, int], bool]
"""Called with the tokens that a request has, and those of them from its present owner, before it gets the next."""


@dataclass
class World:
    """Ranks that give each of their requests a token in each step, but for one that they crash on."""

    rng: random.Random
    ranks: int
    poison: dict[str, Poison] = field(default_factory=dict)
    on_call_timeout: float = 0.0
    """How often it is not known yet how a rank ended when the others go on."""
    kills: float = 0.0
    """How likely somebody kills a rank in a step."""

    def __post_init__(self) -> None:
        self.ledger: Ledger[int] = Ledger()
        self.alive = list(range(self.ranks))
        self.incarnations = self.ranks
        self.unexplained: list[tuple[int, bool]] = []
        self.crashes = 0
        self.finished: list[str] = []
        self.convicted: list[str] = []
        self.given_up: list[str] = []

    def admit(self, request_id: str, tokens: int) -> None:
        self.ledger.admit(request_id, tokens, self.ledger.loads.pick_least_loaded(self.alive))

    def step(self) -> None:
        self._explain()
        self.ledger.assign_orphans(self.alive)
        fallen = [rank for rank in self.alive if self.rng.random() < self.kills]
        for rank in set(self.alive) - set(fallen):
            self._compute(rank)
        for rank in fallen:
            self._lose(rank, crashed=False)

    def _compute(self, rank: int) -> None:
        owned = [rid for rid in self.ledger if (entry := self.ledger.get(rid)) is not None and entry.owner == rank]
        for request_id in owned:
            entry = self.ledger.get(request_id)
            assert entry is not None
            deadly = self.poison.get(request_id)
            if deadly is not None and deadly(
                len(entry.output_token_ids), len(entry.output_token_ids) - entry.num_resumed_tokens
            ):
                self.crashes += 1
                return self._lose(rank, crashed=True)
        for request_id in owned:
            entry = self.ledger.get(request_id)
            assert entry is not None
            finished = len(entry.output_token_ids) + 1 == entry.request
            assert self.ledger.record_tokens(entry.attempt_id, rank, [7], finished) is entry
            self.finished += [request_id] * finished

    def _lose(self, rank: int, crashed: bool) -> None:
        """Another takes its place."""
        self.alive.remove(rank)
        self.alive.append(self.incarnations)
        self.incarnations += 1
        self.given_up += self.ledger.orphan_requests([rank]).given_up
        self.unexplained.append((rank, crashed))
        if self.rng.random() >= self.on_call_timeout:
            self._explain()

    def _explain(self) -> None:
        for rank, crashed in self.unexplained:
            if (culprit := self.ledger.attribute_crash(rank, crashed)) is not None:
                self.convicted.append(culprit)
                self.ledger.remove(culprit)
        self.unexplained.clear()

    def run(self, arrivals: int) -> None:
        for number in range(arrivals):
            if self.rng.random() < 0.3:
                self.step()
            name = f"r{number}"
            self.admit(name, 1000 if name in self.poison else self.rng.randint(1, 60))
        for _ in range(10_000):
            if not len(self.ledger):
                return
            self.step()
        raise AssertionError(f"still there: {list(self.ledger)}")


KINDS: dict[str, Poison] = {
    "its prefill": lambda tokens, _: tokens == 0,
    "one of its tokens": lambda tokens, _: tokens == 20,
    "a step after its prefill": lambda tokens, here: here == 1,
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(60))
def test_a_request_that_crashes_ranks_ends_after_the_second(kind: str, seed: int) -> None:
    rng = random.Random(seed)
    world = World(rng, rng.randint(2, 8))
    arrivals = rng.randint(1, 4 * world.ranks)
    poison = f"r{rng.randrange(arrivals)}"
    world.poison[poison] = KINDS[kind]
    world.run(arrivals)
    assert (world.convicted, world.crashes, world.given_up) == ([poison], MAX_CRASHES, [])
    assert len(world.finished) == arrivals - 1


@pytest.mark.parametrize("seed", range(200))
def test_nobody_innocent_is_lost_whatever_else_happens(seed: int) -> None:
    """Many requests, poison that lets some tokens through, kills beside it, and ends that are explained late."""
    rng = random.Random(seed)
    world = World(rng, rng.randint(1, 6), on_call_timeout=rng.choice((0.0, 0.5, 1.0)), kills=rng.choice((0.0, 0.02)))
    first, gets = rng.randint(0, 30), rng.randint(0, TOKENS_TO_CLEAR_SUSPICION - 1)
    arrivals = rng.randint(1, 150)
    poison = f"r{rng.randrange(arrivals)}"
    world.poison[poison] = lambda tokens, here: tokens >= first and here >= gets
    world.run(arrivals)
    assert world.convicted == [poison]
    assert world.crashes <= 4, "several were tried at once, or it was not known in time that a rank had crashed"
    assert len(world.finished) == arrivals - 1


@pytest.mark.parametrize("seed", range(50))
def test_a_storm_of_kills_makes_nobody_a_suspect(seed: int) -> None:
    rng = random.Random(seed)
    world = World(rng, 4, kills=0.05, on_call_timeout=0.5)
    world.run(40)
    assert (len(world.finished), world.convicted, world.given_up) == (40, [], [])


def test_two_poisonous_requests_are_both_found() -> None:
    world = World(random.Random(1), 4, {"p": KINDS["its prefill"], "q": KINDS["one of its tokens"]})
    world.admit("p", 50)
    world.admit("q", 50)
    world.run(20)
    assert sorted(world.convicted) == ["p", "q"]
    assert len(world.finished) == 20


def test_after_a_crash_its_requests_go_on_one_by_one_on_each_rank() -> None:
    ledger: Ledger[str] = Ledger()
    for number in range(5):
        ledger.admit(f"r{number}", "request", 1)
    ledger.admit("other", "request", 2)
    ledger.orphan_requests([1])
    assert ledger.attribute_crash(1, crashed=True) is None
    assert ledger.assign_orphans([2, 3]) == ["r0", "r1"]
    assert ledger.assign_orphans([2, 3]) == []
    first = ledger.get("r0")
    assert first is not None and first.owner is not None
    ledger.record_tokens(first.attempt_id, first.owner, [], False)
    assert ledger.assign_orphans([2, 3]) == []
    ledger.record_tokens(first.attempt_id, first.owner, [7], False)
    assert ledger.assign_orphans([2, 3]) == [], "the next step may still be the one"
    ledger.record_tokens(first.attempt_id, first.owner, [7], False)
    assert ledger.assign_orphans([2, 3]) == ["r2"]
    ledger.remove("r1")
    assert ledger.assign_orphans([2, 3]) == ["r3"]


def test_after_a_kill_they_go_on_at_once() -> None:
    ledger: Ledger[str] = Ledger()
    for number in range(MAX_DEATHS):
        ledger.admit(f"r{number}", "request", 1)
    ledger.orphan_requests([1])
    assert ledger.attribute_crash(1, crashed=False) is None
    assert len(ledger.assign_orphans([2])) == MAX_DEATHS
    assert not ledger.has_orphans


def test_so_they_do_when_a_bad_gpu_explains_the_crash():
    ledger = Ledger()
    for name, rank in (("a", 1), ("b", 1), ("c", 1), ("d", 2), ("e", 2)):
        ledger.admit(name, "request", rank)
    ledger.orphan_requests([1, 2])
    ledger.attribute_crash(1, crashed=True)
    ledger.attribute_crash(2, crashed=True)
    assert ledger.assign_orphans([3]) == ["a", "b"]
    for _ in range(2):
        assert ledger.attribute_crash(1, crashed=False) is None
    assert [ledger.get(name).crashes for name in ledger] == [0, 0, 0, 1, 1]
    assert ledger.assign_orphans([3]) == ["c", "d", "e"]


def test_a_suspect_waits_until_it_is_known_how_its_last_rank_ended() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("suspect", "request", 1)
    ledger.orphan_requests([1])
    ledger.attribute_crash(1, crashed=True)
    ledger.assign_orphans([2])
    ledger.orphan_requests([2])
    assert ledger.assign_orphans([3]) == []
    assert ledger.attribute_crash(2, crashed=False) is None
    assert ledger.assign_orphans([3]) == ["suspect"]
    ledger.orphan_requests([3])
    assert ledger.attribute_crash(3, crashed=True) == "suspect"


def test_many_suspects_do_not_wait_long() -> None:
    ledger: Ledger[str] = Ledger()
    for number in range(400):
        ledger.admit(f"r{number}", "request", 1)
    ledger.orphan_requests([1])
    ledger.attribute_crash(1, crashed=True)
    rounds = 0
    while ledger.has_orphans:
        rounds += 1
        for request_id in ledger.assign_orphans([2, 3, 4]):
            entry = ledger.get(request_id)
            assert entry is not None and entry.owner is not None
            ledger.record_tokens(entry.attempt_id, entry.owner, [7] * TOKENS_TO_CLEAR_SUSPICION, False)
    assert rounds == ISOLATION_ROUNDS


@pytest.mark.parametrize("place", [0, 77, 199])
def test_one_among_many_suspects_ends_after_the_third_crash(place) -> None:
    world = World(random.Random(0), 4, {f"r{place}": KINDS["its prefill"]})
    for number in range(200):
        world.ledger.admit(f"r{number}", 5, 0)
    world.run(0)
    assert (world.convicted, world.crashes, len(world.finished)) == ([f"r{place}"], 3, 199)
