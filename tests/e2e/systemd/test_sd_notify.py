"""The sd_notify protocol of the daemon and the watchdog, tested against a fake service manager.

The tests share one daemon and run in order: it is started, paused, loses its front end, is killed, is started again,
and is stopped.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.lib.process_stats import children as children_of
from tests.e2e.cluster import Cluster, assert_correct_output, run_streams
from tests.e2e.service_manager import ServiceManager, environment_of, wait_until
from tests.support import proc
from tests.support.messages import numbers_in
from tests.support.timing import SLACK_S

pytestmark = pytest.mark.e2e

WATCHDOG_S = 4.0
FLAGS = ("--data-parallel-size", "2", "--watchdog", "external")


class Services:
    """The daemon's and the watchdog's services, with one runtime directory."""

    def __init__(self, home: Path) -> None:
        self.runtime_dir = home / "run"
        self.manager = ServiceManager(home / "notify", WATCHDOG_S)
        self.daemon: Cluster | None = None
        self.began = 0.0

    def start(self) -> Cluster:
        self.daemon = Cluster(self.runtime_dir, *FLAGS, env=self.manager.environment)
        self.began = time.monotonic()  # after the constructor, which may wait for the fork server
        return self.daemon

    @property
    def cluster(self) -> Cluster:
        assert self.daemon is not None
        return self.daemon


@pytest.fixture(scope="module")
def services(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    services = Services(tmp_path_factory.mktemp("sd"))
    with services.manager, services.start():
        try:
            yield services
        finally:
            services.cluster.stop()


def is_ready(services: Services) -> bool:
    return bool(services.manager.notifications("READY", services.began))


def test_ready_is_sent_only_once_requests_are_served(services: Services) -> None:
    cluster, manager = services.cluster, services.manager
    wait_until(lambda: is_ready(services), 10, "READY")
    [ready] = manager.notifications("READY")
    [frontend], [group] = cluster.events("frontend_ready"), cluster.events("regrouping")
    arrived = time.time() - (time.monotonic() - ready.at)
    assert arrived >= max(frontend["time"], group["time"]) - 0.05, "both the front end and the ranks are ready"
    extensions = [one for one in manager.notifications("EXTEND_TIMEOUT_USEC") if one.at < ready.at]
    assert extensions, "the start timeout is extended while the model loads"
    assert extensions[0].at - services.began < 10, "well within TimeoutStartSec"
    assert run_streams(cluster, max_tokens=5)[0].error is None


def test_status_reports_the_epoch_and_rank_counts(services: Services) -> None:
    wait_until(lambda: sorted(numbers_in(services.manager.status())) == [1, 2, 2], 5, "epoch 1, 2 of 2 ranks")


def test_only_the_main_process_sends_notifications(services: Services) -> None:
    """The unit has NotifyAccess=main, so no other process gets the socket's address."""
    cluster = services.cluster
    assert services.manager.sender_pids == {cluster.process.pid}
    for pid in cluster.descendants():
        assert not {"NOTIFY_SOCKET", "WATCHDOG_USEC"} & set(environment_of(pid))


def test_watchdog_pings_depend_on_the_control_loop(services: Services) -> None:
    """Pings are on time under load, and stop while the supervisor is stalled."""
    cluster, manager = services.cluster, services.manager
    since = time.monotonic()
    run_streams(cluster)
    wait_until(lambda: time.monotonic() - since > WATCHDOG_S, 2 * WATCHDOG_S, "the end of a period")
    assert manager.longest_gap("WATCHDOG", since, time.monotonic()) < WATCHDOG_S

    os.kill(supervisor := cluster.supervisor_pid, signal.SIGSTOP)
    try:
        stopped = time.monotonic() + 0.2
        time.sleep(WATCHDOG_S / 2)  # two pings are due in this time
        assert not manager.notifications("WATCHDOG", stopped)
    finally:
        os.kill(supervisor, signal.SIGCONT)
    resumed = time.monotonic()
    wait_until(lambda: manager.notifications("WATCHDOG", resumed), 5, "a ping after the loop resumes")


