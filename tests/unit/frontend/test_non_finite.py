"""A request with non-finite logits fails only if it overflows by itself, also in simulated schedules with faults."""

import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.ledger_entry import TOKENS_TO_CLEAR_STRIKE
from elastic_daemon.frontend.requests.non_finite import NonFiniteRetries

TIMEOUT_STEPS = 200


class Requests:
    """One request, which starts on the first of two ranks."""

    def __init__(self) -> None:
        self.ledger: Ledger[None] = Ledger()
        self.retries = NonFiniteRetries(self.ledger)
        self.ledger.admit("r", None, 0)
        (self.entry,) = self.ledger.entries

    def flag(self, after_tokens: int = 0) -> int:
        """End the attempt with non-finite logits, and return the serial of its check."""
        assert self.entry.owner is not None
        self.ledger.record_tokens(self.entry.attempt_id, self.entry.owner, [7] * after_tokens, False)
        self.retries.on_non_finite(self.entry, 0.0)
        serial = self.retries.pop_check_request()
        assert serial is not None
        return serial

    def finish_check(self, serial: int) -> list[str]:
        failed = self.retries.on_check_finished(serial)
        self.ledger.assign_orphans((0, 1))
        return failed


@pytest.mark.parametrize(
    ("tokens", "fails"), [(0, True), (TOKENS_TO_CLEAR_STRIKE - 1, True), (TOKENS_TO_CLEAR_STRIKE, False)]
)
def test_strike_expires_with_progress(tokens: int, fails: bool) -> None:
    requests = Requests()
    assert requests.finish_check(requests.flag(after_tokens=100)) == []
    assert requests.entry.owner == 1
    assert requests.finish_check(requests.flag(after_tokens=tokens)) == ["r"] * fails
    assert requests.entry.owner == (None if fails else 0)


def test_earlier_check_decides_nothing() -> None:
    requests = Requests()
    requests.finish_check(first := requests.flag())
    second = requests.flag()
    assert requests.finish_check(first) == [] and requests.entry.owner is None
    assert requests.finish_check(second) == ["r"]


def test_check_without_the_lost_rank_decides_nothing() -> None:
    requests = Requests()
    requests.finish_check(requests.flag())
    serial = requests.flag()
    requests.retries.on_ranks_lost()
    assert requests.finish_check(serial) == []
    assert requests.finish_check(requests.flag()) == ["r"]


def test_repair_clears_the_strike_of_a_running_request() -> None:
    requests = Requests()
    requests.finish_check(requests.flag())
    requests.retries.on_repair()
    assert requests.finish_check(requests.flag()) == [], "this output was sent before the fence, and arrived late"


def test_check_is_requested_until_answered_even_after_an_abort() -> None:
    requests = Requests()
    serial, retries = requests.flag(), requests.retries
    requests.ledger.remove("r")
    assert retries.pop_check_request() is None
    retries.repeat_check_request()
    assert retries.pop_check_request() == serial
    assert requests.finish_check(serial) == []
    retries.repeat_check_request()
    assert retries.pop_check_request() is None
    assert retries.pop_outcomes() == {"aborted": 1} and not requests.ledger.has_orphans


@dataclass(frozen=True)
class Request:
    tokens: int
    overflows_at: int | None


