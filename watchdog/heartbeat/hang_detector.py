"""Identifies the rank that is responsible for a stall, from the heartbeat pages of all ranks.

The ranks of an epoch run the same collectives in the same order, so their counters are comparable. For a rank that has
not advanced within its limit (see `progress.py`):

- If its process is gone, it is dead.
- If it is outside a collective that its peers wait in, it is hung. An idle rank only counts if its main loop is silent
  too: otherwise it just missed the wake-up.
- If it is inside a collective with others, counters alone do not show which rank stopped. It is hung if the kernel
  reports it as stopped, if it is silent although ranks beat in this kind of collective, or if all others have completed
  that collective (they may wait in a later one, or be idle).
- If it is idle and silent while others beat, it is hung, but only much later because no rank waits for it.
- Any other stall is a standstill, which blames no rank.

All ranks can stall at once, without stopping or waking at the same moment, so only time in which a peer ran counts
against a rank. A tensor-parallel rank may wait for its TP worker, which waits for another rank's. No page shows that,
so its counters count against it only if all other ranks are ahead. Only the current epoch's serving ranks are compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from enum import StrEnum

from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase, ProcessState, counter_diff
from watchdog.heartbeat.progress import IntervalPolicy, ProgressTracker, RankTrack, SilenceLimits
from watchdog.heartbeat.straggler import StragglerDetector, StragglerPolicy
from watchdog.nccl import NCCL_PEER_ERRORS
from watchdog.system.observer_clock import ObserverClock

MAX_OBSERVATION_GAP_S = 3 * 0.1  # three polling periods; a longer gap only counts for this much
SHORT_STALL_S = 0.25  # longer than the interval of a waiting rank's beats, and of the copies of remote pages
COLLECTIVES_PER_ALLOWANCE = 8  # in the layers that an allowance covers; a CUDA graph enters all of its own at once
UNREACHABLE_DISCOUNT_S = 3.0
"""Deducted from all timers when a node becomes unreachable. If they were reset instead, a node that is late now and
then would hide every hang with a long limit."""
_DEVICE_COLLECTIVES = (Collective.DISPATCH, Collective.COMBINE)


class FindingKind(StrEnum):
    DEAD = "dead"  # always confirmed
    HUNG = "hung"
    STRAGGLER = "straggler"  # never confirmed, because slowness alone excludes no rank
    STANDSTILL = "nobody"  # has no rank: a fabric fault, a lost message or a frozen machine


class FindingReason(StrEnum):
    """The reason of a finding, which operators see in the evidence."""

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
    """A problem that exists at one observation. It is reported again for as long as it lasts."""

    kind: FindingKind
    rank: int | None
    incarnation: int | None
    epoch: int
    confirmed: bool  # it has lasted long enough to act on, or a second source agrees
    reason: FindingReason
    seconds: float = 0.0  # the duration of the stall, without the watchdog's own stalls
    limit_s: float = 0.0  # the threshold that `seconds` exceeded
    slowdown: float | None = None  # a straggler's compute time relative to its peers' median
    nccl_witnesses: Sequence[int] = ()  # other ranks whose NCCL reports an error of a peer
    graph_allowance_s: float = 0.0  # in a standstill, how far a step in CUDA graphs may exceed the limit


class FailureDetector:
    """Turns page snapshots into findings. It is deterministic and does no I/O."""

    def __init__(self) -> None:
        self._policy = IntervalPolicy()
        self._clock = ObserverClock(MAX_OBSERVATION_GAP_S)
        self._limits = SilenceLimits(self._policy)
        self._progress = ProgressTracker(self._limits)
        self._stragglers = StragglerDetector(StragglerPolicy())
        self._all_nodes_reachable = True
        self._peer_error_ranks: frozenset[int] = frozenset()  # empty while a dead member explains such NCCL errors

    def observe(
        self, now_s: float, snapshots: Sequence[PageSnapshot], epoch: int | None = None, shared_gpu: bool = False
    ) -> list[Finding]:
        """Return the current findings, given the pages of all members and the monotonic time of reading them.

        `epoch` defaults to the newest epoch of a serving rank. `shared_gpu` means that some ranks share a device.
        """
        elapsed_s = self._clock.advance(now_s)
        were_reachable = self._all_nodes_reachable
        self._all_nodes_reachable = all(page.process is not ProcessState.UNREACHABLE for page in snapshots)
        if not self._all_nodes_reachable:  # its ranks only seem to stall, and the daemon handles lost nodes itself
            self._progress.discount(UNREACHABLE_DISCOUNT_S if were_reachable else 0.0)
            return []
        tracks = self._progress.update(snapshots, elapsed_s, self._clock.stalled)
        dead = [track for track in tracks if track.page.process is ProcessState.GONE and _exited_unexpectedly(track)]
        alive = [track for track in tracks if track.page.process is not ProcessState.GONE]
        serving = [track for track in alive if track.page.phase.serving and not track.is_warming_up]
        if epoch is None:
            epoch = max((track.page.epoch for track in serving), default=0)
        members = [track for track in serving if track.page.epoch == epoch]
        member_died = any(track.page.epoch == epoch for track in dead)
        self._peer_error_ranks = frozenset(
            track.page.rank for track in members if track.page.async_error in NCCL_PEER_ERRORS and not member_died
        )
        group = _GroupView(members, self._limits, self._progress.beats_during, self._policy)
        group.accumulate(elapsed_s)

        findings = [self._finding(FindingKind.DEAD, t, True, FindingReason.PROCESS_GONE, t.silent_s) for t in dead]
        findings += self._find_slow_phase_hangs(track for track in alive if not track.page.phase.serving)
        hung = list(self._find_hangs(group))
        findings += hung
        # An unconfirmed hang stays unconfirmed if the peers stall too, because no more time counts against the rank.
        if not any(finding.confirmed for finding in hung) and not member_died:
            findings += self._find_standstill(group, epoch)
        if any(finding.confirmed and finding.epoch == epoch for finding in findings):
            self._progress.mark_disturbed()
        slowdowns = self._stragglers.observe(
            [track.page for track in members], epoch, elapsed_s, shared_gpu, group.find_stalled()
        )
        hung_ranks = {finding.rank for finding in hung}
        for track in members:
            if (slowdown := slowdowns.get(track.page.rank)) is not None and track.page.rank not in hung_ranks:
                findings.append(self._finding(FindingKind.STRAGGLER, track, False, FindingReason.SLOW, 0, 0, slowdown))
        return findings

    def _find_slow_phase_hangs(self, tracks: Iterable[RankTrack]) -> Iterator[Finding]:
        for track in tracks:
            if track.stopped_in_long_phase and track.halted_s >= (limit := self._limits.limit_s(Phase.PREFILL)):
                yield self._hang(track, FindingReason.STOPPED, track.halted_s, limit)
            elif track.silent_s >= (limit := self._limits.limit_s(track.page.phase)):
                yield self._hang(track, FindingReason.SILENT_SLOW_PHASE, track.silent_s, limit)

    def _find_hangs(self, group: _GroupView) -> Iterator[Finding]:
        for track in group.tracks:
            if diagnosis := group.diagnose_hang(track):
                reason, seconds = diagnosis
                only_idle = reason is FindingReason.SILENT_IDLE and not track.stopped
                limit = self._policy.idle_s if only_idle else group.limit_s(track)
                yield self._hang(track, reason, seconds, limit)

    def _find_standstill(self, group: _GroupView, epoch: int) -> Iterator[Finding]:
        if diagnosis := group.diagnose_standstill():
            _, seconds, limit = diagnosis
            confirmed, graph_s = seconds >= limit + self._policy.confirm_s, group.graph_allowance_s()
            yield Finding(FindingKind.STANDSTILL, None, None, epoch, confirmed, *diagnosis, graph_allowance_s=graph_s)

    def _hang(self, track: RankTrack, reason: FindingReason, seconds: float, limit_s: float) -> Finding:
        """Return a hang, which is confirmed by time, or earlier by the kernel or by NCCL errors on other ranks."""
        witnessed = track.page.phase.serving and bool(self._peer_error_ranks - {track.page.rank})
        halted = track.halted and track.halted_s >= limit_s
        confirmed = witnessed or halted or seconds >= limit_s + self._policy.confirm_s
        return self._finding(FindingKind.HUNG, track, confirmed, reason, seconds, limit_s)

    def _finding(
        self,
        kind: FindingKind,
        track: RankTrack,
        confirmed: bool,
        reason: FindingReason,
        seconds: float = 0.0,
        limit_s: float = 0.0,
        slowdown: float | None = None,
    ) -> Finding:
        page, witnesses = track.page, sorted(self._peer_error_ranks - {track.page.rank})
        return Finding(
            kind, page.rank, page.incarnation, page.epoch, confirmed, reason, seconds, limit_s, slowdown, witnesses
        )


def _exited_unexpectedly(track: RankTrack) -> bool:
    """Ignore a clean exit, and a page whose process was never seen alive, which an earlier daemon left behind."""
    return track.seen_alive and track.page.phase is not Phase.STOPPED


class _GroupView:
    """The serving members of one epoch, at one observation."""

    def __init__(
        self, tracks: list[RankTrack], limits: SilenceLimits, beats_during: Set[Collective], policy: IntervalPolicy
    ) -> None:
        self.tracks = tracks
        self._limits = limits
        self._beats_during = beats_during
        self._confirm_s = policy.confirm_s
        self._idle_s = policy.idle_s
        self._waiting = [track for track in tracks if track.page.in_collective]
        self._any_stopped = any(track.stopped for track in tracks)
        # One rank's allowance applies to all, because their experts compute its tokens.
        self._allowance_s = max((track.page.allowance_ns for track in tracks), default=0) / 1e9

    def limit_s(self, track: RankTrack) -> float:
        phase = Phase.PREFILL if track.stopped_in_long_phase else track.page.phase
        return self._limits.limit_s(phase) + (0.0 if track.stopped else self._allowance_s)

    def accumulate(self, elapsed_s: float) -> None:
        """Add an observation to `waited_s` and `silent_alone_s`.

        A stall only shows once it has lasted for a while, and the time since its start is then deducted again.
        """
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
            # Where ranks wait without beating, only the kernel's state singles out a stuck one. But the kernel can also
            # hold a rank that merely waits for a peer.
            only_halted = track.halted and stalled == {track.page.rank}
            if quiet_s < late_s or (
                only_halted and not any(_has_completed_collective(track, peer) for peer in self._waiting)
            ):
                track.silent_alone_s = min(track.silent_alone_s + elapsed_s, track.silent_s)
            else:
                track.silent_alone_s = min(track.silent_alone_s, max(0.0, track.silent_s - quiet_s))

    def _may_wait_silently(self, track: RankTrack) -> bool:
        """Return True if the rank's silence may be a wait for its device or its TP workers."""
        # The host waits alike in all kinds of collectives, but some kinds may never have taken long enough for a beat.
        if track.halted or (track.waits_on_host and self._beats_during):
            return False
        return track.page.in_collective or (bool(track.page.tp_worker_pids) and track.page.phase is not Phase.IDLE)

    def find_stalled(self) -> list[int]:
        """Return the ranks that stand still at this moment, while a peer that runs waits in a collective."""
        late_s = SHORT_STALL_S + self._allowance_s
        if not any(track.silent_s < late_s and not track.halted for track in self._waiting):
            return []
        silent = (t for t in self.tracks if t.stopped or (t.silent_s >= late_s and not self._may_wait_silently(t)))
        return [track.page.rank for track in silent]

    def behind_s(self, track: RankTrack) -> float:
        """Return how long peers that are ahead have waited in a collective while this rank did not advance.

        Not advancing means nothing by itself: an idle rank does not advance for hours.
        """
        longest = max((peer.waited_s for peer in self._waiting if _is_ahead(peer, track)), default=0.0)
        return min(longest, track.stuck_s)

    def diagnose_hang(self, track: RankTrack) -> tuple[FindingReason, float] | None:
        """Return why and for how long a rank has been hung, or None."""
        limit = self.limit_s(track)
        if track.page.process is ProcessState.STOPPED and min(track.halted_s, track.silent_s) >= limit:
            return self._stopped_reason(track), track.silent_s
        if track.page.process is ProcessState.TP_WORKER_STOPPED and track.halted_s >= limit:
            return FindingReason.TP_WORKER_STOPPED, track.halted_s  # the engine core beats while it waits for it
        if track.page.tp_worker_pids and self._any_stopped:
            return None  # its TP worker may be waiting for the stopped process
        if track.page.in_collective:
            return self._diagnose_in_collective(track, limit)
        if track.page.phase is Phase.IDLE:
            return self._diagnose_idle(track, limit)
        behind = self.behind_s(track)
        return (FindingReason.BEHIND, behind) if behind >= limit and not self._may_wait_for_others(track) else None

    def diagnose_standstill(self) -> tuple[FindingReason, float, float] | None:
        """Return the reason, duration and exceeded limit of a standstill, or None."""
        limit = max((self.limit_s(track) for track in self.tracks), default=0.0) + self._confirm_s
        outside = [track for track in self.tracks if not track.page.in_collective]
        busy = [track for track in outside if track.page.phase is not Phase.IDLE]
        has_tp = any(track.page.tp_worker_pids for track in busy)
        if not self._waiting and not (has_tp and len(busy) == len(self.tracks) > 1):
            silent = min((track.silent_s for track in self.tracks), default=0.0)
            # The step of a single CPU rank has no upper bound.
            bounded = len(self.tracks) > 1 or all(t.page.granularity is not Granularity.COLLECTIVE for t in busy)
            return (FindingReason.ALL_SILENT, silent, limit) if bounded and self.tracks and silent >= limit else None
        stuck = min(track.stuck_s for track in (*self._waiting, *busy))
        if stuck < limit:
            return None
        if busy:
            reason = FindingReason.WAITING_FOR_TP_WORKERS if has_tp else FindingReason.AMBIGUOUS
        elif outside:
            reason = FindingReason.NOT_JOINED
        elif len({track.page.entered_total for track in self.tracks}) == 1:
            reason = FindingReason.ALL_IN_SAME_COLLECTIVE
        else:
            reason = FindingReason.AMBIGUOUS
        return reason, stuck, limit

    def graph_allowance_s(self) -> float:
        """Return how far a step may exceed its limit because a CUDA graph counts its collectives all at once."""
        pending = max(counter_diff(track.page.entered_total, track.page.completed_total) for track in self.tracks)
        return self._allowance_s * max(0.0, pending / COLLECTIVES_PER_ALLOWANCE - 1)

    def _diagnose_in_collective(self, track: RankTrack, limit: float) -> tuple[FindingReason, float] | None:
        if track.silent_s < limit or len(self.tracks) == 1:
            return None
        others = [peer for peer in self.tracks if peer is not track]
        should_beat = track.page.collective in self._beats_during
        stuck_in_kernel = track.halted_s >= limit and not all(peer.halted for peer in others)
        seconds = track.silent_alone_s if should_beat or stuck_in_kernel else 0.0
        if all(_has_completed_collective(peer, track) for peer in others) and not self._may_wait_for_others(track):
            alone_s = min(*(member.stuck_s for member in self.tracks), max(peer.waited_s for peer in others))
            seconds = max(seconds, alone_s)
        return (FindingReason.SILENT_IN_COLLECTIVE, seconds) if seconds >= limit else None

    def _may_wait_for_others(self, track: RankTrack) -> bool:
        """Return True if the rank may be waiting for another rank's TP worker, which has no page."""
        stepping = (peer for peer in self.tracks if peer is not track and peer.page.phase is not Phase.IDLE)
        return bool(track.page.tp_worker_pids) and not all(_has_advanced_past(peer, track) for peer in stepping)

    def _diagnose_idle(self, track: RankTrack, limit: float) -> tuple[FindingReason, float] | None:
        if track.silent_s < limit:
            return None
        behind = self.behind_s(track)
        if behind >= limit:
            return FindingReason.BEHIND, track.silent_s
        if behind > 0.0 and track.silent_alone_s >= limit:  # it was already silent, so clients need not wait again
            return FindingReason.BEHIND, track.silent_alone_s
        outlived = track.silent_alone_s >= self._idle_s and len(self.tracks) > 1
        return (FindingReason.SILENT_IDLE, track.silent_alone_s) if outlived else None

    def _stopped_reason(self, track: RankTrack) -> FindingReason:
        if track.page.in_collective:
            return FindingReason.SILENT_IN_COLLECTIVE
        if self.behind_s(track) > 0.0:
            return FindingReason.BEHIND
        return FindingReason.SILENT_IDLE if track.page.phase is Phase.IDLE else FindingReason.STOPPED


def _has_completed_collective(peer: RankTrack, track: RankTrack) -> bool:
    """Return True if `peer` has completed the collective that `track` is in.

    Totals would not do: the peer's host may be in a later sync while its device still waits in this collective.
    """
    kind = track.page.collective
    return kind is not None and counter_diff(peer.page.completed[kind], track.page.completed[kind]) > 0


def _has_advanced_past(peer: RankTrack, track: RankTrack) -> bool:
    """Return True if `peer` has started work that `track` has not. On GPUs, syncs do not count: hosts run ahead."""
    if peer.page.granularity is Granularity.COLLECTIVE:
        return _is_ahead(peer, track)
    return any(counter_diff(peer.page.entered[kind], track.page.entered[kind]) > 0 for kind in _DEVICE_COLLECTIVES)


def _is_ahead(peer: RankTrack, track: RankTrack) -> bool:
    return counter_diff(peer.page.entered_total, track.page.entered_total) > 0
