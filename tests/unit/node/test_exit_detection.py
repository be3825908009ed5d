"""Lifelines between real processes."""

import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from elastic_daemon.node.processes.exit_detection import watch_lifeline
from watchdog.system import linux

pytestmark = pytest.mark.long

HOLDER = """
import sys, threading, time
from pathlib import Path
from elastic_daemon.node.processes.exit_detection import acquire_lifeline

acquire_lifeline(Path(sys.argv[1]))
memory = bytearray(int(sys.argv[2]) << 20)
for page in range(0, len(memory), 4096):
    memory[page] = 1
threading.Thread(target=time.sleep, args=(60,), daemon=True).start()
print("held", flush=True)
sys.stdin.readline()
"""

Holder = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def holder(tmp_path: Path) -> Iterator[Holder]:
    started: list[subprocess.Popen[str]] = []

    def start(mebibytes: int = 1) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", HOLDER, str(tmp_path / "lifeline"), str(mebibytes)]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        started.append(process)
        assert process.stdout is not None and process.stdout.readline() == "held\n"
        return process

    yield start
    for process in started:
        process.kill()
        process.communicate()


def watch(tmp_path: Path) -> threading.Event:
    dead = threading.Event()
    watch_lifeline(tmp_path / "lifeline", dead.set)
    return dead


def test_kill_is_reported_before_pidfd(tmp_path: Path, holder: Holder) -> None:
    """The lead is tens of milliseconds. This process may be descheduled for that long, so the test retries."""
    for _ in range(5):
        process = holder(mebibytes=1500)
        dead = watch(tmp_path)
        pidfd = linux.pidfd_open(process.pid)
        time.sleep(0.1)
        assert not dead.is_set()
        process.send_signal(signal.SIGKILL)
        assert dead.wait(10)
        gone, _, _ = select.select([pidfd], [], [], 0)
        os.close(pidfd)
        process.wait(10)
        if not gone:
            return
    pytest.fail("the pidfd was as fast in every attempt")


def test_normal_exit_is_reported(tmp_path: Path, holder: Holder) -> None:
    process = holder()
    dead = watch(tmp_path)
    assert process.stdin is not None
    process.stdin.write("\n")
    process.stdin.flush()
    assert dead.wait(10) and process.wait(10) == 0


def test_stopped_process_is_not_dead(tmp_path: Path, holder: Holder) -> None:
    process = holder()
    dead = watch(tmp_path)
    process.send_signal(signal.SIGSTOP)
    assert not dead.wait(0.3)
    process.send_signal(signal.SIGKILL)
    assert dead.wait(10)


def test_exit_before_watch_is_reported(tmp_path: Path, holder: Holder) -> None:
    process = holder()
    process.kill()
    process.wait(10)
    assert watch(tmp_path).wait(10)


WATCHER = """
import sys, time
from pathlib import Path
from elastic_daemon.node.processes.exit_detection import watch_lifeline

watch_lifeline(Path(sys.argv[1]), lambda: None)
print("watching", flush=True)
time.sleep(60)
"""


def test_new_watcher_replaces_killed_one(tmp_path: Path, holder: Holder) -> None:
    process = holder()
    command = [sys.executable, "-c", WATCHER, str(tmp_path / "lifeline")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as other:
        assert other.stdout is not None and other.stdout.readline() == "watching\n"
        other.kill()
    dead = watch(tmp_path)
    time.sleep(0.1)
    assert not dead.is_set()
    process.kill()
    assert dead.wait(10)
    process.wait(10)
    assert list(tmp_path.iterdir()) == [], "the file is removed after its holder's exit"


def test_exit_is_reported_if_file_cannot_be_removed(tmp_path: Path, holder: Holder) -> None:
    process = holder()
    dead = watch(tmp_path)
    (tmp_path / "lifeline").unlink()
    (tmp_path / "lifeline").mkdir()
    process.kill()
    assert dead.wait(10)


def test_missing_lifeline_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        watch(tmp_path)
