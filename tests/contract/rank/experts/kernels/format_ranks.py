"""Recovers experts in published weight formats on CPU, with fake kernels: `python -m ... DIRECTORY FORMAT...`.

Prints one JSON line per format, like `bench.gpu.formats`.
"""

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
from elastic_daemon.vllm_compat.config import accept_or_refuse
from elastic_daemon.vllm_compat.config.rank import build_rank_config
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan
from tests.contract.models.family_ranks import Fork, prepare
from tests.contract.rank.experts.kernels import fake_kernels

STATIC_SCALE_FORMATS = ("fp8-static", "compressed-fp8-static")


def checkpoint(model: str) -> None:
    write_format_checkpoint(Path(model).name, Path(model))


def stock(model: str) -> Any:
    return bench.gpu.formats.generate.generate_stock(model, "bfloat16", FORMATS[Path(model).name].moe_backend)


def recovered(model: str) -> Any:
    """Load three experts at a time. `left` is the most bytes of earlier batches that were alive when one started."""
    accept_or_refuse._untested_quantization = lambda *_: ""  # would reject these formats on CPU
    original, storages, left = expert_slots.ExpertSlots.build_with_loader, [], []

    def build_and_track(slots, load, batch):
        left.append(sum(size for storage, size in storages if not storage.expired()))
        expert_slots.SCRATCH_BYTES = direct_load.BATCH_BYTES = 3 * slots.expert_bytes
        experts = original(slots, load, batch)
        tensors = [tensor for weights in experts.values() for tensor in weights.values()]
        storages.extend((StorageWeakRef(tensor.untyped_storage()), tensor.nbytes) for tensor in tensors)
        assert len(batch) <= 3
        return experts

    gc.disable()
    expert_slots.ExpertSlots.build_with_loader = build_and_track
    return {
        **bench.gpu.formats.generate.generate_after_recovery(model, "bfloat16", FORMATS[Path(model).name].moe_backend),
        "left": max(left),
    }


def held(model: str) -> Any:
    """Return each layer's activation scales on a rank that holds the first half of the experts."""
    accept_or_refuse._untested_quantization = lambda *_: ""
    flags = ["--model", model, "--moe-backend", FORMATS[Path(model).name].moe_backend, "--max-model-len", "64"]
    deployment = accept_or_refuse.build_deployment(flags, 2, 0, "cpu")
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
        forks = [Fork(body, model, logs / f"{name}-{body.__name__}.log") for body in (stock, recovered)]
        report = evaluate_format(name, *(fork.answer() for fork in forks))
        if name in STATIC_SCALE_FORMATS:
            report["held"] = Fork(held, model, logs / f"{name}-held.log").answer()
        print(json.dumps(report), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
