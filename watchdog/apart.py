"""GPUs that are kept apart: those who read all GPUs, or wait for their events, make no call for them.

One that is slow, or does not answer, has a child of its own, so that the others go on being read. One that is let go is
looked at now and then; in between nobody holds it, so that it can be reset.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from watchdog.child import Child


@dataclass
class Slot:
    """A place for one child, and when it may be started next."""

    child: Child | None = None
    due: float = 0.0
    pause: float = 0.0

    def put_off(self, now: float, pauses: tuple[float, float]) -> None:
        """`pauses`: the first, doubled each time, and the longest."""
        first, longest = pauses
        self.pause = min(longest, 2 * self.pause or first)
        self.due = now + self.pause


@dataclass
class Apart(Slot):
    """One GPU. All times are CLOCK_MONOTONIC seconds."""

    settles: float = 0.0
    """After so long without a slow reading it goes back to the others."""
    slow: float = 0.0
    """When a reading was last slow or late."""
    unanswered: float | None = None
    """Since when it has answered nobody."""
    noticed: float = 0.0
    others: float | None = None
    """When the driver has answered for another GPU, for the first time since that was noticed."""
    patience: float = 0.0
    """How long it may leave everybody without an answer."""
    wedged: bool = False
    stalled: bool = False
    """It answers nobody, and neither does any other."""
    let_go: bool = False

    def miss(self, since: float, now: float, patience: float) -> None:
        """A call for it that began then has not returned in time."""
        self.slow = now
        if self.unanswered is None:
            self.unanswered, self.noticed, self.others, self.patience = since, now, None, patience

    def answer(self) -> None:
        self.unanswered = self.others = None

    def hear(self, answers: dict[str, float], gpu: str) -> bool:
        """`answers`: when the driver last answered for which GPU. Whether this is the first for another one."""
        if self.unanswered is None or self.others is not None:
            return False
        self.others = min((at for other, at in answers.items() if other != gpu and at > self.noticed), default=None)
        return self.others is not None

    def is_wedged(self, asked: float | None, stuck: bool, now: float, second_call: float) -> bool:
        """Whether the driver serves others and not this GPU.

        `asked`: since when another process waits for an answer about it. Where the driver answers for no GPU, this one
        is not to blame; nor is it when the driver has just begun to answer again.
        """
        if self.unanswered is None or self.others is None or now - self.unanswered < self.patience:
            return False
        if stuck:
            return now - self.others >= second_call
        return asked is not None and now - max(asked, self.others) >= second_call

    def has_settled(self, now: float) -> bool:
        return self.unanswered is None and not self.let_go and now - self.slow >= self.settles
