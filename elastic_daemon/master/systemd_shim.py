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

from elastic_daemon.master.shim_link import MASTER_SOCKET_NAME, ShimLink
from elastic_daemon.master.systemd_unit import EXEC_PROPERTIES, SystemdUnit, find_own_unit
from elastic_daemon.process.installed_code import installed_versions
from elastic_daemon.process.startup import set_process_title
from elastic_daemon.wire.codec import InvalidMessage, encode
from elastic_daemon.wire.control_server import get_peer_credentials
from elastic_daemon.wire.master_messages import MAX_PACKET_BYTES, Notify, UpgradeRejected
from elastic_daemon.wire.shim_messages import (
    TO_SHIM,
    DaemonExited,
    Detach,
    DetachReply,
    LaunchEnvironment,
    RenewSupervisor,
)
from watchdog.system import linux
from watchdog.system.sd_notify import NotifyConfig, NotifySocket

log = structlog.get_logger(__name__)

EXIT_DETACHED: Final = 75
"""The main process has ended and the daemon has not. The unit knows this status: all others end what is left."""

VOLATILE_ENV_VARS: Final = frozenset(
    {
        *("INVOCATION_ID", "JOURNAL_STREAM", "NOTIFY_SOCKET", "SYSTEMD_EXEC_PID", "WATCHDOG_PID", "MANAGERPID"),
        *("MANAGERPIDFDID", "MEMORY_PRESSURE_WATCH", "MEMORY_PRESSURE_WRITE", "PWD", "OLDPWD", "SHLVL", "_"),
    }
)
"""Variables that are others with each start."""

FORWARDED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

REPLY_TIMEOUT_S: Final = 3.0

CLEANUP_TIMEOUT_S: Final = 10.0
"""How long processes of a daemon that was killed may take to end."""


class ServiceContext(NamedTuple):
    """Where the shim is: its unit, and a directory that outlives a restart."""

    unit: SystemdUnit
    directory: Path


def find_service_context(environ: Mapping[str, str]) -> ServiceContext | None:
    """None: this is no service, or one whose processes end with the main one."""
    directory = environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    unit = find_own_unit(environ) if directory else None
    return ServiceContext(unit, Path(directory)) if unit is not None and unit.has_kill_mode_process else None


def run_shim(context: ServiceContext, environ: Mapping[str, str], files: Mapping[str, str]) -> ShimLink | int:
    """Returns in a process that is to be the keeper, and at the end of the service here: with its status.

    `files`: as `LaunchEnvironment` has them."""
    return _Shim(context, environ, files).run()


def stop_detached_daemon(context: ServiceContext, environ: Mapping[str, str]) -> None:
    """This start fails. A daemon that waits for it may finish its requests, and ends."""
    if (found := _connect_to_master(context.directory)) is not None:
        with found:
            _Shim(context, environ, {}).stop_master(found, get_peer_credentials(found).pid)


