"""Experts pass by vLLM's loaders only where these would do nothing but move their bytes."""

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
from elastic_daemon.rank.experts import checkpoint, direct_load, restore
from elastic_daemon.rank.experts import slots as expert_slots
from elastic_daemon.rank.experts.checkpoint import CheckpointExpertReader, ExpertTensorIndex
from elastic_daemon.rank.experts.direct_load import DirectLoader
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.vllm_compat.checkpoint.identity import CheckpointChangedError, identify_checkpoint
from tests.contract.rank.experts.test_restore import Layer
from tests.support import fork_server

pytestmark = pytest.mark.contract

LAYERS, EXPERTS, SLOTS = 2, 4, 2
HELD = np.array([range(SLOTS)] * LAYERS)
LOST = [SlotAssignment(layer, slot, SLOTS + slot) for layer in range(LAYERS) for slot in range(SLOTS)]


class Slots(ExpertSlots):
    """Of a real checkpoint. `kernel(layer, weights)` stands in for vLLM's loaders."""

    def __init__(self, directory, tensors, kernel):
        super().__init__()
        sources, self._kernel = ExpertTensorIndex(), kernel
        for name, _ in sources.track(tensors.items()):
            layer, expert, _ = name.split(".")
            for one in range(EXPERTS) if expert == "all" else [int(expert)]:
                sources.record(int(layer), one)
        found = CheckpointExpertReader(SimpleNamespace(model=str(directory), revision=None), LoadConfig(), sources)
        self._sources = [SimpleNamespace(checkpoint=found, index=index, model=None) for index in range(LAYERS)]
        self._layers = [Layer() for _ in self._sources]
        for index, layer in enumerate(self._layers):
            _, weights = self._read_from_checkpoint(index, [SlotAssignment(index, slot, slot) for slot in range(SLOTS)])
            layer.w, layer.quant_method = torch.nn.Parameter(weights["w"]), None

    def _process_tensors(self, index, rows, tensors):
        tensors = dict(tensors)

        def part(expert, name):
            own = tensors.get(f"{index}.{expert}.{name}")
            return tensors[f"{index}.all.{name}"][expert] if own is None else own

        whole = [torch.cat([part(expert, "w1"), part(expert, "w3")]).float() for expert in rows]
        return {"w": torch.stack([self._kernel(index, one) for one in whole])}


@pytest.fixture
def prepared(tmp_path, monkeypatch):
    def prepared(kernel=lambda _, w: w, fused=False, shape=(16, 16), other=None):
        experts, shape = (["all"], (EXPERTS, *shape)) if fused else (range(EXPERTS), shape)
        names = [f"{layer}.{expert}.{name}" for layer in range(LAYERS) for expert in experts for name in ("w1", "w3")]
        tensors = {name: 1 + torch.rand(shape) for name in names} | (other or {})
        save_file(tensors, tmp_path / "model.safetensors", {"format": "pt"})
        for module in (checkpoint, direct_load):
            monkeypatch.setattr(module, "verify_checkpoint_file", identify_checkpoint(str(tmp_path)).verify_file)
        monkeypatch.setattr(direct_load, "build_replay_plans", lambda *_: {})  # these take real layers
        slots = Slots(tmp_path, tensors, kernel)
        return slots, DirectLoader.create(slots, HELD, 1)

    return prepared


def loaded(slots, loads):
    """Those that needed no loader. They are right, and the others are untouched."""
    written, column = loads.load_from_checkpoint(LOST), HELD.copy()
    for content in written:
        column[content.layer, content.slot] = content.expert
    assert not slots.find_wrong_slots(column)
    assert set(written.values()) <= {slots.expert_bytes}
    return list(written)


def test_each_batch_from_the_checkpoint_is_progress(prepared, monkeypatch):
    monkeypatch.setattr(direct_load, "BATCH_BYTES", 1)
    slots, loads = prepared()
    told = []
    slots.on_progress = lambda: told.append(True)
    assert len(loaded(slots, loads)) == len(LOST) <= len(told)


