"""The first process of a daemon. It has what must outlive a supervisor, and starts another one when that dies.

The zygote is its child, and so are the supervisors, one after the other: forks of it, so that the next one has all
modules at hand. Ranks and front end, which are children of the zygote, go on meanwhile.

It does little, so that little can go wrong here: it hands signals on to the supervisor, and what that has to say on to
the service manager, which listens to this process alone.

A program beside the daemon that nothing waits for. It is started again when it has ended.
"""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import structlog

from elastic_daemon.master.shim_link import ShimLink, ShimRequest
from elastic_daemon.master.upgrade import HandoffState, Successor
from elastic_daemon.multinode.hub import HubProcess, NodeListener
from elastic_daemon.process.exit_status import describe_wait_status
from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.process.launcher import ZygoteHandle, ZygoteProcess, become_subreaper, reap_orphans
from elastic_daemon.process.runtime_dir import RuntimeDir, RuntimePaths
from elastic_daemon.process.shared_memory import SharedLog, SharedRecord
from elastic_daemon.process.startup import disable_core_dumps, set_process_title
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    FROM_SUPERVISOR,
    MAX_PACKET_BYTES,
    CheckRuntimeDir,
    DaemonExiting,
    Notify,
    ReplaceSupervisor,
    RuntimeDirStatus,
    StartUpgrade,
    SteppedDown,
    SuccessorReady,
    UpgradeRejected,
    UsePlainPath,
)
from watchdog.system import linux, output
from watchdog.system.linux import die_with_parent, wait_readable
from watchdog.system.sd_notify import NotifyConfig, NotifySocket

log = structlog.get_logger(__name__)

SIDECAR_RESTART_INTERVAL_S: Final = 5.0
"""Between two starts, at the least."""


class Sidecar:
    def __init__(self, module: str, arguments: Sequence[str]) -> None:
        """`module`: its first argument is the pid of its parent, with which it is to end."""
        self._command = (sys.executable, "-m", module, str(os.getpid()), *arguments)
        self._name = module.rpartition(".")[2]
        self._process: subprocess.Popen[bytes] | None = None
        self._started_at = -math.inf

    @property
    def pid(self) -> int:
        """0: it does not live."""
        return 0 if self._process is None else self._process.pid

    def poll(self) -> None:
        """To be called again and again, by the process that has made this."""
        if self._process is not None and (status := self._process.poll()) is not None:
            log.warning("attendant_ended", program=self._name, status=status)
            self._process = None
        if self._process is None and time.monotonic() - self._started_at > SIDECAR_RESTART_INTERVAL_S:
            self._started_at = time.monotonic()
            try:
                self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, start_new_session=True)
            except OSError as error:  # no memory, or too many processes: it will pass
                log.warning("attendant_not_started", program=self._name, reason=error.strerror)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
FORWARDED_SIGNALS: Final = (*STOP_SIGNALS, signal.SIGHUP)

POLL_INTERVAL_S: Final = 0.5
"""Between two looks at the runtime directory."""

SUPERVISOR_HANG_TIMEOUT_S: Final = 10.0
"""A supervisor that has not turned its loop for this long hangs, and another one takes its place."""

STACK_DUMP_GRACE_S: Final = 1.0
"""From the request for the stacks of one that hangs to its SIGKILL."""

MAX_FAILED_TAKEOVERS: Final = 5
"""The daemon ends when more supervisors in a row than this die before they have taken over."""

TAKEOVER_BACKOFF_S: Final = 1.5
"""From the start of the second of these to that of the third, and twice as long each time: a shortage may pass."""

EXIT_INTERNAL_ERROR: Final = 70
"""With it a supervisor ends that has found a defect in itself (EX_SOFTWARE of sysexits.h): another one takes over."""

STEP_DOWN_TIMEOUT_S: Final = 5.0
"""How long a supervisor may go on when its heir is ready."""


class SupervisorResources(NamedTuple):
    """What a supervisor finds.

    `line`: to the keeper. `service`: what the service manager expects. `record`: what the one before has left, and
    where to leave what the next one needs. `events` and `recoveries`: of all of them. `lives`: how many there were
    before it. `known`: whether the service manager knows that the daemon serves.
    """

    runtime: RuntimePaths
    fence: FenceWord
    listeners: tuple[socket.socket, ...]
    zygote: ZygoteHandle
    master_link: socket.socket
    supervision: NotifyConfig
    snapshot_record: SharedRecord
    events: SharedLog
    recoveries: SharedLog
    generation: int
    ready_notified: bool