class _Shim:
    def __init__(self, context: ServiceContext, environ: Mapping[str, str], files: Mapping[str, str]) -> None:
        self._unit, self._directory = context
        self._launch_env = replace(capture_launch_env(context.unit, environ), files=dict(files))
        self._supervision = NotifyConfig.pop_from_env()
        self._notify_socket = NotifySocket(self._supervision.address)
        self._signal_reader, self._signal_writer = socket.socketpair()
        self._signal_writer.setblocking(False)

    def run(self) -> ShimLink | int:
        before = {number: signal.signal(number, lambda *_: None) for number in FORWARDED_SIGNALS}
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        if (found := _connect_to_master(self._directory)) is not None:
            with found:
                keeper = get_peer_credentials(found).pid
                if (reason := self._check_launch_env(found)) is None:
                    _send(found, RenewSupervisor())
                    if isinstance(ended := self._relay(found, keeper), int):
                        return ended
                    reason = ended
                log.warning("restart_in_full", reason=reason)
                self.stop_master(found, keeper)
        self._unit.kill_leftovers(CLEANUP_TIMEOUT_S)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        keeper = os.fork()
        if keeper == 0:
            for end in (ours, self._signal_reader, self._signal_writer):
                end.close()
            signal.set_wakeup_fd(-1)
            for number, handler in before.items():
                signal.signal(number, handler)
            set_process_title("keeper")
            return ShimLink(theirs, self._supervision, self._unit, self._directory, self._launch_env)
        theirs.close()
        with ours:
            ended = self._relay(ours, keeper)
        assert isinstance(ended, int), "only a daemon that was there before refuses"
        return ended

    def _check_launch_env(self, connection: socket.socket) -> str | None:
        """What the daemon that is there cannot take over from this start."""
        connection.settimeout(REPLY_TIMEOUT_S)
        with contextlib.suppress(OSError, InvalidMessage):
            if isinstance(theirs := TO_SHIM.decode(connection.recv(MAX_PACKET_BYTES)), LaunchEnvironment):
                return diff_launch_env(theirs, self._launch_env)
        return "the daemon that is there does not understand this version"

    def _relay(self, connection: socket.socket, master_pid: int) -> int | str:
        """Until the keeper ends, or goes on alone: the status to end with. Or why it cannot be renewed."""
        status = 1
        for message in self._iter_events(connection, master_pid):
            match message:
                case Notify(fields):
                    self._notify_socket.send(**fields)
                case DetachReply(True):
                    return EXIT_DETACHED
                case DetachReply(False):
                    _signal_master(master_pid, signal.SIGTERM)
                case UpgradeRejected(reason):
                    return reason
                case DaemonExited(ended):
                    status = ended
                case signal.SIGTERM if self._unit.is_restarting and self._unit.has_kill_mode_process:
                    _send(connection, Detach())
                case signal.Signals():
                    _signal_master(master_pid, message)
                case _:
                    pass
        with contextlib.suppress(ChildProcessError):
            code = os.waitstatus_to_exitcode(os.waitpid(master_pid, 0)[1])
            status = code if code >= 0 else 1
        return status

    def stop_master(self, connection: socket.socket, master_pid: int) -> None:
        """Let it finish what it does, and say nothing of it but that this takes time."""
        _signal_master(master_pid, signal.SIGTERM)
        for message in self._iter_events(connection, master_pid):
            if isinstance(message, Notify):
                self._notify_socket.send(
                    **{name: it for name, it in message.fields.items() if name == "EXTEND_TIMEOUT_USEC"}
                )
            elif isinstance(message, signal.Signals):
                _signal_master(master_pid, message)

    def _iter_events(self, connection: socket.socket, master_pid: int) -> Iterator[object]:
        """What the keeper says, and signals to this process, until the keeper has ended."""
        connection.setblocking(False)
        try:
            pidfd = linux.pidfd_open(master_pid)
        except ProcessLookupError:
            return
        poller = select.poll()
        for source in (pidfd, connection.fileno(), self._signal_reader.fileno()):
            poller.register(source, select.POLLIN)
        try:
            while True:
                ready = {fd for fd, _ in poller.poll()}
                if self._signal_reader.fileno() in ready:
                    yield from map(signal.Signals, self._signal_reader.recv(64))
                while packet := _receive_packet(connection):
                    with contextlib.suppress(InvalidMessage):
                        yield TO_SHIM.decode(packet)
                if packet == b"" and connection.fileno() in ready:
                    poller.unregister(connection.fileno())
                if pidfd in ready:
                    return
        finally:
            os.close(pidfd)


def _signal_master(master_pid: int, number: signal.Signals) -> None:
    """A keeper may end at any moment. Its status is still to be read then."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(master_pid, number)


def _send(connection: socket.socket, message: RenewSupervisor | Detach) -> None:
    """As `_signal_master`."""
    with contextlib.suppress(ConnectionError):
        connection.send(encode(message))


def _receive_packet(connection: socket.socket) -> bytes | None:
    """None: nothing has come. Empty: nothing will."""
    try:
        return connection.recv(MAX_PACKET_BYTES)
    except BlockingIOError:
        return None
    except ConnectionError:
        return b""


def _connect_to_master(directory: Path) -> socket.socket | None:
    """The keeper of a daemon that waits for this process."""
    line = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with contextlib.suppress(OSError):
        line.connect(str(directory / MASTER_SOCKET_NAME))
        if get_peer_credentials(line).uid == os.getuid():
            return line
    line.close()
    return None


def capture_launch_env(unit: SystemdUnit, environ: Mapping[str, str]) -> LaunchEnvironment:
    """Of this process."""
    return LaunchEnvironment(
        " ".join([sys.executable, *sys.argv[1:]]),
        {name: _digest(value) for name, value in environ.items() if name not in VOLATILE_ENV_VARS},
        unit.show(*EXEC_PROPERTIES) or {},
        installed_versions(),
    )


def diff_launch_env(before: LaunchEnvironment, now: LaunchEnvironment) -> str | None:
    """What makes ranks of before unfit for a service that is started in other circumstances, as a sentence. Pure."""
    if before.command != now.command:
        return f"the command was {before.command}"
    if names := _changed_keys(before.packages, now.packages):
        return f"another version of {names} is installed"
    if names := _changed_keys(before.variables, now.variables):
        return f"variables have changed: {names}"
    if names := _changed_common_keys(before.files, now.files):
        return f"files have changed: {names}"
    if names := _changed_common_keys(before.unit, now.unit):
        return f"the unit has changed: {names}"
    return None if before.unit.keys() & now.unit.keys() else "systemd did not say what the unit was"


def _changed_common_keys(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Each version compares what it knows."""
    return ", ".join(sorted(name for name in before.keys() & now.keys() if before[name] != now[name]))


def _changed_keys(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    return ", ".join(sorted(name for name in before.keys() | now.keys() if before.get(name) != now.get(name)))


def _digest(value: str) -> str:
    return hashlib.sha256(value.encode(errors="surrogateescape")).hexdigest()
