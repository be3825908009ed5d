"""When the controller respreads, rebalances and stores experts. The plans are tested in placement/."""

from dataclasses import replace

import numpy as np
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.respread import COPY_REPORT_INTERVAL_S
from elastic_daemon.controller.membership import RankState
from elastic_daemon.controller.placement import Placement, Source, balancedness, copies
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.state import Phase
from tests.unit.controller.driver import LAYERS, POLICY, Shell, events, of

SPREADING = replace(POLICY, target=5, respread=True)
"""Five ranks with 40 slots for 16 experts. After a loss some have a single copy, although two of each would fit."""
COPYING = replace(POLICY, slots=6, host_copies=True)
"""Four ranks with 24 slots for 16 experts, so some always have a single copy."""


def safety(shell: Shell) -> int | None:
    return shell.controller.health_snapshot(shell.now).expert_safety


def after_a_loss(policy: Policy = SPREADING) -> Shell:
    shell = Shell(policy).serve().settle()
    shell.exited(2)
    return shell.recover(0, 1, 3, 4)


def spreading() -> Shell:
    """Return a shell in which the four survivors of five ranks have just received `Respread`."""
    shell = after_a_loss()
    assert [move.rank for move in of(p.Respread, shell.tick())] == [0, 1, 3, 4]
    return shell


def singles(placement: Placement) -> set[tuple[int, int]]:
    return {(layer, expert) for layer, expert in np.argwhere(copies(placement) == 1).tolist()}


def stores(shell: Shell) -> list[tuple[int, int]]:
    """Return the (layer, expert) of every requested host copy."""
    return [(layer, expert) for store in of(p.StoreExperts, shell.actions) for layer, _, expert in store.experts]


def test_loss_triggers_a_respread_while_serving() -> None:
    shell = after_a_loss()
    start, before = shell.now, safety(shell)
    moves = of(p.Respread, shell.tick())
    assert shell.now == start + SPREADING.spread_delay_s, "requests come first"
    assert [(move.rank, move.epoch, move.serial) for move in moves] == [(rank, 2, 1) for rank in (0, 1, 3, 4)]
    assert (before, safety(shell)) == (0, 0), "the plan has not been executed yet"
    assert copies(moves[0].placement).min() == 2
    shell.respread(0, 1, 3)
    assert events("experts_spread", shell.actions) == []
    shell.now += 0.75
    shell.respread(4)
    assert safety(shell) == 1
    [done] = events("experts_spread", shell.actions)
    assert done == {"epoch": 2, "purpose": "safety", "bytes": 40, "seconds": 0.75}
    assert shell.controller.core.phase is Phase.SERVING
    assert shell.controller.next_deadline() is None, "once"


def test_join_triggers_a_respread() -> None:
    shell = Shell(replace(SPREADING, target=3)).serve().settle()
    assert safety(shell) == 0, "three ranks cannot hold two copies of each expert"
    shell.scale(4)
    shell.settle()
    assert shell.report().state is p.OperationState.DONE
    assert [event["purpose"] for event in events("spreading_experts", shell.actions)] == ["safety"]
    assert safety(shell) == 1


def test_nothing_moves_without_a_gain() -> None:
    shell = Shell(replace(POLICY, respread=True)).serve().settle()
    assert not of(p.Respread, shell.actions)


def test_respread_can_be_disabled() -> None:
    shell = after_a_loss(replace(SPREADING, respread=False))
    assert shell.controller.next_deadline() is None


def test_new_epoch_cancels_and_replans_the_respread() -> None:
    shell = spreading()
    shell.respread(0)
    late = [p.RankRespread(*shell.identity(rank), 2, 1, shell.expert_map(rank), 0.1, 10) for rank in (1, 3, 4)]
    shell.fault(1)
    shell.tick()
    assert shell.controller.epoch == 3 and Deadline.RESPREAD not in shell.controller.core.deadlines
    shell.recover(0, 1, 3, 4)
    shell.send(*late)
    moves = of(p.Respread, shell.tick())
    assert [(move.rank, move.epoch, move.serial) for move in moves] == [(rank, 3, 2) for rank in (0, 1, 3, 4)]
    shell.send(*late)
    assert events("experts_spread", shell.actions) == []
    shell.settle()
    assert (len(events("experts_spread", shell.actions)), safety(shell)) == (1, 1)


def test_late_ranks_are_not_awaited() -> None:
    shell = spreading()
    start = shell.now
    shell.respread(0, 3)
    shell.tick()
    assert shell.now == start + SPREADING.spread_timeout_s
    assert events("spread_late", shell.actions) == [{"epoch": 2, "purpose": "safety", "ranks": [1, 4]}]
    assert not of(p.Fence, shell.actions[-5:]) and shell.controller.core.phase is Phase.SERVING
    assert safety(shell) == 0
    shell.respread(1, 4)
    assert events("experts_spread", shell.actions) == []
    assert safety(shell) == 1, "late expert maps are still applied"


