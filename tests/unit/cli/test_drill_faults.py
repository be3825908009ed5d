"""Tests which processes the drill kills, when, and how it reports the kill."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from elastic_daemon.cli.drill.daemon import FaultInjector, KillTrigger, RankProcesses, open_rank_processes
from elastic_daemon.cli.drill.report import (
    SchedulingDelay,
)
from elastic_daemon.errors import ConfigError
from tests.unit.cli.drill_stream import stream

SLEEPER = "import setproctitle, sys, time; setproctitle.setproctitle(sys.argv[1]); print(flush=True); time.sleep(60)"


@pytest.fixture
def start_process() -> Iterator[Callable[[str], subprocess.Popen[bytes]]]:
    started: list[subprocess.Popen[bytes]] = []

    def start(title: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen([sys.executable, "-c", SLEEPER, title], stdout=subprocess.PIPE)
        started.append(process)
        assert process.stdout is not None
        process.stdout.readline()
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def test_victim_is_killed(start_process: Callable[[str], subprocess.Popen[bytes]]) -> None:
    process = start_process("elastic-daemon: rank 3")
    health = {"ranks": [{"rank": 3, "pids": [process.pid]}, {"rank": 4, "pids": [1]}]}
    with open_rank_processes(health, [3]) as (victim,):
        victim.kill()
        assert process.wait(10) == -9
        victim.kill()  # killing an exited process is not an error


@pytest.mark.parametrize("title", ["elastic-daemon: rank 2", "elastic-daemon: rank 31", "something else"])
def test_no_other_process_is_killed(title: str, start_process: Callable[[str], subprocess.Popen[bytes]]) -> None:
    process = start_process(title)
    with pytest.raises(ConfigError, match=f"pid {process.pid} is not rank 3"):
        RankProcesses(3, [process.pid])
    assert process.poll() is None


def test_victim_without_process() -> None:
    with pytest.raises(ConfigError, match="no process"):
        RankProcesses(3, [])
    exited = subprocess.Popen(["true"])
    exited.wait()
    with pytest.raises(ConfigError, match=f"rank 3: .* {exited.pid}: "):
        RankProcesses(3, [exited.pid])


class FakeRank(RankProcesses):
    def __init__(self, rank: int) -> None:
        self.rank, self.pids, self.kills = rank, (os.getpid(),), 0

    def kill(self) -> None:
        self.kills += 1


def test_kills_once_at_the_token_fraction() -> None:
    victim = FakeRank(2)
    fault = FaultInjector([victim], KillTrigger(fraction=0.4), total_tokens=10)
    for tokens in (1, 2):
        fault.on_tokens(tokens)
    assert victim.kills == 0
    assert fault.report([stream()], [], []) is None
    for _ in range(5):
        fault.on_tokens(1)
    assert victim.kills == 1
    assert fault.tokens_seen == 4


async def test_kills_after_the_delay() -> None:
    victim = FakeRank(2)
    fault = FaultInjector([victim], KillTrigger(seconds=0.01), total_tokens=10)
    fault.on_run_start()
    fault.on_tokens(9)
    assert victim.kills == 0
    await asyncio.sleep(0.1)
    assert victim.kills == 1


async def test_does_not_kill_after_the_run() -> None:
    victim = FakeRank(2)
    fault = FaultInjector([victim], KillTrigger(seconds=0.05), total_tokens=10)
    fault.on_run_start()
    fault.on_run_end()
    await asyncio.sleep(0.1)
    assert victim.kills == 0


def test_kill_report() -> None:
    fault = FaultInjector([FakeRank(1), FakeRank(2)], KillTrigger(), 10)
    fault.killed_at, fault.wall_time, fault.tokens_seen = 2.0, 1000.0, 5
    streams = [stream(arrivals=(1.0, 1.5, 4.0)), stream(ended=1.0)]
    delays = [SchedulingDelay(1.0, 0.9), SchedulingDelay(3.0, 0.1)]
    events = [
        {"event": "rank_excluded", "rank": 1, "time": 1000.01},
        {"event": "rank_fault", "rank": 2, "time": 1000.02},
    ]
    report = fault.report(streams, delays, events)
    assert report is not None
    assert (report.ranks, report.streams, report.at_s, report.detection_s) == ((1, 2), 1, 2.0, None)
    assert (report.gaps.max, report.delays.max) == (2.5, 0.1)
    report = fault.report(streams, delays, [*events, {"event": "rank_excluded", "rank": 2, "time": 1000.25}])
    assert report is not None
    assert report.detection_s == pytest.approx(0.25)


def test_detection_ends_with_the_first_exclusion_after_the_kill() -> None:
    """A rank may be excluded again after it rejoins."""
    fault = FaultInjector([FakeRank(1)], KillTrigger(), 10)
    fault.killed_at, fault.wall_time = 2.0, 1000.0
    events = [{"event": "rank_excluded", "rank": 1, "time": time} for time in (990.0, 1000.5, 1015.0)]
    assert fault.report([stream()], [], events).detection_s == 0.5
