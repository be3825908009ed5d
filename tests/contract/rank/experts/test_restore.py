"""Writing host copies from slots, and restoring slots from host copies or the checkpoint."""

import queue
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import EMPTY, SlotLoad, Source
from elastic_daemon.errors import WeightsChanged
from elastic_daemon.node.expert_copies.files import HostCopies
from elastic_daemon.rank.experts import host_copies, restore
from elastic_daemon.rank.experts.direct_load import DirectLoader, StagingReader
from elastic_daemon.rank.experts.host_copies import HostCopyWriter
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.rank.integrity.weights import WeightChecker
from tests.contract.rank.experts.fake_layer import FakeLayer

pytestmark = [pytest.mark.contract, pytest.mark.usefixtures("empty_disk")]

EXPERT_MAP = np.array([[4, 1, 2], [3, 0, 5]])
WAIT_S = 10.0


class FakeSlots(ExpertSlots):
    """Real slots of fake layers, filled with their expert's id. Checkpoint loads are only recorded."""

    def __init__(self, expert_map: Any) -> None:
        super().__init__()
        self._layers: Any = [FakeLayer() for _ in expert_map]
        for layer, row in zip(self._layers, expert_map, strict=True):
            layer.w = torch.nn.Parameter(torch.tensor(row).float()[:, None].expand(-1, 8).contiguous())
            layer.scale = torch.nn.Parameter(torch.tensor(row).double())
        self.checkpoint_loads: list[SlotAssignment] = []

    def load(self, assignments: Iterable[SlotAssignment], written: Any = None) -> int:
        self.checkpoint_loads += assignments
        written[self.checkpoint_loads[-1]] = 1000
        return 1000

    def slot_values(self, layer: int, slot: int) -> set[float]:
        return {float(value) for part in self.get_slot_weights(layer, slot).values() for value in part.flatten()}


class FakeRank:
    """Acts as the engine core's main thread, which stages a batch whenever the writer wakes it."""

    def __init__(self, directory: Path) -> None:
        self.slots = FakeSlots(EXPERT_MAP)
        self.copies = HostCopies(directory, "model", "rank-2")
        self.woken: queue.Queue[None] = queue.Queue()
        self.sent: queue.Queue[Any] = queue.Queue()
        wake = lambda: self.woken.put(None)  # noqa: E731
        self.writer = HostCopyWriter(
            (2, 3), self.slots, self.copies, lambda: torch.tensor(EXPERT_MAP), self.sent.put, wake
        )

    def stage_when_woken(self) -> None:
        self.woken.get(timeout=WAIT_S)
        self.writer.stage()


@pytest.fixture
def rank(tmp_path: Path) -> FakeRank:
    return FakeRank(tmp_path)


def request_copies(rank: FakeRank, experts: list[tuple[int, int]]) -> None:
    """Request copies of (layer, expert) pairs. An expert that the rank does not hold is requested from slot 0."""
    slots = [np.flatnonzero(EXPERT_MAP[layer] == expert) for layer, expert in experts]
    rank.writer.submit(7, [(layer, int([*at, 0][0]), e) for (layer, e), at in zip(experts, slots, strict=True)])
    rank.writer.stage()


def load(layer: int, slot: int, expert: int, source: Source) -> SlotLoad:
    return SlotLoad(2, layer, slot, expert, EMPTY, source)


def load_slots(slots, copies, loads):
    direct = DirectLoader(slots, StagingReader(slots.expert_bytes, slots.device, 1), {})
    return restore.load_slots(slots, direct, copies, loads)


def test_stored_experts_are_reported_and_load_into_other_slots(rank: FakeRank) -> None:
    request_copies(rank, [(0, 4), (1, 0)])
    report = rank.sent.get(timeout=WAIT_S)
    assert report == p.RankStored(2, 3, 7, ((0, 4), (1, 0)), report.seconds, 2 * (8 * 4 + 8))
    other = FakeSlots(np.full_like(EXPERT_MAP, 9))
    loaded = load_slots(other, rank.copies, [load(0, 2, 4, Source.HOST), load(1, 1, 0, Source.HOST)])
    assert (other.slot_values(0, 2), other.slot_values(1, 1)) == ({4.0}, {0.0})
    assert other.slot_values(0, 1) == {9.0}
    assert {source: stats.bytes for source, stats in loaded.by_source.items()} == {Source.HOST: report.bytes}
    assert not loaded.unusable_copies and not other.checkpoint_loads