def test_expert_map_changes_are_tracked() -> None:
    shell = Shell().serve()
    assert safety(shell) == 1
    expert_map = tuple((0,) * 8 for _ in range(LAYERS))
    shell.send(p.ExpertMapChanged(*shell.identity(2), 1, expert_map))
    assert safety(shell) == 0
    shell.send(p.ExpertMapChanged(*shell.identity(2), 1, shell.expert_map(2)))
    assert safety(shell) == 1
    shell.send(p.ExpertMapChanged(*shell.identity(2), 1, ((99,) * 8,) * LAYERS))
    shell.send(p.ExpertMapChanged(*shell.identity(2), 0, expert_map))
    assert safety(shell) == 1, "invalid and stale maps are ignored"


def test_respread_waits_for_a_departure() -> None:
    shell = after_a_loss()
    shell.command(p.RankOperation.DRAIN, 4)
    assert not of(p.Respread, shell.tick())
    shell.moved()
    assert [event["purpose"] for event in events("spreading_experts", shell.actions)] == ["evacuation"]
    shell.respread(0, 1, 3, 4)
    shell.recover(0, 1, 3)
    assert (shell.state(4), shell.report().state) == (RankState.EXCLUDED, p.OperationState.DONE)


def test_evacuation_replaces_a_running_respread() -> None:
    shell = spreading()
    shell.command(p.RankOperation.DRAIN, 4)
    moves = of(p.Respread, shell.moved())
    assert {move.serial for move in moves} == {2}
    held = [p.RankRespread(*shell.identity(rank), 2, 1, shell.expert_map(rank), 0.1, 10) for rank in (0, 1, 3, 4)]
    assert not of(p.Fence, shell.send(*held)), "responses to the previous move"
    assert len(of(p.Fence, shell.respread(0, 1, 3, 4))) == 3
    assert [event["purpose"] for event in events("experts_spread", shell.actions)] == ["evacuation"]


def test_canceled_departure_triggers_a_respread() -> None:
    shell = spreading()
    shell.respread(0, 1, 3, 4)
    shell.command(p.RankOperation.DRAIN, 1, timeout_s=5.0)
    shell.tick()
    assert shell.report().state is p.OperationState.TIMED_OUT
    assert Deadline.RESPREAD_START in shell.controller.core.deadlines


def test_single_copies_are_stored_in_host_memory() -> None:
    shell = Shell(COPYING).serve()
    shell.tick()
    assert set(stores(shell)) == singles(shell.first_placement()) != set()
    assert len(stores(shell)) == len(set(stores(shell))), "one rank stores it"
    for store in of(p.StoreExperts, shell.actions):
        for layer, slot, expert in store.experts:
            assert shell.expert_maps[store.rank][layer][slot] == expert
    assert safety(shell) == 0
    for store in of(p.StoreExperts, shell.actions):
        shell.stored(store)
    assert safety(shell) == 1, "host copies count toward safety"
    assert sum(event["experts"] for event in events("experts_stored", shell.actions)) == len(stores(shell))


def test_experts_that_a_starting_rank_brings_are_stored_last() -> None:
    shell = Shell(replace(COPYING, restore=True)).serve().settle()
    brought = {(layer, e) for layer, row in enumerate(shell.first_placement().expert_maps[2].tolist()) for e in row}
    shell.exited(2)
    assert of(p.StartRank, shell.recover(0, 1, 3).tick())
    requests = of(p.StoreExperts, shell.tick())
    orders = [[(layer, expert) in brought for layer, _, expert in request.experts] for request in requests]
    assert any(len(set(order)) == 2 for order in orders)
    assert all(order == sorted(order) for order in orders)
    for request in requests:
        shell.stored(request)
    assert safety(shell) == 1, "none is left out"


def test_copy_progress_is_reported_in_batches() -> None:
    shell = Shell(COPYING).serve()
    shell.tick()
    store = max(of(p.StoreExperts, shell.actions), key=lambda action: len(action.experts))
    identity, copies = shell.identity(store.rank), [(layer, expert) for layer, _, expert in store.experts]
    assert len(copies) > 3
    reported = lambda: [event["experts"] for event in events("experts_stored", shell.actions)]  # noqa: E731
    for copy in copies[:-2]:
        shell.send(p.RankStored(*identity, 1, (copy,), 0.1, 10))
    assert reported() == []
    shell.now += COPY_REPORT_INTERVAL_S
    shell.send(p.RankStored(*identity, 1, (copies[-2],), 0.1, 10))
    assert reported() == [len(copies) - 1], "a periodic progress event"
    shell.send(p.RankStored(*identity, 1, (copies[-1],), 0.1, 10))
    assert reported() == [len(copies) - 1, 1]


