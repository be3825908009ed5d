"""The main process of a systemd service, with a keeper that only waits, and a `systemctl` that says what a test wants.

tests/e2e/test_units.py has the real ones.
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

from elastic_daemon.host.service_unit import ServiceUnit, own_unit
from elastic_daemon.host.shim import EXIT_LET_GO, circumstances, difference
from elastic_daemon.wire.service_messages import Circumstances
from tests import proc
from tests.e2e.service_manager import ServiceManager, wait_until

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
from elastic_daemon.host.service_line import Wish
from elastic_daemon.host.service_unit import ServiceUnit
from elastic_daemon.host.shim import Place, stand_before

if "NO_UNLINK" in os.environ:
    Path.unlink = lambda path, missing_ok=False: os.rmdir(path)  # which fails for a socket
place = Place(ServiceUnit("test.service"), Path(sys.argv[1]))
service = stand_before(place, dict(os.environ), {})
if isinstance(service, int):
    sys.exit(service)
signal.signal(signal.SIGTERM, lambda *_: (service.ended(0), os._exit(0)))
service.send(READY=1, STATUS=f"keeper {os.getpid()}")
while True:
    wish = service.look(serving=True)
    if wish is Wish.RENEW:
        service.send(READY=1, STATUS=f"keeper {os.getpid()} again")
    elif wish is Wish.STOP:
        break
    time.sleep(0.01)
"""


class Service:
    """Starts main processes, one after the other."""

    def __init__(self, home: Path, manager: ServiceManager) -> None:
        self.home, self.manager = home, manager
        self.main: subprocess.Popen[bytes]
        self.keeper = 0
        self.job("")
        (home / "systemctl").write_text(SYSTEMCTL)
        (home / "systemctl").chmod(0o755)

    def job(self, name: str) -> None:
        (self.home / "job").write_text(name)

    def start(self, **variables: str) -> str:
        """Returns what the keeper says when it is ready."""
        before = len(self.manager.said("READY"))
        path = f"{self.home}:{os.environ['PATH']}"
        env = {**os.environ, **self.manager.environment, "PATH": path, "ELASTIC_LOG_FORMAT": "text", **variables}
        command = [sys.executable, "-c", PROGRAM, str(self.home)]
        self.main = subprocess.Popen(command, env=env)
        wait_until(lambda: len(self.manager.said("READY")) > before, 20, "READY")
        said = self.manager.said("READY")[-1]
        assert said.pid == self.main.pid, "systemd listens to the main process alone"
        self.keeper = int(said.fields["STATUS"].split()[1])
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
        wait_until(lambda: not proc.alive([service.keeper]), 15, "an end of the keeper")


def test_a_stop_ends_both(service: Service) -> None:
    service.start()
    assert service.stop() == 0
    assert not proc.alive([service.keeper])


def test_a_restart_leaves_the_keeper_to_the_next_one(service: Service) -> None:
    service.start()
    for _ in range(2):
        keeper = service.keeper
        assert service.stop("restart") == EXIT_LET_GO
        assert proc.alive([keeper])
        assert service.start() == f"keeper {keeper} again"
    assert service.stop() == 0
    assert not proc.alive([keeper])


@pytest.mark.parametrize("job", ["stop", "restart"])
def test_a_signal_for_a_keeper_that_has_just_ended_leaves_its_status(service, job):
    service.start()
    assert service.stop("restart") == EXIT_LET_GO
    service.start()  # no child of this one: its pid is gone with its end
    service.job(job)
    service.main.send_signal(signal.SIGSTOP)
    os.waitpid(service.main.pid, os.WUNTRACED)
    os.kill(service.keeper, signal.SIGTERM)
    wait_until(lambda: not proc.alive([service.keeper]), 15, "an end of the keeper")
    service.main.terminate()
    service.main.send_signal(signal.SIGCONT)
    assert service.main.wait(10) == 0


def test_a_keeper_goes_on_though_its_socket_cannot_be_removed(service: Service) -> None:
    service.start(NO_UNLINK="1")
    keeper = service.keeper
    assert service.stop("restart") == EXIT_LET_GO
    assert service.start(NO_UNLINK="1") == f"keeper {keeper} again"


def test_a_process_of_another_user_in_the_unit_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    left, asked = {7, 8}, []

    def kill(pid: int, _: int) -> None:
        asked.append(pid)
        if pid == 7:
            raise PermissionError
        left.remove(pid)

    monkeypatch.setattr(os, "kill", kill)
    monkeypatch.setattr(ServiceUnit, "processes", lambda _: list(left))
    ServiceUnit("test.service").kill_others(10)
    assert sorted(asked) == [7, 8]


def test_a_start_in_other_circumstances_begins_anew(service: Service) -> None:
    service.start()
    keeper = service.keeper
    assert service.stop("restart") == EXIT_LET_GO
    service.start(HF_TOKEN="another")
    assert service.keeper != keeper and not proc.alive([keeper])


def test_a_keeper_that_nobody_comes_for_ends(service: Service) -> None:
    service.start()
    assert service.stop("restart") == EXIT_LET_GO
    service.job("")
    wait_until(lambda: not proc.alive([service.keeper]), 10, "an end of the keeper")


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGABRT])
def test_a_main_process_that_dies_takes_the_keeper_along(service: Service, number: signal.Signals) -> None:
    service.start()
    service.job("restart")  # which is no reason to stay
    service.main.send_signal(number)
    service.main.wait(10)
    wait_until(lambda: not proc.alive([service.keeper]), 5, "an end of the keeper")


def test_a_keeper_that_dies_ends_the_service(service: Service) -> None:
    service.start()
    os.kill(service.keeper, signal.SIGKILL)
    assert service.main.wait(10) == 1


BEFORE = Circumstances("python serve", {"HOME": "a"}, {"User": "one", "Nice": "0"}, {"vllm": "0.32.0"}, {"/m": "1"})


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
    now: Circumstances, reason: str | None
) -> None:
    assert difference(BEFORE, now) == reason


def test_no_variable_is_told_as_it_is() -> None:
    told = circumstances(ServiceUnit("test.service"), {"HF_TOKEN": "hf_secret", "INVOCATION_ID": "1"})
    assert told.variables.keys() == {"HF_TOKEN"}
    assert "hf_secret" not in str(told)


def test_who_is_started_by_hand_has_no_unit() -> None:
    assert own_unit({"INVOCATION_ID": "of a terminal"}) is None
