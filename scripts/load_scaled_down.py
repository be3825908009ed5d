"""Build and load the scaled-down model of each published command with vLLM's CUDA build, without a GPU.

    make test-cuda-build STAGES=load
    .venv/cuda-build/bin/python scripts/load_scaled_down.py [MODEL ...]

The fake driver is that of `configure_published.py`. Shard 0 of rank 0 builds its models in host memory, loads them,
and reloads all its experts as after a loss. No kernel runs, so the weights keep the checkpoint's layout.
Exits with status 1 if a model fails to build or a reloaded slot differs.
"""

from __future__ import annotations

import os
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import configure_published

if TYPE_CHECKING:
    from tests.contract.models.published_commands import Published


def in_host_memory(config: Any, ranks: int, shards: int) -> Any:
    """Initialize what a worker would, and return a context that keeps all tensors in host memory."""
    import torch
    from vllm.distributed import parallel_state
    from vllm.model_executor.model_loader import base_loader
    from vllm.v1.worker.workspace import init_workspace_manager

    from elastic_daemon.rank.distributed.epoch_groups import EpochGroup

    class Noop:
        def __init__(self, *_: Any, **__: Any) -> None:
            pass

    class OnHost(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
            kwargs = {name: value for name, value in (kwargs or {}).items() if name != "pin_memory"}
            if str(kwargs.get("device")) not in ("None", "meta"):
                kwargs["device"] = host
            if function is torch.Tensor.to:
                args = [host if isinstance(arg, str | torch.device) else arg for arg in args]
            return function(*args, **kwargs)

    host = config.device_config.device = torch.device("cpu")
    sizes = {"TP": shards, "DP": ranks, "EP": ranks * shards, "EPLB": ranks * shards}
    for name in ("WORLD", "PP", "PCP", "DCP", "ETP", *sizes):
        setattr(parallel_state, f"_{name}", EpochGroup(name, 0, sizes.get(name, 1), host))
    torch.cuda.Stream = torch.cuda.Event = torch.Stream = torch.Event = Noop
    torch.cuda.current_device = torch.accelerator.current_device_index = lambda: 0
    torch.accelerator.max_memory_allocated = lambda *_: 0
    base_loader.process_weights_after_loading = Noop
    init_workspace_manager(host)
    return OnHost()


def load_one(published: Published, scratch: Path) -> int:
    import numpy as np
    from vllm.config import set_current_vllm_config

    from elastic_daemon.head.supervisor.start_policy import make_configure_request
    from elastic_daemon.rank.experts import direct_load
    from elastic_daemon.rank.experts.initial_load import load_draft_model, load_target_model
    from elastic_daemon.rank.experts.slots import SlotAssignment
    from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
    from elastic_daemon.vllm_compat.config.rank import build_rank_config
    from elastic_daemon.vllm_compat.config.speculative import build_draft_config
    from elastic_daemon.vllm_compat.rank_plan import RankPlan
    from tests.contract.models import scaled_down
    from tests.support import scaled_down_drill

    if "AMD" in published.model:
        return 0
    print(f"\n{published.model} (GPUs: {published.gpus})", flush=True)
    # Humming, vLLM's default, queries the device while a layer is built.
    kernels = ("--moe-backend", "marlin", "--linear-backend", "marlin") * (published.weights == "NVFP4")
    command = scaled_down_drill.scale_down(
        published.flags, scaled_down.write_for(published.flags, scratch / "scaled-down"), kernels
    )
    flags = shlex.join([command.model, *command.flags, "-dp", str(command.ranks), "-tp", str(command.shards)])
    request = make_configure_request(replace(published, gpus="8", flags=flags).settings())
    deployment = build_deployment(request.arguments, request.ranks, request.survive_losses, "cuda", experimental=True)
    plan = RankPlan(0, tuple(range(request.ranks)), deployment.slots, str(scratch), shards=command.shards)
    config = build_rank_config(deployment.config, plan)
    with in_host_memory(config, request.ranks, plan.shards), set_current_vllm_config(config):
        loaded = load_target_model(config)
        if (speculative := config.speculative_config) is not None:
            loaded = load_draft_model(build_draft_config(config, None), speculative.draft_model_config, "", loaded)
        for layer in loaded.experts.moe_layers:
            type(layer.routed_experts.quant_method).process_weights_after_loading = lambda *_: None
        expert_map = loaded.placement.expert_maps[0][:, : plan.slots_per_shard]
        # Most kernels would need no plan.
        with mock.patch.object(direct_load, "build_permutation_plans", return_value={}):
            direct = direct_load.DirectLoader.create(loaded.slots, expert_map, 1)
        lost = [SlotAssignment(*place, int(expert)) for place, expert in np.ndenumerate(expert_map)]
        wrong = loaded.slots.find_wrong_slots(expert_map)
        direct_slots = [slot for slot in lost if slot.layer in direct.plans]
        for slot in direct_slots:
            loaded.slots.clear(slot)
        direct.load_from_checkpoint(direct_slots)
        wrong += loaded.slots.find_wrong_slots(expert_map)
    print(f"  models: {len(loaded.models)}; slots: {len(lost)}; loaded directly: {len(direct_slots)}", end="; ")
    print(f"wrong after reloading: {len(wrong)}")
    return int(bool(wrong))


if __name__ == "__main__":
    directory = os.environ.get(configure_published.CHILD)
    sys.exit(
        configure_published.try_all(load_one, Path(directory), sys.argv[1:])
        if directory
        else configure_published.main()
    )
