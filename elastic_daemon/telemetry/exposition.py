"""Fast rendering and merging of Prometheus metrics, with the same output as `prometheus_client.generate_latest`.

The library builds and escapes every sample on every scrape, which blocks the front end's event loop for 20 ms with
vLLM's 2,000 samples. This module caches the sample names and takes a tenth of that time. It reads private attributes
of the four basic types of metrics, so its tests compare it with the library.

Values stay in binary form until the end, so that those of several API servers can be sent and summed without text. With
72 ranks each has 24,000 samples, and parsing them would delay all tokens by half a second per scrape.
"""

from __future__ import annotations

import re
import sys
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain
from operator import attrgetter
from typing import Any

import numpy as np
import numpy.typing as npt
from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    Summary,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.metrics_core import Metric
from prometheus_client.utils import floatToGoString

_EXPONENT_THRESHOLD = 1e6
"""The text format follows Go, which writes larger numbers with an exponent."""

_read_cell = attrgetter("_value")
"""Reads one value of a metric. Its `get` would take a lock, which a single read does not need."""


@dataclass(frozen=True)
class MetricFamily:
    """The samples of one metric.

    `header` has the HELP and TYPE lines. `names` has one line per sample, with its labels, or is null if unchanged
    since the last message on this connection. `values` is a float64 array.
    """

    header: str
    names: str | None
    values: bytes

    @classmethod
    def from_values(cls, header: str, names: str, values: npt.ArrayLike) -> MetricFamily:
        return cls(header, names, np.asarray(values, dtype=np.float64).tobytes())

    @property
    def is_gauge(self) -> bool:
        return self.header.endswith(" gauge\n")

    def samples(self) -> Iterator[tuple[str, float]]:
        assert self.names is not None
        return zip(self.names.split("\n") if self.names else (), np.frombuffer(self.values).tolist(), strict=True)


def parse_families(text: str) -> Iterator[MetricFamily]:
    for header, lines in re.findall(r"^((?:# HELP .*\n)?# TYPE .*\n)((?:[^#\n].*\n)*)", text, flags=re.MULTILINE):
        samples = [line.rpartition(" ") for line in lines.split("\n")[:-1]]
        names = "\n".join(name for name, _, _ in samples)
        yield MetricFamily.from_values(header, names, [float(value) for _, _, value in samples])


def format_families(families: Iterable[MetricFamily]) -> str:
    return "".join([family.header + _format_samples(family) for family in families])


def _format_samples(family: MetricFamily) -> str:
    if not family.names:
        return ""
    template = family.names.replace("%", "%%").replace("\n", " %s\n") + " %s\n"
    values = [
        value if -_EXPONENT_THRESHOLD < value < _EXPONENT_THRESHOLD else floatToGoString(value)  # type: ignore[no-untyped-call]
        for value in array("d", family.values)
    ]
    return template % tuple(values)


def select_samples(text: str, names: Container[str]) -> str:
    """Keep the samples with these names, as `prometheus_client` does for the parameter `name[]`."""
    return "".join(match[0] for match in re.finditer(r"^([\w:]+).*\n", text, re.MULTILINE) if match[1] in names)


def merge_families(processes: Iterable[Iterable[MetricFamily]]) -> tuple[MetricFamily, ...]:
    """Merge the metrics of several processes: sum counters and histograms, and take the maximum of gauges.

    The maximum is correct because only one process sets the gauges that describe ranks.
    """
    by_header: dict[str, list[MetricFamily]] = defaultdict(list)
    for family in chain.from_iterable(processes):
        by_header[family.header].append(family)
    return tuple(map(_merge_family, by_header.values()))


def _merge_family(families: Sequence[MetricFamily]) -> MetricFamily:
    if families[0].header.endswith("_info gauge\n"):
        return families[0]  # if the labels differed between processes, a rank would get two series and break joins
    header, combine = families[0].header, np.maximum if families[0].is_gauge else np.add
    # Large families have identical names in all processes, so they are merged as whole arrays.
    by_names: dict[str, list[npt.NDArray[np.float64]]] = defaultdict(list)
    for family in families:
        by_names[family.names or ""].append(np.frombuffer(family.values))
    first, *others = (MetricFamily.from_values(header, names, combine.reduce(rows)) for names, rows in by_names.items())
    if not others:
        return first
    merged = dict(first.samples())
    for name, value in chain.from_iterable(other.samples() for other in others):
        merged[name] = combine(merged[name], value) if name in merged else value
    return MetricFamily.from_values(header, "\n".join(merged), list(merged.values()))


class SampleNameCache:
    """Omits unchanged sample names on one end of a connection (`compress`), and restores them on the other."""

    def __init__(self) -> None:
        self._last: dict[str, str | None] = {}

    def compress(self, families: Iterable[MetricFamily]) -> tuple[MetricFamily, ...]:
        last, self._last = self._last, {}
        compressed = []
        for family in families:
            self._last[family.header] = family.names
            compressed.append(replace(family, names=None) if family.names == last.get(family.header) else family)
        return tuple(compressed)

    def expand(self, families: Sequence[MetricFamily]) -> tuple[MetricFamily, ...]:
        # Interned, because the names are long and are compared across processes on every scrape.
        self._last |= {family.header: sys.intern(family.names) for family in families if family.names is not None}
        return tuple(replace(family, names=self._last[family.header]) for family in families)


