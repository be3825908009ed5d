"""Ranks find each other's blocks, keep the most useful ones, and never load one that was not published."""

import contextlib
import os
import shutil
import stat
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from elastic_daemon.node.kv_pool.pool import Pool
from tests.support.kv_blocks import LAYOUT, loadable, make_keys, make_writer, read, store, write


def test_a_reader_follows_segments_that_appear_and_vanish(tmp_path):
    reader = Pool(tmp_path, LAYOUT)
    assert not loadable(reader, make_keys("a", 3))
    writer = make_writer(tmp_path, 4)
    keys = store(writer, "a", 3)
    writer.close()
    assert loadable(reader, keys) == keys
    at = reader.find(keys[0])
    (tmp_path / "1-0.kv").unlink()
    assert not read(reader, keys[0], at)
    assert not loadable(reader, keys)
    others = store(make_writer(tmp_path, 9), "b", 9)
    assert loadable(reader, keys + others) == others


def test_a_reader_keeps_no_segment_open(tmp_path):
    with contextlib.closing(make_writer(tmp_path, 4)) as writer:
        keys = store(writer, "a", 3)
    reader = Pool(tmp_path, LAYOUT)
    assert loadable(reader, keys) == keys
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if fd.resolve().is_relative_to(tmp_path)]


def test_a_segment_is_private_and_fully_allocated_within_its_budget(tmp_path):
    assert Pool(tmp_path, LAYOUT).create_segment("1-0.kv", 1 << 20)
    status = (tmp_path / "1-0.kv").stat()
    assert stat.S_IMODE(status.st_mode) == 0o600
    assert (1 << 20) - LAYOUT.file_bytes(1) < status.st_size <= min(1 << 20, status.st_blocks * 512)


@pytest.mark.parametrize("budget", [0, LAYOUT.file_bytes(1) - 1, 1 << 62])
def test_a_rank_without_a_segment_still_reads(tmp_path, budget):
    keys = store(make_writer(tmp_path, 4), "a", 3)
    pool = Pool(tmp_path, LAYOUT)
    with pytest.raises(OSError):
        pool.create_segment("2-0.kv", budget)
    assert not (tmp_path / "2-0.kv").exists()
    assert not pool.reserve("a", keys, range(3))
    assert loadable(pool, keys) == keys


@pytest.mark.parametrize("change", [{"digest": b"n" * 32}, {"block_bytes": 49}, {"shards": 1}])
def test_blocks_of_another_layout_are_a_miss(tmp_path, change):
    writer = make_writer(tmp_path, 4)
    (key,) = store(writer, "a", 1)
    other = Pool(tmp_path, replace(LAYOUT, **change))
    assert not loadable(other, [key])
    assert not read(other, key, writer.find(key))


def test_foreign_files_are_ignored(tmp_path):
    (outside := tmp_path / "outside").mkdir()
    hidden = store(make_writer(outside, 4), "hidden", 1)
    (tmp_path / "link.kv").symlink_to(outside / "1-0.kv")
    (tmp_path / "directory.kv").mkdir()
    os.mkfifo(tmp_path / "pipe.kv")
    (tmp_path / "empty.kv").touch()
    (tmp_path / "noise.kv").write_bytes(b"\xff" * 4096)
    keys = store(make_writer(tmp_path, 4), "a", 3)
    assert loadable(Pool(tmp_path, LAYOUT), hidden + keys) == keys


def test_a_block_that_failed_to_load_is_not_offered_again_until_it_is_stored_again(tmp_path):
    writer, reader = make_writer(tmp_path, 1), Pool(tmp_path, LAYOUT)
    keys = store(writer, "a", 1)
    for pool in (reader, writer):
        assert loadable(pool, keys)
        pool.discard([pool.find(keys[0])])
        assert not loadable(pool, keys)
    store(writer, "a", 1)
    assert loadable(reader, keys) == loadable(writer, keys) == keys


def test_a_survivor_stores_what_it_loaded_so_that_it_can_die_too(tmp_path):
    keys = store(make_writer(tmp_path, 4), "a", 3)
    survivor = make_writer(tmp_path, 4, "2-0.kv")
    assert loadable(survivor, keys) == keys
    store(survivor, "a", 3)
    (tmp_path / "1-0.kv").unlink()
    assert loadable(Pool(tmp_path, LAYOUT), keys) == keys


