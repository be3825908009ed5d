"""Copies of experts reach the slots of a GPU, which finds those that are damaged."""

from unittest import mock

import pytest
import torch

from elastic_daemon.host.expert_copies import DAMAGED, HostCopies
from elastic_daemon.rank.experts.expert_slots import ExpertSlots, SlotContent
from elastic_daemon.rank.experts.staging import Staging

pytestmark = pytest.mark.contract

EXPERTS = 64


@pytest.fixture
def device(monkeypatch):
    """Without a GPU the slots are in host memory, and streams are stand-ins."""
    if torch.cuda.is_available():
        return torch.device("cuda", 0)
    for name in ("Stream", "stream", "Event"):
        monkeypatch.setattr(torch.cuda, name, mock.MagicMock())
    monkeypatch.setattr(torch, "empty", lambda shape, dtype, pin_memory: torch.zeros(shape, dtype=dtype))
    return torch.device("cpu")


def test_all_arrive_and_a_wrong_bit_is_found(tmp_path, device):
    copies, slots = HostCopies(tmp_path, "model", "rank"), ExpertSlots()
    weights = {"matrix": torch.rand(EXPERTS, 512, 512).bfloat16(), "scale": torch.rand(EXPERTS)}
    held = {name: torch.zeros_like(rows, device=device) for name, rows in weights.items()}
    slots._weights = lambda _: held
    for expert in range(1, EXPERTS):
        size = copies.write(0, expert, {name: rows[expert] for name, rows in weights.items()})
    content = bytearray(copies.path(0, 1).read_bytes())
    content[size // 2] ^= 1
    copies.path(0, 1).write_bytes(content)
    wanted = [SlotContent(0, expert, expert) for expert in range(EXPERTS)]
    missing, damaged, *whole = Staging(size, device, 1).bring(slots, copies, wanted)
    assert "No such file" in str(missing)
    assert str(damaged) == DAMAGED
    assert whole == [size] * (EXPERTS - 2)
    assert all(torch.equal(held[name][2:].cpu(), rows[2:]) for name, rows in weights.items())
