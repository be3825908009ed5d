"""Builds a CPU rank and warms it up for smaller groups. Arguments: MODEL SCRATCH_DIR [BYPASS].

It prints one JSON object: the `steps` as [group size, total tokens, expert slots], the batch sizes of `logits`, whether
the rank is `unchanged`, and a step's `peak` in dispatched tokens. With a key of `BYPASSES`, it prints why the model was
`refused`.
"""

import json
import sys
from typing import Any

import pytest
import torch
from vllm.v1.engine.core import EngineCore

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from tests.contract.rank.gpu_workers import copy_of_gpu_worker

RANKS, SURVIVE_LOSSES = 4, 2
FLAGS = ("--max-model-len", "256", "--max-num-seqs", "8", "--max-num-batched-tokens", "256")
BYPASSES = {
    "always": lambda layer, tokens, group_size: True,
    "few tokens": lambda layer, tokens, group_size: layer == 1 and tokens <= 24,
    "after a loss": lambda layer, tokens, group_size: layer == 1 and group_size == 2,
}


def bypass_layers(worker, when):
    """Act like a model with its own kernel for the steps in which `when(layer, tokens, group_size)` is true."""
    for number, layer in enumerate(worker.model_runner._moe_model.moe_layers):

        def forward(hidden_states, *args, number=number, original=layer.forward, **kwargs):
            if when(number, len(hidden_states), worker.groups.ep.world_size):
                return hidden_states
            return original(hidden_states, *args, **kwargs)

        layer.forward = forward


def main(model: str, scratch_dir: str, bypass: str = "") -> None:
    deployment = build_deployment(["--model", model, *FLAGS], RANKS, SURVIVE_LOSSES, "cpu")
    plan = RankPlan(RANKS - 1, tuple(range(RANKS)), deployment.slots, scratch_dir)
    core = EngineCore(build_rank_config(deployment.config, plan), LocalExecutor, False)
    executor: Any = core.model_executor
    worker = get_driver_worker(executor)
    steps: list[list[int]] = []
    communicator = worker.groups.ep.device_communicator
    stock_dummy_run, stock_dispatch = worker.model_runner._dummy_run, communicator.dispatch

    def dummy_run(tokens: int, **kwargs: Any) -> Any:
        (state,) = worker.model_runner.eplb_state.model_states.values()
        steps.append([worker.groups.ep.world_size, 0, state.physical_to_logical_map.shape[1]])
        return stock_dummy_run(tokens, **kwargs)

    def dispatch(*tensors: Any, **kwargs: Any) -> Any:
        dispatched = stock_dispatch(*tensors, **kwargs)
        steps[-1][1] = len(dispatched[0])
        return dispatched

    worker.model_runner._dummy_run, communicator.dispatch = dummy_run, dispatch
    logits = []
    worker.get_model().logits_processor.register_forward_hook(lambda _, __, output: logits.append(len(output)))
    before = _state(worker)
    if bypass:
        bypass_layers(worker, BYPASSES[bypass])
    try:
        worker.warm_up_group_sizes()
    except ConfigError as error:
        print(json.dumps({"refused": str(error)}))
        return
    unchanged = _state(worker) == before
    result = {"slots": deployment.slots, "steps": list(steps), "logits": list(logits), "unchanged": unchanged}
    print(json.dumps(result | {"peak": _peak(worker, steps)}))


def _peak(worker: Any, steps: list[list[int]]) -> int:
    """Measure the peak as a GPU worker does, as if each dispatched token took one byte until the next reset."""

    def reset(_: object) -> None:
        steps[-1][1] = 0

    with pytest.MonkeyPatch.context() as patch, worker.warmup_mode():
        patch.setattr(torch.cuda, "memory_allocated", lambda _: 0)
        patch.setattr(torch.cuda, "max_memory_allocated", lambda _: steps[-1][1])
        patch.setattr(torch.cuda, "reset_peak_memory_stats", reset)
        return copy_of_gpu_worker(patch).ElasticGPUWorker._measure_step_peak(worker).moe_bytes


def _state(worker: Any) -> list[Any]:
    parallel, group = worker.parallel_config, worker.groups.ep
    weights = [float(part.float().sum()) for layer in worker.model_runner._moe_model.expert_weights for part in layer]
    return [
        [parallel.data_parallel_size, parallel.data_parallel_rank, group.world_size, group.rank_in_group],
        worker.get_expert_map().tolist(),
        weights,
        [runner.moe_config.num_experts for runner in worker.model_runner._moe_model.moe_layers],
    ]


if __name__ == "__main__":
    main(*sys.argv[1:])
