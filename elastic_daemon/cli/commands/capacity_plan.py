"""What redundancy buys: slots, memory, safety and expected availability for each number of losses to survive. Pure.

GPUs fail and come back independently of each other, at constant rates, whatever the others do: the number of failed
ones is a birth-death Markov chain. Service is down while fewer ranks are left than hold every expert, and for the
pause of each shrink and each rejoin in between.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from elastic_daemon.cli.arguments import (
    DEFAULT_MTBF_HOURS,
    DEFAULT_RECOVERY_S,
    DEFAULT_REPAIR_HOURS,
    WEIGHT_LOAD_BYTES_PER_S,
)
from elastic_daemon.model_size import ModelSize
from elastic_daemon.model_size.tp_sizes import EMPTY_CONFIG, TextConfig, valid_tp_sizes
from elastic_daemon.placement import PlacementError, evenly_shared, minimum_ranks, slots_per_rank, survivable_losses

GIB: Final = 2**30
HOURS_PER_YEAR: Final = 8766.0

MEMORY_UTILIZATION: Final = 0.92
"""Share of a GPU's memory that vLLM uses unless told otherwise (`--gpu-memory-utilization`)."""

MIN_KV_FRACTION: Final = 0.1
"""A recommended plan leaves at least this share of a GPU's memory for KV cache and activations."""

MAX_OPTIONS: Final = 16


@dataclass(frozen=True)
class FailureModel:
    """Means of exponential times, in hours, of one GPU; and the pause of one shrink or rejoin.

    Raises PlacementError unless the first is positive, and none negative.
    """

    mtbf_hours: float = DEFAULT_MTBF_HOURS
    repair_hours: float = DEFAULT_REPAIR_HOURS
    recovery_s: float = DEFAULT_RECOVERY_S

    def __post_init__(self) -> None:
        if not self.mtbf_hours > 0 or not self.repair_hours >= 0 or not self.recovery_s >= 0:
            raise PlacementError(f"failure rates need positive hours and seconds, got {self}")


