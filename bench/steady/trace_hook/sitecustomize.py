"""With this directory on PYTHONPATH, a process traces its GPU when SIGUSR2 asks for it: see
`bench/steady/gpu_trace.py`.

Python reads it when it starts, in all processes of a server, whoever forks them.
"""

from __future__ import annotations

import os
import signal
import threading
import time

TRACE_DIR = os.environ.get("BENCH_TRACES")
"""The directory for them."""
TRACE_DURATION_S = 0.35


def trace(directory: str) -> None:
    from torch.profiler import ProfilerActivity, profile

    with profile(activities=[ProfilerActivity.CPU, ProfilerActivity.CUDA]) as found:
        time.sleep(TRACE_DURATION_S)
    written = os.path.join(directory, f"{os.getpid()}.part")
    found.export_chrome_trace(written)
    os.replace(written, os.path.join(directory, f"{os.getpid()}.json"))


if TRACE_DIR is not None:
    signal.signal(signal.SIGUSR2, lambda *_: threading.Thread(target=trace, args=(TRACE_DIR,), daemon=True).start())
