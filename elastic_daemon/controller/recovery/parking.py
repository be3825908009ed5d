"""Parks the ranks that half work, and lets them return.

A parked rank is outside the group, but keeps its process and weights. It is parked because its node's links are
broken, or because of its account (`costs.py`). It returns when its backoff has ended and its links work, which nodes
find out while the others serve.
"""

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable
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
"""Between the probes of a parked node."""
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
        self._serial = 0
        self.broken_since: float | None = None
        """Set while links between members are broken, and the group cannot serve without either end."""
        self._credited_at, self._credited = self._core.now, set[int]()
        self._progress: deque[tuple[float, p.GroupProgress]] = deque()
        self._progress_epoch = 0
        self._trial: tuple[int, float, float] | None = None  # the rank, when it was parked, and the pace before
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
        if event.stalled_s >= STALL_S and core.phase not in (Phase.STARTING, Phase.UNAVAILABLE):
            self.probe_links()
        if core.phase is Phase.SERVING and event.in_flight:
            self._end_trial()
            self._charge_slow_ranks(min(elapsed_s, PACE_WINDOW_S))

    def _charge_slow_ranks(self, elapsed_s: float) -> None:
        core = self._core
        for rank, verdict in self._suspects.find_slow_ranks(need_signal=not core.policy.drain_slow_ranks):
            if core.now >= self._skewed_until and self._trial is None and core.phase is Phase.SERVING:
                core.costs.charge(rank, verdict.lost_share * elapsed_s, verdict.reason)
                if self.remove_if_costly([rank]):
                    self._trial = rank, core.now, self._measure_pace()

    def _measure_pace(self) -> float:
        """Return the tokens that a request gets in each report's interval. Unlike throughput, it ignores the demand."""
        (_, first), *others = self._progress
        requests = sum(event.in_flight for _, event in others)
        return (others[-1][1].tokens - first.tokens) / requests if requests else 0.0

    def _end_trial(self) -> None:
        core = self._core
        if self._trial is not None and core.now >= self._trial[1] + TRIAL_S:
            (rank, _, before), self._trial = self._trial, None
            if 0 < self._measure_pace() < MIN_GAIN * before:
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

    def remove_if_costly(self, ranks: Iterable[int], *, may_restart: bool = False) -> bool:
        """Remove the first member that is over its limit. With `may_restart`, one that has been before is killed."""
        core = self._core
        members = (rank for rank in ranks if core.ranks.get_state(rank) in MEMBER_STATES)
        rank = next((rank for rank in members if core.costs.is_over_limit(rank, core.policy)), None)
        if rank is None or not core.can_spare(1) or not self._capacity.automation_enabled:
            return False
        is_repeat = core.costs.back_off(rank, core.now, core.policy) > 1
        if is_repeat and may_restart and self._capacity.may_restore:
            self._coordinator.exclude_ranks({rank: core.costs.describe(rank)}, kill=True, dump_stacks=False)
        else:
            self._coordinator.park_ranks({rank: core.costs.describe(rank)})
        return True

    def charge_outage(self, ranks: Iterable[int], reason: str) -> None:
        for rank in ranks:
            self._core.charge_absent(rank, OUTAGE_COST_S, reason)

    # Probes

    def probe_links(self) -> bool:
        """Have the nodes of members and of parked ranks probe each other. Return False if there is only one."""
        core = self._core
        nodes = frozenset(map(self._node, (*core.ranks.members, *self._find_due())))
        if self._probe is None and len(nodes) > 1:
            self._serial += 1
            self._probe = _Probe(self._serial, nodes, {})
            core.arm(Deadline.PROBE, PROBE_TIMEOUT_S)
            core.emit(p.ProbeLinks(self._serial, tuple(sorted(nodes))))
        return self._probe is not None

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
        due = [record for record in self._find_due() if self._node(record) in answers]
        if not self._park_cut_off(broken, due if core.phase is Phase.UNAVAILABLE else ()):
            losing = self._choose(lossy, core.ranks.members)
            for record in losing:
                core.costs.charge(record.rank, OUTAGE_COST_S / 2, "its node loses packets")
            self.remove_if_costly(record.rank for record in losing)
        members = set(map(self._node, core.ranks.members))
        if members <= answers.keys():
            staying = self._choose(broken | lossy, due, keep=members)
            for record in due:
                if record in staying:
                    self._move_if_overdue(record)
                else:
                    self._unpark(record)

    def _choose(self, links: Links, records: Collection[RankRecord], keep: Collection[str] = ()) -> list[RankRecord]:
        """Return the fewest of these ranks that must go. Of two nodes, the one that has cost more goes."""
        worth = Counter[str]()
        for record in records:
            worth[self._node(record)] += self._core.costs.worth(record.rank)
        removed = choose_removal(links, {**worth, **dict.fromkeys(keep, 1e9)})
        return [record for record in records if self._node(record) in removed]

    def _park_cut_off(self, broken: Links, candidates: Collection[RankRecord]) -> bool:
        """Park members until the others and the `candidates` can all reach each other. Return whether any must go."""
        core = self._core
        leaving = [r for r in self._choose(broken, [*core.ranks.members, *candidates]) if r.state in MEMBER_STATES]
        if not leaving or (core.phase in STEPPING_PHASES and not self._capacity.automation_enabled):
            self.broken_since = None
            return False
        since = self.broken_since = core.now if self.broken_since is None else self.broken_since
        if core.has_enough_members and not core.can_spare(len(leaving)) and core.now < since + ESSENTIAL_NODE_TIMEOUT_S:
            return True  # no client would be served sooner, and a link that returns costs them nothing
        self.broken_since, reasons = None, {}
        for record in leaving:
            node = self._node(record)
            peers = sorted({_name(end) for link in broken if node in link for end in link if end != node})
            reasons[record.rank] = f"the link between {_name(node)} and {', '.join(peers)} is broken"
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
