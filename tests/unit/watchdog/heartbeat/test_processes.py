"""Real writer processes that are stopped and killed while their pages are read."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.documents import ROOT
from tests.support.heartbeat_pages import PageDirectory
from watchdog.heartbeat.hang_detector import FailureDetector, Finding, FindingKind
from watchdog.heartbeat.layout import Collective, PageSnapshot, Phase, ProcessState
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.heartbeat.writer import page_path

Start = Callable[[int, str], "subprocess.Popen[str]"]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with contextlib.ExitStack() as processes:

        def start(rank: int, mode: str) -> subprocess.Popen[str]:
            command = [sys.executable, "-m", "tests.unit.watchdog.heartbeat.fake_rank", str(tmp_path), str(rank), mode]
            process = processes.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT))
            processes.callback(process.kill)
            assert process.stdout is not None
            assert process.stdout.readline() == "ready\n"
            return process

        yield start


def read_until(
    reader: HeartbeatReader, condition: Callable[[PageSnapshot], bool], timeout_s: float = 10.0
) -> PageSnapshot:
    deadline = time.monotonic() + timeout_s
    while not condition(page := reader.read()):
        assert time.monotonic() < deadline, f"waited for {timeout_s} s, last {page}"
        time.sleep(0.005)
    return page


def test_every_reading_of_a_busy_writer_is_consistent(start: Start, tmp_path: Path) -> None:
    start(0, "busy")
    with HeartbeatReader(page_path(tmp_path, 10)) as reader:
        read_until(reader, lambda page: page.step > 0)
        good, last = 0, 0
        deadline = time.monotonic() + 30
        while good < 200:  # most readings meet an update: this writer does nothing else
            assert time.monotonic() < deadline, f"only {good} readings were consistent"
            page = reader.read()
            if page.torn:
                continue
            good += 1
            dispatch, combine = Collective.DISPATCH, Collective.COMBINE
            assert page.step - page.entered[dispatch] in (0, 1)
            assert (
                page.entered[dispatch] >= page.completed[dispatch] >= page.entered[combine] >= page.completed[combine]
            )
            # One update begins the epoch, and each step has five, so the sequence determines the counters.
            updates = page.entered_total + page.completed_total + page.step
            assert page.sequence == 2 * (updates + 1)
            assert page.sequence >= last
            last = page.sequence


def test_kill_at_any_moment_leaves_a_readable_page(start: Start, tmp_path: Path) -> None:
    for rank in range(5):
        process = start(rank, "busy")
        with HeartbeatReader(page_path(tmp_path, 10 + rank)) as reader:
            read_until(reader, lambda page, least=100 * rank: page.step > least)  # type: ignore[misc]
            process.kill()
            process.wait()
            page = reader.read()
            assert page.process is ProcessState.GONE
            assert page.step > 100 * rank and page.epoch == 3


def test_writer_dies_during_an_update(start: Start, tmp_path: Path) -> None:
    process = start(0, "torn")
    with HeartbeatReader(page_path(tmp_path, 10)) as reader:
        read_until(reader, lambda page: page.process is ProcessState.STOPPED)
        stopped = reader.read()  # the previous reading may predate the stop
        assert stopped.torn and stopped.sequence % 2 == 1
        process.kill()
        process.wait()
        page = reader.read()
    assert (page.torn, page.process, page.epoch) == (True, ProcessState.GONE, 3)


def watch(
    tmp_path: Path, detector: FailureDetector, seconds: float, until: Callable[[list[Finding]], bool]
) -> list[Finding]:
    """Return the first findings that satisfy `until`, or an empty list after `seconds`."""
    pages = PageDirectory(tmp_path)
    end = time.monotonic() + seconds
    try:
        while time.monotonic() < end:
            snapshots, errors = pages.read()
            assert errors == []
            findings = detector.observe(time.monotonic(), snapshots)
            if findings and until(findings):
                return findings
            time.sleep(0.05)
    finally:
        pages.close()
    return []


@pytest.mark.long
def test_stall_stop_and_death_of_idle_ranks(start: Start, tmp_path: Path) -> None:
    processes = [start(rank, "idle") for rank in range(3)]
    detector = FailureDetector()
    assert watch(tmp_path, detector, 0.5, bool) == []

    processes[1].send_signal(signal.SIGSTOP)  # a stop of half a second causes no finding, even later
    assert watch(tmp_path, detector, 0.5, bool) == []
    processes[1].send_signal(signal.SIGCONT)
    assert watch(tmp_path, detector, 1.0, bool) == []

    processes[2].send_signal(signal.SIGSTOP)
    # The target is 3 s, but a loaded machine stalls the reader too, and unobserved time does not count.
    [hung] = watch(tmp_path, detector, 8.0, lambda findings: all(finding.confirmed for finding in findings))
    assert (hung.kind, hung.rank) == (FindingKind.HUNG, 2)
    with HeartbeatReader(page_path(tmp_path, 12)) as reader:
        assert reader.read().process is ProcessState.STOPPED

    processes[0].kill()
    final = watch(tmp_path, detector, 8.0, lambda findings: len(findings) == 2)
    assert [(finding.kind, finding.rank) for finding in final] == [(FindingKind.DEAD, 0), (FindingKind.HUNG, 2)]


@pytest.mark.long
@pytest.mark.parametrize(("program", "waited_for"), [("nvcc", True), ("other", False), ("compiling", False)])
def test_rank_is_not_hung_while_its_compiler_runs(start, tmp_path, program, waited_for):
    if not Path(f"/proc/self/task/{os.getpid()}/children").exists():
        pytest.skip("this kernel does not list the children of a process")
    os.mkfifo(source := tmp_path / "source")
    (tmp_path / program).symlink_to(shutil.which("sh"))
    (tmp_path / "work").write_text(f"exec {tmp_path / program} -c 'read line' <{source}")
    start(0, "waiting")
    start(1, "dispatching")
    detector, now_s = FailureDetector(), 0.0

    def hung_after(seconds):
        nonlocal now_s
        for _ in range(int(10 * seconds)):
            findings = detector.observe(now_s := now_s + 0.1, [reader.read(), peer_reader.read()])
        return [finding.rank for finding in findings]

    with HeartbeatReader(page_path(tmp_path, 10)) as reader, HeartbeatReader(page_path(tmp_path, 11)) as peer_reader:
        read_until(peer_reader, lambda page: page.in_collective)
        with source.open("w"):
            read_until(reader, lambda page: page.phase is (Phase.COMPILING if waited_for else Phase.DECODE))
            assert hung_after(30) == ([] if waited_for else [0])
        read_until(reader, lambda page: page.phase is Phase.DECODE)
        assert hung_after(0.5) == ([] if waited_for else [0])
        assert hung_after(3) == [0]
