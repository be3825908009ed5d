"""Configures the model in the zygote and derives the controller's policy from it and the settings."""

import time
from dataclasses import dataclass, replace

from elastic_daemon.controller.placement import minimum_ranks, slots_per_rank
from elastic_daemon.controller.policy import AutoscaleConfig, Policy
from elastic_daemon.node.node import Node
from elastic_daemon.node.processes.launcher import warn_if_no_home
from elastic_daemon.node.resources import warn_if_oom_kills_cgroup
from elastic_daemon.node.runtime.state_files import choose_start_target, load_target
from elastic_daemon.settings.schema import AutoscaleMode, Device, RespreadMode, RestoreMode, Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.zygote_messages import Configure, ModelInfo

REGROUP_TIMEOUT_S = {Device.CPU: 3.0, Device.CUDA: 15.0}
"""NCCL connects in 0.3 s when warm, but takes seconds when ranks share a GPU and have just started."""
FENCE_TIMEOUT_PER_LAYER_S = {Device.CPU: 0.0, Device.CUDA: 0.06}
"""Outside CUDA graphs, each queued NCCL kernel takes up to 7 ms to see an abort: up to four per layer, in two steps."""


@dataclass(frozen=True)
class StartupConfig:
    min_ranks: int  # fewer ranks have too few slots for all experts
    policy: Policy
    model_info: ModelInfo


def make_configure_request(settings: Settings) -> Configure:
    return Configure(
        arguments=settings.vllm_flags,
        ranks=settings.data_parallel_size,
        max_ranks=settings.effective_max_ranks,
        survive_losses=settings.losses_to_survive,
        device=settings.device,
        ranks_per_gpu=settings.ranks_per_gpu,
        experimental=settings.experimental,
        single_node=settings.hosts_listen is None,
        stall_timeout_s=settings.start_timeout,
        kv_pool=not settings.kv_pool_off_reason,
        kv_pool_bytes=settings.kv_pool_bytes,
        integrity_checks=settings.integrity_checks_enabled,
        runtime_lora=settings.runtime_lora,
    )


async def configure_model(node: Node, settings: Settings, events: EventLog, commit: str) -> StartupConfig:
    """Have vLLM validate the flags and the model, and choose the initial number of ranks. Raise ElasticError.

    `commit` pins a Hugging Face model, unless it is empty.
    """
    warn_if_oom_kills_cgroup()
    warn_if_no_home()
    started = time.monotonic()
    model_info = await node.configure(replace(make_configure_request(settings), commit=commit))
    settings.check_autoscale_slots(model_info.experts, model_info.slots)
    fields = {
        "model": model_info.model,
        "experts": model_info.experts,
        "slots_per_rank": model_info.slots,
        "ranks": settings.data_parallel_size,
        "seconds": round(time.monotonic() - started, 2),
    }
    events.record("configured", fields)
    if model_info.untested_format:
        events.record("experimental", {"feature": f"weights in {model_info.untested_format} on GPUs"})
    if settings.device is Device.CUDA and settings.kv_pool_bytes and not model_info.kv_pool_refusal:
        events.record("experimental", {"feature": "the KV pool on GPUs"})
    min_ranks = minimum_ranks(model_info.experts, model_info.slots)
    start = choose_start_target(settings, load_target(settings), min_ranks, settings.effective_max_ranks)
    if start.event is not None:
        events.record(start.event, start.fields)
    if start.target <= min_ranks:
        hint = advise_redundancy(settings, start.target, model_info.experts, model_info.tp_size)
        reason = "the loss of one GPU stops serving until its rank has restarted"
        events.record("no_loss_survivable", {"reason": reason, "hint": hint})
    return make_startup_config(model_info, settings, start.target)


def advise_redundancy(settings: Settings, ranks: int, experts: int, tp_size: int) -> str:
    """Return what makes a group survive the loss of a GPU, if each of its `ranks` is needed."""
    if ranks < settings.data_parallel_size:
        return f"it was scaled down to {ranks}: run `elastic-daemon scale {ranks + 1}`"
    if ranks == 1 and tp_size > 1:
        return f"on the same GPUs, use --data-parallel-size {tp_size} --tensor-parallel-size 1 --survive-losses 1"
    if ranks == 1:
        return "with a second GPU, use --data-parallel-size 2 --survive-losses 1"
    if not settings.losses_to_survive:
        return "use --survive-losses 1, without num_redundant_experts in --eplb-config"
    needed = slots_per_rank(experts, ranks, 1) * ranks - experts
    return f"use --eplb-config.num_redundant_experts {needed}, or remove that option"


def make_startup_config(model_info: ModelInfo, settings: Settings, target: int) -> StartupConfig:
    policy = Policy(
        target=target,
        max_ranks=settings.effective_max_ranks,
        experts=model_info.experts,
        slots=model_info.slots,
        fence_per_layer_s=FENCE_TIMEOUT_PER_LAYER_S[settings.device],
        regroup_timeout_s=REGROUP_TIMEOUT_S[settings.device],
        host_copies=settings.host_copies_for_peers,
        replace_nodes=settings.evict_workers is not None,
        books_nodes=settings.agents is not None,
        survive_nodes=settings.survive_hosts or 0,
        integrity_checks=settings.integrity_checks_enabled,
    )
    min_ranks = minimum_ranks(model_info.experts, model_info.slots)
    return StartupConfig(min_ranks, update_policy(policy, settings), model_info)


def update_policy(policy: Policy, settings: Settings) -> Policy:
    """Return `policy` with its reloadable fields taken from `settings`."""
    return replace(
        policy,
        start_timeout_s=settings.rank_start_timeout,
        hold_timeout_s=settings.hold_timeout,
        restore=settings.restore is RestoreMode.AUTO,
        respread=settings.respread is RespreadMode.AUTO,
        drain_slow_ranks=settings.drain_slow_ranks,
        autoscale=make_autoscale_config(settings),
    )


def make_autoscale_config(settings: Settings) -> AutoscaleConfig | None:
    if settings.autoscale is AutoscaleMode.OFF:
        return None
    return AutoscaleConfig(
        mode=settings.autoscale.value,
        min_ranks=settings.effective_min_ranks,
        down_window_s=settings.autoscale_down_window,
        ttft_s=settings.autoscale_ttft,
        itl_s=settings.autoscale_itl,
    )
