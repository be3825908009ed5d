"""With VLLM_GPU_SYNC_CHECK=error a step raises if it waits for its GPU. Where ours do so on purpose, all ranks do."""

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
    """As torch tells of it."""
    warnings.warn("called a synchronizing CUDA operation", stacklevel=1)


@pytest.fixture
def in_a_step(monkeypatch):
    monkeypatch.setattr(gpu_sync_debug, "_SYNC_CHECK_MODE", "error")
    monkeypatch.setattr(gpu_sync_debug, "_sync_check_enabled", True)
    monkeypatch.setattr(torch.cuda, "get_sync_debug_mode", int)
    monkeypatch.setattr(torch.cuda, "set_sync_debug_mode", lambda _: None)
    return gpu_sync_debug.with_gpu_sync_check(lambda work: work())


def test_any_other_wait_is_an_error(in_a_step):
    with pytest.raises(RuntimeError, match="sync detected"):
        in_a_step(wait_for_gpu)


def test_blocks_are_cleaned_in_the_first_step_after_a_loss(in_a_step, monkeypatch):
    cache, tensor = torch.full((2, 4), torch.nan), torch.tensor
    cleaner = KVBlockSanitizer([SimpleNamespace(kv_cache=cache, kv_cache_dtype="auto")], 2)

    def copied_to_gpu(*arguments, **options):
        wait_for_gpu()
        return tensor(*arguments, **options)

    monkeypatch.setattr(torch, "tensor", copied_to_gpu)
    in_a_step(lambda: cleaner.zero_block_ids([1]))
    assert cache[1].tolist() == [0] * 4


def test_the_load_is_counted(in_a_step, monkeypatch):
    state, counted = object.__new__(eplb.ElasticEplbState), []
    state.rearrange = lambda: counted.append(wait_for_gpu())
    monkeypatch.setattr(EplbState, "step", lambda self: self.rearrange())
    monkeypatch.setattr(eplb, "get_ep_group", lambda: SimpleNamespace(device_group=None))
    in_a_step(state.step)
    assert len(counted) == 1
