"""How vLLM's wrappers capture the pieces of a step while a rank serves."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from vllm.compilation.breakable_cudagraph import BreakableCUDAGraphCapture

from elastic_daemon import patches

OTHER_THREADS_GO_ON = "thread_local"
"""What they do on the device would end a capture of another mode."""


class _Piece(torch.cuda.CUDAGraph):
    def capture_begin(
        self, pool: Any = None, capture_error_mode: str = OTHER_THREADS_GO_ON, *arguments: Any, **options: Any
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
def _capturing(graph: torch.cuda.CUDAGraph, pool: Any = None, stream: Any = None, **_: Any) -> Iterator[None]:
    """For `torch.cuda.graph`, which waits for the device and gives back the memory that is free, pinned memory too.
    It would do so in each layer, while clients wait, and the next steps need that memory."""
    with torch.cuda.stream(stream):
        graph.capture_begin(pool)
        try:
            yield
        finally:
            graph.capture_end()


def as_pieces() -> contextlib.AbstractContextManager[None]:
    """Around a step that is captured, on the stream for that. This thread must have used cuBLAS on another one: no
    handle can be made in a capture."""
    return patches.applied(
        "cuda_graphs.capture_while_serving", torch.cuda, CUDAGraph=_Piece, graph=_capturing, empty_cache=lambda: None
    )


def graphs_of(entry: Any) -> list[torch.cuda.CUDAGraph]:
    """Of what a wrapper keeps for a size: one graph, or all that it replays in turn with functions."""
    if not hasattr(entry, "capture"):
        return [entry.cudagraph] if entry.cudagraph is not None else []
    owners = (getattr(segment, "__self__", None) for segment in (entry.capture.segments if entry.capture else ()))
    return [owner for owner in owners if isinstance(owner, _Piece)]
