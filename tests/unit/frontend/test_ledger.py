"""The ledger loses no token, delivers none twice, and keeps loads consistent, in any order of events."""

import tracemalloc
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from elastic_daemon.frontend.requests.ledger import Ledger, MigrationSummary
from elastic_daemon.frontend.requests.poison import MAX_DEATHS

INCARNATIONS = st.integers(1, 5)
PROMPT = 100
TOKENS = st.lists(st.integers(0, 9), max_size=3)


@dataclass
class Expected:
    """The expected state of a request. `attempts` has all its attempt ids, the current one last."""

    owner: int | None
    attempts: list[str]
    output: list[int] = field(default_factory=list)
    deaths: int = 0
    backlog: int = PROMPT


class LedgerMachine(RuleBasedStateMachine):
    """Compares the ledger with a plain model."""

    @initialize()
    def start(self) -> None:
        self.ledger: Ledger[str] = Ledger()
        self.model: dict[str, Expected] = {}
        self.created = 0

    def draw_id(self, data: st.DataObject) -> str:
        return data.draw(st.sampled_from(sorted(self.model)))

    @rule(owner=INCARNATIONS)
    def admit(self, owner: int) -> None:
        rid = f"r{self.created:03}"
        self.created += 1
        self.ledger.admit(rid, f"request {rid}", owner, PROMPT)
        self.model[rid] = Expected(owner, [rid])

    @precondition(lambda self: self.model)
    @rule(data=st.data(), sender=INCARNATIONS, tokens=TOKENS, finished=st.booleans())
    def deliver(self, data: st.DataObject, sender: int, tokens: list[int], finished: bool) -> None:
        rid = self.draw_id(data)
        expected = self.model[rid]
        attempt = data.draw(st.sampled_from(expected.attempts))
        accepted = self.ledger.record_tokens(attempt, sender, tokens, finished)
        current = attempt == expected.attempts[-1] and sender == expected.owner
        assert (accepted and accepted.request_id) == (rid if current else None), (
            "only the owner's outputs for the current attempt are delivered"
        )
        if current:
            expected.output.extend(tokens)
            if tokens:
                expected.deaths = expected.backlog = 0
            if finished:
                del self.model[rid]

    @rule(sender=INCARNATIONS, tokens=TOKENS)
    def deliver_unknown(self, sender: int, tokens: list[int]) -> None:
        assert self.ledger.record_tokens("unknown", sender, tokens, True) is None

    @precondition(lambda self: self.model)
    @rule(data=st.data())
    def remove(self, data: st.DataObject) -> None:
        rid = self.draw_id(data)
        assert self.ledger.remove(rid) is not None
        assert self.ledger.remove(rid) is None
        del self.model[rid]

    @rule(gone=st.sets(INCARNATIONS))
    def lose_ranks(self, gone: set[int]) -> None:
        orphans = {rid: expected for rid, expected in self.model.items() if expected.owner in gone}
        migration = self.ledger.orphan_requests(gone)
        for expected in orphans.values():
            expected.owner = None
            expected.deaths += 1
        given_up = tuple(rid for rid, expected in orphans.items() if expected.deaths == MAX_DEATHS)
        for rid in given_up:
            del self.model[rid], orphans[rid]
        assert migration.given_up == given_up
        assert migration.replayed == tuple(rid for rid, expected in orphans.items() if expected.output)
        assert migration.restarted == tuple(rid for rid, expected in orphans.items() if not expected.output)
        assert migration.kept == sum(expected.owner is not None for expected in self.model.values())

    @rule(draining=INCARNATIONS)
    def withdraw(self, draining: int) -> None:
        owned = [expected for expected in self.model.values() if expected.owner == draining]
        assert self.ledger.withdraw(draining) == tuple(expected.attempts[-1] for expected in owned)
        for expected in owned:
            expected.owner = None

    @precondition(lambda self: any(expected.owner is None for expected in self.model.values()))
    @rule(owner=INCARNATIONS)
    def adopt_oldest(self, owner: int) -> None:
        rid = self.ledger.orphans()[0]
        entry, expected = self.ledger.start_attempt(rid, owner), self.model[rid]
        assert (entry.request, list(entry.output_token_ids)) == (f"request {rid}", expected.output)
        assert entry.attempt_id not in expected.attempts, "an engine may still know the request by that id"
        expected.owner, expected.backlog = owner, PROMPT + len(expected.output)
        expected.attempts.append(entry.attempt_id)

    @invariant()
    def agrees_with_model(self) -> None:
        assert len(self.ledger) == len(self.model)
        for rid, expected in self.model.items():
            entry = self.ledger.get(rid)
            assert entry is not None
            assert (entry.owner, list(entry.output_token_ids), entry.suspicion.deaths) == (
                expected.owner,
                expected.output,
                expected.deaths,
            )
            assert self.ledger.is_attempt_active(expected.attempts[-1]) == (expected.owner is not None)
            assert not any(map(self.ledger.is_attempt_active, expected.attempts[:-1]))
        assert self.ledger.orphans() == [rid for rid, expected in self.model.items() if expected.owner is None]

    @invariant()
    def loads_add_up(self) -> None:
        for incarnation in range(7):
            backlogs = [expected.backlog for expected in self.model.values() if expected.owner == incarnation]
            assert (self.ledger.count_owned(incarnation), self.ledger.loads[incarnation].prefill_backlog) == (
                len(backlogs),
                sum(backlogs),
            )


