"""Lets one rank at a time use a directory of vLLM's compile cache, which the pods of a volume may share.

vLLM rewrites its index in place, and names temporary files by pid, which repeats in each container. With the lock, the
second rank also loads what the first has compiled.
"""

import contextlib
import hashlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from filelock import FileLock, Timeout

from elastic_daemon.rank.heartbeat.compilation import MAX_COMPILE_TIME_S, PROGRESS_INTERVAL_S


@contextlib.contextmanager
def compile_lock(cache_root: Path, model: str, position: int, on_progress: Callable[[], None]) -> Iterator[None]:
    """Wait for the lock, but no longer than a compilation may take. A cache that cannot be locked cannot be written."""
    lock = FileLock(cache_root / "locks" / f"{hashlib.sha256(model.encode()).hexdigest()[:16]}-{position}.lock")
    deadline = time.monotonic() + MAX_COMPILE_TIME_S
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            while not lock.is_locked and time.monotonic() < deadline:
                try:
                    stack.enter_context(lock.acquire(PROGRESS_INTERVAL_S))
                except Timeout:
                    on_progress()
        yield
