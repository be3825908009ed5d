"""Makes a process trace its GPU on SIGUSR2, for `bench/steady/gpu_trace.py`.

With this directory on PYTHONPATH, Python imports this file at startup, so it reaches every process of a server.
"""

import os
import signal
import threading
import time

TRACE_DIR = os.environ.get("BENCH_TRACES")
TRACE_DURATION_S = 0.35


def trace(directory: str) -> None:
    from torch.profiler import ProfilerActivity, profile

    with profile(activities=[ProfilerActivity.CPU, ProfilerActivity.CUDA]) as profiler:
        time.sleep(TRACE_DURATION_S)
    partial_path = os.path.join(directory, f"{os.getpid()}.part")
    profiler.export_chrome_trace(partial_path)
    os.replace(partial_path, os.path.join(directory, f"{os.getpid()}.json"))


if TRACE_DIR is not None:
    signal.signal(signal.SIGUSR2, lambda *_: threading.Thread(target=trace, args=(TRACE_DIR,), daemon=True).start())
