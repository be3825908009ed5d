"""What the paths can do by which experts reach a GPU, to hold the figures of `bench.gpu_drill` against.

Bytes alone move, unchecked and in no layout. Files are read by all processors into pinned memory, from which the device
takes them meanwhile: those of a checkpoint, and others in memory, as copies of experts are. Two peers exchange theirs
over NCCL, with a GPU each if there are two. The best pass counts, so that a checkpoint is in the page cache.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from bench.gpu.nccl_pair import start_nccl_pair
from bench.lib.cli import make_base_parser, write_json

CHUNK_BYTES, NUM_CHUNKS = 8 << 20, 256
TRANSFER_BYTES = 256 << 20
PASSES = 3
PEER_TIMEOUT_S = 120.0


def measure_gb_per_s(size: int, transfer: Callable[[], object]) -> float:
    import torch

    taken = []
    for _ in range(PASSES):
        torch.cuda.synchronize()
        started = time.perf_counter()
        transfer()
        torch.cuda.synchronize()
        taken.append(time.perf_counter() - started)
    return round(size / min(taken) / 1e9, 1)


def pinned_bandwidth() -> float:
    import torch

    pinned = torch.zeros(TRANSFER_BYTES, dtype=torch.uint8, pin_memory=True)
    return measure_gb_per_s(TRANSFER_BYTES, lambda: pinned.cuda(non_blocking=True))


def file_bandwidth(paths: Sequence[Path]) -> float:
    import torch

    pieces = [(path, number * CHUNK_BYTES) for path in paths for number in range(path.stat().st_size // CHUNK_BYTES)][
        :NUM_CHUNKS
    ]
    lanes = len(os.sched_getaffinity(0))
    pinned = torch.zeros((lanes, CHUNK_BYTES), dtype=torch.uint8, pin_memory=True)
    there, streams = pinned.cuda(), [torch.cuda.Stream() for _ in range(lanes)]

    def bring(lane: int) -> None:
        with torch.cuda.stream(streams[lane]):
            for path, offset in pieces[lane::lanes]:
                with path.open("rb", buffering=0) as file:
                    os.preadv(file.fileno(), [memoryview(pinned[lane].numpy())], offset)
                there[lane].copy_(pinned[lane], non_blocking=True)

    with ThreadPoolExecutor(lanes) as threads:
        return measure_gb_per_s(len(pieces) * CHUNK_BYTES, lambda: list(threads.map(bring, range(lanes))))


def run_peer(pipe: Connection, _: Any, store: str, position: int) -> None:
    import torch

    from elastic_daemon.rank.distributed.nccl import NcclProcessGroup  # builds of torch for CPUs have no NCCL

    os.environ.pop("NCCL_MAX_P2P_NCHANNELS", None)  # what the path can do, not what ranks take of it
    device = torch.device("cuda", position % torch.cuda.device_count())
    torch.cuda.set_device(device)
    group = NcclProcessGroup(torch.distributed.FileStore(store), position, 2, device)
    sent, received = torch.zeros((2, TRANSFER_BYTES), dtype=torch.uint8, device=device)
    splits = [TRANSFER_BYTES * (member != position) for member in range(2)]
    pipe.send(measure_gb_per_s(TRANSFER_BYTES, lambda: group.alltoall_base(received, sent, splits, splits).wait()))
    pipe.recv()  # the other one may still need this one


def peer_bandwidth() -> float:
    """Of a GPU: one that has both peers takes in the bytes of both."""
    import torch

    with start_nccl_pair(run_peer) as peers:
        each = min(float(peer.receive(PEER_TIMEOUT_S)) for peer in peers)
    return each if torch.cuda.device_count() > 1 else 2 * each


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("gpu.paths", __doc__)
    parser.add_argument("model", type=Path, metavar="DIR", help="a checkpoint of some gigabytes")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    chosen = make_parser().parse_args(arguments)
    if not (checkpoint := [path for path in chosen.model.glob("*.safetensors") if path.stat().st_size >= CHUNK_BYTES]):
        make_parser().error(f"{chosen.model} has no safetensors file of {CHUNK_BYTES >> 20} MiB or more")
    import torch  # it takes seconds, which a wrong argument does not wait for

    if not torch.cuda.is_available():
        make_parser().error("torch finds no GPU")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        copies = [Path(directory, str(number)) for number in range(NUM_CHUNKS)]
        for path in copies:
            path.write_bytes(bytes(CHUNK_BYTES))
        speeds = {
            "pinned memory": pinned_bandwidth(),
            "host": file_bandwidth(copies),
            "checkpoint": file_bandwidth(checkpoint),
            "peer": peer_bandwidth(),
        }
    for source, speed in speeds.items():
        print(f"{source:14} {speed:7.1f} GB/s")
    write_json(chosen.json, {"gb_per_s": speeds})
    return 0


if __name__ == "__main__":
    sys.exit(main())