TestLedger = LedgerMachine.TestCase


def delivered(ledger: Ledger[str], *args: Any) -> str | None:
    """Record tokens, and return the request id if they were accepted."""
    entry = ledger.record_tokens(*args)
    return entry and entry.request_id


def test_former_owner_delivers_nothing() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("r", "request", 1)
    assert ledger.record_tokens("r", 1, [7], False) is ledger.get("r")
    assert ledger.orphan_requests([1]) == MigrationSummary(0, ("r",), ())
    assert ledger.record_tokens("r", 1, [8], True) is None, "an orphan has no owner"
    entry = ledger.start_attempt("r", 2)
    assert ledger.record_tokens("r", 1, [8], True) is None, "the old owner may still send what it had in flight"
    assert delivered(ledger, entry.attempt_id, 2, [9], False) == "r"
    assert (list(entry.output_token_ids), entry.attempts) == ([7, 9], 2)


def test_returning_request_is_a_new_attempt() -> None:
    """A request that is drained away and back must not get the outputs of its first attempt."""
    ledger: Ledger[str] = Ledger()
    ledger.admit("r", "request", 1)
    assert ledger.withdraw(1) == ("r",)
    second = ledger.start_attempt("r", 2).attempt_id
    assert ledger.withdraw(2) == (second,)
    third = ledger.start_attempt("r", 1).attempt_id
    assert ledger.record_tokens("r", 1, [7], True) is None
    assert ledger.record_tokens(second, 1, [7], True) is None
    assert delivered(ledger, third, 1, [8], False) == "r"
    assert (ledger.count_owned(1), ledger.count_owned(2)) == (1, 0)


def kill_owners(ledger: Ledger[str], request_id: str, times: int) -> MigrationSummary:
    """Kill the request's owner `times` times in a row."""
    for _ in range(times):
        if request_id in ledger.orphans():
            ledger.start_attempt(request_id, 1)
        migration = ledger.orphan_requests([1])
    return migration


def test_request_is_given_up_after_max_deaths() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("poison", "request", 1)
    ledger.admit("innocent", "request", 2)
    assert kill_owners(ledger, "poison", MAX_DEATHS - 1) == MigrationSummary(1, (), ("poison",))
    assert kill_owners(ledger, "poison", 1) == MigrationSummary(1, (), (), ("poison",))
    assert ("poison" in ledger, "innocent" in ledger, ledger.orphans()) == (False, True, [])


