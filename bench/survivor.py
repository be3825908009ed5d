"""What one rank of a large group does by itself when another one is lost. The other ranks need not be there.

In turns, in one process: the bytes of the experts that it has to load are read alone, and the experts are loaded as in
a recovery, both from the checkpoint and from copies in host memory; they are loaded by the model's own code; and it
takes the size and the tables of the smaller group. The best pass of each counts. Bar: a recovery loads with 70 % of
the speed of the bytes alone.
"""

from __future__ import annotations

import argparse
import shlex
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

from bench.lib import cli
from bench.lib.cli import log_progress, positive_int, write_json
from elastic_daemon.errors import ElasticError
from elastic_daemon.model_size.safetensors_io import Extent
from elastic_daemon.placement import Source, repair
from elastic_daemon.settings.schema import BUNDLED_FLAGS, BUNDLED_MODEL

MIN_SPEED_RATIO = 0.7
RAW_READ, RECOVERY_LOAD, MODEL_LOADER, REGROUP = (
    "the bytes alone",
    "as in a recovery",
    "by the model's code",
    "the smaller group",
)
RAW_COPY_READ, HOST_COPY_LOAD = "the bytes of copies", "from copies"
SHM_DIR = Path("/dev/shm")
SMALL_ENGINE_FLAGS = (
    "--enforce-eager",
    "--max-model-len",
    "128",
    "--max-num-seqs",
    "4",
    "--kv-cache-memory-bytes",
    str(256 << 20),
)


def make_parser() -> argparse.ArgumentParser:
    parser = cli.make_base_parser("survivor", __doc__)
    parser.add_argument("--model", metavar="DIR", help="a checkpoint (default: the bundled one)")
    parser.add_argument("--ranks", type=positive_int, default=4, metavar="N", help="before the loss (default 4)")
    parser.add_argument("--passes", type=positive_int, default=5, metavar="N", help="of each (default 5)")
    parser.add_argument("--serve-args", default="", metavar="FLAGS", help="further flags of vLLM")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(arguments)
    if options.ranks < 2:
        parser.error("--ranks: a rank alone survives no loss")
    model = ("--model", options.model) if options.model else ("--model", str(BUNDLED_MODEL), *BUNDLED_FLAGS)
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryDirectory(dir=SHM_DIR) as copies:
        worker = _start_worker([*SMALL_ENGINE_FLAGS, *model, *shlex.split(options.serve_args)], options.ranks, scratch)
        found = measure(worker, options.passes, Path(copies))
    seconds = found["seconds"]
    print(f"{found['experts']} experts of {found['layers']} layers, {found['bytes'] / 1e6:.1f} MB")
    for what, spent in seconds.items():
        speed = "" if what == REGROUP else f" {found['bytes'] / spent / 1e9:6.1f} GB/s"
        print(f"{what:20} {1e3 * spent:8.1f} ms{speed}")
    if found["experts"]:
        share, gain = (seconds[what] / seconds[RECOVERY_LOAD] for what in (RAW_READ, MODEL_LOADER))
        print(
            f"{share:.0%} of the speed of the bytes alone (bar {MIN_SPEED_RATIO:.0%}), {gain:.1f} times that of "
            "the model's code"
        )
    if HOST_COPY_LOAD in seconds:
        print(f"from copies, {seconds[RAW_COPY_READ] / seconds[HOST_COPY_LOAD]:.0%} of the speed of their bytes alone")
    print(f"wrong slots: {found['wrong']}")
    write_json(options.json, found)
    return int(found["wrong"] > 0)


def _start_worker(flags: Sequence[str], ranks: int, scratch: str) -> Any:
    """Its worker. vLLM is imported late: that takes seconds."""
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
    """The last rank of the group is lost. `directory`: for the copies."""
    import torch
    from vllm.config import set_current_vllm_config

    from elastic_daemon.checkpoint.expert_copies import HostCopies
    from elastic_daemon.rank.experts.direct_load import StagingReader
    from elastic_daemon.rank.experts.slots import SlotAssignment

    slots, before = worker.model_runner.expert_slots, worker.model_runner._loaded_models.placement
    plan = repair(before, before.ranks[:-1])
    loads = [load for load in plan.loads if load.rank == 0]
    contents = [SlotAssignment(load.layer, load.slot, load.expert) for load in loads]
    extents = [list(slots.locate(content).values()) for content in contents]
    staging = StagingReader(slots.expert_bytes, slots.device, len(plan.placement.ranks))
    copies = HostCopies(directory, "measured", "survivor")
    with set_current_vllm_config(worker.vllm_config):
        slots.load(contents)
    copied = _write_host_copies(slots, contents, copies)

    def read(experts: Sequence[Sequence[Extent]]) -> None:
        for _ in staging.read_batches(experts):
            pass

    def from_copies() -> None:
        if unusable := worker.load_experts(
            [load._replace(source=Source.HOST) for load in loads], copies
        ).unusable_copies:
            raise ElasticError(f"{len(unusable)} copies in {directory} were not usable")

    def adopt(placement: Any) -> None:
        with worker.groups.warmup_mode(0, len(placement.ranks)):
            worker.apply_placement(placement)

    ways: dict[str, Callable[[], object]] = {
        RAW_READ: partial(read, extents),
        MODEL_LOADER: lambda: slots.load(contents),
        RECOVERY_LOAD: lambda: worker.load_experts(loads, None),
        **({RAW_COPY_READ: partial(read, copied), HOST_COPY_LOAD: from_copies} if copied else {}),
        REGROUP: lambda: adopt(plan.placement),
    }
    best, wrong = dict.fromkeys(ways, float("inf")), 0
    with set_current_vllm_config(worker.vllm_config):
        for left in reversed(range(passes)):
            adopt(before)
            for what, way in ways.items():
                recovers = what in (RECOVERY_LOAD, HOST_COPY_LOAD)
                for content in contents if recovers else ():
                    slots.clear(content)
                started = perf_counter()
                way()
                if slots.device.type == "cuda":
                    torch.cuda.synchronize()
                best[what] = min(best[what], perf_counter() - started)
                if recovers and not left:
                    wrong += len(slots.find_wrong_slots(plan.placement.columns[0]))
    size = sum(extent.size for some in extents for extent in some)
    layers = len({content.layer for content in contents})
    return {"experts": len(contents), "layers": layers, "bytes": size, "seconds": best, "wrong": wrong}


def _write_host_copies(slots: Any, contents: Sequence[Any], copies: Any) -> list[list[Extent]]:
    """Where the copies of these slots lie. None of them if there is no room for all."""
    extents = []
    for content in contents:
        weights = slots.copy_to_host(content.layer, content.slot)
        try:
            copies.write(content.layer, content.expert, weights)
        except OSError as error:
            log_progress(f"copies are left out, since {SHM_DIR} does not take them: {error.strerror}")
            return []
        extents.append([copies.locate(content.layer, content.expert, weights)[0]])
    return extents


if __name__ == "__main__":
    sys.exit(main())
