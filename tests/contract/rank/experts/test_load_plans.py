"""Permutation load plans are used only where vLLM's loaders merely move bytes. Also covers checkpoint read errors."""

import errno
import json
import os
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from vllm.config.load import LoadConfig

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.weight_digests import DigestCache
from elastic_daemon.rank.experts import checkpoint, direct_load, restore
from elastic_daemon.rank.experts import slots as expert_slots
from elastic_daemon.rank.experts.checkpoint import CheckpointExpertReader, ExpertTensorIndex
from elastic_daemon.rank.experts.direct_load import DirectLoader
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.rank.integrity.weights import WeightChecker
from elastic_daemon.rank.loaded_checkpoint import LoadedCheckpoint
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointChangedError
from tests.contract.rank.experts.fake_layer import FakeLayer
from tests.support import fork_server

pytestmark = [pytest.mark.contract, pytest.mark.long]

LAYERS, EXPERTS, SLOTS = 2, 4, 2
EXPERT_MAP = np.array([range(SLOTS)] * LAYERS)
LOST = [SlotAssignment(layer, slot, SLOTS + slot) for layer in range(LAYERS) for slot in range(SLOTS)]


class FakeKernelSlots(ExpertSlots):
    """Slots backed by a real checkpoint. `kernel(layer, weights)` replaces vLLM's loaders and post-processing."""

    def __init__(self, directory, tensors, kernel):
        super().__init__()
        index, self._kernel = ExpertTensorIndex(), kernel
        for name, _ in index.track(tensors.items()):
            layer, owner, _ = name.split(".")
            for expert in range(EXPERTS) if owner == "all" else [int(owner)]:
                index.record(int(layer), expert)
        reader = CheckpointExpertReader(SimpleNamespace(model=str(directory), revision=None), LoadConfig(), index)
        self._sources = [SimpleNamespace(checkpoint=reader, index=i, model=None) for i in range(LAYERS)]
        self._layers = [FakeLayer() for _ in self._sources]
        for i, layer in enumerate(self._layers):
            experts = self._read([SlotAssignment(i, slot, slot) for slot in range(SLOTS)])
            layer.w = torch.nn.Parameter(torch.stack([weights["w"] for weights in experts.values()]))
            layer.quant_method = None

    def build_with_loader(self, load, batch):
        load(scratch := {}, [target.expert for target in batch])
        return {target: {"w": scratch[target.expert]} for target in batch}

    def load_by_model(self, index, tensors, scratch, rows):
        tensors = dict(tensors)

        def part(expert, name):
            tensor = tensors.get(f"{index}.{expert}.{name}")
            return tensors[f"{index}.all.{name}"][expert] if tensor is None else tensor

        for expert in rows:
            weights = torch.cat([part(expert, "w1"), part(expert, "w3")]).float()
            scratch[expert] = self._kernel(index, weights).contiguous()


@pytest.fixture
def prepare(tmp_path, monkeypatch):
    def prepare(kernel=lambda _, w: w, fused=False, shape=(16, 16), other=None):
        experts, shape = (["all"], (EXPERTS, *shape)) if fused else (range(EXPERTS), shape)
        names = [f"{layer}.{expert}.{name}" for layer in range(LAYERS) for expert in experts for name in ("w1", "w3")]
        tensors = {name: 1 + torch.rand(shape) for name in names} | (other or {})
        save_file(tensors, tmp_path / "model.safetensors", {"format": "pt"})
        loaded = LoadedCheckpoint({str(tmp_path / "model.safetensors"): "model"}, DigestCache(tmp_path), lambda: None)
        loaded.confirm()
        for module in (checkpoint, direct_load):
            monkeypatch.setattr(module, "verify_checkpoint_file", loaded.verify)
        monkeypatch.setattr(direct_load, "build_replay_plans", lambda *_: {})  # needs real layers
        slots = FakeKernelSlots(tmp_path, tensors, kernel)
        return slots, DirectLoader.create(slots, EXPERT_MAP, 1)

    return prepare


def load_with_plans(slots, loader):
    """Return the slots that a plan loaded, after checking that they are correct and all others are unchanged."""
    written, expert_map = loader.load_from_checkpoint(LOST), EXPERT_MAP.copy()
    for target in written:
        expert_map[target.layer, target.slot] = target.expert
    assert not slots.find_wrong_slots(expert_map)
    assert set(written.values()) <= {slots.expert_bytes}
    return list(written)


def test_each_batch_reports_progress(prepare, monkeypatch):
    monkeypatch.setattr(direct_load, "BATCH_BYTES", 1)
    slots, loader = prepare()
    progress = []
    slots.on_progress = lambda: progress.append(True)
    assert len(load_with_plans(slots, loader)) == len(LOST) <= len(progress)