def test_token_resets_deaths() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("r", "request", 1)
    kill_owners(ledger, "r", MAX_DEATHS - 1)
    entry = ledger.start_attempt("r", 1)
    ledger.record_tokens(entry.attempt_id, 1, [], False)
    assert entry.suspicion.deaths == MAX_DEATHS - 1, "a message without a token proves nothing"
    ledger.record_tokens(entry.attempt_id, 1, [7], False)
    assert kill_owners(ledger, "r", MAX_DEATHS - 1).given_up == ()
    assert kill_owners(ledger, "r", 1).given_up == ("r",)


def test_waiting_and_draining_are_not_deaths() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("r", "request", 1)
    for _ in range(MAX_DEATHS):
        ledger.withdraw(1)
        ledger.orphan_requests([1, 2])
        ledger.start_attempt("r", 1)
    entry = ledger.get("r")
    assert entry is not None
    assert entry.suspicion.deaths == 0


def test_only_an_orphan_can_be_assigned() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("r", "request", 1)
    with pytest.raises(AssertionError):
        ledger.start_attempt("r", 2)
    with pytest.raises(KeyError):
        ledger.start_attempt("unknown", 2)
    assert (ledger.count_owned(1), ledger.count_owned(2)) == (1, 0)


def test_duplicate_id_is_rejected() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("r", "request", 1)
    with pytest.raises(ValueError, match="request r "):
        ledger.admit("r", "another", 2)
    ledger.withdraw(1)
    attempt = ledger.start_attempt("r", 1).attempt_id
    with pytest.raises(ValueError, match=f"request {attempt} "):
        ledger.admit(attempt, "another", 2)
    entry = ledger.get("r")
    assert entry is not None
    assert (entry.request, entry.owner, ledger.count_owned(1), ledger.count_owned(2)) == ("request", 1, 1, 0)
    ledger.remove("r")
    ledger.admit("r", "another", 2)
    assert (ledger.count_owned(1), ledger.count_owned(2)) == (0, 1)


def test_finished_requests_leave_and_free_their_rank() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("a", "request", 1)
    assert delivered(ledger, "a", 1, [], True) == "a"
    assert "a" not in ledger
    assert ledger.count_owned(1) == 0
    assert ledger.record_tokens("a", 1, [1], False) is None


def test_least_loaded_prefers_the_first_listed() -> None:
    ledger: Ledger[str] = Ledger()
    assert ledger.loads.pick_least_loaded((4, 2, 3)) == 4
    ledger.admit("a", "request", 4)
    assert ledger.loads.pick_least_loaded((4, 2, 3)) == 2
    ledger.admit("b", "request", 2)
    assert ledger.loads.pick_least_loaded((4, 2, 3)) == 3
    ledger.admit("c", "request", 3)
    assert ledger.loads.pick_least_loaded((4, 2, 3)) == 4


def test_lost_rank_load_is_reset() -> None:
    ledger: Ledger[str] = Ledger()
    ledger.admit("a", "request", 1)
    ledger.orphan_requests([1])
    assert ledger.count_owned(1) == 0
    ledger.remove("a")
    assert ledger.count_owned(1) == 0, "removing an orphan changes no rank's load"


def test_tokens_use_little_memory_and_free_it() -> None:
    """The token ids are too large for Python's cache of small integers."""
    ledger: Ledger[str] = Ledger()
    requests, tokens = [f"request {number}" for number in range(20)], 4000
    tracemalloc.start()
    try:
        empty, _ = tracemalloc.get_traced_memory()
        for request in requests:
            ledger.admit(request, "request", 1)
            for token in range(tokens):
                ledger.record_tokens(request, 1, [100_000 + token], False)
        full, _ = tracemalloc.get_traced_memory()
        for request in requests:
            ledger.remove(request)
        left, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert full - empty <= 64 * tokens * len(requests)
    assert left - empty <= (full - empty) / 100, "dictionaries keep their size"
