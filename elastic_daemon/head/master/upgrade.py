"""Starts the successor of a live upgrade: a supervisor that runs the newly installed code.

Other supervisors are forks of the master process and so run its code. The successor is a new program. It starts up
while the old supervisor keeps running, and inherits the shared state as file descriptors.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Final

from elastic_daemon.head.master.packets import receive_packet, try_send
from elastic_daemon.node.processes.fork import Closable, block_control_signals, fork
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    FROM_SUPERVISOR,
    ActivateSuccessor,
    SuccessorReady,
    UpgradeRejected,
)

SUCCESSOR_MODULE: Final = "elastic_daemon.cli.successor"
EXPORTED_ENV_VARS: Final = ("ELASTIC_LOG_LEVEL", "ELASTIC_LOG_FORMAT")
READY_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True)
class HandoffState:
    """The state passed to a successor as JSON. Another version reads it, so the field names must not change.

    Descriptors keep their numbers. `ready_notified` is whether systemd knows that the daemon serves. `fingerprint` is
    the protocol fingerprint that the successor must match (`elastic_daemon/head/supervisor/fingerprint.py`).
    """

    master_pid: int
    runtime_path: str
    runtime_stable_path: str
    runtime_dir_error: str | None
    listener_fd: int
    zygote_pid: int
    zygote_fd: int
    link_fd: int
    notify_address: str | None
    watchdog_s: float | None
    snapshot_fd: int
    events_fd: int
    recoveries_fd: int
    generation: int
    ready_notified: bool
    fingerprint: str
    extra_listener_fds: tuple[int, ...] = ()
    metrics_fd: int | None = None

    @property
    def fds(self) -> tuple[int, ...]:
        others = self.zygote_fd, self.link_fd, self.snapshot_fd, self.events_fd, self.recoveries_fd
        return self.listener_fd, *self.extra_listener_fds, *others, *filter(None, [self.metrics_fd])

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> HandoffState:
        return cls(**json.loads(text))


class Successor:
    """The master process's handle to a successor."""

    def __init__(
        self, handoff: HandoffState, link: socket.socket, environ: Mapping[str, str], close: Iterable[Closable] = ()
    ) -> None:
        """Start the successor, or raise OSError. `environ` is the master process's initial environment."""
        self.link = link
        self.reply: SuccessorReady | UpgradeRejected | None = None
        self._started_at = time.monotonic()
        with block_control_signals():  # until the successor has installed its handlers
            self.process = fork(None, partial(_exec_successor, handoff, successor_environment(environ)), close=close)

    def poll(self) -> SuccessorReady | UpgradeRejected | None:
        """Return the successor's reply, or None while it is still starting."""
        self.reply = self.reply or self._receive_reply()
        return self.reply

    def _receive_reply(self) -> SuccessorReady | UpgradeRejected | None:
        if (packet := receive_packet(self.link)) is None:
            timed_out = time.monotonic() > self._started_at + READY_TIMEOUT_S
            return (
                UpgradeRejected(f"the new supervisor was not ready after {READY_TIMEOUT_S:g} s") if timed_out else None
            )
        if packet and isinstance(reply := FROM_SUPERVISOR.decode(packet), SuccessorReady | UpgradeRejected):
            return reply
        return UpgradeRejected("the new supervisor exited before it was ready; see the log")

    def activate(self) -> bool:
        """Make the successor the supervisor. Return False if it is not ready or has exited."""
        return isinstance(self.reply, SuccessorReady) and try_send(self.link, ActivateSuccessor())

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        self.link.close()


def successor_environment(initial: Mapping[str, str]) -> dict[str, str]:
    """Return the current environment without our exported settings, which a successor would take for the user's."""
    env = {name: value for name, value in os.environ.items() if name not in EXPORTED_ENV_VARS}
    return env | {name: initial[name] for name in EXPORTED_ENV_VARS if name in initial}


def _restore_cwd() -> UpgradeRejected | None:
    """Reenter a working directory that was deleted and recreated, because torch cannot be imported without one."""
    try:
        os.getcwd()
    except FileNotFoundError:
        path = os.readlink("/proc/self/cwd").removesuffix(" (deleted)")
        try:
            os.chdir(path)  # no other directory will do: paths in the settings may be relative
        except OSError as error:
            return UpgradeRejected(f"the daemon's working directory {path} was removed ({error.strerror}): recreate it")
    return None


def _exec_successor(handoff: HandoffState, env: Mapping[str, str]) -> int:
    os.setpgid(0, 0)
    if (rejection := _restore_cwd()) is not None:
        os.write(handoff.link_fd, encode(rejection))
        return 1
    for descriptor in handoff.fds:
        os.set_inheritable(descriptor, True)
    os.execve(sys.executable, [sys.executable, "-m", SUCCESSOR_MODULE, handoff.to_json(), *sys.argv[1:]], env)
