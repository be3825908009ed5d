"""One rank's part in a respread, without a group: order of moves, what is told, what a fence leaves."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import PeerLost
from elastic_daemon.placement import IntArray
from elastic_daemon.rank.experts.respread import NO_PLAN, MoveResult, Respreader, RespreadPlan
from elastic_daemon.wire.rank_messages import FromRank

OLD = np.array([[0, 1], [2, 3], [4, 5]])
NEW = np.array([[1, 0], [2, 3], [5, 4]])
LAYER_S = 0.25


class Table:
    """In place of weights and tables: says when a layer changes."""

    def __init__(self) -> None:
        self.table = OLD.copy()
        self.rebalance_paused = False
        self.moves: list[int] = []
        self.resets = 0
        self.fails = False

    def find_changed_layers(self, table: IntArray) -> tuple[int, ...]:
        if table.shape != self.table.shape:
            raise ValueError("another size")
        return tuple(int(layer) for layer in np.flatnonzero((table != self.table).any(axis=1)))

    def set_target_map(self, table: IntArray) -> None:
        self.aimed = table

    def move_layers(self, layers: tuple[int, ...]) -> MoveResult:
        if self.fails:
            raise PeerLost("gone")
        layer = layers[0]
        self.table[layer] = self.aimed[layer]
        self.moves.append(layer)
        return MoveResult(1, 100)

    def reset_load_stats(self) -> None:
        self.resets += 1


@pytest.fixture
def table() -> Table:
    return Table()


@pytest.fixture
def sent() -> list[FromRank]:
    return []


@pytest.fixture
def part(table: Table, sent: list[FromRank]) -> Respreader:
    return Respreader((3, 4), table, sent.append, lambda: table.table[:, :1], lambda: lambda: LAYER_S)


def test_one_layer_a_step_and_only_those_that_change(part: Respreader, table: Table, sent: list[Any]) -> None:
    part.submit(RespreadPlan(2, 7, NEW))
    part.advance()
    assert not table.moves, "not before all hold it"
    part.begin(7)
    assert (part.pending_serial, part.is_moving, table.rebalance_paused) == (NO_PLAN, True, True)
    part.advance()
    assert (table.moves, part.is_moving, table.resets, sent) == ([0], True, 0, [])
    part.advance()
    assert (table.moves, part.is_moving, table.rebalance_paused, table.resets) == ([0, 2], False, False, 1)
    (done,) = sent
    assert done == p.RankRespread(3, 4, 2, 7, ((1,), (2,), (5,)), 2 * LAYER_S, 200)
    part.advance()
    assert (len(sent), table.moves) == (1, [0, 2])


def test_a_plan_that_changes_nothing_is_done_at_once(part: Respreader, table: Table, sent: list[Any]) -> None:
    part.submit(RespreadPlan(2, 7, OLD))
    part.begin(7)
    part.advance()
    assert (table.moves, table.resets, part.is_moving) == ([], 0, False)
    assert [done.bytes for done in sent] == [0]


def test_the_next_plan_waits_for_the_end_of_this_one(part: Respreader, table: Table, sent: list[Any]) -> None:
    part.submit(RespreadPlan(2, 7, NEW))
    part.begin(7)
    part.submit(RespreadPlan(2, 8, OLD))
    part.begin(8)  # all hold it, and all are moving
    part.advance()
    part.advance()
    assert (part.pending_serial, part.is_moving) == (8, False)
    part.begin(8)
    part.advance()
    part.advance()
    assert np.array_equal(table.table, OLD)
    assert [done.serial for done in sent] == [7, 8]


def test_a_fence_leaves_what_has_moved(part: Respreader, table: Table, sent: list[Any]) -> None:
    part.submit(RespreadPlan(2, 7, NEW))
    part.begin(7)
    part.advance()
    table.fails = True
    with pytest.raises(PeerLost):
        part.advance()
    part.cancel()
    assert (part.pending_serial, part.is_moving, table.rebalance_paused, table.moves, sent) == (
        NO_PLAN,
        False,
        False,
        [0],
        [],
    )
    part.advance()


def test_a_table_of_another_group_is_refused(part: Respreader) -> None:
    with pytest.raises(ValueError, match="another size"):
        part.submit(RespreadPlan(2, 7, NEW[:, :1]))
    assert part.pending_serial == NO_PLAN
