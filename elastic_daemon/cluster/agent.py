"""The agent, which runs the ranks of a worker node and relays their connections to the head node.

It owns this node's runtime directory, fence word, zygote and lifelines, but the supervisor makes all decisions. Its
ranks outlive the head, so that the next one can adopt them.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import math
import os
import shutil
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, assert_never

import structlog

from elastic_daemon.cluster.client_proxy import ClientPorts
from elastic_daemon.cluster.compatibility import node_protocol
from elastic_daemon.cluster.head_monitor import SILENT_AFTER_S, HeadMonitor
from elastic_daemon.cluster.kv_transfer import KvEndpoint
from elastic_daemon.cluster.rank_proxy import RankProxy
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller.nodes.head_failover import ReplicatedState
from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError, StartError
from elastic_daemon.node.checkpoint_cache import ResidentCheckpoint
from elastic_daemon.node.checkpoint_watch import watch_checkpoint
from elastic_daemon.node.expert_copies.store import CopyStore
from elastic_daemon.node.kv_pool.directory import PoolDirectory
from elastic_daemon.node.kv_pool.manager import NodePool
from elastic_daemon.node.network import get_interface_address
from elastic_daemon.node.processes.children import ChildProcesses
from elastic_daemon.node.processes.launcher import ZygoteClient, ZygoteProcess, become_subreaper, reap_orphans
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.node.runtime.rank_files import remove_heartbeat_pages, try_unlink
from elastic_daemon.node.watchdog.agent_handler import AgentWatchdogHandler
from elastic_daemon.node.watchdog.gpus import (
    VISIBLE_DEVICES_ENV,
    GpuAllowList,
    GpuDiscoveryError,
    create_simulated_gpus,
    query_gpus,
)
from elastic_daemon.node.watchdog.handler import RankBindings
from elastic_daemon.node.watchdog.process import WatchdogProcess, WatchdogState
from elastic_daemon.settings.schema import Device, WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, InvalidMessage, encode
from elastic_daemon.wire.copy_messages import KnownCopies
from elastic_daemon.wire.transfer_messages import ReceiveKv, SendKv
from elastic_daemon.wire.zygote_messages import (
    AccessResult,
    CheckAccess,
    Configure,
    ForkRank,
    GetModelDigest,
    ModelDigest,
    ModelInfo,
)
from watchdog.heartbeat.remote_page import export_page
from watchdog.heartbeat.writer import page_path
from watchdog.policy.state import STATE_FILE_NAME, default_state_dir
from watchdog.system import output
from watchdog.system.sd_notify import SystemdNotifier
from watchdog.system.threads import install_caller_runs_executor

log = structlog.get_logger(__name__)

TO_AGENT: Final = Decoder[m.ToAgent](m.ToAgent)

HEARTBEAT_INTERVAL_S: Final = 0.1
RETRY_INTERVAL_S: Final = 0.2
SLOW_RETRY_INTERVAL_S: Final = 1.0  # after HEAD_LOST_AFTER_S
KILL_TIMEOUT_S: Final = 5.0
STOP_TIMEOUT_S: Final = 15.0  # from a signal to the exit of the last process, not counting the time to drain requests
JOB_STOP_WINDOW_S: Final = 2.0  # signals within this time are one stop of the whole job, whichever node gets its first

# How long the head node may be unreachable before the agent acts.
REFUSE_CLIENTS_AFTER_S: Final = 2.0
ABANDON_LEAVE_AFTER_S: Final = 5.0  # a stopping agent has no head to move its ranks
HEAD_LOST_AFTER_S: Final = 20.0  # a supervisor failover takes less
EXIT_AFTER_S: Final = 60.0  # only with `AgentConfig.once`


@dataclass(frozen=True)
class AgentConfig:
    name: str
    version: str
    device: Device
    ranks: int | None  # None: one rank on CPU, or as many as there are GPUs
    interface: str  # the network interface for collectives between nodes
    once: bool = False  # exit with the daemon instead of waiting for the next one
    watchdog_flags: tuple[str, ...] = ()
    drain_timeout_s: float = 0.0  # for the ranks' requests and experts to move away after a stop signal
    head_timeout_s: float | None = None  # None: as the head says
    hosts_key: Path | None = None


class Agent:
    def __init__(
        self,
        config: AgentConfig,
        runtime: RuntimeDir,
        proxy: RankProxy,
        notifier: SystemdNotifier,
        clients: ClientPorts,
    ) -> None:
        """Raises StartError if the runtime directory cannot be used."""
        self._config = config
        self._notifier = notifier
        self._runtime = runtime
        self._fence = runtime.initialize()
        self._proxy = proxy
        self._head = HeadMonitor(proxy, self._kill_cut_off)
        self._clients = clients
        self._tasks = BackgroundTasks(lambda error: self._stop(1, error))
        self._events = EventLog()
        on_gpus = config.device is Device.CUDA
        # The quarantine of real GPUs must survive a reboot, so they use the watchdog's default state directory.
        options = () if on_gpus else ("--state-dir", str(runtime.path / "state"), "--simulated")
        self._watchdog = WatchdogProcess(
            WatchdogMode.SPAWN, runtime.path, (*options, *config.watchdog_flags), self._events
        )
        allowed = GpuAllowList(os.environ.get(VISIBLE_DEVICES_ENV) if on_gpus else None)
        self._watchdog_handler = AgentWatchdogHandler(self._rank_bindings, allowed, self._events)
        self._watchdog_handler.send_report = self._send
        self._gpus: tuple[str, ...] = ()
        self._rank_gpus: dict[Identity, tuple[str, ...]] = {}
        self._exit_code: asyncio.Future[int]
        self._zygote_process = ZygoteProcess((), config.interface, runtime.scratch)
        self._zygote: ZygoteClient
        self._ranks: ChildProcesses
        self._join_lock = asyncio.Lock()
        self._daemon_id = ""
        self._ready: m.AgentReady | None = None
        self._configure_request: Configure | None = None
        self._checkpoint = ResidentCheckpoint()
        self._copies = CopyStore(runtime, self._send)
        self._kv_pool_dir = PoolDirectory(runtime, wanted=False)
        self._kv_pool = NodePool(runtime, self._events, lambda: self._ranks.rank_pids, self._are_moves_pending)
        self._moves_pending = True  # as the head last reported
        self._kv_endpoint = KvEndpoint(
            lambda: get_interface_address(config.interface),
            config.hosts_key,
            runtime,
            lambda: self._kv_pool.rank_bytes,
            self._send,
        )
        self._supervisor: asyncio.StreamWriter | None = None
        self._state: ReplicatedState | None = None  # for the next head
        self._head_timeout_s = 0.0
        self._unready_reason: str | None = "joining the head node"  # as the head last reported
        self._logged_error: str | None = None
        self._logged_errors: set[str] = set()
        self._reported_watchdog = m.NodeWatchdogStatus()
        self._has_join_config = self._joined = self._link_down = False
        self._verdicts_resent = False  # to the current supervisor
        self._stop_requested_at: float | None = None
        self._drain_deadline = 0.0  # set by a daemon that is shutting down
        self._leave_deadline = 0.0  # set while the head may move this node's ranks away
        self._leaving = False

    async def run(self) -> int:
        """Run until stopped, and return the exit status."""
        install_caller_runs_executor()
        become_subreaper()
        remove_heartbeat_pages(self._runtime.stable_path)
        self._exit_code = asyncio.get_running_loop().create_future()
        if self._config.device is Device.CUDA:
            _migrate_watchdog_state(self._runtime.path)
            self._start_watchdog(await self._find_gpus())
        await self._proxy.open(self._runtime)
        await self._connect_zygote()
        self._tasks.spawn(self._heartbeat_loop())
        self._tasks.spawn(self._head.run())
        self._tasks.spawn(self._copies.run())
        self._tasks.spawn(self._kv_pool.run())
        self._tasks.spawn(self._connection_loop())
        self._tasks.spawn(watch_checkpoint(lambda: self._ready.model_info if self._ready else None))
        self._tasks.spawn(self._watchdog_handler.serve(self._runtime.http_socket))
        try:
            return await self._exit_code
        finally:
            await self._clients.close()
            await self._watchdog.close()
            self._ranks.kill_all()
            await self._ranks.wait_all(KILL_TIMEOUT_S)
            self._zygote.stop()
            self._zygote_process.kill()
            self._kv_pool_dir.close()
            remove_heartbeat_pages(self._runtime.stable_path)
            await self._proxy.close()
            await self._tasks.drain(0.0)

    def _start_watchdog(self, gpus: tuple[str, ...]) -> None:
        self._gpus = self._watchdog_handler.initial_gpus = gpus
        self._tasks.spawn(self._watchdog.run())

    async def _find_gpus(self) -> tuple[str, ...]:
        """Return the usable GPUs. Raises StartError or ConfigError."""
        ranks = self._config.ranks
        try:
            gpus = self._watchdog_handler.initialize(await query_gpus())
        except GpuDiscoveryError as error:
            raise StartError(f"cannot list the GPUs of this node: {error}") from error
        if not gpus:
            raise StartError(f"this node has no usable GPU. Check `nvidia-smi -L` and ${VISIBLE_DEVICES_ENV}")
        if ranks is not None and ranks < len(gpus):
            raise ConfigError(f"--ranks {ranks}: this node has {len(gpus)} GPUs. Select some in ${VISIBLE_DEVICES_ENV}")
        if ranks is not None and ranks > len(gpus):  # a failed GPU must not keep the others out of service
            log.warning("gpus_missing", reason=f"--ranks {ranks}: this node joins with only {len(gpus)} GPUs")
        return gpus

    def stop(self) -> None:
        """Begin to stop. Ranks serve until the head has moved them away, or has finished its own shutdown.

        A second call stops immediately, unless it comes so soon that a parent may have forwarded the same signal.
        """
        now = time.monotonic()
        if self._stop_requested_at is None:
            self._stop_requested_at = now
            self._leave_deadline = now + JOB_STOP_WINDOW_S + self._config.drain_timeout_s
            self._extend_stop_timeout()
            if not self._accepts_clients:
                self._clients.stop_listening()
            if self._daemon_id and (self._joined or self._ranks.rank_pids):
                self._tasks.spawn(self._stop_after_drain(now + JOB_STOP_WINDOW_S))
            else:
                self._stop(0, "stop requested")
        elif now - self._stop_requested_at > JOB_STOP_WINDOW_S:
            self._stop(0, "stop requested again")

    def _announce_leave(self) -> None:
        if self._joined and self._leaving and (remaining_s := self._leave_deadline - time.monotonic()) > 0:
            self._send(m.AgentLeaving(remaining_s))

    async def _stop_after_drain(self, earliest: float) -> None:
        # If the daemon is being stopped too, its requests finish sooner on all ranks.
        await asyncio.sleep(earliest - time.monotonic())
        self._leaving = True
        self._announce_leave()
        while True:
            leaving = self._ranks.rank_pids and self._head.silent_s < ABANDON_LEAVE_AFTER_S
            if time.monotonic() >= max(self._drain_deadline, self._leave_deadline if leaving else 0.0):
                return self._stop(0, "stop requested")
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    def _extend_stop_timeout(self) -> None:
        if self._stop_requested_at is not None:
            needed_s = max(0.0, max(self._drain_deadline, self._leave_deadline) - time.monotonic())
            self._notifier.notify_stopping(needed_s + STOP_TIMEOUT_S + self._clients.drain_timeout_s)

    def _stop(self, code: int, reason: str) -> None:
        if not self._exit_code.done():
            (log.error if code else log.info)("agent_stopped", reason=reason)
            self._exit_code.set_result(code)

    async def _connect_zygote(self) -> None:
        self._zygote = ZygoteClient(self._zygote_process.handle, self._send)
        self._ranks = ChildProcesses(
            self._zygote, self._tasks, self._events, self._on_rank_exit, lambda: None, lambda _status: None
        )
        self._ranks.on_rank_reaped = lambda identity, status: self._send(m.RankReaped(*identity, status))
        process = self._zygote_process
        await self._zygote.connect(lambda: self._on_zygote_exit(process))

    def _on_zygote_exit(self, process: ZygoteProcess) -> None:
        if process is self._zygote_process:
            self._stop(1, "the zygote exited, and its children with it")

    async def _reset(self) -> None:
        """Discard all state of the previous daemon, because a new one counts epochs and incarnations from the start."""
        self._kill_ranks()
        await self._ranks.wait_all(KILL_TIMEOUT_S)
        previous = self._zygote_process
        self._zygote_process = ZygoteProcess((), self._config.interface, self._runtime.scratch)
        self._ready = self._configure_request = None
        self._zygote.stop()
        previous.kill()
        self._reset_counters()
        self._kv_pool_dir.close()
        await self._copies.clear()
        await self._connect_zygote()

    def _reset_counters(self) -> None:
        for lifeline in self._runtime.scratch.glob("lifeline-*"):
            try_unlink(lifeline)
        self._fence.reset()
        self._kv_pool.clear()

    async def _connection_loop(self) -> None:
        while not self._exit_code.done():
            path = self._runtime.control_socket  # through the proxy, like the ranks
            reader, self._supervisor = await asyncio.open_unix_connection(path, limit=MAX_LINE_BYTES)
            try:
                self._send(self._make_hello())
                self._reported_watchdog = m.NodeWatchdogStatus()  # a new supervisor knows of no watchdog error
                async for message in TO_AGENT.messages(reader):
                    self._head.on_message()
                    await self._on_message(message)
            except (OSError, InvalidMessage) as error:
                log.info("connection_ended", reason=str(error))
            finally:
                self._supervisor.close()
                self._supervisor = None
                self._has_join_config = self._joined = False
                self._head.on_disconnect()
                self._clients.cancel_open()
            if self._head.silent_s > REFUSE_CLIENTS_AFTER_S:
                self._clients.stop_listening()
            await asyncio.sleep(SLOW_RETRY_INTERVAL_S if self._head.silent_s > HEAD_LOST_AFTER_S else RETRY_INTERVAL_S)

    def _log_unreachable(self, error: str | None) -> None:
        """Log each reason once per outage, which None ends. A Service without endpoints alternates between two."""
        if error is None:
            self._logged_errors.clear()
        elif error not in self._logged_errors:
            self._logged_errors.add(error)
            log.warning("first_host_out_of_reach", reason=error)
        self._logged_error = error

    def _check_head(self) -> None:
        """Free the GPUs if no head has responded for too long."""
        silent_s = self._head.silent_s
        if silent_s > SILENT_AFTER_S and self._proxy.last_error is not None:
            self._log_unreachable(self._proxy.last_error)
        if silent_s > HEAD_LOST_AFTER_S:
            self._drain_deadline = 0.0
        if self._config.once:  # no other head will adopt the ranks
            for pid in self._proxy.pop_cut_off(before=math.inf):
                self._kill_cut_off(pid)
            if silent_s > EXIT_AFTER_S:
                self._stop(0, f"the head node has not responded for {EXIT_AFTER_S:g} s")
        timeout_s = max(HEAD_LOST_AFTER_S if self._config.once else self._head_timeout_s, SILENT_AFTER_S)
        if silent_s > timeout_s and self._ranks.rank_pids:
            log.warning("ranks_ended", reason=f"the head node has not responded for {timeout_s:g} s")
            self._kill_ranks()

    def _kill_ranks(self) -> None:
        self._state = None
        self._ranks.kill_all()
        self._kv_pool.clear()

    def _are_moves_pending(self) -> bool:
        """Without a head, assume that the next one will resume requests on the remaining ranks."""
        return self._moves_pending if self._joined else bool(self._ranks.rank_pids)

    def unready_reason(self) -> str | None:
        """For the readiness probe. The last report holds through a failover, which should not disturb a rollout."""
        if self._stop_requested_at is not None:
            return "the agent is stopping"
        if self._head.silent_s > HEAD_LOST_AFTER_S:
            return "the head node does not respond"
        return self._unready_reason

    def _make_hello(self) -> m.AgentHello:
        ranks = tuple(m.RemoteRank(*identity, pids) for identity, pids in self._ranks.rank_pids.items())
        store = self._proxy.store_port, self._proxy.store_host
        state = "" if self._state is None or self._config.once else encode(self._state).decode()
        name, version = self._config.name, self._config.version
        return m.AgentHello(name, version, self._gpus, ranks, self._daemon_id, *store, node_protocol(), state)

    def _send(self, message: m.FromAgent) -> None:
        if self._supervisor is not None and not self._supervisor.is_closing():
            self._supervisor.write(encode(message))

    async def _on_message(self, message: m.ToAgent) -> None:
        match message:
            case m.JoinConfig():
                self._has_join_config, self._verdicts_resent = True, False
                self._log_unreachable(None)
                own_timeout_s = self._config.head_timeout_s
                self._head_timeout_s = message.head_timeout_s if own_timeout_s is None else own_timeout_s
                self._tasks.spawn(self._join(message))  # in the background, so that fences do not wait for the model
            case m.JoinRejected(reason, final):
                if final:
                    return self._stop(ConfigError.exit_code, reason)
                self._log_unreachable(reason)
                raise ConnectionRefusedError(reason)
            case m.JoinAccepted():
                self._joined = True
                self._announce_leave()  # a new supervisor does not know of it
                self._tasks.spawn(self._open_client_ports())
            case m.HeadHeartbeat(unready_reason, moves_pending):
                self._unready_reason, self._moves_pending = unready_reason, moves_pending
            case ReplicatedState():
                self._state = message
            case KnownCopies():
                self._copies.update(message)
            case ReceiveKv() | SendKv():
                self._tasks.spawn(self._kv_endpoint.handle(message))
            case m.LeaveRejected(reason):
                log.warning("leave_rejected", reason=reason)
                self._leave_deadline = 0.0
            case m.StartRemoteRank(request, gpus):
                self._rank_gpus[request.rank, request.incarnation] = gpus
                self._tasks.spawn(self._fork_rank(request))
            case m.KillRemoteRank(rank, incarnation, dump_stacks):
                self._ranks.kill_rank((rank, incarnation), dump_stacks)
            case m.WatchLifeline(rank, incarnation, lifeline):
                self._ranks.watch_lifeline((rank, incarnation), lifeline)
            case m.FenceEpoch(epoch):
                self._fence.fence(epoch)
                self._send(m.EpochFenced(epoch))
                if not self._verdicts_resent:  # after a failover, the supervisor drops verdicts until its first fence
                    self._verdicts_resent = True
                    self._watchdog_handler.request_resend()
            case m.ReleaseGpu(gpu):
                self._watchdog_handler.release_gpu(gpu)
            case m.PrefetchCheckpoint():
                if self._ready and self._configure_request and (directory := self._ready.model_info.directory):
                    self._tasks.spawn(self._checkpoint.prefetch(Path(directory), self._configure_request.arguments))
            case m.ShutdownStarted(remaining_s):
                self._drain_deadline = time.monotonic() + remaining_s
                self._extend_stop_timeout()
                if self._stop_requested_at is not None:
                    self._tasks.spawn(self._open_client_ports())
            case m.Shutdown(keep_ranks):
                self._drain_deadline = 0.0
                if keep_ranks and not self._config.once:
                    return
                self._kill_ranks()
                if self._config.once or self._stop_requested_at is not None:
                    self._stop(0, "the daemon has shut down")
            case _:
                assert_never(message)

    @property
    def _accepts_clients(self) -> bool:
        """A stopping agent still does while the daemon drains, so that clients can poll and scrape through it."""
        return self._stop_requested_at is None or time.monotonic() < self._drain_deadline

    async def _open_client_ports(self) -> None:
        if self._accepts_clients:
            await self._clients.open()

    async def _join(self, join_config: m.JoinConfig) -> None:
        async with self._join_lock:
            await self._configure(join_config)

    async def _configure(self, join_config: m.JoinConfig) -> None:
        """Have the zygote validate the head node's configuration, once per daemon, and report the result."""
        if join_config.adopt and self._daemon_id != join_config.daemon_id:
            self._daemon_id = join_config.daemon_id
            if not self._ranks.rank_pids:  # the new head may count from the start
                self._reset_counters()
                await self._copies.clear()
            log.info("joined", life=self._daemon_id, adopted_ranks=len(self._ranks.rank_pids))
        if self._daemon_id != join_config.daemon_id or self._configure_request != join_config.configure:
            if self._configure_request is not None:
                self._drain_deadline = 0.0
                await self._reset()
            self._daemon_id, self._configure_request = join_config.daemon_id, join_config.configure
            log.info("joined", life=join_config.daemon_id)
        self._proxy.admit_ranks(self._daemon_id)
        if self._ready is None:
            try:
                model = await self._zygote.call(join_config.configure, ModelInfo)
                files = await self._zygote.call(GetModelDigest(), ModelDigest)
                if not (await self._zygote.call(CheckAccess(str(self._runtime.stable_path)), AccessResult)).accessible:
                    self._runtime.use_plain_path()
                if not self._gpus:
                    count = (self._config.ranks or 1) * model.tp_size
                    gpus = await asyncio.to_thread(create_simulated_gpus, self._runtime.path, count, 1, 0)
                    self._start_watchdog(gpus)
                await self._configure_kv_pool(join_config.configure, model)
            except ElasticError as error:
                self._send(m.AgentFailed(str(error)))
                return self._stop(error.exit_code, str(error))
            self._ready = m.AgentReady(model, files.digest, self._gpus)
        self._copies.report_all()
        self._send(self._ready)
        if self._watchdog_handler.gpus is not None:
            self._send(self._watchdog_handler.gpus)

    async def _configure_kv_pool(self, request: Configure, model: ModelInfo) -> None:
        """Size the pool by this node's own memory. Raises ConfigError."""
        self._kv_pool_dir.wanted = request.kv_pool
        self._kv_pool_dir.ensure()
        ranks = min(request.max_ranks, len(self._gpus) * request.ranks_per_gpu // model.tp_size)
        await self._kv_pool.configure(request, model, ranks)

    async def _fork_rank(self, request: ForkRank) -> None:
        self._check_runtime_dir(None)
        runtime = self._runtime
        local_request = replace(
            request,
            control_socket=runtime.control_socket,
            fence_word=str(runtime.fence_word),
            scratch_dir=str(runtime.scratch),
            heartbeat_dir=str(runtime.stable_path),
            host_copies_dir=request.host_copies_dir and str(runtime.experts_dir),
            input_address=runtime.zmq_addresses["input_address"],
            output_address=runtime.zmq_addresses["output_address"],
        )
        identity = request.rank, request.incarnation
        try:
            await self._ranks.fork_rank(self._kv_pool.assign(local_request))
        except ControlClosed:
            return
        except ElasticError as error:
            self._kv_pool.on_rank_exit(identity)
            return self._send(m.RankForkFailed(*identity, str(error)))
        self._send(m.RankForked(m.RemoteRank(*identity, self._ranks.rank_pids.get(identity, ()))))

    def _rank_bindings(self) -> RankBindings:
        return {identity: (self._rank_gpus.get(identity, ()), pids) for identity, pids in self._ranks.rank_pids.items()}

    def _on_rank_exit(self, identity: Identity, exit_reason: str | None) -> None:
        self._rank_gpus.pop(identity, None)
        self._kv_pool.on_rank_exit(identity)
        self._send(m.RemoteRankExited(*identity, exit_reason))
        try_unlink(page_path(Path(self._runtime.stable_path), identity[1]))

    def _kill_cut_off(self, pid: int) -> None:
        """Kill a rank whose requests or outputs may have been lost. A restart is better than a request that hangs."""
        for (rank, incarnation), pids in self._ranks.rank_pids.items():
            if pid in pids:
                hint = "if this node stays joined, check the firewalls and the MTU on the path to the head node"
                log.warning("rank_cut_off", rank=rank, incarnation=incarnation, hint=hint)
                self._ranks.kill_rank((rank, incarnation), dump_stacks=False)

    async def _heartbeat_loop(self) -> None:
        while not self._exit_code.done():
            self._send(m.AgentHeartbeat(pages := self._read_heartbeat_pages()))
            # Check immediately if a page is missing, because the head node's watchdog detects no hang without it.
            self._check_runtime_dir(None if len(pages) < len(self._ranks.rank_pids) else time.monotonic())
            output.ensure_relay_running()
            if self._ready is not None:  # before that, other code waits for children of its own
                reap_orphans({self._zygote_process.pid, self._watchdog.pid or 0})
            self._report_watchdog()
            self._check_link()
            self._check_head()
            self._notifier.tick(self._status_line, serving=self._joined)
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    def _check_link(self) -> None:
        was_down, self._link_down = self._link_down, self._proxy.unacked_s > REFUSE_CLIENTS_AFTER_S
        if self._link_down:
            self._clients.stop_listening()
        elif was_down and self._joined:
            self._tasks.spawn(self._open_client_ports())

    def _check_runtime_dir(self, now: float | None) -> None:
        """Restore a deleted runtime directory. With `now` None, check even if the last check was recent."""
        runtime, before = self._runtime, self._runtime.error
        runtime.extra_pinned = [str(page_path(Path(), incarnation)) for _, incarnation in self._rank_gpus]
        if runtime.check(now) or runtime.error != before:
            self._events.record("runtime_dir_lost", {"runtime_dir": str(runtime.path), "trouble": runtime.error})
        self._kv_pool_dir.ensure()

    def _report_watchdog(self) -> None:
        status = m.NodeWatchdogStatus(self._watchdog.error, self._watchdog.state is WatchdogState.CRASH_LOOP)
        if status != self._reported_watchdog:
            self._reported_watchdog = status
            self._send(status)

    def _status_line(self) -> str:
        if self._joined and self._head.silent_s < SILENT_AFTER_S:
            return f"joined the head node; local ranks: {len(self._ranks.rank_pids)}"
        if self._has_join_config and not self._joined:
            return "joining the head node: comparing the model"
        kept = f", keeping {count} ranks" if (count := len(self._ranks.rank_pids)) else ""
        return f"waiting for the head node{kept}" + (f" ({self._logged_error})" if self._logged_error else "")

    def _read_heartbeat_pages(self) -> dict[int, str]:
        pages = {}
        for (_, incarnation), (_, *tp_worker_pids) in self._ranks.rank_pids.items():
            with contextlib.suppress(OSError):  # the rank has no page yet
                page = export_page(self._runtime.stable_path, incarnation, tp_worker_pids)
                pages[incarnation] = base64.b64encode(page).decode()
        return pages


def _migrate_watchdog_state(runtime_dir: Path) -> None:
    """Move the watchdog's state out of the runtime directory, where earlier releases kept it."""
    old, new = runtime_dir / "state" / STATE_FILE_NAME, default_state_dir(runtime_dir) / STATE_FILE_NAME
    with contextlib.suppress(OSError):  # the watchdog reports an unusable state directory itself
        if old.exists() and not new.exists():
            new.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.move(old, new)
