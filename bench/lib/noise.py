"""Injects harmless disturbances that healthy machines have all the time. None of them may cause an exclusion."""

import asyncio
import contextlib
import os
import random
import signal
import sys
import threading
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from elastic_daemon.cli.drill.daemon import DaemonHandle
from watchdog.simulator import Simulator, Throttle
from watchdog.system import linux
from watchdog.system.linux import die_with_parent

APPLICATION_XIDS = (13, 31, 32, 43, 45, 69)
"""Caused by an application on a healthy GPU, or by killing one, according to NVIDIA's Xid catalog."""
IGNORED_XIDS = (43,)
"""The watchdog does not record these."""
THROTTLE_REASONS = (Throttle.THERMAL, Throttle.POWER_BRAKE, Throttle.SW_THERMAL, Throttle.POWER_CAP)
THROTTLE_RANGE_S = (0.5, 4.0)
STALL_S = 0.5
"""Short enough that the watchdog must tolerate it. See docs/heartbeat.md."""
CPU_HOG_RANGE_S = (4.0, 8.0)


class Noise(StrEnum):
    THROTTLE = "throttle blip"
    ECC = "corrected ECC errors"
    XID = "application Xid"
    STALL = "stalled rank"
    CPU_HOG = "competing process"


INTERVAL_RANGES_S = {
    Noise.THROTTLE: (1.0, 6.0),
    Noise.ECC: (2.0, 6.0),
    Noise.XID: (1.5, 5.0),
    Noise.STALL: (1.5, 5.0),
    Noise.CPU_HOG: (3.0, 8.0),
}
"""The pause between two disturbances of one kind is sampled uniformly from its range."""


@dataclass
class NoiseStats:
    counts: dict[str, int] = field(default_factory=dict)
    expected: set[str] = field(default_factory=set)  # signals that the watchdog must have recorded
    longest_stall_s: float = 0.0


async def inject_noise(daemon: DaemonHandle, stats: NoiseStats) -> None:
    """Inject all kinds of noise until canceled, then heal the GPUs."""
    rng = random.Random(0)
    with Simulator.open(daemon.control.runtime_dir) as simulator:
        try:
            async with asyncio.TaskGroup() as tasks:
                for kind in Noise:
                    tasks.create_task(_noise_loop(kind, daemon, simulator, rng, stats))
        finally:
            for gpu in simulator.list():
                simulator.heal(gpu.uuid)


async def _noise_loop(
    kind: Noise, daemon: DaemonHandle, simulator: Simulator, rng: random.Random, stats: NoiseStats
) -> None:
    while True:
        await asyncio.sleep(rng.uniform(*INTERVAL_RANGES_S[kind]))
        rows = [row for row in (await daemon.health())["ranks"] if row["state"] in ("active", "suspect")]
        if rows:
            await _inject(kind, rng.choice(rows), simulator, rng, stats)
            stats.counts[kind] = stats.counts.get(kind, 0) + 1


async def _inject(
    kind: Noise, row: Mapping[str, Any], simulator: Simulator, rng: random.Random, stats: NoiseStats
) -> None:
    gpu = row["gpu"]
    if kind is Noise.THROTTLE:
        simulator.throttle(gpu, rng.choice(THROTTLE_REASONS))
        await asyncio.sleep(rng.uniform(*THROTTLE_RANGE_S))
        simulator.throttle(gpu, Throttle.NONE)
    elif kind is Noise.ECC:
        simulator.ecc(gpu, rng.randint(1, 20), corrected=True)
        stats.expected.add("ecc_single_bit")
    elif kind is Noise.XID:
        simulator.xid(gpu, code := rng.choice(APPLICATION_XIDS))
        if code not in IGNORED_XIDS:
            stats.expected.add(f"xid:{code}")
    elif kind is Noise.STALL:
        stats.longest_stall_s = max(stats.longest_stall_s, await stall_process(row["pids"][0]))
    else:
        await hog_cpu(rng.uniform(*CPU_HOG_RANGE_S))


async def stall_process(pid: int) -> float:
    """Stop a process for `STALL_S` and return the actual duration."""
    started = time.monotonic()
    with contextlib.suppress(ProcessLookupError), contextlib.ExitStack() as stack:
        pidfd = linux.pidfd_open(pid)  # safe against pid reuse
        stack.callback(os.close, pidfd)
        stack.callback(linux.pidfd_send_signal, pidfd, signal.SIGCONT)
        linux.pidfd_send_signal(pidfd, signal.SIGSTOP)
        await asyncio.sleep(STALL_S)
    return time.monotonic() - started


@contextlib.asynccontextmanager
async def throttle_process(pid: int, stopped_s: float, running_s: float) -> AsyncIterator[None]:
    """Keep stopping and continuing a process. Unlike the noise, this makes it a straggler."""
    done = threading.Event()

    def throttle() -> None:
        with contextlib.suppress(ProcessLookupError):
            while not done.is_set():
                os.kill(pid, signal.SIGSTOP)
                done.wait(stopped_s)
                os.kill(pid, signal.SIGCONT)
                done.wait(running_s)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


async def hog_cpu(seconds: float) -> None:
    """Run a busy loop in another process."""
    parent = os.getpid()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", "while True: pass", preexec_fn=lambda: die_with_parent(parent)
    )
    try:
        await asyncio.sleep(seconds)
    finally:
        process.kill()
        await process.wait()
