"""Graphs are captured and destroyed for vLLM's wrappers. Without a GPU: torch's own calls are noted instead."""

from __future__ import annotations

import contextlib
import threading

import pytest
import torch
from vllm.compilation.breakable_cudagraph import BreakableCUDAGraphCapture, _BreakableEntry
from vllm.compilation.cuda_graph import CUDAGraphEntry

from elastic_daemon.rank.cuda_graphs import capture as piece_capture
from elastic_daemon.rank.cuda_graphs.capture import GraphDestroyer, piecewise_capture

pytestmark = pytest.mark.contract

DEVICE = torch.device("cuda", 3)


@pytest.fixture
def calls(monkeypatch):
    calls = []
    graph = torch.cuda.CUDAGraph
    monkeypatch.setattr(piece_capture._PiecewiseGraph, "__new__", lambda cls: object.__new__(cls))
    monkeypatch.setattr(piece_capture._PiecewiseGraph, "__init__", lambda self: None)
    monkeypatch.setattr(graph, "capture_begin", lambda _, *arguments: calls.append(("begin", *arguments)))
    monkeypatch.setattr(graph, "capture_end", lambda _: calls.append("end"))
    monkeypatch.setattr(graph, "reset", lambda _: calls.append("reset"))
    monkeypatch.setattr(torch.cuda, "current_blas_handle", lambda: calls.append("workspace"))
    monkeypatch.setattr(torch.cuda, "set_device", calls.append)
    monkeypatch.setattr(torch.cuda, "stream", lambda _: contextlib.nullcontext())
    return calls


def compiled_piece():
    with piecewise_capture(), torch.cuda.graph(graph := torch.cuda.CUDAGraph(), pool="pool", stream=None):
        pass
    return CUDAGraphEntry(None, cudagraph=graph)


def broken_step():
    with piecewise_capture(), BreakableCUDAGraphCapture(pool="pool") as capture:
        capture.add_eager([].clear)
    return _BreakableEntry(None, capture=capture)


def destroying():
    return [thread for thread in threading.enumerate() if thread.name == "graphs-over"]


def wait_for_all():
    for thread in destroying():
        thread.join()


@pytest.mark.parametrize(("capture", "pieces"), [(compiled_piece, 1), (broken_step, 2)])
def test_the_workspace_of_cublas_is_made_within_a_capture(calls, capture, pieces):
    capture()
    assert calls == [("begin", "pool", "thread_local"), "workspace", "end"] * pieces


@pytest.mark.parametrize("capture", [compiled_piece, broken_step])
def test_no_memory_for_the_workspace_leaves_no_stream_capturing(calls, capture, monkeypatch):
    def short():
        raise torch.OutOfMemoryError

    monkeypatch.setattr(torch.cuda, "current_blas_handle", short)
    with pytest.raises(torch.OutOfMemoryError):
        capture()
    assert calls[1:] == ["end"]
    assert not BreakableCUDAGraphCapture.is_active(), "the next capture would be refused"


def test_all_graphs_end_on_their_device_but_none_during_a_capture(calls):
    whole = [compiled_piece().cudagraph]
    entries = [compiled_piece(), broken_step(), CUDAGraphEntry(None), _BreakableEntry(None)]
    calls.clear()
    disposal = GraphDestroyer(DEVICE)
    with disposal.paused():
        disposal.destroy_async(whole, entries)
        destroying()[-1].join(0.2)
        assert "reset" not in calls
    wait_for_all()
    assert calls == [DEVICE, *["reset"] * 4]
    assert not whole
    assert not entries
