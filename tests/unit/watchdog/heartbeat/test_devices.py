"""Hangs of GPU ranks, whose hosts run ahead of their devices, are never blamed on another rank."""

import itertools
from dataclasses import dataclass, replace

import pytest

from watchdog.heartbeat.hang_detector import FailureDetector, FindingKind
from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase

STEPS = 4
TP_COLLECTIVE, KERNEL = "within a rank", "kernel"
LAYER = (KERNEL, TP_COLLECTIVE, Collective.DISPATCH, KERNEL, Collective.COMBINE, TP_COLLECTIVE)
STEP = (*LAYER, *LAYER, KERNEL)


@dataclass(frozen=True)
class Group:
    """`ahead` is how many steps each rank launches before it waits: 0, or 1 if it is idle or steps overlap."""

    ahead: tuple[int, ...]
    shards: int
    graphs: bool
    granularity: Granularity

    def pages(self, hung, device_at=None, host_at=None):
        """Return the pages after the group has stalled.

        In process `hung`, the device never finishes operation `device_at`, or the host never starts step `host_at`.
        """
        processes = list(itertools.product(range(len(self.ahead)), range(self.shards)))
        done, syncing, launched = (dict.fromkeys(processes, 0) for _ in range(3))
        before = None
        while before != (before := (*done.values(), *syncing.values(), *launched.values())):
            for own in processes:
                same_shard = [other for other in processes if other[1] == own[1]]
                step, at = launched[own], done[own]
                if step < STEPS and at >= (step - self.ahead[own[0]]) * len(STEP) and (own, step) != (hung, host_at):
                    syncing[own] = step + 1
                    launched[own] += all(syncing[other] > step for other in same_shard)
                kind = STEP[at % len(STEP)]
                others = {KERNEL: [own], TP_COLLECTIVE: [other for other in processes if other[0] == own[0]]}.get(
                    kind, same_shard
                )
                arrived = all(done[other] >= at and launched[other] * len(STEP) > at for other in others)
                done[own] += arrived and (own, at) != (hung, device_at)
        return [self._page(rank, done[rank, 0], syncing[rank, 0], launched[rank, 0]) for rank, _ in processes if not _]

    def _page(self, rank, done, syncing, launched):
        begun = min(done + 1, launched * len(STEP))
        steps = done // len(STEP)
        if self.graphs:
            begun, done = -(-begun // len(STEP)) * len(STEP), steps * len(STEP)
        entered, completed = ([(STEP * STEPS)[:until].count(kind) for kind in Collective] for until in (begun, done))
        if self.granularity is Granularity.STEP:
            entered, completed = [0, 0, 0, syncing], [0, 0, 0, max(0, min(steps, launched - self.ahead[rank]))]
        entered[Collective.SYNC], completed[Collective.SYNC] = syncing, launched
        counts = {"entered": tuple(entered), "completed": tuple(completed), "tp_worker_pids": (1,) * (self.shards - 1)}
        return PageSnapshot(rank, 10 + rank, 100 + rank, granularity=self.granularity, phase=Phase.DECODE, **counts)


def detect(pages):
    """Hosts beat while they wait for each other, and each beats once while its device is in a collective."""
    detector = FailureDetector()
    for tick in range(16):
        beats = [tick == 1 or page.blocking_collective is Collective.SYNC for page in pages]
        pages = [replace(page, sequence=page.sequence + 2 * beat) for page, beat in zip(pages, beats, strict=True)]
        findings = detector.observe(tick / 4, pages)
    return findings


@pytest.mark.parametrize("granularity", [Granularity.DEVICE, Granularity.STEP], ids=lambda value: value.name)
@pytest.mark.parametrize("graphs", [False, True], ids=["eager", "graphs"])
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("ahead", [(0, 0), (0, 1), (1, 1), (0, 1, 1), (0, 0, 1)], ids=str)
@pytest.mark.slow
def test_hang_is_blamed_on_its_rank_or_on_none(ahead, shards, graphs, granularity):
    group = Group(ahead, shards, graphs, granularity)
    locations = [{"host_at": 1}, *({"device_at": len(STEP) + at} for at in range(len(STEP)))]
    for hung, location in itertools.product(itertools.product(range(len(ahead)), range(shards)), locations):
        findings = detect(group.pages(hung, **location))
        summary = [(finding.kind, finding.rank, finding.confirmed) for finding in findings]
        assert summary in ([(FindingKind.HUNG, hung[0], True)], [(FindingKind.STANDSTILL, None, True)]), (
            hung,
            location,
        )


@pytest.mark.parametrize("location", [{"host_at": 1}, {"device_at": len(STEP)}], ids=["host", "device"])
def test_device_counters_identify_the_rank_without_graphs(location):
    [finding] = detect(Group((1, 1, 1), 1, False, Granularity.DEVICE).pages((1, 0), **location))
    assert (finding.kind, finding.rank) == (FindingKind.HUNG, 1)
