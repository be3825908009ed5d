"""Healthy ranks that stall for a while, as under memory reclaim, throttling or a frozen cgroup."""

import random
from dataclasses import replace

import pytest

from tests.unit.watchdog.heartbeat.world import Hang, Where, World
from watchdog.heartbeat.hang_detector import FailureDetector, FindingKind
from watchdog.heartbeat.layout import Granularity, PageSnapshot, Phase, ProcessState

STUCK, RUNNING = ProcessState.UNINTERRUPTIBLE, ProcessState.RUNNING
STATES = pytest.mark.parametrize("state", [RUNNING, STUCK])
WAITING = {"entered": (6, 0, 0, 0), "completed": (5, 0, 0, 0)}
BEHIND = {"entered": (5, 0, 0, 0), "completed": (5, 0, 0, 0)}


def detect_hangs(pages_at, end_s):
    """Return when each rank was first confirmed as hung. `pages_at` returns the pages at a given time."""
    detector, hung_at = FailureDetector(), {}
    for tick in range(round(10 * end_s)):
        for finding in detector.observe(tick / 10, pages_at(tick / 10)):
            if finding.kind is FindingKind.HUNG and finding.confirmed:
                hung_at.setdefault(finding.rank, tick / 10)
    return hung_at


def pages_of(world, state, lag_s=0.0):
    """Give stalled ranks `state`. Odd ranks are on a worker node, whose pages arrive `lag_s` late."""

    def pages_at(now):
        local, remote = world.pages_at(now), world.pages_at(max(0.0, now - lag_s))
        pages = [(remote if rank % 2 else local)[rank] for rank in range(world.ranks)]
        return [replace(page, process=state) if page.process is ProcessState.STOPPED else page for page in pages]

    return pages_at


@STATES
@pytest.mark.parametrize("lag_s", [0.0, 0.2], ids=["one node", "two nodes"])
@pytest.mark.parametrize("idle", [{}, {40: 30.0}], ids=["busy", "idle"])
def test_stall_of_all_ranks_blames_none(idle, lag_s, state):
    for seed in range(12):
        rng = random.Random(seed)
        ranks, length_s, spread_s = rng.randint(2, 8), rng.choice([1.5, 2.0, 3.0, 12.0]), rng.choice([0.0, 0.1, 0.3])
        stalls = {
            rank: [(3.0 + rng.uniform(0, spread_s), length_s + rng.uniform(0, spread_s))] for rank in range(ranks)
        }
        stalls[0].insert(0, (0.5, 0.5))  # shows the detector that waiting ranks beat
        world = World(seed, ranks, 0.05, stalls=stalls, idle=idle, end_s=6.0 + length_s)
        assert not detect_hangs(pages_of(world, state, lag_s), world.end_s), seed


@STATES
@pytest.mark.parametrize("where", [Where.COMPUTING, Where.INSIDE])
def test_rank_that_does_not_wake_with_the_others_is_hung(where, state):
    began = World(1, 4, 0.05, hangs=(Hang(2, 60, where),)).hung_at[2]
    stalls = {rank: [(began + 0.4, 3.0)] for rank in range(4)}
    world = World(1, 4, 0.05, stalls=stalls, hangs=(Hang(2, 60, where),))
    hung_at = detect_hangs(pages_of(world, state), 10.0)
    assert hung_at.keys() == {2}
    assert began + 3.4 < hung_at[2] <= began + 3.4 + 2.0


def on_device(rank, **fields):
    return PageSnapshot(rank, rank, 100 + rank, granularity=Granularity.DEVICE, epoch=1, phase=Phase.DECODE, **fields)


@pytest.mark.parametrize("position", [WAITING, BEHIND], ids=["inside", "behind"])
def test_gpu_ranks_all_in_state_d_blames_none(position):
    def pages_at(now):
        peers = [on_device(rank, process=STUCK if now < 4.0 else RUNNING, **WAITING) for rank in (0, 1)]
        return [*peers, on_device(2, process=STUCK, **position)]

    assert not detect_hangs(pages_at, 4.8)
    assert detect_hangs(pages_at, 6.0).keys() == {2}


def test_long_prefill_of_peers_counts_against_a_hung_rank():
    def pages_at(now):
        beats = 2 * round(10 * now)
        fields = {"granularity": Granularity.COLLECTIVE, "allowance_ns": 7 * 10**9}
        hung = on_device(0, sequence=min(beats, 10), entered=(5, 0, 0, 0), completed=(4, 0, 0, 0))
        peer = on_device(1, **BEHIND) if now < 6.0 else on_device(1, sequence=beats, **WAITING)
        return [replace(hung, **fields), replace(peer, **fields)]

    assert detect_hangs(pages_at, 12.0) == {0: pytest.approx(10.2, abs=0.15)}


def idle_group(state, back_s=99.0, request_s=99.0):
    """Rank 2 is silent from 3 s until `back_s`. The others wait for it from `request_s` on."""

    def pages_at(now):
        silent = 3.0 <= now < back_s
        pages = [replace(on_device(rank, sequence=2 * round(10 * now)), phase=Phase.IDLE) for rank in range(4)]
        if now >= request_s:
            pages = [replace(page, phase=Phase.DECODE, entered=(0, 0, 1, 0)) for page in pages]
        if silent:
            pages[2] = replace(on_device(2, sequence=60, process=state), phase=Phase.IDLE)
        return pages

    return pages_at


@STATES
@pytest.mark.parametrize("length_s", [1.3, 2.0, 9.0])
def test_idle_rank_may_stall_while_no_peer_waits(length_s, state):
    assert not detect_hangs(idle_group(state, back_s=3.0 + length_s), 15.0)


@pytest.mark.parametrize(("state", "after_s"), [(RUNNING, 10.5), (STUCK, 10.0), (ProcessState.STOPPED, 1.2)])
def test_hung_idle_rank_is_detected_without_a_request(state, after_s):
    assert detect_hangs(idle_group(state), 15.0) == {2: pytest.approx(3.0 + after_s, abs=0.15)}


@pytest.mark.parametrize(("state", "after_s"), [(RUNNING, 1.7), (STUCK, 1.2)])
@pytest.mark.parametrize("request_s", [3.0, 3.5, 4.5, 8.0])
def test_request_shortens_the_idle_timeout(request_s, state, after_s):
    hung_at = detect_hangs(idle_group(state, request_s=request_s), 15.0)
    assert hung_at == {2: pytest.approx(max(3.0 + after_s, request_s + 0.1), abs=0.15)}


def test_rank_in_state_d_is_not_blamed_for_a_hung_peer_device():
    def pages_at(now):
        n = min(round(10 * now), 30)

        def page(rank, completed, entered, process=RUNNING):
            counts = {"entered": (*entered, n + 1, 0), "completed": (*completed, n + 1, 0)}
            fields = {"granularity": Granularity.DEVICE, "epoch": 1, "phase": Phase.DECODE, "sequence": 2 * n}
            return PageSnapshot(rank, 10 + rank, 100 + rank, step=n, process=process, **fields, **counts)

        if now < 3:
            return [page(rank, (n, n), (n, n)) for rank in range(4)]
        waiting = [page(rank, (n + 1, n), (n + 1, n + 1), STUCK if rank == 2 else RUNNING) for rank in range(3)]
        return [*waiting, page(3, (n, n), (n + 1, n))]

    assert list(detect_hangs(pages_at, 12)) == [3]
