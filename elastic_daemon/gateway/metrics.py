"""The gateway's metrics, in memory that its workers share, so that any of them can answer a scrape."""

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import accumulate
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.mmap_dict import MmapedDict

from elastic_daemon.gateway.decisions.fleet import count_serving
from elastic_daemon.gateway.decisions.model_names import ModelNames
from elastic_daemon.gateway.decisions.protocol import Daemon, Loss, Move
from watchdog.system.linux import memfd_create

PREFIX: Final = "elastic_gateway_"
BUCKETS_S: Final = (0.005, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)

TOTALS: Final = {
    "requests_total": "Requests for inference routes.",
    "requests_unprotected_total": "Requests that could no longer move, because their memory was needed.",
    "requests_refused_total": "Requests that the gateway refused for lack of memory.",
    "requests_in_flight": "Requests for inference routes that have not ended.",
    "requests_held": "Requests that wait for a ready upstream.",
    "memory_bytes": "Memory for request bodies and journals.",
}
BY_REASON: Final = {
    "requests_moved_total": ("Times that a request left an upstream before its end.", Move),
    "requests_lost_total": ("Requests that the gateway ended with an error.", Loss),
}
HISTOGRAMS: Final = {
    "upstream_first_byte_seconds": "From a generation request's arrival to the first byte of its response's body.",
    "upstream_request_seconds": "From a generation request's arrival to its end.",
}
GAUGES: Final = ("requests_in_flight", "requests_held", "memory_bytes", "upstream_requests_in_flight")

Key = tuple[str, ...]


class Metrics:
    """Create this before the workers fork. Each writes only its own file."""

    def __init__(self, workers: int) -> None:
        self._paths = [f"/proc/self/fd/{memfd_create('gateway-metrics')}" for _ in range(workers)]
        for path in self._paths:
            MmapedDict(path).close()
        self._values: dict[Key, tuple[str, float]] = {}  # with the key as text
        self._file: MmapedDict
        self.worker: int

    def claim(self, worker: int) -> None:
        """A worker that replaces another continues its counters, but not its gauges."""
        self.worker, self._file = worker, MmapedDict(self._paths[worker])
        for text, value, _ in tuple(self._file.read_all_values()):
            self._values[key := tuple(json.loads(text))] = text, value
            if key[0] in GAUGES:
                self.set(0, *key)

    def set(self, value: float, *key: str) -> None:
        text = known[0] if (known := self._values.get(key)) else json.dumps(key)
        self._values[key] = text, value
        self._file.write_value(text, value, 0.0)

    def count(self, *key: str, amount: float = 1) -> None:
        self.set(self._values.get(key, ("", 0))[1] + amount, *key)

    def observe(self, name: str, upstream: str, seconds: float) -> None:
        self.count(name, upstream, str(bisect_left(BUCKETS_S, seconds)))
        self.count(name, upstream, "sum", amount=seconds)

    def read(self) -> Counter[Key]:
        """Return the sums of all workers."""
        values = Counter[Key]()
        for path in self._paths:
            for text, value, *_ in MmapedDict.read_all_values_from_file(path):
                values[tuple(json.loads(text))] += value
        return values

    def collect(self, daemons: Collection[Daemon], names: ModelNames) -> Iterator[Metric]:
        values = self.read()
        for name, description in TOTALS.items():
            kind = GaugeMetricFamily if name in GAUGES else CounterMetricFamily
            yield kind(PREFIX + name, description, values[name,])
        for name, (description, reasons) in BY_REASON.items():
            family = CounterMetricFamily(PREFIX + name, description, labels=["reason"])
            for reason in reasons:
                family.add_metric([reason], values[name, reason])
            yield family
        yield from _describe_upstreams(daemons, values)
        yield from _count_versions(daemons, names)


def sum_by_reason(values: Counter[Key], name: str) -> Counter[str]:
    return Counter({reason.value: int(values[name, reason]) for reason in BY_REASON[name][1]})


def _describe_upstreams(daemons: Collection[Daemon], values: Counter[Key]) -> Iterator[Metric]:
    def gauge(name: str, description: str, by_url: dict[str, float]) -> Metric:
        family = GaugeMetricFamily(f"{PREFIX}upstream_{name}", description, labels=["upstream"])
        for url, value in by_url.items():
            family.add_metric([url], value)
        return family

    urls = [one.url for one in daemons]
    yield gauge("ready", "1 if the upstream takes requests.", {one.url: one.is_ready for one in daemons})
    yield gauge("weight", "Its share of new conversations.", {one.url: one.weight for one in daemons})
    in_flight = {url: float(values["upstream_requests_in_flight", url]) for url in urls}
    yield gauge("requests_in_flight", "Requests that the upstream has.", in_flight)
    name, description = "upstream_requests_total", "Requests for inference routes, by their last upstream."
    requests = CounterMetricFamily(PREFIX + name, description, labels=["upstream", "status"])
    for key in sorted({*values, *((name, url, "200") for url in urls)}):
        if key[0] == name and key[1] in urls:
            requests.add_metric(key[1:], values[key])
    yield requests
    for name, description in HISTOGRAMS.items():
        histogram = HistogramMetricFamily(PREFIX + name, description, labels=["upstream"])
        for url in urls:
            counts = accumulate(values[name, url, str(index)] for index in range(len(BUCKETS_S) + 1))
            buckets = list(zip((*map(str, BUCKETS_S), "+Inf"), counts, strict=True))
            histogram.add_metric([url], buckets, values[name, url, "sum"])
        yield histogram


def _count_versions(daemons: Collection[Daemon], names: ModelNames) -> Iterator[Metric]:
    statuses = [one.status for one in daemons if one.status is not None and one.is_ready and one.weight]
    versions = {(name, status.weights, adapter) for status in statuses for name, adapter in status.models.items()}
    models = dict.fromkeys(names.dropped, 0) | Counter(name for name, *_ in versions)
    for metric, description, counts in (
        ("model_versions", "Different weights under one name.", models),
        ("adapter_versions", "Different weights under one name.", names.adapter_versions),
        ("model_daemons", "Ready daemons with a weight that serve the model.", count_serving(daemons)),
    ):
        family = GaugeMetricFamily(PREFIX + metric, description, labels=["model"])
        for name, count in sorted(counts.items()):
            family.add_metric([name], count)
        yield family
