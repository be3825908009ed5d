"""The main process of the daemon's systemd service, where the unit lets processes stay (KillMode=process).

When the service is restarted, systemd ends its main process and starts another one. So that is a small one: it hands
signals on to the keeper, and what the keeper has to say on to systemd. The next one finds the keeper, and has it start
a supervisor with the code and settings of then. All else ends as without it: a stop ends the daemon, and when one of
the two processes dies, so does the other one.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import select
import signal
import socket
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from elastic_daemon.host.packages import installed
from elastic_daemon.host.service_line import SOCKET_NAME, ServiceLine
from elastic_daemon.host.service_unit import INHERITED, ServiceUnit, own_unit
from elastic_daemon.host.titles import set_title
from elastic_daemon.wire.codec import BadMessage, encode
from elastic_daemon.wire.credentials import peer_of
from elastic_daemon.wire.keeper_messages import PACKET_BYTES, Notify, Unfit
from elastic_daemon.wire.service_messages import TO_SHIM, Circumstances, Ended, LetGo, OnItsOwn, Renew
from watchdog import linux
from watchdog.notify import NotifySocket, Supervision

log = structlog.get_logger(__name__)

EXIT_LET_GO: Final = 75
"""The main process has ended and the daemon has not. The unit knows this status: all others end what is left."""

PASSING: Final = frozenset(
    {
        *("INVOCATION_ID", "JOURNAL_STREAM", "NOTIFY_SOCKET", "SYSTEMD_EXEC_PID", "WATCHDOG_PID", "MANAGERPID"),
        *("MANAGERPIDFDID", "MEMORY_PRESSURE_WATCH", "MEMORY_PRESSURE_WRITE", "PWD", "OLDPWD", "SHLVL", "_"),
    }
)
"""Variables that are others with each start."""

HANDED_ON: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

ANSWER_S: Final = 3.0

CLEAR_S: Final = 10.0
"""How long processes of a daemon that was killed may take to end."""


class Place(NamedTuple):
    """Where the shim is: its unit, and a directory that outlives a restart."""

    unit: ServiceUnit
    directory: Path


def place_of(environ: Mapping[str, str]) -> Place | None:
    """None: this is no service, or one whose processes end with the main one."""
    directory = environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    unit = own_unit(environ) if directory else None
    return Place(unit, Path(directory)) if unit is not None and unit.lets_processes_stay else None


def stand_before(place: Place, environ: Mapping[str, str], files: Mapping[str, str]) -> ServiceLine | int:
    """Returns in a process that is to be the keeper, and at the end of the service here: with its status.

    `files`: as `Circumstances` has them."""
    return _Shim(place, environ, files).run()


def let_finish(place: Place, environ: Mapping[str, str]) -> None:
    """This start fails. A daemon that waits for it may finish its requests, and ends."""
    if (found := _find(place.directory)) is not None:
        with found:
            _Shim(place, environ, {}).see_end(found, peer_of(found).pid)


class _Shim:
    def __init__(self, place: Place, environ: Mapping[str, str], files: Mapping[str, str]) -> None:
        self._unit, self._directory = place
        self._circumstances = replace(circumstances(place.unit, environ), files=dict(files))
        self._supervision = Supervision.take()
        self._manager = NotifySocket(self._supervision.address)
        self._signals, self._wakes = socket.socketpair()
        self._wakes.setblocking(False)

    def run(self) -> ServiceLine | int:
        before = {number: signal.signal(number, lambda *_: None) for number in HANDED_ON}
        signal.set_wakeup_fd(self._wakes.fileno(), warn_on_full_buffer=False)
        if (found := _find(self._directory)) is not None:
            with found:
                keeper = peer_of(found).pid
                if (reason := self._differs_from(found)) is None:
                    _tell(found, Renew())
                    if isinstance(ended := self._attend(found, keeper), int):
                        return ended
                    reason = ended
                log.warning("restart_in_full", reason=reason)
                self.see_end(found, keeper)
        self._unit.kill_others(CLEAR_S)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        keeper = os.fork()
        if keeper == 0:
            for end in (ours, self._signals, self._wakes):
                end.close()
            signal.set_wakeup_fd(-1)
            for number, handler in before.items():
                signal.signal(number, handler)
            set_title("keeper")
            return ServiceLine(theirs, self._supervision, self._unit, self._directory, self._circumstances)
        theirs.close()
        with ours:
            ended = self._attend(ours, keeper)
        assert isinstance(ended, int), "only a daemon that was there before refuses"
        return ended

    def _differs_from(self, found: socket.socket) -> str | None:
        """What the daemon that is there cannot take over from this start."""
        found.settimeout(ANSWER_S)
        with contextlib.suppress(OSError, BadMessage):
            if isinstance(theirs := TO_SHIM.decode(found.recv(PACKET_BYTES)), Circumstances):
                return difference(theirs, self._circumstances)
        return "the daemon that is there does not understand this version"

    def _attend(self, line: socket.socket, keeper: int) -> int | str:
        """Until the keeper ends, or goes on alone: the status to end with. Or why it cannot be renewed."""
        status = 1
        for message in self._hear(line, keeper):
            match message:
                case Notify(fields):
                    self._manager.send(**fields)
                case OnItsOwn(True):
                    return EXIT_LET_GO
                case OnItsOwn(False):
                    _signal(keeper, signal.SIGTERM)
                case Unfit(reason):
                    return reason
                case Ended(ended):
                    status = ended
                case signal.SIGTERM if self._unit.is_restarted and self._unit.lets_processes_stay:
                    _tell(line, LetGo())
                case signal.Signals():
                    _signal(keeper, message)
                case _:
                    pass
        with contextlib.suppress(ChildProcessError):
            code = os.waitstatus_to_exitcode(os.waitpid(keeper, 0)[1])
            status = code if code >= 0 else 1
        return status

    def see_end(self, line: socket.socket, keeper: int) -> None:
        """Let it finish what it does, and say nothing of it but that this takes time."""
        _signal(keeper, signal.SIGTERM)
        for message in self._hear(line, keeper):
            if isinstance(message, Notify):
                self._manager.send(**{name: it for name, it in message.fields.items() if name == "EXTEND_TIMEOUT_USEC"})
            elif isinstance(message, signal.Signals):
                _signal(keeper, message)

    def _hear(self, line: socket.socket, keeper: int) -> Iterator[object]:
        """What the keeper says, and signals to this process, until the keeper has ended."""
        line.setblocking(False)
        try:
            pidfd = linux.pidfd_open(keeper)
        except ProcessLookupError:
            return
        poller = select.poll()
        for source in (pidfd, line.fileno(), self._signals.fileno()):
            poller.register(source, select.POLLIN)
        try:
            while True:
                ready = {fd for fd, _ in poller.poll()}
                if self._signals.fileno() in ready:
                    yield from map(signal.Signals, self._signals.recv(64))
                while packet := _packet(line):
                    with contextlib.suppress(BadMessage):
                        yield TO_SHIM.decode(packet)
                if packet == b"" and line.fileno() in ready:
                    poller.unregister(line.fileno())
                if pidfd in ready:
                    return
        finally:
            os.close(pidfd)


def _signal(keeper: int, number: signal.Signals) -> None:
    """A keeper may end at any moment. Its status is still to be read then."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(keeper, number)