@dataclass(frozen=True)
class RedundancyOption:
    """One amount of redundancy. `survive_losses`: the largest K that has these slots, so also `survivable_losses`.

    Bytes are per GPU. `no_capacity` and `pauses`: expected share of time in which too few ranks are left, and in which
    the ranks recover.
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
        """To be kept as it is: 1 minus it rounds to 1."""
        return self.no_capacity + self.pauses

    @property
    def availability(self) -> float:
        return 1 - self.unavailability

    @property
    def downtime_s_per_year(self) -> float:
        return self.unavailability * HOURS_PER_YEAR * 3600


@dataclass(frozen=True)
class RestartEstimate:
    """What becomes of a rank without peers that loses a GPU. `gpus`: on so many of the others it starts again, None:
    it needs a spare one. `seconds`: an estimate of that start."""

    gpus: int | None
    seconds: float


def estimate_restart(
    model: ModelSize, gpu_bytes: float, shards: int, config: TextConfig = EMPTY_CONFIG
) -> RestartEstimate:
    weights = model.bytes_with(model.experts)
    gpus = max(_smaller_tp_sizes(weights, shards, gpu_bytes, config), default=None)
    return RestartEstimate(gpus, math.ceil(weights / (gpus or shards) / WEIGHT_LOAD_BYTES_PER_S))


def list_options(
    model: ModelSize,
    ranks: int,
    gpu_bytes: float,
    failures: FailureModel,
    shards: int = 1,
    config: TextConfig = EMPTY_CONFIG,
) -> list[RedundancyOption]:
    """One option for each number of slots, from no redundancy on to the first that no longer fits a GPU.

    `shards`: GPUs of each rank. Raises PlacementError for a number or an amount of memory that is not positive.
    """
    if min(ranks, shards) < 1 or not gpu_bytes > 0:
        raise PlacementError(f"{ranks * shards} GPUs with {gpu_bytes / GIB:g} GiB each can serve nothing")
    found: list[RedundancyOption] = []
    for losses in range(ranks):
        slots = _required_slots(model, ranks, losses, shards)
        if found and found[-1].slots_per_rank == slots:
            continue
        found.append(_build_option(model, ranks, slots, gpu_bytes, failures, shards, config))
        if not found[-1].fits or len(found) == MAX_OPTIONS:
            break
    return found


def node_loss_option(
    model: ModelSize, ranks: int, local_ranks: int, gpu_bytes: float, failures: FailureModel, shards: int = 1
) -> RedundancyOption | None:
    """What `--survive-hosts 1` takes with `local_ranks` on a host; None if that has all. Raises PlacementError."""
    if local_ranks < 1:
        raise PlacementError(f"a host has one rank at least, not {local_ranks}")
    if local_ranks >= ranks:
        return None
    return _build_option(
        model, ranks, _required_slots(model, ranks, local_ranks, shards), gpu_bytes, failures, shards, EMPTY_CONFIG
    )


def _required_slots(model: ModelSize, ranks: int, losses: int, shards: int) -> int:
    return evenly_shared(slots_per_rank(model.experts, ranks, losses), shards)


def recommend_option(options: Sequence[RedundancyOption], gpu_bytes: float) -> RedundancyOption | None:
    """The least redundancy with which running out of ranks costs less time than the recoveries do, as it then hardly
    gets better with more; the most that leaves `MIN_KV_FRACTION` of the memory if none does. None if nothing leaves
    that.
    """
    roomy = [option for option in options if option.kv_bytes >= MIN_KV_FRACTION * gpu_bytes]
    enough = [option for option in roomy if option.no_capacity <= option.pauses]
    return next(iter(enough or roomy[-1:]), None)


def _build_option(
    model: ModelSize, ranks: int, slots: int, gpu_bytes: float, failures: FailureModel, shards: int, config: TextConfig
) -> RedundancyOption:
    weights = model.bytes_with(slots) / shards
    losses = survivable_losses(model.experts, ranks, slots)
    needed = minimum_ranks(model.experts, slots) * shards  # GPUs of lost ranks make up new ones
    if ranks == 1:
        needed = min(_smaller_tp_sizes(weights * shards, shards, gpu_bytes, config), default=shards)
    no_capacity, pauses = expected_downtime(ranks * shards, needed, failures)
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


def _smaller_tp_sizes(rank_bytes: float, shards: int, gpu_bytes: float, config: TextConfig) -> list[int]:
    """Over how many GPUs a rank that is alone can be split instead."""
    room = (MEMORY_UTILIZATION - MIN_KV_FRACTION) * gpu_bytes
    return [count for count in valid_tp_sizes(config, shards)[1:] if rank_bytes / count < room]


def expected_downtime(gpus: int, needed: int, failures: FailureModel) -> tuple[float, float]:
    """Expected shares of time with fewer than `needed` of `gpus` up, and in pauses between states that serve."""
    states = failed_gpu_distribution(gpus, failures)
    spare = gpus - needed
    # The chain goes up from k to k + 1 failed as often as it comes back; a state that serves no more has no pause.
    crossings_per_hour = [probability * (gpus - k) / failures.mtbf_hours for k, probability in enumerate(states)]
    shrinks, rejoins = sum(crossings_per_hour[:spare]), sum(crossings_per_hour[: spare + 1])
    return sum(states[spare + 1 :]), (shrinks + rejoins) * failures.recovery_s / 3600


def failed_gpu_distribution(gpus: int, failures: FailureModel) -> list[float]:
    """Long-run probability of 0, 1, .. `gpus` failed ones.

    Each of the others fails at 1 / MTBF, each failed one comes back at 1 / repair time: neighbouring states hold
    each other in balance.
    """
    ratio = failures.repair_hours / failures.mtbf_hours
    weights = [1.0]
    for failed, more in pairwise(range(gpus + 1)):
        weights.append(weights[-1] * (gpus - failed) * ratio / more)
    total = sum(weights)
    return [weight / total for weight in weights]
