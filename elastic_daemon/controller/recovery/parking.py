"""Parks the ranks that half work, and lets them return.

A parked rank is outside the group, but keeps its process and weights. It is parked because its node's links are
broken, or because of its account (`costs.py`). It returns when its backoff has ended and its links work, which nodes
find out while the others serve.
"""

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.membership import MEMBER_STATES, RankRecord, RankState
from elastic_daemon.controller.nodes.timeouts import ESSENTIAL_NODE_TIMEOUT_S
from elastic_daemon.controller.recovery.link_graph import choose_removal
from elastic_daemon.controller.recovery.record import Fault
from elastic_daemon.controller.recovery.sequence import RecoveryCoordinator
from elastic_daemon.controller.state import STEPPING_PHASES, ControllerState, Phase

STALL_S: Final = 0.4
"""Links are probed whenever the group has finished no step for this long. That disturbs no step."""
PROBE_TIMEOUT_S: Final = 1.5
PROBE_INTERVAL_S: Final = 0.25
"""Between the probes of a parked node, or of one that loses packets."""
ROUTINE_PROBE_INTERVAL_S: Final = 10.0
"""An idle group has no stalls, and those of a lossy link are short. A loss of packets counts for as long."""
OUTAGE_COST_S: Final = 2.0
"""What clients wait for each loss of a node or its links."""
MOVE_AFTER_S: Final = 10.0
"""A rank whose links stay broken then restarts on a spare node, if there is one."""

PACE_WINDOW_S: Final = 5.0
TRIAL_S: Final = 8.0
MIN_GAIN: Final = 1.1
"""Requests must get their tokens this much faster, `TRIAL_S` after a slow rank was parked."""
SKEW_PATIENCE_S: Final = 600.0
"""Otherwise the load is skewed, and the next rank would be as slow."""

Links = set[tuple[str, str]]


@dataclass
class _Probe:
    serial: int
    nodes: frozenset[str]
    answers: dict[str, p.LinksProbed]


