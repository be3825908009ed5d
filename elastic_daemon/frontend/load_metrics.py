"""vLLM's gauges of load, for gateways and autoscalers. Some read only the first series or the last, and would take a
server for idle that lacks that rank. All would take one for idle whose requests have no rank. Pure.

The header in which a balancer that asks for it is told the load of this server (ORCA).

vLLM writes it from the gauges of the process that answers, which only the first API server has. And it names each rank
alike, so that the last one counts, which may be lost or has never come.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.telemetry.exposition import MetricFamily, format_sample_name

ORCA_FORMAT_HEADER, ORCA_LOAD_HEADER = b"endpoint-load-metrics-format", b"endpoint-load-metrics"


@dataclass(frozen=True)
class GroupLoad:
    """Of the whole group. `waiting`: requests, also those without a rank. `usage`: of its KV caches, on average."""

    wire_tag = "GroupLoad"
    waiting: int = 0
    kv_cache_usage: float = 0.0


class OrcaLoadHeader:
    """ASGI middleware."""

    def __init__(self, app: ASGIApp, get_load: Callable[[], GroupLoad]) -> None:
        self._app, self._get_load = app, get_load

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        form = next((value.upper() for name, value in scope.get("headers", ()) if name == ORCA_FORMAT_HEADER), None)
        if form not in (b"TEXT", b"JSON"):
            return await self._app(scope, receive, send)

        async def with_load(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {
                    **message,
                    "headers": [*message["headers"], (ORCA_LOAD_HEADER, _format_load(form, self._get_load()))],
                }
            await send(message)

        others = [
            (name, value) for name, value in scope["headers"] if name != ORCA_FORMAT_HEADER
        ]  # or vLLM answers too
        await self._app({**scope, "headers": others}, receive, with_load)


def _format_load(report_format: bytes, load: GroupLoad) -> bytes:
    named = {"num_requests_waiting": float(load.waiting), "kv_cache_usage_perc": load.kv_cache_usage}
    text = ", ".join(f"named_metrics.{name}={value}" for name, value in named.items())
    return report_format + b" " + (text if report_format == b"TEXT" else json.dumps({"named_metrics": named})).encode()


LOAD_GAUGES = ("vllm:num_requests_running", "vllm:num_requests_waiting", "vllm:kv_cache_usage_perc")

WAITING_GAUGES = {"vllm:num_requests_waiting": "", "vllm:num_requests_waiting_by_reason": 'reason="deferred"'}
"""Gauges that count requests without a rank, and the label of the series that does."""

LORA_INFO_GAUGE = "vllm:lora_requests_info"
CACHE_INFO_GAUGE = "vllm:cache_config_info"

_ENGINE_LABEL = re.compile(r'[{,]engine="(\d+)"')


def add_held_requests(families: Iterable[MetricFamily], held: int, ranks: Collection[int]) -> Iterator[MetricFamily]:
    """`held` requests have no rank. They wait in the series that `sort_serving_ranks_first` puts first."""
    engine = f'engine="{min(ranks, default=0)}"'
    for family in families:
        if held and family.is_gauge and (label := WAITING_GAUGES.get(family.header.split()[-2])) is not None:
            values = [value + held * (engine in name and label in name) for name, value in family.samples()]
            yield MetricFamily.from_values(family.header, family.names or "", values)
        else:
            yield family


def set_lora_info(
    families: Iterable[MetricFamily], requests: Iterable[tuple[str, bool]], max_loras: int, now: float
) -> Iterator[MetricFamily]:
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
        is_it = family.header.endswith(f" {LORA_INFO_GAUGE} gauge\n")
        yield (
            MetricFamily.from_values(family.header, format_sample_name(LORA_INFO_GAUGE, labels), [now])
            if is_it
            else family
        )


def set_cache_info(families: Iterable[MetricFamily], cache_labels: Iterable[dict[str, str]]) -> Iterator[MetricFamily]:
    """`caches`: the labels of each member. vLLM writes this gauge once, for all ranks that there may ever be."""
    for family in families:
        if family.header.endswith(f" {CACHE_INFO_GAUGE} gauge\n"):
            names = [format_sample_name(CACHE_INFO_GAUGE, labels) for labels in cache_labels]
            yield MetricFamily.from_values(family.header, "\n".join(names), [1.0] * len(names))
        else:
            yield family


def sort_serving_ranks_first(text: str, ranks: Collection[int]) -> str:
    """`text`: an exposition, in which the series of a metric stand together. Absent ranks come right after the first
    one that serves, so that the last one serves too."""
    lowest = min(ranks, default=None)

    def place(line: str) -> tuple[bool, bool]:
        rank = int(found[1]) if (found := _ENGINE_LABEL.search(line)) else -1
        return rank != lowest, rank in ranks

    for gauge in LOAD_GAUGES:
        if (first := text.find(f"\n{gauge}{{")) < 0:
            continue
        end = text.find("\n", text.rfind(f"\n{gauge}{{") + 1)
        lines = text[first + 1 : end].split("\n")
        text = "\n".join((text[:first], *sorted(lines, key=place))) + text[end:]
    return text
