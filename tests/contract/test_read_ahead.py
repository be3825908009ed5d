"""What is read ahead of a recovery are the bytes of its experts, and no others."""

import os
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file
from vllm.config.load import LoadConfig

from elastic_daemon.host.read_ahead import REQUEST_BYTES, read_ahead
from elastic_daemon.model_size.extents import Extent
from elastic_daemon.rank.experts.checkpoint import CheckpointExperts, ExpertSources

pytestmark = pytest.mark.contract


@pytest.mark.parametrize("fused", [False, True])
def test_the_disk_is_asked_for_one_expert(tmp_path, monkeypatch, fused):
    weights, sources, asked = torch.rand(4, 300, 300), ExpertSources(), []
    tensors = {"all": weights} if fused else {str(expert): own.clone() for expert, own in enumerate(weights)}
    save_file({"a": torch.rand(7), **tensors}, tmp_path / "model.safetensors", {"format": "pt"})
    for name, _ in sources.watch(tensors.items()):
        for expert in range(4) if fused else [int(name)]:
            sources.met(0, expert)
    checkpoint = CheckpointExperts(SimpleNamespace(model=str(tmp_path), revision=None), LoadConfig(), sources)
    monkeypatch.setattr(os, "posix_fadvise", lambda file, first, size, _: asked.append(os.pread(file, size, first)))
    read_ahead([Extent(str(tmp_path / "gone"), 0, 1), *checkpoint.where(0, 2).values()])
    assert b"".join(asked) == weights[2].numpy().tobytes()
    assert max(map(len, asked)) == REQUEST_BYTES
