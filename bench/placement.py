"""Measure the CPU time of placement plans at the largest sizes: 58 layers, 256 experts on 72 ranks or 384 on eight.

The best of several trials counts, which limits the effect of other processes. Because machines differ, the target is a
multiple of the time that vLLM's policy takes to balance the same slots. See docs/performance.md.
"""

import argparse
import time
import timeit
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np

from bench.lib.cli import add_count
from elastic_daemon.controller.placement import IntArray, Placement, RepairPlan, evacuate, initial, repair, respread

MAX_TIME_RATIO = 3.0
TRIALS = 5
LAYERS = 58
RANKS_PER_NODE = 8

Workload = Callable[[], object]


@dataclass(frozen=True)
class GroupSize:
    experts: int
    ranks: int
    slots: int  # per rank and layer
    lost: int  # as many ranks as the replicas allow, but at most one node

    @property
    def hosts(self) -> dict[int, str]:
        return {rank: f"host{rank // RANKS_PER_NODE}" for rank in range(self.ranks)}

    def initial_placement(self) -> Placement:
        return initial(self.experts, LAYERS, range(self.ranks), self.slots, self.hosts)


SIZES = (GroupSize(256, 72, 4, 1), GroupSize(256, 72, 5, 8), GroupSize(256, 72, 8, 8), GroupSize(384, 8, 55, 1))


def zipf_load(generator: np.random.Generator, experts: int) -> IntArray:
    return generator.zipf(1.5, (LAYERS, experts)).clip(max=10_000).astype(np.int64)


def stock_plan(load: IntArray, table: IntArray, ranks: int) -> IntArray:
    """Return the table [layers, ranks * slots] that vLLM's policy turns `table` into."""
    import torch  # imported late, so that --help and argument errors are fast
    from vllm.distributed.eplb.policy import DefaultEplbPolicy

    groups = nodes = 1
    before = torch.tensor(table, dtype=torch.int64)
    plan = DefaultEplbPolicy.rebalance_experts(torch.from_numpy(load), table.shape[1], groups, nodes, ranks, before)
    return np.asarray(plan)


def stock_workload(size: GroupSize) -> Workload:
    """Return vLLM's planning for the same load and placement as `daemon_workloads`."""
    load = zipf_load(np.random.default_rng(0), size.experts)
    work = partial(stock_plan, load, size.initial_placement().physical_to_logical(), size.ranks)
    work()  # do the imports before it is timed
    return work


def daemon_workloads(size: GroupSize) -> dict[str, Workload]:
    """Return each kind of plan that the daemon computes, by name."""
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
    # timeit disables garbage collection unless the setup enables it.
    return min(timeit.repeat(work, "gc.enable()", time.process_time, repeat=trials, number=1))


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.placement", description=__doc__.splitlines()[0])
    add_count(parser, "--trials", TRIALS, "trials per plan")
    return parser


def main() -> None:
    trials = make_parser().parse_args().trials
    for size in SIZES:
        stock_s = min_cpu_time_s(stock_workload(size), trials)
        print(f"\n{size.ranks} x {size.slots} slots, {size.lost} lost; vLLM's policy takes {stock_s * 1e3:.0f} ms")
        for name, work in daemon_workloads(size).items():
            seconds, plan = min_cpu_time_s(work, trials), work()
            target = f"target {MAX_TIME_RATIO:g} {'met' if seconds <= MAX_TIME_RATIO * stock_s else 'NOT met'}"
            loads = f", {len(plan.loads):,} loads" if isinstance(plan, RepairPlan) else ""
            print(f"  {name:42} {seconds * 1e3:6.0f} ms, {seconds / stock_s:.2f} of vLLM's, {target}{loads}")


if __name__ == "__main__":
    main()
