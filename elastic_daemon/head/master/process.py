"""The master process: it owns what must outlive a supervisor, and replaces a supervisor that dies or hangs.

Supervisors are its forks, so a replacement has all modules loaded. Ranks and the front end are children of the zygote
and keep serving meanwhile. The master process does little, so that little can fail: it forwards signals to the
supervisor, and the supervisor's notifications to systemd, which accepts them from one process only.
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

from elastic_daemon.cluster.hub import HubProcess, NodeListener
from elastic_daemon.head.master.packets import receive_packet, try_send
from elastic_daemon.head.master.shim_link import ShimLink, ShimRequest
from elastic_daemon.head.master.upgrade import HandoffState, Successor
from elastic_daemon.node.kv_pool.directory import PoolDirectory
from elastic_daemon.node.processes.exit_status import describe_wait_status
from elastic_daemon.node.processes.launcher import ZygoteHandle, ZygoteProcess, become_subreaper, reap_orphans
from elastic_daemon.node.processes.startup import disable_core_dumps, set_process_title
from elastic_daemon.node.runtime.directory import RuntimeDir, RuntimePaths
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.runtime.shared_memory import SharedLog, SharedRecord
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    FROM_SUPERVISOR,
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
from watchdog.system.stop_signals import STOP_SIGNALS, take_deferred_stop_signal

log = structlog.get_logger(__name__)

FORWARDED_SIGNALS: Final = (*STOP_SIGNALS, signal.SIGHUP)
POLL_INTERVAL_S: Final = 0.5
SIDECAR_RESTART_INTERVAL_S: Final = 5.0

SUPERVISOR_HANG_TIMEOUT_S: Final = 10.0
"""A supervisor that sends no heartbeat for this long is replaced."""

STACK_DUMP_GRACE_S: Final = 1.0
"""The time between requesting a hung supervisor's stacks and killing it."""

MAX_FAILED_TAKEOVERS: Final = 5
"""The daemon exits when more than this many supervisors in a row die before taking over."""

TAKEOVER_BACKOFF_S: Final = 1.5
"""The time from the second such start to the third. It then doubles, so that a resource shortage can pass."""

EXIT_INTERNAL_ERROR: Final = 70
"""The exit status of a supervisor that hit a bug and must be replaced (EX_SOFTWARE in sysexits.h)."""

STEP_DOWN_TIMEOUT_S: Final = 5.0
"""How long a supervisor may keep running once its successor is ready."""


class Sidecar:
    """An auxiliary program that is restarted when it exits. Its first argument is the pid that it must die with."""

    def __init__(self, module: str, arguments: Sequence[str]) -> None:
        self._command = (sys.executable, "-m", module, str(os.getpid()), *arguments)
        self._name = module.rpartition(".")[2]
        self._process: subprocess.Popen[bytes] | None = None
        self._started_at = -math.inf

    @property
    def pid(self) -> int:
        """The pid, or 0 while the program is not running."""
        return 0 if self._process is None else self._process.pid

    def poll(self) -> None:
        """Start or restart the program if needed. Call this periodically, from the process that created it."""
        if self._process is not None and (status := self._process.poll()) is not None:
            log.warning("child_exited", program=self._name, status=status)
            self._process = None
        if self._process is None and time.monotonic() - self._started_at > SIDECAR_RESTART_INTERVAL_S:
            self._started_at = time.monotonic()
            try:
                self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, start_new_session=True)
            except OSError as error:  # a temporary shortage of memory or pids
                log.warning("child_not_started", program=self._name, reason=error.strerror)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


