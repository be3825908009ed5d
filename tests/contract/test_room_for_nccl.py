"""Memory for the next communicator, without a GPU: what is free there is made up."""

from types import SimpleNamespace

import pytest
import torch

from elastic_daemon.rank.groups import nccl_room

pytestmark = pytest.mark.contract


@pytest.mark.parametrize(
    ("members", "free_gib", "abort", "emptied"),
    [
        (8, 3, "ends", False),
        (72, 3, "ends", True),
        (8, 1, None, True),
        (8, 1, "ends", True),
        (8, 1, "frees enough", False),
        (8, 1, "hangs", False),
    ],
)
def test_torch_gives_its_cache_back_where_nothing_else_helps(monkeypatch, members, free_gib, abort, emptied):
    def wait(_):
        if abort != "hangs":
            running.clear()
            free[0] += 2 * (abort == "frees enough")

    free, running, calls = [free_gib], [SimpleNamespace(wait=wait)] if abort else [], []
    monkeypatch.setattr(nccl_room, "ABORT_PATIENCE_S", 0.05 if abort == "hangs" else 60)
    monkeypatch.setattr(nccl_room.NcclAbort, "running", lambda: list(running))
    monkeypatch.setattr(nccl_room, "free_bytes", lambda _: free[0] << 30)
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: calls.append(True))
    nccl_room.wait_for_room(None, members, bool)
    assert bool(calls) == emptied
