"""Capturing and destroying CUDA graphs while a rank serves."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import torch
from vllm.compilation.breakable_cudagraph import BreakableCUDAGraphCapture

from elastic_daemon import patches

CAPTURE_ERROR_MODE = "thread_local"  # in other modes, CUDA calls of other threads would invalidate a capture


class _PiecewiseGraph(torch.cuda.CUDAGraph):
    def capture_begin(
        self, pool: Any = None, capture_error_mode: str = CAPTURE_ERROR_MODE, *args: Any, **kwargs: Any
    ) -> None:
        super().capture_begin(pool, capture_error_mode, *args, **kwargs)
        try:
            # Graphs capture the address of this stream's cuBLAS workspace, which torch frees when any graph is
            # destroyed. Allocated here, it lives in the graph pool, which stays. If attention allocated it between two
            # pieces, it could be returned to the driver.
            torch.cuda.current_blas_handle()
        except BaseException:
            BreakableCUDAGraphCapture._tls.active = None  # otherwise it refuses all later captures
            self.capture_end()
            raise


@contextlib.contextmanager
def _capture_without_sync(
    graph: torch.cuda.CUDAGraph, pool: Any = None, stream: Any = None, **_: Any
) -> Iterator[None]:
    """Replace `torch.cuda.graph`, which synchronizes and empties the device and pinned memory caches.

    It would do that in every layer while clients wait, and the next steps need that memory again.
    """
    with torch.cuda.stream(stream):
        graph.capture_begin(pool)
        try:
            yield
        finally:
            graph.capture_end()


def piecewise_capture() -> contextlib.AbstractContextManager[None]:
    """Return the context for a piecewise capture, to be entered on the capture stream.

    This thread must already have used cuBLAS on another stream, because no handle can be created during a capture.
    """
    return patches.applied(
        "cuda_graphs.capture_while_serving",
        torch.cuda,
        CUDAGraph=_PiecewiseGraph,
        graph=_capture_without_sync,
        empty_cache=lambda: None,
    )


def get_entry_graphs(entry: Any) -> list[torch.cuda.CUDAGraph]:
    """Return the graphs in a vLLM wrapper's entry for one size: a single graph, or those of a breakable capture."""
    if not hasattr(entry, "capture"):
        return [entry.cudagraph] if entry.cudagraph is not None else []
    owners = (getattr(segment, "__self__", None) for segment in (entry.capture.segments if entry.capture else ()))
    return [owner for owner in owners if isinstance(owner, _PiecewiseGraph)]


class GraphDestroyer:
    """Destroys the graphs of an ended group in the background, because thousands of them would delay the recovery."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._destroy_lock = threading.Lock()
        self._no_capture = threading.Event()  # the lock is not fair, so a capture could wait for all graphs
        self._no_capture.set()

    def destroy_async(self, graphs: list[torch.cuda.CUDAGraph], entries: list[Any]) -> None:
        """Empty both lists in a thread. `entries` are the piecewise entries of vLLM's wrappers."""
        if graphs or entries:
            threading.Thread(target=self._destroy, args=(graphs, entries), name="graph-cleanup", daemon=True).start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Pause for a capture: destroying a graph makes torch free the capture stream's cuBLAS workspace."""
        self._no_capture.clear()
        try:
            with self._destroy_lock:
                yield
        finally:
            self._no_capture.set()

    def _destroy(self, graphs: list[torch.cuda.CUDAGraph], entries: list[Any]) -> None:
        with contextlib.suppress(RuntimeError):  # the device has failed, which the next step will report
            torch.cuda.set_device(self._device)  # otherwise this thread would create a context on GPU 0
        graphs.extend(graph for entry in entries for graph in get_entry_graphs(entry))
        entries.clear()
        while graphs:
            self._no_capture.wait()
            with self._destroy_lock, contextlib.suppress(RuntimeError):
                graphs.pop().reset()  # unlike the destructor, this releases the GIL during the driver call
