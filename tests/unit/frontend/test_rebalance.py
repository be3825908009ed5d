"""Which requests move to a rank with free capacity."""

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
from tests.unit.frontend.test_routing import CACHE, CHAT, CODE, SQL, add_running, make_ledger


def queue(ledger, rank, *names, prompt=10, pinned=False, priority=0, adapter=0):
    for name in names:
        ledger.admit(name, None, rank, prompt, pinned, priority, adapter)


def names(moves):
    return [move.request_id for move in moves]


def after_a_loss():
    """Rank 1 has both batch slots taken, two new requests, and one replayed from rank 0. Rank 2 has just joined."""
    ledger = make_ledger(0, 1, 2, max_seqs=2)
    add_running(ledger, 1, 10, 10)
    queue(ledger, 1, "old", "young")
    add_running(ledger, 0, 10)
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    return ledger


def test_new_rank_gets_stalled_requests_then_oldest():
    ledger = after_a_loss()
    assert rebalance_waiting(ledger, (1, 2)) == [RequestMove("r4", "r4~2", 1), RequestMove("old", "old", 1)]
    assert ledger.record_tokens("r4~2", 1, [7], False) is None
    assert rebalance_waiting(ledger, (1, 2)) == []
    ledger.remove("old")
    assert names(rebalance_waiting(ledger, (1, 2))) == ["young"]


def test_scheduled_requests_do_not_move():
    ledger = make_ledger(1, 2, max_seqs=2)
    queue(ledger, 1, "computed", "computed too")
    assert rebalance_waiting(ledger, (1, 2)) == []
    queue(ledger, 1, "waits")
    assert names(rebalance_waiting(ledger, (1, 2))) == ["waits"]


@pytest.mark.parametrize(("slot_frees", "waits"), [("at once", "urgent"), ("between", "urgent"), ("last", "low")])
def test_urgent_request_overtakes_only_unscheduled_ones(slot_frees, waits):
    ledger = make_ledger(1, 2, max_seqs=1)
    add_running(ledger, 1, 10)
    for moment, name, priority in (("at once", "low", 1), ("between", "urgent", 0)):
        if moment == slot_frees:
            ledger.remove("r0")
        queue(ledger, 1, name, priority=priority)
    ledger.remove("r0")
    assert names(rebalance_waiting(ledger, (1, 2))) == [waits]


def test_replayed_request_does_not_displace_scheduled_prompt():
    ledger = make_ledger(0, 1, 2, max_seqs=1)
    add_running(ledger, 0, 10)
    queue(ledger, 1, "computed")
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r0"]


@pytest.mark.parametrize(("usage", "priority"), [(0.3, 0), (0.9, 0), (0.3, -1)])
def test_recomputing_preempted_request_stays(usage, priority):
    ledger = make_ledger(1, 2, max_seqs=2)
    add_running(ledger, 1, 100, 30_000)
    queue(ledger, 1, "waits", priority=priority)
    ledger.get("r0").last_token_time = 2 * PREEMPTION_LAG_S
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 2, usage
    assert names(rebalance_waiting(ledger, (1, 2))) == ["waits"]


def test_target_needs_a_lora_slot():
    ledger = make_ledger(1, 2, max_seqs=2)
    add_running(ledger, 1, 10, 10, adapter=SQL)
    add_running(ledger, 2, 10, adapter=CHAT)
    queue(ledger, 1, "waits", adapter=SQL)
    assert rebalance_waiting(ledger, (1, 2)) == migrate_from_draining(ledger, {1}, [2]) == []
    ledger.remove("r2")
    assert names(rebalance_waiting(ledger, (1, 2))) == ["waits"]
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r0"]


def test_lora_blocked_request_moves():
    ledger = make_ledger(1, 2, max_seqs=3)
    add_running(ledger, 1, 10, adapter=SQL)
    queue(ledger, 1, "blocked", adapter=CHAT)
    queue(ledger, 1, "computed", adapter=SQL)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["blocked"]
    assert rebalance_waiting(ledger, (1, 2)) == []


def test_only_resumed_requests_move_to_contended_lora_slot():
    ledger = make_ledger(1, 2, max_seqs=3)
    add_running(ledger, 1, 10, 10, 10, adapter=SQL)
    add_running(ledger, 2, 10, adapter=SQL)
    queue(ledger, 1, "waits", adapter=SQL)
    queue(ledger, 2, "blocked", adapter=CHAT)
    assert rebalance_waiting(ledger, (1, 2)) == []
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r1", "r0"]


