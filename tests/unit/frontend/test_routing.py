"""Routing of requests by the ledger's load estimates."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.routing import RankCapacity

STEP, CACHE = 1000, 1_000_000
SQL, CHAT, CODE = 1, 2, 3


def make_ledger(*ranks, max_seqs=100, max_loras=1):
    ledger = Ledger()
    for rank in ranks:
        ledger.loads[rank].capacity = RankCapacity(max_seqs, STEP, CACHE, max_loras)
    return ledger


def add_running(ledger, rank, *prompts, adapter=0):
    for prompt in prompts:
        name = f"r{len(ledger)}"
        ledger.admit(name, None, rank, prompt, lora_id=adapter)
        ledger.record_tokens(name, rank, [7], False)


def test_short_prompts_go_to_the_rank_with_fewest_requests():
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, 10, 10, 10)
    ledger.admit("waits", None, 2, STEP - 1)
    ledger.loads[2].kv_cache_usage = 0.8
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_prompt_avoids_rank_with_long_prefill():
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, 10, 10, 10)
    ledger.admit("long", None, 2, 20 * STEP)
    ledger.record_tokens("long", 2, [], False)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 1
    ledger.record_tokens("long", 2, [7], False)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_full_cache_gets_only_what_fits():
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, 10, 10, 10)
    add_running(ledger, 2, 10)
    ledger.loads[2].running, ledger.loads[2].kv_cache_usage = 1, 0.85
    assert [ledger.loads.pick_least_loaded((1, 2), tokens) for tokens in (CACHE // 100, CACHE // 10)] == [2, 1]
    ledger.remove("r3")
    assert ledger.loads.pick_least_loaded((1, 2), CACHE // 10) == 2, "the usage of finished requests does not count"


def test_idle_rank_with_leased_blocks_is_full():
    ledger = make_ledger(1, 2)
    add_running(ledger, 1, 10)
    ledger.loads[2].kv_cache_usage = 0.95
    assert (ledger.loads.pick_least_loaded((2, 1), 10), ledger.loads[2].free_tokens) == (1, 0)


def test_smallest_shortfall_wins_when_all_are_full():
    ledger = make_ledger(1, 2)
    for rank, usage in ((1, 0.95), (2, 0.99)):
        add_running(ledger, rank, 10)
        ledger.loads[rank].kv_cache_usage = usage
    assert ledger.loads.pick_least_loaded((2, 1), 10) == 1
    ledger.admit("waits", None, 1, CACHE // 10)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_preemption_does_not_make_rank_look_empty():
    ledger = make_ledger(1, 2)
    for rank, requests, usage in ((1, 4, 0.78), (2, 3, 0.93)):
        add_running(ledger, rank, *[10] * requests)
        ledger.loads[rank].running, ledger.loads[rank].kv_cache_usage = 3, usage
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_slightly_more_capacity_does_not_attract_all_requests():
    ledger = make_ledger(0, 1, 2, max_seqs=1000)
    for rank, usage in ((0, 0.9), (1, 0.89), (2, 0.92)):
        add_running(ledger, rank, *[10] * 100)
        ledger.loads[rank].running, ledger.loads[rank].kv_cache_usage = 100, usage
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert abs(ledger.count_owned(1) - ledger.count_owned(2)) < 10


def test_caches_are_compared_by_fraction():
    ledger = make_ledger(1, 2)
    ledger.loads[1].capacity = RankCapacity(100, STEP, 4 * CACHE)
    for rank, usage in ((1, 0.93), (2, 0.99)):
        add_running(ledger, rank, 10)
        ledger.loads[rank].kv_cache_usage = usage
    assert ledger.loads.pick_least_loaded((2, 1), CACHE // 20) == 1


def test_rank_without_batch_slot_is_skipped():
    ledger = make_ledger(1, 2, max_seqs=2)
    add_running(ledger, 1, 10, 10)
    ledger.admit("long", None, 2, 20 * STEP)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


@given(st.lists(st.integers(1, 20 * STEP), min_size=1, max_size=30))
def test_lost_rank_tokens_are_balanced_despite_new_rank(prompts):
    ledger = make_ledger(0, 1, 2, 3)
    add_running(ledger, 0, *prompts)
    for rank in (1, 2):
        add_running(ledger, rank, *[10] * 40)
    ledger.orphan_requests([0])
    lengths = [ledger.get(name).num_tokens for name in ledger.assign_orphans((1, 2, 3))]
    assert lengths == sorted(prompt + 1 for prompt in prompts)
    backlogs = [ledger.loads[rank].prefill_backlog for rank in (1, 2, 3)]
    assert max(backlogs) < min(backlogs) + max(lengths) + STEP


def test_long_context_gets_its_own_rank():
    ledger = make_ledger(0, 1, 2)
    add_running(ledger, 0, *[10 * STEP] * 4, 40 * STEP)
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert [ledger.count_owned(rank) for rank in (1, 2)] == [1, 4]


def test_resumed_requests_are_sent_first():
    ledger = make_ledger(0, 1, max_seqs=1)
    ledger.admit("waited", None, 0, 10)
    add_running(ledger, 0, 50 * STEP)
    ledger.orphan_requests([0])
    assert ledger.assign_orphans((1,)) == ["r1", "waited"]


@pytest.mark.parametrize(("max_seqs", "usage"), [(8, 0.1), (1000, 0.97)], ids=["batch slots", "cache"])
def test_resumed_requests_are_spread_regardless_of_queues(max_seqs, usage):
    """Resumed requests overtake the queues, and then wait only for each other."""
    ledger = make_ledger(0, 1, 2, max_seqs=max_seqs)
    for rank, waiting in ((0, 0), (1, 40), (2, 2)):
        add_running(ledger, rank, *[100] * 8)
        ledger.loads[rank].running, ledger.loads[rank].kv_cache_usage = 8, usage
        for number in range(waiting):
            ledger.admit(f"{rank}.{number}", None, rank, 100)
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert [ledger.loads[rank].resumed_prefills for rank in (1, 2)] == [4, 4]


@pytest.mark.parametrize(("max_loras", "owner"), [(1, 1), (2, 2)])
def test_request_goes_to_rank_with_lora_slot(max_loras, owner):
    ledger = make_ledger(1, 2, max_loras=max_loras)
    add_running(ledger, 1, 10, 10, 10, adapter=SQL)
    add_running(ledger, 2, 10, adapter=CHAT)
    assert ledger.loads.pick_least_loaded((1, 2), 10, lora_id=SQL) == owner
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2
    ledger.remove("r3")
    assert ledger.loads.pick_least_loaded((1, 2), 10, lora_id=SQL) == 2


def test_replayed_request_goes_to_its_adapter_despite_contention():
    ledger = make_ledger(0, 1, 2)
    add_running(ledger, 0, 10, adapter=SQL)
    add_running(ledger, 1, 10, adapter=CHAT)
    add_running(ledger, 2, 10, 10, 10, adapter=SQL)
    ledger.admit("waits", None, 2, 10, lora_id=CODE)
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert ledger.get("r0").owner == 2


@pytest.mark.parametrize(("max_seqs", "usage"), [(4, 0.1), (1000, 0.99)], ids=["batch slots", "cache"])
def test_queued_adapter_takes_rank_from_less_used_one(max_seqs, usage):
    ledger = make_ledger(1, 2, 3, max_seqs=max_seqs)
    add_running(ledger, 1, *[10] * 4, adapter=SQL)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 4, usage
    add_running(ledger, 2, 10, adapter=CHAT)
    add_running(ledger, 3, 10, 10, 10, adapter=CHAT)
    for name in "abcd":
        ledger.admit(name, None, ledger.loads.pick_least_loaded((1, 2, 3), 10, lora_id=SQL), 10, lora_id=SQL)
    assert (ledger.get("a").owner, ledger.get("d").owner) == (1, 2)
    assert ledger.loads.pick_least_loaded((1, 2, 3), 10, lora_id=CHAT) == 3, "or the slot would never be free"


def test_blocked_adapter_displaces_only_one_other():
    ranks = (1, 2, 3, 4)
    ledger = make_ledger(*ranks, max_seqs=16)
    for rank, adapter in zip(ranks, (SQL, CHAT, CODE, CODE), strict=True):
        add_running(ledger, rank, *[10] * 4, adapter=adapter)

    def owner(name, adapter):
        ledger.admit(
            name, None, rank := ledger.loads.pick_least_loaded(ranks, 10, lora_id=adapter), 10, lora_id=adapter
        )
        return rank

    assert {owner(f"new{number}", 4) for number in range(12)} == {1}
    assert {owner(f"sql{number}", SQL) for number in range(12)} == {2}
    assert {owner(f"chat{number}", CHAT) for number in range(12)} == {3}
    assert {owner(f"code{number}", CODE) for number in range(12)} == {4}


def test_blocked_requests_use_no_batch_slots_or_cache():
    ledger = make_ledger(1, 2, max_seqs=8)
    add_running(ledger, 1, 10, adapter=SQL)
    add_running(ledger, 2, 10, 10)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 1, 0.2
    for number in range(9):
        ledger.admit(f"waits{number}", None, 1, CACHE // 10, lora_id=CHAT)
    assert (ledger.loads.pick_least_loaded((2, 1), 10), ledger.loads[1].unscheduled) == (1, 0)
    assert ledger.loads[1].free_tokens == pytest.approx(0.7 * CACHE)
    ledger.remove("r0")
    assert (ledger.loads.pick_least_loaded((1, 2), 10), ledger.loads[1].free_tokens) == (2, 0)


def test_decoding_adapter_holds_the_slot():
    ledger = make_ledger(1)
    ledger.admit("waits", None, 1, 10, lora_id=SQL)
    add_running(ledger, 1, 10, adapter=CHAT)
    assert ledger.loads[1].blocked_loras == {SQL}
