"""The main process of a systemd service, with a keeper that only waits, and a `systemctl` that says what a test wants.

tests/e2e/systemd/test_units.py has the real ones.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_daemon.master.systemd_shim import EXIT_DETACHED, capture_launch_env, diff_launch_env
from elastic_daemon.master.systemd_unit import SystemdUnit, find_own_unit
from elastic_daemon.wire.shim_messages import LaunchEnvironment
from tests.e2e.service_manager import ServiceManager, wait_until
from tests.support import proc

pytestmark = pytest.mark.long

SYSTEMCTL = """#!/bin/sh
# The job is what the file `job` says.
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
from elastic_daemon.master.shim_link import ShimRequest
from elastic_daemon.master.systemd_unit import SystemdUnit
from elastic_daemon.master.systemd_shim import ServiceContext, run_shim

if "NO_UNLINK" in os.environ:
    Path.unlink = lambda path, missing_ok=False: os.rmdir(path)  # which fails for a socket
place = ServiceContext(SystemdUnit("test.service"), Path(sys.argv[1]))
service = run_shim(place, dict(os.environ), {})
if isinstance(service, int):
    sys.exit(service)
signal.signal(signal.SIGTERM, lambda *_: (service.report_exit(0), os._exit(0)))
service.send(READY=1, STATUS=f"keeper {os.getpid()}")
while True:
    wish = service.poll(serving=True)
    if wish is ShimRequest.RENEW:
        service.send(READY=1, STATUS=f"keeper {os.getpid()} again")
    elif wish is ShimRequest.STOP:
        break
    time.sleep(0.01)
