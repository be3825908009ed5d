"""What `bench.chaos --gateway` adds: a second daemon joins as a canary, takes most of the load, and goes again."""

import asyncio
import contextlib
import os
import random
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from bench.lib.cli import log_progress
from bench.lib.deployment import get_master_pid, run_with_daemon
from bench.lib.gateway import GatewayProcess
from bench.lib.process_stats import descendants, process_titles
from bench.lib.report import Report
from elastic_daemon.cli.drill.daemon import DaemonHandle

RANKS = 2
STAGE_RANGE_S = (3.0, 8.0)
MIN_TIME_S = 90.0
"""For a start, the stages and the end."""


class Ending(StrEnum):
    DRAINED = "second daemon drained and stopped"
    STOPPED = "second daemon stopped"
    KILLED = "second daemon killed"
    FROZEN = "second daemon frozen"
    NO_RANKS = "second daemon lost all ranks"


@dataclass
class Rollouts:
    gateway: GatewayProcess
    upstreams_file: Path
    flags: Sequence[str]
    rng: random.Random
    counts: dict[str, int]
    report: Report

    async def run(self, deadline: float) -> None:
        while time.monotonic() + MIN_TIME_S < deadline:
            await run_with_daemon(self.report, "  a second daemon starts", RANKS, self._roll, self.flags)

    async def _roll(self, daemon: DaemonHandle) -> None:
        for weight in (0.2, 5.0):
            await self._list(f"{daemon.url} weight={weight}")
        ending, pids = self.rng.choice(tuple(Ending)), descendants(get_master_pid(daemon))
        log_progress(f"  {ending}")
        self.counts[ending] = self.counts.get(ending, 0) + 1
        if ending is Ending.DRAINED:
            await self._list(f"{daemon.url} weight=0")
        elif ending is Ending.NO_RANKS:
            await daemon.post("/automation", {"enabled": False}, MIN_TIME_S)
            _signal([pid for pid, title in process_titles(pids).items() if ": rank" in title], signal.SIGKILL)
        elif ending is Ending.STOPPED:
            _signal(pids[:1], signal.SIGTERM)
        else:
            _signal(pids, signal.SIGKILL if ending is Ending.KILLED else signal.SIGSTOP)
        await asyncio.sleep(STAGE_RANGE_S[1])
        await self._list("")
        if ending is Ending.FROZEN:
            _signal(pids, signal.SIGKILL)

    async def _list(self, line: str) -> None:
        self.upstreams_file.write_text(line)
        self.gateway.process.send_signal(signal.SIGHUP)
        await asyncio.sleep(self.rng.uniform(*STAGE_RANGE_S))


def _signal(pids: Sequence[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
