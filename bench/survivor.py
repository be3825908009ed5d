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

from bench import command
from bench.command import positive, say, write_json
from elastic_daemon.errors import ElasticError
from elastic_daemon.model_size.extents import Extent
from elastic_daemon.placement import Source, repair
from elastic_daemon.settings.settings import BUNDLED_FLAGS, BUNDLED_MODEL

BAR = 0.7
BYTES, RECOVERY, MODEL, GROUP = "the bytes alone", "as in a recovery", "by the model's code", "the smaller group"
BYTES_OF_COPIES, FROM_COPIES = "the bytes of copies", "from copies"
MEMORY = Path("/dev/shm")
SMALL = ("--enforce-eager", "--max-model-len", "128", "--max-num-seqs", "4", "--kv-cache-memory-bytes", str(256 << 20))


def make_parser() -> argparse.ArgumentParser:
    parser = command.make_parser("survivor", __doc__)
    parser.add_argument("--model", metavar="DIR", help="a checkpoint (default: the bundled one)")
    parser.add_argument("--ranks", type=positive, default=4, metavar="N", help="before the loss (default 4)")
    parser.add_argument("--passes", type=positive, default=5, metavar="N", help="of each (default 5)")
    parser.add_argument("--serve-args", default="", metavar="FLAGS", help="further flags of vLLM")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser()
    options = parser.parse_args(arguments)
    if options.ranks < 2:
        parser.error("--ranks: a rank alone survives no loss")
    model = ("--model", options.model) if options.model else ("--model", str(BUNDLED_MODEL), *BUNDLED_FLAGS)
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryDirectory(dir=MEMORY) as copies:
        worker = _first_rank([*SMALL, *model, *shlex.split(options.serve_args)], options.ranks, scratch)
        found = measure(worker, options.passes, Path(copies))
    seconds = found["seconds"]
    print(f"{found['experts']} experts of {found['layers']} layers, {found['bytes'] / 1e6:.1f} MB")
    for what, spent in seconds.items():
        speed = "" if what == GROUP else f" {found['bytes'] / spent / 1e9:6.1f} GB/s"
        print(f"{what:20} {1e3 * spent:8.1f} ms{speed}")
    if found["experts"]:
        share, gain = (seconds[what] / seconds[RECOVERY] for what in (BYTES, MODEL))
        print(f"{share:.0%} of the speed of the bytes alone (bar {BAR:.0%}), {gain:.1f} times that of the model's code")
    if FROM_COPIES in seconds:
        print(f"from copies, {seconds[BYTES_OF_COPIES] / seconds[FROM_COPIES]:.0%} of the speed of their bytes alone")
    print(f"wrong slots: {found['wrong']}")
    write_json(options.json, found)
    return int(found["wrong"] > 0)


def _first_rank(flags: Sequence[str], ranks: int, scratch: str) -> Any:
    """Its worker. vLLM is imported late: that takes seconds."""
    from vllm.platforms import current_platform
    from vllm.v1.engine.core import EngineCore

    from elastic_daemon.rank.worker import executor_worker
    from elastic_daemon.vllm_compat.configure import configure
    from elastic_daemon.vllm_compat.rank_config import for_rank
    from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, RankPlan

    deployment = configure(flags, ranks, 1, current_platform.device_type, experimental=True)
    config = for_rank(deployment.config, RankPlan(0, tuple(range(ranks)), deployment.slots, scratch))
    worker = executor_worker(EngineCore(config, LocalExecutor, False).model_executor)
    worker.prepare_loads()
    return worker


def measure(worker: Any, passes: int, directory: Path) -> dict[str, Any]:
    """The last rank of the group is lost. `directory`: for the copies."""
    import torch
    from vllm.config import set_current_vllm_config

    from elastic_daemon.host.expert_copies import HostCopies
    from elastic_daemon.rank.experts.expert_slots import SlotContent
    from elastic_daemon.rank.experts.staging import Staging

    slots, before = worker.model_runner.expert_slots, worker.model_runner._loaded.placed
    plan = repair(before, before.ranks[:-1])
    loads = [load for load in plan.loads if load.rank == 0]
    contents = [SlotContent(load.layer, load.slot, load.expert) for load in loads]
    extents = [list(slots.where(content).values()) for content in contents]
    staging = Staging(slots.expert_bytes, slots.device, len(plan.placement.ranks))
    copies = HostCopies(directory, "measured", "survivor")
    with set_current_vllm_config(worker.vllm_config):
        slots.load(contents)
    copied = _copied(slots, contents, copies)

    def read(experts: Sequence[Sequence[Extent]]) -> None:
        for _ in staging.bring(experts):
            pass

    def from_copies() -> None:
        if unusable := worker.load([load._replace(source=Source.HOST) for load in loads], copies).unusable:
            raise ElasticError(f"{len(unusable)} copies in {directory} were not usable")

    def adopt(placement: Any) -> None:
        with worker.groups.rehearsal(0, len(placement.ranks)):
            worker.adopt_group(placement)

    ways: dict[str, Callable[[], object]] = {
        BYTES: partial(read, extents),
        MODEL: lambda: slots.load(contents),
        RECOVERY: lambda: worker.load(loads, None),
        **({BYTES_OF_COPIES: partial(read, copied), FROM_COPIES: from_copies} if copied else {}),
        GROUP: lambda: adopt(plan.placement),
    }
    best, wrong = dict.fromkeys(ways, float("inf")), 0
    with set_current_vllm_config(worker.vllm_config):
        for left in reversed(range(passes)):
            adopt(before)
            for what, way in ways.items():
                recovers = what in (RECOVERY, FROM_COPIES)
                for content in contents if recovers else ():
                    slots.clear(content)
                started = perf_counter()
                way()
                if slots.device.type == "cuda":
                    torch.cuda.synchronize()
                best[what] = min(best[what], perf_counter() - started)
                if recovers and not left:
                    wrong += len(slots.wrong_slots(plan.placement.columns[0]))
    size = sum(extent.size for some in extents for extent in some)
    layers = len({content.layer for content in contents})
    return {"experts": len(contents), "layers": layers, "bytes": size, "seconds": best, "wrong": wrong}


def _copied(slots: Any, contents: Sequence[Any], copies: Any) -> list[list[Extent]]:
    """Where the copies of these slots lie. None of them if there is no room for all."""
    extents = []
    for content in contents:
        weights = slots.snapshot(content.layer, content.slot)
        try:
            copies.write(content.layer, content.expert, weights)
        except OSError as error:
            say(f"copies are left out, since {MEMORY} does not take them: {error.strerror}")
            return []
        extents.append([copies.locate(content.layer, content.expert, weights)[0]])
    return extents


if __name__ == "__main__":
    sys.exit(main())