class RegistryRenderer:
    """Renders one registry repeatedly, caching its sample names."""

    def __init__(self, registry: CollectorRegistry) -> None:
        disable_created_metrics()  # type: ignore[no-untyped-call]  # process-wide; the fast path omits `_created`
        self._registry = registry
        self._readers: dict[Any, _MetricReader] = {}

    def render(self) -> str:
        return format_families(self.collect())

    def collect(self) -> list[MetricFamily]:
        with self._registry._lock:
            collectors = list(self._registry._collector_to_names)
        return [family for collector in collectors for family in self._collect_families(collector)]

    def _collect_families(self, collector: Any) -> Iterable[MetricFamily]:
        if type(collector) in (Counter, Gauge, Histogram, Summary):
            if collector not in self._readers:
                self._readers[collector] = _MetricReader(collector)
            if (family := self._readers[collector].collect()) is not None:
                return (family,)
        return parse_families(generate_latest(collector).decode())


class _MetricReader:
    """Reads the values of one metric, and rebuilds its sample names only when its labels change."""

    def __init__(self, metric: Any) -> None:
        self._metric = metric
        self._header = _format_header(metric._get_metric())
        self._labels: list[tuple[str, ...]] = []
        self._names, self._sample_count = "", 0
        self._needs_quoting = not metric._name.replace(":", "_").isidentifier()

    def collect(self) -> MetricFamily | None:
        """Return None if the fast path does not apply, for example because the metric has `_created` samples."""
        metric = self._metric
        if self._needs_quoting:
            return None
        if metric._labelnames:
            with metric._lock:
                children = dict(metric._metrics)
        else:
            children = {(): metric}
        if self._labels != list(children):
            names = [name for labels, child in children.items() for name in self._sample_names(labels, child)]
            self._labels, self._names, self._sample_count = list(children), "\n".join(names), len(names)
        values = array("d", chain.from_iterable(map(_sample_values, children.values())))
        if len(values) != self._sample_count:
            return None
        return MetricFamily(self._header, self._names, values.tobytes())

    def _sample_names(self, label_values: tuple[str, ...], child: Any) -> list[str]:
        name, labels = self._metric._name, dict(zip(self._metric._labelnames, label_values, strict=True))
        return [format_sample_name(name + sample.name, labels | sample.labels) for sample in child._child_samples()]


def _sample_values(child: Any) -> list[float]:
    """Return the values in the order of `_child_samples`."""
    if "_child_samples" in vars(child):  # a gauge with `set_function`
        return [sample.value for sample in child._child_samples()]
    if isinstance(child, Summary):
        return [_read_cell(child._count), _read_cell(child._sum)]
    if not isinstance(child, Histogram):
        return [_read_cell(child._value)]
    values = list(accumulate(map(_read_cell, child._buckets)))
    values.append(values[-1])
    return [*values, _read_cell(child._sum)] if child._upper_bounds[0] >= 0 else values


def _format_header(family: Metric) -> str:
    name = family.name + "_total" if family.type == "counter" else family.name
    help_ = family.documentation.replace("\\", r"\\").replace("\n", r"\n")
    return f"# HELP {name} {help_}\n# TYPE {name} {family.type}\n"


def format_sample_name(name: str, labels: dict[str, str]) -> str:
    escaped = (
        (label, value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\""))
        for label, value in sorted(labels.items())
    )
    pairs = ",".join(f'{label}="{value}"' for label, value in escaped)
    return f"{name}{{{pairs}}}" if pairs else name


MetricValues = dict[str, list[tuple[list[str], list[float]]]]
"""By metric name, the label values and the raw values of each series."""


def dump_values(metrics: Iterable[Any]) -> MetricValues:
    def series(metric: Any) -> Iterable[tuple[tuple[str, ...], Any]]:
        return tuple(metric._metrics.items()) if metric._labelnames else [((), metric)]

    return {
        metric._name: [(list(labels), list(map(_read_cell, _cells(child)))) for labels, child in series(metric)]
        for metric in metrics
    }


def restore_values(metrics: Iterable[Any], saved: MetricValues) -> None:
    """Series whose labels or buckets differ, because another version saved them, start at 0."""
    for metric in metrics:
        for labels, values in saved.get(metric._name, ()):
            if len(labels) == len(metric._labelnames):
                cells = _cells(metric.labels(*labels) if labels else metric)
                for cell, value in zip(cells, values, strict=True) if len(cells) == len(values) else ():
                    cell.set(value)


def observe_repeated(histogram: Histogram, value: float, count: int) -> None:
    histogram._sum.inc(value * count)
    histogram._buckets[bisect_left(histogram._upper_bounds, value)].inc(count)


def _cells(child: Any) -> list[Any]:
    return [*child._buckets, child._sum] if isinstance(child, Histogram) else [child._value]
