"""A request that crashes ranks is isolated quickly, and no other request is lost, in simulated schedules."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.poison import ISOLATION_ROUNDS, MAX_CRASHES, MAX_DEATHS, TOKENS_TO_CLEAR_SUSPICION

Poison = Callable[[int, int], bool]
"""Returns whether the next token crashes the rank, given the tokens so far and those from the current owner."""


@dataclass
class Simulation:
    """Ranks that give each request one token per step, unless a poison request crashes them."""

    rng: random.Random
    ranks: int
    poison: dict[str, Poison] = field(default_factory=dict)
    late_reports: float = 0.0
    """The probability that a rank's exit reason is still unknown when the others resume."""
    kills: float = 0.0
    """The probability that a rank is killed in a step."""

    def __post_init__(self) -> None:
        self.ledger: Ledger[int] = Ledger()
        self.alive = list(range(self.ranks))
        self.incarnations = self.ranks
        self.unattributed: list[tuple[int, bool]] = []
        self.crashes = 0
        self.finished: list[str] = []
        self.culprits: list[str] = []
        self.given_up: list[str] = []

    def admit(self, request_id: str, tokens: int) -> None:
        self.ledger.admit(request_id, tokens, self.ledger.loads.pick_least_loaded(self.alive))

    def step(self) -> None:
        self._attribute()
        self.ledger.assign_orphans(self.alive)
        killed = [rank for rank in self.alive if self.rng.random() < self.kills]
        for rank in set(self.alive) - set(killed):
            self._compute(rank)
        for rank in killed:
            self._lose(rank, crashed=False)

    def _compute(self, rank: int) -> None:
        owned = [rid for rid in self.ledger if (entry := self.ledger.get(rid)) is not None and entry.owner == rank]
        for request_id in owned:
            entry = self.ledger.get(request_id)
            assert entry is not None
            is_fatal = self.poison.get(request_id)
            if is_fatal is not None and is_fatal(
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
        """Lose a rank and start its replacement."""
        self.alive.remove(rank)
        self.alive.append(self.incarnations)
        self.incarnations += 1
        self.given_up += self.ledger.orphan_requests([rank]).given_up
        self.unattributed.append((rank, crashed))
        if self.rng.random() >= self.late_reports:
            self._attribute()

    def _attribute(self) -> None:
        for rank, crashed in self.unattributed:
            if (culprit := self.ledger.suspects.attribute_crash(rank, crashed)) is not None:
                self.culprits.append(culprit)
                self.ledger.remove(culprit)
        self.unattributed.clear()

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
    "a step after its prefill": lambda tokens, from_owner: from_owner == 1,
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(60))
def test_poison_request_is_given_up_after_second_crash(kind: str, seed: int) -> None:
    rng = random.Random(seed)
    sim = Simulation(rng, rng.randint(2, 8))
    arrivals = rng.randint(1, 4 * sim.ranks)
    poison = f"r{rng.randrange(arrivals)}"
    sim.poison[poison] = KINDS[kind]
    sim.run(arrivals)
    assert (sim.culprits, sim.crashes, sim.given_up) == ([poison], MAX_CRASHES, [])
    assert len(sim.finished) == arrivals - 1


@pytest.mark.parametrize("seed", range(200))
def test_no_innocent_request_is_lost(seed: int) -> None:
    """Covers many requests, poison that lets some tokens through, concurrent kills and late exit reasons."""
    rng = random.Random(seed)
    sim = Simulation(rng, rng.randint(1, 6), late_reports=rng.choice((0.0, 0.5, 1.0)), kills=rng.choice((0.0, 0.02)))
    first, min_from_owner = rng.randint(0, 30), rng.randint(0, TOKENS_TO_CLEAR_SUSPICION - 1)
    arrivals = rng.randint(1, 150)
    poison = f"r{rng.randrange(arrivals)}"
    sim.poison[poison] = lambda tokens, from_owner: tokens >= first and from_owner >= min_from_owner
    sim.run(arrivals)
    assert sim.culprits == [poison]
    assert sim.crashes <= 4, "several suspects ran at once, or a crash was reported late"
    assert len(sim.finished) == arrivals - 1


@pytest.mark.parametrize("seed", range(50))
def test_kills_create_no_suspects(seed: int) -> None:
    rng = random.Random(seed)
    sim = Simulation(rng, 4, kills=0.05, late_reports=0.5)
    sim.run(40)
    assert (len(sim.finished), sim.culprits, sim.given_up) == (40, [], [])


