"""Measure how long survivors pause after an NCCL group breaks, with two abort policies.

Processes compute in lockstep like MoE layers: an all-gather, a matrix product and an all-to-all. One is killed; the
others abort, form a new group and continue. The policies alternate:

    beside  form the next group immediately, while the abort continues in its thread, as the daemon does
    after   wait for the abort first

`wait` is the pause that a client would see: the longest time between two steps. Neither vLLM nor the daemon is
involved. --device cpu only tests this script, over sockets.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import torch
from rich.console import Console
from torch.distributed import PrefixStore, Store, TCPStore

from bench.lib.child_process import ChildProcess, spawn_child
from bench.lib.cli import add_count, log_progress, make_base_parser, write_json
from bench.lib.report import percentile_table
from elastic_daemon.errors import PeerLost
from elastic_daemon.node.processes.launcher import CHILD_ENV_DEFAULTS
from elastic_daemon.rank.distributed.host_group import HostConnections
from elastic_daemon.rank.distributed.interruptible import always_false

POLICIES = ("beside", "after")
LAYERS, ROWS, WIDTH = 8, 8, 256
STEPS = 40
"""Steps in the new group. Each takes 0.1 s with four processes on one GPU, so they outlast the abort."""
WARMUP_S = 1.0
ABORT_TIMEOUT_S, REPLY_TIMEOUT_S = 5.0, 60.0


class StepGroup:
    """One member's view of a group that computes steps together. `wait_aborted` takes a timeout in seconds."""

    def __init__(
        self,
        connections: Any,
        collectives: Any,
        members: int,
        device: torch.device,
        synchronize: Callable[[], None],
        wait_aborted: Callable[[float], bool],
    ) -> None:
        self.abort: Callable[[], object] = connections.abort
        self.close: Callable[[], None] = connections.close
        self.wait_aborted = wait_aborted
        self._collectives, self._members, self._synchronize = collectives, members, synchronize
        self._weights = torch.rand(WIDTH, WIDTH, device=device) / WIDTH
        self._tokens = torch.rand(ROWS, WIDTH, device=device)

    def step(self) -> None:
        """Compute one step. Raise PeerLost if the group is aborted."""
        tokens, splits = self._tokens, [ROWS] * self._members
        for _ in range(LAYERS):
            gathered = tokens.new_zeros(self._members * ROWS, WIDTH)
            self._collectives._allgather_base(gathered, tokens).wait()
            mixed = gathered @ self._weights
            received = torch.zeros_like(mixed)
            self._collectives.alltoall_base(received, mixed, splits, splits).wait()
            tokens = received.view(self._members, ROWS, WIDTH).sum(0)
        self._synchronize()


def make_nccl_group(
    store: Store, prefix: str, position: int, members: int, is_aborted: Callable[[], bool]
) -> StepGroup:
    from elastic_daemon.rank.distributed.nccl import NcclProcessGroup  # CPU builds of torch have no NCCL

    device = torch.device("cuda", 0)
    group = NcclProcessGroup(PrefixStore(prefix, store), position, members, device, is_aborted)
    return StepGroup(group, group, members, device, group.synchronize, group.abort_handle.wait)


def make_host_group(
    store: Store, prefix: str, position: int, members: int, is_aborted: Callable[[], bool]
) -> StepGroup:
    group = HostConnections(store, prefix, position, members, is_aborted)
    return StepGroup(group, group.host, members, torch.device("cpu"), lambda: None, lambda _: True)


@dataclass(frozen=True)
class SurvivorTimes:
    freed: float  # from the abort signal until the survivor's kernels have stopped
    ended: float  # from the abort signal until the abort has completed
    wait: float  # the longest time between two steps


def run_member(pipe: Connection, abort_event: Any, port: int, device: str) -> None:
    """Send "ready". Then, for each trial, send "connected" and, if this process survives, its SurvivorTimes."""
    make_group = make_nccl_group if device == "cuda" else make_host_group
    if device == "cuda":
        from elastic_daemon.rank.distributed.nccl import REQUIRED_NCCL_ENV

        os.environ.update(REQUIRED_NCCL_ENV)
        torch.ones(1, device="cuda")
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=30))
    pipe.send("ready")
    while True:
        trial, position, members, policy = pipe.recv()
        group = make_group(store, f"{trial}", position, members, abort_event.is_set)
        pipe.send("connected")
        pipe.send(run_through_abort(group, abort_event, policy, partial(make_group, store, f"{trial}/after"), pipe))