def test_each_host_copy_is_made_once() -> None:
    shell = Shell(COPYING).serve().settle()
    stored = stores(shell)
    shell.fault(1)
    shell.tick()
    shell.recover(0, 1, 2, 3).settle()
    assert (shell.controller.epoch, stores(shell)) == (2, stored)


def test_dropped_copies_are_made_again():
    shell = Shell(COPYING).serve().settle()
    stored = stores(shell)
    actions = shell.send(p.CopiesDropped(tuple(stored[:2]), 20))
    assert events("host_copies_dropped", actions) == [{"experts": 2, "bytes": 20, "host": "localhost"}]
    assert (safety(shell), stores(shell)) == (0, stored)
    assert (safety(shell.settle()), stores(shell)) == (1, stored + stored[:2])


def test_failed_copies_are_retried_with_backoff():
    shell = Shell(COPYING).serve()
    done, *failed = of(p.StoreExperts, shell.tick())
    shell.stored(done)
    delays = []
    for _ in range(8):
        before = shell.now
        assert shell.tick() == failed, "only the missing copies, and no event"
        delays.append(shell.now - before)
    assert delays == [5, 10, 20, 40, 80, 160, 300, 300]
    shell.fault(1)
    shell.tick()
    shell.recover(0, 1, 2, 3).tick()
    assert shell.controller.next_deadline() == shell.now + 5, "a new group resets the backoff"
    assert safety(shell.settle()) == 1


def test_copies_are_not_retried_while_ranks_make_progress():
    shell = Shell(COPYING).serve()
    for store in of(p.StoreExperts, shell.tick()):
        assert not shell.send(p.Tick(), after=COPYING.host_copy_retry_s - 1)
        shell.stored(store)
    assert shell.controller.next_deadline() is None


def test_repeatedly_dropped_copies_back_off():
    shell = Shell(COPYING).serve().settle()
    stored = tuple(stores(shell))
    for _ in range(8):
        dropped = shell.now
        shell.send(p.CopiesDropped(stored, 20))
        assert safety(shell.settle()) == 1
    assert shell.now - dropped == COPYING.max_host_copy_retry_s


def test_copies_dropped_in_a_recovery_wait_for_the_next_group():
    shell = Shell(COPYING).serve().settle()
    stored = stores(shell)
    shell.fault(1)
    shell.tick()
    shell.send(p.CopiesDropped(tuple(stored[:1]), 10))
    assert Deadline.HOST_COPY_RETRY not in shell.controller.core.deadlines
    assert safety(shell.recover(0, 1, 2, 3).settle()) == 1


def test_host_copies_follow_the_respread() -> None:
    shell = after_a_loss(replace(SPREADING, host_copies=True))
    [move, *_] = of(p.Respread, shell.tick())
    last = next(rank for rank in (0, 1, 3, 4) if (move.placement.expert_maps[rank] != shell.expert_maps[rank]).any())
    shell.respread(*{0, 1, 3, 4} - {last})
    assert stores(shell) == []
    unmoved = p.RankRespread(*shell.identity(last), 2, move.serial, shell.expert_map(last), 0.1, 0)
    assert of(p.StoreExperts, shell.send(unmoved))
    assert safety(shell) == 0
    assert safety(shell.settle()) == 1


def test_host_copies_are_made_without_respread() -> None:
    shell = after_a_loss(replace(SPREADING, respread=False, host_copies=True)).settle()
    assert not of(p.Respread, shell.actions)
    assert stores(shell)
    assert safety(shell) == 1


def test_lost_expert_is_loaded_from_host_memory() -> None:
    shell = Shell(COPYING).serve().settle()
    held = singles(shell.first_placement())
    lost = {key for key in held if key[1] in shell.expert_maps[2][key[0]]}
    assert lost
    shell.exited(2)
    shell.fenced(0, 1, 3)
    loads = [load for regroup in of(p.Regroup, shell.actions)[-3:] for load in regroup.loads]
    assert {(load.layer, load.expert): load.source for load in loads} == dict.fromkeys(lost, Source.HOST)


