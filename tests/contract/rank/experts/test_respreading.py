"""`Respreader` on one rank, without a group: the order of moves, reports, and the state after a fence."""

from typing import Any

import numpy as np
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import IntArray
from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.experts.respread import NO_PLAN, MoveResult, Respreader, RespreadPlan
from elastic_daemon.wire.rank_messages import FromRank

OLD = np.array([[0, 1], [2, 3], [4, 5]])
NEW = np.array([[1, 0], [2, 3], [5, 4]])
LAYER_S = 0.25


class FakeMover:
    """An `ExpertMover` without weights that records which layers move."""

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
        self.target = table

    def move_layers(self, layers: tuple[int, ...]) -> MoveResult:
        if self.fails:
            raise PeerLost("gone")
        layer = layers[0]
        self.table[layer] = self.target[layer]
        self.moves.append(layer)
        return MoveResult(1, 100)

    def reset_load_stats(self) -> None:
        self.resets += 1


@pytest.fixture
def table() -> FakeMover:
    return FakeMover()


@pytest.fixture
def sent() -> list[FromRank]:
    return []


@pytest.fixture
def respreader(table: FakeMover, sent: list[FromRank]) -> Respreader:
    return Respreader((3, 4), table, sent.append, lambda: table.table[:, :1], lambda: lambda: LAYER_S)


def test_one_changed_layer_moves_per_step(respreader: Respreader, table: FakeMover, sent: list[Any]) -> None:
    respreader.submit(RespreadPlan(2, 7, NEW))
    respreader.advance()
    assert not table.moves, "nothing moves before all ranks have the plan"
    respreader.begin(7)
    assert (respreader.pending_serial, respreader.is_moving, table.rebalance_paused) == (NO_PLAN, True, True)
    respreader.advance()
    assert (table.moves, respreader.is_moving, table.resets, sent) == ([0], True, 0, [])
    respreader.advance()
    assert (table.moves, respreader.is_moving, table.rebalance_paused, table.resets) == ([0, 2], False, False, 1)
    (report,) = sent
    assert report == p.RankRespread(3, 4, 2, 7, ((1,), (2,), (5,)), 2 * LAYER_S, 200)
    respreader.advance()
    assert (len(sent), table.moves) == (1, [0, 2])


def test_plan_without_changes_completes_immediately(respreader: Respreader, table: FakeMover, sent: list[Any]) -> None:
    respreader.submit(RespreadPlan(2, 7, OLD))
    respreader.begin(7)
    respreader.advance()
    assert (table.moves, table.resets, respreader.is_moving) == ([], 0, False)
    assert [report.bytes for report in sent] == [0]


def test_next_plan_waits_for_the_current_one(respreader: Respreader, table: FakeMover, sent: list[Any]) -> None:
    respreader.submit(RespreadPlan(2, 7, NEW))
    respreader.begin(7)
    respreader.submit(RespreadPlan(2, 8, OLD))
    respreader.begin(8)  # agreed, but the previous plan is still in progress
    respreader.advance()
    respreader.advance()
    assert (respreader.pending_serial, respreader.is_moving) == (8, False)
    respreader.begin(8)
    respreader.advance()
    respreader.advance()
    assert np.array_equal(table.table, OLD)
    assert [report.serial for report in sent] == [7, 8]


def test_fence_keeps_the_layers_that_moved(respreader: Respreader, table: FakeMover, sent: list[Any]) -> None:
    respreader.submit(RespreadPlan(2, 7, NEW))
    respreader.begin(7)
    respreader.advance()
    table.fails = True
    with pytest.raises(PeerLost):
        respreader.advance()
    respreader.cancel()
    assert (respreader.pending_serial, respreader.is_moving, table.rebalance_paused) == (NO_PLAN, False, False)
    assert (table.moves, sent) == ([0], [])
    respreader.advance()


def test_table_of_wrong_shape_is_rejected(respreader: Respreader) -> None:
    with pytest.raises(ValueError, match="another size"):
        respreader.submit(RespreadPlan(2, 7, NEW[:, :1]))
    assert respreader.pending_serial == NO_PLAN
