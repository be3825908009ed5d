"""Freeing GPU memory for the next communicator, with simulated free memory and aborts."""

from types import SimpleNamespace

import pytest
import torch

from elastic_daemon.rank.distributed import nccl_memory

pytestmark = pytest.mark.contract


@pytest.mark.parametrize(
    ("group_size", "free_gib", "abort", "emptied"),
    [
        (8, 3, "ends", False),
        (72, 3, "ends", True),
        (8, 1, None, True),
        (8, 1, "ends", True),
        (8, 1, "frees enough", False),
        (8, 1, "hangs", False),
    ],
)
def test_cache_is_emptied_only_as_last_resort(monkeypatch, group_size, free_gib, abort, emptied):
    def wait(_):
        if abort != "hangs":
            running.clear()
            free[0] += 2 * (abort == "frees enough")

    free, running, calls = [free_gib], [SimpleNamespace(wait=wait)] if abort else [], []
    monkeypatch.setattr(nccl_memory, "ABORT_WAIT_TIMEOUT_S", 0.05 if abort == "hangs" else 60)
    monkeypatch.setattr(nccl_memory.NcclAbort, "in_progress", lambda: list(running))
    monkeypatch.setattr(nccl_memory, "get_free_gpu_bytes", lambda _: free[0] << 30)
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: calls.append(True))
    nccl_memory.wait_for_gpu_memory(None, group_size, bool)
    assert bool(calls) == emptied
