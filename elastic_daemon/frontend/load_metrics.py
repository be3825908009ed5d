"""Corrects vLLM's load metrics for gateways and autoscalers.

Some of them read only the first or last series of a gauge, and would consider the server idle if that rank is absent.
All of them would miss the requests that have no rank.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.telemetry.exposition import MetricFamily, format_sample_name

ORCA_FORMAT_HEADER, ORCA_LOAD_HEADER = b"endpoint-load-metrics-format", b"endpoint-load-metrics"


@dataclass(frozen=True)
class GroupLoad:
    """The group's `waiting` requests, including those without a rank, and its mean `kv_cache_usage`.

    `is_saturated` means that requests wait for capacity. For `stalled_s`, the group has had requests or has not served,
    and has finished no step.
    """

    waiting: int = 0
    kv_cache_usage: float = 0.0
    is_saturated: bool = False
    stalled_s: float = 0.0


class OrcaLoadHeader:
    """ASGI middleware that adds the ORCA load header if a load balancer requests it.

    vLLM's version reads the local gauges, which only the first API server has, and reports just the last rank, which
    may be absent.
    """

    def __init__(self, app: ASGIApp, get_load: Callable[[], GroupLoad]) -> None:
        self._app, self._get_load = app, get_load

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        load_format = dict(reversed(scope.get("headers", ()))).get(ORCA_FORMAT_HEADER, b"").upper()
        if load_format not in (b"TEXT", b"JSON"):
            return await self._app(scope, receive, send)

        async def send_with_load(message: Message) -> None:
            if message["type"] == "http.response.start":
                header = ORCA_LOAD_HEADER, _format_load(load_format, self._get_load())
                message = {**message, "headers": [*message["headers"], header]}
            await send(message)

        # Hide the request header, or vLLM would add its own report.
        headers = [(name, value) for name, value in scope["headers"] if name != ORCA_FORMAT_HEADER]
        await self._app({**scope, "headers": headers}, receive, send_with_load)


def _format_load(load_format: bytes, load: GroupLoad) -> bytes:
    metrics = {"num_requests_waiting": float(load.waiting), "kv_cache_usage_perc": load.kv_cache_usage}
    text = ", ".join(f"named_metrics.{name}={value}" for name, value in metrics.items())
    return load_format + b" " + (text if load_format == b"TEXT" else json.dumps({"named_metrics": metrics})).encode()


LOAD_GAUGES = ("vllm:num_requests_running", "vllm:num_requests_waiting", "vllm:kv_cache_usage_perc")

WAITING_GAUGES = {"vllm:num_requests_waiting": "", "vllm:num_requests_waiting_by_reason": 'reason="deferred"'}
"""The gauges that include requests without a rank, each with the label of the series that counts them."""

LORA_INFO_GAUGE = "vllm:lora_requests_info"
CACHE_INFO_GAUGE = "vllm:cache_config_info"

_ENGINE_LABEL = re.compile(r'[{,]engine="(\d+)"')


def add_held_requests(families: Iterable[MetricFamily], held: int, ranks: Collection[int]) -> Iterator[MetricFamily]:
    """Add `held` requests without a rank to the series that `sort_serving_ranks_first` puts first."""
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
    """Fill the LoRA gauge from (adapter name, is running) pairs. Its value is the Unix time `now`.

    Gateways use this gauge's newest series. vLLM would keep every earlier one, and see one API server's adapters.
    """
    adapters = sorted(set(requests))
    labels = {
        "max_lora": str(max_loras),
        "running_lora_adapters": ",".join(name for name, running in adapters if running),
        "waiting_lora_adapters": ",".join(name for name, running in adapters if not running),
    }
    return _replace_gauge(families, LORA_INFO_GAUGE, [labels], now)


def set_cache_info(families: Iterable[MetricFamily], cache_labels: Iterable[dict[str, str]]) -> Iterator[MetricFamily]:
    """Fill the cache gauge with one series per current rank. vLLM writes it only once, for all possible ranks."""
    return _replace_gauge(families, CACHE_INFO_GAUGE, cache_labels, 1.0)


def _replace_gauge(
    families: Iterable[MetricFamily], gauge: str, series: Iterable[dict[str, str]], value: float
) -> Iterator[MetricFamily]:
    for family in families:
        if family.header.endswith(f" {gauge} gauge\n"):
            names = [format_sample_name(gauge, labels) for labels in series]
            yield MetricFamily.from_values(family.header, "\n".join(names), [value] * len(names))
        else:
            yield family


def sort_serving_ranks_first(text: str, ranks: Collection[int]) -> str:
    """Reorder the load gauges in an exposition so that the first and last series are of serving ranks.

    Absent ranks follow the lowest serving one. The series of each metric must be contiguous in `text`.
    """
    lowest = min(ranks, default=None)

    def sort_key(line: str) -> tuple[bool, bool]:
        rank = int(match[1]) if (match := _ENGINE_LABEL.search(line)) else -1
        return rank != lowest, rank in ranks

    for gauge in LOAD_GAUGES:
        if (first := text.find(f"\n{gauge}{{")) < 0:
            continue
        end = text.find("\n", text.rfind(f"\n{gauge}{{") + 1)
        lines = text[first + 1 : end].split("\n")
        text = "\n".join((text[:first], *sorted(lines, key=sort_key))) + text[end:]
    return text
