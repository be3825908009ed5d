"""The keeper, with supervisors that die in various ways, and a process that sleeps in place of the zygote."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.master.upgrade import successor_environment

pytestmark = pytest.mark.long

PROGRAM = """
import os, signal, socket, subprocess, sys, time
from pathlib import Path
from elastic_daemon.master import process as keeper
from elastic_daemon.process.runtime_dir import RuntimeDir
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    SupervisorHeartbeat, DaemonExiting, CheckRuntimeDir, Notify, SuccessorReady, StartUpgrade
)

class Sleeper:
    def __init__(self, listeners, *_):
        self._process = subprocess.Popen(["sleep", "60"])
        self.pid, self.handle, self.socket = self._process.pid, None, listeners[0]
    def kill(self):
        self._process.kill()
        self._process.wait()

def no_heir(*_):
    raise BlockingIOError(11, "too many processes")

class ReadyHeir:
    def __init__(self, estate, line, *_):
        self.pid, self.link, self.reply = 0, line, SuccessorReady("2")
    def poll(self):
        return self.reply
    def activate(self):
        return False
    def kill(self):
        self.link.close()

keeper.ZygoteProcess = Sleeper
keeper.Successor = ReadyHeir if "HEIR_IS_READY" in os.environ else no_heir
keeper.STEP_DOWN_TIMEOUT_S = 1.0
keeper.TAKEOVER_BACKOFF_S = 0.1
keeper.SUPERVISOR_HANG_TIMEOUT_S = 3.0
configure_logging()
with socket.create_server(("127.0.0.1", 0)) as listener:
    kept = keeper.Master(RuntimeDir(Path(sys.argv[1])), (listener,)).run()
    if isinstance(kept, int):
        sys.exit(kept)
say = lambda message: kept.master_link.send(encode(message))
life = kept.generation
print("life", life, (kept.snapshot_record.read() or b"").decode(), flush=True)
"""


def run(
    home: Path, supervisor: str, during: Callable[[subprocess.Popen[str]], None] | None = None, before: str = ""
) -> tuple[int, str]:
    """Exit status and output of a keeper with supervisors that run this program. `before`: the keeper runs it first."""
    command = [sys.executable, "-c", before + PROGRAM + supervisor, str(home)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        if during is not None:
            during(process)
        said, _ = process.communicate(timeout=60)
    assert not home.exists(), "the runtime directory goes with the daemon"
    return process.returncode, said


DIES = "os.kill(os.getpid(), signal.SIGKILL)\n"


def test_another_takes_over_what_one_has_left_until_one_ends_in_order(socket_dir: Path) -> None:
    supervisor = """
if life < 8:
    kept.snapshot_record.write(f"will {life}".encode())
    os._exit(keeper.EXIT_INTERNAL_ERROR) if life % 2 else os.kill(os.getpid(), signal.SIGKILL)
sys.exit(4)
"""
    code, said = run(socket_dir / "run", supervisor)
    assert code == 4
    lives = [line for line in said.splitlines() if line.startswith("life")]
    assert lives == ["life 0 ", *(f"life {life} will {life - 1}" for life in range(1, 9))]


def test_the_first_has_to_come_as_far_as_a_will(socket_dir: Path) -> None:
    code, said = run(socket_dir / "run", DIES)
    assert (code, said.count("life")) == (1, 1)


def test_supervisors_that_all_die_before_they_have_taken_over_are_given_up(socket_dir: Path) -> None:
    code, said = run(socket_dir / "run", f"if not life:\n    kept.snapshot_record.write(b'will')\n{DIES}")
    assert (code, said.count("life")) == (1, 7)


def test_a_shortage_that_kills_each_supervisor_for_a_while_is_outlasted(socket_dir):
    supervisor = """
if not life:
    kept.snapshot_record.write(str(time.monotonic()).encode())
if time.monotonic() - float(kept.snapshot_record.read()) < 1.2:
    os.kill(os.getpid(), signal.SIGKILL)
"""
    assert run(socket_dir / "run", supervisor)[0] == 0


def test_without_free_inodes_nobody_holds_the_socket_of_the_one_before(socket_dir: Path) -> None:
    """Its inode is the only one that the next supervisor can have."""
    full = "import os; os.fstatvfs = lambda _: os.statvfs_result((4096, 4096, 9, 9, 9, 100, 0, 0, 0, 255))\n"
    supervisor = """
def held_by(pid):
    targets = (os.path.realpath(fd) for fd in Path(f"/proc/{pid}/fd").iterdir())
    return sorted(os.path.basename(one) for one in targets if one.endswith(".sock"))

