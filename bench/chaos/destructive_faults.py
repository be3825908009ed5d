"""The faults that `bench.chaos --destructive` adds, after which requests may fail. A gateway hides some of them."""

import asyncio
import contextlib
import os
import random
import signal
import time
from dataclasses import dataclass
from enum import StrEnum

from bench.lib.cli import log_progress
from bench.lib.process_stats import descendants, process_titles

INTERVAL_RANGE_S = (15.0, 25.0)
FOLLOW_UP_RANGE_S = (0.0, 2.0)
"""Each fault is followed by a second one during the recovery."""
HOLD_FLAGS = ("--hold-timeout", "2")
"""About the restart time of a rank, so that only some held requests time out."""


class DestructiveFault(StrEnum):
    ALL_RANKS = "all ranks killed"
    MOST_RANKS = "all ranks but one killed"
    FRONT_END = "front end killed"
    API_SERVER = "API server killed"
    SUPERVISOR = "supervisor killed"


SERVER_FAULTS = (DestructiveFault.FRONT_END, DestructiveFault.API_SERVER, DestructiveFault.SUPERVISOR)

PROCESS_TITLES = {
    DestructiveFault.ALL_RANKS: "rank",
    DestructiveFault.MOST_RANKS: "rank",
    DestructiveFault.FRONT_END: "front end",
    DestructiveFault.API_SERVER: "API server",
    DestructiveFault.SUPERVISOR: "supervisor",
}


@dataclass
class DestructiveFaultInjector:
    master_pid: int
    rng: random.Random
    counts: dict[str, int]
    faults: tuple[DestructiveFault, ...] = tuple(DestructiveFault)

    async def run(self, deadline: float) -> None:
        while time.monotonic() + INTERVAL_RANGE_S[1] < deadline:
            for pause_s in (INTERVAL_RANGE_S, FOLLOW_UP_RANGE_S):
                await asyncio.sleep(self.rng.uniform(*pause_s))
                self._inject(self.rng.choice(self.faults))

    def _inject(self, fault: DestructiveFault) -> None:
        prefix = f"elastic-daemon: {PROCESS_TITLES[fault]}"
        pids = [pid for pid, title in process_titles(descendants(self.master_pid)).items() if title.startswith(prefix)]
        self.rng.shuffle(pids)
        victims = {DestructiveFault.ALL_RANKS: pids, DestructiveFault.MOST_RANKS: pids[1:]}.get(fault, pids[:1])
        for pid in victims:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if victims:
            log_progress(f"  {fault}")
            self.counts[fault] = self.counts.get(fault, 0) + 1
