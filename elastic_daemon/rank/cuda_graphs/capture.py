"""CUDA graphs of a group that is over are destroyed beside the recovery: there may be thousands.

How vLLM's wrappers capture the pieces of a step while a rank serves.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import torch
from vllm.compilation.breakable_cudagraph import BreakableCUDAGraphCapture

from elastic_daemon import patches

CAPTURE_ERROR_MODE = "thread_local"
"""What they do on the device would end a capture of another mode."""


class _PiecewiseGraph(torch.cuda.CUDAGraph):
    def capture_begin(
        self, pool: Any = None, capture_error_mode: str = CAPTURE_ERROR_MODE, *arguments: Any, **options: Any
    ) -> None:
        super().capture_begin(pool, capture_error_mode, *arguments, **options)
        try:
            # Graphs keep the address of this stream's workspace, which torch frees when any of them ends. Made now,
            # it is in their pool, which stays. Made by attention between two pieces, it could go back to the driver.
            torch.cuda.current_blas_handle()
        except BaseException:
            BreakableCUDAGraphCapture._tls.active = None  # it would refuse all later captures
            self.capture_end()
            raise


@contextlib.contextmanager
def _capture_without_sync(
    graph: torch.cuda.CUDAGraph, pool: Any = None, stream: Any = None, **_: Any
) -> Iterator[None]:
    """For `torch.cuda.graph`, which waits for the device and gives back the memory that is free, pinned memory too.
    It would do so in each layer, while clients wait, and the next steps need that memory."""
    with torch.cuda.stream(stream):
        graph.capture_begin(pool)
        try:
            yield
        finally:
            graph.capture_end()


def piecewise_capture() -> contextlib.AbstractContextManager[None]:
    """Around a step that is captured, on the stream for that. This thread must have used cuBLAS on another one: no
    handle can be made in a capture."""
    return patches.applied(
        "cuda_graphs.capture_while_serving",
        torch.cuda,
        CUDAGraph=_PiecewiseGraph,
        graph=_capture_without_sync,
        empty_cache=lambda: None,
    )


def get_entry_graphs(entry: Any) -> list[torch.cuda.CUDAGraph]:
    """Of what a wrapper keeps for a size: one graph, or all that it replays in turn with functions."""
    if not hasattr(entry, "capture"):
        return [entry.cudagraph] if entry.cudagraph is not None else []
    owners = (getattr(segment, "__self__", None) for segment in (entry.capture.segments if entry.capture else ()))
    return [owner for owner in owners if isinstance(owner, _PiecewiseGraph)]


class GraphDestroyer:
    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._destroy_lock = threading.Lock()
        self._no_capture = threading.Event()
        """The lock alone is not fair: a capture might wait for all graphs."""
        self._no_capture.set()

    def destroy_async(self, graphs: list[torch.cuda.CUDAGraph], entries: list[Any]) -> None:
        """Both lists are emptied in a thread. `entries`: of vLLM's wrappers, with pieces."""
        if graphs or entries:
            threading.Thread(target=self._destroy, args=(graphs, entries), name="graphs-over", daemon=True).start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Around a capture: with each graph, torch frees the workspace that cuBLAS has for the stream of captures."""
        self._no_capture.clear()
        try:
            with self._destroy_lock:
                yield
        finally:
            self._no_capture.set()

    def _destroy(self, graphs: list[torch.cuda.CUDAGraph], entries: list[Any]) -> None:
        with contextlib.suppress(RuntimeError):  # of a device that has failed, which the steps find out
            torch.cuda.set_device(self._device)  # else this thread would get a context on the first GPU
        graphs.extend(graph for entry in entries for graph in get_entry_graphs(entry))
        entries.clear()
        while graphs:
            self._no_capture.wait()
            with self._destroy_lock, contextlib.suppress(RuntimeError):
                graphs.pop().reset()  # the destructor would keep the GIL while it is in the driver
