"""The text of a registry, as `prometheus_client.generate_latest` gives it, in a tenth of its time.

vLLM has some two thousand samples, whose names and labels stay: the library makes an object of each sample, writes and
escapes it each time, and the event loop of the front end does nothing else for 20 ms. Counters, gauges and histograms
are read here without that; for it this module knows their private attributes, and its tests compare with the library.

Metrics as numbers beside their names, so that those of several processes are sent and added up without any text.

72 ranks have 24,000 samples in each API server. As text they would hold up the front end, and so all tokens, for half
a second at each reading. Pure.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain
from typing import Any

import numpy as np
import numpy.typing as npt
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.utils import floatToGoString

_EXPONENT_THRESHOLD = 1e6
"""Go, and so the format, writes larger numbers with an exponent."""


@dataclass(frozen=True)
class MetricFamily:
    """`heading`: its lines HELP and TYPE. `names`: a line for each sample, with its labels; null: as the last time on
    this connection. `values`: theirs, in float64."""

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
    for heading, lines in re.findall(r"^((?:# HELP .*\n)?# TYPE .*\n)((?:[^#\n].*\n)*)", text, flags=re.MULTILINE):
        samples = [line.rpartition(" ") for line in lines.split("\n")[:-1]]
        yield MetricFamily.from_values(
            heading, "\n".join(name for name, _, _ in samples), [float(value) for _, _, value in samples]
        )


def format_families(families: Iterable[MetricFamily]) -> str:
    lines = []
    for family in families:
        lines += [family.header, *[f"{name} {_format_value(value)}\n" for name, value in family.samples()]]
    return "".join(lines)


def merge_families(processes: Iterable[Iterable[MetricFamily]]) -> tuple[MetricFamily, ...]:
    """The same metrics of several processes as those of one: counters and histograms add up, of gauges the largest
    counts. A gauge that says what ranks do is set in one process only."""
    alike: dict[str, list[MetricFamily]] = defaultdict(list)
    for family in chain.from_iterable(processes):
        alike[family.header].append(family)
    return tuple(map(_merge_family, alike.values()))


def _merge_family(families: Sequence[MetricFamily]) -> MetricFamily:
    """All processes have the same names in the families that are large."""
    if families[0].header.endswith("_info gauge\n"):
        return families[0]  # its facts are labels: where processes differ, a rank would have two series, and joins fail
    heading, join = families[0].header, np.maximum if families[0].is_gauge else np.add
    values: dict[str, list[npt.NDArray[np.float64]]] = defaultdict(list)
    for family in families:
        values[family.names or ""].append(np.frombuffer(family.values))
    first, *others = (MetricFamily.from_values(heading, names, join.reduce(some)) for names, some in values.items())
    if not others:
        return first
    found = dict(first.samples())
    for name, value in chain.from_iterable(other.samples() for other in others):
        found[name] = join(found[name], value) if name in found else value
    return MetricFamily.from_values(heading, "\n".join(found), list(found.values()))


class SampleNameCache:
    """Those that one end of a connection has last said, or has last heard."""

    def __init__(self) -> None:
        self._last: dict[str, str | None] = {}

    def compress(self, families: Iterable[MetricFamily]) -> tuple[MetricFamily, ...]:
        """To be said."""
        last, self._last = self._last, {}
        shorter = []
        for family in families:
            self._last[family.header] = family.names
            shorter.append(replace(family, names=None) if family.names == last.get(family.header) else family)
        return tuple(shorter)

    def expand(self, families: Sequence[MetricFamily]) -> tuple[MetricFamily, ...]:
        """As they were heard."""
        # One object for the names of all processes: they are long, and compared at each reading.
        self._last |= {family.header: sys.intern(family.names) for family in families if family.names is not None}
        return tuple(replace(family, names=self._last[family.header]) for family in families)


def _format_value(value: float) -> str:
    if -_EXPONENT_THRESHOLD < value < _EXPONENT_THRESHOLD:
        return repr(value)
    return str(floatToGoString(value))  # type: ignore[no-untyped-call]


FAST_PATH_TYPES = (Counter, Gauge, Histogram)


class RegistryRenderer:
    """What is asked for again and again of one registry."""

    def __init__(self, registry: CollectorRegistry) -> None:
        """From here on this process tells no times of creation: nobody looks at them, and they are not read here."""
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self._registry = registry
        self._readers: dict[Any, _MetricReader] = {}

    def render(self) -> str:
        return format_families(self.collect())

    def collect(self) -> list[MetricFamily]:
        return [family for collector in self._collectors for family in self._collect_families(collector)]

    @property
    def _collectors(self) -> list[Any]:
        """In the order of the library."""
        with self._registry._lock:
            return list(self._registry._collector_to_names)

    def _collect_families(self, collector: Any) -> Iterable[MetricFamily]:
        if type(collector) in FAST_PATH_TYPES:
            read = self._readers.get(collector)
            if read is None:
                read = self._readers[collector] = _MetricReader(collector)
            if (family := read.collect()) is not None:
                return (family,)
        return parse_families(
            "".join(generate_latest(_SingleFamilyRegistry(family)).decode() for family in collector.collect())
        )


class _MetricReader:
    """A counter, gauge or histogram of the library, with the names of its samples."""

    def __init__(self, metric: Any) -> None:
        self._metric = metric
        self._header = _format_header(metric._get_metric())
        self._labels: list[tuple[str, ...]] = []
        self._names, self._sample_count = "", 0

    def collect(self) -> MetricFamily | None:
        """None where the library has other samples than those that are read here, such as times of creation."""
        metric = self._metric
        if not metric._name.replace(":", "_").isidentifier():  # it needs quotes
            return None
        if metric._labelnames:
            with metric._lock:
                children = dict(metric._metrics)
        else:
            children = {(): metric}
        if self._labels != list(children):
            names = [name for labels, child in children.items() for name in self._sample_names(labels, child)]
            self._labels, self._names, self._sample_count = list(children), "\n".join(names), len(names)
        values = list(chain.from_iterable(map(_sample_values, children.values())))
        return (
            MetricFamily.from_values(self._header, self._names, values) if len(values) == self._sample_count else None
        )

    def _sample_names(self, labels: tuple[str, ...], child: Any) -> list[str]:
        name, own = self._metric._name, dict(zip(self._metric._labelnames, labels, strict=True))
        return [format_sample_name(name + sample.name, {**own, **sample.labels}) for sample in child._child_samples()]


def _sample_values(child: Any) -> list[float]:
    """In the order of the library's samples."""
    if "_child_samples" in vars(child):  # a gauge that asks a function
        return [sample.value for sample in child._child_samples()]
    if not isinstance(child, Histogram):
        return [child._value.get()]
    values = list(accumulate([bucket.get() for bucket in child._buckets]))
    values.append(values[-1])
    return [*values, child._sum.get()] if child._upper_bounds[0] >= 0 else values


def _format_header(family: Metric) -> str:
    name = family.name + "_total" if family.type == "counter" else family.name
    help_ = family.documentation.replace("\\", r"\\").replace("\n", r"\n")
    return f"# HELP {name} {help_}\n# TYPE {name} {family.type}\n"


def format_sample_name(name: str, labels: dict[str, str]) -> str:
    escaped = (
        (label, value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\""))
        for label, value in sorted(labels.items())
    )
    told = ",".join(f'{label}="{value}"' for label, value in escaped)
    return f"{name}{{{told}}}" if told else name


class _SingleFamilyRegistry(CollectorRegistry):
    """A registry of one family as it is now."""

    def __init__(self, family: Metric) -> None:
        super().__init__()
        self._family = family

    def collect(self):  # type: ignore[no-untyped-def]
        yield self._family
