"""From settings and a model to the policy that the controller starts with."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace

from elastic_daemon.controller.policy import Policy
from elastic_daemon.placement import minimum_ranks
from elastic_daemon.process.launcher import ZygoteClient, warn_if_no_home
from elastic_daemon.process.resources import warn_if_oom_kills_cgroup
from elastic_daemon.process.state_files import choose_start_target, load_target
from elastic_daemon.settings.schema import Device, RespreadMode, RestoreMode, Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.zygote_messages import Configure, ModelInfo

REGROUP_TIMEOUT_S = {Device.CPU: 3.0, Device.CUDA: 15.0}
"""NCCL connects in a third of a second when it is warm, and in seconds when ranks share a GPU and have just started."""
FENCE_TIMEOUT_PER_LAYER_S = {Device.CPU: 0.0, Device.CUDA: 0.06}
"""Outside graphs, each queued kernel of NCCL takes up to 7 ms to see an abort: up to four a layer, in two steps."""


@dataclass(frozen=True)
class StartupConfig:
    """`model`: its name for clients. `min_ranks`: below them some expert has no slot."""

    model: str
    min_ranks: int
    policy: Policy
    model_info: ModelInfo


def make_configure_request(settings: Settings) -> Configure:
    """What vLLM is to judge."""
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
    )


async def configure_model(zygote: ZygoteClient, settings: Settings, events: EventLog) -> StartupConfig:
    """Have vLLM judge flags and model. Raises ElasticError."""
    warn_if_oom_kills_cgroup()
    warn_if_no_home()
    started = time.monotonic()
    judged = await zygote.call(make_configure_request(settings), ModelInfo)
    seconds = round(time.monotonic() - started, 2)
    events.record(
        "configured",
        {
            "model": judged.model,
            "experts": judged.experts,
            "slots_per_rank": judged.slots,
            "ranks": settings.data_parallel_size,
            "seconds": seconds,
        },
    )
    if judged.untested_format:
        events.record("experimental", {"feature": f"weights in {judged.untested_format} on GPUs"})
    min_ranks = minimum_ranks(judged.experts, judged.slots)
    start = choose_start_target(settings, load_target(settings), min_ranks, settings.effective_max_ranks)
    if start.event is not None:
        events.record(start.event, start.fields)
    return make_startup_config(judged, settings, start.target)


def make_startup_config(model_info: ModelInfo, settings: Settings, target: int) -> StartupConfig:
    """`target`: the number of ranks that are wanted."""
    policy = Policy(
        target=target,
        max_ranks=settings.effective_max_ranks,
        experts=model_info.experts,
        slots=model_info.slots,
        fence_per_layer_s=FENCE_TIMEOUT_PER_LAYER_S[settings.device],
        regroup_timeout_s=REGROUP_TIMEOUT_S[settings.device],
        # A rank that is always alone reads the checkpoint when it starts again, and has nobody to regroup with.
        host_copies=settings.host_copies_for_peers,
    )
    min_ranks = minimum_ranks(model_info.experts, model_info.slots)
    return StartupConfig(model_info.model, min_ranks, update_policy(policy, settings), model_info)


def update_policy(policy: Policy, settings: Settings) -> Policy:
    """With what a reload may change as `settings` have it."""
    return replace(
        policy,
        start_timeout_s=settings.start_timeout,
        hold_timeout_s=settings.hold_timeout,
        restore=settings.restore is RestoreMode.AUTO,
        respread=settings.respread is RespreadMode.AUTO,
    )