"""


class Service:
    """Starts main processes, one after the other."""

    def __init__(self, home: Path, manager: ServiceManager) -> None:
        self.home, self.manager = home, manager
        self.main: subprocess.Popen[bytes]
        self.master_pid = 0
        self.job("")
        (home / "systemctl").write_text(SYSTEMCTL)
        (home / "systemctl").chmod(0o755)

    def job(self, name: str) -> None:
        (self.home / "job").write_text(name)

    def start(self, **variables: str) -> str:
        """Returns what the keeper says when it is ready."""
        before = len(self.manager.notifications("READY"))
        path = f"{self.home}:{os.environ['PATH']}"
        env = {**os.environ, **self.manager.environment, "PATH": path, "ELASTIC_LOG_FORMAT": "text", **variables}
        command = [sys.executable, "-c", PROGRAM, str(self.home)]
        self.main = subprocess.Popen(command, env=env)
        wait_until(lambda: len(self.manager.notifications("READY")) > before, 20, "READY")
        said = self.manager.notifications("READY")[-1]
        assert said.pid == self.main.pid, "systemd listens to the main process alone"
        self.master_pid = int(said.fields["STATUS"].split()[1])
        return said.fields["STATUS"]

    def stop(self, job: str = "stop") -> int:
        """As systemd does it. Returns the status of the main process."""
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
        wait_until(lambda: not proc.alive([service.master_pid]), 15, "an end of the keeper")


def test_a_stop_ends_both(service: Service) -> None:
    service.start()
    assert service.stop() == 0
    assert not proc.alive([service.master_pid])


def test_a_restart_leaves_the_keeper_to_the_next_one(service: Service) -> None:
    service.start()
    for _ in range(2):
        keeper = service.master_pid
        assert service.stop("restart") == EXIT_DETACHED
        assert proc.alive([keeper])
        assert service.start() == f"keeper {keeper} again"
    assert service.stop() == 0
    assert not proc.alive([keeper])


@pytest.mark.parametrize("job", ["stop", "restart"])
def test_a_signal_for_a_keeper_that_has_just_ended_leaves_its_status(service, job):
    service.start()
    assert service.stop("restart") == EXIT_DETACHED
    service.start()  # no child of this one: its pid is gone with its end
    service.job(job)
    service.main.send_signal(signal.SIGSTOP)
    os.waitpid(service.main.pid, os.WUNTRACED)
    os.kill(service.master_pid, signal.SIGTERM)
    wait_until(lambda: not proc.alive([service.master_pid]), 15, "an end of the keeper")
    service.main.terminate()
    service.main.send_signal(signal.SIGCONT)
    assert service.main.wait(10) == 0


def test_a_keeper_goes_on_though_its_socket_cannot_be_removed(service: Service) -> None:
    service.start(NO_UNLINK="1")
    keeper = service.master_pid
    assert service.stop("restart") == EXIT_DETACHED
    assert service.start(NO_UNLINK="1") == f"keeper {keeper} again"


def test_a_process_of_another_user_in_the_unit_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    left, asked = {7, 8}, []

    def kill(pid: int, _: int) -> None:
        asked.append(pid)
        if pid == 7:
            raise PermissionError
        left.remove(pid)

    monkeypatch.setattr(os, "kill", kill)
    monkeypatch.setattr(SystemdUnit, "list_pids", lambda _: list(left))
    SystemdUnit("test.service").kill_leftovers(10)
    assert sorted(asked) == [7, 8]


def test_a_start_in_other_circumstances_begins_anew(service: Service) -> None:
    service.start()
    keeper = service.master_pid
    assert service.stop("restart") == EXIT_DETACHED
    service.start(HF_TOKEN="another")
    assert service.master_pid != keeper and not proc.alive([keeper])


def test_a_keeper_that_nobody_comes_for_ends(service: Service) -> None:
    service.start()
    assert service.stop("restart") == EXIT_DETACHED
    service.job("")
    wait_until(lambda: not proc.alive([service.master_pid]), 10, "an end of the keeper")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGABRT])
def test_a_main_process_that_dies_takes_the_keeper_along(service: Service, number: signal.Signals) -> None:
    service.start()
    service.job("restart")  # which is no reason to stay
    service.main.send_signal(number)
    service.main.wait(10)
    wait_until(lambda: not proc.alive([service.master_pid]), 5, "an end of the keeper")


def test_a_keeper_that_dies_ends_the_service(service: Service) -> None:
    service.start()
    os.kill(service.master_pid, signal.SIGKILL)
    assert service.main.wait(10) == 1


BEFORE = LaunchEnvironment("python serve", {"HOME": "a"}, {"User": "one", "Nice": "0"}, {"vllm": "0.32.0"}, {"/m": "1"})


@pytest.mark.parametrize(
    ("now", "reason"),
    [
        (BEFORE, None),
        (replace(BEFORE, unit={"User": "one", "Umask": "0077"}), None),
        (replace(BEFORE, command="python serve --port 1"), "the command was python serve"),
        (replace(BEFORE, variables={"HF_TOKEN": "b", "HOME": "c"}), "variables have changed: HF_TOKEN, HOME"),
        (replace(BEFORE, unit={"User": "two", "Nice": "0"}), "the unit has changed: User"),
        (replace(BEFORE, unit={}), "systemd did not say what the unit was"),
        (replace(BEFORE, packages={"vllm": "0.35.0"}), "another version of vllm is installed"),
        (replace(BEFORE, files={"/m": "2"}), "files have changed: /m"),
        (replace(BEFORE, files={}), None),
    ],
)
def test_ranks_stay_where_nothing_has_changed_that_they_have_from_their_start(
    now: LaunchEnvironment, reason: str | None
) -> None:
    assert diff_launch_env(BEFORE, now) == reason


def test_no_variable_is_told_as_it_is() -> None:
    told = capture_launch_env(SystemdUnit("test.service"), {"HF_TOKEN": "hf_secret", "INVOCATION_ID": "1"})
    assert told.variables.keys() == {"HF_TOKEN"}
    assert "hf_secret" not in str(told)


def test_who_is_started_by_hand_has_no_unit() -> None:
    assert find_own_unit({"INVOCATION_ID": "of a terminal"}) is None
