"""Changes of the group that can wait: ranks on standby join, and members leave in order. Pure.

A *departure* takes members out of the group without a client noticing: their requests move to the others, then the
experts that only they hold, then all end their step, and the group closes up around them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity import CapacityManager
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import RankRecord, RankState
from elastic_daemon.controller.recovery import RecoveryCoordinator
from elastic_daemon.controller.respread import RespreadManager
from elastic_daemon.controller.state import ControllerState, Phase
from elastic_daemon.controller.verdicts import Decision, SuspectTracker, VerdictAction


class DepartureStep(StrEnum):
    """What an orderly departure is at. Values read well as 'phase' of an operation."""

    REQUESTS = "moving requests"
    EXPERTS = "moving experts"
    LEAVING = "regrouping"


@dataclass
class Departure:
    """Members that leave: first their requests move, then what experts only they hold, then the group closes up.

    `after`: their state then. `forced`: when its time is over they leave as they are. `verdict`: that wants it.
    """

    ranks: frozenset[p.Identity]
    cause: str
    final_state: RankState
    forced: bool
    verdict: p.TelemetryVerdict | None = None
    step: DepartureStep = DepartureStep.REQUESTS
    epoch: int = 0  # of this step
    requests_moved: bool = False  # the front end has no request on them in this epoch
    timed_out: bool = False

    def step_in(self, epoch: int) -> DepartureStep:
        """In another epoch requests have been placed anew: it begins again."""
        return self.step if epoch == self.epoch else DepartureStep.REQUESTS

    def sync_epoch(self, epoch: int) -> None:
        if epoch != self.epoch:
            self.epoch, self.step, self.requests_moved = epoch, DepartureStep.REQUESTS, False


class PlannedChanges:
    def __init__(
        self,
        core: ControllerState,
        suspects: SuspectTracker,
        capacity: CapacityManager,
        respread: RespreadManager,
        coordinator: RecoveryCoordinator,
    ) -> None:
        self._core = core
        self._suspects = suspects
        self._capacity = capacity
        self._respread = respread
        self._coordinator = coordinator
        self.departure: Departure | None = None  # the one under way

    # Ranks join.

    @property
    def _can_grow(self) -> bool:
        """Whether ranks on standby could be let in now: nothing else goes on, and it helps."""
        core = self._core
        standby = core.ranks.in_states(RankState.STANDBY)
        if core.phase is Phase.UNAVAILABLE:
            return core.can_hold_experts(len(core.ranks.members) + len(standby))
        if (
            not standby
            or core.phase is not Phase.SERVING
            or (self.departure is not None and not self.is_moving_requests)
        ):
            return False
        # Ranks that an operator added come together: one pause for all.
        return not any(map(self._capacity.is_pending, self._capacity.start_requested))

    def schedule_grow(self) -> None:
        core = self._core
        if self._can_grow and Deadline.JOIN not in core.deadlines:
            core.deadlines.arm(Deadline.JOIN, core.now + core.policy.join_delay_s)

    def grow(self) -> None:
        if self._can_grow and self._core.phase is Phase.UNAVAILABLE:
            self._coordinator.admit_standby_ranks()
        elif self._can_grow:
            self._coordinator.quiesce()

    # Members leave in order.

    def start_departure(self, rows: Iterable[RankRecord], departure: Departure, deadline: float | None) -> None:
        """Begin a departure. No other may be under way. `deadline`: None where an operation sees to it."""
        core = self._core
        for row in rows:
            core.ranks.transition(row.rank, RankState.DRAINING, core.now, departure.cause)
            core.record_event("rank_draining", rank=row.rank, incarnation=row.incarnation, reason=departure.cause)
        departure.sync_epoch(core.epoch)
        self.departure = departure
        if deadline is not None:
            core.deadlines.arm(Deadline.DEPARTURE, deadline)
        if core.phase is Phase.SERVING:
            core.publish()

    @property
    def is_moving_requests(self) -> bool:
        """Whether members that an operator sends away still have their requests, which may last for minutes."""
        core, departure = self._core, self.departure
        if departure is None or departure.forced or core.phase is not Phase.SERVING:
            return False
        return departure.step_in(core.epoch) is DepartureStep.REQUESTS

    @property
    def _departing(self) -> tuple[RankRecord, ...]:
        ranks = self.departure.ranks if self.departure is not None else frozenset()
        return tuple(row for row in self._core.ranks.in_states(RankState.DRAINING) if row.identity in ranks)

    def on_requests_moved(self, event: p.FrontendMoved) -> None:
        incarnations = {row.incarnation for row in self._departing}
        if self.departure is not None and event.epoch == self._core.epoch and incarnations <= set(event.draining):
            self.departure.sync_epoch(event.epoch)
            self.departure.requests_moved = True

    def on_departure_timeout(self) -> None:
        assert self.departure is not None
        self.departure.timed_out = True

    def advance(self) -> None:
        core, departure, rows = self._core, self.departure, self._departing
        if departure is None:
            return
        if not rows:  # left, or lost on the way
            return self._clear_departure()
        if core.phase not in (Phase.SERVING, Phase.UNAVAILABLE):
            return
        if not core.can_hold_experts(len(core.ranks.members) - len(rows)):
            return self.cancel_departure()
        departure.sync_epoch(core.epoch)
        if departure.step is DepartureStep.REQUESTS and departure.requests_moved:
            departure.step = DepartureStep.EXPERTS
            self._respread.evacuate([row.rank for row in rows])
        if departure.step is DepartureStep.EXPERTS and not self._respread.is_moving:
            departure.step = DepartureStep.LEAVING
        if departure.timed_out or (departure.step is DepartureStep.LEAVING and core.phase is Phase.UNAVAILABLE):
            self._complete_departure(departure, rows)
        elif departure.step is DepartureStep.LEAVING:
            self._coordinator.quiesce()

    def _complete_departure(self, departure: Departure, rows: tuple[RankRecord, ...]) -> None:
        """The group closes up around them."""
        core, group = self._core, self._coordinator
        self._clear_departure()
        group.fault_streak.reset()
        recovery = group.begin_recovery(departure.cause, departure.verdict.at if departure.verdict else None)
        recovery.add_lost((row.identity for row in rows), departure.cause)
        for row in rows:
            core.ranks.transition(row.rank, departure.final_state, core.now, departure.cause)
            core.record_event("rank_left", rank=row.rank, incarnation=row.incarnation, reason=departure.cause)
            core.emit(p.KillRank(row.rank, row.incarnation, departure.cause, doubtful=False))
            if departure.final_state is RankState.RETIRED:
                self._capacity.gpus.unassign(row.rank)
        group.fence_new_epoch()

    def cancel_departure(self) -> None:
        """The departure is off: they serve on."""
        core, departure, rows = self._core, self.departure, self._departing
        assert departure is not None
        for row in rows:
            core.ranks.transition(row.rank, RankState.ACTIVE, core.now)
            core.record_event("rank_stays", rank=row.rank, incarnation=row.incarnation)
        if departure.verdict is not None:
            why = core.too_few_ranks_reason(len(rows))
            self._suspects.record_verdict(departure.verdict, Decision(VerdictAction.REFUSE, why))
            self._suspects.record_refusal(departure.verdict, rows, why)
        self._clear_departure()
        self._respread.request_respread()  # some of what they held may have moved
        core.publish()

    def _clear_departure(self) -> None:
        self.departure = None
        self._core.deadlines.disarm(Deadline.DEPARTURE)

    # All members have ended their step.

    def on_quiesced(self, event: p.RankQuiesced) -> None:
        core, deadlines = self._core, self._core.deadlines
        if core.phase is not Phase.QUIESCING:
            return
        deadlines.disarm(Deadline.QUIESCE, event.rank)
        deadlines.shorten(Deadline.QUIESCE, core.now + core.policy.quiesce_timeout_s)
        if Deadline.QUIESCE not in deadlines:
            self._change_group()

    def on_quiesce_timeout(self, ranks: tuple[int, ...]) -> None:
        """The fence frees a rank that is stuck, at the price of a step."""
        core = self._core
        core.deadlines.clear(Deadline.QUIESCE)
        if core.phase is Phase.QUIESCING:
            core.record_event("quiesce_overdue", epoch=core.epoch, ranks=ranks)
            self._change_group()

    def _change_group(self) -> None:
        """What the members were asked to stop for, now that they have, or had the time to. It may be off meanwhile."""
        core, departure, rows = self._core, self.departure, self._departing
        core.enter_phase(Phase.SERVING)
        leaves = rows and not self.is_moving_requests and core.can_hold_experts(len(core.ranks.members) - len(rows))
        if departure is not None and leaves:
            self._complete_departure(departure, rows)
        elif self._can_grow:
            self._coordinator.admit_standby_ranks()
        else:
            self._coordinator.begin_recovery("the change that ranks stopped for is off")
            self._coordinator.fence_new_epoch()
