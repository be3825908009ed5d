"""The systemd shim: the service's main process under KillMode=process, which makes `systemctl restart` a live restart.

A restart replaces only the shim, which forwards signals to the master process and notifications to systemd. The next
shim reconnects to the master process and requests a supervisor with the current code and settings. A stop still stops
the daemon, and if either of the two processes dies, so does the other.
"""

import contextlib
import hashlib
import os
import select
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from elastic_daemon.head.master.packets import receive_packet, try_send
from elastic_daemon.head.master.shim_link import MASTER_SOCKET_NAME, ShimLink
from elastic_daemon.head.master.signal_pipe import SignalPipe
from elastic_daemon.head.master.systemd_unit import EXEC_PROPERTIES, SystemdUnit, find_own_unit
from elastic_daemon.node.processes.fork import CONTROL_SIGNALS, fork
from elastic_daemon.node.processes.installed_code import installed_versions
from elastic_daemon.wire.codec import InvalidMessage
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
from watchdog.system.stop_signals import take_deferred_stop_signal

log = structlog.get_logger(__name__)

EXIT_DETACHED: Final = 75
"""The shim's exit status when the daemon keeps running. After any other status, the unit kills what is left."""

VOLATILE_ENV_VARS: Final = frozenset(
    {
        *("INVOCATION_ID", "JOURNAL_STREAM", "NOTIFY_SOCKET", "SYSTEMD_EXEC_PID", "WATCHDOG_PID", "MANAGERPID"),
        *("MANAGERPIDFDID", "MEMORY_PRESSURE_WATCH", "MEMORY_PRESSURE_WRITE", "PWD", "OLDPWD", "SHLVL", "_"),
    }
)
"""Variables that differ between starts."""

REPLY_TIMEOUT_S: Final = 3.0
CLEANUP_TIMEOUT_S: Final = 10.0
"""How long a killed daemon's processes may take to exit."""


class ServiceContext(NamedTuple):
    """The shim's unit, and a directory that survives a restart."""

    unit: SystemdUnit
    directory: Path


def find_service_context(environ: Mapping[str, str]) -> ServiceContext | None:
    """Return the context, or None unless this is a service with a runtime directory and KillMode=process."""
    directory = environ.get("RUNTIME_DIRECTORY", "").partition(":")[0]
    unit = find_own_unit(environ) if directory else None
    return ServiceContext(unit, Path(directory)) if unit is not None and unit.has_kill_mode_process else None


def run_shim(
    context: ServiceContext, environ: Mapping[str, str], files: Mapping[str, str], run_master: Callable[[ShimLink], int]
) -> int:
    """Run the shim and return its exit status. Unless a running daemon can be kept, a fork calls `run_master`.

    `files` becomes `LaunchEnvironment.files`.
    """
    return _Shim(context, environ, files).run(run_master)


def stop_detached_daemon(context: ServiceContext, environ: Mapping[str, str]) -> None:
    """Gracefully stop a daemon that is waiting for this start, which has failed."""
    if (connection := _connect_to_master(context.directory)) is not None:
        with connection:
            _Shim(context, environ, {}).stop_master(connection, get_peer_credentials(connection).pid)


