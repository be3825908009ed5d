"""The slots, weights, expert safety and expected availability of each redundancy level.

GPUs fail and are repaired independently at constant rates, so the number of failed GPUs is a birth-death Markov chain.
The service is down while the remaining ranks cannot hold every expert, and during each shrink and rejoin.
The model ignores correlated failures, slower recoveries from disk, reduced throughput and software bugs.
"""

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from elastic_daemon.checkpoint.size.estimate import ModelSize
from elastic_daemon.cli.plan.arguments import DEFAULT_MTBF_HOURS, DEFAULT_RECOVERY_S, DEFAULT_REPAIR_HOURS
from elastic_daemon.controller.placement import (
    PlacementError,
    evenly_shared,
    minimum_ranks,
    slots_per_rank,
    survivable_losses,
)

GIB: Final = 2**30
HOURS_PER_YEAR: Final = 8766.0

MEMORY_UTILIZATION: Final = 0.92
"""vLLM's default `--gpu-memory-utilization`."""

MIN_KV_FRACTION: Final = 0.1
"""Fraction of GPU memory that a recommended plan leaves at least for KV cache and activations."""

WEIGHT_LOAD_BYTES_PER_S: Final = 1.8e9
"""Weight bytes per GPU and second of startup, with the checkpoint in the page cache. A rank with 31 GB of weights
served again 17 s after SIGKILL (docs/performance.md)."""

MAX_OPTIONS: Final = 16


@dataclass(frozen=True)
class FailureModel:
    """Mean times to failure and repair of one GPU (exponentially distributed), and the pause of a shrink or rejoin."""

    mtbf_hours: float = DEFAULT_MTBF_HOURS
    repair_hours: float = DEFAULT_REPAIR_HOURS
    recovery_s: float = DEFAULT_RECOVERY_S

    def __post_init__(self) -> None:
        if not self.mtbf_hours > 0 or not self.repair_hours >= 0 or not self.recovery_s >= 0:
            raise PlacementError(f"the MTBF must be positive, and repair and recovery times non-negative, got {self}")


@dataclass(frozen=True)
class RedundancyOption:
    """One redundancy level. `survive_losses` is the largest K with this slot count, so it equals `survivable_losses`.

    Bytes are per GPU. `no_capacity` and `pauses` are the expected fractions of time with too few ranks and in recovery.
    """

    survive_losses: int
    slots_per_rank: int
    redundant_experts: int
    expert_safety: int
    survivable_losses: int
    weight_bytes: float
    kv_bytes: float
    no_capacity: float
    pauses: float

    @property
    def fits(self) -> bool:
        return self.kv_bytes > 0

    @property
    def unavailability(self) -> float:
        """The fraction of time down. Prefer it to `availability`, which can round to 1."""
        return self.no_capacity + self.pauses

    @property
    def availability(self) -> float:
        return 1 - self.unavailability

    @property
    def downtime_s_per_year(self) -> float:
        return self.unavailability * HOURS_PER_YEAR * 3600


@dataclass(frozen=True)
class RestartEstimate:
    """The restart of a single rank after a GPU failure. `gpus` is its reduced TP size, or None if it needs a spare."""

    gpus: int | None
    seconds: float


def estimate_restart(model: ModelSize, shards: int, gpus: int | None) -> RestartEstimate:
    weights = model.bytes_with(model.experts)
    return RestartEstimate(gpus, math.ceil(weights / (gpus or shards) / WEIGHT_LOAD_BYTES_PER_S))


def list_options(
    model: ModelSize,
    ranks: int,
    gpu_bytes: float,
    failures: FailureModel,
    shards: int = 1,
    min_shards: int | None = None,
) -> list[RedundancyOption]:
    """Return one option per slot count, from no redundancy up to the first option that does not fit.

    `shards` is the TP size, and `min_shards` the smallest at which a single rank can restart. Raises PlacementError if
    a count or the memory size is not positive.
    """
    if min(ranks, shards) < 1 or not gpu_bytes > 0:
        raise PlacementError(f"cannot serve on {ranks * shards} GPUs with {gpu_bytes / GIB:g} GiB each")
    options: list[RedundancyOption] = []
    for slots in dict.fromkeys(_required_slots(model, ranks, losses, shards) for losses in range(ranks)):
        options.append(_build_option(model, ranks, slots, gpu_bytes, failures, shards, min_shards))
        if not options[-1].fits or len(options) == MAX_OPTIONS:
            break
    return options


def option_for_losses(
    model: ModelSize, ranks: int, losses: int, gpu_bytes: float, failures: FailureModel, shards: int = 1
) -> RedundancyOption:
    slots = _required_slots(model, ranks, losses, shards)
    return _build_option(model, ranks, slots, gpu_bytes, failures, shards, None)


def _required_slots(model: ModelSize, ranks: int, losses: int, shards: int) -> int:
    return evenly_shared(slots_per_rank(model.experts, ranks, losses), shards)


def _build_option(
    model: ModelSize,
    ranks: int,
    slots: int,
    gpu_bytes: float,
    failures: FailureModel,
    shards: int,
    min_shards: int | None,
) -> RedundancyOption:
    weights = model.bytes_with(slots) / shards
    losses = survivable_losses(model.experts, ranks, slots)
    needed = minimum_ranks(model.experts, slots) * shards  # the healthy GPUs of lost ranks form new ranks
    no_capacity, pauses = expected_downtime(ranks * shards, min_shards or needed, failures)
    return RedundancyOption(
        survive_losses=losses,
        slots_per_rank=slots,
        redundant_experts=ranks * slots - model.experts,
        expert_safety=min(ranks, ranks * slots // model.experts) - 1,
        survivable_losses=losses,
        weight_bytes=weights,
        kv_bytes=MEMORY_UTILIZATION * gpu_bytes - weights,
        no_capacity=no_capacity,
        pauses=pauses,
    )


@lru_cache(maxsize=4096)
def expected_downtime(gpus: int, needed: int, failures: FailureModel) -> tuple[float, float]:
    """Return the expected fractions of time with fewer than `needed` healthy GPUs, and in recovery pauses."""
    states = failed_gpu_distribution(gpus, failures)
    spare = gpus - needed
    # Transitions from k to k + 1 failures are as frequent as the reverse. Entering an outage adds no pause.
    crossings_per_hour = [probability * (gpus - k) / failures.mtbf_hours for k, probability in enumerate(states)]
    shrinks, rejoins = sum(crossings_per_hour[:spare]), sum(crossings_per_hour[: spare + 1])
    return sum(states[spare + 1 :]), (shrinks + rejoins) * failures.recovery_s / 3600


def failed_gpu_distribution(gpus: int, failures: FailureModel) -> list[float]:
    """Return the stationary probabilities of 0 to `gpus` failed GPUs.

    Healthy GPUs fail at rate 1 / MTBF and failed ones return at rate 1 / repair time; detailed balance gives the rest.
    """
    ratio = failures.repair_hours / failures.mtbf_hours
    weights = [1.0]
    for failed in range(gpus):
        weights.append(weights[-1] * (gpus - failed) * ratio / (failed + 1))
    total = sum(weights)
    return [weight / total for weight in weights]
