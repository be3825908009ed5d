"""The watchdog with real processes that write heartbeats: the verdicts when one stops, slows down or dies."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.watchdog.fake_daemon import DaemonRoutes, Watchdog, serving, start, until, watching
from tests.contract.watchdog.fake_rank import incarnation_of
from tests.support.documents import ROOT
from tests.support.timing import SLACK_S
from watchdog.heartbeat.writer import HeartbeatWriter, page_path
from watchdog.simulator import create
from watchdog.status import read_status, render_status, status_path

pytestmark = [pytest.mark.contract, pytest.mark.long]

RANKS = 4


def start_ranks(
    stack: contextlib.ExitStack, directory: Path, mode: str, work_s: dict[int, float] | None = None
) -> list[int]:
    pids = []
    for rank in range(RANKS):
        work = (work_s or {}).get(rank, 0.01)
        command = [sys.executable, "-m", "tests.contract.watchdog.fake_rank", str(directory), str(rank), str(RANKS)]
        process = subprocess.Popen([*command, mode, str(work)], stdout=subprocess.PIPE, cwd=ROOT)
        stack.enter_context(process)
        stack.callback(process.kill)
        assert process.stdout is not None and process.stdout.readline() == b"ready\n"
        pids.append(process.pid)
    return pids


def heartbeat_pages(directory: Path) -> dict[int, Path]:
    return {rank: page_path(directory, incarnation_of(rank)) for rank in range(RANKS)}


@contextlib.contextmanager
def group(directory: Path, mode: str, work_s: dict[int, float] | None = None) -> Iterator[tuple[Watchdog, list[int]]]:
    """Yield a watchdog and the pids of four ranks that send heartbeats."""
    sim = create(directory, RANKS)
    daemon = DaemonRoutes(directory / "http.sock")
    with contextlib.ExitStack() as stack:
        pids = start_ranks(stack, directory, mode, work_s)
        daemon.bind([gpu.uuid for gpu in sim.list()], heartbeat_pages(directory))
        stack.enter_context(serving(daemon))
        watchdog = stack.enter_context(watching(directory, sim, daemon))
        until(
            lambda: all(status["phase"] in ("idle", "decode") for status in watchdog.status()["ranks"]),
            "heartbeats",
            10,
        )
        time.sleep(2.0)  # let the watchdog learn the heartbeat intervals
        assert work_s or not [body for _, body in daemon.verdicts if "rank" in body], "a healthy rank got a verdict"
        yield watchdog, pids


@pytest.mark.parametrize("mode", ["idle", "decode"])
def test_stopped_rank_is_detected_within_three_seconds(tmp_path: Path, mode: str) -> None:
    with group(tmp_path, mode) as (watchdog, pids):
        started = time.monotonic()
        os.kill(pids[2], signal.SIGSTOP)
        at, verdict = watchdog.verdict(verdict="restart-rank")
        assert at - started <= 3.0 + SLACK_S
        assert (verdict["rank"], verdict["incarnation"], verdict["signal"]) == (2, incarnation_of(2), "hung")
        assert verdict["act"] and "gpu" not in verdict
        time.sleep(1.0)
        assert (
            not watchdog.daemon.find_verdicts(verdict="exclude")
            and len(watchdog.daemon.find_verdicts(verdict="restart-rank")) == 1
        )


def test_short_stall_causes_no_enforced_verdict(tmp_path: Path) -> None:
    with group(tmp_path, "decode") as (watchdog, pids):
        for pid in pids[:3]:
            os.kill(pid, signal.SIGSTOP)
            time.sleep(0.5)
            os.kill(pid, signal.SIGCONT)
            time.sleep(0.5)
        assert not watchdog.daemon.find_verdicts(act=True)


@pytest.mark.slow
def test_straggler_is_suspect_and_kept(tmp_path: Path) -> None:
    with group(tmp_path, "decode", {1: 0.03}) as (watchdog, _):
        _, verdict = watchdog.verdict(20, signal="straggler")
        assert verdict["rank"] == 1 and verdict["verdict"] == "suspect"
        assert verdict["evidence"][0]["detail"]["slowdown"] > 1.5
        time.sleep(2.0)
        assert not watchdog.daemon.find_verdicts(act=True)
        assert {body["rank"] for _, body in watchdog.daemon.verdicts if "rank" in body} == {1}


@pytest.mark.slow
def test_new_epoch_is_fetched_immediately(tmp_path: Path) -> None:
    """The ranks' pages show a new epoch first, while bindings are normally read only once a second."""
    sim = create(tmp_path, 1)
    daemon = DaemonRoutes(tmp_path / "http.sock", epoch=0)
    page = HeartbeatWriter(tmp_path, 0, incarnation_of(0))
    daemon.bind([gpu.uuid for gpu in sim.list()], {0: page.path})
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        until(lambda: watchdog.status()["ranks"], "the rank", 5)
        assert "no group yet (1 ranks bound)" in render_status({**watchdog.status(), "age_s": 0.0})
        delays = []
        for epoch in range(1, 6):
            requests, started = daemon.bindings_requests, time.monotonic()
            daemon.epoch = epoch
            page.begin_epoch(epoch)
            until(lambda requests=requests: daemon.bindings_requests > requests, "a bindings request", 3)
            delays.append(time.monotonic() - started)
            until(lambda epoch=epoch: watchdog.status()["epoch"] == epoch, "the epoch", 3)
        assert sorted(delays)[2] < 0.5, "earlier than the regular poll"
        assert "epoch 5" in render_status({**watchdog.status(), "age_s": 0.0})
        requests, started = daemon.bindings_requests, time.monotonic()
        page.begin_epoch(9)  # an epoch that the daemon does not know
        time.sleep(3.0)
        assert daemon.bindings_requests - requests <= time.monotonic() - started + 2
    page.close()