def test_plans_renew_the_reference_checksums(prepare):
    slots, loader = prepare(lambda _, w: w.roll(16, 0))
    slots.checker = WeightChecker([{"w": layer.w} for layer in slots._layers], ["layer"] * LAYERS)
    assert load_with_plans(slots, loader) == LOST
    assert slots.checker.find_damage() is None


def test_verification_times_out_on_hung_storage(prepare, monkeypatch):
    slots, _ = prepare()
    recovered = threading.Event()
    monkeypatch.setattr(expert_slots, "VERIFY_READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr(os, "sendfile", lambda *_: recovered.wait() and 0)
    try:
        with pytest.raises(ConfigError, match=rf"{SLOTS} experts .*0\.05 s"):
            slots.find_wrong_slots_in_piece(EXPERT_MAP, 0)
    finally:
        recovered.set()


def require_positive(_, weights):
    assert weights.min() > 0
    return weights


KERNELS = {
    "as published": (lambda _, w: w, LOST),
    "tensors swapped": (lambda _, w: w.roll(16, 0), LOST),
    "rows interleaved": (lambda _, w: w.view(2, 4, 4, 16).transpose(0, 1).reshape(32, 16), LOST),
    "one layer shuffled": (lambda layer, w: w.roll(8 * layer, 0), LOST[:SLOTS]),
    "one layer scaled": (lambda layer, w: w * 2 if layer else w, LOST[:SLOTS]),
    "transposed": (lambda _, w: w.T, []),
    "padded": (lambda _, w: torch.cat([w, torch.zeros(1, 16)]), []),
    "tiny values clamped": (lambda _, w: w.clamp(min=1e-10), []),
    "huge values clamped": (lambda _, w: w.clamp(max=1e4), []),
    "zeros replaced": (lambda _, w: w.where(w != 0, 1.0), []),
    "values validated": (require_positive, []),
}


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("name", KERNELS)
def test_plan_is_used_only_for_pure_permutations(prepare, name, fused):
    kernel, expected = KERNELS[name]
    assert load_with_plans(*prepare(kernel, fused)) == expected


def test_tiny_tensors_get_no_plan(prepare):
    assert load_with_plans(*prepare(shape=(2,))) == []


def test_out_of_memory_while_learning_is_not_fatal(prepare, monkeypatch):
    monkeypatch.setattr(torch, "index_select", Mock(side_effect=torch.OutOfMemoryError))
    assert load_with_plans(*prepare()) == []


def test_expert_with_other_dtype_falls_back_to_loaders(prepare):
    assert load_with_plans(*prepare(other={"0.2.w1": torch.ones(16, 16, dtype=torch.int32)})) == LOST[1:]


def test_identical_tensors_in_the_sample_do_not_confuse_the_plan(prepare):
    equal = {f"1.{SLOTS - 1}.{name}": torch.ones(16, 16) for name in ("w1", "w3")}
    assert load_with_plans(*prepare(lambda _, w: w.roll(16, 0), other=equal)) == LOST


def change_on_read(path, monkeypatch):
    read, changed = os.preadv, path.read_bytes()[:-4] + bytes(4)

    def change_and_read(*args):
        with path.open("r+b") as file:
            file.write(changed)
        return read(*args)

    monkeypatch.setattr(os, "preadv", change_and_read)


def test_file_changed_during_read_writes_no_slot(prepare, tmp_path, monkeypatch):
    slots, loader = prepare()
    before = slots.copy_to_host(0, 0)
    change_on_read(tmp_path / "model.safetensors", monkeypatch)
    with pytest.raises(CheckpointChangedError):
        loader.load_from_checkpoint(LOST)
    assert slots.slot_equals(LOST[0], before)


def test_failed_load_leaves_no_reader_thread(prepare, tmp_path, monkeypatch):
    """A leftover reader would write into the buffers of the next attempt."""
    monkeypatch.setattr(direct_load, "BATCH_BYTES", 1)
    _, loader = prepare()
    change_on_read(tmp_path / "model.safetensors", monkeypatch)
    with pytest.raises(CheckpointChangedError) as _failed:  # keeps the load's frames alive
        loader.load_from_checkpoint(LOST)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("staging")]


