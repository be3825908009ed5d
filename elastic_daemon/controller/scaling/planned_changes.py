"""Planned group changes: standby ranks join, and members leave gracefully.

A *departure* removes members without disturbing any request. First their requests move to other ranks, after their
KV blocks if those must change nodes, then the experts that only they hold. An integrity check then vouches for what
they have computed. Finally the group quiesces, and regroups without them.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import Decision, SuspectTracker, VerdictAction
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.experts.respread import RespreadManager
from elastic_daemon.controller.membership import RankRecord, RankState
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.state import SETTLED_PHASES, ControllerState, Phase

CHECK_TIMEOUT_S = 15.0
"""Ranks then leave unchecked, which costs the cached blocks since their last clean check."""


class DepartureStep(StrEnum):
    """The steps of a departure. The values are reported as an operation's `phase`."""

    REQUESTS = "moving requests"
    EXPERTS = "moving experts"
    CHECK = "checking integrity"
    LEAVING = "regrouping"


@dataclass
class Departure:
    """The running departure. Ranks that must leave in the meantime are added to it, and all leave in one regroup."""

    ranks: dict[p.Identity, RankState] = field(default_factory=dict)  # with the state in which each one ends
    verdict: p.TelemetryVerdict | None = None  # the verdict that caused it
    deadline: float | None = None  # when the ranks leave regardless; None if an operation's timeout applies
    step: DepartureStep = DepartureStep.REQUESTS
    epoch: int = 0  # the epoch that `step` and `requests_moved` refer to
    requests_moved: bool = False
    timed_out: bool = False

    @property
    def forced(self) -> bool:
        return self.deadline is not None

    def step_in(self, epoch: int) -> DepartureStep:
        """Return the current step. A new epoch reassigns requests, so the departure starts over."""
        return self.step if epoch == self.epoch else DepartureStep.REQUESTS

    def sync_epoch(self, epoch: int) -> None:
        if epoch != self.epoch:
            self.start_over(epoch)

    def start_over(self, epoch: int) -> None:
        self.epoch, self.step, self.requests_moved = epoch, DepartureStep.REQUESTS, False


