"""Tunes the garbage collector of a process that handles every token."""

import contextlib
import gc
from collections.abc import Iterator

THRESHOLDS = (20_000, 3, 2)
"""With Python's default thresholds, the garbage collector runs in every step of hundreds of streams, finds nothing, and
takes 5 % of the time."""

POSTPONED_FULL_THRESHOLD = 200
"""More young collections than the largest request causes. It is finite, because such requests can overlap forever."""

_postponements = 0


def tune_garbage_collection() -> None:
    gc.set_threshold(*THRESHOLDS[:2], POSTPONED_FULL_THRESHOLD if _postponements else THRESHOLDS[2])


@contextlib.contextmanager
def postpone_full_collections() -> Iterator[None]:
    """A full collection visits every object of a large response, which stalls all clients for up to half a second."""
    global _postponements
    _postponements += 1
    tune_garbage_collection()
    try:
        yield
    finally:
        _postponements -= 1
        tune_garbage_collection()