class _Shim:
    def __init__(self, context: ServiceContext, environ: Mapping[str, str], files: Mapping[str, str]) -> None:
        self._unit, self._directory = context
        self._launch_env = replace(capture_launch_env(context.unit, environ), files=dict(files))
        self._supervision = NotifyConfig.pop_from_env()
        self._notify_socket = NotifySocket(self._supervision.address)
        self._signals = SignalPipe(CONTROL_SIGNALS)

    def run(self, run_master: Callable[[ShimLink], int]) -> int:
        if (deferred := take_deferred_stop_signal()) is not None:
            signal.raise_signal(deferred)
        if (status := self._resume_detached_daemon()) is not None:
            return status
        self._unit.kill_leftovers(CLEANUP_TIMEOUT_S)
        return self._start_daemon(run_master)

    def _resume_detached_daemon(self) -> int | None:
        """Relay for a running daemon, and return our exit status. Return None if there is none, or it had to stop."""
        if (connection := _connect_to_master(self._directory)) is None:
            return None
        with connection:
            master_pid = get_peer_credentials(connection).pid
            if (reason := self._check_launch_env(connection)) is None:
                try_send(connection, RenewSupervisor())
                if isinstance(result := self._relay(connection, master_pid), int):
                    return result
                reason = result
            log.warning("restart_in_full", reason=reason)
            self.stop_master(connection, master_pid)
        return None

    def _start_daemon(self, run_master: Callable[[ShimLink], int]) -> int:
        """Fork the master process and relay for it. Return our exit status."""
        shim_end, master_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

        def run() -> int:
            return run_master(ShimLink(master_end, self._supervision, self._unit, self._directory, self._launch_env))

        with master_end:
            master = fork("master", run, close=(shim_end, self._signals), outlives_parent=True, run_atexit=True)
        with shim_end:
            result = self._relay(shim_end, master.pid)
        assert isinstance(result, int), "only a daemon that was already running rejects an upgrade"
        return result

    def _check_launch_env(self, connection: socket.socket) -> str | None:
        """Return why the running daemon needs a full restart, or None if it does not."""
        connection.settimeout(REPLY_TIMEOUT_S)
        with contextlib.suppress(OSError, InvalidMessage):
            if isinstance(running := TO_SHIM.decode(connection.recv(MAX_PACKET_BYTES)), LaunchEnvironment):
                return diff_launch_env(running, self._launch_env)
        return "the running daemon is incompatible with this version"

    def _relay(self, connection: socket.socket, master_pid: int) -> int | str:
        """Relay until the master process exits or detaches. Return our exit status, or why the upgrade was rejected."""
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
                case DaemonExited(exit_status):
                    status = exit_status
                case signal.SIGTERM if self._unit.is_restarting and self._unit.has_kill_mode_process:
                    try_send(connection, Detach())
                case signal.Signals():
                    _signal_master(master_pid, message)
        with contextlib.suppress(ChildProcessError):
            code = os.waitstatus_to_exitcode(os.waitpid(master_pid, 0)[1])
            status = code if code >= 0 else 1
        return status

    def stop_master(self, connection: socket.socket, master_pid: int) -> None:
        """Stop the master process gracefully, relaying only its requests to extend the timeout."""
        _signal_master(master_pid, signal.SIGTERM)
        for message in self._iter_events(connection, master_pid):
            if isinstance(message, Notify):
                fields = {name: value for name, value in message.fields.items() if name == "EXTEND_TIMEOUT_USEC"}
                self._notify_socket.send(**fields)
            elif isinstance(message, signal.Signals):
                _signal_master(master_pid, message)

    def _iter_events(self, connection: socket.socket, master_pid: int) -> Iterator[object]:
        """Yield the master process's messages and this process's signals, until the master process exits."""
        connection.setblocking(False)
        try:
            pidfd = linux.pidfd_open(master_pid)
        except ProcessLookupError:
            return
        poller = select.poll()
        for source in (pidfd, connection.fileno(), self._signals.fileno()):
            poller.register(source, select.POLLIN)
        try:
            while True:
                ready = {fd for fd, _ in poller.poll()}
                yield from self._signals.read()
                while packet := receive_packet(connection):
                    with contextlib.suppress(InvalidMessage):
                        yield TO_SHIM.decode(packet)
                if packet == b"" and connection.fileno() in ready:
                    poller.unregister(connection.fileno())
                if pidfd in ready:
                    return
        finally:
            os.close(pidfd)


def _signal_master(master_pid: int, number: signal.Signals) -> None:
    """Signal the master process unless it has exited, in which case its status must still be read."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(master_pid, number)


def _connect_to_master(directory: Path) -> socket.socket | None:
    """Connect to a detached master process, if there is one."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with contextlib.suppress(OSError):
        connection.connect(str(directory / MASTER_SOCKET_NAME))
        if get_peer_credentials(connection).uid == os.getuid():
            return connection
    connection.close()
    return None


def capture_launch_env(unit: SystemdUnit, environ: Mapping[str, str]) -> LaunchEnvironment:
    return LaunchEnvironment(
        " ".join([sys.executable, *sys.argv[1:]]),
        {name: _digest(value) for name, value in environ.items() if name not in VOLATILE_ENV_VARS},
        unit.show(*EXEC_PROPERTIES) or {},
        installed_versions(),
    )


def diff_launch_env(before: LaunchEnvironment, now: LaunchEnvironment) -> str | None:
    """Return the difference that requires a full restart, or None if the running ranks can be kept."""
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
    return None if before.unit.keys() & now.unit.keys() else "systemd did not report the unit's properties"


def _changed_common_keys(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    """Compare only the keys on both sides, because another version may record other keys."""
    return ", ".join(sorted(name for name in before.keys() & now.keys() if before[name] != now[name]))


def _changed_keys(before: Mapping[str, str], now: Mapping[str, str]) -> str:
    return ", ".join(sorted(name for name in before.keys() | now.keys() if before.get(name) != now.get(name)))


def _digest(value: str) -> str:
    return hashlib.sha256(value.encode(errors="surrogateescape")).hexdigest()
