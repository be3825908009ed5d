"""What all parts of the controller share: policy, time, phase, ranks, deadlines and the outbox. Pure.

The phases of the controller, and which follows which. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any, Final

from elastic_daemon.controller.deadlines import Deadlines
from elastic_daemon.controller.membership import SERVING_STATES, Membership, RankRecord
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import Action, Identity, RecordEvent
from elastic_daemon.controller.recovery_record import RecoveryPhase


class Phase(StrEnum):
    STARTING = "starting"  # until every target rank is on standby
    FENCING = "fencing"
    REGROUPING = "regrouping"
    RESUMING = "resuming"  # ranks step again, the front end places its requests
    SERVING = "serving"
    QUIESCING = "quiescing"  # still serving; ranks end their step, and the group changes then
    UNAVAILABLE = "unavailable"  # the ranks left, all parked, cannot hold every expert
    STOPPING = "stopping"  # running requests may finish
    ABORTING = "parting"  # requests that are left end with an error, and their clients are told
    EXITED = "exited"  # nothing is done or heard any more


STEPPING_PHASES = (Phase.RESUMING, Phase.SERVING, Phase.QUIESCING)
COMPUTING_PHASES = (*STEPPING_PHASES, Phase.STOPPING)  # for new requests, or for those that are left
TRANSITION_PHASES = (Phase.QUIESCING, Phase.FENCING, Phase.REGROUPING)
TERMINAL_PHASES = frozenset({Phase.ABORTING, Phase.EXITED})

PHASE_TIMERS = {
    Phase.FENCING: RecoveryPhase.FENCE,
    Phase.REGROUPING: RecoveryPhase.REGROUP,
    Phase.RESUMING: RecoveryPhase.RESUME,
}

NEXT_PHASES: Final[Mapping[Phase, frozenset[Phase]]] = {
    Phase.STARTING: frozenset({Phase.FENCING, Phase.REGROUPING, *TERMINAL_PHASES}),
    Phase.FENCING: frozenset({Phase.FENCING, Phase.REGROUPING, Phase.UNAVAILABLE, *TERMINAL_PHASES}),
    Phase.REGROUPING: frozenset({Phase.RESUMING, Phase.FENCING, *TERMINAL_PHASES}),
    Phase.RESUMING: frozenset({Phase.SERVING, Phase.FENCING, *TERMINAL_PHASES}),
    Phase.SERVING: frozenset({Phase.QUIESCING, Phase.FENCING, Phase.STOPPING, *TERMINAL_PHASES}),
    Phase.QUIESCING: frozenset({Phase.SERVING, Phase.FENCING, *TERMINAL_PHASES}),
    Phase.UNAVAILABLE: frozenset({Phase.FENCING, *TERMINAL_PHASES}),
    Phase.STOPPING: frozenset({Phase.STOPPING, Phase.FENCING, *TERMINAL_PHASES}),
    Phase.ABORTING: frozenset({Phase.EXITED}),
    Phase.EXITED: frozenset(),
}
"""What may follow each phase."""


def render_phase_diagram() -> str:
    """For the documents, in Mermaid. The ends are left out: any phase may lead there."""
    arrows = [
        f"    {phase} --> {one}"
        for phase, after in NEXT_PHASES.items()
        for one in Phase
        if one in after - TERMINAL_PHASES
    ]
    return "\n".join(["stateDiagram-v2", f"    [*] --> {Phase.STARTING}", *arrows, f"    {Phase.STOPPING} --> [*]"])


class ControllerState:
    def __init__(self, policy: Policy, now: float, publish: Callable[[], None]) -> None:
        """`publish`: tell the front end how things are. What it is told takes all parts."""
        self.policy = policy
        self.now = now
        self.ranks = Membership()
        self.deadlines = Deadlines()
        self.publish = publish
        self.status_reason = ""  # why it is unavailable, or ends
        self.admission_closed = (
            False  # to new requests, for good: a recovery for those that are left does not open it again
        )
        self._phase = Phase.STARTING
        self._actions: list[Action] = []

    def advance_clock(self, now: float) -> None:
        self.now = max(self.now, now)

    @property
    def phase(self) -> Phase:
        return self._phase

    def enter_phase(self, phase: Phase) -> None:
        """The one way into a phase."""
        assert phase in NEXT_PHASES[self._phase], f"{self._phase} -> {phase}"
        self._phase = phase

    @property
    def epoch(self) -> int:
        return self.ranks.epoch

    @property
    def serving_ranks(self) -> tuple[RankRecord, ...]:
        """The ranks that serve."""
        return self.ranks.in_states(*SERVING_STATES)

    def is_current(self, identity: Identity) -> bool:
        """Whether this incarnation is the one that counts."""
        return self.ranks.current(*identity) is not None

    def can_hold_experts(self, num_ranks: int) -> bool:
        """Whether so many ranks have a slot for every expert."""
        return num_ranks * self.policy.slots >= self.policy.experts

    def too_few_ranks_reason(self, leaving: int) -> str:
        """Why so many members cannot leave."""
        left = len(self.ranks.members) - leaving
        return f"{self.policy.min_ranks} ranks are needed to hold every expert, and {left} would be left"

    def record_event(self, name: str, **fields: Any) -> None:
        self.emit(RecordEvent(name, fields))

    def emit(self, action: Action) -> None:
        self._actions.append(action)

    def flush(self) -> tuple[Action, ...]:
        out, self._actions = tuple(self._actions), []
        return out
