"""Writing and reading heartbeat pages, including damaged and foreign files."""

import os
import struct
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.heartbeat_pages import PageDirectory
from watchdog.heartbeat import layout
from watchdog.heartbeat.layout import (
    WORD_MASK,
    Collective,
    Granularity,
    PageCorrupt,
    PageInvalid,
    PageMissing,
    PageNotCreated,
    PageVersionMismatch,
    Phase,
    ProcessState,
    counter_diff,
)
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.heartbeat.writer import HeartbeatWriter, page_path


@pytest.fixture
def writer(tmp_path: Path) -> HeartbeatWriter:
    return HeartbeatWriter(tmp_path, rank=2, incarnation=7)


def set_word(path: Path, index: int, value: int) -> None:
    with path.open("r+b") as page:
        page.seek(8 * index)
        page.write(struct.pack("@Q", value))


def test_step_is_read_back(writer: HeartbeatWriter) -> None:
    writer.begin_epoch(3)
    writer.start_step(41, Phase.DECODE)
    writer.enter(Collective.DISPATCH)
    writer.complete(Collective.DISPATCH)
    writer.enter(Collective.COMBINE)
    writer.report_async_error(6)
    with HeartbeatReader(writer.path) as reader:
        page = reader.read()
    assert (page.rank, page.incarnation, page.pid) == (2, 7, os.getpid())
    assert (page.epoch, page.step, page.phase, page.granularity) == (3, 41, Phase.DECODE, Granularity.COLLECTIVE)
    assert (page.entered, page.completed) == ((1, 1, 0, 0), (1, 0, 0, 0))
    assert (page.entered_total, page.completed_total, page.collective) == (2, 1, Collective.COMBINE)
    assert page.phase_since_ns <= page.last_completed_ns <= page.last_entered_ns <= page.async_error_ns
    assert page.worked_ns > 0 and page.waited_ns > 0
    assert (page.timed, page.starved_ns) == (1, 0)
    assert (page.async_error, page.torn, page.process) == (6, False, ProcessState.RUNNING)


def test_new_epoch_counts_from_zero(writer: HeartbeatWriter) -> None:
    writer.begin_epoch(3)
    writer.enter(Collective.SYNC)  # failed: never completed
    writer.begin_epoch(4)
    writer.enter(Collective.SYNC)
    writer.complete(Collective.SYNC)
    with HeartbeatReader(writer.path) as reader:
        page = reader.read()
    assert (page.epoch, page.entered, page.completed, page.in_collective) == (4, (0, 0, 1, 0), (0, 0, 1, 0), False)


def test_fields_keep_their_documented_positions(writer: HeartbeatWriter) -> None:
    writer.begin_epoch(3)
    writer.start_step(5, Phase.PREFILL)
    writer.enter(Collective.COMBINE)
    raw = writer.path.read_bytes()
    words = struct.unpack("@64Q", raw[:512])
    assert len(raw) == 4096
    assert raw[:8] == b"ELASTHB\n"
    assert words[1:5] == (1, 4096, 2, 7)
    assert words[5] == os.getpid()
    assert words[7:12] == (0, 6, 3, 5, 6)
    assert words[16:24] == (0, 1, 0, 0, 0, 0, 0, 0)
    assert not any(words[24:32]) and not any(words[34:])
    writer.complete(Collective.COMBINE)
    writer.add_times(0, 0, 5, 7)
    words = struct.unpack("@64Q", writer.path.read_bytes()[:512])
    assert words[24] and words[25] and words[26:28] == (8, 5)
    assert not any(words[28:32])


@pytest.mark.parametrize("granularity", [Granularity.STEP, Granularity.DEVICE])
def test_host_does_not_time_device_collectives(tmp_path: Path, granularity: Granularity) -> None:
    writer = HeartbeatWriter(tmp_path, 2, 7, lambda page: granularity)
    writer.begin_epoch(3)
    writer.enter(Collective.SYNC)
    writer.complete(Collective.SYNC)
    with HeartbeatReader(writer.path) as reader:
        page = reader.read()
    assert page.completed == (0, 0, 1, 0)
    assert (page.worked_ns, page.waited_ns, page.starved_ns, page.timed) == (0, 0, 0, 0)


@given(st.lists(st.tuples(*4 * [st.integers(0, 2**62)]), min_size=1, max_size=5))
def test_device_times_accumulate_and_reset(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[int, int, int, int]]
) -> None:
    writer = HeartbeatWriter(tmp_path_factory.mktemp("pages"), 0, 1, lambda page: Granularity.DEVICE)
    for times in steps:
        writer.add_times(*times)
    with HeartbeatReader(writer.path) as reader:
        page = reader.read()
        assert not page.torn
        sums = tuple(sum(values) & WORD_MASK for values in zip(*steps, strict=True))
        assert (page.worked_ns, page.waited_ns, page.starved_ns, page.timed) == sums
        writer.begin_epoch(2)
        page = reader.read()
    assert (page.worked_ns, page.waited_ns, page.starved_ns, page.timed) == (0, 0, 0, 0)


def test_page_is_private_and_named_by_incarnation(writer: HeartbeatWriter, tmp_path: Path) -> None:
    assert writer.path == page_path(tmp_path, 7) == tmp_path / "heartbeats" / "rank-7.page"
    assert writer.path.stat().st_mode & 0o777 == 0o600
    assert [path.name for path in writer.path.parent.iterdir()] == ["rank-7.page"]


def test_page_outlives_its_writer(writer: HeartbeatWriter) -> None:
    writer.close()
    with HeartbeatReader(writer.path) as reader:
        assert reader.read().phase is Phase.STOPPED