def test_lora_penalty_is_computed_once_per_pass(monkeypatch):
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, 10, adapter=SQL)
    add_running(ledger, 2, 10, adapter=CHAT)
    queue(ledger, 1, *"abcdefgh", adapter=CODE)
    calls = []
    monkeypatch.setattr(RankLoad, "lora_penalty", lambda *args: calls.append(args) or 1)
    assert (rebalance_waiting(ledger, (1, 2)), len(calls)) == ([], 2)


def test_pinned_request_stays_until_its_rank_is_lost():
    ledger = make_ledger(0, 1, 2, max_seqs=1)
    add_running(ledger, 0, 10)
    queue(ledger, 0, "named", pinned=True)
    assert rebalance_waiting(ledger, (0, 2)) == []
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    assert names(rebalance_waiting(ledger, (1, 2))) == ["named"]


def test_requests_leave_full_cache_until_the_rest_fit():
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, *[10] * 8)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 8, 0.7
    queue(ledger, 1, "fits nowhere", prompt=CACHE * 19 // 20)
    queue(ledger, 1, "a", "b", prompt=CACHE // 2)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["a"]
    ledger.remove("fits nowhere")
    ledger.remove("b")
    queue(ledger, 1, "fits here")
    assert rebalance_waiting(ledger, (1, 2)) == []


def test_preempted_request_moves_to_free_cache():
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, 10, 10, 10)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 2, 0.8
    assert rebalance_waiting(ledger, (1, 2)) == []
    for name in ("r0", "r2"):
        ledger.get(name).last_token_time = 2 * PREEMPTION_LAG_S
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r1"]


def test_a_rank_gets_one_suspect_at_a_time():
    ledger = make_ledger(0, 1, 2, max_seqs=2)
    add_running(ledger, 0, 10, 10)
    add_running(ledger, 1, 10, 10)
    ledger.orphan_requests([0])
    ledger.assign_orphans([1])
    ledger.suspects.attribute_crash(0, crashed=True)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r0"]
    assert rebalance_waiting(ledger, (1, 2)) == []
    ledger.record_tokens("r0~3", 2, [7, 8], False)
    assert names(rebalance_waiting(ledger, (1, 2))) == ["r1"]


ADAPTERS = st.sampled_from((0, SQL, CHAT, CODE))


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(1, CACHE // 2), st.booleans(), ADAPTERS), max_size=25))
def test_requests_move_at_most_once_and_never_into_a_queue(requests):
    ranks = (0, 1, 2)
    ledger = make_ledger(*ranks, max_seqs=4)
    for number, (rank, prompt, decoding, adapter) in enumerate(requests):
        queue(ledger, rank, f"r{number}", prompt=prompt, adapter=adapter)
        if decoding and adapter not in ledger.loads[rank].blocked_loras:
            ledger.record_tokens(f"r{number}", rank, [7], False)
    moved = []
    while moves := rebalance_waiting(ledger, ranks):
        for entry in map(ledger.get, names(moves)):
            load = ledger.loads[entry.owner]
            assert not load.unscheduled and entry.load.lora_id not in load.blocked_loras
        moved += names(moves)
    assert len(moved) == len(set(moved))
    for name in ledger:
        ledger.remove(name)
    assert all(load == RankLoad(load.capacity) for load in ledger.loads.values())


def test_drain_proceeds_as_capacity_frees():
    ledger = make_ledger(1, 2, max_seqs=3)
    add_running(ledger, 1, 10, 30, 20)
    add_running(ledger, 2, 10)
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r2", "r1"], "the two longest, the shorter one first"
    assert migrate_from_draining(ledger, {1}, [2]) == []
    ledger.remove("r3")
    assert names(migrate_from_draining(ledger, {1}, [2])) == ["r0"]


def draining(*incarnations, grace_s=60):
    return Membership(1, True, True, "", {1: 0, 2: 1, 3: 2}, {}, frozenset(incarnations), grace_s)


def test_drain_deadline_never_extends():
    drain = update_drain(None, draining(1), 100, immediate=False)
    assert drain.deadline == 160
    assert update_drain(drain, draining(1), 110, immediate=False).deadline == 160
    assert update_drain(drain, draining(1, grace_s=0), 110, immediate=False).deadline == 110
    assert update_drain(drain, draining(1), 110, immediate=True).deadline == 110
    assert update_drain(drain, draining(2), 110, immediate=False).deadline == 170
    assert update_drain(drain, draining(), 110, immediate=False) is None
