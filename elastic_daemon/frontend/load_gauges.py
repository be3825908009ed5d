"""vLLM's gauges of load, for gateways and autoscalers. Some read only the first series or the last, and would take a
server for idle that lacks that rank. All would take one for idle whose requests have no rank. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator

from elastic_daemon.telemetry.exposition import sample_name
from elastic_daemon.telemetry.families import Family

GAUGES = ("vllm:num_requests_running", "vllm:num_requests_waiting", "vllm:kv_cache_usage_perc")

WAITING = {"vllm:num_requests_waiting": "", "vllm:num_requests_waiting_by_reason": 'reason="deferred"'}
"""Gauges that count requests without a rank, and the label of the series that does."""

ADAPTERS = "vllm:lora_requests_info"
CACHES = "vllm:cache_config_info"

_ENGINE = re.compile(r'[{,]engine="(\d+)"')


def with_held(families: Iterable[Family], held: int, ranks: Collection[int]) -> Iterator[Family]:
    """`held` requests have no rank. They wait in the series that `serving_first` puts first."""
    engine = f'engine="{min(ranks, default=0)}"'
    for family in families:
        if held and family.is_gauge and (label := WAITING.get(family.heading.split()[-2])) is not None:
            values = [value + held * (engine in name and label in name) for name, value in family.samples()]
            yield Family.of(family.heading, family.names or "", values)
        else:
            yield family


def with_adapters(
    families: Iterable[Family], requests: Iterable[tuple[str, bool]], max_loras: int, now: float
) -> Iterator[Family]:
    """`requests`: the adapter of each that has one, and whether it runs. `now`: seconds since 1970.

    Gateways go by the newest series of this gauge. Of several API servers only the first would set it, and knows the
    adapters of its own clients alone.
    """
    used = sorted(set(requests))
    labels = {
        "max_lora": str(max_loras),
        "running_lora_adapters": ",".join(adapter for adapter, runs in used if runs),
        "waiting_lora_adapters": ",".join(adapter for adapter, runs in used if not runs),
    }
    for family in families:
        is_it = family.heading.endswith(f" {ADAPTERS} gauge\n")
        yield Family.of(family.heading, sample_name(ADAPTERS, labels), [now]) if is_it else family


def with_caches(families: Iterable[Family], caches: Iterable[dict[str, str]]) -> Iterator[Family]:
    """`caches`: the labels of each member. vLLM writes this gauge once, for all ranks that there may ever be."""
    for family in families:
        if family.heading.endswith(f" {CACHES} gauge\n"):
            names = [sample_name(CACHES, labels) for labels in caches]
            yield Family.of(family.heading, "\n".join(names), [1.0] * len(names))
        else:
            yield family


def serving_first(text: str, ranks: Collection[int]) -> str:
    """`text`: an exposition, in which the series of a metric stand together. Absent ranks come right after the first
    one that serves, so that the last one serves too."""
    lowest = min(ranks, default=None)

    def place(line: str) -> tuple[bool, bool]:
        rank = int(found[1]) if (found := _ENGINE.search(line)) else -1
        return rank != lowest, rank in ranks

    for gauge in GAUGES:
        if (first := text.find(f"\n{gauge}{{")) < 0:
            continue
        end = text.find("\n", text.rfind(f"\n{gauge}{{") + 1)
        lines = text[first + 1 : end].split("\n")
        text = "\n".join((text[:first], *sorted(lines, key=place))) + text[end:]
    return text