def test_two_poison_requests_are_both_found() -> None:
    sim = Simulation(random.Random(1), 4, {"p": KINDS["its prefill"], "q": KINDS["one of its tokens"]})
    sim.admit("p", 50)
    sim.admit("q", 50)
    sim.run(20)
    assert sorted(sim.culprits) == ["p", "q"]
    assert len(sim.finished) == 20


def test_suspects_run_one_at_a_time_per_rank() -> None:
    ledger: Ledger[str] = Ledger()
    for number in range(5):
        ledger.admit(f"r{number}", "request", 1)
    ledger.admit("other", "request", 2)
    ledger.orphan_requests([1])
    assert ledger.suspects.attribute_crash(1, crashed=True) is None
    assert ledger.assign_orphans([2, 3]) == ["r0", "r1"]
    assert ledger.assign_orphans([2, 3]) == []
    first = ledger.get("r0")
    assert first is not None and first.owner is not None
    ledger.record_tokens(first.attempt_id, first.owner, [], False)
    assert ledger.assign_orphans([2, 3]) == []
    ledger.record_tokens(first.attempt_id, first.owner, [7], False)
    assert ledger.assign_orphans([2, 3]) == [], "the first decode step may still crash"
    ledger.record_tokens(first.attempt_id, first.owner, [7], False)
    assert ledger.assign_orphans([2, 3]) == ["r2"]
    ledger.remove("r1")
    assert ledger.assign_orphans([2, 3]) == ["r3"]


def test_requests_resume_at_once_after_a_kill() -> None:
    ledger: Ledger[str] = Ledger()
    for number in range(MAX_DEATHS):
        ledger.admit(f"r{number}", "request", 1)
    ledger.orphan_requests([1])
    assert ledger.suspects.attribute_crash(1, crashed=False) is None
    assert len(ledger.assign_orphans([2])) == MAX_DEATHS
    assert not ledger.has_orphans


def test_retracted_crash_clears_suspects():
    ledger = Ledger()
    for name, rank in (("a", 1), ("b", 1), ("c", 1), ("d", 2), ("e", 2)):
        ledger.admit(name, "request", rank)
    ledger.orphan_requests([1, 2])
    ledger.suspects.attribute_crash(1, crashed=True)
    ledger.suspects.attribute_crash(2, crashed=True)
    assert ledger.assign_orphans([3]) == ["a", "b"]
    for _ in range(2):
        assert ledger.suspects.attribute_crash(1, crashed=False) is None
    assert [ledger.get(name).suspicion.crashes for name in ledger] == [0, 0, 0, 1, 1]
    assert ledger.assign_orphans([3]) == ["c", "d", "e"]


def test_suspect_waits_for_exit_reason() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("suspect", "request", 1)
    ledger.orphan_requests([1])
    ledger.suspects.attribute_crash(1, crashed=True)
    ledger.assign_orphans([2])
    ledger.orphan_requests([2])
    assert ledger.assign_orphans([3]) == []
    assert ledger.suspects.attribute_crash(2, crashed=False) is None
    assert ledger.assign_orphans([3]) == ["suspect"]
    ledger.orphan_requests([3])
    assert ledger.suspects.attribute_crash(3, crashed=True) == "suspect"


def test_many_suspects_finish_in_isolation_rounds() -> None:
    ledger: Ledger[str] = Ledger()
    for number in range(400):
        ledger.admit(f"r{number}", "request", 1)
    ledger.orphan_requests([1])
    ledger.suspects.attribute_crash(1, crashed=True)
    rounds = 0
    while ledger.has_orphans:
        rounds += 1
        for request_id in ledger.assign_orphans([2, 3, 4]):
            entry = ledger.get(request_id)
            assert entry is not None and entry.owner is not None
            ledger.record_tokens(entry.attempt_id, entry.owner, [7] * TOKENS_TO_CLEAR_SUSPICION, False)
    assert rounds == ISOLATION_ROUNDS


@pytest.mark.parametrize("position", [0, 77, 199])
def test_poison_among_many_suspects_is_found_after_third_crash(position) -> None:
    sim = Simulation(random.Random(0), 4, {f"r{position}": KINDS["its prefill"]})
    for number in range(200):
        sim.ledger.admit(f"r{number}", 5, 0)
    sim.run(0)
    assert (sim.culprits, sim.crashes, len(sim.finished)) == ([f"r{position}"], 3, 199)
