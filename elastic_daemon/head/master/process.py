"""The master process: it owns what must outlive a supervisor, and replaces a supervisor that dies or hangs.

Supervisors are its forks, so a replacement has all modules loaded. Ranks and the front end are children of the zygote
and keep serving meanwhile. The master process does little, so that little can fail: it forwards signals to the
supervisor, and the supervisor's notifications to systemd, which accepts them from one process only.
"""

import contextlib
import faulthandler
import gc
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import structlog

from elastic_daemon.cluster.hub import NodeListener, make_hub_child
from elastic_daemon.head.master.signal_pipe import SignalPipe
from elastic_daemon.node.kv_pool.directory import PoolDirectory
from elastic_daemon.node.processes.exit_status import describe_returncode, log_child_event
from elastic_daemon.node.processes.fork import CONTROL_SIGNALS, ForkedProcess, block_signals, fork
from elastic_daemon.node.processes.launcher import ZygoteHandle, ZygoteProcess, become_subreaper, reap_orphans
from elastic_daemon.node.processes.startup import disable_core_dumps
from elastic_daemon.node.runtime.directory import RuntimeDir, RuntimePaths
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.runtime.shared_memory import SharedLog, SharedRecord
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    FROM_SUPERVISOR,
    MAX_PACKET_BYTES,
    CheckRuntimeDir,
    DaemonExiting,
    Notify,
    RuntimeDirStatus,
    SighupHandled,
    UsePlainPath,
)
from watchdog.system import output
from watchdog.system.child import Child, Exited, Hung, NotStarted, RestartPolicy, Started
from watchdog.system.sd_notify import NotifyConfig, NotifySocket
from watchdog.system.stop_signals import RESTART_SIGNAL, take_deferred_stop_signal

log = structlog.get_logger(__name__)

FORWARDED_SIGNALS: Final = (*CONTROL_SIGNALS, RESTART_SIGNAL)
POLL_INTERVAL_S: Final = 0.5

SUPERVISOR_POLICY: Final = RestartPolicy(
    backoff_s=(0.0, 1.5, 3.0, 6.0, 12.0),
    gives_up=True,
    hang_timeout_s=10.0,
    dump_signal=signal.SIGABRT,
    dump_grace_s=1.0,
)
"""Only supervisors that die before taking over count as failures. The backoff lets a resource shortage pass."""

EXIT_INTERNAL_ERROR: Final = 70
"""The exit status of a supervisor that hit a bug and must be replaced (EX_SOFTWARE in sysexits.h)."""


