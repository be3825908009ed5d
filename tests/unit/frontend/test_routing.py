"""Which rank gets a request, as the ledger knows their burdens."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.routing import RankCapacity

STEP, CACHE = 1000, 1_000_000
SQL, CHAT, CODE = 1, 2, 3


def group(*ranks, seats=100, slots=1):
    ledger = Ledger()
    for rank in ranks:
        ledger.loads[rank].capacity = RankCapacity(seats, STEP, CACHE, slots)
    return ledger


def running(ledger, rank, *prompts, adapter=0):
    for prompt in prompts:
        name = f"r{len(ledger)}"
        ledger.admit(name, None, rank, prompt, lora_id=adapter)
        ledger.record_tokens(name, rank, [7], False)


def test_short_prompts_go_to_the_rank_with_fewest_requests():
    ledger = group(1, 2)
    running(ledger, 1, 10, 10, 10)
    ledger.admit("waits", None, 2, STEP - 1)
    ledger.loads[2].kv_cache_usage = 0.8
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_a_prompt_does_not_wait_behind_a_long_one_until_that_has_its_token():
    ledger = group(1, 2)
    running(ledger, 1, 10, 10, 10)
    ledger.admit("long", None, 2, 20 * STEP)
    ledger.record_tokens("long", 2, [], False)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 1
    ledger.record_tokens("long", 2, [7], False)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_a_rank_with_few_requests_and_a_full_cache_gets_only_what_fits():
    ledger = group(1, 2)
    running(ledger, 1, 10, 10, 10)
    running(ledger, 2, 10)
    ledger.loads[2].running, ledger.loads[2].kv_cache_usage = 1, 0.85
    assert [ledger.loads.pick_least_loaded((1, 2), tokens) for tokens in (CACHE // 100, CACHE // 10)] == [2, 1]
    ledger.remove("r3")
    assert ledger.loads.pick_least_loaded((1, 2), CACHE // 10) == 2, (
        "what it said of requests that have ended does not count"
    )


def test_an_idle_rank_is_full_while_it_keeps_blocks_for_another_server():
    ledger = group(1, 2)
    running(ledger, 1, 10)
    ledger.loads[2].kv_cache_usage = 0.95
    assert (ledger.loads.pick_least_loaded((2, 1), 10), ledger.loads[2].free_tokens) == (1, 0)


def test_where_no_rank_has_room_the_one_that_lacks_least_gets_it():
    ledger = group(1, 2)
    for rank, usage in ((1, 0.95), (2, 0.99)):
        running(ledger, rank, 10)
        ledger.loads[rank].kv_cache_usage = usage
    assert ledger.loads.pick_least_loaded((2, 1), 10) == 1
    ledger.admit("waits", None, 1, CACHE // 10)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_a_rank_that_has_preempted_a_request_is_not_taken_for_the_emptier_one():
    ledger = group(1, 2)
    for rank, requests, usage in ((1, 4, 0.78), (2, 3, 0.93)):
        running(ledger, rank, *[10] * requests)
        ledger.loads[rank].running, ledger.loads[rank].kv_cache_usage = 3, usage
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


def test_a_little_more_room_does_not_draw_all_short_requests():
    ledger = group(0, 1, 2, seats=1000)
    for rank, usage in ((0, 0.9), (1, 0.89), (2, 0.92)):
        running(ledger, rank, *[10] * 100)
        ledger.loads[rank].running, ledger.loads[rank].kv_cache_usage = 100, usage
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert abs(ledger.count_owned(1) - ledger.count_owned(2)) < 10


def test_caches_of_different_sizes_are_compared_by_their_shares():
    ledger = group(1, 2)
    ledger.loads[1].capacity = RankCapacity(100, STEP, 4 * CACHE)
    for rank, usage in ((1, 0.93), (2, 0.99)):
        running(ledger, rank, 10)
        ledger.loads[rank].kv_cache_usage = usage
    assert ledger.loads.pick_least_loaded((2, 1), CACHE // 20) == 1


def test_a_rank_without_a_seat_is_passed_over():
    ledger = group(1, 2, seats=2)
    running(ledger, 1, 10, 10)
    ledger.admit("long", None, 2, 20 * STEP)
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2


@given(st.lists(st.integers(1, 20 * STEP), min_size=1, max_size=30))
def test_survivors_share_the_tokens_of_a_lost_rank_though_one_has_just_joined(prompts):
    ledger = group(0, 1, 2, 3)
    running(ledger, 0, *prompts)
    for rank in (1, 2):
        running(ledger, rank, *[10] * 40)
    ledger.orphan_requests([0])
    order = [ledger.get(name).num_tokens for name in ledger.assign_orphans((1, 2, 3))]
    assert order == sorted(prompt + 1 for prompt in prompts)
    backlogs = [ledger.loads[rank].prefill_backlog for rank in (1, 2, 3)]
    assert max(backlogs) < min(backlogs) + max(order) + STEP


def test_one_long_context_is_left_to_a_rank_of_its_own():
    ledger = group(0, 1, 2)
    running(ledger, 0, *[10 * STEP] * 4, 40 * STEP)
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert [ledger.count_owned(rank) for rank in (1, 2)] == [1, 4]


def test_answers_that_have_begun_are_sent_first_however_long():
    ledger = group(0, 1, seats=1)
    ledger.admit("waited", None, 0, 10)
    running(ledger, 0, 50 * STEP)
    ledger.orphan_requests([0])
    assert ledger.assign_orphans((1,)) == ["r1", "waited"]


@pytest.mark.parametrize(("seats", "usage"), [(8, 0.1), (1000, 0.97)], ids=["seats", "cache"])
def test_answers_that_have_begun_are_spread_over_full_ranks_however_long_their_queues(seats, usage):
    """They pass these queues, and then wait for each other."""
    ledger = group(0, 1, 2, seats=seats)
    for rank, waiting in ((0, 0), (1, 40), (2, 2)):
        running(ledger, rank, *[100] * 8)
        ledger.loads[rank].running, ledger.loads[rank].kv_cache_usage = 8, usage
        for number in range(waiting):
            ledger.admit(f"{rank}.{number}", None, rank, 100)
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert [ledger.loads[rank].resumed_prefills for rank in (1, 2)] == [4, 4]


@pytest.mark.parametrize(("slots", "owner"), [(1, 1), (2, 2)])
def test_a_request_goes_where_its_adapter_has_a_slot_or_gets_one(slots, owner):
    ledger = group(1, 2, slots=slots)
    running(ledger, 1, 10, 10, 10, adapter=SQL)
    running(ledger, 2, 10, adapter=CHAT)
    assert ledger.loads.pick_least_loaded((1, 2), 10, lora_id=SQL) == owner
    assert ledger.loads.pick_least_loaded((1, 2), 10) == 2
    ledger.remove("r3")
    assert ledger.loads.pick_least_loaded((1, 2), 10, lora_id=SQL) == 2


def test_an_answer_of_a_lost_rank_goes_to_its_adapter_though_others_wait_for_the_slot():
    ledger = group(0, 1, 2)
    running(ledger, 0, 10, adapter=SQL)
    running(ledger, 1, 10, adapter=CHAT)
    running(ledger, 2, 10, 10, 10, adapter=SQL)
    ledger.admit("waits", None, 2, 10, lora_id=CODE)
    ledger.orphan_requests([0])
    ledger.assign_orphans((1, 2))
    assert ledger.get("r0").owner == 2


@pytest.mark.parametrize(("seats", "usage"), [(4, 0.1), (1000, 0.99)], ids=["seats", "cache"])
def test_an_adapter_with_a_queue_takes_a_rank_from_one_that_needs_it_less(seats, usage):
    ledger = group(1, 2, 3, seats=seats)
    running(ledger, 1, *[10] * 4, adapter=SQL)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 4, usage
    running(ledger, 2, 10, adapter=CHAT)
    running(ledger, 3, 10, 10, 10, adapter=CHAT)
    for name in "abcd":
        ledger.admit(name, None, ledger.loads.pick_least_loaded((1, 2, 3), 10, lora_id=SQL), 10, lora_id=SQL)
    assert (ledger.get("a").owner, ledger.get("d").owner) == (1, 2)
    assert ledger.loads.pick_least_loaded((1, 2, 3), 10, lora_id=CHAT) == 3, "or the slot would never be free"


def test_an_adapter_without_a_slot_drives_one_other_away_and_no_more():
    ranks = (1, 2, 3, 4)
    ledger = group(*ranks, seats=16)
    for rank, adapter in zip(ranks, (SQL, CHAT, CODE, CODE), strict=True):
        running(ledger, rank, *[10] * 4, adapter=adapter)

    def owner(name, adapter):
        ledger.admit(
            name, None, rank := ledger.loads.pick_least_loaded(ranks, 10, lora_id=adapter), 10, lora_id=adapter
        )
        return rank

    assert {owner(f"new{number}", 4) for number in range(12)} == {1}
    assert {owner(f"sql{number}", SQL) for number in range(12)} == {2}
    assert {owner(f"chat{number}", CHAT) for number in range(12)} == {3}
    assert {owner(f"code{number}", CODE) for number in range(12)} == {4}


def test_requests_without_a_slot_hold_neither_seats_nor_cache_until_they_get_one():
    ledger = group(1, 2, seats=8)
    running(ledger, 1, 10, adapter=SQL)
    running(ledger, 2, 10, 10)
    ledger.loads[1].running, ledger.loads[1].kv_cache_usage = 1, 0.2
    for number in range(9):
        ledger.admit(f"waits{number}", None, 1, CACHE // 10, lora_id=CHAT)
    assert (ledger.loads.pick_least_loaded((2, 1), 10), ledger.loads[1].unscheduled) == (1, 0)
    assert ledger.loads[1].free_tokens == pytest.approx(0.7 * CACHE)
    ledger.remove("r0")
    assert (ledger.loads.pick_least_loaded((1, 2), 10), ledger.loads[1].free_tokens) == (2, 0)


def test_an_adapter_has_a_slot_if_its_requests_get_tokens_whichever_came_first():
    ledger = group(1)
    ledger.admit("waits", None, 1, 10, lora_id=SQL)
    running(ledger, 1, 10, adapter=CHAT)
    assert ledger.loads[1].blocked_loras == {SQL}
