"""Which requests change to a rank that has room."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.frontend.requests.rebalance import (
    PREEMPTION_LAG_S,
    RequestMove,
    migrate_from_draining,
    rebalance_waiting,
    update_drain,
)
from elastic_daemon.frontend.requests.routing import RankLoad
from elastic_daemon.wire.frontend_messages import Membership
from tests.unit.frontend.test_routing import CACHE, CHAT, CODE, SQL, group, running


def queue(ledger, rank, *names, prompt=10, stays=False, priority=0, adapter=0):
    for name in names:
        ledger.admit(name, None, rank, prompt, stays, priority, adapter)


def names(moves):
    return [move.request_id for move in moves]


def after_a_loss():
    """Rank 1 has both seats taken, two new requests, and one answer of rank 0. Rank 2 has just joined."""
    ledger = group(0, 1, 2, seats=2)
    running(ledger, 1, 10, 10)
    queue(ledger, 1, "old", "young")
    running(ledger, 0, 10)
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    return ledger


def test_a_rank_that_joins_gets_answers_that_stand_still_and_then_the_oldest():
    ledger = after_a_loss()
    assert rebalance_waiting(ledger, (1, 2)) == [RequestMove("r4", "r4~2", 1), RequestMove("old", "old", 1)]
    assert ledger.record_tokens("r4~2", 1, [7], False) is None
    assert rebalance_waiting(ledger, (1, 2)) == []
    ledger.remove("old")
    assert names(rebalance_waiting(ledger, (1, 2))) == ["young"]


def test_nothing_moves_that_has_a_seat():
    ledger = group(1, 2, seats=2)
    queue(ledger, 1, "computed", "computed too")
    assert rebalance_waiting(ledger, (1, 2)) == []
    queue(ledger, 1, "waits")
    assert names(rebalance_waiting(ledger, (1, 2))) == ["waits"]


@pytest.mark.parametrize(("seat_is_free", "waits"), [("at once", "urgent"), ("between", "urgent"), ("last", "low")])
def test_an_urgent_request_passes_only_those_that_have_no_seat_yet(seat_is_free, waits):
    ledger = group(1, 2, seats=1)
    running(ledger, 1, 10)
    for moment, name, priority in (("at once", "low", 1), ("between", "urgent", 0)):
        if moment == seat_is_free:
            ledger.remove("r0")
        queue(ledger, 1, name, priority=priority)
    ledger.remove("r0")
    assert names(rebalance_waiting(ledger, (1, 2))) == [waits]


def test_an_answer_that_has_come_does_not_take_the_seat_of_a_prompt():
    ledger = group(0, 1, 2, seats=1)
    running(ledger, 0, 10)
    queue(ledger, 1, "computed")
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r0"]


@pytest.mark.parametrize(("usage", "priority"), [(0.3, 0), (0.9, 0), (0.3, -1)])
def test_a_preempted_answer_that_is_computed_again_stays(usage, priority):
    ledger = group(1, 2, seats=2)
    running(ledger, 1, 100, 30_000)
    queue(ledger, 1, "waits", priority=priority)
    ledger.get("r0").last_token_time = 2 * PREEMPTION_LAG_S
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 2, usage
    assert names(rebalance_waiting(ledger, (1, 2))) == ["waits"]


def test_a_seat_is_no_room_without_a_slot_for_the_adapter():
    ledger = group(1, 2, seats=2)
    running(ledger, 1, 10, 10, adapter=SQL)
    running(ledger, 2, 10, adapter=CHAT)
    queue(ledger, 1, "waits", adapter=SQL)
    assert rebalance_waiting(ledger, (1, 2)) == migrate_from_draining(ledger, {1}, [2]) == []
    ledger.remove("r2")
    assert names(rebalance_waiting(ledger, (1, 2))) == ["waits"]
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r0"]


def test_a_request_that_waits_only_for_a_slot_moves_and_those_that_pass_it_stay():
    ledger = group(1, 2, seats=3)
    running(ledger, 1, 10, adapter=SQL)
    queue(ledger, 1, "shut out", adapter=CHAT)
    queue(ledger, 1, "computed", adapter=SQL)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["shut out"]
    assert rebalance_waiting(ledger, (1, 2)) == []


def test_only_answers_move_to_a_slot_that_others_wait_for():
    ledger = group(1, 2, seats=3)
    running(ledger, 1, 10, 10, 10, adapter=SQL)
    running(ledger, 2, 10, adapter=SQL)
    queue(ledger, 1, "waits", adapter=SQL)
    queue(ledger, 2, "shut out", adapter=CHAT)
    assert rebalance_waiting(ledger, (1, 2)) == []
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r1", "r0"]


def test_slots_are_looked_at_once_for_all_that_wait_in_vain(monkeypatch):
    ledger = group(1, 2)
    running(ledger, 1, 10, adapter=SQL)
    running(ledger, 2, 10, adapter=CHAT)
    queue(ledger, 1, *"abcdefgh", adapter=CODE)
    looks = []
    monkeypatch.setattr(RankLoad, "lora_penalty", lambda *look: looks.append(look) or 1)
    assert (rebalance_waiting(ledger, (1, 2)), len(looks)) == ([], 2)


def test_a_request_stays_on_the_rank_that_it_has_named_until_that_is_lost():
    ledger = group(0, 1, 2, seats=1)
    running(ledger, 0, 10)
    queue(ledger, 0, "named", stays=True)
    assert rebalance_waiting(ledger, (0, 2)) == []
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    assert names(rebalance_waiting(ledger, (1, 2))) == ["named"]


def test_requests_leave_a_full_cache_until_the_others_fit():
    ledger = group(1, 2)
    running(ledger, 1, *[10] * 8)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 8, 0.7
    queue(ledger, 1, "fits nowhere", prompt=CACHE * 19 // 20)
    queue(ledger, 1, "a", "b", prompt=CACHE // 2)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["a"]
    ledger.remove("fits nowhere")
    ledger.remove("b")
    queue(ledger, 1, "fits here")
    assert rebalance_waiting(ledger, (1, 2)) == []


def test_an_answer_that_has_given_its_blocks_up_goes_on_where_there_are_some():
    ledger = group(1, 2)
    running(ledger, 1, 10, 10, 10)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 2, 0.8
    assert rebalance_waiting(ledger, (1, 2)) == []
    for name in ("r0", "r2"):
        ledger.get(name).last_token_time = 2 * PREEMPTION_LAG_S
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r1"]


def test_a_rank_gets_one_suspect_at_a_time():
    ledger = group(0, 1, 2, seats=2)
    running(ledger, 0, 10, 10)
    running(ledger, 1, 10, 10)
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    ledger.attribute_crash(0, crashed=True)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r0"]
    assert rebalance_waiting(ledger, (1, 2)) == []
    ledger.record_tokens("r0~3", 2, [7, 8], False)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r1"]


ADAPTERS = st.sampled_from((0, SQL, CHAT, CODE))


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(1, CACHE // 2), st.booleans(), ADAPTERS), max_size=25))
def test_no_request_goes_to_and_fro_and_none_to_a_queue(requests):
    ranks = (0, 1, 2)
    ledger = group(*ranks, seats=4)
    for number, (rank, prompt, begun, adapter) in enumerate(requests):
        queue(ledger, rank, f"r{number}", prompt=prompt, adapter=adapter)
        if begun and adapter not in ledger.loads[rank].blocked_loras:
            ledger.record_tokens(f"r{number}", rank, [7], False)
    moved = []
    while moves := rebalance_waiting(ledger, ranks):
        for entry in map(ledger.get, names(moves)):
            burden = ledger.loads[entry.owner]
            assert not burden.unscheduled and entry.lora_id not in burden.blocked_loras
        moved += names(moves)
    assert len(moved) == len(set(moved))
    for name in ledger:
        ledger.remove(name)
    assert all(one == RankLoad(one.capacity) for one in ledger.loads.values())


def test_answers_leave_a_draining_rank_as_others_get_room():
    ledger = group(1, 2, seats=3)
    running(ledger, 1, 10, 30, 20)
    running(ledger, 2, 10)
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r2", "r1"], (
        "the longest, and of these the shorter is sent first"
    )
    assert migrate_from_draining(ledger, {1}, [2]) == []
    ledger.remove("r3")
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r0"]


def draining(*incarnations, patience_s=60):
    return Membership(1, True, True, "", {1: 0, 2: 1, 3: 2}, {}, frozenset(incarnations), patience_s)


def test_a_drain_gets_no_more_time_than_it_had_and_none_after_a_change_of_the_group():
    drain = update_drain(None, draining(1), 100, immediate=False)
    assert drain.deadline == 160
    assert update_drain(drain, draining(1), 110, immediate=False).deadline == 160
    assert update_drain(drain, draining(1, patience_s=0), 110, immediate=False).deadline == 110
    assert update_drain(drain, draining(1), 110, immediate=True).deadline == 110
    assert update_drain(drain, draining(2), 110, immediate=False).deadline == 170
    assert update_drain(drain, draining(), 110, immediate=False) is None
