"""The controller's phases, and the state that all its components share."""

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any, Final

from elastic_daemon.controller.deadlines import NO_RANK, Deadline, Deadlines
from elastic_daemon.controller.experts.weights import ServedWeights
from elastic_daemon.controller.integrity.doubted_steps import StepRecord
from elastic_daemon.controller.membership import SERVING_STATES, Membership, RankRecord
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import Action, Identity, RecordEvent
from elastic_daemon.controller.recovery.costs import CostAccount
from elastic_daemon.controller.recovery.record import RecoveryPhase


class Phase(StrEnum):
    STARTING = "starting"  # waiting for the ranks of the first group
    FENCING = "fencing"
    REGROUPING = "regrouping"
    RESUMING = "resuming"  # ranks step again, while the front end places its requests
    SERVING = "serving"
    QUIESCING = "quiescing"  # ranks finish their step before a planned group change
    UNAVAILABLE = "unavailable"  # the remaining ranks are parked, because they cannot hold every expert
    STOPPING = "stopping"  # running requests may finish
    ABORTING = "parting"  # unfinished requests get an error
    EXITED = "exited"  # all events are ignored


STEPPING_PHASES = (Phase.RESUMING, Phase.SERVING, Phase.QUIESCING)
COMPUTING_PHASES = (*STEPPING_PHASES, Phase.STOPPING)
TRANSITION_PHASES = (Phase.QUIESCING, Phase.FENCING, Phase.REGROUPING)
SETTLED_PHASES = (Phase.SERVING, Phase.UNAVAILABLE)  # no group change is running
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


class ControllerState:
    """The state shared by all components, which call it `core`, and the actions that they have emitted."""

    def __init__(self, policy: Policy, now: float, publish: Callable[[], None]) -> None:
        self.policy = policy
        self.now = now
        self.phase = Phase.STARTING  # changed only by `enter_phase`
        self.ranks = Membership()
        self.deadlines = Deadlines()
        self.publish = publish  # sends the membership to the front end; a callback, since it reads all components
        self.status_reason = ""  # why the daemon is unavailable or stopping
        self.admission_closed = False  # new requests are rejected; a recovery during the shutdown does not reopen it
        self.cache_generation = 0  # increases with each corruption, which invalidates all cached KV blocks
        self.distrusted_since = 0.0  # the time from which the latest corruption may have changed tokens
        self.steps = StepRecord()
        self.costs = CostAccount()
        self.weights = ServedWeights()
        self._actions: list[Action] = []

    def advance_clock(self, now: float) -> None:
        self.now = max(self.now, now)

    def enter_phase(self, phase: Phase) -> None:
        assert phase in NEXT_PHASES[self.phase], f"{self.phase} -> {phase}"
        self.phase = phase

    @property
    def epoch(self) -> int:
        return self.ranks.epoch

    @property
    def serving_ranks(self) -> tuple[RankRecord, ...]:
        return self.ranks.in_states(*SERVING_STATES)

    def is_current(self, identity: Identity) -> bool:
        return self.ranks.current(*identity) is not None

    @property
    def has_enough_members(self) -> bool:
        return self.can_spare(0)

    def charge_absent(self, rank: int, seconds: float, reason: str) -> None:
        """Charge a rank that leaves the group anyway. If that takes it over its limit, it returns only later."""
        self.costs.charge(rank, seconds, reason)
        if self.costs.is_over_limit(rank, self.policy):
            self.costs.back_off(rank, self.now, self.policy)

    def can_spare(self, num_members: int) -> bool:
        """Return True if the group could still hold every expert without this many members."""
        return self.policy.can_hold_experts(len(self.ranks.members) - num_members)

    def too_few_ranks_reason(self, num_leaving: int) -> str:
        return self.policy.too_few_ranks_reason(len(self.ranks.members) - num_leaving)

    def doubt_steps_of(self, member: Identity) -> None:
        """Keep from new requests what was computed since the last clean check of a member that goes in this epoch."""
        self.steps.on_gone(member, self.epoch)
        if not self.policy.integrity_checks:  # the operator trusts the ranks
            self.steps.doubted = ()

    def arm(self, kind: Deadline, delay_s: float, rank: int = NO_RANK) -> None:
        """Set a deadline `delay_s` from now."""
        self.deadlines.arm(kind, self.now + delay_s, rank)

    def record_event(self, name: str, **fields: Any) -> None:
        self.emit(RecordEvent(name, fields))

    def emit(self, action: Action) -> None:
        self._actions.append(action)

    def flush(self) -> tuple[Action, ...]:
        actions, self._actions = tuple(self._actions), []
        return actions
