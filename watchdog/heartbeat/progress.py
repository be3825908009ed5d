"""Tracks how long each rank has been silent, and learns how long a healthy rank may be.

Durations never use a rank's own timestamps, which may come from another clock or time namespace. They are sums of the
gaps between the watchdog's observations, each capped, so a stalled watchdog or a clock jump cannot inflate them.

Limits come from a phi accrual failure detector (Hayashibara, Défago, Yared, Katayama: "The φ Accrual Failure Detector",
SRDS 2004). It models intervals as normally distributed, and phi is -log10 of the probability that a healthy rank is
silent for that long. As in Akka (`acceptable-heartbeat-pause`), a fixed pause is added, because a machine can stall for
half a second through no fault of a rank:

    limit = clamp(mean + z(phi) * max(deviation, minimum deviation) + tolerated stall, floor, ceiling)

Announced long work has fixed, wide limits, because its past intervals do not predict the next one. Startup, loading and
regrouping have none: they take as long as the storage does, and the daemon, which sees their progress, times them out.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import NormalDist

from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase, ProcessState


@dataclass(frozen=True, slots=True)
class IntervalEstimate:
    """The assumed interval between heartbeats, until real ones have been observed."""

    mean_s: float
    deviation_s: float


@dataclass(frozen=True, slots=True)
class IntervalPolicy:
    """The parameters of the limits. The defaults detect a stopped rank in less than 3 s."""

    phi: float = 8.0  # one false suspicion in 10^8 intervals, the default of Akka and Cassandra
    tolerated_stall_s: float = 0.5
    min_deviation_s: float = 0.1
    floor_s: float = 1.0  # twice the tolerated stall
    ceiling_s: float = 10.0
    confirm_s: float = 0.5  # how much longer a silence must last if no second source confirms it
    idle_s: float = 10.0  # for an idle rank that no peer waits for; outlasts memory reclaim and cgroup throttling
    window: int = 400
    estimates: Mapping[Phase, IntervalEstimate] = field(
        default_factory=lambda: {
            Phase.IDLE: IntervalEstimate(0.25, 0.1),
            Phase.DECODE: IntervalEstimate(0.25, 0.1),
            Phase.PREFILL: IntervalEstimate(0.75, 0.4),  # a long prompt has long stretches between collectives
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
    """The last `window` intervals of one phase, and the resulting limit."""

    PRIOR_SAMPLES = 20  # the weight of the initial estimate, until real intervals push it out of the window

    def __init__(self, policy: IntervalPolicy, estimate: IntervalEstimate) -> None:
        self._policy = policy
        self._z = NormalDist().inv_cdf(1.0 - 10.0**-policy.phi)
        self._intervals: deque[float] = deque()
        self._sum = self._sum_squares = 0.0
        for _ in range(self.PRIOR_SAMPLES // 2):
            self._append(max(estimate.mean_s - estimate.deviation_s, 0.0))
            self._append(estimate.mean_s + estimate.deviation_s)

    def add(self, interval_s: float) -> None:
        """Learn from an interval, capped at the limit so that a rank that has become slow widens it only gradually."""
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
        """The length of silence at which a rank becomes suspect."""
        limit = self.mean_s + self._z * self.deviation_s + self._policy.tolerated_stall_s
        return min(max(limit, self._policy.floor_s), self._policy.ceiling_s)

    def _append(self, interval_s: float) -> None:
        self._intervals.append(interval_s)
        self._sum += interval_s
        self._sum_squares += interval_s**2
        if len(self._intervals) > self._policy.window:
            oldest = self._intervals.popleft()
            self._sum -= oldest
            self._sum_squares -= oldest**2


class SilenceLimits:
    """The limits of all phases. All ranks share them, because they run the same code on the same kind of machine."""

    def __init__(self, policy: IntervalPolicy) -> None:
        self._policy = policy
        self._histories = {phase: IntervalHistory(policy, estimate) for phase, estimate in policy.estimates.items()}

    def learn(self, phase: Phase, interval_s: float) -> None:
        if history := self._histories.get(phase):
            history.add(interval_s)

    def limit_s(self, phase: Phase) -> float:
        history = self._histories.get(phase)
        return history.limit_s if history else self._policy.phase_timeouts_s[phase]


@dataclass(slots=True)
class RankTrack:
    """The observed history of one incarnation.

    A stall of all ranks counts against none of them, so the detector also maintains `silent_alone_s` and `waited_s`.
    """

    page: PageSnapshot
    silent_s: float = 0.0  # since anything on the page changed
    stuck_s: float = 0.0  # since the epoch, step, phase or a counter changed
    halted_s: float = 0.0  # for which the process has been stopped or in state D
    silent_alone_s: float = 0.0  # the part of `silent_s` in which some peer ran
    waited_s: float = 0.0  # the part of `stuck_s` in which this rank ran
    seen_alive: bool = False
    disturbed: bool = False  # some rank hung, stopped or died during the current silence

    @property
    def stopped(self) -> bool:
        return self.page.process in (ProcessState.STOPPED, ProcessState.TP_WORKER_STOPPED)

    @property
    def stopped_in_long_phase(self) -> bool:
        """True if the rank is stopped in long work that a group waits for. A starting rank has no epoch yet."""
        return self.stopped and self.page.epoch > 0 and self.page.phase in (Phase.LOADING, Phase.COMPILING)

    @property
    def is_warming_up(self) -> bool:
        """True if the rank is compiling at startup, which the daemon times out itself."""
        return self.page.epoch == 0 and self.page.phase is Phase.COMPILING

    @property
    def halted(self) -> bool:
        return self.stopped or self.page.process is ProcessState.UNINTERRUPTIBLE

    @property
    def waits_on_host(self) -> bool:
        return _host_collective(self.page) is not None


class ProgressTracker:
    """Keeps a `RankTrack` for the newest incarnation of each rank."""

    def __init__(self, limits: SilenceLimits) -> None:
        self._limits = limits
        self._tracks: dict[int, RankTrack] = {}
        self.beats_during: set[Collective] = set()  # kinds in which a waiting rank has been seen to beat

    def update(self, snapshots: Sequence[PageSnapshot], elapsed_s: float, reader_stalled: bool) -> list[RankTrack]:
        """Process one observation and return the tracks, sorted by rank. Ranks without a page are forgotten."""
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
        """Learn nothing from the current silence of any rank, or each hang would make the next one harder to detect."""
        for track in self._tracks.values():
            track.disturbed = True

    def discount(self, seconds: float) -> None:
        """Deduct `seconds` from all timers."""
        self.mark_disturbed()
        for track in self._tracks.values():
            for timer in ("silent_s", "stuck_s", "halted_s", "silent_alone_s", "waited_s"):
                setattr(track, timer, max(0.0, getattr(track, timer) - seconds))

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
    """Return the collective that the host itself waits in. A beat during a device's collective is from other work."""
    kind = page.blocking_collective
    return kind if kind is Collective.SYNC or page.granularity is Granularity.COLLECTIVE else None


def _is_representative_interval(before: PageSnapshot, page: PageSnapshot) -> bool:
    """Return True if an interval reflects the rank's own pace, unlike a wait inside a collective."""
    if before.phase is not page.phase or before.epoch != page.epoch:
        return False
    if before.allowance_ns > page.allowance_ns:  # announced long work
        return False
    return not before.in_collective or before.granularity is Granularity.STEP


def _liveness_key(page: PageSnapshot) -> tuple[object, ...]:
    # A device advances the counters, and a compiler changes the phase, without changing the sequence.
    return (page.sequence, page.phase, page.allowance_ns, page.entered, page.completed)


def _progress_key(page: PageSnapshot) -> tuple[object, ...]:
    return (page.epoch, page.step, page.phase, page.allowance_ns, page.entered, page.completed)
