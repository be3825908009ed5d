"""Readahead requests exactly the uncached bytes of the needed experts."""

import errno
import os
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file
from vllm.config.load import LoadConfig

from elastic_daemon.checkpoint.safetensors_io import READ_AHEAD_BYTES, Extent, read_ahead, uncached_extents
from elastic_daemon.rank.experts.checkpoint import CheckpointExpertReader, ExpertTensorIndex
from watchdog.system import linux

pytestmark = pytest.mark.contract


@pytest.mark.parametrize("fused", [False, True])
def test_readahead_covers_exactly_one_expert(tmp_path, monkeypatch, fused):
    weights, index, requested = torch.rand(4, 300, 300), ExpertTensorIndex(), []
    tensors = {"all": weights} if fused else {str(expert): row.clone() for expert, row in enumerate(weights)}
    save_file({"a": torch.rand(7), **tensors}, tmp_path / "model.safetensors", {"format": "pt"})
    for name, _ in index.track(tensors.items()):
        for expert in range(4) if fused else [int(name)]:
            index.record(0, expert)
    checkpoint = CheckpointExpertReader(SimpleNamespace(model=str(tmp_path), revision=None), LoadConfig(), index)
    monkeypatch.setattr(os, "posix_fadvise", lambda file, first, size, _: requested.append(os.pread(file, size, first)))
    read_ahead([Extent(str(tmp_path / "gone"), 0, 1), *checkpoint.locate(0, 2).values()])
    assert b"".join(requested) == weights[2].numpy().tobytes()
    assert max(map(len, requested)) == READ_AHEAD_BYTES


@pytest.fixture
def extents(tmp_path):
    """Three extents in each of two freshly written files."""
    for name in "ab":
        (tmp_path / name).write_bytes(bytes(300))
    return [Extent(str(tmp_path / name), first, 100) for name in "ab" for first in (0, 100, 200)]


def test_cached_extents_are_skipped(extents):
    with open(extents[0].path, "rb") as file:
        try:
            linux.probe_cached_byte(file.fileno(), 0)
        except OSError as error:
            pytest.skip(f"this file system does not say what is cached: {error}")
    assert list(uncached_extents(extents)) == []


@pytest.mark.parametrize("code", [errno.EAGAIN, errno.EOPNOTSUPP])
def test_first_possible_miss_counts_for_rest_of_file(extents, monkeypatch, code):
    probed = []

    def read(file, offset):
        probed.append(offset)
        if offset > 100:
            raise OSError(code, os.strerror(code))
        return 1

    monkeypatch.setattr(linux, "probe_cached_byte", read)
    assert list(uncached_extents(extents)) == [extent for extent in extents if extent.offset]
    assert probed == [50, 150] * 2
