"""Measure the raw bandwidth of each path by which experts reach a GPU, as a baseline for `bench.gpu_drill`.

Only bytes are moved, without checksums or layout changes. All cores read files into pinned memory while the device
copies from it: the files of a checkpoint, and files in /dev/shm, where expert copies live. Two peers exchange bytes
over NCCL, on separate GPUs if there are two. The best pass counts, so the checkpoint is read from the page cache.
"""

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

from bench.gpu_drill.session import GPU_ENVIRONMENT
from bench.lib.child_process import spawn_child
from bench.lib.cli import make_base_parser, write_json
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS

CHUNK_BYTES, NUM_CHUNKS = 8 << 20, 256
TRANSFER_BYTES = 256 << 20
PASSES = 3
PEER_TIMEOUT_S = 120.0


def measure_gb_per_s(size: int, transfer: Callable[[], object]) -> float:
    import torch

    times = []
    for _ in range(PASSES):
        torch.cuda.synchronize()
        started = time.perf_counter()
        transfer()
        torch.cuda.synchronize()
        times.append(time.perf_counter() - started)
    return round(size / min(times) / 1e9, 1)


def pinned_bandwidth() -> float:
    import torch

    pinned = torch.zeros(TRANSFER_BYTES, dtype=torch.uint8, pin_memory=True)
    return measure_gb_per_s(TRANSFER_BYTES, lambda: pinned.cuda(non_blocking=True))


def file_bandwidth(paths: Sequence[Path]) -> float:
    import torch

    chunks = [(path, index * CHUNK_BYTES) for path in paths for index in range(path.stat().st_size // CHUNK_BYTES)]
    chunks, threads = chunks[:NUM_CHUNKS], len(os.sched_getaffinity(0))
    pinned = torch.zeros((threads, CHUNK_BYTES), dtype=torch.uint8, pin_memory=True)
    on_device, streams = pinned.cuda(), [torch.cuda.Stream() for _ in range(threads)]

    def upload(thread: int) -> None:
        with torch.cuda.stream(streams[thread]):
            for path, offset in chunks[thread::threads]:
                with path.open("rb", buffering=0) as file:
                    os.preadv(file.fileno(), [memoryview(pinned[thread].numpy())], offset)
                on_device[thread].copy_(pinned[thread], non_blocking=True)

    with ThreadPoolExecutor(threads) as pool:
        return measure_gb_per_s(len(chunks) * CHUNK_BYTES, lambda: list(pool.map(upload, range(threads))))


def run_peer(pipe: Connection, _: Any, store: str, position: int) -> None:
    import torch

    from elastic_daemon.rank.distributed.nccl import NcclProcessGroup  # CPU builds of torch have no NCCL

    os.environ.pop("NCCL_MAX_P2P_NCHANNELS", None)  # measure without the limit that ranks have
    device = torch.device("cuda", position % torch.cuda.device_count())
    torch.cuda.set_device(device)
    group = NcclProcessGroup(torch.distributed.FileStore(store), position, 2, device)
    sent, received = torch.zeros((2, TRANSFER_BYTES), dtype=torch.uint8, device=device)
    splits = [TRANSFER_BYTES * (member != position) for member in range(2)]
    pipe.send(measure_gb_per_s(TRANSFER_BYTES, lambda: group.alltoall_base(received, sent, splits, splits).wait()))
    pipe.recv()  # stay alive until killed, because the peer may not have finished


def peer_bandwidth() -> float:
    """Return the GB/s that one GPU receives. A GPU that hosts both peers receives the bytes of both."""
    import torch

    for name, value in {**CHILD_ENV_DEFAULTS, **GPU_ENVIRONMENT}.items():  # the same NCCL settings as ranks
        os.environ.setdefault(name, value)
    with tempfile.TemporaryDirectory() as directory:
        peers = [spawn_child(run_peer, f"{directory}/store", position) for position in range(2)]
        try:
            per_peer = min(float(peer.receive(PEER_TIMEOUT_S)) for peer in peers)
        finally:
            for peer in peers:
                peer.kill()
    return per_peer if torch.cuda.device_count() > 1 else 2 * per_peer


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("gpu.paths", __doc__)
    parser.add_argument("model", type=Path, metavar="DIR", help="a checkpoint of several gigabytes")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    if not (checkpoint := [path for path in args.model.glob("*.safetensors") if path.stat().st_size >= CHUNK_BYTES]):
        make_parser().error(f"{args.model} has no safetensors file of at least {CHUNK_BYTES >> 20} MiB")
    import torch  # imported late, so that argument errors are fast

    if not torch.cuda.is_available():
        make_parser().error("no CUDA device found")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        copies = [Path(directory, str(index)) for index in range(NUM_CHUNKS)]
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
    write_json(args.json, {"gb_per_s": speeds})
    return 0


if __name__ == "__main__":
    sys.exit(main())
