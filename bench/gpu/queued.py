"""Measure how soon a survivor's GPU drains queued CUDA graphs whose collectives wait for a dead peer.

Two processes capture a graph with the collectives of one step. One of them queues it twice, as async scheduling does,
and aborts its group. Two modes alternate: NCCL's kernels run and abort one after the other, or they are skipped.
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
from bench.lib.cli import add_count, make_base_parser, write_json

ROUNDS, QUEUED_STEPS, SENT_BYTES = 3, 2, 32 << 10
ABORT_AFTER_S, TIMEOUT_S = 0.05, 120.0
MODES = {"one after the other": False, "passed over": True}  # JSON key: whether collectives are skipped


def measure_drain_s(store: Any, position: int, layers: int, *, skip_collectives: bool) -> float:
    """Return the time from the abort until the device is idle. Only position 0's result is meaningful."""
    import torch

    from elastic_daemon.rank.distributed import nccl  # CPU builds of torch have no NCCL

    os.environ.update(nccl.REQUIRED_NCCL_ENV)
    torch.cuda.set_device(device := torch.device("cuda", position % torch.cuda.device_count()))
    group, graph = nccl.NcclProcessGroup(store, position, 2, device), torch.cuda.CUDAGraph()
    if not skip_collectives:
        group._node_disabler = None
    local = torch.zeros(SENT_BYTES, dtype=torch.uint8, device=device)
    gathered = local.repeat(2)
    with group.capturing() as collectives, torch.cuda.graph(graph, capture_error_mode="thread_local"):
        for _ in range(layers):
            group.allgather_batch([gathered], [local])
            gathered.add_(1)  # as in a model. Without kernels between collectives, skipping saves only half the time
            group._reduce_scatter_base(local, gathered)
            local.add_(1)

    def run(steps: int) -> None:
        for _ in range(steps):
            with group.replaying(collectives):
                graph.replay()
        torch.cuda.synchronize()

    run(1)
    abort_at = time.monotonic() + ABORT_AFTER_S
    if position == 0:
        threading.Timer(ABORT_AFTER_S, group.abort).start()
        run(QUEUED_STEPS)
    drain_s = time.monotonic() - abort_at
    store.set(f"drained-{position}", "")
    store.get("drained-0")
    group.close()
    graph.reset()
    group.abort_handle.wait(TIMEOUT_S)
    return drain_s


def run_peer(pipe: Connection, _: Any, path: str, position: int, layers: int) -> None:
    from torch.distributed import FileStore, PrefixStore

    store = FileStore(path)
    times: dict[str, list[float]] = {mode: [] for mode in MODES}
    for run, mode in enumerate([*MODES] * ROUNDS):
        times[mode].append(
            measure_drain_s(PrefixStore(str(run), store), position, layers, skip_collectives=MODES[mode])
        )
    pipe.send({mode: median(seconds) for mode, seconds in times.items()})


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("gpu.queued", __doc__)
    add_count(parser, "--layers", 24, "MoE layers")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    import torch  # imported late, so that argument errors are fast

    if not torch.cuda.is_available():
        make_parser().error("no CUDA device found")
    with start_nccl_pair(run_peer, args.layers) as peers:
        times = peers[0].receive(TIMEOUT_S)
    for mode, seconds in times.items():
        print(f"{mode:20} {seconds * 1000:7.1f} ms")
    write_json(args.json, {"drained_s": times})
    return 0


if __name__ == "__main__":
    sys.exit(main())
