"""A rank that vLLM builds on CPU for a group of one: `python -m ... MODEL SCRATCH_DIR MAX_RANKS`.

Prints one JSON object: whether its experts may move, how many of its layers look them up in a table, and the tokens
that its experts got in each layer of a step of eight, alone and, if there may be a second rank, beside it. `late`: how
many modules of vLLM it imported although forks had been prepared, and whether it replaced kernels once more.
"""

from __future__ import annotations

import importlib
import json
import sys
from typing import Any

from vllm.v1.engine.core import EngineCore

from elastic_daemon.placement import initial
from elastic_daemon.rank.preload import preload_for_ranks
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

TOKENS = 8
KERNELS = "vllm.v1.sample.rejection_sampler"
"""One of the modules of vLLM 0.32 whose kernels are replaced on CPU."""
FLAGS = ("--max-model-len", "64", "--max-num-seqs", "8", "--max-num-batched-tokens", "64")


def main(model: str, scratch_dir: str, max_ranks: str) -> None:
    deployment = build_deployment(["--model", model, *FLAGS], 1, 0, "cpu", max_ranks=int(max_ranks))
    preload_for_ranks(deployment.config)
    kernels = importlib.import_module(KERNELS) if VLLM.has_runner_v1 else None
    modules, kernel = set(sys.modules), getattr(kernels, "expand_kernel", None)
    plan = RankPlan(0, (0,), deployment.slots, scratch_dir)
    executor: Any = EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False).model_executor
    late = [name for name in sys.modules.keys() - modules if name.startswith("vllm")]
    worker = get_driver_worker(executor)
    layers = worker.model_runner._moe_model.moe_layers
    seen: list[int] = []
    for layer in layers:
        experts = layer.routed_experts.quant_method.moe_kernel.fused_experts
        experts.apply = _counting(experts.apply, seen)
    found = {
        "late": [len(late), getattr(kernels, "expand_kernel", None) is not kernel],
        "balanced": worker.parallel_config.enable_eplb,
        "tables": sum(layer.eplb_state is not None for layer in layers),
        "alone": _step(worker, 1, deployment, seen),
    }
    if int(max_ranks) > 1:
        found["beside"] = _step(worker, 2, deployment, seen)
    print(json.dumps(found))


def _counting(apply: Any, seen: list[int]) -> Any:
    def counted(*arguments: Any, **named: Any) -> Any:
        seen.append(len(named["hidden_states"] if "hidden_states" in named else arguments[0]))
        return apply(*arguments, **named)

    return counted


def _step(worker: Any, members: int, deployment: Any, seen: list[int]) -> list[int]:
    seen.clear()
    with worker.groups.warmup_mode(0, members):
        layers = len(worker.model_runner._moe_model.moe_layers)
        worker.apply_placement(initial(deployment.experts, layers, range(members), deployment.slots))
        worker.model_runner._dummy_run(TOKENS, skip_eplb=True)
    return list(seen)


if __name__ == "__main__":
    main(*sys.argv[1:])
