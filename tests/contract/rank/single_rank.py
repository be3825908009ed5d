"""Builds a CPU rank for a group of one. Arguments: MODEL SCRATCH_DIR MAX_RANKS.

It prints one JSON object:

- `balanced`: EPLB is enabled. `tables`: the number of layers that route through an EPLB table.
- `alone`, `with_peer`: the tokens that each layer's experts get in a step of eight, in groups of one and two.
- `late`: how many vLLM modules it imported despite preloading, and whether it replaced kernels again.
- `damage`: the names in the report of an injected fault, and the tensors in which the weight check then finds it.
- `shared_state`: the digest that a light start must reproduce, of this model and of a quantized one.
"""

import importlib
import json
import sys
from typing import Any

import torch
from vllm.v1.engine.core import EngineCore

from elastic_daemon.controller.placement import initial
from elastic_daemon.rank.fault_injection import _corrupt
from elastic_daemon.rank.preload import preload_for_ranks
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from elastic_daemon.wire.corruption_fault import Corruption

TOKENS = 8
KERNELS = "vllm.v1.sample.rejection_sampler"
"""One of the modules of vLLM 0.32 whose kernels are replaced on CPU."""
FLAGS = ("--max-model-len", "64", "--max-num-seqs", "8", "--max-num-batched-tokens", "64")


def main(model: str, scratch_dir: str, max_ranks: str) -> None:
    deployment = build_deployment(["--model", model, *FLAGS], 1, 0, "cpu", max_ranks=int(max_ranks))
    preload_for_ranks(deployment.config)
    kernels = importlib.import_module(KERNELS) if VLLM.has_runner_v1 else None
    modules, kernel = set(sys.modules), getattr(kernels, "expand_kernel", None)
    plan = RankPlan(0, (0,), deployment.slots, scratch_dir, integrity_checks=True)
    executor: Any = EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False).model_executor
    late = [name for name in sys.modules.keys() - modules if name.startswith("vllm")]
    worker = get_driver_worker(executor)
    layers = worker.model_runner._moe_model.moe_layers
    seen: list[int] = []
    for layer in layers:
        experts = layer.routed_experts.quant_method.moe_kernel.fused_experts
        experts.apply = _counting(experts.apply, seen)
    result = {
        "late": [len(late), getattr(kernels, "expand_kernel", None) is not kernel],
        "balanced": worker.parallel_config.enable_eplb,
        "tables": sum(layer.eplb_state is not None for layer in layers),
        "alone": _step(worker, 1, deployment, seen),
    }
    if int(max_ranks) > 1:
        result["with_peer"] = _step(worker, 2, deployment, seen)
    result["damage"] = _inject_and_find_damage(worker)
    if int(max_ranks) > 1:
        result["shared_state"] = [worker.get_layout().shared_state, _get_state_if_quantized(worker, layers[0])]
    print(json.dumps(result))


def _inject_and_find_damage(worker: Any) -> dict[str, Any]:
    checker = worker.start_weight_checks({})
    injection = _corrupt(worker, Corruption(layer=1))
    return {"injected": injection.tensors, "found": checker.find_damage().tensors}


def _get_state_if_quantized(worker: Any, layer: Any) -> str:
    """No CPU kernel has packed FP4 state, so add some. torch cannot convert it to float32."""
    worker.vllm_config.model_config.quantization = "mxfp4"
    layer.routed_experts.register_buffer("packed", torch.ones(4, dtype=torch.uint8).view(torch.float4_e2m1fn_x2))
    del worker.shard_layout  # cached
    return worker.get_layout().shared_state


def _counting(apply: Any, seen: list[int]) -> Any:
    def counted(*args: Any, **kwargs: Any) -> Any:
        seen.append(len(kwargs["hidden_states"] if "hidden_states" in kwargs else args[0]))
        return apply(*args, **kwargs)

    return counted


def _step(worker: Any, group_size: int, deployment: Any, seen: list[int]) -> list[int]:
    seen.clear()
    with worker.groups.warmup_mode(0, group_size):
        layers = len(worker.model_runner._moe_model.moe_layers)
        worker.apply_placement(initial(deployment.experts, layers, range(group_size), deployment.slots))
        worker.model_runner._dummy_run(TOKENS, skip_eplb=True)
    return list(seen)


if __name__ == "__main__":
    main(*sys.argv[1:])
