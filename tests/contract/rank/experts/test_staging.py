"""Staged reads to the device, and corruption checks there. Uses a GPU if there is one."""

import os

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from elastic_daemon.checkpoint.safetensors_io import Extent
from elastic_daemon.node.expert_copies.files import DIGEST_MISMATCH, HostCopies
from elastic_daemon.rank.experts import direct_load
from elastic_daemon.rank.experts.direct_load import EXTENT_ALIGNMENT, StagingReader
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment

pytestmark = [pytest.mark.contract, pytest.mark.usefixtures("empty_disk")]

EXPERTS = 64
DEVICE = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
FILE_BYTES = 96


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Three paths, of which the last does not exist."""
    paths = [tmp_path_factory.mktemp("staging") / "file" for _ in range(3)]
    for path in paths[:2]:
        path.write_bytes(os.urandom(FILE_BYTES))
    return paths


LENGTHS = st.sampled_from([1, 15, 16, 17, 32, 48, 64])


@settings(deadline=None)
@given(st.lists(st.lists(st.tuples(st.integers(0, 2), LENGTHS, LENGTHS), max_size=8), max_size=8), st.integers(1, 99))
def test_any_extents_arrive_with_any_buffer_size(files, requested, buffer_bytes):
    batches = [[Extent(str(files[file]), first, size) for file, first, size in batch] for batch in requested]
    content = {str(path): path.read_bytes() for path in files[:2]}
    for batch, staged in zip(batches, StagingReader(buffer_bytes, DEVICE, 1).read_batches(batches), strict=True):
        failing = {str(files[2]), *(e.path for e in batch if e.offset + e.size > FILE_BYTES)}
        expected = {e: content[e.path][e.offset :][: e.size] for e in batch if e.path not in failing}
        assert {extent: bytes(tensor.tolist()) for extent, tensor in staged.items()} == expected
        assert all(tensor.data_ptr() % EXTENT_ALIGNMENT == 0 for tensor in staged.values())


def test_host_copies_load_and_bit_flip_is_detected(tmp_path, monkeypatch):
    copies, slots = HostCopies(tmp_path, "model", "rank"), ExpertSlots()
    weights = {"matrix": torch.rand(EXPERTS, 512, 512).bfloat16(), "scale": torch.rand(EXPERTS)}
    params = {name: torch.zeros_like(rows, device=DEVICE) for name, rows in weights.items()}
    slots._layers, slots._cached_params = [None], lambda _: params
    for expert in range(1, EXPERTS):
        size = copies.write(0, expert, {name: rows[expert] for name, rows in weights.items()})
    content = bytearray(copies.path(0, 1).read_bytes())
    content[size // 2] ^= 1
    copies.path(0, 1).write_bytes(content)
    requested = [SlotAssignment(0, expert, expert) for expert in range(EXPERTS)]
    monkeypatch.setattr(direct_load, "BATCH_BYTES", 5 * size)
    missing, damaged, *intact = direct_load.DirectLoader(
        slots, StagingReader(size, DEVICE, 1), {}
    ).load_from_host_copies(copies, requested)
    assert "No such file" in str(missing)
    assert str(damaged) == DIGEST_MISMATCH
    assert intact == [size] * (EXPERTS - 2)
    assert all(torch.equal(params[name][2:].cpu(), rows[2:]) for name, rows in weights.items())