def test_a_storage_that_does_not_answer_ends_a_verification_and_no_rank(prepared, monkeypatch):
    slots, _ = prepared()
    back = threading.Event()
    monkeypatch.setattr(expert_slots, "VERIFY_READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr(os, "sendfile", lambda *_: back.wait() and 0)
    try:
        with pytest.raises(ConfigError, match="has not given"):
            slots.find_wrong_slots_in_piece(HELD, 0)
    finally:
        back.set()


def refusing(_, weights):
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
    "tiny numbers raised": (lambda _, w: w.clamp(min=1e-10), []),
    "huge numbers lowered": (lambda _, w: w.clamp(max=1e4), []),
    "zeros replaced": (lambda _, w: w.where(w != 0, 1.0), []),
    "numbers judged": (refusing, []),
}


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("name", KERNELS)
def test_what_a_kernel_does_decides(prepared, name, fused):
    kernel, expected = KERNELS[name]
    assert loaded(*prepared(kernel, fused)) == expected


def test_a_few_numbers_prove_nothing(prepared):
    assert loaded(*prepared(shape=(2,))) == []


def test_without_room_to_learn_a_rank_starts_all_the_same(prepared, monkeypatch):
    monkeypatch.setattr(torch, "index_select", Mock(side_effect=torch.OutOfMemoryError))
    assert loaded(*prepared()) == []


def test_an_expert_of_another_type_is_left_to_the_loaders(prepared):
    assert loaded(*prepared(other={"0.2.w1": torch.ones(16, 16, dtype=torch.int32)})) == LOST[1:]


def test_equal_tensors_of_the_expert_at_hand_are_not_mixed_up(prepared):
    equal = {f"1.{SLOTS - 1}.{name}": torch.ones(16, 16) for name in ("w1", "w3")}
    assert loaded(*prepared(lambda _, w: w.roll(16, 0), other=equal)) == LOST


def test_no_slot_gets_bytes_of_a_file_that_changes_meanwhile(prepared, tmp_path, monkeypatch):
    slots, loads = prepared()
    before, read = slots.copy_to_host(0, 0), os.preadv
    monkeypatch.setattr(os, "preadv", lambda *it: os.utime(tmp_path / "model.safetensors", (1, 1)) or read(*it))
    with pytest.raises(CheckpointChangedError):
        loads.load_from_checkpoint(LOST)
    assert slots.slot_equals(LOST[0], before)


def test_no_reader_outlives_a_load_that_fails(prepared, tmp_path, monkeypatch):
    """It would write into the memory that the next try reads its experts to."""
    monkeypatch.setattr(direct_load, "BATCH_BYTES", 1)
    _, loads = prepared()
    read = os.preadv
    monkeypatch.setattr(os, "preadv", lambda *it: os.utime(tmp_path / "model.safetensors", (1, 1)) or read(*it))
    with pytest.raises(CheckpointChangedError) as _failed:  # holds the frames of the load, as the next try does
        loads.load_from_checkpoint(LOST)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("staging")]