def test_unfinished_update_is_torn_and_keeps_the_last_good_values(writer: HeartbeatWriter) -> None:
    writer.begin_epoch(3)
    with HeartbeatReader(writer.path) as reader:
        good = reader.read()
        set_word(writer.path, layout.SEQUENCE, good.sequence + 1)
        set_word(writer.path, layout.EPOCH, 99)
        torn = reader.read()
        assert (torn.torn, torn.epoch, torn.sequence) == (True, 3, good.sequence + 1)
        writer.beat()  # the next update repairs the page
        assert not reader.read().torn
    set_word(writer.path, layout.SEQUENCE, good.sequence + 3)
    with HeartbeatReader(writer.path) as reader:
        first = reader.read()
    assert (first.torn, first.epoch) == (True, 99)


def test_next_update_repairs_an_interrupted_one(writer: HeartbeatWriter) -> None:
    with pytest.raises(IndexError):
        writer.enter(99)
    with HeartbeatReader(writer.path) as reader:
        assert reader.read().torn
        writer.enter(Collective.SYNC)
        page = reader.read()
    assert (page.torn, page.entered) == (False, (0, 0, 1, 0))


def test_phase_change_inside_a_collective_does_not_raise(writer: HeartbeatWriter) -> None:
    writer.begin_epoch(3)
    writer.enter(Collective.DISPATCH)
    writer.set_phase(Phase.COMPILING)
    writer.complete(Collective.DISPATCH)
    writer.complete(Collective.DISPATCH)


@given(st.binary(max_size=5000))
def test_arbitrary_file_is_refused(tmp_path_factory: pytest.TempPathFactory, content: bytes) -> None:
    path = tmp_path_factory.mktemp("pages") / "rank-1.page"
    path.write_bytes(content)
    with pytest.raises(PageInvalid, match=r"rank-1\.page"):
        HeartbeatReader(path)


@given(words=st.dictionaries(st.integers(0, 63), st.integers(0, WORD_MASK), min_size=1, max_size=6))
def test_damage_yields_a_snapshot_or_page_corrupt(
    tmp_path_factory: pytest.TempPathFactory, words: dict[int, int]
) -> None:
    writer = HeartbeatWriter(tmp_path_factory.mktemp("pages"), 0, 1)
    with HeartbeatReader(writer.path) as reader:
        for index, value in words.items():
            set_word(writer.path, index, value)
        try:
            page = reader.read()
        except PageCorrupt:
            return
        assert page.torn == bool(words.get(layout.SEQUENCE, 0) & 1)


@pytest.mark.parametrize(
    ("damage", "error"),
    [
        (lambda path: set_word(path, 1, 2), PageVersionMismatch),
        (lambda path: set_word(path, 0, 1), PageInvalid),
        (lambda path: set_word(path, layout.GRANULARITY, 9), PageCorrupt),
        (lambda path: os.truncate(path, 100), PageInvalid),
        (lambda path: path.unlink(), PageMissing),
        (lambda path: (path.unlink(), path.mkdir()), PageInvalid),
        (lambda path: (path.unlink(), os.mkfifo(path)), PageInvalid),
        (lambda path: (path.rename(path.with_suffix(".x")), path.symlink_to(path.with_suffix(".x"))), PageInvalid),
    ],
)
def test_errors_name_the_file(
    writer: HeartbeatWriter, damage: Callable[[Path], object], error: type[Exception]
) -> None:
    damage(writer.path)
    with pytest.raises(error, match=r"rank-7\.page"):
        HeartbeatReader(writer.path)


def test_truncation_after_opening_raises(writer: HeartbeatWriter) -> None:
    with HeartbeatReader(writer.path) as reader:
        os.truncate(writer.path, 256)
        with pytest.raises(PageInvalid, match=r"\b256 bytes"):
            reader.read()


def test_creation_failure_raises(tmp_path: Path) -> None:
    (tmp_path / "heartbeats").write_text("in the way")
    with pytest.raises(PageNotCreated, match=r"rank-7\.page"):
        HeartbeatWriter(tmp_path, 2, 7)


def test_directory_follows_added_removed_and_replaced_pages(tmp_path: Path) -> None:
    pages = PageDirectory(tmp_path)
    assert pages.read() == ([], [])
    HeartbeatWriter(tmp_path, 1, 11)
    first = HeartbeatWriter(tmp_path, 0, 10)
    (tmp_path / "heartbeats" / "rank-12.page").write_bytes(b"junk")
    snapshots, errors = pages.read()
    assert [(page.rank, page.incarnation) for page in snapshots] == [(0, 10), (1, 11)]
    assert [type(error) for error in errors] == [PageInvalid]
    HeartbeatWriter(tmp_path, 3, 10)
    (tmp_path / "heartbeats" / "rank-11.page").unlink()
    (tmp_path / "heartbeats" / "rank-12.page").unlink()
    snapshots, errors = pages.read()
    assert [(page.rank, page.incarnation) for page in snapshots] == [(3, 10)]
    assert errors == []
    first.close()
    pages.close()


def test_reused_pid_counts_as_gone(writer: HeartbeatWriter) -> None:
    set_word(writer.path, layout.PID_START, 1)
    with HeartbeatReader(writer.path) as reader:
        assert reader.read().process is ProcessState.GONE


@given(st.integers(0, WORD_MASK), st.integers(-(2**40), 2**40))
def test_counters_compare_across_the_wrap(counter: int, distance: int) -> None:
    assert counter_diff((counter + distance) & WORD_MASK, counter) == distance
