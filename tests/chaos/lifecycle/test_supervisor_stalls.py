"""The supervisor stalls in the middle of a recovery. That time must not count against any rank."""

import fcntl
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from elastic_daemon.controller.policy import Policy
from tests.e2e.cluster import Cluster, assert_correct_output

pytestmark = pytest.mark.chaos

FENCE_TIMEOUT_S = Policy(target=1, experts=1, slots=1).fence_timeout_s


class Log:
    """A small pipe for the daemon's log, and a thread that copies it to a file unless it is paused."""

    def __init__(self, file: Path) -> None:
        self._reading, self.writing = os.pipe()
        fcntl.fcntl(self.writing, fcntl.F_SETPIPE_SZ, 4096)
        self._read = threading.Event()
        self._read.set()
        self._thread = threading.Thread(target=self._copy, args=(file,))
        self._thread.start()

    def _copy(self, file: Path) -> None:
        with open(self._reading, "rb") as source, file.open("wb") as target:
            while chunk := source.read1(4096):
                target.write(chunk)
                target.flush()
                self._read.wait()

    @contextmanager
    def unread(self) -> Iterator[None]:
        """Pause the reader and fill the pipe, so that writes block."""
        self._read.clear()
        writer = os.open(f"/proc/self/fd/{self.writing}", os.O_WRONLY | os.O_NONBLOCK)
        try:
            deadline = time.monotonic() + 1
            while time.monotonic() < deadline:  # the reader may be about to take one more chunk
                try:
                    os.write(writer, b"\n")
                except BlockingIOError:
                    time.sleep(0.01)
            yield
        finally:
            os.close(writer)
            self._read.set()

    def close(self) -> None:
        os.close(self.writing)
        self._thread.join()


def stalls(cluster: Cluster) -> list[float]:
    """Return the duration of each supervisor stall. A busy machine causes short ones."""
    return [event["seconds"] for event in cluster.events("supervisor_stalled")]


def test_supervisor_stall_during_a_recovery_excludes_no_rank(tmp_path: Path) -> None:
    """It may stall between deciding to fence and sending the fence, for longer than the fence timeout."""
    with Cluster(tmp_path / "run") as cluster:
        supervisor = cluster.supervisor_pid

        def kill_and_stop() -> None:
            before = cluster.log.count("recovery_started")
            cluster.kill(1)
            while cluster.log.count("recovery_started") == before:
                pass
            os.kill(supervisor, signal.SIGSTOP)
            time.sleep(FENCE_TIMEOUT_S + 1)
            os.kill(supervisor, signal.SIGCONT)

        assert_correct_output(cluster, during=kill_and_stop)
        assert cluster.active() == [0, 2, 3]
        assert max(stalls(cluster)) > FENCE_TIMEOUT_S


def test_blocked_log_pipe_does_not_delay_a_recovery(tmp_path: Path) -> None:
    log = Log(tmp_path / "run.log")  # the path of `Cluster.log_path`
    try:
        with Cluster(tmp_path / "run", stdout=log.writing) as cluster:

            def kill_while_blocked() -> None:
                with log.unread():
                    cluster.kill(1)
                    time.sleep(FENCE_TIMEOUT_S + 1)

            assert_correct_output(cluster, during=kill_while_blocked)
            assert cluster.active() == [0, 2, 3]
            assert max(stalls(cluster), default=0.0) < FENCE_TIMEOUT_S
    finally:
        log.close()
