"""Moved requests go where the KV pool has their blocks, and count as a load there."""

import pytest

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.rebalance import is_restoring_from, migrate_from_draining
from elastic_daemon.frontend.requests.routing import RESTORE_SPEEDUP, RankCapacity

GONE, FAR, NEAR = 1, 2, 3
LONG, SHORT = 8000, 100


def make_ledger(tokens=LONG, *, pool=True, has_output=True):
    """Request `r` is on `GONE`. `NEAR` shares its node, but is busier than `FAR`."""
    ledger = Ledger(min_pooled_tokens=256)
    for incarnation, node in {GONE: "a", FAR: "b", NEAR: "a"}.items():
        load = ledger.loads[incarnation]
        load.capacity, load.pool_node = RankCapacity(4, 512, 100_000), node if pool else None
    ledger.admit("other", None, NEAR, 1000)
    ledger.admit("r", None, GONE, tokens)
    if has_output:
        ledger.record_tokens("r", GONE, [7], False)
    return ledger


def kill(ledger, targets=(FAR, NEAR)):
    ledger.orphan_requests([ledger.get("r").owner])
    ledger.assign_orphans(targets)
    return ledger.get("r")


def drain(ledger, targets=(FAR, NEAR)):
    migrate_from_draining(ledger, {GONE}, targets)
    ledger.withdraw(GONE)
    ledger.assign_orphans(targets)
    return ledger.get("r")


@pytest.fixture(params=[kill, drain])
def move(request):
    return request.param


def test_long_request_stays_on_its_node_as_a_cheap_load(move):
    ledger = make_ledger()
    entry, load = move(ledger), ledger.loads[NEAR]
    assert (entry.owner, entry.moved_from) == (NEAR, GONE)
    assert load.prefill_backlog - load.cached_backlog == 1000 + LONG // RESTORE_SPEEDUP
    assert is_restoring_from(ledger, {GONE})
    ledger.record_tokens(entry.attempt_id, NEAR, [8], False)
    assert (load.prefill_backlog, load.cached_backlog) == (1000, 0)
    assert not is_restoring_from(ledger, {GONE})


@pytest.mark.parametrize("options", [{"pool": False}, {"tokens": SHORT}], ids=["no pool", "short"])
def test_request_outside_the_pool_is_routed_by_load(move, options):
    entry = move(make_ledger(**options))
    assert (entry.owner, entry.cache.num_cached_tokens, entry.cache.is_restoring) == (FAR, 0, False)


@pytest.mark.parametrize("lacks", ["batch slot", "KV cache"])
def test_capacity_elsewhere_outweighs_the_pool(move, lacks):
    ledger = make_ledger()
    if lacks == "batch slot":
        ledger.loads[NEAR].capacity = RankCapacity(1, 512, 100_000)
    else:
        ledger.loads[NEAR].kv_cache_usage = 0.85
    entry = move(ledger)
    assert (entry.owner, entry.cache.num_cached_tokens) == (FAR, 0)


def test_unfinished_prefill_prefers_its_node_but_counts_in_full(move):
    entry = move(make_ledger(has_output=False))
    assert (entry.owner, entry.cache.num_cached_tokens) == (NEAR, 0)


def test_blocks_stay_on_their_node_if_the_next_owner_dies_before_a_token():
    ledger = make_ledger()
    ledger.loads[4].pool_node = "b"
    assert kill(ledger, [4]).owner == 4
    assert kill(ledger).owner == NEAR
