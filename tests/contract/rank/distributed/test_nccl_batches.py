"""A group launches its batches of collectives without the GIL, against a small library with NCCL's signatures."""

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
from tests.contract.rank.distributed.test_nccl_errors import compile_library

pytestmark = pytest.mark.contract


class TorchGroup:
    """Its batches keep the GIL, as those of torch do."""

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
def inner(tmp_path, monkeypatch):
    path = compile_library(tmp_path / "libbatches.so", str(Path(__file__).with_name("nccl_batch_stub.c")))
    monkeypatch.setattr(nccl_bindings, "TORCH_CUDA_LIBRARY", str(path))
    return TorchGroup(path)


@pytest.fixture
def nccl(inner, monkeypatch):
    """A copy of the module, since builds for CPUs lack what it imports."""
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", None, raising=False)
    nodes = SimpleNamespace(GraphNodes=None, get_node_disabler=lambda _: None)
    monkeypatch.setitem(sys.modules, "elastic_daemon.rank.distributed.graph_nodes", nodes)
    spec = importlib.util.find_spec("elastic_daemon.rank.distributed.nccl")
    nccl = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, spec.name, nccl)  # for its dataclasses
    spec.loader.exec_module(nccl)
    nccl.wait_for_gpu_memory = nccl.make_async_error_reader = lambda *_: None
    nccl.connect_interruptible = lambda *_: (inner, NcclAbort(lambda: None))
    return nccl


@pytest.fixture
def group(nccl):
    return nccl.NcclProcessGroup(MagicMock(), 0, 2, torch.device("cpu"))


def test_a_fence_ends_the_wait_for_a_store_that_is_gone(nccl):
    asked, over = threading.Event(), threading.Event()
    store = MagicMock(clone=lambda: asked.set() or over.wait(60))
    try:
        with pytest.raises(PeerLost, match="left before it was complete"):
            nccl.NcclProcessGroup(store, 0, 2, torch.device("cpu"), asked.is_set)
    finally:
        over.set()


def test_groups_meet_over_one_connection_each_under_its_own_names(nccl, inner):
    def meet(connect, _is_void):
        assert connect.args[0].add("id", 1) == 1
        return inner, NcclAbort(lambda: None)

    nccl.connect_interruptible = meet
    store = MagicMock(clone=MagicMock(side_effect=torch.distributed.HashStore))
    for epoch in "12":
        nccl.NcclProcessGroup(store, 0, 2, torch.device("cpu"), prefix=epoch)
    assert store.clone.call_count == 1


def counts(inner):
    return [inner[name].value for name in ("depth", "launches", "launches_with_gil")]


def test_gathers_are_one_launch_without_the_gil(group, inner):
    group.allgather_batch("abc", "abc").wait()
    assert inner.depths == [1, 1, 1]
    assert counts(inner) == [0, 1, 0]


@pytest.mark.parametrize(("error", "raised"), [(RuntimeError("gone"), PeerLost), (ValueError("gone"), ValueError)])
def test_a_batch_ends_after_a_failure_in_it(group, inner, error, raised):
    inner.error, inner["result"].value = error, 6
    with pytest.raises(raised, match="gone"):
        group.allgather_batch("ab", "ab")
    assert counts(inner) == [0, 1, 0]


def test_a_launch_that_fails_is_a_lost_peer(group, inner):
    inner["result"].value = 6
    with pytest.raises(PeerLost, match="ncclGroupEnd"):
        group.allgather_batch("a", "a")
    assert counts(inner) == [0, 1, 0]


def test_a_batch_that_torch_leaves_open_is_ended_without_the_gil(group, inner):
    with pytest.raises(PeerLost, match="gone"):
        group.alltoall_base(None, None, [], [])
    assert counts(inner) == [0, 1, 0]


def test_a_torch_that_hides_nccl_is_named(monkeypatch):
    monkeypatch.setattr(nccl_bindings, "TORCH_CUDA_LIBRARY", "libc.so.6")
    with pytest.raises(RuntimeError, match="shared library"):
        nccl_bindings.NcclGroupCalls()


@pytest.mark.parametrize("switch", ["BLOCKING_WAIT", "DESYNC_DEBUG", "NAN_CHECK", "USE_TENSOR_REGISTER_ALLOCATOR_HOOK"])
def test_ranks_get_node_disablerf_what_torch_would_stall_or_end_a_survivor_by(nccl, switch):
    """Deployments have them from a hunt for hangs. These names win over the older ones without `TORCH_`."""
    assert nccl.REQUIRED_NCCL_ENV[f"TORCH_NCCL_{switch}"] == "0"


@pytest.mark.parametrize("name", ["NCCL_COMM_BLOCKING", "NCCL_GRAPH_MIXING_SUPPORT"])
def test_ranks_keep_on_what_nccl_would_let_the_environment_get_node_disablerf(nccl, name):
    assert nccl.REQUIRED_NCCL_ENV[name] == "1"
