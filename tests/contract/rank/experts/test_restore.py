"""From slots to host memory and back: what a rank stores, and where a regroup's loads come from."""

from __future__ import annotations

import queue
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs

from elastic_daemon.checkpoint.expert_copies import HostCopies
from elastic_daemon.controller import protocol as p
from elastic_daemon.placement import EMPTY, SlotLoad, Source
from elastic_daemon.rank.experts import host_copies, restore
from elastic_daemon.rank.experts.direct_load import DirectLoader, StagingReader
from elastic_daemon.rank.experts.host_copies import HostCopyWriter
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment

pytestmark = [pytest.mark.contract, pytest.mark.usefixtures("empty_disk")]

COLUMN = np.array([[4, 1, 2], [3, 0, 5]])
WAIT_S = 10.0


class Layer(torch.nn.Module):
    """All that it has moves with an expert."""

    def get_expert_weights(self) -> list[torch.Tensor]:
        return [part.view(len(part), -1) for part in self.parameters()]


class Slots(ExpertSlots):
    """Real slots, of layers that have nothing but parameters. "From the checkpoint" they get the expert's number."""

    def __init__(self, column: Any) -> None:
        super().__init__()
        self._layers: Any = [Layer() for _ in column]
        for layer, row in zip(self._layers, column, strict=True):
            layer.w = torch.nn.Parameter(torch.tensor(row).float()[:, None].expand(-1, 8).contiguous())
            layer.scale = torch.nn.Parameter(torch.tensor(row).double())
        self.load_from_checkpoint: list[SlotAssignment] = []

    def load(self, contents: Iterable[SlotAssignment], written: Any = None) -> int:
        self.load_from_checkpoint += contents
        written[self.load_from_checkpoint[-1]] = 1000
        return 1000

    def held(self, layer: int, slot: int) -> set[float]:
        return {float(value) for part in self.get_slot_weights(layer, slot).values() for value in part.flatten()}


class Rank:
    """A main thread that stages whenever it is woken, as an engine core does."""

    def __init__(self, directory: Path) -> None:
        self.slots = Slots(COLUMN)
        self.copies = HostCopies(directory, "model", "rank-2")
        self.woken: queue.Queue[None] = queue.Queue()
        self.sent: queue.Queue[Any] = queue.Queue()
        wake = lambda: self.woken.put(None)  # noqa: E731
        self.storing = HostCopyWriter(
            (2, 3), self.slots, self.copies, lambda: torch.tensor(COLUMN), self.sent.put, wake
        )

    def turn(self) -> None:
        self.woken.get(timeout=WAIT_S)
        self.storing.stage()


@pytest.fixture
def rank(tmp_path: Path) -> Rank:
    return Rank(tmp_path)


def wish(rank: Rank, experts: list[tuple[int, int]]) -> None:
    """Of each, the slot that has it; one that has moved away is looked for where it was."""
    slots = [np.flatnonzero(COLUMN[layer] == expert) for layer, expert in experts]
    rank.storing.submit(7, [(layer, int([*at, 0][0]), e) for (layer, e), at in zip(experts, slots, strict=True)])
    rank.storing.stage()


def load(layer: int, slot: int, expert: int, source: Source) -> SlotLoad:
    return SlotLoad(2, layer, slot, expert, EMPTY, source)


def load_slots(slots, copies, loads):
    direct = DirectLoader(slots, StagingReader(slots.expert_bytes, slots.device, 1), {})
    return restore.load_slots(slots, direct, copies, loads)


def test_stored_experts_are_told_and_can_be_loaded_into_another_slot(rank: Rank) -> None:
    wish(rank, [(0, 4), (1, 0)])
    told = rank.sent.get(timeout=WAIT_S)
    assert told == p.RankStored(2, 3, 7, ((0, 4), (1, 0)), told.seconds, 2 * (8 * 4 + 8))
    other = Slots(np.full_like(COLUMN, 9))
    loaded = load_slots(other, rank.copies, [load(0, 2, 4, Source.HOST), load(1, 1, 0, Source.HOST)])
    assert (other.held(0, 2), other.held(1, 1)) == ({4.0}, {0.0})
    assert other.held(0, 1) == {9.0}
    assert {source: tier.bytes for source, tier in loaded.by_source.items()} == {Source.HOST: told.bytes}
    assert not loaded.unusable_copies and not other.load_from_checkpoint


def test_no_more_than_a_batch_between_two_steps(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_copies, "STAGED_BYTES", 1)
    wish(rank, [(0, 4), (0, 1), (1, 5)])
    batches = []
    for _ in range(3):
        batches.append(rank.sent.get(timeout=WAIT_S).experts)
        assert rank.sent.empty(), "the next batch waits until the main thread is between two steps"
        rank.turn()
    assert batches == [((0, 4),), ((0, 1),), ((1, 5),)]


