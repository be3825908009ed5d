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

from bench.command import say
from bench.footprint import descendants, title

PAUSE_S = (15.0, 25.0)
"""The daemon ends, as it should, where its front end dies more than five times in a minute."""
SECOND_S = (0.0, 2.0)
"""Each blow is followed by another one, while the daemon gets over the first."""
HOLD = ("--hold-timeout", "2")
"""About as long as ranks take to come back, so that some requests outlast it and others do not."""


class Blow(StrEnum):
    ALL_RANKS = "all ranks killed"
    MOST_RANKS = "all ranks but one killed"
    FRONT_END = "front end killed"
    API_SERVER = "API server killed"
    SUPERVISOR = "supervisor killed"


TITLES = {
    Blow.ALL_RANKS: "rank",
    Blow.MOST_RANKS: "rank",
    Blow.FRONT_END: "front end",
    Blow.API_SERVER: "API server",
    Blow.SUPERVISOR: "supervisor",
}


@dataclass
class Blows:
    """`root`: the first process of the daemon. `made`: how many of each kind."""

    root: int
    drawn: random.Random
    made: dict[str, int]

    async def go_on(self, until: float) -> None:
        while time.monotonic() + PAUSE_S[1] < until:
            for pause_s in (PAUSE_S, SECOND_S):
                await asyncio.sleep(self.drawn.uniform(*pause_s))
                self._deal(self.drawn.choice(list(Blow)))

    def _deal(self, blow: Blow) -> None:
        pids = self._titled(TITLES[blow])
        self.drawn.shuffle(pids)
        struck = {Blow.ALL_RANKS: pids, Blow.MOST_RANKS: pids[1:]}.get(blow, pids[:1])
        for pid in struck:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if struck:
            say(f"  {blow}")
            self.made[blow] = self.made.get(blow, 0) + 1

    def _titled(self, beginning: str) -> list[int]:
        found = []
        for pid in descendants(self.root):
            with contextlib.suppress(OSError):  # it ends just now
                if title(pid).startswith(f"elastic-daemon: {beginning}"):
                    found.append(pid)
        return found
