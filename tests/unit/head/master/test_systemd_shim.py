"""The systemd shim, with a minimal master process and a fake `systemctl`.

tests/e2e/systemd/test_units.py uses the real ones.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_daemon.head.master.systemd_shim import EXIT_DETACHED, capture_launch_env, diff_launch_env
from elastic_daemon.head.master.systemd_unit import SystemdUnit, find_own_unit
from elastic_daemon.wire.shim_messages import LaunchEnvironment
from tests.e2e.service_manager import ServiceManager, wait_until
from tests.support import proc

pytestmark = pytest.mark.long

SYSTEMCTL = """#!/bin/sh
# The file `job` holds the queued job.
job=$(cat "$(dirname "$0")/job")
case "$1 $2" in
  "show --property=KillMode") echo KillMode=process ;;
  "show --property=Job") echo "Job=${job:+7}" ;;
  show*) echo ProtectHome=yes ;;
  list-jobs*) [ -z "$job" ] || echo "7 test.service $job running" ;;
esac
"""

PROGRAM = """
import os, signal, sys, time
from pathlib import Path
from elastic_daemon.head.master.shim_link import ShimRequest
from elastic_daemon.head.master.systemd_unit import SystemdUnit
from elastic_daemon.head.master.systemd_shim import ServiceContext, run_shim

if "NO_UNLINK" in os.environ:
    Path.unlink = lambda path, missing_ok=False: path.exists() and os.rmdir(path)  # fails for a socket
context = ServiceContext(SystemdUnit("test.service"), Path(sys.argv[1]))

def run_master(link):
    signal.signal(signal.SIGTERM, lambda *_: (link.report_exit(0), os._exit(0)))
    link.send(READY=1, STATUS=f"master {os.getpid()}")
    while (request := link.poll(serving=True)) is not ShimRequest.STOP:
        if request is ShimRequest.RENEW:
            link.send(READY=1, STATUS=f"master {os.getpid()} again")
        time.sleep(0.01)
    return 0

