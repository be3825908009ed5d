"""Finds a request that kills every server that gets it, without giving up those that only shared its fate.

A request that has lost two servers in a row is a suspect. Suspects then go on trial, a few at a time, until they get
new output or have survived for a while. One that loses its server while it is alone on trial is given up.
"""

import math
from typing import Final

from elastic_daemon.gateway.decisions.protocol import Request

SUSPECT_AFTER: Final = 2
MAX_LOSSES: Final = 8
"""For a request that kills its server only after its trial, or after some output."""
TRIAL_S: Final = 1.0
TRIAL_ROUNDS: Final = 4


class Trials:
    def __init__(self) -> None:
        self._suspects: set[Request] = set()
        self._running: dict[Request, float] = {}  # with the time at which each has passed
        self._alone: Request | None = None  # no other has been on trial since its trial began

    def may_start(self, request: Request) -> bool:
        return request not in self._suspects or len(self._running) < max(1, len(self._suspects) // TRIAL_ROUNDS)

    def on_opened(self, request: Request) -> None:
        if request in self._suspects:
            self._alone = None if self._running else request
            self._running[request] = math.inf

    def on_accepted(self, request: Request, now: float) -> None:
        if request in self._running:
            self._running[request] = now + TRIAL_S

    def on_closed(self, request: Request) -> None:
        self._running.pop(request, None)
        self._alone = None if self._alone is request else self._alone

    def on_loss(self, request: Request) -> bool:
        """Return True if the request must be given up."""
        request.losses += 1
        request.losses_in_a_row += 1
        if request.losses_in_a_row >= SUSPECT_AFTER:
            self._suspects.add(request)
        return self._alone is request or request.losses >= MAX_LOSSES

    def clear_suspicion(self, request: Request) -> bool:
        """Return True if that may give another suspect its turn."""
        request.losses_in_a_row = 0
        if request not in self._suspects:
            return False
        self._suspects.remove(request)
        self.on_closed(request)
        return True

    def find_passed(self, now: float) -> list[Request]:
        """A silent server may be the suspect's doing, so only what it has sent since then counts."""
        return [
            request
            for request, passed_at in self._running.items()
            if request.attempt is not None and passed_at <= min(now, request.attempt.heard_at)
        ]
