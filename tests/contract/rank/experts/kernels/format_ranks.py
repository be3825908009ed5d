"""Ranks with experts in published formats, on CPU with stand-ins for the kernels: `python -m ... DIRECTORY FORMAT...`.

For each format the line of JSON that `bench.gpu.formats` has.
"""

from __future__ import annotations

import gc
import json
import sys
from pathlib import Path
from typing import Any

from torch.multiprocessing.reductions import StorageWeakRef
from vllm.v1.engine.core import EngineCore

import bench.gpu.formats.generate
from bench.gpu.formats.benchmark import evaluate_format
from bench.gpu.formats.checkpoints import FORMATS, write_format_checkpoint
from elastic_daemon.rank.experts import direct_load
from elastic_daemon.rank.experts import slots as expert_slots
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.vllm_compat.config import build
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from tests.contract.models.family_ranks import Fork, prepare
from tests.contract.rank.experts.kernels import fake_kernels

SHARING = ("fp8-static", "compressed-fp8-static")
"""Formats with static scales of activations."""


def checkpoint(model: str) -> None:
    write_format_checkpoint(Path(model).name, Path(model))


def stock(model: str) -> Any:
    return bench.gpu.formats.generate.generate_stock(model, "bfloat16", FORMATS[Path(model).name].moe_backend)


def recovered(model: str) -> Any:
    """Three experts at a time. `left`: bytes of earlier ones that were not free when the next ones were read."""
    build._untested_quantization = lambda *_: ""  # it knows that no CPU has the kernels
    in_layout, made, left = expert_slots.ExpertSlots._to_kernel_layout, [], []

    def noted(slots, index, rows, load):
        left.append(sum(size for memory, size in made if not memory.expired()))
        expert_slots.SCRATCH_BYTES = direct_load.BATCH_BYTES = 3 * slots.expert_bytes
        weights = in_layout(slots, index, rows, load)
        made.extend((StorageWeakRef(one.untyped_storage()), one.nbytes) for one in weights.values())
        assert len(rows) <= 3
        return weights

    gc.disable()
    expert_slots.ExpertSlots._to_kernel_layout = noted
    return {
        **bench.gpu.formats.generate.generate_after_recovery(model, "bfloat16", FORMATS[Path(model).name].moe_backend),
        "left": max(left),
    }


def held(model: str) -> Any:
    """What all experts share in each layer of a rank that holds the first half of them."""
    build._untested_quantization = lambda *_: ""
    flags = ["--model", model, "--moe-backend", FORMATS[Path(model).name].moe_backend, "--max-model-len", "64"]
    deployment = build.build_deployment(flags, 2, 0, "cpu")
    config = build_rank_config(deployment.config, RankPlan(0, (0, 1), deployment.slots, str(Path(model).parent)))
    worker = get_driver_worker(EngineCore(config, LocalExecutor, False).model_executor)
    layers = [layer.routed_experts for layer in worker.model_runner._moe_model.moe_layers]
    scales = [[float(layer.get_parameter(name)) for name in ("w13_input_scale", "w2_input_scale")] for layer in layers]
    return {"slots": deployment.slots, "scales": scales}


def main(directory: str, *names: str) -> None:
    prepare()
    fake_kernels.install()
    for name in names:
        model, logs = str(Path(directory, name)), Path(directory)
        written = Fork(checkpoint, model, logs / f"{name}-checkpoint.log").answer()
        assert written is None, written
        both = [Fork(body, model, logs / f"{name}-{body.__name__}.log") for body in (stock, recovered)]
        line = evaluate_format(name, *(fork.answer() for fork in both))
        if name in SHARING:
            line["held"] = Fork(held, model, logs / f"{name}-held.log").answer()
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
