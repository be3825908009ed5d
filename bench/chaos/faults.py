"""What `bench.chaos` does to a daemon: which fault comes next, and to whom, is drawn from the seed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import resource
import signal
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from tenacity import retry, retry_if_exception_type, stop_after_delay, wait_fixed

from bench.chaos.operations import is_internal_error
from bench.lib.cli import log_progress
from bench.lib.noise import hog_cpu, stall_process
from bench.lib.process_stats import descendants
from bench.supervisor_restart import find_supervisor_pid
from elastic_daemon.cli.drill.daemon import DaemonHandle, RankProcesses
from elastic_daemon.errors import ConfigError, DaemonUnreachable, ElasticError
from elastic_daemon.process.startup import CRASH_SIGNALS
from watchdog.simulator import Simulator

HANG_FAULT_ENV = {"ELASTIC_FAULT_HANG": '{"rank": null}'}
"""For the environment of the daemon."""
INTERVAL_RANGE_S = (1.0, 6.0)
GPU_REPLACEMENT_RANGE_S = (2.0, 8.0)
DISK_FULL_RANGE_S = (1.0, 4.0)
OPERATION_TIMEOUT_S = 60.0
EXPECTED_EXCLUSION_S = 30.0
"""For so long after a fault the exclusion of its rank is no wonder."""
EXPECTED_STATUSES = (200, 408, 409)
"""Done, undone in time, or refused because another operation runs or no GPU is free."""
EXPECTED_DESTRUCTIVE_STATUSES = (*EXPECTED_STATUSES, 400, 500, 503)
"""Or impossible by now, undone by another order, or forgotten with a supervisor."""


class Fault(StrEnum):
    KILL = "rank killed"
    KILL_TWO = "two ranks killed"
    CRASH = "rank crashed"
    STOP = "rank stopped"
    HANG = "rank hangs in a call"
    STALL = "rank stalled"
    CPU_HOG = "competing process"
    GPU = "GPU lost and replaced"
    SCALE = "number of ranks changed"
    DISK = "no file may grow"
    SUPERVISOR = "supervisor killed"


WEIGHTS = {
    Fault.KILL: 3,
    Fault.KILL_TWO: 1,
    Fault.CRASH: 2,
    Fault.STOP: 2,
    Fault.HANG: 3,
    Fault.STALL: 3,
    Fault.CPU_HOG: 1,
    Fault.GPU: 2,
    Fault.SCALE: 3,
    Fault.DISK: 2,
    Fault.SUPERVISOR: 2,
}
RANKS_LOST = {Fault.KILL: 1, Fault.KILL_TWO: 2, Fault.CRASH: 1, Fault.STOP: 1, Fault.HANG: 1, Fault.GPU: 1}
"""How many ranks are lost."""


@dataclass
class FaultInjector:
    """`ranks`: that serve at rest. `spare`: how many of them may be away at once. `excused`: until when the exclusion
    of a rank is expected, by rank. `troubles`: orders that ended as none may. `blows`: are dealt meanwhile."""

    daemon: DaemonHandle
    rng: random.Random
    ranks: int
    max_ranks_down: int
    counts: dict[str, int]
    destructive: bool = False
    exclusion_expected_until: dict[int, float] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)

    async def run(self, deadline: float) -> None:
        """One after the other, and GPUs and files get well meanwhile."""
        acts: Mapping[Fault, Callable[[list[dict[str, Any]]], Awaitable[object]]] = {
            Fault.KILL: lambda rows: self._send_signal(rows[:1], signal.SIGKILL),
            Fault.KILL_TWO: lambda rows: self._send_signal(rows[:2], signal.SIGKILL),
            Fault.CRASH: lambda rows: self._send_signal(rows[:1], self.rng.choice(CRASH_SIGNALS)),
            Fault.STOP: lambda rows: self._send_signal(rows[:1], signal.SIGSTOP),
            Fault.HANG: lambda rows: self._send_signal(rows[:1], signal.SIGUSR2),
            Fault.STALL: lambda rows: stall_process(self._pick(rows[0]["pids"])),
            Fault.CPU_HOG: lambda _: hog_cpu(self.rng.uniform(2, 5)),
            Fault.GPU: lambda rows: self._lose_gpu(rows[0]),
            Fault.SCALE: lambda _: self._scale(),
            Fault.DISK: lambda _: self._fill_disk(),
            Fault.SUPERVISOR: lambda _: self._kill_supervisor(),
        }
        gone = (ElasticError, ProcessLookupError) if self.destructive else (DaemonUnreachable, ConfigError)
        while time.monotonic() < deadline:
            await asyncio.sleep(self.rng.uniform(*INTERVAL_RANGE_S))
            fault = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]
            with contextlib.suppress(*gone):  # its victim has gone meanwhile, and it does not count
                health = await self.daemon.health()
                rows = [row for row in health["ranks"] if row["state"] in ("active", "suspect") and row["pids"]]
                away = self.ranks - len(rows)
                self.rng.shuffle(rows)
                struck = RANKS_LOST.get(fault, 0)
                if rows and away + (struck or fault is Fault.SCALE) <= self.max_ranks_down:
                    log_progress(
                        f"  {fault}" + (f": {', '.join(str(row['rank']) for row in rows[:struck])}" if struck else "")
                    )
                    await acts[fault](rows)
                    self.counts[fault] = self.counts.get(fault, 0) + 1

    def is_exclusion_expected(self, rank: int) -> bool:
        return time.monotonic() < self.exclusion_expected_until.get(rank, 0.0)

    async def _send_signal(self, rows: list[dict[str, Any]], signum: signal.Signals) -> None:
        for row in rows:
            with contextlib.closing(RankProcesses(row["rank"], [self._pick(row["pids"])])) as victim:
                self.exclusion_expected_until[victim.rank] = time.monotonic() + EXPECTED_EXCLUSION_S
                victim.send_signal(signum)

    def _pick(self, parts: Sequence[Any]) -> Any:
        """Of the processes or GPUs of a rank."""
        return self.rng.choice(parts) if len(parts) > 1 else parts[0]

    async def _lose_gpu(self, row: dict[str, Any]) -> None:
        self.exclusion_expected_until[row["rank"]] = time.monotonic() + EXPECTED_EXCLUSION_S
        gpu = self._pick(row["gpus"])
        with Simulator.open(self.daemon.control.runtime_dir) as simulator:
            simulator.lose(gpu, listed=self.rng.random() < 0.5)
            await asyncio.sleep(self.rng.uniform(*GPU_REPLACEMENT_RANGE_S))
            simulator.replace(gpu)

    async def _scale(self) -> None:
        """One fewer, and back."""
        for size in (self.ranks - 1, self.ranks):
            body = {"new_data_parallel_size": size, "drain_timeout": OPERATION_TIMEOUT_S}
            answer = await self.daemon.post("/scale_elastic_ep", body, 2 * OPERATION_TIMEOUT_S)
            if answer.status_code not in (
                EXPECTED_DESTRUCTIVE_STATUSES if self.destructive else EXPECTED_STATUSES
            ) or is_internal_error(answer):
                self.errors.append(f"scale to {size}: {answer.status_code}: {answer.text}")
            await asyncio.sleep(self.rng.uniform(*INTERVAL_RANGE_S))

    async def _kill_supervisor(self) -> None:
        os.kill(find_supervisor_pid(self.daemon), signal.SIGKILL)

    async def _fill_disk(self) -> None:
        assert self.daemon.process is not None
        with simulate_full_disk(self.daemon.process.pid):
            await asyncio.sleep(self.rng.uniform(*DISK_FULL_RANGE_S))

    @retry(
        retry=retry_if_exception_type(DaemonUnreachable),
        stop=stop_after_delay(OPERATION_TIMEOUT_S),
        wait=wait_fixed(0.2),
        reraise=True,
    )
    async def restore(self) -> None:
        """As many ranks as at the start are wanted. The last fault may have left no supervisor to hear that yet."""
        await self.daemon.post("/automation", {"enabled": True}, OPERATION_TIMEOUT_S)
        for rank in range(self.ranks):
            await self.daemon.post(f"/ranks/{rank}/release", {}, OPERATION_TIMEOUT_S)
        body = {"new_data_parallel_size": self.ranks, "drain_timeout": OPERATION_TIMEOUT_S}
        await self.daemon.post("/scale_elastic_ep", body, 2 * OPERATION_TIMEOUT_S)


@contextlib.contextmanager
def simulate_full_disk(root_pid: int) -> Iterator[None]:
    """Each write that would make a file longer fails, in process `root`, in all below it and in those to come."""
    try:
        _set_file_size_limit(root_pid, 0)
        yield
    finally:
        for _ in range(2):  # one that was forked in between has the limit of its parent
            _set_file_size_limit(root_pid, resource.RLIM_INFINITY)


def _set_file_size_limit(root_pid: int, limit: int) -> None:
    for pid in descendants(root_pid):
        with contextlib.suppress(ProcessLookupError):
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (limit if limit != resource.RLIM_INFINITY else hard, hard))