class SupervisorResources(NamedTuple):
    """The resources that a supervisor receives from the master process.

    `supervision` is systemd's notification config. `snapshot_record`, `events` and `recoveries` are shared by all
    supervisors. `generation` counts the earlier ones. `ready_notified` is whether systemd knows that the daemon serves.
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
        gpuless: bool = False,
        kv_pool: bool = False,
    ) -> None:
        """Initialize the runtime directory, or raise StartError, and start the zygote.

        `listeners` are the public sockets, and `node_listener` accepts worker nodes. `environ` is this process's
        initial environment. `sidecar` runs until the daemon begins to stop. `gpuless` is as for `ZygoteProcess`.
        `kv_pool` is whether to provide the directory of the KV pool.
        """
        self._pid = os.getpid()
        self._runtime = runtime
        self._listeners = listeners
        self._fence = runtime.initialize()
        self._kv_pool_dir = PoolDirectory(runtime, wanted=kv_pool)
        self._snapshot_record = SharedRecord()
        self._events, self._recoveries = SharedLog(), SharedLog()
        self._supervision = NotifyConfig.pop_from_env() if shim is None else shim.supervision
        self._notify_socket = NotifySocket(self._supervision.address) if shim is None else shim
        self._shim = shim
        become_subreaper()
        interface = None if node_listener is None else node_listener.interface
        self._zygote = ZygoteProcess(listeners, interface, runtime.scratch, gpuless)
        self._environ = environ or {}
        self._sidecar = sidecar
        self._hub = None if node_listener is None else HubProcess(node_listener, listeners[0].getsockname()[:2])
        self._generation = self._failed_takeovers = 0
        self._last_heartbeat_at = 0.0
        self._exiting = False
        self._successor: Successor | None = None
        self._step_down_deadline: float | None = None
        self._stop_signal: signal.Signals | None = None
        self._signal_reader, self._signal_writer = socket.socketpair()
        self._signal_writer.setblocking(False)
        self._original_handlers = {number: signal.getsignal(number) for number in FORWARDED_SIGNALS}

    def run(self) -> SupervisorResources | int:
        """Run supervisors until the daemon exits, and return its status. In each fork, return the resources instead."""
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        for number in FORWARDED_SIGNALS:
            signal.signal(number, lambda *_: None)
        if take_deferred_stop_signal() is not None:
            log.info("stopped", code=0, reason="stopped while starting")
            return self._shut_down(0)
        self._kv_pool_dir.ensure()
        gc.collect()
        gc.freeze()  # or each new supervisor would scan all modules for garbage in the middle of a failover
        if self._hub is not None:
            self._hub.start(self._runtime.stable_path)
        while True:
            snapshot = self._snapshot_record.read()  # read first: the next supervisor may overwrite it at once
            self._runtime.release_stale_sockets()
            if (successor := self._activate_successor()) is not None:
                supervisor_pid, link = successor.pid, successor.link
            else:
                if (forked := self._fork_with_retry(serving=snapshot is not None)) is None:
                    return self._shut_down(1)
                supervisor_pid, link = forked
                if supervisor_pid == 0:
                    return self._become_supervisor(link)
            if self._stop_signal is not None:  # the previous supervisor died while stopping
                os.kill(supervisor_pid, self._stop_signal)
            started_at = time.monotonic()
            with link:
                status = self._monitor_supervisor(supervisor_pid, link)
            self._failed_takeovers = 0 if self._snapshot_record.read() != snapshot else self._failed_takeovers + 1
            if (code := self._decide_exit_code(status)) is not None:
                return self._shut_down(code)
            self._generation += 1
            if self._failed_takeovers > 1 and self._stop_signal is None:
                # A signal cuts the backoff short, and stays queued for the next supervisor.
                retry_at = started_at + TAKEOVER_BACKOFF_S * 2 ** (self._failed_takeovers - 2)
                wait_readable(self._signal_reader, max(0.0, retry_at - time.monotonic()))

    def _fork_with_retry(self, serving: bool) -> tuple[int, socket.socket] | None:
        """Retry `_fork_supervisor` while the daemon is `serving` and no stop is requested; otherwise return None.

        The shortage that killed a supervisor may also prevent the next fork.
        """
        logged = False
        while True:
            try:
                return _fork_supervisor()
            except OSError as error:
                if not logged:
                    log.error("supervisor_not_started", reason=error.strerror)
                logged = True
            signals = self._signal_reader.recv(64) if wait_readable(self._signal_reader, POLL_INTERVAL_S) else b""
            shim_request = None if self._shim is None else self._shim.poll(serving=False)
            if not serving or self._stop_signal or shim_request or any(number in STOP_SIGNALS for number in signals):
                return None
            reap_orphans(self._known_pids)  # zombies count against the pid limit

    @property
    def _known_pids(self) -> set[int]:
        """The children, other than the supervisor, that their own handles reap."""
        children = (self._zygote, self._successor, self._sidecar, self._hub)
        return {child.pid for child in children if child is not None}

    def _become_supervisor(self, link: socket.socket) -> SupervisorResources:
        """Set up a forked supervisor. Signals stay blocked until it has installed its handlers."""
        die_with_parent(self._pid)
        faulthandler.enable()
        disable_core_dumps()
        signal.set_wakeup_fd(-1)
        self._signal_reader.close()
        self._signal_writer.close()
        if self._shim is not None:
            self._shim.close()
        for number, handler in self._original_handlers.items():
            signal.signal(number, handler)
        os.setpgid(0, 0)  # so that a terminal's signals arrive only once, through the master process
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
            self._is_ready_notified,
        )

    @property
    def _is_stopping(self) -> bool:
        return self._exiting or self._stop_signal is not None

    @property
    def _is_ready_notified(self) -> bool:
        """Whether systemd knows that the daemon serves, provided that it has ever served."""
        return self._shim is None or self._shim.ready

    def _monitor_supervisor(self, supervisor_pid: int, link: socket.socket) -> int:
        """Serve the supervisor until it exits, and return its wait status."""
        pidfd = linux.pidfd_open(supervisor_pid)
        poller = select.poll()
        shim_fds = () if self._shim is None else (self._shim.fileno(),)
        for fd in (pidfd, link.fileno(), self._signal_reader.fileno(), *shim_fds):
            poller.register(fd, select.POLLIN)
        self._last_heartbeat_at = polled_at = time.monotonic()
        aborted_at: float | None = None
        try:
            while True:
                ready = {fd for fd, _ in poller.poll(POLL_INTERVAL_S * 1000)}
                now = time.monotonic()
                # Time during which this process was stalled too does not count as silence.
                self._last_heartbeat_at += max(0.0, now - polled_at - 2 * POLL_INTERVAL_S)
                polled_at = now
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
                if aborted_at is None and now - self._last_heartbeat_at > SUPERVISOR_HANG_TIMEOUT_S:
                    log.error("supervisor_silent", seconds=round(now - self._last_heartbeat_at, 1))
                    os.kill(supervisor_pid, signal.SIGABRT)  # dumps its stacks
                    aborted_at = now
                elif aborted_at is not None and now - aborted_at > STACK_DUMP_GRACE_S:
                    os.kill(supervisor_pid, signal.SIGKILL)
        finally:
            os.close(pidfd)

    def _start_successor(self, fingerprint: str) -> None:
        master_end, successor_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        handoff = HandoffState(
            self._pid,
            str(self._runtime.path),
            str(self._runtime.stable_path),
            self._runtime.error,
            self._listeners[0].fileno(),
            self._zygote.pid,
            self._zygote.socket.fileno(),
            successor_end.fileno(),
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
        with successor_end:
            self._successor = Successor(handoff, master_end, self._environ, ignored, FORWARDED_SIGNALS)

    def _poll_successor(self, supervisor_pid: int, link: socket.socket) -> None:
        """Forward the successor's reply to the supervisor, and kill the supervisor once it has stepped down."""
        if self._successor is None:
            return
        if self._is_stopping:  # do not kill the supervisor in the middle of a shutdown
            self._successor.kill()
            self._successor = self._step_down_deadline = None
        elif self._step_down_deadline is not None:
            if time.monotonic() >= self._step_down_deadline:
                os.kill(supervisor_pid, signal.SIGKILL)
        elif (reply := self._successor.poll()) is not None:
            try_send(link, reply)
            if isinstance(reply, SuccessorReady):
                self._step_down_deadline = time.monotonic() + STEP_DOWN_TIMEOUT_S
            else:
                self._successor.kill()
                self._successor = None

    def _activate_successor(self) -> Successor | None:
        """Activate and return the successor, if one is ready."""
        successor, self._successor, self._step_down_deadline = self._successor, None, None
        if successor is None or successor.activate():
            return successor
        successor.kill()
        return None

    def _poll_shim(self, supervisor_pid: int, link: socket.socket) -> None:
        if self._shim is None:
            return
        match self._shim.poll(serving=not self._is_stopping and self._snapshot_record.read() is not None):
            case ShimRequest.RENEW if self._is_stopping:
                self._shim.reject_upgrade("the daemon is stopping")
            case ShimRequest.RENEW:
                with contextlib.suppress(OSError):  # the supervisor has just exited, and is replaced anyway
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
        """Handle the supervisor's pending messages. Return False if it has closed the link."""
        while packet := receive_packet(link):
            self._last_heartbeat_at = time.monotonic()
            self._on_message(packet, link)
        return packet is None

    def _on_message(self, packet: bytes, link: socket.socket) -> None:
        match FROM_SUPERVISOR.decode(packet):
            case Notify(fields):
                self._notify_socket.send(**fields)
            case UsePlainPath():
                self._runtime.use_plain_path()
                self._kv_pool_dir.close()
                if self._hub is not None:
                    self._hub.kill()  # it restarts with the plain path
            case CheckRuntimeDir():
                self._check_runtime_dir(link, requested=True)
            case DaemonExiting():
                self._exiting = True
            case StartUpgrade(fingerprint) if self._successor is None:
                try:
                    self._start_successor(fingerprint)
                except OSError as error:  # a temporary shortage of memory or pids
                    link.send(encode(UpgradeRejected(f"the new supervisor cannot be started: {error.strerror}")))
            case UpgradeRejected(reason) if self._shim is not None:
                self._shim.reject_upgrade(reason)
            case SteppedDown() if self._step_down_deadline is not None:
                self._step_down_deadline = time.monotonic()

    def _check_runtime_dir(self, link: socket.socket, *, requested: bool = False) -> None:
        previous_error = self._runtime.error
        moved = self._runtime.check(None if requested else time.monotonic())
        self._kv_pool_dir.ensure()
        if requested or moved or self._runtime.error != previous_error:
            try_send(link, RuntimeDirStatus(moved, self._runtime.error))

    def _decide_exit_code(self, status: int) -> int | None:
        """Return the daemon's exit status after a supervisor's exit, or None if another supervisor takes over."""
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
        self._kv_pool_dir.close()
        self._runtime.close()
        for listener in self._listeners:
            listener.close()
        if self._shim is not None:
            self._shim.report_exit(code)
        return code


def _fork_supervisor() -> tuple[int, socket.socket]:
    """Fork a supervisor. Return its pid (0 in the child) and this process's end of their link. Raise OSError."""
    master_end, supervisor_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with master_end, supervisor_end:
        signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED_SIGNALS)
        pid = -1
        try:
            pid = os.fork()
        finally:
            if pid:
                signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
        return pid, socket.socket(fileno=(master_end if pid else supervisor_end).detach())