@dataclass
class Simulation:
    """Ranks that give each request one token per step, and a supervisor whose messages arrive late but in order."""

    rng: random.Random
    ranks: list[int]
    answers: bool
    now: int = 0
    is_corrupt: bool = False
    requested: int | None = None  # the serial that the supervisor has not started a check for
    check: tuple[int, bool] | None = None  # the running check's serial, and whether it will find damage
    messages: list[int | None] = field(default_factory=list)  # the serial of a clean check, or None for a repair
    flagged_at: dict[str, int] = field(default_factory=dict)
    flagged_on: dict[str, int] = field(default_factory=dict)
    flags: int = 0
    ends: dict[str, str] = field(default_factory=dict)
    requests: dict[str, Request] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.ledger: Ledger[Request] = Ledger()
        self.retries = NonFiniteRetries(self.ledger)

    def admit(self, overflows: bool) -> None:
        tokens = self.rng.randint(1, 60)
        request_id, request = (
            f"r{self.now}-{overflows}",
            Request(tokens, self.rng.randrange(tokens) if overflows else None),
        )
        self.requests[request_id] = request
        self.ledger.admit(request_id, request, self.rng.choice(self.ranks))

    def end(self, request_ids: list[str], how: str) -> None:
        for request_id in request_ids:
            assert request_id not in self.ends and request_id not in self.ledger
            self.ends[request_id] = how

    def inject_faults(self) -> None:
        rng = self.rng
        self.is_corrupt |= rng.random() < 0.01
        if len(self.ledger) and rng.random() < 0.05:
            self.ledger.remove(request_id := rng.choice(list(self.ledger)))
            self.end([request_id], "aborted")
        if rng.random() < 0.01:  # the supervisor is replaced
            self.requested = self.check = None
            self.messages = [message for message in self.messages if message is None]
            self.retries.repeat_check_request()
        if rng.random() < 0.01:  # a rank is replaced, and it may have been the corrupt one
            self.ranks.append(max(self.ranks) + 1)
            self.end(list(self.ledger.orphan_requests([self.ranks.pop(0)]).given_up), "given up")
            self.is_corrupt &= rng.random() < 0.5
            self.requested = self.check = None
            self.retries.on_ranks_lost()
            self.retries.repeat_check_request()

    def step(self) -> None:
        self.now += 1
        if None not in self.messages:  # ranks resume after the front end has been told of a repair
            self._compute()
        self.requested = self.retries.pop_check_request() or self.requested
        self._supervise()
        while self.messages and self.rng.random() < 0.5:
            if (serial := self.messages.pop(0)) is None:
                self.retries.on_repair()
            else:
                self.end(self.retries.on_check_finished(serial), "failed")
        self.end(self.retries.expire(self.now - TIMEOUT_STEPS), "timed out")
        for request_id in self.ledger.assign_orphans(self.ranks):
            entry = self.ledger.get(request_id)
            assert entry is not None
            if entry.has_strike and len(self.ranks) > 1:
                assert entry.owner != self.flagged_on[request_id]
        waiting = (entry.request_id for entry in self.ledger.entries if entry.owner is None)
        assert all(self.now - self.flagged_at[request_id] <= TIMEOUT_STEPS for request_id in waiting)

    def _compute(self) -> None:
        for entry in list(self.ledger.attempts.values()):
            assert entry.owner is not None
            position = len(entry.output_token_ids)
            if self.is_corrupt or position == entry.request.overflows_at:
                self.flagged_at[entry.request_id], self.flagged_on[entry.request_id] = self.now, entry.owner
                self.flags += 1
                self.retries.on_non_finite(entry, self.now)
            else:
                finished = position + 1 == entry.request.tokens
                self.ledger.record_tokens(entry.attempt_id, entry.owner, [position], finished)
                assert list(entry.output_token_ids) == list(range(position + 1))
                self.end([entry.request_id] * finished, "finished")

    def _supervise(self) -> None:
        if self.check is None and self.requested is not None and self.answers and self.rng.random() < 0.3:
            self.check, self.requested = (self.requested, self.is_corrupt), None  # later damage goes unnoticed
        elif self.check is not None and self.rng.random() < 0.3:
            (serial, is_damaged), self.check = self.check, None
            self.messages.append(None if is_damaged else serial)
            self.is_corrupt &= not is_damaged


def simulate(seed: int, *, answers: bool) -> Simulation:
    rng = random.Random(seed)
    simulation = Simulation(rng, list(range(rng.randint(1, 4))), answers)
    for _ in range(300):
        for overflows in (False, True):
            if rng.random() < 0.3:
                simulation.admit(overflows)
        simulation.inject_faults()
        simulation.step()
    for _ in range(3 * TIMEOUT_STEPS):
        simulation.step()
    assert simulation.ends.keys() == simulation.requests.keys()
    assert not len(simulation.ledger) and not simulation.ledger.num_suspended
    outcomes = simulation.retries.pop_outcomes()
    assert sum(outcomes.values()) == simulation.flags
    assert outcomes.get("failed", 0) == Counter(simulation.ends.values())["failed"]
    return simulation


@pytest.mark.parametrize("seed", range(40))
def test_only_overflowing_requests_fail(seed: int) -> None:
    simulation = simulate(seed, answers=True)
    for request_id, request in simulation.requests.items():
        assert simulation.ends[request_id] in ("aborted", "finished" if request.overflows_at is None else "failed")


@pytest.mark.parametrize("seed", range(5))
def test_wait_is_bounded_without_answers(seed: int) -> None:
    ends = set(simulate(seed, answers=False).ends.values())
    assert "timed out" in ends and "failed" not in ends