def test_damaged_slot_is_not_stored_until_it_is_loaded_again(rank: FakeRank) -> None:
    layers = [dict(layer.named_parameters()) for layer in rank.slots._layers]
    checker = rank.slots.checker = WeightChecker(layers, ["first", "second"])
    rank.slots.get_slot_weights(0, 1)["w"][3] = 7
    request_copies(rank, [(0, 4), (0, 1)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)
    assert not rank.copies.path(0, 1).exists()
    with pytest.raises(WeightsChanged):
        rank.stage_when_woken()
    load_slots(rank.slots, rank.copies, [load(0, 1, 4, Source.HOST)])
    assert rank.slots.slot_values(0, 1) == {4.0} and checker.find_damage() is None


def test_one_batch_is_staged_between_two_steps(rank: FakeRank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_copies, "STAGED_BYTES", 1)
    request_copies(rank, [(0, 4), (0, 1), (1, 5)])
    batches = []
    for _ in range(3):
        batches.append(rank.sent.get(timeout=WAIT_S).experts)
        assert rank.sent.empty(), "the next batch waits until the main thread is between two steps"
        rank.stage_when_woken()
    assert batches == [((0, 4),), ((0, 1),), ((1, 5),)]


def test_expert_that_left_its_slot_is_not_stored(rank: FakeRank) -> None:
    request_copies(rank, [(0, 5), (1, 3)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((1, 3),)


def test_cancel_stops_staging(rank: FakeRank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_copies, "STAGED_BYTES", 1)
    request_copies(rank, [(0, 4), (0, 1)])
    rank.writer.cancel()
    rank.stage_when_woken()
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)
    assert rank.sent.empty()
    request_copies(rank, [(0, 2)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 2),)


def test_write_failure_drops_rest_of_request(rank: FakeRank, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a full file system, each of thousands of experts would fail."""
    monkeypatch.setattr(host_copies, "STAGED_BYTES", 100)  # slightly more than two experts
    rank.copies.path(0, 1).mkdir()
    request_copies(rank, [(0, 4), (0, 1), (0, 2), (1, 0)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)
    rank.stage_when_woken()
    assert rank.sent.empty()
    rank.copies.path(0, 1).rmdir()
    request_copies(rank, [(0, 1)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 1),)


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("can't allocate memory"), ValueError("unforeseen")])
def test_writer_survives_any_error(rank, error, monkeypatch):
    def write(*_):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(rank.copies, "write", write)
        request_copies(rank, [(0, 4)])
        rank.stage_when_woken()
    request_copies(rank, [(0, 4)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)


def test_device_out_of_memory_drops_request_only(rank, monkeypatch):
    def clone_slot(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    with monkeypatch.context() as patch, capture_logs() as logs:
        patch.setattr(rank.slots, "clone_slot", clone_slot)
        request_copies(rank, [(0, 4), (0, 1)])
        rank.writer.stage()
    assert [(entry["event"], entry["left"]) for entry in logs] == [("host_copies_failed", 2)]
    request_copies(rank, [(0, 4)])
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 4),)


def test_request_during_failing_write_is_kept(rank, monkeypatch):
    requested = threading.Event()

    def write(*_):
        requested.wait(WAIT_S)
        raise OSError("full")

    with monkeypatch.context() as patch:
        patch.setattr(rank.copies, "write", write)
        request_copies(rank, [(0, 4)])
        request_copies(rank, [(0, 1)])
        requested.set()
        rank.woken.get(timeout=WAIT_S)
    rank.writer.stage()
    assert rank.sent.get(timeout=WAIT_S).experts == ((0, 1),)


def test_repeated_failures_are_logged_once(rank):
    rank.copies.path(0, 1).mkdir()
    with capture_logs() as logs:
        for expert in (1, 1, 1, 4, 1):
            request_copies(rank, [(0, expert)])
            rank.stage_when_woken()
    assert [entry["event"] for entry in logs if entry["log_level"] == "error"] == ["host_copies_failed"] * 2


@pytest.mark.parametrize("threshold", [0, 1 << 30], ids=["in parallel", "one by one"])
def test_bad_host_copy_falls_back_to_checkpoint(
    rank: FakeRank, threshold: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "MIN_PARALLEL_READ_BYTES", threshold)
    monkeypatch.setattr(restore, "NUM_READER_THREADS", 2)
    request_copies(rank, [(0, 4), (0, 1), (0, 2)])
    rank.sent.get(timeout=WAIT_S)
    rank.copies.path(0, 1).write_bytes(b"torn")
    loads = [load(0, 0, 4, Source.HOST), load(0, 1, 1, Source.HOST), load(0, 2, 2, Source.CHECKPOINT)]
    loads.append(load(1, 0, 3, Source.HOST))
    loaded = load_slots(slots := FakeSlots(np.full_like(EXPERT_MAP, 9)), rank.copies, loads)
    assert slots.checkpoint_loads == [SlotAssignment(0, 2, 2), SlotAssignment(0, 1, 1), SlotAssignment(1, 0, 3)]
    assert loaded.unusable_copies == ((0, 1), (1, 3))
    assert loaded.by_source.keys() == {Source.HOST, Source.CHECKPOINT}
    assert loaded.by_source[Source.CHECKPOINT].bytes == 1000
    assert slots.slot_values(0, 0) == {4.0}


def test_load_reports_progress(rank):
    request_copies(rank, [(0, 4), (0, 1)])
    rank.sent.get(timeout=WAIT_S)
    slots, seen = FakeSlots(np.full_like(EXPERT_MAP, 9)), []
    slots.on_progress = lambda: seen.append(slots.slot_values(0, 0))
    load_slots(slots, rank.copies, [load(0, 0, 4, Source.HOST), load(0, 1, 1, Source.HOST)])
    assert seen == [{9.0}, {4.0}]


def test_everything_loads_from_checkpoint_without_host_copies() -> None:
    slots = FakeSlots(EXPERT_MAP)
    loaded = load_slots(slots, None, [load(0, 0, 4, Source.HOST)])
    assert slots.checkpoint_loads == [SlotAssignment(0, 0, 4)]
    assert not loaded.unusable_copies
