"""RegistryRenderer produces the same text as prometheus_client, and metrics of several processes merge correctly."""

import math

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info, Summary, generate_latest
from prometheus_client.metrics_core import Metric

from elastic_daemon.telemetry.exposition import (
    RegistryRenderer,
    SampleNameCache,
    format_families,
    merge_families,
    parse_families,
)

TO_METRIC_NAME = str.maketrans("+-.", "___")


def merged(texts):
    return format_families(merge_families(map(parse_families, texts)))


@pytest.fixture
def registry() -> CollectorRegistry:
    registry = CollectorRegistry()
    counter = Counter("vllm:tokens", 'back\\slash and\nline and "quotes"', ["model_name", "engine"], registry=registry)
    counter.labels('a"b\\c\nd', "0").inc(3)
    counter.labels("100%s %", "0").inc()
    counter.labels("plain", "1").inc(1e9)
    for number, value in enumerate((0.0, -1.5, math.nan, math.inf, -math.inf, 12345678.9)):
        Gauge(f"gauge_{number}", "", registry=registry).set(value)
    labelled = Gauge("by_state", "states", ["z", "a"], registry=registry)
    labelled.labels("1", "2").set(7)
    histogram = Histogram("seconds", "of something", ["engine"], registry=registry)
    histogram.labels("0").observe(0.3)
    Histogram("never", "observed", ["engine"], registry=registry)
    Summary("size", "of something", registry=registry).observe(2)
    Histogram("below_zero", "has no sum", buckets=(-1.0, 1.0), registry=registry).observe(0.5)
    for value in (999999.0, 1e6, 1234567.0, 1e16, -1e6, 1e-7, 5):
        Gauge(f"number_{value:g}".translate(TO_METRIC_NAME), "", registry=registry).set(value)
    Gauge("computed", "a function", registry=registry).set_function(lambda: 7.5)
    mixed = Gauge("mixed", "a function and a value", ["of"], registry=registry)
    mixed.labels("one").set_function(lambda: 1.5)
    mixed.labels("other").set(2)
    Gauge("no_child", "yet", ["of"], registry=registry)
    Info("build", "of this", registry=registry).info({"version": "1"})
    return registry


def test_same_text_as_the_library(registry: CollectorRegistry) -> None:
    renderer = RegistryRenderer(registry)
    for _ in range(2):
        assert renderer.render().splitlines() == generate_latest(registry).decode().splitlines()


def test_values_are_read_on_each_render(registry: CollectorRegistry) -> None:
    renderer = RegistryRenderer(registry)
    before = renderer.render()
    more = Counter("more", "of it", registry=registry)
    more.inc(5)
    assert "more_total 5.0" in renderer.render()
    assert "more" not in before
    more.inc()
    assert "more_total 6.0" in renderer.render()


def test_removed_child(registry: CollectorRegistry) -> None:
    renderer = RegistryRenderer(registry)
    gauge = Gauge("some", "of them", ["of"], registry=registry)
    gauge.labels("one").set(1)
    gauge.labels("other").set(2)
    assert 'some{of="one"} 1.0' in renderer.render()
    gauge.remove("one")
    assert renderer.render() == generate_latest(registry).decode()


def test_custom_collector() -> None:
    class CustomCollector:
        def collect(self) -> list[Metric]:
            family = Metric("odd", "things", "unknown")
            family.add_sample("odd", {"a": "b"}, 1.0)
            return [family]

    registry = CollectorRegistry()
    registry.register(CustomCollector())  # type: ignore[arg-type]
    assert RegistryRenderer(registry).render() == generate_latest(registry).decode()


def test_merge_sums_counters_and_takes_the_maximum_of_gauges() -> None:
    texts = []
    for factor in (1, 2):
        process_registry = CollectorRegistry()
        Counter("tokens", "a counter, and no gauge", ["engine"], registry=process_registry).labels("0").inc(
            factor * 1e6
        )
        Gauge("running", "of ranks", registry=process_registry).set(3.0 if factor == 1 else 0.0)
        histogram = Histogram("seconds", "of something", buckets=(1.0,), registry=process_registry)
        histogram.observe(0.5 * factor)
        texts.append(RegistryRenderer(process_registry).render())
    lines = merged(texts).splitlines()
    assert [line for line in lines if line.startswith("#")] == [
        line for line in texts[0].splitlines() if line[0] == "#"
    ]
    assert 'tokens_total{engine="0"} 3e+06' in lines
    assert "running 3.0" in lines
    assert 'seconds_bucket{le="1.0"} 2.0' in lines and "seconds_sum 1.5" in lines
    assert merged(texts[:1]) == texts[0]


def test_merge_keeps_samples_of_only_one_process():
    first, second = (f'# TYPE a counter\na{{of="{name}"}} 1.0\n# TYPE b counter\nb 1.0\n' for name in "xy")
    assert merged([first, second]) == '# TYPE a counter\na{of="x"} 1.0\na{of="y"} 1.0\n# TYPE b counter\nb 2.0\n'


def test_names_are_resent_only_after_a_change(registry):
    renderer, sender, receiver = RegistryRenderer(registry), SampleNameCache(), SampleNameCache()
    late = Counter("late", "", ["path"], registry=registry)

    def with_names():
        compressed = sender.compress(renderer.collect())
        assert format_families(receiver.expand(compressed)) == generate_latest(registry).decode()
        return [family.header.split()[2] for family in compressed if family.names is not None]

    assert len(with_names()) > 5
    assert with_names() == []
    for path in ("/a", "/b"):
        late.labels(path).inc()
        assert with_names() == ["late_total"]
        late.labels(path).inc()
        assert with_names() == []


def test_merge_takes_info_gauges_from_the_first_process():
    first, second = (f'# TYPE cache_info gauge\ncache_info{{blocks="{blocks}",engine="0"}} 1.0\n' for blocks in (8, 4))
    assert merged([first, second]) == first
