"""Samples the group's load for the autoscaler. It reads the ledger, so it covers all API servers and costs nothing per
token. It has no clock.

A change of the group pauses clients and prefills moved requests again. The delays that this causes are left out, or
each change would ask for the next one.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence

from elastic_daemon.controller import protocol as p
from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.ledger_entry import LedgerEntry

LATENCY_WINDOW_S = 10.0
SETTLE_S = 2.0
"""Experts are respread for about this long after a change, which slows the steps."""
QUEUED_AFTER_S = 1.0
"""A shorter wait is usually for the end of the current step, and not for capacity."""


class RecentMean:
    """The mean of the values of the last `LATENCY_WINDOW_S`, with one bucket per sample."""

    def __init__(self) -> None:
        self._buckets: deque[tuple[float, float, int]] = deque()  # (time, sum, count)
        self._total, self._count = 0.0, 0

    def add(self, total: float, count: int = 1) -> None:
        self._total += total
        self._count += count

    def sample(self, now: float) -> float | None:
        self._buckets.append((now, self._total, self._count))
        self._total, self._count = 0.0, 0
        while self._buckets[0][0] < now - LATENCY_WINDOW_S:
            self._buckets.popleft()
        count = sum(bucket[2] for bucket in self._buckets)
        return sum(bucket[1] for bucket in self._buckets) / count if count else None


class LoadSampler[R]:
    def __init__(self, ledger: Ledger[R], age_s: Callable[[R], float]) -> None:
        """`age_s` returns the time since a request arrived."""
        self._ledger, self._age_s = ledger, age_s
        self._ttft, self._itl = RecentMean(), RecentMean()
        self._progress: list[tuple[LedgerEntry[R], float, int]] = []  # with its last token's time, and its tokens
        self._settled_at = -math.inf
        self._refused = 0

    def on_group_change(self, now: float) -> None:
        """Forget the latencies, which are those of another group."""
        self._ttft, self._itl, self._progress = RecentMean(), RecentMean(), []
        self._settled_at = now + SETTLE_S

    def on_first_token(self, entry: LedgerEntry[R], now: float) -> None:
        if (waited_s := self._age_s(entry.request)) <= now - self._settled_at:
            self._ttft.add(waited_s)
            if entry.output_token_ids:  # a pooling request has none
                self._progress.append((entry, now, len(entry.output_token_ids)))

    def sample(self, now: float, incarnations: Sequence[int], held: int, refused: int) -> p.LoadSampled | None:
        """Return the load on the serving `incarnations`, or None if there are none.

        `held` requests are not in the ledger yet. `refused` counts the refusals since startup.
        """
        ledger = self._ledger
        new_refusals, self._refused = max(refused - self._refused, 0), refused
        if not incarnations or ledger.num_resuming:
            self.on_group_change(now)
        if now >= self._settled_at:
            self._measure_itl()
        loads = [ledger.loads[incarnation] for incarnation in incarnations]
        if not (batch_slots := [load.capacity.max_num_seqs for load in loads if load.capacity is not None]):
            return None
        running = sum(min(load.running, load.requests) for load in loads)
        waiting = sum(load.requests - load.blocked_requests for load in loads) - running
        return p.LoadSampled(
            ranks=len(loads),
            batch_slots=min(batch_slots),
            requests=len(ledger) - ledger.num_suspended + held,
            running=running,
            queued=min(waiting, self._count_overdue(now)) if waiting > 0 else 0,
            refused=new_refusals if now >= self._settled_at else 0,
            kv_caches=sum(load.kv_cache_demand() for load in loads),
            prefill_steps=sum(load.prefill_share for load in loads),
            ttft_s=self._ttft.sample(now),
            itl_s=self._itl.sample(now),
        )

    def _measure_itl(self) -> None:
        """Add the tokens since the last sample. Finished requests count too, because their entries are kept."""
        for entry, since, tokens in self._progress:
            self._itl.add(entry.last_token_time - since, len(entry.output_token_ids) - tokens)
        self._progress = [
            (entry, entry.last_token_time, len(entry.output_token_ids))
            for entry in self._ledger.entries
            if entry.output_token_ids and self._settled_at <= entry.last_token_time
        ]

    def _count_overdue(self, now: float) -> int:
        if now - self._settled_at < QUEUED_AFTER_S:
            return 0
        return sum(self._age_s(entry.request) > QUEUED_AFTER_S for entry in self._ledger.unanswered)