@dataclass
class Parking:
    _core: ControllerState
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _coordinator: RecoveryCoordinator

    def __post_init__(self) -> None:
        self._probe: _Probe | None = None
        self._serial, self._probed_at = 0, self._core.now
        self._lossy: dict[tuple[str, str], float] = {}  # when each link last lost packets
        self._losing: set[int] = set()  # the ranks to which the previous probe attributed that
        self._doubted_nodes: set[str] = set()  # whose links must pass a probe before a rank joins from them
        self.broken_since: float | None = None
        """Set while links between members are broken, and the group cannot serve without either end."""
        self._credited_at, self._credited = self._core.now, set[int]()
        self._progress: deque[tuple[float, p.GroupProgress]] = deque()
        self._progress_epoch = 0
        self._trial: tuple[Sequence[int], float, float] | None = (
            None  # the ranks, when they were parked, and the pace before
        )
        self._skewed_until = -math.inf
        self._guess: tuple[int, float] | None = None  # the last rank that was parked without evidence, and when
        self._wrong_guesses = 0

    def _node(self, record: RankRecord) -> str:
        return self._capacity.gpus.rank_node(record.rank)

    # Evidence

    def on_progress(self, event: p.GroupProgress) -> None:
        core, history = self._core, self._progress
        elapsed_s = core.now - history[-1][0] if history else 0.0
        if self._progress_epoch != core.epoch:
            history.clear()
        history.append((core.now, event))
        self._progress_epoch = core.epoch
        while history[0][0] < core.now - PACE_WINDOW_S:
            history.popleft()
        is_due = event.stalled_s >= STALL_S or self._losing or core.now >= self._probed_at + ROUTINE_PROBE_INTERVAL_S
        if is_due and core.phase not in (Phase.STARTING, Phase.UNAVAILABLE):
            self.probe_links()
        if core.phase is Phase.SERVING:
            self._end_trial()
        if core.phase is Phase.SERVING and event.in_flight:
            self._charge_slow_ranks(min(elapsed_s, PACE_WINDOW_S))

    def _charge_slow_ranks(self, elapsed_s: float) -> None:
        core = self._core
        for rank, verdict in self._suspects.find_slow_ranks(need_signal=not core.policy.drain_slow_ranks):
            self._charge_on_trial([rank], verdict.lost_share * elapsed_s, verdict.reason)

    def _charge_on_trial(self, ranks: Sequence[int], seconds: float, reason: str) -> None:
        """Charge ranks that seem to slow the group down. Whether they did shows once they are parked."""
        core = self._core
        if core.now >= self._skewed_until and self._trial is None and core.phase is Phase.SERVING:
            for rank in ranks:
                core.costs.charge(rank, seconds, reason)
            if self.remove_if_costly(ranks):
                self._trial = ranks, core.now, self._measure_pace()

    def _measure_pace(self) -> float:
        """Return the tokens that a request gets in each report's interval. Unlike throughput, it ignores the demand."""
        reports = [event for _, event in self._progress]
        requests = sum(event.in_flight for event in reports[1:])
        return (reports[-1].tokens - reports[0].tokens) / requests if requests else 0.0

    def _end_trial(self) -> None:
        core = self._core
        if self._trial is not None and core.now >= self._trial[1] + TRIAL_S:
            (ranks, _, before), self._trial = self._trial, None
            if 0 < self._measure_pace() < MIN_GAIN * before:
                for rank in ranks:
                    self._acquit(rank)
                self._skewed_until = core.now + SKEW_PATIENCE_S

    def _acquit(self, rank: int) -> None:
        if self._core.ranks.get_state(rank) is RankState.PARKED:
            self._core.record_event("parking_did_not_help", rank=rank)
            self._core.costs.forget(rank)

    def charge_fault(self, fault: Fault, seconds: float, is_stuck: bool) -> int | None:
        """Return the rank that pays. If faults name none and no token gets through, members are tried in turn."""
        core, rank = self._core, fault.rank
        if self._guess is not None and not fault.is_proven and core.now < self._guess[1] + TRIAL_S:
            self._acquit(self._guess[0])
            self._guess, self._wrong_guesses = None, self._wrong_guesses + 1
        if rank is None and is_stuck:
            rank = core.ranks.members[-1 - self._wrong_guesses % len(core.ranks.members)].rank
        if rank is not None:
            core.costs.charge(rank, seconds, fault.reason)
        return rank

    def remove_for_fault(self, rank: int, fault: Fault) -> bool:
        if (is_removed := self.remove_if_costly([rank], may_restart=True)) and not fault.is_proven:
            self._guess = rank, self._core.now
        return is_removed

    def remove_if_costly(self, ranks: Sequence[int], *, may_restart: bool = False) -> bool:
        """Remove the members that are over their limit. With `may_restart`, those that have been before are killed."""
        core = self._core
        members = (rank for rank in ranks if core.ranks.get_state(rank) in MEMBER_STATES)
        reasons = {rank: core.costs.describe(rank) for rank in members if core.costs.is_over_limit(rank, core.policy)}
        if not reasons or not core.can_spare(len(reasons)) or not self._capacity.automation_enabled:
            return False
        is_repeat = min(core.costs.back_off(rank, core.now, core.policy) for rank in reasons) > 1
        if is_repeat and may_restart and self._capacity.may_restore:
            self._coordinator.exclude_ranks(reasons, kill=True, dump_stacks=False)
        else:
            self._coordinator.park_ranks(reasons)
        return True

    def charge_outage(self, ranks: Iterable[int], reason: str) -> None:
        for rank in ranks:
            self._core.charge_absent(rank, OUTAGE_COST_S, reason)

    # Probes

    def probe_links(self) -> bool:
        """Have the nodes of members and of parked ranks probe each other. Return False if there is only one."""
        core = self._core
        nodes = frozenset(map(self._node, core.ranks.in_states(*MEMBER_STATES, RankState.PARKED)))
        self._probed_at = core.now
        if self._probe is None and len(nodes) > 1:
            self._serial += 1
            self._probe = _Probe(self._serial, nodes, {})
            core.arm(Deadline.PROBE, PROBE_TIMEOUT_S)
            core.emit(p.ProbeLinks(self._serial, tuple(sorted(nodes))))
        return self._probe is not None

    def restart_probe(self) -> None:
        """Discard the running probe, which tests an address that is no longer in use."""
        if self._probe is not None:
            self._probe = None
            self._core.deadlines.disarm(Deadline.PROBE)
            self.probe_links()

    def on_probed(self, event: p.LinksProbed) -> None:
        if self._probe is not None and event.serial == self._probe.serial:
            self._probe.answers[event.node] = event
            if self._probe.answers.keys() >= self._probe.nodes:
                self.end_probe()

    def end_probe(self) -> None:
        """A node that has not answered is no evidence: the head finds out by itself whether it is lost."""
        assert self._probe is not None
        core, answers, self._probe = self._core, self._probe.answers, None
        core.deadlines.disarm(Deadline.PROBE)
        core.arm(Deadline.NEXT_PROBE, PROBE_INTERVAL_S)
        broken = {(node, peer) for node, one in answers.items() for peer in one.unreachable if peer in answers}
        lossy = {(node, peer) for node, one in answers.items() for peer in one.lossy if peer in answers}
        parked = [record for record in core.ranks.in_states(RankState.PARKED) if self._node(record) in answers]
        if self._is_flowing or not self._park_cut_off(broken, parked):
            self._charge_losses(broken | lossy)
        members = set(map(self._node, core.ranks.members))
        if members <= answers.keys():
            due = [record for record in self._find_due() if self._node(record) in answers]
            staying = self._choose(broken | (lossy if core.has_enough_members else set()), due, keep=members)
            for record in due:
                if record in staying:
                    self._move_if_overdue(record)
                else:
                    self._unpark(record)

    @property
    def _is_flowing(self) -> bool:
        """Links that carry steps are not broken, whatever a probe finds."""
        core, last = self._core, self._progress[-1][1] if self._progress else None
        is_undisturbed = core.phase is Phase.SERVING and self._suspects.fault is None and self.broken_since is None
        return is_undisturbed and last is not None and last.in_flight > 0 and last.stalled_s < STALL_S

    def _charge_losses(self, links: Links) -> None:
        """One probe may show only one of a node's lossy links, so recent ones count too, and two must agree."""
        core, reason = self._core, "its node loses packets"
        self._lossy |= dict.fromkeys(links, core.now)
        self._lossy = {link: at for link, at in self._lossy.items() if at > core.now - ROUTINE_PROBE_INTERVAL_S}
        losing = self._choose(set(self._lossy), core.ranks.members)
        current = {node for link in links for node in link}
        confirmed = [record for record in losing if record.rank in self._losing and self._node(record) in current]
        self._losing = {record.rank for record in losing}
        if confirmed or not losing:
            self._suspects.set_doubts("links", {record.identity: reason for record in confirmed})
        self._charge_on_trial([record.rank for record in confirmed], OUTAGE_COST_S / 2, reason)

    def _choose(self, links: Links, records: Collection[RankRecord], keep: Collection[str] = ()) -> list[RankRecord]:
        """Return the fewest of these ranks that must go. Of two nodes, the one that has cost more goes."""
        worth = Counter[str]()
        for record in records:
            worth[self._node(record)] += self._core.costs.worth(record.rank)
        removed = choose_removal(links, {**worth, **dict.fromkeys(keep, 1e9)})
        return [record for record in records if self._node(record) in removed]

    def _park_cut_off(self, broken: Links, parked: Collection[RankRecord]) -> bool:
        """Park members until the others can all reach each other. Return whether any must go.

        If too few would remain, the `parked` ranks count too, whatever their backoff.
        """
        core = self._core
        for records in (list(core.ranks.members), [*core.ranks.members, *parked]):
            removed = self._choose(broken, records)
            if can_serve := core.policy.can_hold_experts(len(records) - len(removed)):
                break
        leaving = [record for record in removed if record.state in MEMBER_STATES]
        if not leaving or (core.phase in STEPPING_PHASES and not self._capacity.automation_enabled):
            self.broken_since = None
            return False
        since = self.broken_since = core.now if self.broken_since is None else self.broken_since
        if core.has_enough_members and not can_serve and core.now < since + ESSENTIAL_NODE_TIMEOUT_S:
            return True  # no client would be served sooner, and a link that returns costs them nothing
        self.broken_since, reasons = None, {}
        for record in leaving:
            node = self._node(record)
            peers = sorted({_name(end) for link in broken if node in link for end in link if end != node})
            reasons[record.rank] = f"the link between {_name(node)} and {', '.join(peers)} broke"
            self._doubted_nodes.add(node)
            self.charge_outage([record.rank], reasons[record.rank])
        self._coordinator.park_ranks(reasons)
        return True

    # Returning

    def _find_due(self) -> list[RankRecord]:
        """A group that cannot serve takes any rank back."""
        core = self._core
        parked = core.ranks.in_states(RankState.PARKED)
        return [r for r in parked if core.now >= core.costs.backoff_until(r.rank) or not core.has_enough_members]

    def _unpark(self, record: RankRecord) -> None:
        self._doubted_nodes.discard(self._node(record))
        self._core.ranks.transition(record.rank, RankState.STANDBY, self._core.now)
        self._core.record_event("rank_unparked", rank=record.rank, incarnation=record.incarnation)

    def _move_if_overdue(self, record: RankRecord) -> None:
        core, gpus = self._core, self._capacity.gpus
        is_overdue = core.now >= record.since + MOVE_AFTER_S and self._capacity.may_restore
        starting = len(core.deadlines.by_rank(Deadline.RANK_RESTART))
        if is_overdue and gpus.count_free_elsewhere(self._node(record), core.now) > starting:
            gpus.prefer_other_nodes(record.rank)
            self._coordinator.exclude_ranks({record.rank: str(record.reason)}, kill=True, dump_stacks=False)

    def advance(self) -> None:
        """Credit the ranks that serve, keep those in a backoff from joining, and try those whose backoff has ended."""
        core = self._core
        core.costs.credit(self._credited, (core.now - self._credited_at) / max(len(core.ranks.members), 1), core.now)
        self._credited_at = core.now
        is_working = core.phase in STEPPING_PHASES and self._suspects.fault is None
        self._credited = core.ranks.ids_in(RankState.ACTIVE) if is_working else set()
        for record in core.ranks.in_states(RankState.STANDBY) if core.has_enough_members else ():
            if core.now < core.costs.backoff_until(record.rank):
                self._coordinator.park_ranks({record.rank: core.costs.describe(record.rank)})
            elif self._node(record) in self._doubted_nodes:
                self._coordinator.park_ranks({record.rank: "the links of its node broke, and must pass a probe"})
        core.deadlines.clear(Deadline.BACKOFF)
        due = self._find_due()
        for record in core.ranks.in_states(RankState.PARKED):
            if record not in due:
                core.deadlines.arm(Deadline.BACKOFF, core.costs.backoff_until(record.rank), record.rank)
        if due and Deadline.NEXT_PROBE not in core.deadlines and not self.probe_links():
            for record in due:
                self._unpark(record)


def _name(node: str) -> str:
    return f"node {node}" if node else "the head node"
