"""A node's store of host copies, as an agent uses it. Watermarks are tested with the supervisor's eviction."""

import shutil
from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.node.expert_copies.store import CopyStore
from elastic_daemon.node.resources import Capacity
from elastic_daemon.wire.node_messages import KnownCopies
from tests.support.runtime_dir import PlainRuntimeDir

SIZE = 10
NEEDED, REDUNDANT, OBSOLETE = COPIES = (0, 1), (0, 2), (1, 0)
KNOWN = KnownCopies((NEEDED,), (REDUNDANT,))


class Node:
    def __init__(self, directory):
        self.runtime = PlainRuntimeDir(directory)
        self.runtime.experts_dir.mkdir()
        for copy in COPIES:
            self.runtime.expert_copy_path(*copy).write_bytes(bytes(SIZE))
        self.free, self.reports = 1000, []
        self.store = CopyStore(self.runtime, lambda report: self.reports.append(report))

    async def settle(self):
        """Run three checks, and return their reports."""
        self.reports = []
        for _ in range(3):
            await self.store.check()
        return self.reports


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path)
    monkeypatch.setattr(
        "elastic_daemon.node.expert_copies.store.directory_capacities", lambda _: [Capacity(node.free, 1000)]
    )
    return node


def test_a_new_supervisor_learns_of_complete_copies_only(node):
    (node.runtime.experts_dir / ".rank-0-0.tmp").touch()
    node.store.report_all()
    assert node.reports == [p.CopiesListed(COPIES)]


async def test_another_daemon_finds_no_copies(node):
    node.store.update(KNOWN)
    await node.store.clear()
    node.store.report_all()
    assert node.reports == [p.CopiesListed(())]
    assert await node.settle() == []


async def test_obsolete_copies_are_deleted_without_memory_pressure(node):
    node.store.update(replace(KNOWN, obsolete=(OBSOLETE,)))
    assert await node.settle() == [p.CopiesDropped((OBSOLETE,), SIZE, low_memory=False)]
    assert node.runtime.list_expert_copies() == {NEEDED, REDUNDANT}


async def test_eviction_needs_no_further_message_from_the_supervisor(node):
    node.store.update(KNOWN)
    for free, evicted in ((100, REDUNDANT), (50, NEEDED)):
        node.free = free
        assert await node.settle() == [p.CopiesDropped((evicted,), SIZE)]
        assert evicted not in node.runtime.list_expert_copies()


async def test_copies_in_a_deleted_directory_are_reported_once(node):
    node.store.update(KNOWN)
    assert await node.settle() == []
    shutil.rmtree(node.runtime.experts_dir)
    assert await node.settle() == [p.CopiesDropped((NEEDED, REDUNDANT), 0, low_memory=False)]


async def test_a_copy_that_the_controller_wrongly_relies_on_is_reported(node):
    node.store.update(KNOWN)
    assert await node.settle() == []
    node.store.update(replace(KNOWN, needed=(NEEDED, (3, 3))))
    assert await node.settle() == [p.CopiesDropped(((3, 3),), 0, low_memory=False)]