class SupervisorResources(NamedTuple):
    """The resources that a supervisor receives from the master process.

    `supervision` is systemd's notification config. `snapshot_record`, `events`, `recoveries` and `metrics` are shared
    by all supervisors. `generation` counts the earlier ones.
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
    metrics: SharedRecord
    generation: int
    sighup_ignored: bool = False  # when the daemon started, as under nohup


class Master:
    def __init__(
        self,
        run_supervisor: Callable[[SupervisorResources], int],
        runtime: RuntimeDir,
        listeners: tuple[socket.socket, ...],
        *,
        node_listener: NodeListener | None = None,
        agent_pool: Child[subprocess.Popen[bytes]] | None = None,
        gpuless: bool = False,
        kv_pool: bool = False,
    ) -> None:
        """Initialize the runtime directory, or raise StartError, and start the zygote.

        Each forked supervisor calls `run_supervisor`, with `FORWARDED_SIGNALS` blocked. `listeners` are the public
        sockets, and `node_listener` accepts worker nodes. `agent_pool` runs until the daemon begins to stop. `gpuless`
        is as for `ZygoteProcess`. `kv_pool` is whether to provide the directory of the KV pool.
        """
        self._run_supervisor = run_supervisor
        self._runtime = runtime
        self._listeners = listeners
        self._fence = runtime.initialize()
        self._kv_pool_dir = PoolDirectory(runtime, wanted=kv_pool)
        self._snapshot_record, self._metrics = SharedRecord(), SharedRecord()
        self._events, self._recoveries = SharedLog(), SharedLog()
        self._supervision = NotifyConfig.pop_from_env()
        self._notify_socket = NotifySocket(self._supervision.address)
        become_subreaper()
        self._zygote = ZygoteProcess(listeners, runtime.scratch, gpuless)
        self._supervisor = Child(self._spawn_supervisor, SUPERVISOR_POLICY)
        self._auxiliaries: dict[str, Child[Any]] = {}
        if node_listener is not None:
            self._auxiliaries["hub"] = make_hub_child(node_listener, lambda: runtime.stable_path)
        if agent_pool is not None:
            self._auxiliaries["agent_pool"] = agent_pool
        self._link: socket.socket | None = None
        self._generation = 0
        self._inherited_snapshot: bytes | None = None  # a supervisor has taken over once it has saved another
        self._exiting = False
        self._stop_signal: signal.Signals | None = None
        self._sighup_at: float | None = None  # until a supervisor has acted on it, because it may revoke a key
        self._unsent_signals: list[signal.Signals] = []
        self._signals = SignalPipe((*FORWARDED_SIGNALS, signal.SIGCHLD))  # SIGCHLD only ends `_wait`

    def run(self) -> int:
        """Run supervisors until the daemon exits, and return its status."""
        if take_deferred_stop_signal() is not None:
            log.info("stopped", code=0, reason="stopped while starting")
            return 0
        self._kv_pool_dir.ensure()
        gc.collect()
        gc.freeze()  # or each new supervisor would scan all modules for garbage in the middle of a failover
        self._poll_auxiliaries()
        while (code := self._poll_supervisor()) is None:
            self._forward_signals()
            self._receive_messages()
            self._check_runtime_dir()
            output.ensure_relay_running()
            self._poll_auxiliaries()
            reap_orphans(self._known_pids)
            self._wait()
        return code

    def _wait(self) -> None:
        """Wait for a signal, a message or a child's exit, but no longer than the next step is due."""
        poller = select.poll()
        for source in (self._signals, self._link):
            if source is not None:
                poller.register(source, select.POLLIN)
        children = (self._supervisor, *self._auxiliaries.values())
        poller.poll(1000 * min(POLL_INTERVAL_S, *(child.next_poll_s for child in children)))
        for number in self._signals.read():
            if number in FORWARDED_SIGNALS:
                self._queue_signal(number)

    @property
    def _known_pids(self) -> set[int]:
        """The children that their own handles reap."""
        return {self._zygote.pid, *(child.pid for child in (self._supervisor, *self._auxiliaries.values()))}

    @property
    def _has_snapshot(self) -> bool:
        """Whether there is anything that another supervisor could take over."""
        return self._snapshot_record.read() is not None

    @property
    def _is_stopping(self) -> bool:
        return self._exiting or self._stop_signal is not None

    def _poll_supervisor(self) -> int | None:
        """Start, watch or replace the supervisor. Return the daemon's exit status once there is no replacement."""
        supervisor = self._supervisor
        if self._exiting:
            supervisor.heartbeat()  # its control loop has ended
        # A signal cuts the backoff short.
        match supervisor.start() if supervisor.process is None and self._unsent_signals else supervisor.poll():
            case NotStarted() as event:
                log_child_event("supervisor", event)
                if self._is_stopping or not self._has_snapshot:
                    return 1
            case Started() if self._sighup_at is not None and signal.SIGHUP not in self._unsent_signals:
                self._unsent_signals.append(signal.SIGHUP)
            case Hung():
                log.error("supervisor_silent", seconds=round(supervisor.silent_s, 1))
            case Exited(returncode):
                code = self._on_supervisor_exit(returncode)
                return self._poll_supervisor() if code is None else code
        return None

    def _spawn_supervisor(self) -> ForkedProcess:
        """Raise OSError."""
        self._inherited_snapshot = self._snapshot_record.read()  # read first: the supervisor may overwrite it at once
        self._runtime.release_stale_sockets()
        master_end, supervisor_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with master_end, supervisor_end, block_signals(FORWARDED_SIGNALS):
            masters_own = master_end, self._signals
            process = fork("supervisor", partial(self._supervise, supervisor_end), close=masters_own, run_atexit=True)
            self._link = socket.socket(fileno=master_end.detach())
        return process

    def _supervise(self, link: socket.socket) -> int:
        """Run a supervisor, in a fork."""
        faulthandler.enable()
        disable_core_dumps()
        os.setpgid(0, 0)  # so that a terminal's signals arrive only once, through the master process
        resources = SupervisorResources(
            self._runtime,
            self._fence,
            self._listeners,
            self._zygote.handle,
            link,
            self._supervision,
            self._snapshot_record,
            self._events,
            self._recoveries,
            self._metrics,
            self._generation,
            signal.SIGHUP in self._signals.were_ignored,
        )
        return self._run_supervisor(resources)

    def _on_supervisor_exit(self, returncode: int) -> int | None:
        """Return the daemon's exit status, or None if another supervisor takes over."""
        self._receive_messages()
        self._close_link()
        if returncode >= 0 and returncode != EXIT_INTERNAL_ERROR:
            return returncode
        if self._exiting:
            return 1
        self._generation += 1
        if self._stop_signal is not None and self._stop_signal not in self._unsent_signals:
            self._queue_signal(self._stop_signal)
        if self._snapshot_record.read() != self._inherited_snapshot:
            self._supervisor.reset_backoff()
        replaced = self._has_snapshot and self._supervisor.restart_delay_s is not None
        log.error("supervisor_died", status=describe_returncode(returncode), replaced=replaced)
        return None if replaced else 1

    def _queue_signal(self, number: signal.Signals) -> None:
        self._unsent_signals.append(number)
        if number is signal.SIGHUP:
            self._sighup_at = time.monotonic()
        else:
            self._stop_signal = number

    def _forward_signals(self) -> None:
        while self._supervisor.process is not None and self._unsent_signals:
            self._supervisor.send_signal(self._unsent_signals.pop(0))

    def _send(self, message: RuntimeDirStatus) -> None:
        if self._link is not None:
            with contextlib.suppress(OSError):  # the supervisor may exit at any time
                self._link.send(encode(message), socket.MSG_DONTWAIT)

    def _close_link(self) -> None:
        if self._link is not None:
            self._link.close()
            self._link = None

    def _receive_messages(self) -> None:
        while self._link is not None and (packet := _receive_packet(self._link)) is not None:
            if packet:
                self._supervisor.heartbeat()
                self._on_message(packet)
            else:
                self._close_link()

    def _on_message(self, packet: bytes) -> None:
        match FROM_SUPERVISOR.decode(packet):
            case Notify(fields):
                self._notify_socket.send(**fields)
            case UsePlainPath():
                self._runtime.use_plain_path()
                self._kv_pool_dir.close()
                if hub := self._auxiliaries.get("hub"):
                    hub.send_signal(signal.SIGKILL)  # it restarts with the plain path
            case CheckRuntimeDir():
                self._check_runtime_dir(requested=True)
            case SighupHandled(up_to) if self._sighup_at is not None and up_to >= self._sighup_at:
                self._sighup_at = None
            case DaemonExiting():
                self._exiting = True

    def _check_runtime_dir(self, *, requested: bool = False) -> None:
        previous_error = self._runtime.error
        moved = self._runtime.check(None if requested else time.monotonic())
        self._kv_pool_dir.ensure()
        if requested or moved or self._runtime.error != previous_error:
            self._send(RuntimeDirStatus(moved, self._runtime.error))

    def _poll_auxiliaries(self) -> None:
        if self._is_stopping and (agent_pool := self._auxiliaries.get("agent_pool")):
            agent_pool.stop()
        for name, child in self._auxiliaries.items():
            log_child_event(name, child.poll())

    def close(self) -> None:
        for child in self._auxiliaries.values():
            child.stop()
        self._zygote.kill()
        reap_orphans(set())
        self._kv_pool_dir.close()
        self._runtime.close()
        for listener in self._listeners:
            listener.close()


def _receive_packet(link: socket.socket) -> bytes | None:
    """Return the next packet, None if there is none yet, or b"" if the supervisor has closed the link."""
    try:
        return link.recv(MAX_PACKET_BYTES, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except ConnectionError:  # it exited with unread packets
        return b""