def test_a_reset_drops_the_blocks_of_live_and_dead_ranks_and_those_being_written(tmp_path):
    dead, live, resetting = (make_writer(tmp_path, 4, f"{number}-0.kv") for number in range(3))
    keys = store(dead, "a", 2) + store(live, "b", 2) + store(resetting, "c", 2) + make_keys("d", 2)
    write(live, pending := live.reserve("d", keys[-2:], range(2)))
    resetting.invalidate_all()
    live.publish(pending.values())
    assert not any(loadable(pool, keys) for pool in (resetting, Pool(tmp_path, LAYOUT), live))
    assert store(live, "b", 4) == loadable(resetting, make_keys("b", 4))


def test_finished_requests_give_way_first_and_from_their_end(tmp_path):
    pool = make_writer(tmp_path, 9)
    running, old, recent = (store(pool, request, 3) for request in ("running", "old", "recent"))
    pool.release("old")
    pool.release("recent")
    new = store(pool, "new", 4)
    assert loadable(Pool(tmp_path, LAYOUT), running + old + recent + new) == running + recent[:2] + new


def test_running_requests_share_a_full_pool_and_each_keeps_its_start(tmp_path):
    pool = make_writer(tmp_path, 8)
    first, second = store(pool, "a", 20), store(pool, "b", 20)
    assert loadable(Pool(tmp_path, LAYOUT), first + second) == first[:4] + second[:4]


def test_a_shared_prefix_is_kept_until_its_last_request_ends(tmp_path):
    pool = make_writer(tmp_path, 4)
    shared = store(pool, "a", 2)
    pool.hold("b", shared)
    pool.release("a")
    store(pool, "c", 4)
    assert loadable(pool, shared) == shared


class Node(RuleBasedStateMachine):
    """Two small segments, with stores that finish, abort or land late in any order. `read` checks every block."""

    SLOTS = 5
    ranks, requests = st.integers(0, 1), st.sampled_from("abc")
    ALL_KEYS = tuple(key for request in "abc" for key in make_keys(request, 6))

    def __init__(self):
        super().__init__()
        self.directory = Path(tempfile.mkdtemp())
        self.pools = [make_writer(self.directory, self.SLOTS, f"{rank}-0.kv") for rank in range(2)]
        self.reader = Pool(self.directory, LAYOUT)
        self.pending, self.aborted, self.found = [], [], {}
        self.published, self.resets, self.has_late_writes = set(), 0, False

    def teardown(self):
        for pool in self.pools:
            pool.close()
        shutil.rmtree(self.directory)

    @rule(rank=ranks, request=requests, count=st.integers(1, 6))
    def reserve(self, rank, request, count):
        reserved = self.pools[rank].reserve(request, make_keys(request, count), range(count))
        self.pending.append((self.pools[rank], reserved, self.resets))

    @precondition(lambda self: self.pending)
    @rule(choice=st.integers(0, 9), aborted=st.booleans())
    def finish_step(self, choice, aborted):
        pool, reserved, resets = self.pending.pop(choice % len(self.pending))
        write(pool, reserved, invalid=aborted)
        self.has_late_writes |= resets != self.resets
        if aborted:
            pool.discard(reserved.values())
            self.aborted.append((pool, reserved))
            return
        pool.publish(reserved.values())
        if resets == self.resets:
            self.published |= reserved.keys()
            assert self.has_late_writes or loadable(self.reader, list(reserved)) == list(reserved)

    @precondition(lambda self: self.aborted)
    @rule()
    def aborted_write_lands_late(self):
        pool, reserved = self.aborted.pop()
        write(pool, reserved, invalid=True)
        pool.publish(reserved.values())
        self.has_late_writes = True

    @rule(rank=ranks, request=requests)
    def release(self, rank, request):
        self.pools[rank].release(request)

    @rule(rank=ranks)
    def reset(self, rank):
        self.pools[rank].invalidate_all()
        self.published, self.resets = set(), self.resets + 1

    @invariant()
    def only_published_blocks_load(self):
        hits = loadable(self.reader, self.ALL_KEYS)
        assert set(hits) <= self.published
        assert hits == loadable(Pool(self.directory, LAYOUT), self.ALL_KEYS), "the incremental index differs"
        self.found |= {self.reader.find(key): key for key in hits}
        self.found = {at: key for at, key in self.found.items() if read(self.reader, key, at)}


TestNode = Node.TestCase
TestNode.settings = settings(max_examples=max(settings().max_examples // 3, 1), stateful_step_count=30, deadline=None)
