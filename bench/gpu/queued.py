"""How soon a survivor's GPU is through with queued CUDA graphs, whose collectives wait for a peer that never comes.

Two processes capture a graph with the collectives of a step. One of them queues it twice, as overlapping steps do, and
aborts its group. In turn NCCL's kernels end one after the other, and are passed over.
"""

from __future__ import annotations

import argparse
import os
import sys
import threading
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from statistics import median
from typing import Any

from bench.gpu.nccl_pair import start_nccl_pair
from bench.lib.cli import make_base_parser, positive_int, write_json

ROUNDS, QUEUED_STEPS, SENT_BYTES = 3, 2, 32 << 10
ABORT_AFTER_S, TIMEOUT_S = 0.05, 120.0
MODES = {"one after the other": False, "passed over": True}


def measure_drain_s(store: Any, position: int, layers: int, *, skip_collectives: bool) -> float:
    """From the abort until the device is idle. It means something for the first of the two."""
    import torch

    from elastic_daemon.rank.distributed import nccl  # builds of torch for CPUs have no NCCL

    os.environ.update(nccl.REQUIRED_NCCL_ENV)
    torch.cuda.set_device(device := torch.device("cuda", position % torch.cuda.device_count()))
    group, graph = nccl.NcclProcessGroup(store, position, 2, device), torch.cuda.CUDAGraph()
    if not skip_collectives:
        group._node_disabler = None
    own = torch.zeros(SENT_BYTES, dtype=torch.uint8, device=device)
    gathered = own.repeat(2)
    with group.capturing() as collectives, torch.cuda.graph(graph, capture_error_mode="thread_local"):
        for _ in range(layers):
            group.allgather_batch([gathered], [own])
            gathered.add_(1)  # as in a model. With no kernel between them, only half of the time was saved
            group._reduce_scatter_base(own, gathered)
            own.add_(1)

    def run(steps: int) -> None:
        for _ in range(steps):
            with group.replaying(collectives):
                graph.replay()
        torch.cuda.synchronize()

    run(1)
    aborted = time.monotonic() + ABORT_AFTER_S
    if position == 0:
        threading.Timer(ABORT_AFTER_S, group.abort).start()
        run(QUEUED_STEPS)
    taken_s = time.monotonic() - aborted
    store.set(f"through-{position}", "")
    store.get("through-0")
    group.close()
    graph.reset()
    group.abort_handle.wait(TIMEOUT_S)
    return taken_s


def run_peer(pipe: Connection, _: Any, path: str, position: int, layers: int) -> None:
    from torch.distributed import FileStore, PrefixStore

    store = FileStore(path)
    found: dict[str, list[float]] = {way: [] for way in MODES}
    for turn, way in enumerate([*MODES] * ROUNDS):
        found[way].append(measure_drain_s(PrefixStore(str(turn), store), position, layers, skip_collectives=MODES[way]))
    pipe.send({way: median(seconds) for way, seconds in found.items()})


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("gpu.queued", __doc__)
    parser.add_argument("--layers", type=positive_int, default=24, metavar="N", help="with experts (%(default)s)")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    chosen = make_parser().parse_args(arguments)
    import torch  # it takes seconds, which a wrong argument does not wait for

    if not torch.cuda.is_available():
        make_parser().error("torch finds no GPU")
    with start_nccl_pair(run_peer, chosen.layers) as peers:
        found = peers[0].receive(TIMEOUT_S)
    for way, seconds in found.items():
        print(f"{way:20} {seconds * 1000:7.1f} ms")
    write_json(chosen.json, {"drained_s": found})
    return 0


if __name__ == "__main__":
    sys.exit(main())
