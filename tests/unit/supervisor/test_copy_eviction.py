"""Copies of experts on a tmpfs, while the rest of a memory of 100 units fills and empties."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health import PlacementView
from elastic_daemon.placement import Placement
from elastic_daemon.process.resources import Capacity
from elastic_daemon.process.runtime_dir import InheritedRuntimeDir
from elastic_daemon.supervisor.copy_eviction import (
    CRITICAL_WATERMARKS,
    MAX_INTERVAL_S,
    MIN_INTERVAL_S,
    HostCopyEvictor,
    directory_capacities,
    next_check_delay_s,
)

UNIT, GB = 1000, 10**9
PLACEMENT = Placement(20, {0: np.array([range(14)]), 1: np.array([range(6, 20)])})
SPARE = {(0, expert) for expert in range(6, 14)}
NEEDED = {(0, expert) for expert in range(20)} - SPARE


class Host:
    """Has a copy of each expert, of one unit. `others`: units that all else takes."""

    def __init__(self, home):
        self.runtime = InheritedRuntimeDir(home, home, None)
        self.runtime.experts_dir.mkdir()
        self.known = SPARE | NEEDED
        for copy in self.known:
            self.runtime.expert_copy_path(*copy).write_bytes(bytes(UNIT))
        self.ranks, self.others, self.told = (0, 1), 0, []
        self.eviction = HostCopyEvictor(self.runtime, self.view, self.tell, self.rooms)

    @property
    def free(self):
        return 100 - self.others - len(self.runtime.list_expert_copies())

    def rooms(self, _):
        return [Capacity(GB, GB), Capacity(self.free * UNIT, 100 * UNIT)]

    def view(self):
        return PlacementView(1, PLACEMENT, self.ranks, frozenset(self.known))

    def tell(self, event):
        self.told.append(type(event))
        if isinstance(event, p.CopiesDropped):
            self.known -= set(event.experts)

    def beside(self, others):
        """The copies that are left after some looks."""
        self.others, self.told = others, []
        for _ in range(3):
            asyncio.run(self.eviction.check())
        assert self.known == self.runtime.list_expert_copies()
        return self.known


@pytest.fixture
def host():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as home:
        yield Host(Path(home))


def test_all_stay_while_there_is_room(host):
    assert (host.beside(65), host.told) == (SPARE | NEEDED, [])


def test_spare_ones_go_first_and_make_room_for_those_that_are_missing(host):
    assert host.beside(66) > NEEDED
    assert (host.free, host.told) == (20, [p.CopiesDropped])


def test_the_others_go_only_when_a_rank_might_be_killed(host):
    assert host.beside(80) == NEEDED
    assert host.beside(81) < NEEDED
    assert (host.free, host.told) == (10, [p.CopiesDropped])
    assert host.beside(99) == set()
    assert (host.beside(100), host.told) == (set(), [])


def test_none_is_spare_while_the_other_holder_is_away(host):
    host.ranks = (0,)
    assert host.beside(70) == SPARE | NEEDED
    host.ranks = (0, 1)
    assert host.beside(70) == NEEDED


def test_copies_that_somebody_has_deleted_are_forgotten(host):
    for copy in SPARE:
        host.runtime.expert_copy_path(*copy).unlink()
    assert host.beside(78) == NEEDED


async def test_copies_go_while_the_threads_of_the_loop_wait_for_a_disk(host):
    loop, written = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    writing = loop.run_in_executor(None, written.wait)
    host.others = 70
    try:
        await asyncio.wait_for(host.eviction.check(), 10)
    finally:
        written.set()
        await writing
    assert host.known == NEEDED


def test_a_tmpfs_may_be_full_before_the_memory_is(host, monkeypatch):
    totals = {room.total for room in directory_capacities(host.runtime.experts_dir)}
    assert totals >= {shutil.disk_usage("/dev/shm").total, psutil.virtual_memory().total}
    # The two may be of one size.
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=UNIT, used=99 * UNIT))
    assert directory_capacities(host.runtime.experts_dir)[-1] == Capacity(UNIT, 100 * UNIT)


@pytest.mark.parametrize("folder", ["/proc", "/dev/shm/elastic-test-none"])
def test_no_other_folder_has_to_make_room(folder):
    assert directory_capacities(Path(folder)) == []
    assert (CRITICAL_WATERMARKS.bytes_to_free([]), next_check_delay_s([])) == (0, MAX_INTERVAL_S)


def test_the_less_memory_is_free_the_sooner_it_looks_again():
    machine, full_tmpfs = Capacity(500 * GB, 1000 * GB), Capacity(GB, 10 * GB)
    pauses = [next_check_delay_s([machine, Capacity(free * GB, 100 * GB), full_tmpfs]) for free in (50, 10, 8, 0)]
    assert pauses == [MAX_INTERVAL_S, pytest.approx(0.2), MIN_INTERVAL_S, MIN_INTERVAL_S]