def test_an_expert_that_has_moved_away(rank: Rank) -> None:
    wish(rank, [(0, 5), (1, 3)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((1, 3),)


def test_after_a_fence_nothing_more_is_read(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_copies, "STAGED_BYTES", 1)
    wish(rank, [(0, 4), (0, 1)])
    rank.storing.cancel()
    rank.turn()
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)
    assert rank.sent.empty()
    wish(rank, [(0, 2)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 2),)


def test_what_cannot_be_written_is_not_told_and_ends_the_order(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full file system would fail for each of thousands of experts."""
    monkeypatch.setattr(host_copies, "STAGED_BYTES", 100)  # two experts and a bit
    rank.copies.path(0, 1).mkdir()
    wish(rank, [(0, 4), (0, 1), (0, 2), (1, 0)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)
    rank.turn()
    assert rank.sent.empty()
    rank.copies.path(0, 1).rmdir()
    wish(rank, [(0, 1)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 1),)


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("can't allocate memory"), ValueError("unforeseen")])
def test_copies_are_made_again_after_any_error(rank, error, monkeypatch):
    def write(*_):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(rank.copies, "write", write)
        wish(rank, [(0, 4)])
        rank.turn()
    wish(rank, [(0, 4)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)


def test_a_device_without_memory_for_a_copy_ends_the_order_and_not_the_rank(rank, monkeypatch):
    def duplicate(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    with monkeypatch.context() as patch, capture_logs() as lines:
        patch.setattr(rank.slots, "clone_slot", duplicate)
        wish(rank, [(0, 4), (0, 1)])
        rank.storing.stage()
    assert [(line["event"], line["left"]) for line in lines] == [("host_copies_failed", 2)]
    wish(rank, [(0, 4)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)


def test_an_order_that_comes_while_a_write_fails_is_followed(rank, monkeypatch):
    ordered = threading.Event()

    def write(*_):
        ordered.wait(WAIT_S)
        raise OSError("full")

    with monkeypatch.context() as patch:
        patch.setattr(rank.copies, "write", write)
        wish(rank, [(0, 4)])
        wish(rank, [(0, 1)])
        ordered.set()
        rank.woken.get(timeout=WAIT_S)
    rank.storing.stage()
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 1),)


def test_the_log_tells_once_of_copies_that_keep_failing(rank):
    rank.copies.path(0, 1).mkdir()
    with capture_logs() as lines:
        for expert in (1, 1, 1, 4, 1):
            wish(rank, [(0, expert)])
            rank.turn()
    assert [line["event"] for line in lines if line["log_level"] == "error"] == ["host_copies_failed"] * 2


@pytest.mark.parametrize("few_bytes", [0, 1 << 30], ids=["in parallel", "one by one"])
def test_the_checkpoint_is_read_instead_of_a_bad_copy_and_where_it_was_asked_for(
    rank: Rank, few_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "MIN_PARALLEL_READ_BYTES", few_bytes)
    monkeypatch.setattr(restore, "NUM_READER_THREADS", 2)
    wish(rank, [(0, 4), (0, 1), (0, 2)])
    rank.sent.get(timeout=WAIT_S)
    rank.copies.path(0, 1).write_bytes(b"torn")
    loads = [load(0, 0, 4, Source.HOST), load(0, 1, 1, Source.HOST), load(0, 2, 2, Source.CHECKPOINT)]
    loads.append(load(1, 0, 3, Source.HOST))
    loaded = load_slots(slots := Slots(np.full_like(COLUMN, 9)), rank.copies, loads)
    assert slots.load_from_checkpoint == [SlotAssignment(0, 2, 2), SlotAssignment(0, 1, 1), SlotAssignment(1, 0, 3)]
    assert loaded.unusable_copies == ((0, 1), (1, 3))
    assert loaded.by_source.keys() == {Source.HOST, Source.CHECKPOINT}
    assert loaded.by_source[Source.CHECKPOINT].bytes == 1000
    assert slots.held(0, 0) == {4.0}


def test_a_load_tells_of_its_progress(rank):
    wish(rank, [(0, 4), (0, 1)])
    rank.sent.get(timeout=WAIT_S)
    slots, held = Slots(np.full_like(COLUMN, 9)), []
    slots.on_progress = lambda: held.append(slots.held(0, 0))
    load_slots(slots, rank.copies, [load(0, 0, 4, Source.HOST), load(0, 1, 1, Source.HOST)])
    assert held == [{9.0}, {4.0}]


def test_without_host_copies_all_comes_from_the_checkpoint() -> None:
    slots = Slots(COLUMN)
    loaded = load_slots(slots, None, [load(0, 0, 4, Source.HOST)])
    assert slots.load_from_checkpoint == [SlotAssignment(0, 0, 4)]
    assert not loaded.unusable_copies
