"""The result of `plan`, and its JSON form."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from elastic_daemon.checkpoint.size.capacity import USEFUL_STEP_TOKENS, RankCapacity, default_batched_tokens
from elastic_daemon.checkpoint.size.traits import ModelTraits
from elastic_daemon.cli.plan.autoscaling import AutoscalePlan
from elastic_daemon.cli.plan.layout import Goal
from elastic_daemon.cli.plan.memory import HostMemory, KvPoolEstimate
from elastic_daemon.cli.plan.more_gpus import RanksNeeded
from elastic_daemon.cli.plan.recommendation import Planner, Recommendation
from elastic_daemon.cli.plan.redundancy import RedundancyOption, RestartEstimate


@dataclass(frozen=True)
class Launch:
    host_memory: HostMemory
    serve_command: str
    helm_values: dict[str, Any] | None
    no_helm_values_reason: str | None


@dataclass(frozen=True)
class Plan:
    """`chosen` and `launch` are None if nothing fits, or not what was `requested`, or if there is a `refusal`."""

    planner: Planner
    traits: ModelTraits
    options: Sequence[RedundancyOption]
    requested: Goal | None
    chosen: Recommendation | None
    refusal: str | None
    ranks_needed: RanksNeeded
    restart: RestartEstimate | None
    kv_pool: KvPoolEstimate
    autoscale: AutoscalePlan | None
    launch: Launch | None = None

    @property
    def ranks_after_loss(self) -> int:
        """The ranks that serve after all the losses that the recommendation is for. 0 if it survives none."""
        return self.planner.layout.ranks - self.chosen.goal.losses if self.chosen and self.chosen.goal.losses else 0

    @property
    def batched_tokens(self) -> int:
        """The recommended step size. All `options` are shown with it, so that their KV caches are comparable."""
        return (self.chosen or self.planner.size(self.requested or Goal(0))).capacity.batched_tokens

    def estimate_row(self, option: RedundancyOption) -> RankCapacity:
        return self.planner.with_steps(self.batched_tokens).estimate_capacity(option)

    def estimate_larger_steps(self) -> RankCapacity | None:
        """Return the same redundancy with the next step size worth trying, or None if steps have vLLM's default."""
        default = default_batched_tokens(self.planner.gpu_bytes)
        if self.chosen is None or self.batched_tokens >= default:
            return None
        doubled = min(default, 2 * self.batched_tokens)
        useful, nearest = (
            self.planner.with_steps(tokens).estimate_capacity(self.chosen.option)
            for tokens in (max(doubled, USEFUL_STEP_TOKENS), doubled)
        )
        return useful if useful.fits else nearest


def to_json(plan: Plan) -> dict[str, Any]:
    planner, chosen, after = plan.planner, plan.chosen, plan.ranks_after_loss
    capacity, node_loss = chosen.capacity if chosen else None, planner.size_for_node_loss()
    reduced = capacity.batched_tokens if capacity and capacity.is_batch_reduced else None
    larger = plan.estimate_larger_steps()
    return {
        "model": asdict(planner.model),
        "failures": asdict(planner.failures),
        "options": [_option_to_json(planner, option, plan.estimate_row(option)) for option in plan.options],
        "refusal": plan.refusal,
        "fault_tolerant": chosen and chosen.is_fault_tolerant,
        "ranks_needed": asdict(plan.ranks_needed),
        "recommended_survive_losses": chosen and chosen.goal.losses,
        "recommended_survive_hosts": chosen and chosen.goal.hosts,
        "recommended_max_num_batched_tokens": reduced,
        **_capacity_to_json(capacity, planner.layout.ranks),
        "larger_steps": _capacity_to_json(larger, planner.layout.ranks) if larger and larger.fits else None,
        "after_loss": {"ranks": after, **_requests_to_json(capacity, after)},
        **(asdict(plan.launch) if plan.launch else dict.fromkeys(Launch.__annotations__)),
        "survive_host": node_loss and _option_to_json(planner, node_loss.option, node_loss.capacity),
        "kv_pool": asdict(plan.kv_pool),
        "autoscale": plan.autoscale and _autoscale_to_json(plan.autoscale),
        **({"restart": asdict(plan.restart)} if plan.restart else {}),
    }


def _requests_to_json(capacity: RankCapacity | None, ranks: int) -> dict[str, object]:
    return {
        "kv_cache_tokens": capacity and capacity.count_tokens(ranks),
        "concurrent_requests": capacity and capacity.count_requests(ranks),
    }


def _capacity_to_json(capacity: RankCapacity | None, ranks: int) -> dict[str, object]:
    fields = ("max_model_len", "workspace_bytes", "kv_cache_bytes")
    return {
        **{name: capacity and getattr(capacity, name) for name in fields},
        "max_num_batched_tokens": capacity and capacity.batched_tokens,
        **_requests_to_json(capacity, ranks),
    }


def _option_to_json(planner: Planner, option: RedundancyOption, capacity: RankCapacity) -> dict[str, object]:
    properties = {name: getattr(option, name) for name in ("availability", "unavailability", "downtime_s_per_year")}
    fits = planner.estimate_capacity(option).fits  # with any step size
    return asdict(option) | {"fits": fits} | properties | _capacity_to_json(capacity, planner.layout.ranks)


def _autoscale_to_json(plan: AutoscalePlan) -> dict[str, object]:
    memory = {name: getattr(plan.option, name) for name in ("slots_per_rank", "weight_bytes", "kv_bytes", "fits")}
    return {
        "min_ranks": plan.min_ranks,
        "survive_losses": plan.survive_losses,
        **memory,
        "extra_weight_bytes": plan.extra_weight_bytes,
        **(asdict(plan.summary) if plan.summary else {}),
    }
