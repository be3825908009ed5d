"""Estimates from a sample of the load how many ranks it needs, without a profile of the model or the hardware."""

from elastic_daemon.controller import protocol as p

TARGET_UTILIZATION = 0.8
"""The share of a rank's batch slots, KV cache, token budget and latency targets to plan for."""

MAX_GROWTH = 2.0
"""Queues and latencies show that ranks are missing, but hardly how many. They ask for at most this multiple."""


def demand_in_ranks(sample: p.LoadSampled, ttft_s: float | None = None, itl_s: float | None = None) -> float:
    """Return the ranks that the sampled load needs: the largest of the estimates from each resource and target."""
    requests = sample.requests + sample.refused
    occupied = max(requests / sample.batch_slots, sample.kv_caches, sample.prefill_steps) / TARGET_UTILIZATION
    pressure = max(
        _queue_pressure(sample), _latency_pressure(sample.ttft_s, ttft_s), _latency_pressure(sample.itl_s, itl_s)
    )
    # A request runs on one rank, so more ranks than requests shorten no queue and no step.
    return max(occupied, min(sample.ranks * min(pressure, MAX_GROWTH), requests))


def _queue_pressure(sample: p.LoadSampled) -> float:
    """A standing queue or a refusal means that the ranks are full, whatever the resource that they lack."""
    unserved = sample.queued + sample.refused
    return (1 + unserved / max(sample.running, 1)) / TARGET_UTILIZATION if unserved else 0.0


def _latency_pressure(measured_s: float | None, target_s: float | None) -> float:
    """Return the multiple of the current size at which a latency would meet its target.

    A target that is met counts too. Otherwise the group would shrink to the size that missed it, and grow again.
    Between `TARGET_UTILIZATION` of the target and the target, the size stays.
    """
    if measured_s is None or target_s is None:
        return 0.0
    pressure = measured_s / (target_s * TARGET_UTILIZATION)
    return pressure if measured_s > target_s else min(pressure, 1.0)
