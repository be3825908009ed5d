"""Measure how fast a rank reads expert copies from host memory, relative to the machine's raw speed.

Three methods alternate: memory-to-memory copies, plain file reads, and reads of expert copies with their checksums, as
in a recovery on CPU. The best pass of each counts, which limits the effect of other processes. The target is 70 % of
the speed of plain file reads.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from time import perf_counter

import torch

from bench.lib.cli import add_count, make_base_parser, write_json
from elastic_daemon.node.expert_copies.files import HostCopies, new_hasher

MIN_SPEED_RATIO = 0.7
MAX_THREADS = 12
"""The number of copies that a rank on a GPU reads in parallel."""


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_base_parser("expert_copies", __doc__)
    add_count(parser, "--mib", 9, "size of an expert in MiB")
    add_count(parser, "--experts", 48, "number of experts")
    add_count(parser, "--threads", min(MAX_THREADS, len(os.sched_getaffinity(0))), "parallel reads")
    add_count(parser, "--passes", 10, "passes over all experts")
    parser.add_argument("--directory", type=Path, default=Path("/dev/shm"), help="for the copies (default: /dev/shm)")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(dir=args.directory) as directory:
        speeds = measure(Path(directory), args.mib << 20, args.experts, args.threads, args.passes)
    memory, files, copies = speeds.values()
    for name, speed in speeds.items():
        print(f"{name:28} {speed:6.2f} GB/s  {speed / memory:4.0%} of memory to memory")
    print(f"with {new_hasher.__name__} checksums: {copies / files:.0%} of file reads (target {MIN_SPEED_RATIO:.0%})")
    write_json(args.json, {"gb_per_s": speeds, "digest": new_hasher.__name__, "share": copies / files})
    return 0


def measure(directory: Path, size: int, experts: int, threads: int, passes: int) -> dict[str, float]:
    """Return the GB/s of each method's best pass."""
    copies = HostCopies(directory, "bench", "bench")
    weights = {"w": torch.randint(0, 256, (size,), dtype=torch.uint8)}
    for expert in range(experts):
        copies.write(0, expert, weights)
    memory = torch.ones((experts, size), dtype=torch.uint8)  # written now, to avoid page faults later
    buffers = torch.ones((threads, 2, size), dtype=torch.uint8)

    def copy(expert: int, buffer: torch.Tensor) -> None:
        buffer.copy_(memory[expert])

    def read_file(expert: int, buffer: torch.Tensor) -> None:
        rest = memoryview(buffer.numpy())
        with copies.path(0, expert).open("rb", buffering=0) as file:
            while rest and (count := file.readinto(rest)):
                rest = rest[count:]

    def read_copy(expert: int, buffer: torch.Tensor) -> None:
        copies.read(0, expert, weights, buffer)

    def run_thread(method: Callable[[int, torch.Tensor], None], thread: int) -> None:
        for expert in range(thread, experts, threads):
            method(expert, buffers[thread, expert % 2])

    methods = {"memory to memory": copy, "files into memory": read_file, "copies of experts, checked": read_copy}
    best = dict.fromkeys(methods, 0.0)
    with ThreadPoolExecutor(threads) as pool:
        for _ in range(passes):
            for name, method in methods.items():
                started = perf_counter()
                list(pool.map(partial(run_thread, method), range(threads)))
                best[name] = max(best[name], experts * size / (perf_counter() - started) / 1e9)
    return best


if __name__ == "__main__":
    sys.exit(main())