def test_dead_rank_is_left_to_the_daemon(tmp_path: Path) -> None:
    with group(tmp_path, "decode") as (watchdog, pids):
        os.kill(pids[1], signal.SIGKILL)
        until(lambda: watchdog.status()["ranks"][1]["finding"] == "dead", "the finding", 5)
        time.sleep(2.0)
        assert not watchdog.daemon.find_verdicts(act=True)


@contextlib.contextmanager
def silent_group(directory: Path, *options: str) -> Iterator[Watchdog]:
    """Run two ranks that have joined an epoch and never send a heartbeat."""
    directory.mkdir()
    sim, daemon = create(directory, 2), DaemonRoutes(directory / "http.sock")
    with contextlib.ExitStack() as stack:
        pages = [HeartbeatWriter(directory, rank, incarnation_of(rank)) for rank in range(2)]
        for page in pages:
            stack.callback(page.close)
            page.begin_epoch(1)
        daemon.bind([gpu.uuid for gpu in sim.list()], {rank: page.path for rank, page in enumerate(pages)})
        stack.enter_context(serving(daemon))
        yield stack.enter_context(watching(directory, sim, daemon, *options))


@pytest.mark.slow
def test_standstill_is_reported_repeatedly_and_only_when_enforcing(tmp_path: Path) -> None:
    with (
        silent_group(tmp_path / "observes", "--standstill", "0.1", "--mode", "observe") as observing,
        silent_group(tmp_path / "never", "--standstill", "0") as disabled,
        silent_group(tmp_path / "acts", "--standstill", "0.1") as enforcing,
    ):
        until(
            lambda: observing.events("group_stands_still") and disabled.events("group_stands_still"), "the finding", 20
        )
        before = len(standstills := enforcing.daemon.standstills)
        until(lambda: len(standstills) >= before + 3, "standstill reports", 20, enforcing.explain)
        assert {(body["epoch"], body["patience_s"]) for body in standstills} == {(1, 0)}
        assert not observing.daemon.standstills and not disabled.daemon.standstills


def test_watchdog_without_gpus_needs_no_driver_and_detects_a_stopped_rank(tmp_path: Path) -> None:
    daemon = DaemonRoutes(tmp_path / "http.sock")
    daemon.bind([None] * RANKS, heartbeat_pages(tmp_path))
    with contextlib.ExitStack() as stack:
        pids = start_ranks(stack, tmp_path, "decode")
        stack.enter_context(serving(daemon))
        process = stack.enter_context(start(tmp_path, "--no-gpus")[0])
        stack.callback(process.kill)
        assert until(lambda: daemon.gpus, "the GPU list", 20)[0] == []
        until(status_path(tmp_path).exists, "the status file", 10)
        until(lambda: sum(bool(rank["step"]) for rank in read_status(tmp_path)["ranks"]) == RANKS, "heartbeats", 10)
        os.kill(pids[2], signal.SIGSTOP)
        until(lambda: daemon.find_verdicts(verdict="restart-rank", rank=2), "the verdict", 60)
        status = read_status(tmp_path)
        assert (status["gpus"], status["driver"]["children"], status["driver"]["trouble"]) == ([], {}, None)
