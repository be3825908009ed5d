"""What the end of a broken NCCL group costs those who survive it, by what they do meanwhile.

    python -m bench.gpu.aborts [--members 4] [--trials 5] [--per-gpu 4] [--json FILE] [--device cpu]

Processes compute in lockstep, as layers of experts do: an all-gather, a product, an all-to-all. One is killed; the
others abort, make a group without it and go on. Policies, in turn:

    beside  the next group is made at once, while the abort goes on in its thread, as the daemon does
    after   the abort is waited for first

`wait` is what a client would have waited: the longest time without a step, from just before the kill to the end. No
vLLM, no daemon. --device cpu tries the script itself, over sockets, and says nothing about NCCL.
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
from bench.lib.cli import log_progress, make_base_parser, positive_int, write_json
from bench.lib.report import percentile_table
from elastic_daemon.errors import PeerLost
from elastic_daemon.process.launcher import CHILD_ENV_DEFAULTS
from elastic_daemon.rank.distributed.host_group import HostConnections
from elastic_daemon.rank.distributed.interruptible import always_false

POLICIES = ("beside", "after")
LAYERS, ROWS, WIDTH = 8, 8, 256
STEPS = 40
"""After the new group has met. Four processes that share a GPU take 0.1 s for each; an abort has ended long before."""
WARMUP_S = 1.0
ABORT_TIMEOUT_S, REPLY_TIMEOUT_S = 5.0, 60.0


class StepGroup:
    """Members who compute the layers of a step together. `connections`: theirs; `ended`: whether the abort of these is
    over within so many seconds."""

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
        """Raises PeerLost."""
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
    from elastic_daemon.rank.distributed.nccl import NcclProcessGroup  # torch for CPUs has none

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
    """Of one survivor, in seconds since it was told: until its kernels had ended, and its abort was over. `wait`: the
    longest time without a step."""

    freed: float
    ended: float
    wait: float


def run_member(pipe: Connection, abort_event: Any, port: int, device: str) -> None:
    """A process of the group. Says when it is ready, has met, and has survived."""
    make = make_nccl_group if device == "cuda" else make_host_group
    if device == "cuda":
        from elastic_daemon.rank.distributed.nccl import REQUIRED_NCCL_ENV

        os.environ.update(REQUIRED_NCCL_ENV)
        torch.ones(1, device="cuda")
    store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=30))
    pipe.send("ready")
    while (order := pipe.recv()) is not None:
        prefix, position, members, after, policy = order
        group = make(store, prefix, position, members, abort_event.is_set)
        pipe.send("met")
        pipe.send(run_through_abort(group, abort_event, policy, partial(make, store, after), pipe))


def run_through_abort(
    group: StepGroup, abort_event: Any, policy: str, connect: Callable[..., StepGroup], pipe: Connection
) -> SurvivorTimes:
    """Steps until the group is void, and then those of the next one. Other threads abort and watch. `orders`: tells the
    place in the next group, and how many it has."""
    at = {"step": time.monotonic()}

    def abort() -> None:
        abort_event.wait()
        at["told"] = time.monotonic()
        group.abort()

    def watch() -> None:
        group.wait_aborted(ABORT_TIMEOUT_S)
        at["ended"] = time.monotonic()

    aborter, watcher = (threading.Thread(target=work, daemon=True) for work in (abort, watch))
    aborter.start()
    with contextlib.suppress(PeerLost):
        while True:
            group.step()
            at["step"] = time.monotonic()
    at["freed"] = time.monotonic()
    aborter.join()
    watcher.start()
    if policy == "after":
        watcher.join()
    group.close()
    following, times = connect(*pipe.recv(), always_false), [at["step"]]
    for _ in range(STEPS):
        following.step()
        times.append(time.monotonic())
    watcher.join()
    following.abort()
    following.close()
    following.wait_aborted(ABORT_TIMEOUT_S)
    wait = max(later - earlier for earlier, later in itertools.pairwise(times))
    return SurvivorTimes(at["freed"] - at["told"], at["ended"] - at["told"], wait)


def start_member(gpu: int, port: int, options: argparse.Namespace) -> ChildProcess:
    os.environ["CUDA_VISIBLE_DEVICES"] = str(gpu)  # for the one that is spawned now
    return spawn_child(run_member, port, options.device)


def run_trial(number: int, policy: str, survivors: list[ChildProcess], victim: ChildProcess) -> list[SurvivorTimes]:
    """The victim is the last but one of the group, so that a survivor changes its position."""
    group = [*survivors[:-1], victim, survivors[-1]]
    for position, one in enumerate(group):
        one.pipe.send((f"{number}", position, len(group), f"{number}/after", policy))
    for one in group:
        assert one.receive(REPLY_TIMEOUT_S) == "met"
    time.sleep(WARMUP_S)
    victim.kill()
    for one in survivors:
        one.stop_event.set()
    for position, one in enumerate(survivors):
        one.pipe.send((position, len(survivors)))
    survived = [one.receive(REPLY_TIMEOUT_S) for one in survivors]
    for one in survivors:
        one.stop_event.clear()
    return survived


def measure(options: argparse.Namespace) -> dict[str, list[SurvivorTimes]]:
    os.environ.update({**CHILD_ENV_DEFAULTS, "NCCL_MULTI_RANK_GPU_ENABLE": "1"})
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    gpus = [number // options.per_gpu for number in range(options.members)]
    processes = [start_member(gpu, store.port, options) for gpu in gpus]
    victim_gpu = gpus[-2]
    found: dict[str, list[SurvivorTimes]] = {policy: [] for policy in POLICIES}
    try:
        for one in processes:
            one.receive(REPLY_TIMEOUT_S)
        survivors, victim = [*processes[:-2], processes[-1]], processes[-2]
        for number, policy in enumerate(POLICIES * options.trials):
            processes.append(start_member(victim_gpu, store.port, options))
            processes[-1].receive(REPLY_TIMEOUT_S)  # the next victim, before this one: a start would disturb the others
            of_trial = run_trial(number, policy, survivors, victim)
            found[policy] += of_trial
            log_progress(f"{policy}: {max(one.wait for one in of_trial):.3f} s without a step")
            victim = processes[-1]
    finally:
        for one in processes:
            one.kill()
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_base_parser("gpu.aborts", __doc__)
    parser.add_argument("--members", type=positive_int, default=4, help="3 at least (default: 4)")
    parser.add_argument("--per-gpu", type=positive_int, default=4, help="that share a GPU (default: 4)")
    parser.add_argument("--trials", type=positive_int, default=5, help="of each policy (default: 5)")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    options = parser.parse_args(arguments)
    if options.members < 3:
        parser.error("--members: a group of two has no survivors who could meet")
    if options.device == "cuda" and not torch.cuda.is_available():
        parser.error("no CUDA device; --device cpu tries the script itself")
    found = measure(options)
    for policy, survived in found.items():
        rows = {name: [getattr(one, name) for one in survived] for name in SurvivorTimes.__dataclass_fields__}
        Console().print(percentile_table(f"{policy}: since a survivor was told", rows))
    write_json(options.json, {policy: [asdict(one) for one in survived] for policy, survived in found.items()})
    return 0


if __name__ == "__main__":
    sys.exit(main())
