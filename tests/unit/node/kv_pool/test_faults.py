"""Whatever happens to a writer or its file, a reader gets the right bytes or a miss. `read` asserts the former."""

import contextlib
import itertools
import os
import signal
import time
import traceback
from dataclasses import replace

import pytest

from elastic_daemon.node.kv_pool.pool import Pool
from elastic_daemon.node.kv_pool.segment import ENTRY, INDEX_OFFSET
from tests.support.kv_blocks import LAYOUT, loadable, make_keys, make_writer, read, store, write

pytestmark = [pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning"), pytest.mark.long]

OLD, NEW = make_keys("old", 2), make_keys("new", 2)


@contextlib.contextmanager
def forked(work):
    if not (pid := os.fork()):
        try:
            work()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)
    try:
        yield pid
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def wait_for_signal(pid):
    """Return whether the process was stopped or killed, as opposed to having finished."""
    status = os.waitid(os.P_PID, pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    assert status.si_code != os.CLD_EXITED or status.si_status == 0
    return status.si_code != os.CLD_EXITED


def write_until(directory, point, signum):
    """Create a segment, fill it, abort a step and reuse the slots. Raise the signal before or within one write."""
    points, pwrite, fallocate = itertools.count(), os.pwrite, os.posix_fallocate

    def reach_point():
        if next(points) == point:
            signal.raise_signal(signum)

    def write_in_pieces(fd, data, offset):
        for start in range(0, len(data), 24):  # splits each field of an entry from another, and a block in two
            reach_point()
            pwrite(fd, data[start : start + 24], offset + start)
        return len(data)

    os.pwrite = write_in_pieces
    os.pwritev = lambda fd, parts, offset: write_in_pieces(fd, b"".join(parts), offset)
    os.posix_fallocate = lambda *arguments: (reach_point(), fallocate(*arguments))
    pool = make_writer(directory, 2)
    store(pool, "old", 2)
    pool.release("old")
    write(pool, aborted := pool.reserve("new", NEW, range(2)), invalid=True)
    pool.discard(aborted.values())
    store(pool, "new", 2)
    reach_point()


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
def test_a_writer_that_is_killed_or_stopped_at_any_point(tmp_path, signum):
    outcomes = []
    for point in itertools.count():
        (directory := tmp_path / str(point)).mkdir()
        reader = Pool(directory, LAYOUT)
        with forked(lambda: write_until(directory, point, signum)) as pid:  # noqa: B023 - runs at once
            if not wait_for_signal(pid):
                break
            outcomes.append(hits := loadable(reader, OLD + NEW))
            if signum == signal.SIGSTOP:
                found = {key: reader.find(key) for key in hits}
                os.kill(pid, signal.SIGCONT)
                assert not wait_for_signal(pid)
                assert all(read(reader, key, at) == (key in NEW) for key, at in found.items())
                assert loadable(reader, OLD + NEW) == NEW
    states = [state for state, _ in itertools.groupby(outcomes)]
    assert states == [[], OLD[:1], OLD, OLD[:1], [], NEW[:1], NEW]


@pytest.mark.parametrize("mask", [0x01, 0x80, 0xFF])
def test_a_flipped_byte_anywhere_costs_at_most_its_block_or_its_segment(tmp_path, mask):
    writer, path = make_writer(tmp_path, 3), tmp_path / "1-0.kv"
    keys, (aborted,) = store(writer, "a", 2), make_keys("aborted", 1)
    write(writer, writer.reserve("aborted", [aborted], [0]), invalid=True)
    reader, intact = Pool(tmp_path, LAYOUT), path.read_bytes()
    data_start = INDEX_OFFSET + 3 * ENTRY.size
    with path.open("r+b", buffering=0) as file:
        for offset, value in enumerate(intact):
            os.pwrite(file.fileno(), bytes([value ^ mask]), offset)
            hits = loadable(reader, [*keys, aborted])
            assert aborted not in hits and (hits or offset < INDEX_OFFSET)
            if offset >= data_start:
                damaged = (offset - data_start) // (LAYOUT.shards * LAYOUT.part_bytes)
                assert hits == [key for key in keys if writer.find(key).slot != damaged]
            os.pwrite(file.fileno(), bytes([value]), offset)
    assert loadable(reader, keys) == keys


def test_a_segment_that_is_truncated_at_any_length_is_a_miss(tmp_path):
    writer, reader = make_writer(tmp_path, 2), Pool(tmp_path, LAYOUT)
    found = {key: reader.find(key) for key in loadable(reader, store(writer, "a", 2))}
    assert len(found) == 2
    for size in reversed(range(LAYOUT.file_bytes(2))):
        os.truncate(tmp_path / "1-0.kv", size)
        assert not any(read(reader, key, at) for key, at in found.items())
        assert not loadable(reader, list(found))
    writer.release("a")
    assert not loadable(reader, store(writer, "b", 1))


def test_blocks_that_change_places_are_a_miss(tmp_path):
    keys, path = store(make_writer(tmp_path, 2), "a", 2), tmp_path / "1-0.kv"
    intact, size = path.read_bytes(), LAYOUT.part_bytes
    parts = [intact[len(intact) - size * (4 - number) :][:size] for number in range(4)]
    for order in ((2, 3, 0, 1), (1, 0, 3, 2)):  # slots, then shards
        path.write_bytes(intact[: -4 * size] + b"".join(parts[number] for number in order))
        assert not loadable(Pool(tmp_path, LAYOUT), keys)


def test_slots_that_are_reused_during_reads(tmp_path):
    layout = replace(LAYOUT, block_bytes=1 << 18)

    def overwrite_forever():
        pool = make_writer(tmp_path, 2, layout=layout)
        for request in itertools.cycle("ab"):
            keys = make_keys(request, 2)
            write(pool, aborted := pool.reserve(request, keys, range(2)), invalid=True)
            pool.discard(aborted.values())
            store(pool, request, 2)
            os.sched_yield()  # on one core, too, the reader must find published blocks
            pool.release(request)

    reader, results, deadline = Pool(tmp_path, layout), [], time.monotonic() + 60
    with forked(overwrite_forever):
        while min(results.count(True), results.count(False)) < 30:
            assert time.monotonic() < deadline, "reads and writes did not overlap"
            reader.refresh()
            for key in make_keys("a", 2) + make_keys("b", 2):
                while (at := reader.find(key)) is not None:  # reads until the slot is reused
                    results.append(read(reader, key, at))
                    if not results[-1]:
                        break