class Master:
    def __init__(
        self,
        runtime: RuntimeDir,
        listeners: tuple[socket.socket, ...],
        node_listener: NodeListener | None = None,
        environ: Mapping[str, str] | None = None,
        sidecar: Sidecar | None = None,
        shim: ShimLink | None = None,
    ) -> None:
        """`listeners`: the public sockets. `door`: for other hosts, where there may be some. `environ`: that of this
        process at its start. `attendant`: is to live as long as nobody asks the daemon to stop. `service`: to the main
        process of a systemd service, if that is another one.

        Raises StartError when the runtime directory cannot be used.
        """
        self._pid = os.getpid()
        self._runtime = runtime
        self._listeners = listeners
        self._fence = runtime.initialize()
        self._snapshot_record = SharedRecord()
        self._events, self._recoveries = SharedLog(), SharedLog()
        self._supervision = NotifyConfig.pop_from_env() if shim is None else shim.supervision
        self._notify_socket = NotifySocket(self._supervision.address) if shim is None else shim
        self._shim = shim
        become_subreaper()
        self._zygote = ZygoteProcess(
            listeners, None if node_listener is None else node_listener.interface, runtime.scratch
        )
        self._environ = environ or {}
        self._sidecar = sidecar
        self._hub = None if node_listener is None else HubProcess(node_listener, listeners[0].getsockname()[:2])
        self._generation = self._failed_takeovers = 0
        self._last_heartbeat_at = 0.0
        self._exiting = False
        self._successor: Successor | None = None
        self._step_down_deadline: float | None = None
        self._stop_signal: signal.Signals | None = None  # asked for, with this
        self._signal_reader, self._signal_writer = socket.socketpair()
        self._signal_writer.setblocking(False)
        self._original_handlers = {number: signal.getsignal(number) for number in FORWARDED_SIGNALS}

    def run(self) -> SupervisorResources | int:
        """Returns in each supervisor, with what it finds, and here when one has ended in order: its status."""
        for number in FORWARDED_SIGNALS:
            signal.signal(number, lambda *_: None)
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        gc.collect()
        gc.freeze()  # or each supervisor would look for garbage in all modules when it has least time for that
        if self._hub is not None:
            self._hub.start(self._runtime.stable_path)
        while True:
            left = self._snapshot_record.read()  # before the next one lives, which may write at once
            self._runtime.release_stale_sockets()
            if (heir := self._activate_successor()) is not None:
                supervisor, ours = heir.pid, heir.link
            else:
                if (forked := self._fork_with_retry(serving=left is not None)) is None:
                    return self._shut_down(1)
                supervisor, ours = forked
                if supervisor == 0:
                    return self._become_supervisor(ours)
            if self._stop_signal is not None:  # the one before has died while it stopped
                os.kill(supervisor, self._stop_signal)
            began = time.monotonic()
            with ours:
                status = self._monitor_supervisor(supervisor, ours)
            self._failed_takeovers = 0 if self._snapshot_record.read() != left else self._failed_takeovers + 1
            if (code := self._decide_exit_code(status)) is not None:
                return self._shut_down(code)
            self._generation += 1
            if (
                self._failed_takeovers > 1 and self._stop_signal is None
            ):  # a signal ends the pause, and is left for the next supervisor
                wait_readable(
                    self._signal_reader,
                    max(0.0, began + TAKEOVER_BACKOFF_S * 2 ** (self._failed_takeovers - 2) - time.monotonic()),
                )

    def _fork_with_retry(self, serving: bool) -> tuple[int, socket.socket] | None:
        """As `_fork_supervisor`. What has killed a supervisor may also leave no room for the next one, and ranks and
        front end go on meanwhile. None: there is no room, and nobody is `serving` or the daemon is to stop."""
        told = False
        while True:
            try:
                return _fork_supervisor()
            except OSError as error:
                if not told:
                    log.error("supervisor_not_started", reason=error.strerror)
                told = True
            signals = self._signal_reader.recv(64) if wait_readable(self._signal_reader, POLL_INTERVAL_S) else b""
            wish = None if self._shim is None else self._shim.poll(serving=False)
            if not serving or self._stop_signal or wish or any(number in STOP_SIGNALS for number in signals):
                return None
            reap_orphans(self._known_pids)  # zombies take room, too

    @property
    def _known_pids(self) -> set[int]:
        """Children, but for the supervisor, whose ends are heard elsewhere."""
        others = (self._successor, self._sidecar, self._hub)
        return {self._zygote.pid, *(one.pid for one in others if one is not None)}

    def _become_supervisor(self, link: socket.socket) -> SupervisorResources:
        """Signals stay blocked until it can follow them."""
        die_with_parent(self._pid)
        faulthandler.enable()
        disable_core_dumps()
        signal.set_wakeup_fd(-1)
        self._signal_reader.close()
        self._signal_writer.close()
        known = self._is_ready_notified
        if self._shim is not None:
            self._shim.close()
        for number, handler in self._original_handlers.items():
            signal.signal(number, handler)
        os.setpgid(0, 0)  # what a terminal sends comes from the keeper, once
        set_process_title("supervisor")
        return SupervisorResources(
            self._runtime,
            self._fence,
            self._listeners,
            self._zygote.handle,
            link,
            self._supervision,
            self._snapshot_record,
            self._events,
            self._recoveries,
            self._generation,
            known,
        )

    @property
    def _is_stopping(self) -> bool:
        """Whether the daemon does, or was asked to."""
        return self._exiting or self._stop_signal is not None

    @property
    def _is_ready_notified(self) -> bool:
        """Whether the service manager knows that the daemon serves, if it has ever served."""
        return self._shim is None or self._shim.ready

    def _monitor_supervisor(self, supervisor_pid: int, link: socket.socket) -> int:
        """Until it ends. Returns its wait status."""
        pidfd = linux.pidfd_open(supervisor_pid)
        poller = select.poll()
        service = () if self._shim is None else (self._shim.fileno(),)
        for source in (pidfd, link.fileno(), self._signal_reader.fileno(), *service):
            poller.register(source, select.POLLIN)
        self._last_heartbeat_at = turned_at = time.monotonic()
        doomed_at: float | None = None
        try:
            while True:
                ready = {fd for fd, _ in poller.poll(POLL_INTERVAL_S * 1000)}
                now = time.monotonic()
                self._last_heartbeat_at += max(
                    0.0, now - turned_at - 2 * POLL_INTERVAL_S
                )  # nobody is silent while all stands still
                turned_at = now
                if self._signal_reader.fileno() in ready:
                    self._forward_signals(self._signal_reader.recv(64), supervisor_pid)
                if link.fileno() in ready and not self._receive_messages(link):
                    poller.unregister(link.fileno())
                self._poll_shim(supervisor_pid, link)
                self._check_runtime_dir(link)
                output.ensure_relay_running()
                if self._hub is not None:
                    self._hub.poll(self._runtime.stable_path, now)
                self._poll_sidecar()
                reap_orphans({supervisor_pid, *self._known_pids})
                self._poll_successor(supervisor_pid, link)
                if pidfd in ready:
                    return os.waitpid(supervisor_pid, 0)[1]
                if self._exiting:
                    continue
                if doomed_at is None and now - self._last_heartbeat_at > SUPERVISOR_HANG_TIMEOUT_S:
                    log.error("supervisor_silent", seconds=round(now - self._last_heartbeat_at, 1))
                    os.kill(supervisor_pid, signal.SIGABRT)  # it writes its stacks
                    doomed_at = now
                elif doomed_at is not None and now - doomed_at > STACK_DUMP_GRACE_S:
                    os.kill(supervisor_pid, signal.SIGKILL)
        finally:
            os.close(pidfd)

    def _start_successor(self, fingerprint: str) -> None:
        """After an upgrade. The one that is there goes on until it is ready."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        estate = HandoffState(
            self._pid,
            str(self._runtime.path),
            str(self._runtime.stable_path),
            self._runtime.error,
            self._listeners[0].fileno(),
            self._zygote.pid,
            self._zygote.socket.fileno(),
            theirs.fileno(),
            self._supervision.address,
            self._supervision.watchdog_s,
            self._snapshot_record.fd,
            self._events.fd,
            self._recoveries.fd,
            self._generation + 1,
            self._is_ready_notified,
            fingerprint,
            tuple(listener.fileno() for listener in self._listeners[1:]),
        )
        ignored = [number for number, handler in self._original_handlers.items() if handler is signal.SIG_IGN]
        with theirs:
            self._successor = Successor(estate, ours, self._environ, ignored, FORWARDED_SIGNALS)

    def _poll_successor(self, supervisor_pid: int, link: socket.socket) -> None:
        """Tell of it when it is ready, and have it take over once the supervisor has resigned."""
        if self._successor is None:
            return
        if self._is_stopping:  # the supervisor is not to be killed in the middle of that
            self._successor.kill()
            self._successor = self._step_down_deadline = None
        elif self._step_down_deadline is not None:
            if time.monotonic() >= self._step_down_deadline:
                os.kill(supervisor_pid, signal.SIGKILL)
        elif (word := self._successor.poll()) is not None:
            with contextlib.suppress(OSError):
                link.send(encode(word), socket.MSG_DONTWAIT)
            if isinstance(word, SuccessorReady):
                self._step_down_deadline = time.monotonic() + STEP_DOWN_TIMEOUT_S
            else:
                self._successor.kill()
                self._successor = None

    def _activate_successor(self) -> Successor | None:
        """The one that is to be the next supervisor, if there is one."""
        heir, self._successor, self._step_down_deadline = self._successor, None, None
        if heir is None or heir.activate():
            return heir
        heir.kill()
        return None

    def _poll_shim(self, supervisor_pid: int, link: socket.socket) -> None:
        """Whether it is restarted, and what then becomes of this daemon."""
        if self._shim is None:
            return
        match self._shim.poll(serving=not self._is_stopping and self._snapshot_record.read() is not None):
            case ShimRequest.RENEW if self._is_stopping:
                self._shim.reject_upgrade("the daemon ends")
            case ShimRequest.RENEW:
                with contextlib.suppress(OSError):  # it has just ended, and the next one takes over anyway
                    link.send(encode(ReplaceSupervisor()))
            case ShimRequest.STOP:
                self._forward_signals(bytes([signal.SIGTERM]), supervisor_pid)

    def _poll_sidecar(self) -> None:
        if self._sidecar is None:
            return
        if self._is_stopping:
            self._sidecar.stop()
        else:
            self._sidecar.poll()

    def _forward_signals(self, signals: bytes, supervisor_pid: int) -> None:
        for number in signals:
            if number in FORWARDED_SIGNALS:
                os.kill(supervisor_pid, number)
            if number in STOP_SIGNALS:
                self._stop_signal = signal.Signals(number)

    def _receive_messages(self, link: socket.socket) -> bool:
        """All that the supervisor has said. False: it has ended."""
        while True:
            try:
                packet = link.recv(MAX_PACKET_BYTES, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return True
            except ConnectionError:  # it had not read all
                return False
            if not packet:
                return False
            self._last_heartbeat_at = time.monotonic()
            self._on_message(packet, link)

    def _on_message(self, packet: bytes, link: socket.socket) -> None:
        match FROM_SUPERVISOR.decode(packet):
            case Notify(fields):
                self._notify_socket.send(**fields)
            case UsePlainPath():
                self._runtime.use_plain_path()
                if self._hub is not None:
                    self._hub.kill()  # the next one has the path
            case CheckRuntimeDir():
                self._check_runtime_dir(link, requested=True)
            case DaemonExiting():
                self._exiting = True
            case StartUpgrade(terms) if self._successor is None:
                try:
                    self._start_successor(terms)
                except OSError as error:  # no memory, or too many processes: it will pass
                    link.send(encode(UpgradeRejected(f"it cannot be started: {error.strerror}")))
            case UpgradeRejected(reason) if self._shim is not None:
                self._shim.reject_upgrade(reason)
            case SteppedDown() if self._step_down_deadline is not None:
                self._step_down_deadline = time.monotonic()
            case _:
                pass

    def _check_runtime_dir(self, link: socket.socket, *, requested: bool = False) -> None:
        before = self._runtime.error
        moved = self._runtime.check(None if requested else time.monotonic())
        if requested or moved or self._runtime.error != before:
            with contextlib.suppress(OSError):
                link.send(encode(RuntimeDirStatus(moved, self._runtime.error)), socket.MSG_DONTWAIT)

    def _decide_exit_code(self, status: int) -> int | None:
        """What the daemon ends with; None: another supervisor takes over."""
        if os.WIFEXITED(status) and os.WEXITSTATUS(status) != EXIT_INTERNAL_ERROR:
            return os.WEXITSTATUS(status)
        if self._exiting:
            return 1
        if self._successor is not None and isinstance(self._successor.reply, SuccessorReady):
            log.info("upgraded", version=self._successor.reply.version)
            return None
        given_up = self._snapshot_record.read() is None or self._failed_takeovers > MAX_FAILED_TAKEOVERS
        log.error("supervisor_died", status=describe_wait_status(status), replaced=not given_up)
        return 1 if given_up else None

    def _shut_down(self, code: int) -> int:
        if self._successor is not None:
            self._successor.kill()
        if self._sidecar is not None:
            self._sidecar.stop()
        if self._hub is not None:
            self._hub.kill()
        self._zygote.kill()
        reap_orphans(set())
        self._runtime.close()
        for listener in self._listeners:
            listener.close()
        if self._shim is not None:
            self._shim.report_exit(code)
        return code


def _fork_supervisor() -> tuple[int, socket.socket]:
    """Of a supervisor: its pid, or 0 in it, and this process's end of the line between the two. Raises OSError."""
    keepers, supervisors = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with keepers, supervisors:
        signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED_SIGNALS)
        pid = -1
        try:
            pid = os.fork()
        finally:
            if pid:
                signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
        return pid, socket.socket(fileno=(keepers if pid else supervisors).detach())