@pytest.mark.parametrize("path", ["staged", "mapped"])
def test_failing_storage_is_not_memory_mapped(prepare, monkeypatch, path):
    """A page fault on failing storage would kill the process with SIGBUS."""
    slots, loader = prepare()
    if path == "mapped":
        loader.plans = {}
    monkeypatch.setattr(restore, "CHECKPOINT_OUTAGE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(checkpoint, "safe_open", Mock(side_effect=AssertionError))
    for call in ("pread", "preadv", "sendfile"):
        monkeypatch.setattr(os, call, Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(CheckpointChangedError, match=r"model\.safetensors"):
        restore._load_from_checkpoint(slots, loader, LOST)


@pytest.mark.parametrize("path", ["staged", "mapped"])
def test_load_resumes_after_each_failure(prepare, monkeypatch, path):
    monkeypatch.setattr(direct_load, "BATCH_BYTES", 1)
    slots, loader = prepare()
    if path == "mapped":
        loader.plans = {}
        monkeypatch.setattr(expert_slots, "SCRATCH_BYTES", 1)
        monkeypatch.setattr(expert_slots, "read_ahead", lambda _: None)
    now, attempts = [0.0], []

    def fails_at_every_other_expert():
        now[0] += 100 * restore.CHECKPOINT_OUTAGE_TIMEOUT_S
        attempts.append(now[0])
        if len(attempts) % 2 == 0:
            raise OSError(errno.ESTALE, "Stale file handle")

    slots.on_progress = fails_at_every_other_expert
    monkeypatch.setattr(direct_load, "COLD_READ_THRESHOLD_S", float("inf"))
    monkeypatch.setattr(restore, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=lambda _: None))
    assert restore._load_from_checkpoint(slots, loader, LOST).bytes == len(LOST) * slots.expert_bytes
    assert len(attempts) == 2 * len(LOST) - 1
    slots.on_progress = lambda: None
    assert not slots.find_wrong_slots(EXPERT_MAP + SLOTS)


@pytest.mark.parametrize(("threshold_s", "in_cache", "rest"), [(0, False, LOST[1:]), (0, True, []), (60, False, [])])
def test_slow_batch_starts_readahead_of_uncached_rest(prepare, monkeypatch, threshold_s, in_cache, rest):
    requested = []
    for name, value in {"BATCH_BYTES": 1, "COLD_READ_THRESHOLD_S": threshold_s, "read_ahead": requested.extend}.items():
        monkeypatch.setattr(direct_load, name, value)
    monkeypatch.setattr("elastic_daemon.checkpoint.safetensors_io._is_cached", lambda _: in_cache)
    slots, loader = prepare()
    assert load_with_plans(slots, loader) == LOST
    assert requested == [extent for target in rest for extent in slots.locate(target).values()]


@pytest.mark.parametrize(("in_cache", "expected"), [(False, LOST), (True, [])])
def test_loader_path_reads_ahead_immediately(prepare, monkeypatch, in_cache, expected):
    slots, _ = prepare()
    requested = []
    monkeypatch.setattr("elastic_daemon.rank.experts.slots.read_ahead", requested.extend)
    monkeypatch.setattr("elastic_daemon.checkpoint.safetensors_io._is_cached", lambda _: in_cache)
    assert slots.load(LOST) == len(LOST) * slots.expert_bytes
    assert requested == [extent for target in expected for extent in slots.locate(target).values()]


@pytest.mark.parametrize(("batch_size", "pieces"), [(1, LAYERS * SLOTS), (SLOTS + 1, LAYERS)])
def test_verification_pieces_cover_each_slot_once(prepare, monkeypatch, batch_size, pieces):
    slots, _ = prepare()
    monkeypatch.setattr("elastic_daemon.rank.experts.slots.SCRATCH_BYTES", batch_size * slots.expert_bytes)
    *results, after_last = (slots.find_wrong_slots_in_piece(EXPERT_MAP + SLOTS, piece) for piece in range(pieces + 1))
    assert [target for piece in results for target in piece] == LOST
    assert after_last is None


def test_plans_with_vllm_loaders(tmp_path):
    """Covers per-expert, fused and transposed checkpoint tensors."""
    is_permutation = {"deepseek_v3": True, "mixtral": True, "gemma4": True, "llama4": False}
    program = "tests.contract.rank.experts.shuffled_ranks"
    status, output = fork_server.run(program, str(tmp_path), *is_permutation, timeout_s=280)
    assert status == 0, output[-3000:]
    reports = [json.loads(line) for line in output.splitlines() if line.startswith('{"family"')]
    for report, permutes in zip(reports, is_permutation.values(), strict=True):
        assert report["lost"] > 0 and report["wrong"] == 0, report
        assert report["without_loaders"] == (report["lost"] if permutes else 0), report
        assert report["by_calls"] == (0 if permutes else report["lost"]), report
