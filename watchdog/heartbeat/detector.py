"""Who is to blame when the group stands still: findings from the pages of all ranks.

Ranks of one epoch take part in the same collectives in the same order, so their counters are positions on one line.
The rules, in terms of a rank that has not advanced for its limit (`intervals`):

- its process is gone: dead.
- it has entered fewer collectives than peers who wait in one, and is in none itself: hung. Whatever it does, it is not
  waiting for anybody. An idle rank counts only if its main loop does not turn either: one whose loop turns was not
  told to join, and is not broken.
- it is inside a collective, as are others: they wait for each other, and counters alone do not tell who stopped. Hung
  is one that the kernel says is stopped; or is silent although ranks look up from waits in this kind of collective;
  or, where nobody looks up, the only one whose collective all others have completed. They may wait in a later
  collective, or have found no more work.
- it is idle and its main loop does not turn, while those of others do: hung, but much later, since nobody waits.
- else, if the group stands still: nobody.

All ranks may stall at once, and they neither stop nor wake at the same moment. So only the time in which a peer ran
counts against a rank.

A rank of several processes may wait for one of its own, which waits for a process of another rank. No page counts that.
So its counters speak against it only if all others are further on.

Ranks of older epochs, and those that start, load, are parked or regroup, are compared with nobody.

What the heartbeats say: findings, as plain data.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import StrEnum

from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase, ProcessState, counter_diff
from watchdog.heartbeat.progress import IntervalPolicy, ObserverClock, ProgressTracker, RankTrack, SilenceLimits
from watchdog.heartbeat.straggler import StragglerDetector, StragglerPolicy
from watchdog.nccl import NCCL_PEER_ERRORS


class FindingKind(StrEnum):
    DEAD = "dead"
    """The process is gone. Always confirmed."""
    HUNG = "hung"
    """The rank has stopped while its peers have not, or wait for it."""
    STRAGGLER = "straggler"
    """Advancing, but its peers wait for it again and again. Never confirmed: slowness alone excludes nobody."""
    STANDSTILL = "nobody"
    """The group stands still and no rank can be named (`rank` is None): fabric, lost message, frozen machine."""


class FindingReason(StrEnum):
    """Why; part of the evidence that operators see."""

    PROCESS_GONE = "its process is gone"
    BEHIND = "it does not enter the collective that its peers wait in"
    SILENT_IN_COLLECTIVE = "it stopped inside a collective, while its peers wait"
    SILENT_IDLE = "its idle main loop does not turn"
    STOPPED = "its process is stopped"
    TP_WORKER_STOPPED = "one of its processes is stopped"
    SILENT_SLOW_PHASE = "it is silent for longer than its phase may last"
    SLOW = "its peers wait for it again and again"
    ALL_IN_SAME_COLLECTIVE = "all ranks wait at the same point"
    ALL_SILENT = "all ranks are silent at once"
    WAITING_FOR_TP_WORKERS = "ranks may wait for processes of their own, and none can be told from the others"
    NOT_JOINED = "ranks whose idle loops turn do not join the collective that others wait in"
    AMBIGUOUS = "several ranks wait behind their peers and none can be told from the others"


@dataclass(frozen=True, slots=True)
class Finding:
    """What holds at this observation; it is repeated for as long as it holds.

    `confirmed`: it held for long enough to act on, or a second source agrees; else only to suspect. `seconds`: for how
    long the rank (or group) has been silent or stuck, in the reader's time without its own stalls. `limit_s`: the
    threshold that passed. `slowdown`: of a straggler, its work per collective relative to its peers' median.
    `graph_allowance_s`: of a standstill, how long beyond the limit a step in CUDA graphs may still be at work.
    """

    kind: FindingKind
    rank: int | None
    incarnation: int | None
    epoch: int
    confirmed: bool
    reason: FindingReason
    seconds: float = 0.0
    limit_s: float = 0.0
    slowdown: float | None = None
    evidence: Mapping[str, object] = field(default_factory=dict)
    graph_allowance_s: float = 0.0


COLLECTIVES_PER_ALLOWANCE = 8
"""Collectives in the layers that an allowance is made for. A CUDA graph is inside all of its own at once."""
UNREACHABLE_DISCOUNT_S = 3.0
"""Of all times, when a host is not heard. If they began anew, a host that is late now and then would hide what takes
long to find."""
_DEVICE_COLLECTIVES = (Collective.DISPATCH, Collective.COMBINE)


@dataclass(frozen=True, slots=True)
class DetectorPolicy:
    """`period_s`: how often the reader means to observe. A gap counts for at most three times that."""

    period_s: float = 0.1
    intervals: IntervalPolicy = field(default_factory=IntervalPolicy)
    straggler: StragglerPolicy = field(default_factory=StragglerPolicy)


class FailureDetector:
    """Turns observations into findings. Deterministic, without I/O: the same observations give the same findings."""

    def __init__(self, policy: DetectorPolicy | None = None) -> None:
        self._policy = policy or DetectorPolicy()
        self._clock = ObserverClock(3 * self._policy.period_s)
        self._limits = SilenceLimits(self._policy.intervals)
        self._progress = ProgressTracker(self._limits)
        self._stragglers = StragglerDetector(self._policy.straggler)
        self._all_nodes_reachable = True
        """Whether all hosts were, at the last observation."""
        self._peer_error_ranks: frozenset[int] = frozenset()
        """Members whose NCCL says that something is wrong with a peer. Nobody while one is dead: that explains it."""

    def observe(
        self, now_s: float, snapshots: Sequence[PageSnapshot], epoch: int | None = None, shared_gpu: bool = False
    ) -> list[Finding]:
        """Findings that hold now.

        `now_s`: the reader's CLOCK_MONOTONIC, in seconds, when it took the snapshots. `snapshots`: all pages; leave
        out ranks that are known to be no members any more. `epoch`: the current one, if known; else the newest that
        a living rank is in. `shared`: some ranks are on one device.
        """
        credit_s = self._clock.advance(now_s)
        was_heard, self._all_nodes_reachable = (
            self._all_nodes_reachable,
            all(page.process is not ProcessState.UNREACHABLE for page in snapshots),
        )
        if (
            not self._all_nodes_reachable
        ):  # its ranks seem to stand still, and others may wait for them: for the daemon to judge
            self._progress.discount(UNREACHABLE_DISCOUNT_S if was_heard else 0.0)
            return []
        tracks = self._progress.update(snapshots, credit_s, self._clock.stalled)
        dead = [track for track in tracks if track.page.process is ProcessState.GONE and _exited_unexpectedly(track)]
        alive = [track for track in tracks if track.page.process is not ProcessState.GONE]
        serving = [track for track in alive if track.page.phase.serving and not track.is_warming_up]
        if epoch is None:
            epoch = max((track.page.epoch for track in serving), default=0)
        members = [track for track in serving if track.page.epoch == epoch]
        self._peer_error_ranks = frozenset(
            track.page.rank
            for track in members
            if track.page.async_error in NCCL_PEER_ERRORS and not any(one.page.epoch == epoch for one in dead)
        )
        group = _GroupView(members, self._limits, self._progress.beats_during, self._policy.intervals)
        group.accumulate(credit_s)

        findings = [self._dead_finding(track) for track in dead]
        findings += self._find_slow_phase_hangs(track for track in alive if not track.page.phase.serving)
        hung = self._find_hangs(group)
        findings += hung
        # A suspicion is never confirmed if the peers stall next: then no more time counts against the rank.
        if not any(one.confirmed for one in hung) and not any(track.page.epoch == epoch for track in dead):
            findings += self._find_standstill(group, epoch)
        if any(finding.confirmed and finding.epoch == epoch for finding in findings):
            self._progress.mark_disturbed()
        slow = self._stragglers.observe([track.page for track in members], epoch, credit_s, shared_gpu)
        findings += self._find_stragglers(group, slow, {finding.rank for finding in hung})
        return findings

    def _dead_finding(self, track: RankTrack) -> Finding:
        return self._make_finding(
            FindingKind.DEAD, track, FindingReason.PROCESS_GONE, track.silent_s, 0.0, confirmed=True
        )

    def _find_slow_phase_hangs(self, tracks: Iterable[RankTrack]) -> list[Finding]:
        found = []
        for track in tracks:
            if track.stopped_in_long_phase and track.halted_s >= (limit := self._limits.limit_s(Phase.PREFILL)):
                found.append(self._make_finding(FindingKind.HUNG, track, FindingReason.STOPPED, track.halted_s, limit))
            elif track.silent_s >= (limit := self._limits.limit_s(track.page.phase)):
                found.append(
                    self._make_finding(FindingKind.HUNG, track, FindingReason.SILENT_SLOW_PHASE, track.silent_s, limit)
                )
        return found

    def _find_hangs(self, group: _GroupView) -> list[Finding]:
        found = []
        for track in group.tracks:
            if blame := group.diagnose_hang(track):
                reason, seconds = blame
                unhurried = reason is FindingReason.SILENT_IDLE and not track.stopped
                limit = self._policy.intervals.idle_s if unhurried else group.limit_s(track)
                found.append(self._make_finding(FindingKind.HUNG, track, reason, seconds, limit))
        return found

    def _find_standstill(self, group: _GroupView, epoch: int) -> list[Finding]:
        stands = group.diagnose_standstill()
        if stands is None:
            return []
        reason, seconds, limit = stands
        evidence = {
            "entered": {track.page.rank: track.page.entered_total for track in group.tracks},
            "completed": {track.page.rank: track.page.completed_total for track in group.tracks},
            "phases": {track.page.rank: track.page.phase.name.lower() for track in group.tracks},
            "async_errors": {track.page.rank: track.page.async_error for track in group.tracks},
        }
        confirmed = seconds >= limit + self._policy.intervals.confirm_s
        found = FindingKind.STANDSTILL, None, None, epoch, confirmed, reason, seconds, limit
        return [Finding(*found, evidence=evidence, graph_allowance_s=group.graph_allowance_s())]

    def _find_stragglers(
        self, group: _GroupView, slowdowns: Mapping[int, float], hung: set[int | None]
    ) -> list[Finding]:
        return [
            self._make_finding(
                FindingKind.STRAGGLER, track, FindingReason.SLOW, 0.0, 0.0, False, slowdowns[track.page.rank]
            )
            for track in group.tracks
            if track.page.rank in slowdowns and track.page.rank not in hung
        ]

    def _make_finding(
        self,
        kind: FindingKind,
        track: RankTrack,
        reason: FindingReason,
        seconds: float,
        limit_s: float,
        confirmed: bool | None = None,
        slowdown: float | None = None,
    ) -> Finding:
        page = track.page
        if confirmed is None:
            witnesses = self._peer_error_ranks - {page.rank} if page.phase.serving else frozenset()
            halted = track.halted and track.halted_s >= limit_s
            second_source = bool(witnesses) or halted
            confirmed = second_source or seconds >= limit_s + self._policy.intervals.confirm_s
        collective = page.collective
        evidence: dict[str, object] = {
            "phase": page.phase.name.lower(),
            "process": page.process.value,
            "step": page.step,
            "entered": page.entered_total,
            "completed": page.completed_total,
            "collective": collective.name.lower() if collective is not None else None,
            "silent_s": round(track.silent_s, 3),
            "stuck_s": round(track.stuck_s, 3),
            "phi": self._limits.phi(page.phase, seconds),
            "async_error": page.async_error,
            "nccl_witnesses": sorted(self._peer_error_ranks - {page.rank}),
            "torn": page.torn,
        }
        return Finding(
            kind, page.rank, page.incarnation, page.epoch, confirmed, reason, seconds, limit_s, slowdown, evidence
        )


def _exited_unexpectedly(track: RankTrack) -> bool:
    """A page whose process was never seen alive is what an earlier life has left."""
    return track.seen_alive and track.page.phase is not Phase.STOPPED


class _GroupView:
    """The working members of one epoch, at one observation."""

    def __init__(
        self, tracks: list[RankTrack], limits: SilenceLimits, beats_during: Set[Collective], policy: IntervalPolicy
    ) -> None:
        """`beats_during`: kinds of collectives that ranks look up from while they wait."""
        self.tracks = tracks
        self._limits = limits
        self._beats_during = beats_during
        self._confirm_s = policy.confirm_s
        self._idle_s = policy.idle_s
        self._waiting = [track for track in tracks if track.page.in_collective]
        self._any_stopped = any(track.stopped for track in tracks)
        # That of one holds for all: their experts compute its tokens.
        self._allowance_s = max((track.page.allowance_ns for track in tracks), default=0) / 1e9

    def limit_s(self, track: RankTrack) -> float:
        phase = Phase.PREFILL if track.stopped_in_long_phase else track.page.phase
        return self._limits.limit_s(phase) + (0.0 if track.stopped else self._allowance_s)

    def accumulate(self, elapsed_s: float) -> None:
        """Add this observation to what ranks have waited, and were outlived. A stall shows only when it has lasted:
        then its beginning is taken back."""
        late_s = self._confirm_s + self._allowance_s
        freshest = sorted(self.tracks, key=lambda track: track.silent_s)[:2]
        stalled = {
            track.page.rank for track in self.tracks if track.silent_s >= late_s and not self._may_wait_silently(track)
        }
        for track in self.tracks:
            if track.page.rank in stalled:
                track.waited_s = min(track.waited_s, track.stuck_s - track.silent_s)
            else:
                track.waited_s = min(track.waited_s + elapsed_s, track.stuck_s)
            quiet_s = next((peer.silent_s for peer in freshest if peer is not track), 0.0)
            # Where hosts wait without beats, only the kernel tells one that is stuck in it from the others. But it may
            # hold one that only waits for a peer, too.
            alone = track.halted and stalled == {track.page.rank}
            if quiet_s < late_s or (
                alone and not any(_has_completed_collective(track, peer) for peer in self._waiting)
            ):
                track.silent_alone_s = min(track.silent_alone_s + elapsed_s, track.silent_s)
            else:
                track.silent_alone_s = min(track.silent_alone_s, max(0.0, track.silent_s - quiet_s))

    def _may_wait_silently(self, track: RankTrack) -> bool:
        """Whether its silence may be a wait for others: for its device, or for a process of its own."""
        # Hosts wait in all kinds in one way, and some kind may never have kept them long enough to beat.
        if track.halted or (track.waits_on_host and self._beats_during):
            return False
        return track.page.in_collective or (bool(track.page.tp_worker_pids) and track.page.phase is not Phase.IDLE)

    def behind_s(self, track: RankTrack) -> float:
        """For how long peers ahead of this rank have waited in a collective while it did not advance; 0: they do not.

        Its own standstill alone says nothing: an idle rank does not advance for hours.
        """
        longest = max((peer.waited_s for peer in self._waiting if _is_ahead(peer, track)), default=0.0)
        return min(longest, track.stuck_s)

    def diagnose_hang(self, track: RankTrack) -> tuple[FindingReason, float] | None:
        """Why this rank is hung, and for how long it has been."""
        limit = self.limit_s(track)
        if track.page.process is ProcessState.STOPPED and min(track.halted_s, track.silent_s) >= limit:
            return self._stopped_reason(track), track.silent_s
        if track.page.process is ProcessState.TP_WORKER_STOPPED and track.halted_s >= limit:
            return FindingReason.TP_WORKER_STOPPED, track.halted_s  # the first process beats as it waits for that one
        if track.page.tp_worker_pids and self._any_stopped:
            return None  # it may wait for a process of its own, which waits for the stopped one
        if track.page.in_collective:
            return self._diagnose_in_collective(track, limit)
        if track.page.phase is Phase.IDLE:
            return self._diagnose_idle(track, limit)
        behind = self.behind_s(track)
        return (FindingReason.BEHIND, behind) if behind >= limit and not self._may_wait_for_others(track) else None

    def diagnose_standstill(self) -> tuple[FindingReason, float, float] | None:
        """Why the group stands still, for how long, and the limit that this passed; None while it need not."""
        limit = max((self.limit_s(track) for track in self.tracks), default=0.0) + self._confirm_s
        outside = [track for track in self.tracks if not track.page.in_collective]
        busy = [track for track in outside if track.page.phase is not Phase.IDLE]
        within = any(track.page.tp_worker_pids for track in busy)
        if not self._waiting and not (within and len(busy) == len(self.tracks) > 1):
            silent = min((track.silent_s for track in self.tracks), default=0.0)
            # Nothing bounds a step of one alone on a CPU.
            bounded = len(self.tracks) > 1 or all(one.page.granularity is not Granularity.COLLECTIVE for one in busy)
            return (FindingReason.ALL_SILENT, silent, limit) if bounded and self.tracks and silent >= limit else None
        stuck = min(track.stuck_s for track in (*self._waiting, *busy))
        if stuck < limit:
            return None
        if busy:
            reason = FindingReason.WAITING_FOR_TP_WORKERS if within else FindingReason.AMBIGUOUS
        elif outside:
            reason = FindingReason.NOT_JOINED
        elif len({track.page.entered_total for track in self.tracks}) == 1:
            reason = FindingReason.ALL_IN_SAME_COLLECTIVE
        else:
            reason = FindingReason.AMBIGUOUS
        return reason, stuck, limit

    def graph_allowance_s(self) -> float:
        """How much longer than its limit a step may take whose collectives are counted all at once."""
        at_once = max(counter_diff(track.page.entered_total, track.page.completed_total) for track in self.tracks)
        return self._allowance_s * max(0.0, at_once / COLLECTIVES_PER_ALLOWANCE - 1)

    def _diagnose_in_collective(self, track: RankTrack, limit: float) -> tuple[FindingReason, float] | None:
        if track.silent_s < limit or len(self.tracks) == 1:
            return None
        others = [peer for peer in self.tracks if peer is not track]
        should_look_up = track.page.collective in self._beats_during
        stuck_in_kernel = track.halted_s >= limit and not all(peer.halted for peer in others)
        seconds = track.silent_alone_s if should_look_up or stuck_in_kernel else 0.0
        if all(_has_completed_collective(peer, track) for peer in others) and not self._may_wait_for_others(track):
            alone_s = min(*(one.stuck_s for one in self.tracks), max(peer.waited_s for peer in others))
            seconds = max(seconds, alone_s)
        return (FindingReason.SILENT_IN_COLLECTIVE, seconds) if seconds >= limit else None

    def _may_wait_for_others(self, track: RankTrack) -> bool:
        """For a process of another rank, of which no page tells."""
        stepping = (peer for peer in self.tracks if peer is not track and peer.page.phase is not Phase.IDLE)
        return bool(track.page.tp_worker_pids) and not all(_has_advanced_past(peer, track) for peer in stepping)

    def _diagnose_idle(self, track: RankTrack, limit: float) -> tuple[FindingReason, float] | None:
        if track.silent_s < limit:
            return None
        behind = self.behind_s(track)
        if behind >= limit:
            return FindingReason.BEHIND, track.silent_s
        if behind > 0.0 and track.silent_alone_s >= limit:
            return (
                FindingReason.BEHIND,
                track.silent_alone_s,
            )  # it has had its time: clients need not wait for that again
        outlived = track.silent_alone_s >= self._idle_s and len(self.tracks) > 1
        return (FindingReason.SILENT_IDLE, track.silent_alone_s) if outlived else None

    def _stopped_reason(self, track: RankTrack) -> FindingReason:
        if track.page.in_collective:
            return FindingReason.SILENT_IN_COLLECTIVE
        if self.behind_s(track) > 0.0:
            return FindingReason.BEHIND
        return FindingReason.SILENT_IDLE if track.page.phase is Phase.IDLE else FindingReason.STOPPED


def _has_completed_collective(peer: RankTrack, track: RankTrack) -> bool:
    """Whether the collective that `track` is in is over for this peer. Its host may be further on, and its device
    wait there still."""
    kind = track.page.collective
    return kind is not None and counter_diff(peer.page.completed[kind], track.page.completed[kind]) > 0


def _has_advanced_past(peer: RankTrack, track: RankTrack) -> bool:
    """Whether this peer has begun to compute what `track` has not. A host that syncs may only be ahead of a device."""
    if peer.page.granularity is Granularity.COLLECTIVE:
        return _is_ahead(peer, track)
    return any(counter_diff(peer.page.entered[kind], track.page.entered[kind]) > 0 for kind in _DEVICE_COLLECTIVES)


def _is_ahead(peer: RankTrack, track: RankTrack) -> bool:
    return counter_diff(peer.page.entered_total, track.page.entered_total) > 0
