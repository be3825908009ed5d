"""Ranks that do not run for a while and are healthy: reclaim, throttling, a frozen cgroup."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from tests.unit.watchdog.heartbeat.world import Hang, Where, World
from watchdog.heartbeat.detector import FailureDetector, FindingKind
from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase, ProcessState

STUCK, RUNNING = ProcessState.UNINTERRUPTIBLE, ProcessState.RUNNING
STATES = pytest.mark.parametrize("state", [RUNNING, STUCK])
WAITING = {"entered": (6, 0, 0, 0), "completed": (5, 0, 0, 0)}
BEHIND = {"entered": (5, 0, 0, 0), "completed": (5, 0, 0, 0)}


def condemned(see, end_s):
    """When each rank was first confirmed to hang. `see`: the pages at a time."""
    judge, found = FailureDetector(), {}
    for tick in range(round(10 * end_s)):
        for one in judge.observe(tick / 10, see(tick / 10)):
            if one.kind is FindingKind.HUNG and one.confirmed:
                found.setdefault(one.rank, tick / 10)
    return found


def pages_of(world, state, lag_s=0.0):
    """The kernel says `state` of ranks that stall. Odd ranks are on another host, whose pages come `lag_s` late."""

    def see(now):
        here, there = world.see(now), world.see(max(0.0, now - lag_s))
        pages = [(there if rank % 2 else here)[rank] for rank in range(world.ranks)]
        return [replace(page, process=state) if page.process is ProcessState.STOPPED else page for page in pages]

    return see


@STATES
@pytest.mark.parametrize("lag_s", [0.0, 0.2], ids=["one host", "two hosts"])
@pytest.mark.parametrize("idle", [{}, {40: 30.0}], ids=["busy", "idle"])
def test_a_stall_of_all_costs_no_rank(idle, lag_s, state):
    for seed in range(12):
        rng = random.Random(seed)
        ranks, length_s, spread_s = rng.randint(2, 8), rng.choice([1.5, 2.0, 3.0, 12.0]), rng.choice([0.0, 0.1, 0.3])
        stalls = {
            rank: [(3.0 + rng.uniform(0, spread_s), length_s + rng.uniform(0, spread_s))] for rank in range(ranks)
        }
        stalls[0].insert(0, (0.5, 0.5))  # the judge sees that those who wait beat
        world = World(seed, ranks, 0.05, stalls=stalls, idle=idle, end_s=6.0 + length_s)
        assert not condemned(pages_of(world, state, lag_s), world.end_s), seed


@STATES
@pytest.mark.parametrize("where", [Where.COMPUTING, Where.INSIDE])
def test_one_that_does_not_wake_with_the_others_is_named(where, state):
    began = World(1, 4, 0.05, hangs=(Hang(2, 60, where),)).hung_at[2]
    stalls = {rank: [(began + 0.4, 3.0)] for rank in range(4)}
    world = World(1, 4, 0.05, stalls=stalls, hangs=(Hang(2, 60, where),))
    found = condemned(pages_of(world, state), 10.0)
    assert found.keys() == {2}
    assert began + 3.4 < found[2] <= began + 3.4 + 2.0


def on_device(rank, **fields):
    return PageSnapshot(rank, rank, 100 + rank, granularity=Granularity.DEVICE, epoch=1, phase=Phase.DECODE, **fields)


@pytest.mark.parametrize("place", [WAITING, BEHIND], ids=["inside", "behind"])
def test_hosts_of_devices_that_are_all_stuck_in_the_kernel_cost_no_rank(place):
    def see(now):
        peers = [on_device(rank, process=STUCK if now < 4.0 else RUNNING, **WAITING) for rank in (0, 1)]
        return [*peers, on_device(2, process=STUCK, **place)]

    assert not condemned(see, 4.8)
    assert condemned(see, 6.0).keys() == {2}


def test_the_time_in_which_peers_compute_a_long_prompt_counts_against_one_that_hangs():
    def see(now):
        beats = 2 * round(10 * now)
        fields = {"granularity": Granularity.COLLECTIVE, "allowance_ns": 7 * 10**9}
        hung = on_device(0, sequence=min(beats, 10), entered=(5, 0, 0, 0), completed=(4, 0, 0, 0))
        peer = on_device(1, **BEHIND) if now < 6.0 else on_device(1, sequence=beats, **WAITING)
        return [replace(hung, **fields), replace(peer, **fields)]

    assert condemned(see, 12.0) == {0: pytest.approx(10.2, abs=0.15)}


def idle_group(state, back_s=99.0, request_s=99.0):
    """Rank 2 is silent from 3 s until `back_s`. From `request_s` on the others wait for it."""

    def see(now):
        silent = 3.0 <= now < back_s
        pages = [replace(on_device(rank, sequence=2 * round(10 * now)), phase=Phase.IDLE) for rank in range(4)]
        if now >= request_s:
            pages = [replace(page, phase=Phase.DECODE, entered=(0, 0, 1, 0)) for page in pages]
        if silent:
            pages[2] = replace(on_device(2, sequence=60, process=state), phase=Phase.IDLE)
        return pages

    return see


@STATES
@pytest.mark.parametrize("length_s", [1.3, 2.0, 9.0])
def test_an_idle_rank_that_nobody_waits_for_may_stall(length_s, state):
    assert not condemned(idle_group(state, back_s=3.0 + length_s), 15.0)


@pytest.mark.parametrize(("state", "after_s"), [(RUNNING, 10.5), (STUCK, 10.0), (ProcessState.STOPPED, 1.2)])
def test_an_idle_rank_that_hangs_is_named_without_a_request(state, after_s):
    assert condemned(idle_group(state), 15.0) == {2: pytest.approx(3.0 + after_s, abs=0.15)}


@pytest.mark.parametrize(("state", "after_s"), [(RUNNING, 1.7), (STUCK, 1.2)])
@pytest.mark.parametrize("request_s", [3.0, 3.5, 4.5, 8.0])
def test_a_request_does_not_wait_for_the_patience_with_idle_ranks(request_s, state, after_s):
    found = condemned(idle_group(state, request_s=request_s), 15.0)
    assert found == {2: pytest.approx(max(3.0 + after_s, request_s + 0.1), abs=0.15)}


def test_a_host_that_the_kernel_holds_is_not_blamed_while_it_waits_for_a_device_that_hangs():
    def see(now):
        n = min(round(10 * now), 30)

        def page(rank, completed, entered, process=RUNNING):
            counts = {"entered": (*entered, n + 1, 0), "completed": (*completed, n + 1, 0)}
            fields = {"granularity": Granularity.DEVICE, "epoch": 1, "phase": Phase.DECODE, "sequence": 2 * n}
            return PageSnapshot(rank, 10 + rank, 100 + rank, step=n, process=process, **fields, **counts)

        if now < 3:
            return [page(rank, (n, n), (n, n)) for rank in range(4)]
        waiting = [page(rank, (n + 1, n), (n + 1, n + 1), STUCK if rank == 2 else RUNNING) for rank in range(3)]
        return [*waiting, page(3, (n, n), (n + 1, n))]

    assert list(condemned(see, 12)) == [3]
