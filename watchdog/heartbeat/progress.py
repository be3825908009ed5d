"""For how long each page has not changed, in time that the reader was there to see.

No age is computed from a time that a rank wrote: clocks of other processes (and of other time namespaces) are evidence
only. Ages are sums of the gaps between the reader's own observations, each counted up to a maximum. So a reader that
was stalled, or whose clock jumped, learns nothing about the ranks in that time, and an age is never longer than the
real silence.

How long a rank may be silent before that says something, learnt from how long it was silent so far.

The phi accrual failure detector (Hayashibara, Défago, Yared, Katayama: "The φ Accrual Failure Detector", SRDS 2004):
intervals are taken as normally distributed, and phi is minus the decimal logarithm of the probability that a healthy
rank is silent for this long. To that a pause is added that is always tolerated, as in Akka's implementation
(`acceptable-heartbeat-pause`), because a machine that stalls for half a second is no fault of a rank, and a first
estimate stands for intervals not yet seen.

    limit = clamp(mean + z(phi) * max(deviation, least deviation) + tolerated stall, floor, ceiling)

Long work that is announced has fixed, wide limits: its intervals say nothing about the next one. Starts, loads and
regroups have none here. They take as long as the storage does, and the daemon, which hears how they get on, ends them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import NormalDist

from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase, ProcessState


@dataclass(frozen=True, slots=True)
class IntervalEstimate:
    """What intervals between signs of life are taken to be before any was seen."""

    mean_s: float
    deviation_s: float


@dataclass(frozen=True, slots=True)
class IntervalPolicy:
    """Bounds and constants of the thresholds. The defaults find a stopped rank in less than 3 s.

    `phi` 8: one wrong suspicion in 10^8 intervals, the default of Akka's and Cassandra's detectors. `floor_s` is twice
    the stall that must never convict. `confirm_s`: how much longer a silence without a second source must last.
    `idle_s`: the limit of an idle rank that nobody waits for. It outlasts reclaim and the penalties of a cgroup.
    """

    phi: float = 8.0
    tolerated_stall_s: float = 0.5
    min_deviation_s: float = 0.1
    floor_s: float = 1.0
    ceiling_s: float = 10.0
    confirm_s: float = 0.5
    idle_s: float = 10.0
    window: int = 400
    estimates: Mapping[Phase, IntervalEstimate] = field(
        default_factory=lambda: {
            Phase.IDLE: IntervalEstimate(0.25, 0.1),
            Phase.DECODE: IntervalEstimate(0.25, 0.1),
            Phase.PREFILL: IntervalEstimate(
                0.75, 0.4
            ),  # a long prompt is computed in few, long collective-free stretches
        }
    )
    phase_timeouts_s: Mapping[Phase, float] = field(
        default_factory=lambda: {
            Phase.STARTING: math.inf,
            Phase.LOADING: math.inf,
            Phase.COMPILING: 900.0,
            Phase.REGROUPING: math.inf,
            Phase.PARKED: 60.0,
            Phase.STOPPED: math.inf,
        }
    )


class IntervalHistory:
    """The last intervals of one phase, and the limit that they give. `window` of them count."""

    PRIOR_SAMPLES = 20
    """As how many intervals the first estimate counts, until the window has pushed it out."""

    def __init__(self, policy: IntervalPolicy, estimate: IntervalEstimate) -> None:
        self._policy = policy
        self._z = NormalDist().inv_cdf(1.0 - 10.0**-policy.phi)
        self._intervals: deque[float] = deque()
        self._sum = self._sum_squares = 0.0
        for _ in range(self.PRIOR_SAMPLES // 2):
            self._append(max(estimate.mean_s - estimate.deviation_s, 0.0))
            self._append(estimate.mean_s + estimate.deviation_s)

    def add(self, interval_s: float) -> None:
        """Learn from an interval that ended. One beyond the limit counts as the limit: a rank that has become slow
        widens it, step by step. Intervals that say nothing about ranks at work must not come here (`progress`)."""
        self._append(min(max(interval_s, 0.0), self.limit_s))

    @property
    def mean_s(self) -> float:
        return self._sum / len(self._intervals)

    @property
    def deviation_s(self) -> float:
        variance = self._sum_squares / len(self._intervals) - self.mean_s**2
        return max(math.sqrt(max(variance, 0.0)), self._policy.min_deviation_s)

    @property
    def limit_s(self) -> float:
        """The silence from which a rank is suspect."""
        limit = self.mean_s + self._z * self.deviation_s + self._policy.tolerated_stall_s
        return min(max(limit, self._policy.floor_s), self._policy.ceiling_s)

    def phi(self, silent_s: float) -> float:
        """How suspicious a silence is; infinite where the probability is below what a float can say."""
        late = (silent_s - self._policy.tolerated_stall_s - self.mean_s) / self.deviation_s
        probability = 0.5 * math.erfc(late / math.sqrt(2.0))
        return -math.log10(probability) if probability > 0.0 else math.inf

    def _append(self, interval_s: float) -> None:
        self._intervals.append(interval_s)
        self._sum += interval_s
        self._sum_squares += interval_s**2
        if len(self._intervals) > self._policy.window:
            oldest = self._intervals.popleft()
            self._sum -= oldest
            self._sum_squares -= oldest**2


class SilenceLimits:
    """Limits of all phases. The ranks of a group share them: they run the same code on the same kind of machine."""

    def __init__(self, policy: IntervalPolicy) -> None:
        self._policy = policy
        self._histories = {phase: IntervalHistory(policy, estimate) for phase, estimate in policy.estimates.items()}

    def learn(self, phase: Phase, interval_s: float) -> None:
        if history := self._histories.get(phase):
            history.add(interval_s)

    def limit_s(self, phase: Phase) -> float:
        history = self._histories.get(phase)
        return history.limit_s if history else self._policy.phase_timeouts_s[phase]

    def phi(self, phase: Phase, silent_s: float) -> float | None:
        history = self._histories.get(phase)
        return history.phi(silent_s) if history else None


@dataclass(slots=True)
class RankTrack:
    """One incarnation as the reader has seen it.

    `silent_s`: since anything on its page changed. `stuck_s`: since it last advanced (epoch, step, phase or a counter).
    `halted_s`: for how long its process was seen stopped or stuck in the kernel. `disturbed`: in its present silence
    somebody hung, was stopped or died.

    When all ranks stall, that counts against none of them. So `silent_alone_s` is the part of `silent_s` in which some
    peer ran, and `waited_s` the part of `stuck_s` in which this rank did. The judge adds to them: it knows the group.
    """

    page: PageSnapshot
    silent_s: float = 0.0
    stuck_s: float = 0.0
    halted_s: float = 0.0
    silent_alone_s: float = 0.0
    waited_s: float = 0.0
    seen_alive: bool = False
    disturbed: bool = False

    @property
    def stopped(self) -> bool:
        return self.page.process in (ProcessState.STOPPED, ProcessState.TP_WORKER_STOPPED)

    @property
    def stopped_in_long_phase(self) -> bool:
        """Whether it is stopped in long work that a group waits for. One that starts is in no epoch."""
        return self.stopped and self.page.epoch > 0 and self.page.phase in (Phase.LOADING, Phase.COMPILING)

    @property
    def is_warming_up(self) -> bool:
        """Whether it compiles as part of its start, for which the daemon has the deadline."""
        return self.page.epoch == 0 and self.page.phase is Phase.COMPILING

    @property
    def halted(self) -> bool:
        return self.stopped or self.page.process is ProcessState.UNINTERRUPTIBLE

    @property
    def waits_on_host(self) -> bool:
        return _host_collective(self.page) is not None


class ObserverClock:
    """The reader's own time: how much of a gap between two observations counts."""

    def __init__(self, max_gap_s: float) -> None:
        self._max_gap_s = max_gap_s
        self._last_s: float | None = None
        self.stalled = False

    def advance(self, now_s: float) -> float:
        """Time that passed under observation. Sets `stalled` when more passed than one gap may last."""
        gap = 0.0 if self._last_s is None else now_s - self._last_s
        self._last_s = now_s
        self.stalled = gap > self._max_gap_s
        return min(max(gap, 0.0), self._max_gap_s)


