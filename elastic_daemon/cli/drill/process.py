"""Runs a daemon, an agent or a gateway as a child process, for the drill, the benchmarks and the tests."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Self

from watchdog.system.linux import die_with_parent

MODULE = "elastic_daemon.cli"
STOP_TIMEOUT_S = 20.0

type Launcher = Callable[[Sequence[str], int, Mapping[str, str]], subprocess.Popen[bytes]]
"""Takes the arguments of `elastic-daemon`, a descriptor for its output, and its environment."""


def spawn(
    arguments: Sequence[str], output: int, env: Mapping[str, str], wrapper: Sequence[str] = ()
) -> subprocess.Popen[bytes]:
    """Start a new interpreter, under the command `wrapper`."""
    # The kernel sends the parent-death signal as soon as the starting thread ends.
    is_lasting = threading.current_thread() is threading.main_thread()
    return subprocess.Popen(
        [*wrapper, sys.executable, "-m", MODULE, *arguments],
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=True,  # Ctrl-C goes to the caller, which then stops the child
        preexec_fn=partial(die_with_parent, os.getpid()) if is_lasting else None,  # noqa: PLW1509 (one system call)
    )


class DaemonProcess:
    """One command of `elastic-daemon`. It starts at once, and as a context manager stops on exit."""

    def __init__(
        self,
        arguments: Sequence[object],
        log_path: Path,
        env: Mapping[str, str] | None = None,
        launch: Launcher = spawn,
    ) -> None:
        """`env` is added to this process's environment."""
        self.log_path = log_path
        self._arguments, self._env, self._launch = tuple(map(str, arguments)), {**os.environ, **(env or {})}, launch
        log_path.write_bytes(b"")
        self.process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        with self.log_path.open("ab") as log:
            return self._launch(self._arguments, log.fileno(), self._env)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def restart(self, signum: signal.Signals) -> None:
        self.process.send_signal(signum)
        self.process.wait()
        self.process = self._start()

    def stop(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
