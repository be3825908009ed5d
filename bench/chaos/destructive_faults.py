"""What `bench.chaos --blows` does beside its faults: more than clients can be spared, at any moment."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import time
from dataclasses import dataclass
from enum import StrEnum

from bench.lib.cli import log_progress
from bench.lib.process_stats import descendants, process_title

INTERVAL_RANGE_S = (15.0, 25.0)
"""The daemon ends, as it should, where its front end dies more than five times in a minute."""
FOLLOW_UP_RANGE_S = (0.0, 2.0)
"""Each blow is followed by another one, while the daemon gets over the first."""
HOLD_FLAGS = ("--hold-timeout", "2")
"""About as long as ranks take to come back, so that some requests outlast it and others do not."""


class DestructiveFault(StrEnum):
    ALL_RANKS = "all ranks killed"
    MOST_RANKS = "all ranks but one killed"
    FRONT_END = "front end killed"
    API_SERVER = "API server killed"
    SUPERVISOR = "supervisor killed"


PROCESS_TITLES = {
    DestructiveFault.ALL_RANKS: "rank",
    DestructiveFault.MOST_RANKS: "rank",
    DestructiveFault.FRONT_END: "front end",
    DestructiveFault.API_SERVER: "API server",
    DestructiveFault.SUPERVISOR: "supervisor",
}


@dataclass
class DestructiveFaultInjector:
    """`root`: the first process of the daemon. `made`: how many of each kind."""

    master_pid: int
    rng: random.Random
    counts: dict[str, int]

    async def run(self, deadline: float) -> None:
        while time.monotonic() + INTERVAL_RANGE_S[1] < deadline:
            for pause_s in (INTERVAL_RANGE_S, FOLLOW_UP_RANGE_S):
                await asyncio.sleep(self.rng.uniform(*pause_s))
                self._inject(self.rng.choice(list(DestructiveFault)))

    def _inject(self, fault: DestructiveFault) -> None:
        pids = self._find_pids(PROCESS_TITLES[fault])
        self.rng.shuffle(pids)
        struck = {DestructiveFault.ALL_RANKS: pids, DestructiveFault.MOST_RANKS: pids[1:]}.get(fault, pids[:1])
        for pid in struck:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if struck:
            log_progress(f"  {fault}")
            self.counts[fault] = self.counts.get(fault, 0) + 1

    def _find_pids(self, title_prefix: str) -> list[int]:
        found = []
        for pid in descendants(self.master_pid):
            with contextlib.suppress(OSError):  # it ends just now
                if process_title(pid).startswith(f"elastic-daemon: {title_prefix}"):
                    found.append(pid)
        return found