def _tell(line: socket.socket, message: Renew | LetGo) -> None:
    """As `_signal`."""
    with contextlib.suppress(ConnectionError):
        line.send(encode(message))


def _packet(line: socket.socket) -> bytes | None:
    """None: nothing has come. Empty: nothing will."""
    try:
        return line.recv(PACKET_BYTES)
    except BlockingIOError:
        return None
    except ConnectionError:
        return b""


def _find(directory: Path) -> socket.socket | None:
    """The keeper of a daemon that waits for this process."""
    line = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with contextlib.suppress(OSError):
        line.connect(str(directory / SOCKET_NAME))
        if peer_of(line).uid == os.getuid():
            return line
    line.close()
    return None


def circumstances(unit: ServiceUnit, environ: Mapping[str, str]) -> Circumstances:
    """Of this process."""
    return Circumstances(
        " ".join([sys.executable, *sys.argv[1:]]),
        {name: _digest(value) for name, value in environ.items() if name not in PASSING},
        unit.show(*INHERITED) or {},
        installed(),
    )


def difference(before: Circumstances, now: Circumstances) -> str | None:
    """What makes ranks of before unfit for a service that is started in other circumstances, as a sentence. Pure."""
    if before.command != now.command:
        return f"the command was {before.command}"
    if names := _changed(before.packages, now.packages):
        return f"another version of {names} is installed"
    if names := _changed(before.variables, now.variables):
        return f"variables have changed: {names}"
    if names := _changed_in_both(before.files, now.files):
        return f"files have changed: {names}"
    if names := _changed_in_both(before.unit, now.unit):
        return f"the unit has changed: {names}"
    return None if before.unit.keys() & now.unit.keys() else "systemd did not say what the unit was"


def _changed_in_both(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Each version compares what it knows."""
    return ", ".join(sorted(name for name in before.keys() & now.keys() if before[name] != now[name]))


def _changed(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    return ", ".join(sorted(name for name in before.keys() | now.keys() if before.get(name) != now.get(name)))


def _digest(value: str) -> str:
    return hashlib.sha256(value.encode(errors="surrogateescape")).hexdigest()
