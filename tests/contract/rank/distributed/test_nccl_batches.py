"""`NcclProcessGroup` launches batches without the GIL. Uses a stub library with NCCL's signatures."""

import ctypes
import importlib.util
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed import nccl_bindings
from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort
from elastic_daemon.vllm_compat import nccl_library
from tests.contract.rank.distributed.stub_libraries import compile_library

pytestmark = pytest.mark.contract


class FakeTorchGroup:
    """A fake ProcessGroupNCCL whose group calls hold the GIL, like torch's."""

    def __init__(self, path):
        self.library = ctypes.PyDLL(str(path))
        self._group_start, self._group_end = self.library.ncclGroupStart, self.library.ncclGroupEnd
        self.error, self.depths = None, []

    def __getitem__(self, name):
        return ctypes.c_int.in_dll(self.library, name)

    def _allgather_base(self, *_):
        self.depths.append(self["depth"].value)
        if self.error:
            raise self.error

    def alltoall_base(self, *_):
        self._group_start()
        raise RuntimeError("a peer is gone")


@pytest.fixture
def torch_group(tmp_path, monkeypatch):
    path = compile_library(tmp_path / "libbatches.so", str(Path(__file__).with_name("nccl_batch_stub.c")))
    monkeypatch.setattr(nccl_library, "TORCH_CUDA_LIBRARY", str(path))
    return FakeTorchGroup(path)


@pytest.fixture
def nccl(torch_group, monkeypatch):
    """A private copy of the module, with fakes for the imports that CPU builds lack."""
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", None, raising=False)
    nodes = SimpleNamespace(GraphNodes=None, get_node_disabler=lambda _: None)
    monkeypatch.setitem(sys.modules, "elastic_daemon.rank.distributed.graph_nodes", nodes)
    spec = importlib.util.find_spec("elastic_daemon.rank.distributed.nccl")
    nccl = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, spec.name, nccl)  # for its dataclasses
    spec.loader.exec_module(nccl)
    nccl.wait_for_gpu_memory = nccl.make_async_error_reader = lambda *_: None
    nccl.connect_interruptible = lambda *_: (torch_group, NcclAbort(lambda: None))
    return nccl


@pytest.fixture
def group(nccl):
    return nccl.NcclProcessGroup(MagicMock(), 0, 2, torch.device("cpu"))


def test_fence_interrupts_connect_to_dead_store(nccl):
    cloning, release = threading.Event(), threading.Event()
    store = MagicMock(clone=lambda: cloning.set() or release.wait(60))
    try:
        with pytest.raises(PeerLost, match="aborted while waiting"):
            nccl.NcclProcessGroup(store, 0, 2, torch.device("cpu"), cloning.is_set)
    finally:
        release.set()


def test_groups_share_one_store_connection_under_separate_prefixes(nccl, torch_group):
    def check_store(connect, _is_aborted):
        assert connect.args[0].add("id", 1) == 1
        return torch_group, NcclAbort(lambda: None)

    nccl.connect_interruptible = check_store
    store = MagicMock(clone=MagicMock(side_effect=torch.distributed.HashStore))
    for epoch in "12":
        nccl.NcclProcessGroup(store, 0, 2, torch.device("cpu"), prefix=epoch)
    assert store.clone.call_count == 1


def counts(torch_group):
    return [torch_group[name].value for name in ("depth", "launches", "launches_with_gil")]


def test_batched_gathers_launch_once_without_gil(group, torch_group):
    group.allgather_batch("abc", "abc").wait()
    assert torch_group.depths == [1, 1, 1]
    assert counts(torch_group) == [0, 1, 0]


@pytest.mark.parametrize(("error", "raised"), [(RuntimeError("gone"), PeerLost), (ValueError("gone"), ValueError)])
def test_batch_is_closed_after_failure(group, torch_group, error, raised):
    torch_group.error, torch_group["result"].value = error, 6
    with pytest.raises(raised, match="gone"):
        group.allgather_batch("ab", "ab")
    assert counts(torch_group) == [0, 1, 0]


def test_failed_launch_raises_peer_lost(group, torch_group):
    torch_group["result"].value = 6
    with pytest.raises(PeerLost, match="ncclGroupEnd"):
        group.allgather_batch("a", "a")
    assert counts(torch_group) == [0, 1, 0]


def test_batch_left_open_by_torch_is_closed_without_gil(group, torch_group):
    with pytest.raises(PeerLost, match="gone"):
        group.alltoall_base(None, None, [], [])
    assert counts(torch_group) == [0, 1, 0]


def test_torch_without_nccl_symbols_is_rejected(monkeypatch):
    monkeypatch.setattr(nccl_library, "TORCH_CUDA_LIBRARY", "libc.so.6")
    with pytest.raises(RuntimeError, match="ncclGroupStart"):
        nccl_bindings.NcclGroupCalls()


@pytest.mark.parametrize("name", ["BLOCKING_WAIT", "DESYNC_DEBUG", "NAN_CHECK", "USE_TENSOR_REGISTER_ALLOCATOR_HOOK"])
def test_torch_options_that_stall_or_kill_survivors_are_disabled(nccl, name):
    """Deployments may have set them to debug hangs. These names override the older ones without `TORCH_`."""
    assert nccl.REQUIRED_NCCL_ENV[f"TORCH_NCCL_{name}"] == "0"


@pytest.mark.parametrize("name", ["NCCL_COMM_BLOCKING", "NCCL_GRAPH_MIXING_SUPPORT"])
def test_required_nccl_options_are_enabled(nccl, name):
    assert nccl.REQUIRED_NCCL_ENV[name] == "1"
