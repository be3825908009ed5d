"""The master process, with supervisors that die in various ways and a sleeping process in place of the zygote."""

import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

PROGRAM = """
import os, signal, socket, subprocess, sys, time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from elastic_daemon.head.master import process as master
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import SupervisorHeartbeat, DaemonExiting, CheckRuntimeDir, Notify

class Sleeper:
    def __init__(self, listeners, *_):
        self._process = subprocess.Popen(["sleep", "60"])
        self.pid, self.handle, self.socket = self._process.pid, None, listeners[0]
    def kill(self):
        self._process.kill()
        self._process.wait()

master.ZygoteProcess = Sleeper
master.SUPERVISOR_POLICY = replace(master.SUPERVISOR_POLICY, backoff_s=(0.0, 0.1, 0.2, 0.4, 0.8), hang_timeout_s=3.0)

def run_supervisor(resources):
    send = lambda message: resources.master_link.send(encode(message))
    generation, record = resources.generation, resources.snapshot_record
    print("generation", generation, (record.read() or b"").decode(), flush=True)
    exec(sys.argv[2], globals() | locals())
    return 0

configure_logging()
with socket.create_server(("127.0.0.1", 0)) as listener:
    with closing(master.Master(run_supervisor, RuntimeDir(Path(sys.argv[1])), (listener,))) as process:
        sys.exit(process.run())
"""


def run(
    runtime_dir: Path, supervisor: str, during: Callable[[subprocess.Popen[str]], None] | None = None, prelude: str = ""
) -> tuple[int, str]:
    """Run a master process whose supervisors execute `supervisor`. Return its exit status and output."""
    command = [sys.executable, "-c", prelude + PROGRAM, str(runtime_dir), supervisor]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        if during is not None:
            during(process)
        output, _ = process.communicate(timeout=60)
    assert not runtime_dir.exists(), "the runtime directory is removed on exit"
    return process.returncode, output


KILL_SELF = "os.kill(os.getpid(), signal.SIGKILL)\n"


def test_next_supervisor_gets_snapshot_until_clean_exit(socket_dir: Path) -> None:
    supervisor = """
if generation < 8:
    record.write(f"snapshot {generation}".encode())
    os._exit(master.EXIT_INTERNAL_ERROR) if generation % 2 else os.kill(os.getpid(), signal.SIGKILL)
sys.exit(4)
"""
    code, output = run(socket_dir / "run", supervisor)
    assert code == 4
    starts = [line for line in output.splitlines() if line.startswith("generation")]
    assert starts == ["generation 0 ", *(f"generation {number} snapshot {number - 1}" for number in range(1, 9))]


def test_first_supervisor_is_not_replaced_without_snapshot(socket_dir: Path) -> None:
    code, output = run(socket_dir / "run", KILL_SELF)
    assert (code, output.count("generation")) == (1, 1)


def test_repeated_failed_takeovers_stop_the_daemon(socket_dir: Path) -> None:
    code, output = run(socket_dir / "run", f"if not generation:\n    record.write(b'snapshot')\n{KILL_SELF}")
    assert (code, output.count("generation")) == (1, 7)


def test_backoff_outlasts_temporary_shortage(socket_dir):
    supervisor = """
if not generation:
    record.write(str(time.monotonic()).encode())
if time.monotonic() - float(record.read()) < 1.2:
    os.kill(os.getpid(), signal.SIGKILL)
"""
    assert run(socket_dir / "run", supervisor)[0] == 0


def test_dead_supervisor_socket_is_released_without_free_inodes(socket_dir: Path) -> None:
    """The dead supervisor's socket has the only inode that the next one can get."""
    full = "import os; os.fstatvfs = lambda _: os.statvfs_result((4096, 4096, 9, 9, 9, 100, 0, 0, 0, 255))\n"
    supervisor = """
def held_by(pid):
    targets = (os.path.realpath(fd) for fd in Path(f"/proc/{pid}/fd").iterdir())
    return sorted(os.path.basename(target) for target in targets if target.endswith(".sock"))

if not generation:
    record.write(b"snapshot")
    control, frontend = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    for sock, name in ((control, "control.sock"), (frontend, "input.sock")):
        sock.bind(str(resources.runtime.stable_path / name))
        sock.listen()
    wait_for_master = "import select, sys; select.select([int(sys.argv[1])], [], [])"
    from watchdog.system.linux import pidfd_open
    pidfd = pidfd_open(os.getppid())
    subprocess.Popen([sys.executable, "-c", wait_for_master, str(pidfd)], pass_fds=[frontend.fileno(), pidfd])
    send(CheckRuntimeDir())
    resources.master_link.recv(4096)
    os.kill(os.getpid(), signal.SIGKILL)
print("master", held_by(os.getppid()), "supervisor", held_by(os.getpid()))
"""
    code, output = run(socket_dir / "run", supervisor, prelude=full)
    assert code == 0
    assert "master ['input.sock'] supervisor []" in output


@pytest.mark.slow
def test_hung_supervisor_is_replaced_but_exiting_one_is_not(socket_dir: Path) -> None:
    supervisor = """
record.write(b"snapshot")
if generation == 0:
    time.sleep(60)
for _ in range(20):
    send(SupervisorHeartbeat())
    time.sleep(0.1)
send(DaemonExiting())
time.sleep(2)
os.kill(os.getpid(), signal.SIGKILL)
"""
    code, output = run(socket_dir / "run", supervisor)
    assert (code, output.count("generation")) == (1, 2)
    assert "supervisor_silent" in output
    assert "Fatal Python error: Aborted" in output, "its stacks are dumped"


def test_stop_signal_is_repeated_for_next_supervisor(socket_dir: Path) -> None:
    supervisor = """
record.write(b"snapshot")
signal.signal(signal.SIGTERM, lambda *_: os.kill(os.getpid(), signal.SIGKILL) if not generation else os._exit(0))
signal.pthread_sigmask(signal.SIG_UNBLOCK, master.FORWARDED_SIGNALS)
print("ready", flush=True)
while True:
    send(SupervisorHeartbeat())
    time.sleep(0.1)
"""

    def stop(process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        while process.stdout.readline() != "ready\n":
            pass
        process.terminate()

    assert run(socket_dir / "run", supervisor, stop)[0] == 0


def test_notifications_come_from_master_process(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(socket_dir / "notify"))
        manager.settimeout(10)
        manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        monkeypatch.setenv("NOTIFY_SOCKET", str(socket_dir / "notify"))
        from_master = []

        def listen(process: subprocess.Popen[str]) -> None:
            output, ancillary, _, _ = manager.recvmsg(4096, 100)
            assert output == b"READY=1\nSTATUS=serving"
            from_master.append(int.from_bytes(ancillary[0][2][:4], sys.byteorder) == process.pid)

        assert run(socket_dir / "run", 'send(Notify({"READY": 1, "STATUS": "serving"}))\n', listen)[0] == 0
        assert from_master == [True]
