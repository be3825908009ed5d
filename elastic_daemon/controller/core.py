"""What all parts of the controller share: policy, time, phase, ranks, deadlines and the outbox. Pure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from elastic_daemon.controller.deadlines import Deadlines
from elastic_daemon.controller.membership import IN_GROUP, Membership, Rank
from elastic_daemon.controller.phases import NEXT, Phase
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import Action, Identity, RecordEvent


class Core:
    def __init__(self, policy: Policy, now: float, publish: Callable[[], None]) -> None:
        """`publish`: tell the front end how things are. What it is told takes all parts."""
        self.policy = policy
        self.now = now
        self.ranks = Membership()
        self.deadlines = Deadlines()
        self.publish = publish
        self.trouble = ""  # why it is unavailable, or ends
        self.closed = False  # to new requests, for good: a recovery for those that are left does not open it again
        self._phase = Phase.STARTING
        self._out: list[Action] = []

    def advance(self, now: float) -> None:
        self.now = max(self.now, now)

    @property
    def phase(self) -> Phase:
        return self._phase

    def enter(self, phase: Phase) -> None:
        """The one way into a phase."""
        assert phase in NEXT[self._phase], f"{self._phase} -> {phase}"
        self._phase = phase

    @property
    def epoch(self) -> int:
        return self.ranks.epoch

    @property
    def group(self) -> tuple[Rank, ...]:
        """The ranks that serve."""
        return self.ranks.where(*IN_GROUP)

    def is_current(self, identity: Identity) -> bool:
        """Whether this incarnation is the one that counts."""
        return self.ranks.current(*identity) is not None

    def holds_all(self, ranks: int) -> bool:
        """Whether so many ranks have a slot for every expert."""
        return ranks * self.policy.slots >= self.policy.experts

    def too_few(self, leaving: int) -> str:
        """Why so many members cannot leave."""
        left = len(self.ranks.members) - leaving
        return f"{self.policy.min_ranks} ranks are needed to hold every expert, and {left} would be left"

    def record(self, name: str, **fields: Any) -> None:
        self.emit(RecordEvent(name, fields))

    def emit(self, action: Action) -> None:
        self._out.append(action)

    def flush(self) -> tuple[Action, ...]:
        out, self._out = tuple(self._out), []
        return out
