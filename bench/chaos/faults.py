"""The faults of `bench.chaos`. The seed determines their order and their victims."""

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
from bench.lib.deployment import find_process, get_master_pid, request_scale
from bench.lib.link_faults import LinkFault, break_links
from bench.lib.noise import hog_cpu, stall_process, throttle_process
from bench.lib.process_stats import descendants
from bench.lib.worker_nodes import WorkerNode
from elastic_daemon.cli.drill.daemon import DaemonHandle, RankProcesses
from elastic_daemon.errors import ConfigError, DaemonUnreachable, ElasticError
from elastic_daemon.node.processes.startup import CRASH_SIGNALS
from watchdog.simulator import Simulator, Throttle

HANG_FAULT_ENV = {"ELASTIC_FAULT_HANG": '{"rank": null}'}
"""Makes the daemon's ranks hang when they receive SIGUSR2."""
INTERVAL_RANGE_S = (1.0, 6.0)
GPU_REPLACEMENT_RANGE_S = (2.0, 8.0)
DISK_FULL_RANGE_S = (1.0, 4.0)
PARTIAL_FAULT_RANGE_S = (0.5, 25.0)
OPERATION_TIMEOUT_S = 60.0
EXPECTED_EXCLUSION_S = 30.0
"""How long after a fault the exclusion of its rank is expected."""
EXPECTED_STATUSES = (200, 408, 409)
"""Completed, timed out and rolled back, or rejected because another operation is running or no GPU is free."""
EXPECTED_DESTRUCTIVE_STATUSES = (*EXPECTED_STATUSES, 400, 500, 503)
"""Also: no longer possible, undone by another operation, or lost in a supervisor failover."""


class Fault(StrEnum):
    KILL = "rank killed"
    KILL_TWO = "two ranks killed"
    CRASH = "rank crashed"
    STOP = "rank stopped"
    HANG = "rank hangs in a call"
    STALL = "rank stalled"
    SLOW = "rank slow on a throttled GPU"
    LINKS = "node's network half works"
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
    Fault.SLOW: 1,
    Fault.CPU_HOG: 1,
    Fault.GPU: 2,
    Fault.SCALE: 3,
    Fault.DISK: 2,
    Fault.SUPERVISOR: 2,
}
WEIGHTS_WITH_NODES = {Fault.LINKS: 8, Fault.CPU_HOG: 1, Fault.SCALE: 1, Fault.SUPERVISOR: 1}
"""The processes and GPUs of worker nodes are out of reach."""
RANKS_LOST = dict.fromkeys((Fault.KILL, Fault.CRASH, Fault.STOP, Fault.HANG, Fault.GPU, Fault.SLOW, Fault.LINKS), 1)
RANKS_LOST[Fault.KILL_TWO] = 2


