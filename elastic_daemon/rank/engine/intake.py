"""Limits how many context tokens a rank takes in between two steps.

Each token of a new request is hashed under the GIL, even if it needs no prefill. When a gateway resumes the long
contexts of another daemon, many arrive at once, and would stall the running requests of every rank for as long.
Requests that move within the daemon bring their hashes, and do not count.
"""

import threading
from typing import Final

TOKENS_PER_STEP: Final = 192 * 1024
"""About 30 ms of CPU time."""

MAX_WAIT_S: Final = 0.1
"""Aborts queue behind a waiting request, and the rank may be in a long step, or parked."""


class IntakePacer:
    def __init__(self, tokens_per_step: int = TOKENS_PER_STEP, max_wait_s: float = MAX_WAIT_S) -> None:
        self._tokens_per_step, self._max_wait_s = tokens_per_step, max_wait_s
        self._tokens = 0
        self._step_ended = threading.Event()

    def admit(self, tokens: int) -> None:
        """In the input thread, wait for the end of a step if the tokens since the last one exceed the budget."""
        if self._step_ended.is_set() or self._tokens >= self._tokens_per_step:
            self._step_ended.wait(self._max_wait_s)
            self._step_ended.clear()
            self._tokens = 0
        self._tokens += tokens

    def on_step_end(self) -> None:
        if not self._step_ended.is_set():  # setting takes a lock
            self._step_ended.set()
