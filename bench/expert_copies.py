"""How fast a rank reads copies of experts from host memory, beside what this machine can do.

In turns, in one run: copies from memory to memory, files read into memory, and copies of experts read and checked as in
a recovery on CPU (elastic_daemon/checkpoint/expert_copies.py). The best pass of each counts, so that others on the
machine hardly matter. Bar: 70 % of what files alone are read with.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import perf_counter

import torch

from bench.lib.cli import make_base_parser, positive_int, write_json
from elastic_daemon.checkpoint.expert_copies import HostCopies, new_hasher

MIN_SPEED_RATIO = 0.7
MAX_THREADS = 12
"""As many copies a rank on a GPU reads at once."""


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_base_parser("expert_copies", __doc__)
    parser.add_argument("--mib", type=positive_int, default=9, metavar="N", help="size of an expert (default 9)")
    parser.add_argument("--experts", type=positive_int, default=48, metavar="N", help="how many (default 48)")
    cores = min(MAX_THREADS, len(os.sched_getaffinity(0)))
    parser.add_argument(
        "--threads", type=positive_int, default=cores, metavar="N", help=f"at once (default {cores}, here)"
    )
    parser.add_argument("--passes", type=positive_int, default=10, metavar="N", help="over all experts (default 10)")
    parser.add_argument("--directory", type=Path, default=Path("/dev/shm"), help="where copies lie (default /dev/shm)")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(dir=options.directory) as directory:
        speeds = measure(Path(directory), options.mib << 20, options.experts, options.threads, options.passes)
    memory, files, copies = speeds.values()
    for what, speed in speeds.items():
        print(f"{what:28} {speed:6.2f} GB/s  {speed / memory:4.0%} of memory to memory")
    print(f"checked by {new_hasher.__name__}, {copies / files:.0%} of files alone (bar {MIN_SPEED_RATIO:.0%})")
    write_json(options.json, {"gb_per_s": speeds, "digest": new_hasher.__name__, "share": copies / files})
    return 0


def measure(directory: Path, size: int, experts: int, threads: int, passes: int) -> dict[str, float]:
    """GB/s of the best pass, by what was done."""
    copies = HostCopies(directory, "bench", "bench")
    weights = {"w": torch.randint(0, 256, (size,), dtype=torch.uint8)}
    for expert in range(experts):
        copies.write(0, expert, weights)
    memory = torch.ones((experts, size), dtype=torch.uint8)  # written once: no page is missing later
    pieces = torch.ones((threads, 2, size), dtype=torch.uint8)

    def copy(lane: int, expert: int) -> None:
        pieces[lane, expert % 2].copy_(memory[expert])

    def read_file(lane: int, expert: int) -> None:
        rest = memoryview(pieces[lane, expert % 2].numpy())
        with copies.path(0, expert).open("rb", buffering=0) as file:
            while rest and (read := file.readinto(rest)):
                rest = rest[read:]

    def read_copy(lane: int, expert: int) -> None:
        copies.read(0, expert, weights, pieces[lane, expert % 2])

    ways: dict[str, Callable[[int, int], None]] = {
        "memory to memory": copy,
        "files into memory": read_file,
        "copies of experts, checked": read_copy,
    }
    best = dict.fromkeys(ways, 0.0)
    with ThreadPoolExecutor(threads) as lanes:
        for _ in range(passes):
            for what, way in ways.items():

                def share(lane: int, way: Callable[[int, int], None] = way) -> None:
                    for expert in range(lane, experts, threads):
                        way(lane, expert)

                started = perf_counter()
                list(lanes.map(share, range(threads)))
                best[what] = max(best[what], experts * size / (perf_counter() - started) / 1e9)
    return best


if __name__ == "__main__":
    sys.exit(main())