sys.exit(run_shim(context, dict(os.environ), {}, run_master))
"""


class Service:
    """Starts and stops successive shims, as systemd does."""

    def __init__(self, directory: Path, manager: ServiceManager) -> None:
        self.directory, self.manager = directory, manager
        self.main: subprocess.Popen[bytes]
        self.master_pid = 0
        self.job("")
        (directory / "systemctl").write_text(SYSTEMCTL)
        (directory / "systemctl").chmod(0o755)

    def job(self, name: str) -> None:
        (self.directory / "job").write_text(name)

    def start(self, **variables: str) -> str:
        """Start a shim, and return the status that the master process reports when it is ready."""
        before = len(self.manager.notifications("READY"))
        path = f"{self.directory}:{os.environ['PATH']}"
        env = {**os.environ, **self.manager.environment, "PATH": path, "ELASTIC_LOG_FORMAT": "text", **variables}
        command = [sys.executable, "-c", PROGRAM, str(self.directory)]
        self.main = subprocess.Popen(command, env=env)
        wait_until(lambda: len(self.manager.notifications("READY")) > before, 20, "READY")
        notification = self.manager.notifications("READY")[-1]
        assert notification.pid == self.main.pid, "systemd accepts notifications only from the main process"
        self.master_pid = int(notification.fields["STATUS"].split()[1])
        return notification.fields["STATUS"]

    def stop(self, job: str = "stop") -> int:
        """Stop the shim with `job` queued, and return its exit status."""
        self.job(job)
        self.main.terminate()
        return self.main.wait(10)


@pytest.fixture
def service(socket_dir: Path) -> Iterator[Service]:
    with ServiceManager(socket_dir / "notify", 4.0) as manager:
        service = Service(socket_dir, manager)
        yield service
        service.main.kill()
        service.main.wait()
        wait_until(lambda: not proc.alive([service.master_pid]), 15, "the master process's exit")


def test_stop_exits_shim_and_master(service: Service) -> None:
    service.start()
    assert service.stop() == 0
    assert not proc.alive([service.master_pid])


def test_restart_keeps_master(service: Service) -> None:
    service.start()
    for _ in range(2):
        master_pid = service.master_pid
        assert service.stop("restart") == EXIT_DETACHED
        assert proc.alive([master_pid])
        assert service.start() == f"master {master_pid} again"
    assert service.stop() == 0
    assert not proc.alive([master_pid])


@pytest.mark.parametrize("job", ["stop", "restart"])
def test_signal_after_master_exit_keeps_its_status(service, job):
    service.start()
    assert service.stop("restart") == EXIT_DETACHED
    service.start()  # the master process is not this shim's child, so its pid disappears when it exits
    service.job(job)
    service.main.send_signal(signal.SIGSTOP)
    os.waitpid(service.main.pid, os.WUNTRACED)
    os.kill(service.master_pid, signal.SIGTERM)
    wait_until(lambda: not proc.alive([service.master_pid]), 15, "the master process's exit")
    service.main.terminate()
    service.main.send_signal(signal.SIGCONT)
    assert service.main.wait(10) == 0


def test_master_survives_undeletable_socket(service: Service) -> None:
    service.start(NO_UNLINK="1")
    master_pid = service.master_pid
    assert service.stop("restart") == EXIT_DETACHED
    assert service.start(NO_UNLINK="1") == f"master {master_pid} again"


def test_kill_leftovers_skips_other_users(monkeypatch: pytest.MonkeyPatch) -> None:
    alive, signaled = {7, 8}, []

    def kill(pid: int, _: int) -> None:
        signaled.append(pid)
        if pid == 7:
            raise PermissionError
        alive.remove(pid)

    monkeypatch.setattr(os, "kill", kill)
    monkeypatch.setattr(SystemdUnit, "list_pids", lambda _: list(alive))
    SystemdUnit("test.service").kill_leftovers(10)
    assert sorted(signaled) == [7, 8]


def test_changed_launch_env_causes_full_restart(service: Service) -> None:
    service.start()
    master_pid = service.master_pid
    assert service.stop("restart") == EXIT_DETACHED
    service.start(HF_TOKEN="another")
    assert service.master_pid != master_pid and not proc.alive([master_pid])


def test_detached_master_exits_without_restart_job(service: Service) -> None:
    service.start()
    assert service.stop("restart") == EXIT_DETACHED
    service.job("")
    wait_until(lambda: not proc.alive([service.master_pid]), 10, "the master process's exit")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGABRT])
def test_shim_death_kills_master(service: Service, number: signal.Signals) -> None:
    service.start()
    service.job("restart")  # a queued restart does not keep the master process alive
    service.main.send_signal(number)
    service.main.wait(10)
    wait_until(lambda: not proc.alive([service.master_pid]), 5, "the master process's exit")


def test_master_death_fails_the_service(service: Service) -> None:
    service.start()
    os.kill(service.master_pid, signal.SIGKILL)
    assert service.main.wait(10) == 1


BEFORE = LaunchEnvironment("python serve", {"HOME": "a"}, {"User": "one", "Nice": "0"}, {"vllm": "0.32.0"}, {"/m": "1"})


@pytest.mark.parametrize(
    ("now", "reason"),
    [
        (BEFORE, None),
        (replace(BEFORE, unit={"User": "one", "Umask": "0077"}), None),
        (replace(BEFORE, command="python serve --port 1"), "command .*python serve$"),
        (replace(BEFORE, variables={"HF_TOKEN": "b", "HOME": "c"}), "variables.*: HF_TOKEN, HOME$"),
        (replace(BEFORE, unit={"User": "two", "Nice": "0"}), "unit.*: User$"),
        (replace(BEFORE, unit={}), "systemd"),
        (replace(BEFORE, packages={"vllm": "0.35.0"}), "version .*vllm"),
        (replace(BEFORE, files={"/m": "2"}), "files.*: /m$"),
        (replace(BEFORE, files={}), None),
    ],
)
def test_diff_launch_env(now: LaunchEnvironment, reason: str | None) -> None:
    difference = diff_launch_env(BEFORE, now)
    assert difference is None if reason is None else re.search(reason, difference)


def test_launch_env_hides_variable_values() -> None:
    launch_env = capture_launch_env(SystemdUnit("test.service"), {"HF_TOKEN": "hf_secret", "INVOCATION_ID": "1"})
    assert launch_env.variables.keys() == {"HF_TOKEN"}
    assert "hf_secret" not in str(launch_env)


def test_no_unit_outside_a_service() -> None:
    assert find_own_unit({"INVOCATION_ID": "of a terminal"}) is None