@dataclass
class PlannedChanges:
    """Runs joins and departures while no recovery is running."""

    _core: ControllerState
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _respread: RespreadManager
    _coordinator: RecoveryCoordinator
    departure: Departure | None = None  # at most one runs at a time

    @property
    def is_stable(self) -> bool:
        """True if the group is serving, and no rank is leaving."""
        return self._core.phase is Phase.SERVING and self.departure is None

    # Joins

    @property
    def _can_grow(self) -> bool:
        """True if the standby ranks can join now, and the group could then serve."""
        core = self._core
        standby = core.ranks.in_states(RankState.STANDBY)
        if core.phase is Phase.UNAVAILABLE:
            return core.policy.can_hold_experts(len(core.ranks.members) + len(standby))
        is_departing = self.departure is not None and not self.is_moving_requests
        if not standby or core.phase is not Phase.SERVING or is_departing:
            return False
        # Ranks that an operator added join together, in a single pause.
        return not any(map(self._capacity.is_pending, self._capacity.start_requested))

    def schedule_grow(self) -> None:
        core = self._core
        if self._can_grow and Deadline.JOIN not in core.deadlines:
            core.arm(Deadline.JOIN, core.policy.join_delay_s)

    def grow(self) -> None:
        if self._can_grow and self._core.phase is Phase.UNAVAILABLE:
            self._coordinator.admit_standby_ranks()
        elif self._can_grow:
            self._quiesce()

    # Departures

    def start_departure(
        self,
        records: Iterable[RankRecord],
        cause: str,
        final_state: RankState,
        deadline: float | None = None,
        verdict: p.TelemetryVerdict | None = None,
    ) -> None:
        """Start a departure, or add ranks to the running one. The earliest `deadline` applies to all."""
        core = self._core
        departure = self.departure = self.departure or Departure(verdict=verdict, epoch=core.epoch)
        added = [record for record in records if record.state is not RankState.DRAINING]
        for record in added:
            departure.ranks[record.identity] = final_state
            core.ranks.transition(record.rank, RankState.DRAINING, core.now, cause)
            core.record_event("rank_draining", rank=record.rank, incarnation=record.incarnation, reason=cause)
        if added:
            departure.start_over(core.epoch)
        is_sooner = deadline is not None and (departure.deadline is None or deadline < departure.deadline)
        if deadline is not None and is_sooner:
            departure.deadline = deadline
            core.deadlines.arm(Deadline.DEPARTURE, deadline)
        if (added or is_sooner) and core.phase is Phase.SERVING:
            core.publish()

    @property
    def is_moving_requests(self) -> bool:
        """True while an operator's departure is moving requests, which can take minutes."""
        core, departure = self._core, self.departure
        if departure is None or departure.forced or core.phase is not Phase.SERVING:
            return False
        return departure.step_in(core.epoch) is DepartureStep.REQUESTS

    @property
    def _departing(self) -> tuple[RankRecord, ...]:
        ranks = self.departure.ranks if self.departure is not None else {}
        return tuple(record for record in self._core.ranks.in_states(RankState.DRAINING) if record.identity in ranks)

    def on_requests_moved(self, event: p.FrontendMoved) -> None:
        incarnations = {record.incarnation for record in self._departing}
        if self.departure is not None and event.epoch == self._core.epoch and incarnations <= set(event.draining):
            self.departure.sync_epoch(event.epoch)
            self.departure.requests_moved = True

    @property
    def awaits_check(self) -> bool:
        return self.departure is not None and self.departure.step_in(self._core.epoch) is DepartureStep.CHECK

    def on_check_ended(self) -> None:
        """Let the ranks leave, after a clean check or its timeout."""
        if self.departure is not None and self.awaits_check:
            self.departure.step = DepartureStep.LEAVING
            self._core.deadlines.disarm(Deadline.DEPARTURE_CHECK)

    def on_departure_timeout(self) -> None:
        assert self.departure is not None
        self.departure.timed_out = True

    def advance(self) -> None:
        core, departure, records = self._core, self.departure, self._departing
        if departure is None:
            return
        if not records:  # they have left, or were lost
            return self._clear_departure()
        if core.phase not in SETTLED_PHASES:
            return
        if not core.can_spare(len(records)):
            return self.cancel_departure()
        departure.sync_epoch(core.epoch)
        if departure.step is DepartureStep.REQUESTS and departure.requests_moved:
            departure.step = DepartureStep.EXPERTS
            self._respread.evacuate([record.rank for record in records])
        if departure.step is DepartureStep.EXPERTS and not self._respread.is_moving:
            can_check = core.policy.integrity_checks and core.phase is Phase.SERVING
            departure.step = DepartureStep.CHECK if can_check else DepartureStep.LEAVING
            if can_check:
                core.arm(Deadline.DEPARTURE_CHECK, CHECK_TIMEOUT_S)
        if departure.timed_out or (departure.step is DepartureStep.LEAVING and core.phase is Phase.UNAVAILABLE):
            self._complete_departure(departure, records)
        elif departure.step is DepartureStep.LEAVING:
            self._quiesce()

    def _complete_departure(self, departure: Departure, records: tuple[RankRecord, ...]) -> None:
        """Kill the departing ranks, and regroup without them."""
        core, coordinator = self._core, self._coordinator
        self._clear_departure()
        coordinator.fault_streak.reset()
        cause = "; ".join(dict.fromkeys(str(record.reason) for record in records))
        recovery = coordinator.begin_recovery(cause, departure.verdict.at if departure.verdict else None)
        recovery.add_lost((record.identity for record in records), cause)
        for record in records:
            final_state, reason = departure.ranks[record.identity], str(record.reason)
            core.doubt_steps_of(record.identity)
            core.ranks.transition(record.rank, final_state, core.now, reason)
            core.record_event("rank_left", rank=record.rank, incarnation=record.incarnation, reason=reason)
            core.emit(p.KillRank(record.rank, record.incarnation, reason, dump_stacks=False))
            if final_state is RankState.RETIRED:
                recovery.retired += 1
                self._capacity.gpus.unassign(record.rank)
        coordinator.fence_new_epoch()

    def cancel_departure(self) -> None:
        """Return the departing ranks to service."""
        core, departure, records = self._core, self.departure, self._departing
        assert departure is not None
        self._return_to_service(records)
        if departure.verdict is not None:
            reason = core.too_few_ranks_reason(len(records))
            self._suspects.record_verdict(departure.verdict, Decision(VerdictAction.REFUSE, reason))
            self._suspects.record_refusal(departure.verdict, records, reason)
        self._clear_departure()
        self._respread.request_respread()  # some of their experts may have moved already
        core.publish()

    def withdraw(self, ranks: Collection[int]) -> None:
        """Return some of the departing ranks to service. The others still leave."""
        departure, records = self.departure, [record for record in self._departing if record.rank in ranks]
        if departure is None or not records:
            return
        if len(records) == len(self._departing):
            return self.cancel_departure()
        self._return_to_service(records)
        departure.start_over(self._core.epoch)
        self._core.publish()

    def _return_to_service(self, records: Iterable[RankRecord]) -> None:
        core = self._core
        for record in records:
            core.ranks.transition(record.rank, RankState.ACTIVE, core.now)
            core.record_event("rank_stays", rank=record.rank, incarnation=record.incarnation)

    def _clear_departure(self) -> None:
        self.departure = None
        self._core.deadlines.clear(Deadline.DEPARTURE, Deadline.DEPARTURE_CHECK)

    # Quiesce

    def _quiesce(self) -> None:
        """Stop all members after the same step, so that a planned change aborts no work."""
        core = self._core
        core.enter_phase(Phase.QUIESCING)
        for record in core.ranks.members:
            core.arm(Deadline.QUIESCE, core.policy.quiesce_start_timeout_s, record.rank)
            core.emit(p.Quiesce(record.rank, core.epoch))

    def on_quiesced(self, event: p.RankQuiesced) -> None:
        core, deadlines = self._core, self._core.deadlines
        if core.phase is not Phase.QUIESCING:
            return
        deadlines.disarm(Deadline.QUIESCE, event.rank)
        deadlines.shorten(Deadline.QUIESCE, core.now + core.policy.quiesce_timeout_s)
        if Deadline.QUIESCE not in deadlines:
            self._change_group()

    def on_quiesce_timeout(self, ranks: tuple[int, ...]) -> None:
        """Change the group anyway. The fence frees a stuck rank, at the cost of one step."""
        core = self._core
        core.deadlines.clear(Deadline.QUIESCE)
        if core.phase is Phase.QUIESCING:
            core.record_event("quiesce_overdue", epoch=core.epoch, ranks=ranks)
            self._change_group()

    def _change_group(self) -> None:
        """Apply the change that the group quiesced for, or regroup unchanged if it no longer applies."""
        core, departure, records = self._core, self.departure, self._departing
        core.enter_phase(Phase.SERVING)
        can_leave = records and not self.is_moving_requests and core.can_spare(len(records))
        if departure is not None and can_leave:
            self._complete_departure(departure, records)
        elif self._can_grow:
            self._coordinator.admit_standby_ranks()
        else:
            self._coordinator.begin_recovery("the planned group change was canceled")
            self._coordinator.fence_new_epoch()