def test_service_is_ready_again_soon_after_a_front_end_crash(services: Services) -> None:
    cluster = services.cluster
    cluster.wait_until_ok()
    ranks = [cluster.pid(rank) for rank in range(2)]
    [frontend] = cluster.find_processes("front end")
    os.kill(frontend, signal.SIGKILL)
    killed = time.monotonic()
    cluster.wait_for(lambda: cluster.control("/readyz").status_code == 503)
    cluster.wait_for(lambda: len(cluster.events("frontend_ready")) == 2 and cluster.health()["status"] == "ok")
    assert cluster.control("/readyz").status_code == 200
    assert time.monotonic() - killed <= 2.4 + SLACK_S
    assert_correct_output(cluster, max_tokens=10)
    assert [cluster.pid(rank) for rank in range(2)] == ranks
    assert len(services.manager.notifications("READY")) == 1, "READY is sent only once"


def test_reload_completes_once_the_front_end_has_applied_it(services: Services) -> None:
    cluster, manager = services.cluster, services.manager
    began = time.monotonic()
    cluster.process.send_signal(signal.SIGHUP)
    wait_until(lambda: manager.notifications("READY", began), 10, "READY after a reload")
    [reloading], [ready] = manager.notifications("RELOADING", began), manager.notifications("READY", began)
    assert began <= int(reloading.fields["MONOTONIC_USEC"]) / 1e6 <= ready.at
    assert len(cluster.events("reloaded")) == 1
    assert not any("settings_not_adopted" in line for line in cluster.log.splitlines())


def test_sigkill_leaves_no_process_and_a_restart_serves(services: Services) -> None:
    cluster = services.cluster
    processes = cluster.descendants()
    assert len(processes) >= 4  # zygote, front end, two ranks
    cluster.process.kill()
    assert cluster.process.wait(10) == -signal.SIGKILL
    wait_until(lambda: not proc.alive(processes), 5, "all processes have exited")
    with services.start() as again:
        wait_until(lambda: is_ready(services), 10, "READY")
        assert run_streams(again, max_tokens=5)[0].error is None


def test_stop_sends_stopping_and_exits_with_zero(services: Services) -> None:
    """Inspects the shutdown of the daemon that the previous test started."""
    cluster, manager = services.cluster, services.manager
    assert cluster.process.returncode == 0
    [stopping] = manager.notifications("STOPPING", services.began)
    assert int(stopping.fields["EXTEND_TIMEOUT_USEC"]) == 25_000_000
    assert not manager.notifications("READY", stopping.at)


def test_watchdog_follows_the_same_protocol(services: Services) -> None:
    """It sends READY, pings from its main loop, and exits cleanly with its children."""
    manager = services.manager
    command = [sys.executable, "-m", "watchdog.cli", "run", "--simulated"]
    places = {"RUNTIME_DIRECTORY": str(services.runtime_dir), "STATE_DIRECTORY": str(services.runtime_dir / "state")}
    began = time.monotonic()
    with subprocess.Popen(command, env={**os.environ, **places, **manager.environment}) as process:
        try:
            wait_until(lambda: manager.notifications("READY", began), 20, "READY of the watchdog")
            [ready] = manager.notifications("READY", began)
            assert ready.pid == process.pid
            wait_until(lambda: manager.notifications("STATUS", began), 5, "a status")
            wait_until(lambda: {2, 0} <= set(numbers_in(manager.status())), 5, "a status with 2 GPUs and 0 ranks")
            wait_until(lambda: time.monotonic() - ready.at > WATCHDOG_S, 2 * WATCHDOG_S, "the end of a period")
            assert manager.longest_gap("WATCHDOG", ready.at, time.monotonic()) < WATCHDOG_S
            process.send_signal(signal.SIGSTOP)
            stopped = time.monotonic() + 0.2
            time.sleep(WATCHDOG_S / 2)
            assert not manager.notifications("WATCHDOG", stopped)
            process.send_signal(signal.SIGCONT)
            children = children_of(process.pid)
            process.terminate()
            assert process.wait(10) == 0
            wait_until(lambda: manager.notifications("STOPPING", stopped), 5, "STOPPING")
            wait_until(lambda: not proc.alive(children), 5, "its NVML children have exited")
        finally:
            process.kill()
