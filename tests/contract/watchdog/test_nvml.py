"""The whole watchdog, from the real pynvml and the simulated driver to the daemon's routes."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from tests.contract.watchdog.fake_daemon import (
    ROOT,
    DaemonRoutes,
    Watchdog,
    serving,
    start,
    until,
    watching,
    watching_quickly,
)
from tests.support.timing import SLACK_S
from watchdog.simulator import Simulator, create
from watchdog.simulator.state_file import Feature
from watchdog.status import render_status

pytestmark = [pytest.mark.contract, pytest.mark.long]

GPUS = 8


@pytest.fixture(scope="module")
def watchdog(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watchdog]:
    with watching_quickly(tmp_path_factory.mktemp("watchdog"), GPUS) as watchdog:
        yield watchdog


@pytest.fixture
def gpu(watchdog: Watchdog) -> Iterator[str]:
    """Yield GPU 2 in a healthy state, and heal it afterwards."""
    uuid = watchdog.sim.list()[2].uuid
    until(lambda: watchdog.gpu(uuid).get("verdict") in ("ok", "suspect"), "a GPU that is not out of service", 10)
    watchdog.until_listening()
    watchdog.daemon.verdicts.clear()
    yield uuid
    watchdog.sim.heal(2)


def assert_only_verdicts_on(watchdog: Watchdog, uuid: str) -> None:
    others = [body for _, body in watchdog.daemon.verdicts if body["act"] and body.get("gpu") != uuid]
    assert not others, "a healthy GPU or a rank got an enforced verdict"


def test_xid_79_excludes_within_a_tenth_of_a_second(watchdog: Watchdog, gpu: str) -> None:
    started = time.monotonic()
    watchdog.sim.xid(gpu, 79)
    at, verdict = watchdog.verdict(gpu=gpu, verdict="exclude")
    assert at - started <= 0.1 + SLACK_S
    assert verdict["signal"] == "xid:79" and verdict["act"] and verdict["epoch"] == watchdog.daemon.epoch
    assert verdict["evidence"][0]["count"] == 1
    logged = next(line for line in watchdog.events("verdict") if line["id"] == verdict["id"])
    assert logged["evidence"]["xid:79"]["count"] == 1
    assert_only_verdicts_on(watchdog, gpu)


def test_lost_gpu_excludes_within_a_second_and_comes_back(watchdog: Watchdog, gpu: str) -> None:
    started = time.monotonic()
    watchdog.sim.lose(gpu)
    at, verdict = watchdog.verdict(gpu=gpu, verdict="exclude")
    assert at - started <= 1.0 + SLACK_S
    assert verdict["signal"] == "gpu_lost"
    until(lambda: any(item["signal"] == "gpu_missing" for item in watchdog.gpu(gpu)["evidence"]), "the shorter list", 5)
    assert_only_verdicts_on(watchdog, gpu)
    watchdog.sim.heal(gpu)
    watchdog.verdict(15, gpu=gpu, verdict="ok")


@pytest.mark.slow
def test_lost_gpu_that_is_still_listed_stays_out(watchdog: Watchdog, gpu: str) -> None:
    """After reopening, it returns "Unknown Error", which by itself is only suspect at first."""
    watchdog.sim.lose(gpu, listed=True)
    watchdog.verdict(gpu=gpu, verdict="exclude")

    def active_signals():
        return {item["signal"] for item in watchdog.gpu(gpu)["evidence"] if item.get("active")}

    until(lambda: "driver_error" in active_signals(), "the error", 10)
    assert "gpu_lost" in active_signals()
    assert_only_verdicts_on(watchdog, gpu)
    watchdog.sim.heal(gpu)
    watchdog.verdict(45, gpu=gpu, verdict="ok")


def test_wedged_gpu_is_excluded_within_two_seconds_and_others_are_still_polled(watchdog: Watchdog, gpu: str) -> None:
    before = watchdog.status()["driver"]["children"]["poll"]
    started = time.monotonic()
    watchdog.sim.hang(gpu)
    at, verdict = watchdog.verdict(gpu=gpu, verdict="exclude")
    assert at - started <= 2.0 + SLACK_S
    assert verdict["signal"] == "driver_wedged"
    assert "driver_late" in {item["signal"] for item in verdict["evidence"]}
    assert not os.path.exists(f"/proc/{before}"), "the child that hung was not replaced"
    other = watchdog.gpus[5]
    started = time.monotonic()
    watchdog.sim.lose(other)
    at, _ = watchdog.verdict(gpu=other, verdict="exclude")
    assert at - started <= 1.0 + SLACK_S
    watchdog.sim.heal(other)
    until(lambda: watchdog.status()["driver"]["isolated"] == [gpu], "isolation", 15)
    assert watchdog.status()["driver"]["stuck"] == {}
    watchdog.sim.heal(gpu)
    until(lambda: gpu not in watchdog.status()["driver"]["isolated"], "the end of isolation", 60)


@pytest.mark.slow
def test_slow_driver_is_suspect_only(watchdog: Watchdog, gpu: str) -> None:
    until(lambda: watchdog.gpu(gpu)["verdict"] == "ok", "verdict ok", 30)
    watchdog.sim.latency(gpu, timedelta(seconds=0.2))
    watchdog.verdict(gpu=gpu, verdict="suspect", signal="driver_slow")
    until(lambda: gpu in watchdog.status()["driver"]["isolated"], "isolation", 15)
    time.sleep(1.0)
    assert not watchdog.daemon.find_verdicts(act=True)
    watchdog.sim.heal(gpu)
    until(lambda: not watchdog.status()["driver"]["isolated"], "the end of isolation", 20)


@pytest.mark.parametrize("fault", ["hangs", "slow with a new listener"])
@pytest.mark.slow
def test_xid_of_isolated_gpu_is_received(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes], fault: str) -> None:
    sim, daemon = simulated
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        faulty = watchdog.gpus[1]
        if fault == "hangs":
            sim.hang(faulty)
            until(lambda: watchdog.events("driver_condition"), "a wedged driver", 15, watchdog.explain)
        else:
            sim.latency(faulty, timedelta(seconds=0.14))
            until(lambda: faulty in watchdog.status()["driver"]["isolated"], "isolation", 15)
            os.kill(watchdog.status()["driver"]["children"]["events"], signal.SIGKILL)
            until(lambda: len(watchdog.events("nvml_events_registered")) > 1, "another listener", 15)
            since = time.time()
            until(lambda: watchdog.status()["written"] > since and watchdog.gpu(faulty)["listening"], "its events", 15)
        sim.xid(faulty, 79)
        (event,) = until(lambda: watchdog.events("driver_event"), "the Xid", 15, watchdog.explain)
        assert (event["gpu"], event["number"]) == (faulty, 79)


def test_replaced_gpu_is_known_by_its_new_uuid(watchdog: Watchdog) -> None:
    old = watchdog.sim.list()[7].uuid
    new = watchdog.sim.replace(7)
    watchdog.verdict(gpu=old, verdict="exclude")
    until(lambda: watchdog.gpu(new).get("verdict") == "ok", "the new GPU", 8)
    watchdog.until_listening()
    started = time.monotonic()
    watchdog.sim.xid(new, 79)
    at, _ = watchdog.verdict(gpu=new, verdict="exclude")
    assert at - started <= 0.5 + SLACK_S


def test_status_shows_gpus_without_event_coverage(tmp_path: Path) -> None:
    """Events are lost while there is no listener, and `status` must show that."""
    sim = create(tmp_path, 2)
    daemon = DaemonRoutes(tmp_path / "http.sock")
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        assert render_status({**watchdog.status(), "age_s": 0.0}).count("watched") == 2

        def status_without_listener() -> dict[str, Any] | None:
            status = watchdog.status()
            if not status["driver"]["listening"]:
                return status
            with contextlib.suppress(ProcessLookupError):
                os.kill(status["driver"]["children"]["events"], signal.SIGKILL)
            return None

        status = until(status_without_listener, "a status without a listener", 15)
        assert status is not None
        assert [(gpu["present"], gpu["listening"]) for gpu in status["gpus"]] == [(True, False)] * 2
        assert render_status({**status, "age_s": 0.0}).count("NOT YET") == 2
        watchdog.until_listening()
        sim.xid(1, 79)
        watchdog.verdict(gpu=watchdog.gpus[1], verdict="exclude")


def test_flapping_gpu_stays_out(watchdog: Watchdog, gpu: str) -> None:
    watchdog.sim.flap(gpu, timedelta(seconds=1))
    watchdog.verdict(gpu=gpu, verdict="exclude")
    time.sleep(2)
    assert watchdog.gpu(gpu)["verdict"] == "exclude"


def test_status_prints_each_gpu(watchdog: Watchdog, gpu: str) -> None:
    watchdog.sim.remap_failure(gpu)  # a persistent fault, because the status command takes time to start
    watchdog.verdict(gpu=gpu, verdict="exclude")
    until(lambda: watchdog.gpu(gpu)["verdict"] == "exclude", "the status", 15)
    command = [sys.executable, "-m", "watchdog.cli", "status", "--runtime-dir", str(watchdog.runtime_dir)]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    line = next(line for line in output.splitlines() if gpu in line)
    assert "exclude" in line and "could not be remapped" in line and "watched" in line
    body = json.loads(subprocess.run([*command, "--json"], capture_output=True, text=True, check=True).stdout)
    assert {entry["uuid"] for entry in body["gpus"]} >= {entry.uuid for entry in watchdog.sim.list()}
    assert (watchdog.runtime_dir / "watchdog.json").stat().st_mode & 0o777 == 0o600


def test_cpu_and_memory_use(tmp_path: Path) -> None:
    """With 8 GPUs, the watchdog and its children use less than 3% of a core and 120 MB.

    Memory is measured as PSS, because RSS would count the interpreter's shared pages three times.
    """
    sim = create(tmp_path, GPUS)
    daemon = DaemonRoutes(tmp_path / "http.sock")
    daemon.bind([gpu.uuid for gpu in sim.list()])
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        pids = [watchdog.process.pid, *watchdog.status()["driver"]["children"].values()]
        used, started = sum(map(cpu_s, pids)), time.monotonic()
        time.sleep(5)
        share = (sum(map(cpu_s, pids)) - used) / (time.monotonic() - started)
        assert share < 3 * 0.03, "three times the target, to allow for slow machines"
        assert sum(map(proportional_mib, pids)) < 120


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def proportional_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return int(next(line for line in lines if line.startswith("Pss:")).split()[1]) / 1024


@pytest.mark.parametrize("module", ["watchdog.nvml.child_main", "watchdog.service"])
def test_nothing_heavy_is_imported(module: str) -> None:
    heavy = {"httpx", "structlog", "tenacity", "pydantic", "numpy", "torch", "rich", "fastapi", "elastic_daemon"}
    if module == "watchdog.nvml.child_main":
        heavy |= {"asyncio", "ssl", "logging"}
    else:
        heavy.add("pynvml")
    source = f"import sys, {module}; print(*sorted(set(sys.modules) & {heavy}))"
    result = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, check=True, cwd=ROOT)
    assert result.stdout.split() == []


@pytest.fixture
def simulated(tmp_path: Path) -> tuple[Simulator, DaemonRoutes]:
    sim = create(tmp_path, 4)
    daemon = DaemonRoutes(tmp_path / "http.sock")
    daemon.bind([gpu.uuid for gpu in sim.list()])
    return sim, daemon


def test_limits_of_the_breaker_and_observe_mode(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]) -> None:
    sim, daemon = simulated
    daemon.min_ranks = 2
    with serving(daemon), watching(tmp_path, sim, daemon, "--max-exclusions", "3") as watchdog:
        for index in range(3):
            sim.lose(index)
            watchdog.verdict(gpu=watchdog.gpus[index], verdict="exclude")
        assert [body["act"] for _, body in daemon.find_verdicts(verdict="exclude")] == [True, True, False]
        assert "2 must stay" in daemon.find_verdicts(verdict="exclude")[-1][1]["held"]
    sim = create(tmp_path, 4)
    with serving(daemon), watching(tmp_path, sim, daemon, "--mode", "observe") as watchdog:
        daemon.verdicts.clear()
        sim.lose(3)
        _, verdict = watchdog.verdict(gpu=watchdog.gpus[3], verdict="exclude")
        assert not verdict["act"] and verdict["held"] == "observe mode"
        assert not watchdog.gpu(watchdog.gpus[3])["failures"]


def test_waits_for_the_daemon_and_outlives_it(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]) -> None:
    sim, daemon = simulated
    process, log = start(tmp_path)

    def reachable() -> bool:
        status: bool = json.loads((tmp_path / "watchdog.json").read_bytes())["daemon"]["reachable"]
        return status

    try:
        until((tmp_path / "watchdog.json").exists, "a status file", 10, log.read_text)
        sim.lose(1)
        time.sleep(1.5)
        with serving(daemon):
            until(lambda: daemon.find_verdicts(verdict="exclude"), "the verdict kept for the daemon", 5, log.read_text)
            daemon.verdicts.clear()
            daemon.instance = "second"  # the daemon restarted between two polls
            until(lambda: daemon.find_verdicts(verdict="exclude"), "the resent verdict", 5, log.read_text)
        daemon.verdicts.clear()
        until(lambda: not reachable(), "notice that the daemon is gone", 10, log.read_text)
        with serving(daemon):
            until(lambda: daemon.find_verdicts(verdict="exclude"), "the resent verdict", 5, log.read_text)
        lines = [json.loads(line) for line in log.read_text().splitlines()]
        assert sum(line["event"] == "daemon_unreachable" for line in lines) <= 3, "logged at every attempt"
    finally:
        process.terminate()
        assert process.wait(10) == 0
    assert not (tmp_path / "watchdog.json").exists()


def test_no_gpu_is_missing_before_the_poller_has_listed_them(
    tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]
) -> None:
    """The listener has opened all GPUs, but the poller is stopped before it does."""
    sim, daemon = simulated
    for gpu in sim.list():
        sim.latency(gpu.uuid, timedelta(seconds=1))  # so that the poller is stopped before it reads them
    process, log = start(tmp_path)

    def status() -> dict[str, Any]:
        return json.loads((tmp_path / "watchdog.json").read_bytes())

    try:
        until((tmp_path / "watchdog.json").exists, "a status file", 10, log.read_text)
        until(lambda: "poll" in status()["driver"]["children"], "a poller", 10, log.read_text)
        poller = status()["driver"]["children"]["poll"]
        os.kill(poller, signal.SIGSTOP)
        for gpu in sim.list():
            sim.heal(gpu.uuid)
        until(lambda: len(status()["driver"]["listening"]) == 4, "a listener", 20, log.read_text)
        with serving(daemon):
            until(lambda: status()["epoch"] == daemon.epoch, "bindings", 5, log.read_text)
            time.sleep(1.5)  # `gpu_missing` has to hold for a second
            assert not any(gpu["present"] for gpu in status()["gpus"]), "the poller was stopped too late"
            assert not daemon.find_verdicts(verdict="exclude"), "a GPU was reported missing before it was polled"
            os.kill(poller, signal.SIGCONT)
            until(lambda: sum(gpu["present"] for gpu in status()["gpus"]) == 4, "the list", 30, log.read_text)
            assert not daemon.find_verdicts(verdict="exclude"), "a present GPU was reported missing"
    finally:
        process.terminate()
        assert process.wait(10) == 0


def test_stale_verdict_is_reevaluated(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]) -> None:
    sim, daemon = simulated
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        requests = daemon.bindings_requests
        until(lambda: daemon.bindings_requests > requests, "fresh bindings", 15)
        daemon.epoch = 2  # the watchdog learns this from the 409
        sim.xid(0, 79)
        _, verdict = watchdog.verdict(gpu=watchdog.gpus[0], verdict="exclude")
        assert verdict["epoch"] == 2
        assert all(body["epoch"] == 1 for body in daemon.refused)


def test_children_exit_with_the_watchdog(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]) -> None:
    sim, daemon = simulated
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        pids = list(watchdog.status()["driver"]["children"].values())
        sim.hang(2)  # so that a child is inside the driver
        time.sleep(0.5)
        watchdog.process.kill()
        watchdog.process.wait()
        until(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in pids), "the exit of all children", 5)


def test_killed_and_stopped_children_cause_no_verdict(
    tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]
) -> None:
    sim, daemon = simulated
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        children = watchdog.status()["driver"]["children"]
        os.kill(children["events"], signal.SIGKILL)
        os.kill(children["poll"], signal.SIGSTOP)
        time.sleep(2.0)
        os.kill(children["poll"], signal.SIGCONT)
        replaced = until(
            lambda: watchdog.status()["driver"]["children"].get("events") not in (None, children["events"]),
            "another child",
            5,
        )
        assert replaced
        watchdog.until_listening()
        sim.xid(1, 79)
        watchdog.verdict(gpu=watchdog.gpus[1], verdict="exclude")
        assert {body.get("gpu") for _, body in daemon.verdicts if body["act"]} == {watchdog.gpus[1]}


def test_quarantine_outlives_a_restart_until_released(
    tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]
) -> None:
    sim, daemon = simulated
    options = ("--quarantine-failures", "1", "--probation", "0.2")
    with serving(daemon), watching(tmp_path, sim, daemon, *options) as watchdog:
        sim.xid(0, 79)
        watchdog.verdict(gpu=watchdog.gpus[0], verdict="exclude")
        until(lambda: watchdog.gpu(watchdog.gpus[0])["quarantined"], "quarantine", 15)
        until((tmp_path / "state" / "watchdog-state.json").exists, "the state file", 15)
    daemon.verdicts.clear()
    with serving(daemon), watching(tmp_path, sim, daemon, *options) as watchdog:
        _, verdict = watchdog.verdict(gpu=watchdog.gpus[0], verdict="exclude")
        assert verdict["signal"] == "quarantine"
        daemon.released = {watchdog.gpus[0]: time.time()}
        watchdog.verdict(gpu=watchdog.gpus[0], verdict="ok")


def test_unwritable_state_does_not_stop_monitoring(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]) -> None:
    sim, daemon = simulated
    (file := tmp_path / "state" / "watchdog-state.json").mkdir(parents=True)
    with serving(daemon), watching(tmp_path, sim, daemon, "--quarantine-failures", "1") as watchdog:
        sim.xid(0, 79)
        watchdog.verdict(gpu=watchdog.gpus[0], verdict="exclude")
        until(lambda: watchdog.status()["state_not_saved"], "the error in the status", 15)
        assert "NOT SAVED" in render_status({**watchdog.status(), "age_s": 0}) and watchdog.events("state_not_saved")
        file.rmdir()
        until(lambda: not watchdog.status()["state_not_saved"], "a save", 15)
        assert json.loads(file.read_text())["gpus"][watchdog.gpus[0]]["quarantined"]


def test_watchdog_in_a_terminal_exits_on_hangup(tmp_path: Path, simulated: object) -> None:
    terminal, child_end = os.openpty()
    command = ["env", "--default-signal=HUP", "setsid", "--ctty"]  # the tests may run under nohup
    command += [sys.executable, "-m", "watchdog.cli", "run", "--runtime-dir", str(tmp_path)]
    with subprocess.Popen(
        [*command, "--simulated", "--state-dir", str(tmp_path)], stdin=child_end, cwd=ROOT
    ) as process:
        try:
            until((tmp_path / "watchdog.json").exists, "a status file", 20)
            os.close(child_end)
            os.close(terminal)
            assert process.wait(10) == -signal.SIGHUP
        finally:
            process.kill()


def test_unsupported_signals_are_logged_once(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]) -> None:
    sim, daemon = simulated
    sim.unsupported(1, Feature.NVLINK | Feature.FABRIC | Feature.ECC | Feature.REMAPPED_ROWS | Feature.NEW_EVENTS)
    with serving(daemon), watching(tmp_path, sim, daemon) as watchdog:
        time.sleep(1.5)
        lines = [line for line in watchdog.events("gpu_lacks_signals") if line["gpu"] == watchdog.gpus[1]]
        assert [note["role"] for note in sorted(lines, key=lambda note: note["role"])] == ["events", "poll"]
        assert {"ecc", "links", "fabric"} <= set(lines[0]["signals"]) | set(lines[1]["signals"])
        sim.lose(1)
        watchdog.verdict(gpu=watchdog.gpus[1], verdict="exclude")


def test_only_one_watchdog_per_runtime_directory(tmp_path: Path, simulated: tuple[Simulator, DaemonRoutes]) -> None:
    sim, daemon = simulated
    with serving(daemon), watching(tmp_path, sim, daemon):
        second, log = start(tmp_path)
        assert second.wait(10) == 3
        assert f"already running in {tmp_path}" in log.read_text()
