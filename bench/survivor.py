"""Time the local work of one surviving rank of a large group, without starting the other ranks.

One process alternates between reading the raw bytes of the experts that it must load, loading them as in a recovery
(both from the checkpoint and from host memory), loading them with the model's own loader, and applying the placement of
the smaller group. The best pass of each counts. The target for a recovery is 70 % of the raw read speed.
"""

import argparse
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

from bench.lib.cli import add_count, add_serve_args, log_progress, make_base_parser, write_json
from elastic_daemon.checkpoint.safetensors_io import Extent
from elastic_daemon.controller.placement import Source, repair
from elastic_daemon.errors import ElasticError
from elastic_daemon.settings.schema import BUNDLED_FLAGS, BUNDLED_MODEL

MIN_SPEED_RATIO = 0.7
RAW_READ, RECOVERY_LOAD, MODEL_LOADER = "the bytes alone", "as in a recovery", "by the model's code"
RAW_COPY_READ, HOST_COPY_LOAD, REGROUP = "the bytes of copies", "from copies", "the smaller group"
SHM_DIR = Path("/dev/shm")
SMALL_ENGINE_FLAGS = f"--enforce-eager --max-model-len 128 --max-num-seqs 4 --kv-cache-memory-bytes {256 << 20}".split()


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("survivor", __doc__)
    parser.add_argument("--model", metavar="DIR", help="default: the bundled model")
    add_count(parser, "--ranks", 4, "group size before the loss")
    add_count(parser, "--passes", 5, "passes per method")
    add_serve_args(parser, "extra vLLM flags")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_parser()
    args = parser.parse_args(argv)
    if args.ranks < 2:
        parser.error("--ranks must be at least 2, so that one rank survives")
    model = ("--model", args.model) if args.model else ("--model", str(BUNDLED_MODEL), *BUNDLED_FLAGS)
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryDirectory(dir=SHM_DIR) as copies:
        worker = _start_worker([*SMALL_ENGINE_FLAGS, *model, *args.serve_args], args.ranks, scratch)
        result = measure(worker, args.passes, Path(copies))
    times = result["seconds"]
    print(f"{result['experts']} experts of {result['layers']} layers, {result['bytes'] / 1e6:.1f} MB")
    for name, seconds in times.items():
        speed = "" if name == REGROUP else f" {result['bytes'] / seconds / 1e9:6.1f} GB/s"
        print(f"{name:20} {1e3 * seconds:8.1f} ms{speed}")
    if result["experts"]:
        share, speedup = (times[name] / times[RECOVERY_LOAD] for name in (RAW_READ, MODEL_LOADER))
        print(f"{share:.0%} of the raw read speed (target {MIN_SPEED_RATIO:.0%}), {speedup:.1f}x the model's loader")
    if HOST_COPY_LOAD in times:
        print(f"from host memory: {times[RAW_COPY_READ] / times[HOST_COPY_LOAD]:.0%} of the raw read speed")
    print(f"wrong slots: {result['wrong']}")
    write_json(args.json, result)
    return int(result["wrong"] > 0)


def _start_worker(flags: Sequence[str], ranks: int, scratch: str) -> Any:
    """Return the worker of rank 0. vLLM is imported late, because that takes seconds."""
    from vllm.platforms import current_platform
    from vllm.v1.engine.core import EngineCore

    from elastic_daemon.rank.worker.base import get_driver_worker
    from elastic_daemon.vllm_compat.config.build import build_deployment
    from elastic_daemon.vllm_compat.config.rank import build_rank_config
    from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

    deployment = build_deployment(flags, ranks, 1, current_platform.device_type, experimental=True)
    config = build_rank_config(deployment.config, RankPlan(0, tuple(range(ranks)), deployment.slots, scratch))
    worker = get_driver_worker(EngineCore(config, LocalExecutor, False).model_executor)
    worker.prepare_expert_loads()
    return worker


def measure(worker: Any, passes: int, directory: Path) -> dict[str, Any]:
    """Time the recovery from the loss of the last rank. Host copies are written to `directory`."""
    import torch
    from vllm.config import set_current_vllm_config

    from elastic_daemon.node.expert_copies.files import HostCopies
    from elastic_daemon.rank.experts.direct_load import StagingReader
    from elastic_daemon.rank.experts.slots import SlotAssignment

    slots, before = worker.model_runner.expert_slots, worker.model_runner._loaded_models.placement
    plan = repair(before, before.ranks[:-1])
    loads = [load for load in plan.loads if load.rank == 0]
    assignments = [SlotAssignment(load.layer, load.slot, load.expert) for load in loads]
    extents = [list(slots.locate(assignment).values()) for assignment in assignments]
    staging = StagingReader(slots.expert_bytes, slots.device, len(plan.placement.ranks))
    copies = HostCopies(directory, "measured", "survivor")
    with set_current_vllm_config(worker.vllm_config):
        slots.load(assignments)
    copy_extents = _write_host_copies(slots, assignments, copies)

    def read(experts: Sequence[Sequence[Extent]]) -> None:
        for _ in staging.read_batches(experts):
            pass

    def load_from_copies() -> None:
        result = worker.load_experts([load._replace(source=Source.HOST) for load in loads], copies)
        if result.unusable_copies:
            raise ElasticError(f"{len(result.unusable_copies)} copies in {directory} were not usable")

    def apply_placement(placement: Any) -> None:
        with worker.groups.warmup_mode(0, len(placement.ranks)):
            worker.apply_placement(placement)

    methods: dict[str, Callable[[], object]] = {
        RAW_READ: partial(read, extents),
        MODEL_LOADER: lambda: slots.load(assignments),
        RECOVERY_LOAD: lambda: worker.load_experts(loads, None),
        **({RAW_COPY_READ: partial(read, copy_extents), HOST_COPY_LOAD: load_from_copies} if copy_extents else {}),
        REGROUP: lambda: apply_placement(plan.placement),
    }
    best, wrong = dict.fromkeys(methods, float("inf")), 0
    with set_current_vllm_config(worker.vllm_config):
        for index in range(passes):
            apply_placement(before)
            for name, method in methods.items():
                is_recovery = name in (RECOVERY_LOAD, HOST_COPY_LOAD)
                for assignment in assignments if is_recovery else ():
                    slots.clear(assignment)
                started = perf_counter()
                method()
                if slots.device.type == "cuda":
                    torch.cuda.synchronize()
                best[name] = min(best[name], perf_counter() - started)
                if is_recovery and index == passes - 1:
                    wrong += len(slots.find_wrong_slots(plan.placement.expert_maps[0]))
    size = sum(extent.size for expert in extents for extent in expert)
    layers = len({assignment.layer for assignment in assignments})
    return {"experts": len(assignments), "layers": layers, "bytes": size, "seconds": best, "wrong": wrong}


def _write_host_copies(slots: Any, assignments: Sequence[Any], copies: Any) -> list[list[Extent]]:
    """Copy these slots to host memory and return their extents, or [] if they do not all fit."""
    extents = []
    for assignment in assignments:
        weights = slots.copy_to_host(assignment.layer, assignment.slot)
        try:
            copies.write(assignment.layer, assignment.expert, weights)
        except OSError as error:
            log_progress(f"skipping host copies, because writing to {SHM_DIR} failed: {error.strerror}")
            return []
        extents.append([copies.locate(assignment.layer, assignment.expert, weights)[0]])
    return extents


if __name__ == "__main__":
    sys.exit(main())
