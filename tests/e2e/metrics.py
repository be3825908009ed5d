"""Read a running server's Prometheus metrics."""

import httpx

from bench.lib.metrics import parse_samples
from tests.e2e.cluster import PROMPTS, Cluster, expected_streams


def metric_total(url: str, name: str) -> float:
    """Return the sum of a metric over all its labels."""
    return sum(sample.value for sample in parse_samples(httpx.get(f"{url}/metrics").text, name))


def external_cache_hits(url: str) -> float:
    """Return the number of prompt tokens whose KV blocks came from host memory or from another server."""
    return metric_total(url, "vllm:external_prefix_cache_hits_total")


def draft_token_counts(url: str) -> dict[str, float]:
    """Return the numbers of `draft` and `accepted` tokens so far."""
    return {kind: metric_total(url, f"vllm:spec_decode_num_{kind}_tokens_total") for kind in ("draft", "accepted")}


def complete_on_rank(cluster: Cluster, rank: int) -> httpx.Response:
    body = {"prompt": PROMPTS[0], "max_tokens": 4, "temperature": 0}
    headers = {"X-data-parallel-rank": str(rank)}
    return httpx.post(f"{cluster.url}/v1/completions", json=body, headers=headers, timeout=60)


def serving_rank(cluster: Cluster, requested: int) -> int:
    """Send a request with a rank header, and return the rank that served it."""

    def finished() -> set[tuple[int, float]]:
        samples = parse_samples(httpx.get(f"{cluster.url}/metrics").text, "vllm:request_success_total")
        return {(int(sample.labels["engine"]), sample.value) for sample in samples if sample.value}

    before = finished()
    assert complete_on_rank(cluster, requested).json()["choices"][0]["text"] == expected_streams(PROMPTS[:1], 4)[0].text
    ((engine, _),) = cluster.wait_for(lambda: finished() - before)
    return engine