def test_unusable_host_copy_is_forgotten_and_made_again() -> None:
    shell = Shell(COPYING).serve().settle()
    shell.exited(2)
    shell.fenced(0, 1, 3)
    load = next(load for regroup in of(p.Regroup, shell.actions)[-3:] for load in regroup.loads)
    bad = (load.layer, load.expert)
    shell.send(p.RankRegrouped(*shell.identity(load.rank), 2, {}, {}, (bad,)))
    shell.regroup_failed(next(rank for rank in (0, 1, 3) if rank != load.rank))
    shell.fenced(0, 1, 3)  # the ranks report that no load was applied
    sources = {(load.layer, load.expert): load.source for r in of(p.Regroup, shell.actions)[-3:] for load in r.loads}
    assert sources.pop(bad) is Source.CHECKPOINT
    assert set(sources.values()) == {Source.HOST}
    shell.settle()
    assert stores(shell).count(bad) == 2


def test_host_copies_can_be_disabled() -> None:
    shell = Shell(replace(COPYING, host_copies=False)).serve().settle()
    shell.exited(2)
    shell.fenced(0, 1, 3)
    loads = [load for regroup in of(p.Regroup, shell.actions)[-3:] for load in regroup.loads]
    assert {load.source for load in loads} == {Source.CHECKPOINT}
    assert not of(p.StoreExperts, shell.settle().actions)


def test_expert_map_change_triggers_host_copies() -> None:
    shell = Shell(replace(POLICY, host_copies=True)).serve().settle()
    assert stores(shell) == [], "each has two"
    expert_map = tuple((0,) * 8 for _ in range(LAYERS))
    shell.send(p.ExpertMapChanged(*shell.identity(2), 1, expert_map))
    shell.send(p.ExpertMapChanged(*shell.identity(2), 1, expert_map))
    start = shell.now
    assert stores(shell) == []
    shell.tick()
    assert shell.now == start + POLICY.spread_delay_s
    lost = {(layer, expert) for layer, row in enumerate(shell.expert_map(2)) for expert in row if expert}
    assert set(stores(shell)) == lost and len(stores(shell)) == len(lost)


def test_late_respread_triggers_host_copies() -> None:
    shell = after_a_loss(replace(SPREADING, host_copies=True))
    assert of(p.Respread, shell.tick())
    shell.tick()
    assert events("spread_late", shell.actions) and stores(shell) == []
    shell.tick()
    assert stores(shell)


def count_load(shell, excess=9.0):
    """Report a load that uses only the experts of rank 0."""
    tokens = tuple(tuple(100 * (expert in row) for expert in range(POLICY.experts)) for row in shell.expert_map(0))
    excesses = excess and (excess,) * len(tokens)
    return tokens, shell.send(p.LoadCounted(*shell.identity(0), shell.controller.epoch, tokens, excesses))


def test_rebalance_records_no_event():
    shell = Shell().serve().settle()
    tokens, actions = count_load(shell)
    moves = of(p.Respread, actions)
    assert [(move.rank, move.balancing) for move in moves] == [(rank, True) for rank in range(4)]
    assert balancedness(moves[0].placement, tokens) > balancedness(shell.first_placement(), tokens)
    assert count_load(shell)[1] == [], "one move at a time"
    assert not of(p.RecordEvent, actions + shell.respread(0, 1, 2, 3)), "they would crowd out fault events"
    assert shell.controller.next_deadline() is None


@pytest.mark.parametrize("excess", [0.04, None], ids=["routes-are-even", "ranks-balance-by-themselves"])
def test_measured_load_is_used_by_the_next_group(excess):
    shell = Shell(SPREADING).serve().settle()
    tokens, actions = count_load(shell, excess)
    assert not of(p.Respread, actions)
    before = len(shell.actions)
    shell.exited(2)
    shell.recover(0, 1, 3, 4)
    assert [action.tokens for action in of(p.Regroup, shell.actions[before:])] == [tokens] * 4
    spread = of(p.Respread, shell.tick())[0].placement
    unknown = Shell(SPREADING).serve().settle()
    unknown.exited(2)
    unknown.recover(0, 1, 3, 4)
    assert balancedness(spread, tokens) > balancedness(of(p.Respread, unknown.tick())[0].placement, tokens)


def test_rebalance_yields_to_a_recovery_and_its_respread():
    shell = Shell(SPREADING).serve().settle()
    shell.exited(2)
    assert count_load(shell)[1] == []
    assert count_load(shell.recover(0, 1, 3, 4))[1] == []
    assert {move.balancing for move in of(p.Respread, shell.tick())} == {False}


@pytest.mark.parametrize("late", [False, True], ids=["in-time", "between-long-steps"])
def test_rebalance_triggers_host_copies(late):
    shell = Shell(COPYING).serve().settle()
    placement = of(p.Respread, count_load(shell)[1])[0].placement
    assert singles(placement) - set(stores(shell))
    if late:
        assert shell.tick() == []
    shell.respread(0, 1, 2, 3)
    shell.tick()
    assert singles(placement) <= set(stores(shell))
