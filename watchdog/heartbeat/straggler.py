"""Detects ranks that keep their peers waiting.

A group runs at the speed of its slowest rank, so counters do not show it, but the time between collectives does. A
rank's slowdown is its compute time per collective relative to its peers' median. A median over several windows keeps a
single long prefill or stall from blaming a rank (peer comparison as in "Falcon", Wu et al. 2024, on fail-slow GPUs).

Stalls that come and go escape that median, so the share of the time in which a rank alone stands still counts too.

Time in which a GPU may have waited for its host ("starved") is deducted from its own time, but not from its peers'. A
GPU whose host is the slowest is not at fault, and is compared with hosts that run ahead.
"""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median

from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase, counter_diff


@dataclass(frozen=True, slots=True)
class StragglerPolicy:
    slowdown_threshold: float = 2.0
    clear_threshold: float = 1.5
    stall_threshold: float = 0.2  # of the time; half of it clears a straggler
    stale_s: float = 60.0  # after which earlier windows are out of date
    window_s: float = 1.0  # of observed time
    max_windows: int = 9
    min_windows: int = 5
    min_collectives: int = 8
    min_work_s: float = 50e-6  # per collective; differences below this are noise


class StragglerDetector:
    """Compares the compute times of one group's ranks, and starts over when the group changes."""

    def __init__(self, policy: StragglerPolicy) -> None:
        self._policy = policy
        self._window_start: dict[tuple[int, int], PageSnapshot] = {}
        self._epoch = -1
        self._observed_s = 0.0
        self._idle_s = 0.0
        self._ratios: dict[int, deque[float]] = {}
        self._stalled_s = dict[int, float]()
        self._shares: dict[int, deque[float]] = {}  # of each window, in which the rank was stalled
        self._stragglers: dict[int, float] = {}

    def observe(
        self,
        group: Sequence[PageSnapshot],
        epoch: int,
        elapsed_s: float,
        shared_gpu: bool = False,
        stalled: Collection[int] = (),
    ) -> Mapping[int, float]:
        """Return the slowdown of each straggler, by rank.

        There are none if ranks are timed in different ways or per step, or if some take turns on a shared GPU.
        """
        granularities = {page.granularity for page in group}
        if shared_gpu or len(granularities) != 1 or Granularity.STEP in granularities:
            self._reset({}, -1)
            return {}
        pages = {(page.rank, page.incarnation): page for page in group if not page.torn}
        if epoch != self._epoch or len(pages) != len(group) or pages.keys() != self._window_start.keys():
            if len(pages) == len(group):
                self._reset(pages, epoch)
            return self._stragglers
        self._observed_s += elapsed_s
        self._stalled_s |= {rank: self._stalled_s.get(rank, 0.0) + elapsed_s for rank in stalled}
        self._idle_s = self._idle_s + elapsed_s if all(page.phase is Phase.IDLE for page in group) else 0.0
        if self._idle_s >= self._policy.stale_s:
            self._stragglers = {}
        if self._observed_s >= self._policy.window_s:
            self._close_window(pages)
        return self._stragglers

    def _reset(self, pages: dict[tuple[int, int], PageSnapshot], epoch: int) -> None:
        self._epoch, self._window_start, self._observed_s, self._ratios = epoch, pages, 0.0, {}
        self._idle_s, self._stragglers, self._stalled_s, self._shares = 0.0, {}, {}, {}

    def _close_window(self, pages: dict[tuple[int, int], PageSnapshot]) -> None:
        work, own = {}, {}
        for identity, page in pages.items():
            start = self._window_start[identity]
            timed = counter_diff(page.timed, start.timed)
            if timed < self._policy.min_collectives:
                return  # idle or stuck, so the window stays open
            worked = counter_diff(page.worked_ns, start.worked_ns)
            starved = counter_diff(page.starved_ns, start.starved_ns)
            work[page.rank] = max(worked, 0) * 1e-9 / timed
            own[page.rank] = max(worked - starved, 0) * 1e-9 / timed
        observed_s, stalled_s, self._stalled_s = self._observed_s, self._stalled_s, {}
        stale = observed_s >= self._policy.stale_s
        self._window_start, self._observed_s, self._idle_s = pages, 0.0, 0.0
        for rank in work:
            peers = [other for peer, other in work.items() if peer != rank]
            if peers:
                ratio = own[rank] / max(median(peers), self._policy.min_work_s)
                if stale and ratio < self._policy.clear_threshold:
                    self._ratios.pop(rank, None)  # with CUDA graphs, old windows would outvote new ones for long
                self._ratios.setdefault(rank, deque(maxlen=self._policy.max_windows)).append(ratio)
                shares = self._shares.setdefault(rank, deque(maxlen=self._policy.max_windows))
                shares.append(stalled_s.get(rank, 0.0) / observed_s)
        self._stragglers = self._find_stragglers()

    def _find_stragglers(self) -> dict[int, float]:
        stragglers, policy = {}, self._policy
        for rank, ratios in self._ratios.items():
            if len(ratios) >= policy.min_windows:
                is_known = rank in self._stragglers
                stalled = fmean(sorted(self._shares[rank])[:-2] or [0.0])  # one stall spans two
                if (slowdown := median(ratios)) >= (policy.clear_threshold if is_known else policy.slowdown_threshold):
                    stragglers[rank] = slowdown
                elif stalled >= policy.stall_threshold / (1 + is_known):
                    stragglers[rank] = 1 / max(1 - fmean(self._shares[rank]), 0.01)
        return stragglers
