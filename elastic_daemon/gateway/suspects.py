"""Finds a request that kills every server that gets it, without giving up those that only shared its fate.

A request that has lost two servers in a row is a suspect. Suspects then go on trial, a few at a time, until they get
new output or have survived for a while. One that loses its server while it is alone on trial is given up.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import Final

SUSPECT_AFTER: Final = 2
MAX_LOSSES: Final = 8
"""For a request that kills its server only after its trial, or after some output."""
TRIAL_S: Final = 1.0
TRIAL_ROUNDS: Final = 4


@dataclass(eq=False)
class Record:
    """The servers that died or fell silent while they had one request."""

    losses: int = 0
    losses_in_a_row: int = 0  # without output or a passed trial in between
    is_alone: bool = False  # on trial, and no other request has been since it began

    @property
    def is_suspect(self) -> bool:
        return self.losses_in_a_row >= SUSPECT_AFTER


class Trials:
    """The trials of one worker."""

    def __init__(self) -> None:
        self._running: dict[Record, asyncio.TimerHandle | None] = {}
        self._waiting: deque[tuple[Record, asyncio.Future[None]]] = deque()

    async def wait_for_turn(self, record: Record) -> None:
        """Call `release` afterwards, even if this is cancelled."""
        self._waiting.append((record, turn := asyncio.get_running_loop().create_future()))
        self._admit()
        await turn

    def on_accepted(self, record: Record) -> None:
        """Start the clock, because a server has the request."""
        if record in self._running:
            self._running[record] = asyncio.get_running_loop().call_later(TRIAL_S, self.clear_suspicion, record)

    def clear_suspicion(self, record: Record) -> None:
        record.losses_in_a_row = 0
        self.release(record)

    def on_loss(self, record: Record) -> bool:
        """Return True if the request must be given up."""
        record.losses += 1
        record.losses_in_a_row += 1
        is_cause = record.is_alone or record.losses >= MAX_LOSSES
        self.release(record)
        return is_cause

    def release(self, record: Record) -> None:
        record.is_alone = False
        if record in self._running:
            if (timer := self._running.pop(record)) is not None:
                timer.cancel()
            asyncio.get_running_loop().call_soon(self._admit)  # first let the others see the same loss

    def _admit(self) -> None:
        limit = max(1, (len(self._running) + len(self._waiting)) // TRIAL_ROUNDS)
        while self._waiting and len(self._running) < limit:
            record, turn = self._waiting.popleft()
            if not turn.done():
                turn.set_result(None)
                self._running[record] = None
                for one in self._running:
                    one.is_alone = len(self._running) == 1
