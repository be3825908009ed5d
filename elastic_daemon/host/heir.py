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
from elastic_daemon.wire.keeper_messages import FROM_SUPERVISOR, PACKET_BYTES, Begin, Prepared, Unfit

PROGRAM: Final = "elastic_daemon.cli.heir"

EXPORTED: Final = ("ELASTIC_LOG_LEVEL", "ELASTIC_LOG_FORMAT")

READY_S: Final = 60.0
"""How long an heir may take to get ready."""


@dataclass(frozen=True)
class Estate:
    """What an heir finds. Descriptors have the numbers that they have in the keeper.

    `known`: whether the service manager knows that the daemon serves. `terms`: what it has to have in common with the
    processes that are there (`elastic_daemon/supervisor/terms.py`).
    """

    keeper: int
    path: str
    home: str
    trouble: str | None
    listener: int
    zygote: int
    zygote_socket: int
    line: int
    address: str | None
    watchdog_s: float | None
    record: int
    events: int
    recoveries: int
    lives: int
    known: bool
    terms: str
    more_listeners: tuple[int, ...] = ()

    @property
    def descriptors(self) -> tuple[int, ...]:
        others = self.zygote_socket, self.line, self.record, self.events, self.recoveries
        return self.listener, *self.more_listeners, *others

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Estate:
        return cls(**json.loads(text))


class Heir:
    """The process, as the keeper sees it. `word`: what it has said of itself."""

    def __init__(
        self,
        estate: Estate,
        line: socket.socket,
        environ: Mapping[str, str],
        ignored: Sequence[int],
        blocked: Sequence[int],
    ) -> None:
        """`line`: our end. `environ`: that of the keeper at its start. `ignored`, `blocked`: signals, for the heir.

        Raises OSError.
        """
        self.line = line
        self.word: Prepared | Unfit | None = None
        self._began = time.monotonic()
        command = [sys.executable, "-m", PROGRAM, estate.to_json(), *sys.argv[1:]]
        signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
        try:
            self.pid = os.fork()
            if self.pid == 0:
                _become(command, estate, ignored, environment(environ))
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)

    def look(self) -> Prepared | Unfit | None:
        """Whether it can take over; None: that is not known yet."""
        self.word = self.word or self._hear()
        return self.word

    def _hear(self) -> Prepared | Unfit | None:
        try:
            packet = self.line.recv(PACKET_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            late = time.monotonic() > self._began + READY_S
            return Unfit(f"it was not ready after {READY_S:g} s") if late else None
        except OSError:
            packet = b""
        said = FROM_SUPERVISOR.decode(packet) if packet else None
        return said if isinstance(said, Prepared | Unfit) else Unfit("it ended before it was ready: the log says why")

    def begin(self) -> bool:
        """Have it supervise. False: it is not ready, or has ended."""
        with contextlib.suppress(OSError):
            if isinstance(self.word, Prepared):
                self.line.send(encode(Begin()))
                return True
        return False

    def end(self) -> None:
        """It is not needed."""
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)
        self.line.close()


def environment(start: Mapping[str, str]) -> dict[str, str]:
    """That of this process, but for settings that it has exported: an heir would take them for those of the user."""
    now = {name: value for name, value in os.environ.items() if name not in EXPORTED}
    return now | {name: start[name] for name in EXPORTED if name in start}


def _enter_again() -> Unfit | None:
    """A working directory that was removed, if another one has its path: torch cannot be imported without any."""
    try:
        os.getcwd()
    except FileNotFoundError:
        path = os.readlink("/proc/self/cwd").removesuffix(" (deleted)")
        try:
            os.chdir(path)  # no other: paths in the settings may be relative
        except OSError as error:
            return Unfit(f"the daemon's working directory {path} was removed ({error.strerror}): make it again")
    return None


def _become(command: list[str], estate: Estate, ignored: Sequence[int], env: Mapping[str, str]) -> None:
    """In a fork. Signals stay blocked until it can follow them."""
    try:
        os.setpgid(0, 0)
        if (unfit := _enter_again()) is not None:
            os.write(estate.line, encode(unfit))
            return
        for descriptor in estate.descriptors:
            os.set_inheritable(descriptor, True)
        for number in ignored:
            signal.signal(number, signal.SIG_IGN)
        os.execve(command[0], command, env)
    finally:
        os._exit(127)
