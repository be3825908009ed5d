"""With VLLM_GPU_SYNC_CHECK=error, a GPU sync during a step raises. Intentional syncs must be exempt."""

import warnings
from types import SimpleNamespace

import pytest
import torch
from vllm.distributed.eplb.eplb_state import EplbState
from vllm.utils import gpu_sync_debug

from elastic_daemon.rank.experts import eplb
from elastic_daemon.rank.worker.abort_cleanup import KVBlockSanitizer

pytestmark = pytest.mark.contract


def wait_for_gpu():
    """Emit the warning with which torch reports a sync."""
    warnings.warn("called a synchronizing CUDA operation", stacklevel=1)


@pytest.fixture
def run_in_step(monkeypatch):
    monkeypatch.setattr(gpu_sync_debug, "_SYNC_CHECK_MODE", "error")
    monkeypatch.setattr(gpu_sync_debug, "_sync_check_enabled", True)
    monkeypatch.setattr(torch.cuda, "get_sync_debug_mode", int)
    monkeypatch.setattr(torch.cuda, "set_sync_debug_mode", lambda _: None)
    return gpu_sync_debug.with_gpu_sync_check(lambda work: work())


def test_unexpected_sync_raises(run_in_step):
    with pytest.raises(RuntimeError, match="sync detected"):
        run_in_step(wait_for_gpu)


def test_kv_block_cleanup_may_sync(run_in_step, monkeypatch):
    cache, tensor = torch.full((2, 4), torch.nan), torch.tensor
    sanitizer = KVBlockSanitizer([SimpleNamespace(kv_cache=cache, kv_cache_dtype="auto")], 2)

    def copy_to_gpu(*args, **kwargs):
        wait_for_gpu()
        return tensor(*args, **kwargs)

    monkeypatch.setattr(torch, "tensor", copy_to_gpu)
    run_in_step(lambda: sanitizer.zero_block_ids([1]))
    assert cache[1].tolist() == [0] * 4


def test_eplb_step_may_sync(run_in_step, monkeypatch):
    state, counted = object.__new__(eplb.ElasticEplbState), []
    state.rearrange = lambda: counted.append(wait_for_gpu())
    monkeypatch.setattr(EplbState, "step", lambda self: self.rearrange())
    monkeypatch.setattr(eplb, "get_ep_group", lambda: SimpleNamespace(device_group=None))
    run_in_step(state.step)
    assert len(counted) == 1
