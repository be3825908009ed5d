"""CPU time of one plan at the largest sizes: 58 layers, of 256 experts on 72 ranks and of 384 on eight.

The table of `docs/performance.md`. Process time, best of five, so that other processes on the machine count little.
Machines differ, so the bar is a multiple of what vLLM's own policy takes to balance as many slots.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np

from bench.lib.cli import positive_int
from elastic_daemon.placement import IntArray, Placement, RepairPlan, evacuate, initial, repair, respread

MAX_TIME_RATIO = 3.0
TRIALS = 5
LAYERS = 58
RANKS_PER_NODE = 8

Workload = Callable[[], object]


@dataclass(frozen=True)
class GroupSize:
    """`slots`: of a rank in a layer. `lost`: as many ranks as the copies allow, at most a whole host."""

    experts: int
    ranks: int
    slots: int
    lost: int

    @property
    def hosts(self) -> dict[int, str]:
        return {rank: f"host{rank // RANKS_PER_NODE}" for rank in range(self.ranks)}

    def initial_placement(self) -> Placement:
        return initial(self.experts, LAYERS, range(self.ranks), self.slots, self.hosts)


SIZES = (GroupSize(256, 72, 4, 1), GroupSize(256, 72, 5, 8), GroupSize(256, 72, 8, 8), GroupSize(384, 8, 55, 1))


def zipf_load(generator: np.random.Generator, experts: int) -> IntArray:
    return generator.zipf(1.5, (LAYERS, experts)).clip(max=10_000).astype(np.int64)


def stock_plan(load: IntArray, table: IntArray, ranks: int) -> IntArray:
    """The table [layers, N * S] that vLLM's policy changes `table` to."""
    import torch  # with vLLM it takes seconds, which a wrong argument does not wait for
    from vllm.distributed.eplb.policy import DefaultEplbPolicy

    groups = nodes = 1
    before = torch.tensor(table, dtype=torch.int64)
    return np.asarray(
        DefaultEplbPolicy.rebalance_experts(torch.from_numpy(load), table.shape[1], groups, nodes, ranks, before)
    )


def stock_workload(size: GroupSize) -> Workload:
    """vLLM's plan for the load of `works`, from the same placement."""
    load = zipf_load(np.random.default_rng(0), size.experts)
    work = partial(stock_plan, load, size.initial_placement().physical_to_logical(), size.ranks)
    work()  # imports
    return work


def daemon_workloads(size: GroupSize) -> dict[str, Workload]:
    """What a daemon plans, by name."""
    generator = np.random.default_rng(0)
    load, placement = zipf_load(generator, size.experts), size.initial_placement()
    ranks, lost, hosts = range(size.ranks), range(size.lost), size.hosts
    balanced = respread(placement, ranks, load=load, hosts=hosts).placement
    drifted = (load * generator.normal(1.0, 0.1, load.shape).clip(min=0.5)).astype(np.int64)
    shrunk = repair(placement, set(ranks) - set(lost)).placement
    return {
        "initial": size.initial_placement,
        "repair": lambda: repair(placement, set(ranks) - set(lost)),
        "evacuate": lambda: evacuate(placement, lost),
        "respread, ranks are back": lambda: respread(shrunk, ranks, hosts=hosts),
        "respread, another load": lambda: respread(placement, ranks, load=load, hosts=hosts),
        "respread, load drifted by 10%": lambda: respread(balanced, ranks, load=drifted, hosts=hosts),
        "respread, ranks are back and another load": lambda: respread(shrunk, ranks, load=load, hosts=hosts),
    }


def min_cpu_time_s(work: Workload, trials: int) -> float:
    """The least of `trials`, in seconds."""

    def once() -> float:
        started = time.process_time()
        work()
        return time.process_time() - started

    return min(once() for _ in range(trials))


def format_load_count(plan: object) -> str:
    return f", {len(plan.loads):,} loads" if isinstance(plan, RepairPlan) else ""


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.placement", description=__doc__.splitlines()[0])
    parser.add_argument("--trials", type=positive_int, default=TRIALS, metavar="N", help=f"of each plan ({TRIALS})")
    return parser


def main() -> None:
    trials = make_parser().parse_args().trials
    for size in SIZES:
        stock_s = min_cpu_time_s(stock_workload(size), trials)
        print(f"\n{size.ranks} x {size.slots} slots, {size.lost} lost; vLLM's policy takes {stock_s * 1e3:.0f} ms")
        for name, work in daemon_workloads(size).items():
            seconds = min_cpu_time_s(work, trials)
            verdict = (
                f"{seconds / stock_s:.2f} of that, bar {MAX_TIME_RATIO:g} "
                f"{'met' if seconds <= MAX_TIME_RATIO * stock_s else 'NOT met'}"
            )
            print(f"  {name:42} {seconds * 1e3:6.0f} ms, {verdict}{format_load_count(work())}")


if __name__ == "__main__":
    main()