if not life:
    kept.snapshot_record.write(b"will")
    ours, frontends = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    for one, name in ((ours, "control.sock"), (frontends, "input.sock")):
        one.bind(str(kept.runtime.stable_path / name))
        one.listen()
    stays = "import select, sys; select.select([int(sys.argv[1])], [], [])"  # until the keeper ends
    keepers = keeper.linux.pidfd_open(os.getppid())
    subprocess.Popen([sys.executable, "-c", stays, str(keepers)], pass_fds=[frontends.fileno(), keepers])
    say(CheckRuntimeDir())
    kept.master_link.recv(4096)
    os.kill(os.getpid(), signal.SIGKILL)
print("keeper", held_by(os.getppid()), "supervisor", held_by(os.getpid()))
"""
    code, said = run(socket_dir / "run", supervisor, before=full)
    assert code == 0
    assert "keeper ['input.sock'] supervisor []" in said


@pytest.mark.slow
@pytest.mark.ci
def test_one_that_is_silent_is_replaced_and_one_that_ends_is_not(socket_dir: Path) -> None:
    supervisor = """
kept.snapshot_record.write(b"will")
if life == 0:
    time.sleep(60)
for _ in range(20):
    say(SupervisorHeartbeat())
    time.sleep(0.1)
say(DaemonExiting())
time.sleep(2)
os.kill(os.getpid(), signal.SIGKILL)
"""
    code, said = run(socket_dir / "run", supervisor)
    assert (code, said.count("life")) == (1, 2)
    assert "supervisor_silent" in said
    assert "Fatal Python error: Aborted" in said, "its stacks say where it hung"


def test_a_signal_comes_once_and_again_to_the_next(socket_dir: Path) -> None:
    supervisor = """
kept.snapshot_record.write(b"will")
signal.signal(signal.SIGTERM, lambda *_: os.kill(os.getpid(), signal.SIGKILL) if not life else os._exit(0))
signal.pthread_sigmask(signal.SIG_UNBLOCK, keeper.FORWARDED_SIGNALS)
print("ready", flush=True)
while True:
    say(SupervisorHeartbeat())
    time.sleep(0.1)
"""

    def stop(process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        while process.stdout.readline() != "ready\n":
            pass
        process.terminate()

    assert run(socket_dir / "run", supervisor, stop)[0] == 0


def test_the_service_manager_hears_the_keeper(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(socket_dir / "notify"))
        manager.settimeout(10)
        manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        monkeypatch.setenv("NOTIFY_SOCKET", str(socket_dir / "notify"))
        speakers = []

        def listen(process: subprocess.Popen[str]) -> None:
            said, ancillary, _, _ = manager.recvmsg(4096, 100)
            assert said == b"READY=1\nSTATUS=serving"
            speakers.append(int.from_bytes(ancillary[0][2][:4], sys.byteorder) == process.pid)

        assert run(socket_dir / "run", 'say(Notify({"READY": 1, "STATUS": "serving"}))\n', listen)[0] == 0
        assert speakers == [True]


def test_an_heir_that_cannot_be_started_harms_nobody(socket_dir: Path) -> None:
    supervisor = 'say(StartUpgrade("terms"))\nprint(kept.master_link.recv(1000).decode())\nsys.exit(4)\n'
    code, said = run(socket_dir / "run", supervisor)
    assert (code, "it cannot be started: too many processes" in said) == (4, True), said


def test_a_supervisor_that_stops_is_not_killed_for_its_heir(socket_dir, monkeypatch):
    monkeypatch.setenv("HEIR_IS_READY", "1")
    supervisor = """
say(StartUpgrade("terms"))
kept.master_link.recv(1000)
say(DaemonExiting())
time.sleep(2 * keeper.STEP_DOWN_TIMEOUT_S)
"""
    code, said = run(socket_dir / "run", supervisor)
    assert (code, said.count("life")) == (0, 1), said


def test_an_heir_gets_the_settings_that_the_user_gave(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ELASTIC_LOG_LEVEL", "info")  # exported by the keeper, from a file
    monkeypatch.setenv("ELASTIC_LOG_FORMAT", "text")
    monkeypatch.setenv("HOME", "/somewhere/else")
    found = successor_environment({"ELASTIC_LOG_FORMAT": "json", "HOME": "~", "NOTIFY_SOCKET": "/run/notify"})
    assert "ELASTIC_LOG_LEVEL" not in found and found["ELASTIC_LOG_FORMAT"] == "json"
    assert found["HOME"] == "/somewhere/else" and "NOTIFY_SOCKET" not in found