@pytest.mark.parametrize("way", ["staged", "mapped"])
def test_nothing_is_mapped_while_the_storage_fails(prepared, monkeypatch, way):
    """That would end the process with SIGBUS."""
    slots, loads = prepared()
    if way == "mapped":
        loads.plans = {}
    monkeypatch.setattr(restore, "CHECKPOINT_OUTAGE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(checkpoint, "safe_open", Mock(side_effect=AssertionError))
    for call in ("pread", "preadv", "sendfile"):
        monkeypatch.setattr(os, call, Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    with pytest.raises(CheckpointChangedError, match=r"cannot be read: .*model\.safetensors"):
        restore._load_from_checkpoint(slots, loads, LOST)


@pytest.mark.parametrize("way", ["staged", "mapped"])
def test_a_long_load_goes_on_where_it_was_after_each_failure(prepared, monkeypatch, way):
    monkeypatch.setattr(direct_load, "BATCH_BYTES", 1)
    slots, loads = prepared()
    if way == "mapped":
        loads.plans = {}
        monkeypatch.setattr(expert_slots, "SCRATCH_BYTES", 1)
        monkeypatch.setattr(expert_slots, "read_ahead", lambda _: None)
    now, begun = [0.0], []

    def fails_at_every_other_expert():
        now[0] += 100 * restore.CHECKPOINT_OUTAGE_TIMEOUT_S
        begun.append(now[0])
        if len(begun) % 2 == 0:
            raise OSError(errno.ESTALE, "Stale file handle")

    slots.on_progress = fails_at_every_other_expert
    monkeypatch.setattr(direct_load, "COLD_READ_THRESHOLD_S", float("inf"))
    monkeypatch.setattr(restore, "time", SimpleNamespace(monotonic=lambda: now[0]))
    assert restore._load_from_checkpoint(slots, loads, LOST).bytes == len(LOST) * slots.expert_bytes
    assert len(begun) == 2 * len(LOST) - 1
    slots.on_progress = lambda: None
    assert not slots.find_wrong_slots(HELD + SLOTS)


@pytest.mark.parametrize(("cached_s", "in_cache", "rest"), [(0, False, LOST[1:]), (0, True, []), (60, False, [])])
def test_after_a_slow_batch_the_disk_is_asked_for_the_uncached_rest(prepared, monkeypatch, cached_s, in_cache, rest):
    asked = []
    for name, value in {"BATCH_BYTES": 1, "COLD_READ_THRESHOLD_S": cached_s, "read_ahead": asked.extend}.items():
        monkeypatch.setattr(direct_load, name, value)
    monkeypatch.setattr("elastic_daemon.model_size.safetensors_io._is_cached", lambda _: in_cache)
    slots, loads = prepared()
    assert loaded(slots, loads) == LOST
    assert asked == [extent for content in rest for extent in slots.locate(content).values()]


@pytest.mark.parametrize(("in_cache", "wanted"), [(False, LOST), (True, [])])
def test_for_the_loaders_it_is_asked_at_once_for_what_is_uncached(prepared, monkeypatch, in_cache, wanted):
    slots, _ = prepared()
    asked = []
    monkeypatch.setattr("elastic_daemon.rank.experts.slots.read_ahead", asked.extend)
    monkeypatch.setattr("elastic_daemon.model_size.safetensors_io._is_cached", lambda _: in_cache)
    assert slots.load(LOST) == len(LOST) * slots.expert_bytes
    assert asked == [extent for content in wanted for extent in slots.locate(content).values()]


@pytest.mark.parametrize(("at_once", "pieces"), [(1, LAYERS * SLOTS), (SLOTS + 1, LAYERS)])
def test_the_pieces_of_a_comparison_have_each_slot_once(prepared, monkeypatch, at_once, pieces):
    slots, _ = prepared()
    monkeypatch.setattr("elastic_daemon.rank.experts.slots.SCRATCH_BYTES", at_once * slots.expert_bytes)
    *found, behind = (slots.find_wrong_slots_in_piece(HELD + SLOTS, piece) for piece in range(pieces + 1))
    assert [content for piece in found for content in piece] == LOST
    assert behind is None


def test_with_the_loaders_of_vllm(tmp_path):
    """Tensors for each expert, tensors with all experts, and transposed ones."""
    have_recipes = {"deepseek_v3": True, "mixtral": True, "gemma4": True, "llama4": False}
    status, said = fork_server.run(
        "tests.contract.rank.experts.shuffled_ranks", str(tmp_path), *have_recipes, timeout_s=280
    )
    assert status == 0, said[-3000:]
    lines = [json.loads(line) for line in said.splitlines() if line.startswith('{"family"')]
    for line, has in zip(lines, have_recipes.values(), strict=True):
        assert line["lost"] > 0 and line["wrong"] == 0, line
        assert line["without_loaders"] == (line["lost"] if has else 0), line
        assert line["by_calls"] == (0 if has else line["lost"]), line
