"""Capturing and destroying the graphs of vLLM's wrappers, with torch's CUDA calls recorded instead of run."""

import contextlib
import importlib.util
import threading

import pytest
import torch
from vllm.compilation.breakable_cudagraph import BreakableCUDAGraphCapture, _BreakableEntry
from vllm.compilation.cuda_graph import CUDAGraphEntry

pytestmark = pytest.mark.contract

DEVICE = torch.device("cuda", 3)
SPEC = importlib.util.find_spec("elastic_daemon.rank.cuda_graphs.capture")
graphs = importlib.util.module_from_spec(SPEC)


@pytest.fixture
def calls(monkeypatch):
    calls = []

    class RecordedGraph:
        def capture_begin(self, *args):
            calls.append(("begin", *args))

        def capture_end(self):
            calls.append("end")

        def replay(self):
            calls.append("replay")

        def reset(self):
            calls.append("reset")

    # torch's class cannot be instantiated without a GPU, so a private copy of our module derives from this one.
    monkeypatch.setattr(torch.cuda, "CUDAGraph", RecordedGraph)
    SPEC.loader.exec_module(graphs)
    monkeypatch.setattr(torch.cuda, "current_blas_handle", lambda: calls.append("workspace"))
    monkeypatch.setattr(torch.cuda, "set_device", calls.append)
    monkeypatch.setattr(torch.cuda, "stream", lambda _: contextlib.nullcontext())
    return calls


def compiled_piece():
    with graphs.piecewise_capture(), torch.cuda.graph(graph := torch.cuda.CUDAGraph(), pool="pool", stream=None):
        pass
    return CUDAGraphEntry(None, cudagraph=graph)


def breakable_step():
    with graphs.piecewise_capture(), BreakableCUDAGraphCapture(pool="pool") as capture:
        capture.add_eager([].clear)
    return _BreakableEntry(None, capture=capture)


def cleanup_threads():
    return [thread for thread in threading.enumerate() if thread.name == "graph-cleanup"]


def wait_for_all():
    for thread in cleanup_threads():
        thread.join()


@pytest.mark.parametrize(("capture", "pieces"), [(compiled_piece, 1), (breakable_step, 2)])
def test_cublas_workspace_is_allocated_inside_the_capture(calls, capture, pieces):
    capture()
    assert calls == [("begin", "pool", "thread_local"), "workspace", "end"] * pieces


@pytest.mark.parametrize("capture", [compiled_piece, breakable_step])
def test_failed_workspace_allocation_ends_the_capture(calls, capture, monkeypatch):
    def out_of_memory():
        raise torch.OutOfMemoryError

    monkeypatch.setattr(torch.cuda, "current_blas_handle", out_of_memory)
    with pytest.raises(torch.OutOfMemoryError):
        capture()
    assert calls[1:] == ["end"]
    assert not BreakableCUDAGraphCapture.is_active(), "the next capture would be refused"


def test_graphs_are_destroyed_on_their_device_but_not_during_a_capture(calls):
    full_graphs = [compiled_piece().cudagraph]
    entries = [compiled_piece(), breakable_step(), CUDAGraphEntry(None), _BreakableEntry(None)]
    calls.clear()
    destroyer = graphs.GraphDestroyer(DEVICE)
    with destroyer.paused():
        destroyer.destroy_async(full_graphs, entries)
        cleanup_threads()[-1].join(0.2)
        assert "reset" not in calls
    wait_for_all()
    assert calls == [DEVICE, *["reset"] * 4]
    assert not full_graphs
    assert not entries
