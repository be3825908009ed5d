"""A sandbox process, which runs one job at a time. The kernel enforces the limits, so they cover native code too."""

import asyncio
import contextlib
import inspect
import pickle
import resource
import signal
import socket
import traceback
from pathlib import Path
from typing import Any, BinaryIO

from elastic_daemon.frontend.sandbox.jobs import LENGTH, Job, Outcome, SandboxLimits, encode_frame

EXIT_OUT_OF_MEMORY = 3
CPU_TIME_SIGNAL, WALL_TIME_SIGNAL = signal.SIGPROF, signal.SIGALRM
WALL_TIME_FACTOR = 10
"""A job that waits, such as for a download, may take this many times its CPU limit."""

MAX_TIMER_S = 1e6  # the limit may be infinite

MAX_RETAINED_BYTES = 128 << 20
"""A sandbox that has grown by more, besides its caches, exits after the job. Allocators keep most freed memory."""


def serve_jobs(connection: socket.socket, state: Any, cache_bytes: int) -> int:
    """Run jobs until the connection closes or too much memory is retained, and return the exit status."""
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")  # under a shared memory limit, nothing else should die
    for number in (CPU_TIME_SIGNAL, WALL_TIME_SIGNAL):
        signal.signal(number, signal.SIG_DFL)
    max_data_bytes, runner = _data_bytes() + cache_bytes + MAX_RETAINED_BYTES, asyncio.Runner()
    with connection.makefile("rb") as stream:
        while stream.read(LENGTH.size):
            limits: SandboxLimits = pickle.load(stream)
            _limit_memory(limits.memory_bytes)
            _set_timers(limits.cpu_s)
            try:
                reply = encode_frame(_run_job(stream, state, runner))
            except MemoryError:
                return EXIT_OUT_OF_MEMORY
            _set_timers(0)
            if len(reply) > limits.memory_bytes // 4:
                return EXIT_OUT_OF_MEMORY
            is_reusable = _data_bytes() <= max_data_bytes
            connection.sendall(reply)
            connection.sendall(bytes([is_reusable]))
            del reply
            if not is_reusable:
                break
    return 0


def _run_job(stream: BinaryIO, state: Any, runner: asyncio.Runner) -> Outcome:
    job: Job = pickle.load(stream)
    try:
        result = job.function(state, *job.args)
        return Outcome(runner.run(result) if inspect.iscoroutine(result) else result)
    except BaseException as error:
        if _is_out_of_memory(error):
            raise MemoryError from error
        if not isinstance(error, Exception):  # a panic in Rust
            return Outcome(error=ValueError(str(error)))
        error.add_note("In the sandbox:\n" + "".join(traceback.format_tb(error.__traceback__)))
        return Outcome(error=error)


def _is_out_of_memory(error: BaseException | None) -> bool:
    """Libraries report a failed allocation in their own ways, and vLLM may then call the input invalid."""
    if error is None:
        return False
    is_native = any(text in str(error)[:1000] for text in ("std::bad_alloc", "can't allocate memory"))
    return isinstance(error, MemoryError) or is_native or _is_out_of_memory(error.__cause__ or error.__context__)


def _data_bytes() -> int:
    """Return the size of the private writable mappings, which is what RLIMIT_DATA counts."""
    return int(Path("/proc/self/statm").read_text().split()[5]) * resource.getpagesize()


def _limit_memory(additional_bytes: int) -> None:
    limit, (_, hard) = _data_bytes() + additional_bytes, resource.getrlimit(resource.RLIMIT_DATA)
    resource.setrlimit(resource.RLIMIT_DATA, (limit if hard == resource.RLIM_INFINITY else min(limit, hard), hard))


def _set_timers(cpu_s: float) -> None:
    cpu_s = min(cpu_s, MAX_TIMER_S)
    signal.setitimer(signal.ITIMER_PROF, cpu_s)
    signal.setitimer(signal.ITIMER_REAL, WALL_TIME_FACTOR * cpu_s)
