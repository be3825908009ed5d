"""Which rank keeps its peers waiting, and by how much.

All ranks of a group are as fast as the slowest, so speed is not to be seen in their counters, but in what they do
between two collectives: the page adds up time outside collectives ("worked") and inside ("waited"). The slowdown of a
rank is its work per collective relative to the median of its peers; the median over several windows keeps one long
prefill or one stall from naming anybody (peer comparison as in "Falcon", Wu et al. 2024, on fail-slow GPUs).

On a device, what it may have waited for its host ("starved") is no work of its own, but counts as that of its peers:
the device whose host is the last of all does not keep them waiting, and is compared with hosts that are ahead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase, counter_diff


@dataclass(frozen=True, slots=True)
class StragglerPolicy:
    """`slowdown`: from which factor a rank is named; `cleared`: below which it is no longer. Windows are of observed
    time; `min_work_s` is per collective, below it differences are noise. `stale_s`: when they are out of date."""

    slowdown_threshold: float = 2.0
    clear_threshold: float = 1.5
    stale_s: float = 60.0
    window_s: float = 1.0
    max_windows: int = 9
    min_windows: int = 5
    min_collectives: int = 8
    min_work_s: float = 50e-6


class StragglerDetector:
    """Windows of work of one epoch's group. A change of the group starts anew."""

    def __init__(self, policy: StragglerPolicy) -> None:
        self._policy = policy
        self._window_start: dict[tuple[int, int], PageSnapshot] = {}
        self._epoch = -1
        self._observed_s = 0.0
        self._idle_s = 0.0
        self._ratios: dict[int, deque[float]] = {}
        self._stragglers: dict[int, float] = {}

    def observe(
        self, group: Sequence[PageSnapshot], epoch: int, elapsed_s: float, shared_gpu: bool = False
    ) -> Mapping[int, float]:
        """Ranks to be named, with their slowdown.

        Nobody is while work is not timed in the same way on all of them, or `shared`: some are on one device and take
        turns on it, so that their times are not their own.
        """
        ways = {page.granularity for page in group}
        if shared_gpu or len(ways) != 1 or Granularity.STEP in ways:
            self._reset({}, -1)
            return {}
        pages = {(page.rank, page.incarnation): page for page in group if not page.torn}
        if epoch != self._epoch or len(pages) != len(group) or pages.keys() != self._window_start.keys():
            if len(pages) == len(group):
                self._reset(pages, epoch)
            return self._stragglers
        self._observed_s += elapsed_s
        self._idle_s = self._idle_s + elapsed_s if all(page.phase is Phase.IDLE for page in group) else 0.0
        if self._idle_s >= self._policy.stale_s:
            self._stragglers = {}
        if self._observed_s >= self._policy.window_s:
            self._close_window(pages)
        return self._stragglers

    def _reset(self, pages: dict[tuple[int, int], PageSnapshot], epoch: int) -> None:
        self._epoch, self._window_start, self._observed_s, self._ratios = epoch, pages, 0.0, {}
        self._idle_s, self._stragglers = 0.0, {}

    def _close_window(self, pages: dict[tuple[int, int], PageSnapshot]) -> None:
        work, own = {}, {}
        for identity, page in pages.items():
            start = self._window_start[identity]
            timed = counter_diff(page.timed, start.timed)
            if timed < self._policy.min_collectives:
                return  # idle or stuck: the window goes on
            worked, starved = (
                counter_diff(page.worked_ns, start.worked_ns),
                counter_diff(page.starved_ns, start.starved_ns),
            )
            work[page.rank] = max(worked, 0) * 1e-9 / timed
            own[page.rank] = max(worked - starved, 0) * 1e-9 / timed
        stale = self._observed_s >= self._policy.stale_s
        self._window_start, self._observed_s, self._idle_s = pages, 0.0, 0.0
        for rank in work:
            peers = [other for peer, other in work.items() if peer != rank]
            if peers:
                ratio = own[rank] / max(median(peers), self._policy.min_work_s)
                if stale and ratio < self._policy.clear_threshold:
                    self._ratios.pop(rank, None)  # with CUDA graphs, old windows would outvote new ones for long
                self._ratios.setdefault(rank, deque(maxlen=self._policy.max_windows)).append(ratio)
        self._stragglers = self._find_stragglers()

    def _find_stragglers(self) -> dict[int, float]:
        named = {}
        for rank, ratios in self._ratios.items():
            least = self._policy.clear_threshold if rank in self._stragglers else self._policy.slowdown_threshold
            if len(ratios) >= self._policy.min_windows and (slowdown := median(ratios)) >= least:
                named[rank] = slowdown
        return named
