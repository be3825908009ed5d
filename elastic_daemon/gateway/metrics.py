"""The gateway's metrics, in memory that its workers share, so that any of them can answer a scrape."""

import mmap
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

PREFIX: Final = "elastic_gateway_"


class Count(Enum):
    """A metric's name, and the value of its label `reason`."""

    REQUESTS = "requests_total", ""
    IN_FLIGHT = "requests_in_flight", ""
    HELD = "requests_held", ""
    MOVED_BROKEN = "requests_moved_total", "broken"
    MOVED_SILENT = "requests_moved_total", "silent"
    MOVED_STOPPING = "requests_moved_total", "stopping"
    LOST_NO_UPSTREAM = "requests_lost_total", "no_upstream"
    LOST_MISMATCH = "requests_lost_total", "mismatch"
    LOST_SUSPECT = "requests_lost_total", "suspect"
    LOST_MEMORY = "requests_lost_total", "memory"
    LOST_SHUTDOWN = "requests_lost_total", "shutdown"


DESCRIPTIONS: Final = {
    "requests_total": "Requests for inference routes.",
    "requests_in_flight": "Requests for inference routes that have not ended.",
    "requests_held": "Requests that wait for a ready upstream.",
    "requests_moved_total": "Times that a request left an upstream before its end.",
    "requests_lost_total": "Requests that the gateway ended with an error.",
}
_SLOTS: Final = {count: slot for slot, count in enumerate(Count)}


class SharedCounts:
    """Create this before the workers fork. Each writes only its own row."""

    def __init__(self, workers: int) -> None:
        values = memoryview(mmap.mmap(-1, 8 * workers * len(Count))).cast("q")
        self._rows = [values[start : start + len(Count)] for start in range(0, len(values), len(Count))]
        self._row = self._rows[0]

    def claim_row(self, worker: int) -> None:
        """A worker that replaces another continues its counters, but not its gauges."""
        self._row = self._rows[worker]
        self._row[_SLOTS[Count.IN_FLIGHT]] = self._row[_SLOTS[Count.HELD]] = 0

    def add(self, count: Count, amount: int = 1) -> None:
        self._row[_SLOTS[count]] += amount

    def collect(self, upstreams: Iterable[tuple[str, bool]]) -> Iterator[Metric]:
        """`upstreams` are the URL of each, and whether it is ready."""
        families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {}
        for count, slot in _SLOTS.items():
            name, reason = count.value
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            family = families.setdefault(
                name, kind(PREFIX + name, DESCRIPTIONS[name], labels=["reason"] * bool(reason))
            )
            family.add_metric([reason] * bool(reason), sum(row[slot] for row in self._rows))
        yield from families.values()
        ready = GaugeMetricFamily(f"{PREFIX}upstream_ready", "1 if the upstream takes requests.", labels=["upstream"])
        for url, is_ready in upstreams:
            ready.add_metric([url], is_ready)
        yield ready