@dataclass
class FaultInjector:
    """Injects one random fault after another, while at most `max_ranks_down` of the `ranks` are out."""

    daemon: DaemonHandle
    rng: random.Random
    ranks: int
    max_ranks_down: int
    counts: dict[str, int]
    destructive: bool = False  # destructive faults are injected at the same time
    autoscale: bool = False  # resume it after each manual scale
    nodes: Sequence[WorkerNode] = ()
    exclusion_expected_until: dict[int, float] = field(default_factory=dict)  # by rank
    errors: list[str] = field(default_factory=list)  # operations with an unacceptable response

    async def run(self, deadline: float) -> None:
        actions: Mapping[Fault, Callable[[list[dict[str, Any]]], Awaitable[object]]] = {
            Fault.KILL: lambda rows: self._send_signal(rows[:1], signal.SIGKILL),
            Fault.KILL_TWO: lambda rows: self._send_signal(rows[:2], signal.SIGKILL),
            Fault.CRASH: lambda rows: self._send_signal(rows[:1], self.rng.choice(CRASH_SIGNALS)),
            Fault.STOP: lambda rows: self._send_signal(rows[:1], signal.SIGSTOP),
            Fault.HANG: lambda rows: self._send_signal(rows[:1], signal.SIGUSR2),
            Fault.STALL: lambda rows: stall_process(self._pick(rows[0]["pids"])),
            Fault.SLOW: lambda rows: self._slow_down(rows[0]),
            Fault.LINKS: lambda rows: self._break_links(rows[0]),
            Fault.CPU_HOG: lambda _: hog_cpu(self.rng.uniform(2, 5)),
            Fault.GPU: lambda rows: self._lose_gpu(rows[0]),
            Fault.SCALE: lambda _: self._scale(),
            Fault.DISK: lambda _: self._fill_disk(),
            Fault.SUPERVISOR: lambda _: self._kill_supervisor(),
        }
        victim_gone = (ElasticError, ProcessLookupError) if self.destructive else (DaemonUnreachable, ConfigError)
        while time.monotonic() < deadline:
            await asyncio.sleep(self.rng.uniform(*INTERVAL_RANGE_S))
            weights = WEIGHTS_WITH_NODES if self.nodes else WEIGHTS
            fault = self.rng.choices(list(weights), list(weights.values()))[0]
            with contextlib.suppress(*victim_gone):  # such a fault is not counted
                health = await self.daemon.health()
                rows = [row for row in health["ranks"] if row["state"] in ("active", "suspect") and row["pids"]]
                self.rng.shuffle(rows)
                down, lost = self.ranks - len(rows), RANKS_LOST.get(fault, 0)
                if rows and down + (lost or fault is Fault.SCALE) <= self.max_ranks_down:
                    victims = ", ".join(str(row["rank"]) for row in rows[:lost])
                    log_progress(f"  {fault}: {victims}" if victims else f"  {fault}")
                    await actions[fault](rows)
                    self.counts[fault] = self.counts.get(fault, 0) + 1

    def is_exclusion_expected(self, rank: int) -> bool:
        return time.monotonic() < self.exclusion_expected_until.get(rank, 0.0)

    async def _send_signal(self, rows: list[dict[str, Any]], signum: signal.Signals) -> None:
        for row in rows:
            with contextlib.closing(RankProcesses(row["rank"], [self._pick(row["pids"])])) as victim:
                self.exclusion_expected_until[victim.rank] = time.monotonic() + EXPECTED_EXCLUSION_S
                victim.send_signal(signum)

    def _pick(self, choices: Sequence[Any]) -> Any:
        """Pick one of a rank's processes or GPUs. A single choice consumes no random number."""
        return self.rng.choice(choices) if len(choices) > 1 else choices[0]

    async def _lose_gpu(self, row: dict[str, Any]) -> None:
        self.exclusion_expected_until[row["rank"]] = time.monotonic() + EXPECTED_EXCLUSION_S
        gpu = self._pick(row["gpus"])
        with Simulator.open(self.daemon.control.runtime_dir) as simulator:
            simulator.lose(gpu, listed=self.rng.random() < 0.5)
            await asyncio.sleep(self.rng.uniform(*GPU_REPLACEMENT_RANGE_S))
            simulator.replace(gpu)

    async def _slow_down(self, row: dict[str, Any]) -> None:
        with Simulator.open(self.daemon.control.runtime_dir) as simulator:
            simulator.throttle(row["gpu"], Throttle.HW_SLOWDOWN)
            async with throttle_process(row["pids"][0], 0.009, 0.001):
                await self._let_fault_last(row["rank"])
            simulator.throttle(row["gpu"], Throttle.NONE)

    async def _break_links(self, row: dict[str, Any]) -> None:
        """Of a single broken link, either end may leave, so that fault is left out."""
        (node,) = (node for node in self.nodes if node.name == row["host"])
        log_progress(f"    it {(fault := self.rng.choice(sorted(set(LinkFault) - {LinkFault.ONE_PEER})))}")
        break_links(fault, node, self.nodes)
        await self._let_fault_last(row["rank"])
        node.pass_all()

    async def _let_fault_last(self, rank: int) -> None:
        seconds = self.rng.uniform(*PARTIAL_FAULT_RANGE_S)
        self.exclusion_expected_until[rank] = time.monotonic() + seconds + EXPECTED_EXCLUSION_S
        await asyncio.sleep(seconds)

    async def _scale(self) -> None:
        """Scale down by one rank and back up."""
        expected = EXPECTED_DESTRUCTIVE_STATUSES if self.destructive else EXPECTED_STATUSES
        for size in (self.ranks - 1, self.ranks):
            response = await request_scale(self.daemon, size, OPERATION_TIMEOUT_S)
            if response.status_code not in expected or is_internal_error(response):
                self.errors.append(f"scaling to {size} returned {response.status_code}: {response.text}")
            await asyncio.sleep(self.rng.uniform(*INTERVAL_RANGE_S))
        if self.autoscale:
            await self.daemon.post("/autoscale", {"enabled": True}, OPERATION_TIMEOUT_S)

    async def _kill_supervisor(self) -> None:
        os.kill(find_process(self.daemon, "supervisor"), signal.SIGKILL)

    async def _fill_disk(self) -> None:
        with simulate_full_disk(get_master_pid(self.daemon)):
            await asyncio.sleep(self.rng.uniform(*DISK_FULL_RANGE_S))

    @retry(
        retry=retry_if_exception_type(DaemonUnreachable),
        stop=stop_after_delay(OPERATION_TIMEOUT_S),
        wait=wait_fixed(0.2),
        reraise=True,
    )
    async def restore(self) -> None:
        """Request the original group size. Retried, because the last fault may have killed the supervisor."""
        await self.daemon.post("/automation", {"enabled": True}, OPERATION_TIMEOUT_S)
        for rank in range(self.ranks):
            await self.daemon.post(f"/ranks/{rank}/release", {}, OPERATION_TIMEOUT_S)
        await request_scale(self.daemon, self.ranks, OPERATION_TIMEOUT_S)


@contextlib.contextmanager
def simulate_full_disk(root_pid: int) -> Iterator[None]:
    """Make every write that would grow a file fail, in the process tree of `root_pid`, including new children."""
    try:
        _set_file_size_limit(root_pid, 0)
        yield
    finally:
        for _ in range(2):  # a process forked during the first pass inherits the limit
            _set_file_size_limit(root_pid, resource.RLIM_INFINITY)


def _set_file_size_limit(root_pid: int, limit: int) -> None:
    for pid in descendants(root_pid):
        with contextlib.suppress(ProcessLookupError):
            _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (limit if limit != resource.RLIM_INFINITY else hard, hard))
