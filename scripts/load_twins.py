"""Has vLLM's build for CUDA build the twin of each published command, and the daemon load it, without a GPU.

    FOLDER/bin/python scripts/load_twins.py [MODEL ...]

FOLDER is that of `configure_published.py`, and so is what stands for the driver. The first process of the first rank
builds its models in host memory, loads them, and loads all its experts once more as after a loss. No kernel runs, and
so weights stay in the layout of the checkpoint. Exit status 1 if a model is not built, or a slot differs.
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
    """Set up what a worker would. Returns a context in which no tensor is on a device."""
    import torch
    from vllm.distributed import parallel_state
    from vllm.model_executor.model_loader import base_loader
    from vllm.v1.worker.workspace import init_workspace_manager

    from elastic_daemon.rank.distributed.epoch_groups import EpochGroup

    class Nothing:
        def __init__(self, *_: Any, **__: Any) -> None:
            pass

    class OnHost(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function: Any, _: Any, arguments: Any = (), options: Any = None) -> Any:
            options = {name: value for name, value in (options or {}).items() if name != "pin_memory"}
            if str(options.get("device")) not in ("None", "meta"):
                options["device"] = host
            if function is torch.Tensor.to:
                arguments = [host if isinstance(one, str | torch.device) else one for one in arguments]
            return function(*arguments, **options)

    host = config.device_config.device = torch.device("cpu")
    sizes = {"TP": shards, "DP": ranks, "EP": ranks * shards, "EPLB": ranks * shards}
    for name in ("WORLD", "PP", "PCP", "DCP", "ETP", *sizes):
        setattr(parallel_state, f"_{name}", EpochGroup(name, 0, sizes.get(name, 1), host))
    torch.cuda.Stream = torch.cuda.Event = torch.Stream = torch.Event = Nothing
    torch.cuda.current_device = torch.accelerator.current_device_index = lambda: 0
    torch.accelerator.max_memory_allocated = lambda *_: 0
    base_loader.process_weights_after_loading = Nothing
    init_workspace_manager(host)
    return OnHost()


def load_one(published: Published, scratch: Path) -> int:
    import numpy as np
    from vllm.config import set_current_vllm_config

    from elastic_daemon.rank.experts import direct_load as direct_loads
    from elastic_daemon.rank.experts.initial_load import load_draft_model, load_target_model
    from elastic_daemon.rank.experts.slots import SlotAssignment
    from elastic_daemon.supervisor.start_policy import make_configure_request
    from elastic_daemon.vllm_compat.config.build import build_deployment
    from elastic_daemon.vllm_compat.config.rank import build_rank_config
    from elastic_daemon.vllm_compat.config.speculative import build_draft_config
    from elastic_daemon.vllm_compat.rank_plan import RankPlan
    from tests.contract.models import scaled_down
    from tests.support import scaled_down_drill

    if "AMD" in published.model:
        return 0
    print(f"\n{published.model} (GPUs: {published.gpus})", flush=True)
    # Humming, vLLM's own choice, asks the device while a layer is built.
    kernels = ("--moe-backend", "marlin", "--linear-backend", "marlin") * (published.weights == "NVFP4")
    command = scaled_down_drill.scale_down(
        published.flags, scaled_down.write_for(published.flags, scratch / "twins"), kernels
    )
    flags = shlex.join([command.model, *command.flags, "-dp", str(command.ranks), "-tp", str(command.shards)])
    asked = make_configure_request(replace(published, gpus="8", flags=flags).settings())
    deployment = build_deployment(asked.arguments, asked.ranks, asked.survive_losses, "cuda", experimental=True)
    plan = RankPlan(0, tuple(range(asked.ranks)), deployment.slots, str(scratch), shards=command.shards)
    config = build_rank_config(deployment.config, plan)
    with in_host_memory(config, asked.ranks, plan.shards), set_current_vllm_config(config):
        loaded = load_target_model(config)
        if (speculative := config.speculative_config) is not None:
            loaded = load_draft_model(build_draft_config(config, None), speculative.draft_model_config, "", loaded)
        for layer in loaded.experts.moe_layers:
            type(layer.routed_experts.quant_method).process_weights_after_loading = lambda *_: None
        column = loaded.placement.columns[0][:, : plan.slots_per_shard]
        with mock.patch.object(
            direct_loads, "build_permutation_plans", return_value={}
        ):  # most kernels would leave none
            direct = direct_loads.DirectLoader.create(loaded.slots, column, 1)
        lost = [SlotAssignment(*place, int(expert)) for place, expert in np.ndenumerate(column)]
        wrong = loaded.slots.find_wrong_slots(column)
        quick = [content for content in lost if content.layer in direct.plans]
        for content in quick:
            loaded.slots.clear(content)
        direct.load_from_checkpoint(quick)
        wrong += loaded.slots.find_wrong_slots(column)
    print(
        f"  models: {len(loaded.models)}; slots: {len(lost)}; loaded without the model's code: {len(quick)}", end="; "
    )
    print(f"other ones when loaded again: {len(wrong)}")
    return int(bool(wrong))


if __name__ == "__main__":
    folder = os.environ.get(configure_published.CHILD)
    sys.exit(
        configure_published.try_all(load_one, Path(folder), sys.argv[1:]) if folder else configure_published.main()
    )
