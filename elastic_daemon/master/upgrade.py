"""A supervisor with the code that is installed now, which is to take the place of one with older code.

Supervisors are forks of the keeper, and so is their code, whatever has become of the files since. An heir is a program
of its own instead. It gets ready beside the supervisor, which goes on meanwhile, and finds by descriptors that it
inherits what forks find in their memory.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    FROM_SUPERVISOR,
    MAX_PACKET_BYTES,
    ActivateSuccessor,
    SuccessorReady,
    UpgradeRejected,
)

SUCCESSOR_MODULE: Final = "elastic_daemon.cli.successor"

EXPORTED_ENV_VARS: Final = ("ELASTIC_LOG_LEVEL", "ELASTIC_LOG_FORMAT")

READY_TIMEOUT_S: Final = 60.0
"""How long an heir may take to get ready."""


@dataclass(frozen=True)
class HandoffState:
    """What an heir finds. Descriptors have the numbers that they have in the keeper.

    `known`: whether the service manager knows that the daemon serves. `terms`: what it has to have in common with the
    processes that are there (`elastic_daemon/supervisor/fingerprint.py`).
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

    @property
    def fds(self) -> tuple[int, ...]:
        others = self.zygote_fd, self.link_fd, self.snapshot_fd, self.events_fd, self.recoveries_fd
        return self.listener_fd, *self.extra_listener_fds, *others

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> HandoffState:
        return cls(**json.loads(text))


class Successor:
    """The process, as the keeper sees it. `word`: what it has said of itself."""

    def __init__(
        self,
        handoff: HandoffState,
        link: socket.socket,
        environ: Mapping[str, str],
        ignored_signals: Sequence[int],
        blocked_signals: Sequence[int],
    ) -> None:
        """`line`: our end. `environ`: that of the keeper at its start. `ignored`, `blocked`: signals, for the heir.

        Raises OSError.
        """
        self.link = link
        self.reply: SuccessorReady | UpgradeRejected | None = None
        self._started_at = time.monotonic()
        command = [sys.executable, "-m", SUCCESSOR_MODULE, handoff.to_json(), *sys.argv[1:]]
        signal.pthread_sigmask(signal.SIG_BLOCK, blocked_signals)
        try:
            self.pid = os.fork()
            if self.pid == 0:
                _exec_successor(command, handoff, ignored_signals, successor_environment(environ))
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked_signals)

    def poll(self) -> SuccessorReady | UpgradeRejected | None:
        """Whether it can take over; None: that is not known yet."""
        self.reply = self.reply or self._receive_reply()
        return self.reply

    def _receive_reply(self) -> SuccessorReady | UpgradeRejected | None:
        try:
            packet = self.link.recv(MAX_PACKET_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            late = time.monotonic() > self._started_at + READY_TIMEOUT_S
            return UpgradeRejected(f"it was not ready after {READY_TIMEOUT_S:g} s") if late else None
        except OSError:
            packet = b""
        said = FROM_SUPERVISOR.decode(packet) if packet else None
        return (
            said
            if isinstance(said, SuccessorReady | UpgradeRejected)
            else UpgradeRejected("it ended before it was ready: the log says why")
        )

    def activate(self) -> bool:
        """Have it supervise. False: it is not ready, or has ended."""
        with contextlib.suppress(OSError):
            if isinstance(self.reply, SuccessorReady):
                self.link.send(encode(ActivateSuccessor()))
                return True
        return False

    def kill(self) -> None:
        """It is not needed."""
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        self.link.close()


def successor_environment(initial: Mapping[str, str]) -> dict[str, str]:
    """That of this process, but for settings that it has exported: an heir would take them for those of the user."""
    now = {name: value for name, value in os.environ.items() if name not in EXPORTED_ENV_VARS}
    return now | {name: initial[name] for name in EXPORTED_ENV_VARS if name in initial}


def _restore_cwd() -> UpgradeRejected | None:
    """A working directory that was removed, if another one has its path: torch cannot be imported without any."""
    try:
        os.getcwd()
    except FileNotFoundError:
        path = os.readlink("/proc/self/cwd").removesuffix(" (deleted)")
        try:
            os.chdir(path)  # no other: paths in the settings may be relative
        except OSError as error:
            return UpgradeRejected(
                f"the daemon's working directory {path} was removed ({error.strerror}): make it again"
            )
    return None


def _exec_successor(
    command: list[str], handoff: HandoffState, ignored_signals: Sequence[int], env: Mapping[str, str]
) -> None:
    """In a fork. Signals stay blocked until it can follow them."""
    try:
        os.setpgid(0, 0)
        if (unfit := _restore_cwd()) is not None:
            os.write(handoff.link_fd, encode(unfit))
            return
        for descriptor in handoff.fds:
            os.set_inheritable(descriptor, True)
        for number in ignored_signals:
            signal.signal(number, signal.SIG_IGN)
        os.execve(command[0], command, env)
    finally:
        os._exit(127)