def run_through_abort(
    group: StepGroup, abort_event: Any, policy: str, connect: Callable[..., StepGroup], pipe: Connection
) -> SurvivorTimes:
    """Step until `group` is aborted, then step in the next group, whose position and size arrive through `pipe`."""
    times = {"step": time.monotonic()}

    def abort() -> None:
        abort_event.wait()
        times["signaled"] = time.monotonic()
        group.abort()

    def watch() -> None:
        group.wait_aborted(ABORT_TIMEOUT_S)
        times["ended"] = time.monotonic()

    aborter, watcher = (threading.Thread(target=target, daemon=True) for target in (abort, watch))
    aborter.start()
    with contextlib.suppress(PeerLost):
        while True:
            group.step()
            times["step"] = time.monotonic()
    times["freed"] = time.monotonic()
    aborter.join()
    watcher.start()
    if policy == "after":
        watcher.join()
    group.close()
    next_group, step_times = connect(*pipe.recv(), always_false), [times["step"]]
    for _ in range(STEPS):
        next_group.step()
        step_times.append(time.monotonic())
    watcher.join()
    next_group.abort()
    next_group.close()
    next_group.wait_aborted(ABORT_TIMEOUT_S)
    wait = max(later - earlier for earlier, later in itertools.pairwise(step_times))
    return SurvivorTimes(times["freed"] - times["signaled"], times["ended"] - times["signaled"], wait)


def start_member(gpu: int, port: int, device: str) -> ChildProcess:
    os.environ["CUDA_VISIBLE_DEVICES"] = str(gpu)  # inherited by the child
    return spawn_child(run_member, port, device)


def run_trial(trial: int, policy: str, survivors: list[ChildProcess], victim: ChildProcess) -> list[SurvivorTimes]:
    group = [*survivors[:-1], victim, survivors[-1]]  # so that one survivor changes its position
    for position, member in enumerate(group):
        member.pipe.send((trial, position, len(group), policy))
    for member in group:
        assert member.receive(REPLY_TIMEOUT_S) == "connected"
    time.sleep(WARMUP_S)
    victim.kill()
    for member in survivors:
        member.stop_event.set()
    for position, member in enumerate(survivors):
        member.pipe.send((position, len(survivors)))
    results = [member.receive(REPLY_TIMEOUT_S) for member in survivors]
    for member in survivors:
        member.stop_event.clear()
    return results


def measure(args: argparse.Namespace) -> dict[str, list[SurvivorTimes]]:
    os.environ.update({**CHILD_ENV_DEFAULTS, "NCCL_MULTI_RANK_GPU_ENABLE": "1"})
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    gpus = [index // args.per_gpu for index in range(args.members)]
    processes = [start_member(gpu, store.port, args.device) for gpu in gpus]
    results: dict[str, list[SurvivorTimes]] = {policy: [] for policy in POLICIES}
    try:
        for process in processes:
            process.receive(REPLY_TIMEOUT_S)
        survivors, victim = [*processes[:-2], processes[-1]], processes[-2]
        for trial, policy in enumerate(POLICIES * args.trials):
            processes.append(start_member(gpus[-2], store.port, args.device))
            processes[-1].receive(REPLY_TIMEOUT_S)  # start the next victim now, so that it does not disturb a trial
            results[policy] += (times := run_trial(trial, policy, survivors, victim))
            log_progress(f"{policy}: {max(survivor.wait for survivor in times):.3f} s without a step")
            victim = processes[-1]
    finally:
        for process in processes:
            process.kill()
    return results


def main(argv: Sequence[str] | None = None) -> int:
    parser = make_base_parser("gpu.aborts", __doc__)
    add_count(parser, "--members", 4, "group size, at least 3")
    add_count(parser, "--per-gpu", 4, "members that share a GPU")
    add_count(parser, "--trials", 5, "trials per policy")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="default: %(default)s")
    args = parser.parse_args(argv)
    if args.members < 3:
        parser.error("--members must be at least 3, so that the survivors can form a group")
    if args.device == "cuda" and not torch.cuda.is_available():
        parser.error("no CUDA device found; use --device cpu to test the script itself")
    results = {policy: list(map(asdict, times)) for policy, times in measure(args).items()}
    for policy, survivors in results.items():
        rows = {name: [survivor[name] for survivor in survivors] for name in survivors[0]}
        Console().print(percentile_table(f"{policy}: since the abort signal", rows))
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
