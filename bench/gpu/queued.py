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

from bench.command import make_parser, positive, write_json
from bench.gpu.pair import pair

ROUNDS, QUEUED, SENT_BYTES = 3, 2, 32 << 10
ABORT_AFTER_S, LIMIT_S = 0.05, 120.0
WAYS = {"one after the other": False, "passed over": True}


def drained_s(store: Any, position: int, layers: int, *, passes_over: bool) -> float:
    """From the abort until the device is idle. It means something for the first of the two."""
    import torch

    from elastic_daemon.rank.groups import nccl  # builds of torch for CPUs have no NCCL

    os.environ.update(nccl.RANK_ENVIRONMENT)
    torch.cuda.set_device(device := torch.device("cuda", position % torch.cuda.device_count()))
    group, graph = nccl.NcclProcessGroup(store, position, 2, device), torch.cuda.CUDAGraph()
    if not passes_over:
        group._switch = None
    own = torch.zeros(SENT_BYTES, dtype=torch.uint8, device=device)
    gathered = own.repeat(2)
    with group.capturing() as collectives, torch.cuda.graph(graph, capture_error_mode="thread_local"):
        for _ in range(layers):
            group.allgather_each([gathered], [own])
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
        run(QUEUED)
    taken_s = time.monotonic() - aborted
    store.set(f"through-{position}", "")
    store.get("through-0")
    group.close()
    graph.reset()
    group.ended.wait(LIMIT_S)
    return taken_s


def be_peer(orders: Connection, _: Any, path: str, position: int, layers: int) -> None:
    from torch.distributed import FileStore, PrefixStore

    store = FileStore(path)
    found: dict[str, list[float]] = {way: [] for way in WAYS}
    for turn, way in enumerate([*WAYS] * ROUNDS):
        found[way].append(drained_s(PrefixStore(str(turn), store), position, layers, passes_over=WAYS[way]))
    orders.send({way: median(seconds) for way, seconds in found.items()})


def parser() -> argparse.ArgumentParser:
    parser = make_parser("gpu.queued", __doc__)
    parser.add_argument("--layers", type=positive, default=24, metavar="N", help="with experts (%(default)s)")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    chosen = parser().parse_args(arguments)
    import torch  # it takes seconds, which a wrong argument does not wait for

    if not torch.cuda.is_available():
        parser().error("torch finds no GPU")
    with pair(be_peer, chosen.layers) as peers:
        found = peers[0].said(LIMIT_S)
    for way, seconds in found.items():
        print(f"{way:20} {seconds * 1000:7.1f} ms")
    write_json(chosen.json, {"drained_s": found})
    return 0


if __name__ == "__main__":
    sys.exit(main())
