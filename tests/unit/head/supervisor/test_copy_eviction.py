"""Eviction of host copies from a tmpfs, in a simulated memory of 100 units."""

import asyncio
import shutil
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.controller.placement import Placement
from elastic_daemon.head.supervisor.expert_sources import CopyClassifier, classify_copies
from elastic_daemon.node.expert_copies.store import (
    CRITICAL_WATERMARKS,
    MAX_INTERVAL_S,
    MIN_INTERVAL_S,
    CopyStore,
    directory_capacities,
    next_check_delay_s,
)
from elastic_daemon.node.resources import Capacity
from elastic_daemon.wire.node_messages import KnownCopies
from tests.support.runtime_dir import PlainRuntimeDir

UNIT, GB = 1000, 10**9
PLACEMENT = Placement(20, {0: np.array([range(14)]), 1: np.array([range(6, 20)])})
REDUNDANT = {(0, expert) for expert in range(6, 14)}
ESSENTIAL = {(0, expert) for expert in range(20)} - REDUNDANT


class Host:
    """Starts with a one-unit copy of each expert. `other_usage` is the number of units that other processes use."""

    def __init__(self, directory):
        self.runtime = PlainRuntimeDir(directory)
        self.runtime.experts_dir.mkdir()
        self.known = REDUNDANT | ESSENTIAL
        for copy in self.known:
            self.runtime.expert_copy_path(*copy).write_bytes(bytes(UNIT))
        self.ranks, self.other_usage, self.dispatched = (0, 1), 0, []
        self.store = CopyStore(self.runtime, self.dispatch)
        self.classifier = CopyClassifier(self.view, lambda _node, known: self.store.update(known))

    async def check(self):
        await self.classifier.check()
        await self.store.check()

    @property
    def free(self):
        return 100 - self.other_usage - len(self.runtime.list_expert_copies())

    def capacities(self, _):
        return [Capacity(GB, GB), Capacity(self.free * UNIT, 100 * UNIT)]

    def view(self):
        return PlacementView(1, PLACEMENT, self.ranks, {"": frozenset(self.known)})

    def dispatch(self, event):
        self.dispatched.append(type(event))
        if isinstance(event, p.CopiesDropped):
            self.known -= set(event.experts)

    def settle(self, other_usage):
        """Set the memory use of other processes, run three checks, and return the remaining copies."""
        self.other_usage, self.dispatched = other_usage, []
        for _ in range(3):
            asyncio.run(self.check())
        assert self.known == self.runtime.list_expert_copies()
        return self.known


@pytest.fixture
def host(monkeypatch):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        host = Host(Path(directory))
        monkeypatch.setattr("elastic_daemon.node.expert_copies.store.directory_capacities", host.capacities)
        yield host


def test_no_eviction_with_enough_free_memory(host):
    assert (host.settle(65), host.dispatched) == (REDUNDANT | ESSENTIAL, [])


def test_redundant_copies_are_evicted_first(host):
    assert host.settle(66) > ESSENTIAL
    assert (host.free, host.dispatched) == (20, [p.CopiesDropped])


def test_essential_copies_are_evicted_only_below_the_critical_watermark(host):
    assert host.settle(80) == ESSENTIAL
    assert host.settle(81) < ESSENTIAL
    assert (host.free, host.dispatched) == (10, [p.CopiesDropped])
    assert host.settle(99) == set()
    assert (host.settle(100), host.dispatched) == (set(), [])


def test_copy_is_not_redundant_while_its_other_rank_is_out(host):
    host.ranks = (0,)
    assert host.settle(70) == REDUNDANT | ESSENTIAL
    host.ranks = (0, 1)
    assert host.settle(70) == ESSENTIAL


def test_externally_deleted_copies_are_forgotten(host):
    for copy in REDUNDANT:
        host.runtime.expert_copy_path(*copy).unlink()
    assert host.settle(78) == ESSENTIAL


async def test_eviction_works_while_the_default_executor_is_busy(host):
    loop, written = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    writing = loop.run_in_executor(None, written.wait)
    host.other_usage = 70
    try:
        await asyncio.wait_for(host.check(), 10)
    finally:
        written.set()
        await writing
    assert host.known == ESSENTIAL


def test_copies_are_classified_for_their_own_node():
    stored = {"a": [(0, 0), (0, 6), (0, 19)], "b": [(0, 19)]}
    view = PlacementView(1, PLACEMENT, (0, 1), stored, {0: "a", 1: "b"})
    assert classify_copies(view) == {"a": KnownCopies(((0, 0),), ((0, 6),), ((0, 19),)), "b": KnownCopies(((0, 19),))}


def test_copies_of_a_lost_rank_are_kept_for_the_repair():
    view = PlacementView(1, PLACEMENT, (1,), {"a": [(0, 0)]}, {0: "a", 1: "b"})
    assert classify_copies(view) == {"a": KnownCopies(((0, 0),))}
    assert classify_copies(replace(view, ranks=())) == {"a": KnownCopies(((0, 0),))}


async def test_worker_nodes_hear_of_each_change_once(host):
    view, sent = PlacementView(1, PLACEMENT, (0, 1), {"b": [(0, 19)]}, {0: "", 1: "b"}), []
    classifier = CopyClassifier(lambda: view, lambda *message: sent.append(message))
    for _ in range(2):
        await classifier.check()
        await classifier.check()
        view = replace(view, host_copies={})
    assert sent == [("b", KnownCopies(((0, 19),))), ("b", KnownCopies())]


def test_tmpfs_size_counts_as_a_capacity(host, monkeypatch):
    totals = {capacity.total for capacity in directory_capacities(host.runtime.experts_dir)}
    assert totals >= {shutil.disk_usage("/dev/shm").total, psutil.virtual_memory().total}
    # The two sizes may be equal, so check the order with a fake.
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=UNIT, used=99 * UNIT))
    assert directory_capacities(host.runtime.experts_dir)[-1] == Capacity(UNIT, 100 * UNIT)


@pytest.mark.parametrize("directory", ["/proc", "/dev/shm/elastic-test-none"])
def test_no_eviction_outside_tmpfs(directory):
    assert directory_capacities(Path(directory)) == []
    assert (CRITICAL_WATERMARKS.bytes_to_free([]), next_check_delay_s([])) == (0, MAX_INTERVAL_S)


def test_check_interval_shrinks_with_free_memory():
    machine, full_tmpfs = Capacity(500 * GB, 1000 * GB), Capacity(GB, 10 * GB)
    delays = [next_check_delay_s([machine, Capacity(free * GB, 100 * GB), full_tmpfs]) for free in (50, 10, 8, 0)]
    assert delays == [MAX_INTERVAL_S, pytest.approx(0.2), MIN_INTERVAL_S, MIN_INTERVAL_S]