class ProgressTracker:
    """Tracks of all ranks; of each rank, its newest incarnation only."""

    def __init__(self, limits: SilenceLimits) -> None:
        self._limits = limits
        self._tracks: dict[int, RankTrack] = {}
        self.beats_during: set[Collective] = set()
        """Kinds of collectives in which some rank was seen to beat while it waited."""

    def update(self, snapshots: Sequence[PageSnapshot], elapsed_s: float, reader_stalled: bool) -> list[RankTrack]:
        """Take in one observation. Ranks without a page are forgotten. Returns the tracks by rank."""
        newest: dict[int, PageSnapshot] = {}
        for page in snapshots:
            if page.rank not in newest or page.incarnation > newest[page.rank].incarnation:
                newest[page.rank] = page
        self._tracks = {
            rank: self._update_track(self._tracks.get(rank), newest[rank], elapsed_s, reader_stalled)
            for rank in sorted(newest)
        }
        tracks = list(self._tracks.values())
        if any(track.stopped for track in tracks):
            self.mark_disturbed()
        return tracks

    def mark_disturbed(self) -> None:
        """A rank is in trouble. The silence that all are in now is no habit of theirs: some do not run, the others wait
        for them. Nothing is learnt from it, or each hang would make the next one harder to see."""
        for track in self._tracks.values():
            track.disturbed = True

    def discount(self, seconds: float) -> None:
        """So much is taken off all times."""
        self.mark_disturbed()
        for track in self._tracks.values():
            track.silent_s, track.stuck_s, track.halted_s = (
                max(0.0, time_s - seconds) for time_s in (track.silent_s, track.stuck_s, track.halted_s)
            )
            track.silent_alone_s, track.waited_s = (
                max(0.0, one - seconds) for one in (track.silent_alone_s, track.waited_s)
            )

    def _update_track(
        self, track: RankTrack | None, page: PageSnapshot, elapsed_s: float, reader_stalled: bool
    ) -> RankTrack:
        if track is None or track.page.incarnation != page.incarnation:
            track = RankTrack(page)
        before, track.page = track.page, page
        track.seen_alive |= page.process is not ProcessState.GONE
        track.halted_s = track.halted_s + elapsed_s if track.halted else 0.0
        if _liveness_key(before) == _liveness_key(page):
            track.silent_s += elapsed_s
            track.stuck_s += elapsed_s
            return track
        if not reader_stalled and not track.disturbed and _is_representative_interval(before, page):
            self._limits.learn(before.phase, track.silent_s + elapsed_s)
        track.silent_s = 0.0
        track.disturbed = False
        same_position = _progress_key(before) == _progress_key(page)
        if same_position and not before.torn and not page.torn and (collective := _host_collective(page)) is not None:
            self.beats_during.add(collective)
        track.stuck_s = track.stuck_s + elapsed_s if same_position else 0.0
        return track


def _host_collective(page: PageSnapshot) -> Collective | None:
    """A host that beats while its device is in a collective does something else: it would not, if it waited."""
    kind = page.blocking_collective
    return kind if kind is Collective.SYNC or page.granularity is Granularity.COLLECTIVE else None


def _is_representative_interval(before: PageSnapshot, page: PageSnapshot) -> bool:
    """Whether the interval between two changes is the rank's own: one spent waiting inside a collective is not."""
    if before.phase is not page.phase or before.epoch != page.epoch:
        return False
    if before.allowance_ns > page.allowance_ns:  # long work, for which it has asked
        return False
    return not before.in_collective or before.granularity is Granularity.STEP


def _liveness_key(page: PageSnapshot) -> tuple[object, ...]:
    # A device advances the counters without touching the sequence, and so does a compiler change the phase.
    return (page.sequence, page.phase, page.allowance_ns, page.entered, page.completed)


def _progress_key(page: PageSnapshot) -> tuple[object, ...]:
    return (page.epoch, page.step, page.phase, page.allowance_ns, page.entered, page.completed)
