"""The agent, which connects a worker's `Node` to the head: it joins, relays commands and reports, and leaves.

Its ranks outlive the head, so that the next one can adopt them.
"""

import asyncio
import base64
import contextlib
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog

from elastic_daemon.cluster.client_ports import ClientPorts
from elastic_daemon.cluster.compatibility import node_protocol
from elastic_daemon.cluster.head_monitor import SILENT_AFTER_S, HeadMonitor
from elastic_daemon.cluster.rank_proxy import HeadError, RankProxy
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller.nodes.head_failover import ReplicatedState
from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ConfigError, ElasticError, StartError
from elastic_daemon.node.kv_pool.directory import PoolDirectory
from elastic_daemon.node.node import Node, NodeConfig
from elastic_daemon.node.processes.launcher import ZygoteProcess, become_subreaper, reap_orphans
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.node.watchdog.gpus import VISIBLE_DEVICES_ENV, GpuDiscoveryError, count_node_ranks
from elastic_daemon.node.watchdog.handler import WatchedRanks
from elastic_daemon.node.watchdog.process import WatchdogState
from elastic_daemon.node.watchdog.routes import serve_watchdog_routes
from elastic_daemon.settings.schema import Device, WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import agent_messages as m
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, InvalidMessage, encode
from elastic_daemon.wire.node_messages import FenceEpoch
from elastic_daemon.wire.zygote_messages import Configure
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
    once: bool = False  # exit with the daemon instead of waiting for the next one
    watchdog_flags: tuple[str, ...] = ()
    drain_timeout_s: float = 0.0  # for the ranks' requests and experts to move away after a stop signal
    head_timeout_s: float | None = None  # None: as the head says

    def for_node(self, runtime_dir: Path) -> NodeConfig:
        # The quarantine of real GPUs must survive a reboot, so they use the watchdog's default state directory.
        simulated = () if self.device is Device.CUDA else ("--state-dir", str(runtime_dir / "state"), "--simulated")
        options = *simulated, *self.watchdog_flags
        state_dir = default_state_dir(runtime_dir) if self.device is Device.CUDA else runtime_dir / "state"
        return NodeConfig(self.device, WatchdogMode.SPAWN, options, head_host="", state_dir=state_dir)


class Agent:
    """Holds what the master process holds on the head node: the runtime directory, the zygote and the pool's files."""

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
        fence = runtime.initialize()
        self._proxy = proxy
        self._head = HeadMonitor(proxy, self._reconnect)
        self._clients = clients
        self._tasks = BackgroundTasks(self.on_error)
        self._events = EventLog()
        self._exit_code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._zygote = ZygoteProcess((), runtime.scratch)
        self._kv_pool_dir = PoolDirectory(runtime, wanted=False)
        self._node = Node(config.for_node(runtime.path), self, self._events, runtime, fence, self._zygote.handle)
        assert self._node.network is not None
        self._network = self._node.network
        self._join_lock = asyncio.Lock()
        self._daemon_id = ""
        self._ready: m.AgentReady | None = None
        self._configure_request: Configure | None = None
        self._client_policy: m.ClientPolicy | None = None  # of a head that this node has joined and can reach
        self._moves_pending, self._allows_resets = True, False  # as the head last reported
        self._supervisor: asyncio.StreamWriter | None = None
        self._state: ReplicatedState | None = None  # for the next head
        self._head_timeout_s = 0.0
        self._unready_reason: str | None = "joining the head node"  # as the head last reported
        self._logged_error: str | None = None
        self._logged_errors: set[HeadError] = set()
        self._reported_watchdog = m.NodeWatchdogStatus()
        self._has_join_config = self._joined = self._has_ever_joined = False
        self._verdicts_resent = False  # to the current supervisor
        self._stop_requested_at: float | None = None
        self._drain_deadline = 0.0  # set by a daemon that is shutting down
        self._leave_deadline = 0.0  # set while the head may move this node's ranks away
        self._leaving = False

    async def run(self) -> int:
        """Run until stopped, and return the exit status."""
        install_caller_runs_executor()
        become_subreaper()
        await self._node.connect()
        if self._config.device is Device.CUDA:
            _migrate_watchdog_state(self._runtime.path)
            await self._find_gpus()
            self._node.start()
        await self._proxy.open(self._runtime)
        self._tasks.spawn(self._heartbeat_loop())
        self._tasks.spawn(self._head.run())
        self._tasks.spawn(self._connection_loop())
        self._tasks.spawn(serve_watchdog_routes(self._node.watchdog_handler, self._runtime.http_socket))
        try:
            return await self._exit_code
        finally:
            await self._clients.close()
            await self._node.close()
            self._zygote.kill()
            self._kv_pool_dir.close()
            await self._proxy.close()
            await self._tasks.drain(0.0)

    async def _find_gpus(self) -> None:
        """Raises StartError."""
        try:
            await self._node.list_gpus()
        except GpuDiscoveryError as error:
            raise StartError(f"cannot list the GPUs of this node: {error}") from error
        if not self._node.gpus:
            raise StartError(f"this node has no usable GPU. Check `nvidia-smi -L` and ${VISIBLE_DEVICES_ENV}")

    # The node's owner

    def report(self, report: m.FromAgent) -> None:
        if self._supervisor is not None and not self._supervisor.is_closing():
            self._supervisor.write(encode(report))

    def get_watched_ranks(self) -> WatchedRanks:
        gpus = self._node.rank_gpus
        ranks = {rank: (gpus.get(rank, ()), pids) for rank, pids in self._node.ranks.pids.items()}
        return WatchedRanks(ranks, allows_resets=self._allows_resets and self._head.silent_s < SILENT_AFTER_S)

    def on_zygote_exit(self) -> None:
        self._stop(1, "the zygote exited, and its children with it")

    def on_error(self, error: str) -> None:
        self._stop(1, error)

    def are_moves_pending(self) -> bool:
        """Without a head, assume that the next one will resume requests on the remaining ranks."""
        return self._moves_pending if self._joined else bool(self._node.ranks.pids)

    async def check_runtime_dir(self) -> None:
        self._check_runtime_dir(None)

    # Leaving

    def stop(self) -> None:
        """Begin to stop. Ranks serve until the head has moved them away, or has finished its own shutdown.

        A second call stops immediately, unless it comes so soon that a parent may have forwarded the same signal.
        """
        now = time.monotonic()
        if self._stop_requested_at is None:
            self._stop_requested_at = now
            self._leave_deadline = now + JOB_STOP_WINDOW_S + self._config.drain_timeout_s
            self._extend_stop_timeout()
            if self._daemon_id and (self._joined or self._node.ranks.pids):
                self._tasks.spawn(self._stop_after_drain(now + JOB_STOP_WINDOW_S))
            else:
                self._stop(0, "stop requested")
        elif now - self._stop_requested_at > JOB_STOP_WINDOW_S:
            self._stop(0, "stop requested again")

    def _announce_leave(self) -> None:
        if self._joined and self._leaving and (remaining_s := self._leave_deadline - time.monotonic()) > 0:
            self.report(m.AgentLeaving(remaining_s))

    async def _stop_after_drain(self, earliest: float) -> None:
        # If the daemon is being stopped too, its requests finish sooner on all ranks.
        await asyncio.sleep(earliest - time.monotonic())
        self._leaving = True
        self._announce_leave()
        while True:
            leaving = self._node.ranks.pids and self._head.silent_s < ABANDON_LEAVE_AFTER_S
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

    # The connection to the head

    async def _connection_loop(self) -> None:
        while not self._exit_code.done():
            path = self._runtime.control_socket  # through the proxy, like the ranks
            reader, self._supervisor = await asyncio.open_unix_connection(path, limit=MAX_LINE_BYTES)
            try:
                self.report(self._make_hello())
                self._reported_watchdog = m.NodeWatchdogStatus()  # a new supervisor knows of no watchdog error
                async for message in TO_AGENT.messages(reader):
                    self._head.on_message()
                    await self._on_message(message)
            except (OSError, InvalidMessage) as error:
                log.info("connection_ended", reason=str(error))
            finally:
                self._supervisor.close()
                self._supervisor = None
                self._has_join_config = self._joined = self._allows_resets = False
                self._head.on_disconnect()
            if self._head.silent_s > REFUSE_CLIENTS_AFTER_S:
                self._client_policy = None
            await asyncio.sleep(SLOW_RETRY_INTERVAL_S if self._head.silent_s > HEAD_LOST_AFTER_S else RETRY_INTERVAL_S)

    def _log_unreachable(self, error: HeadError | None) -> None:
        """Log each reason once per outage, which None ends. A Service without endpoints alternates between two."""
        if error is None:
            self._logged_errors.clear()
        elif error not in self._logged_errors:
            self._logged_errors.add(error)
            log.warning(error.event, reason=error.reason)
        self._logged_error = None if error is None else error.reason

    def _check_head(self) -> None:
        """Free the GPUs if no head has responded for too long."""
        silent_s = self._head.silent_s
        if silent_s > SILENT_AFTER_S and self._proxy.last_error is not None:
            self._log_unreachable(self._proxy.last_error)
        if silent_s > HEAD_LOST_AFTER_S:
            self._drain_deadline = 0.0
        if self._config.once and silent_s > EXIT_AFTER_S:  # no other head will adopt the ranks
            self._stop(0, f"the head node has not responded for {EXIT_AFTER_S:g} s")
        timeout_s = max(HEAD_LOST_AFTER_S if self._config.once else self._head_timeout_s, SILENT_AFTER_S)
        if silent_s > timeout_s and self._node.ranks.pids:
            log.warning("ranks_stopped", reason=f"the head node has not responded for {timeout_s:g} s")
            self._kill_ranks()

    def _kill_ranks(self) -> None:
        self._state = None
        self._node.kill_ranks()

    def unready_reason(self) -> str | None:
        """For the readiness probe. The last report holds through a failover, which should not disturb a rollout."""
        if self._stop_requested_at is not None:
            return "the agent is stopping"
        if self._head.silent_s > HEAD_LOST_AFTER_S:
            return "the head node does not respond"
        return self._unready_reason

    def _make_hello(self) -> m.AgentHello:
        ranks = tuple(m.RunningRank(*identity, pids) for identity, pids in self._node.ranks.pids.items())
        store = self._proxy.store_port, self._proxy.store_host
        kept = None if self._config.once else self._state
        state = "" if kept is None else encode(replace(kept, now=time.monotonic())).decode()
        name, version, gpus = self._config.name, self._config.version, self._node.gpus or ()
        pids = {pid for rank in ranks for pid in rank.pids}
        is_cut_off = not pids.isdisjoint(self._proxy.cut_off)
        return m.AgentHello(
            name, version, gpus, ranks, self._daemon_id, *store, node_protocol(), state, self._config.once, is_cut_off,
            rank_limit=self._config.ranks,
        )  # fmt: skip

    async def _on_message(self, message: m.ToAgent) -> None:
        match message:
            case m.JoinConfig():
                self._has_join_config, self._verdicts_resent = True, False
                self._log_unreachable(None)
                self._network.head_host = self._proxy.head_ip
                if message.has_returned:
                    self._proxy.reconnect_ranks()
                own_timeout_s = self._config.head_timeout_s
                self._head_timeout_s = message.head_timeout_s if own_timeout_s is None else own_timeout_s
                self._tasks.spawn(self._join(message))  # in the background, so that fences do not wait for the model
            case m.JoinRejected(reason, final):
                if final:  # if the head was upgraded, a restart with the installed code may help
                    return self._stop(1 if self._has_ever_joined else ConfigError.exit_code, reason)
                self._log_unreachable(HeadError(reason))
                raise ConnectionRefusedError(reason)
            case m.JoinAccepted():
                self._joined = self._has_ever_joined = True
                self._announce_leave()  # a new supervisor does not know of it
            case m.HeadHeartbeat(unready_reason, moves_pending, client_policy, allows_resets):
                self._allows_resets = allows_resets
                self._unready_reason, self._moves_pending = unready_reason, moves_pending
                self._client_policy = client_policy or self._client_policy
            case ReplicatedState():
                self._state = message.received(time.monotonic())
            case m.LeaveRejected(reason):
                log.warning("leave_rejected", reason=reason)
                self._leave_deadline = 0.0
            case m.ShutdownStarted(remaining_s):
                self._drain_deadline = time.monotonic() + remaining_s
                self._extend_stop_timeout()
            case m.Shutdown(keep_ranks):
                self._drain_deadline = 0.0
                if keep_ranks and not self._config.once:
                    return
                self._kill_ranks()
                if self._config.once or self._stop_requested_at is not None:
                    self._stop(0, "the daemon has shut down")
            case _:
                self._node.handle(message)
                # After a failover, the supervisor drops verdicts until its first fence.
                if isinstance(message, FenceEpoch) and not self._verdicts_resent:
                    self._verdicts_resent = True
                    self._node.watchdog_handler.request_resend()

    # Joining

    async def _join(self, invitation: m.JoinConfig) -> None:
        """Configure the head's model, once per daemon, and report the result."""
        supervisor = self._supervisor
        if self._network.refresh() and not self._node.ranks.pids:  # no rank could start here
            while self._supervisor is supervisor and self._network.refresh():
                await asyncio.sleep(RETRY_INTERVAL_S)
            if self._supervisor is not supervisor:
                return None
        self._node.report_network()
        async with self._join_lock:
            await self._switch_daemon(invitation)
            if not self._node.ranks.pids:
                self._proxy.drop_waiting()
            self._proxy.admit_ranks(self._daemon_id)
            try:
                self._ready = self._ready or await self._configure(invitation.configure)
            except ElasticError as error:
                self.report(m.AgentFailed(str(error)))
                return self._stop(error.exit_code, str(error))
            self._node.copies.report_all()
            self.report(self._ready)
            self._node.report_network()  # now the head knows the outdated ranks again
            if (gpus := self._node.watchdog_handler.last_list) is not None:
                self.report(gpus)

    async def _switch_daemon(self, invitation: m.JoinConfig) -> None:
        """Keep the ranks and the model of the previous daemon only if the new one adopts them."""
        if invitation.adopt and self._daemon_id != invitation.daemon_id:
            self._daemon_id = invitation.daemon_id
            if not self._node.ranks.pids:  # the new head may count from the start
                await self._node.reset_counters()
            log.info("joined", daemon_id=self._daemon_id, adopted_ranks=len(self._node.ranks.pids))
        if self._daemon_id != invitation.daemon_id or self._configure_request != invitation.configure:
            if self._configure_request is not None:
                self._drain_deadline, self._state, self._ready = 0.0, None, None
                previous, self._zygote = self._zygote, ZygoteProcess((), self._runtime.scratch)
                await self._node.replace_zygote(self._zygote.handle)
                previous.kill()
                self._kv_pool_dir.close()
            self._daemon_id, self._configure_request = invitation.daemon_id, invitation.configure
            log.info("joined", daemon_id=self._daemon_id)

    async def _configure(self, request: Configure) -> m.AgentReady:
        """Raises ElasticError."""
        node = self._node
        model = await node.configure(request)
        if node.gpus is None:
            await node.simulate_gpus((self._config.ranks or 1) * model.tp_size, request.ranks_per_gpu)
            node.start()
        gpus = node.gpus or ()
        self._kv_pool_dir.wanted = request.kv_pool
        ranks = count_node_ranks(len(gpus), request.ranks_per_gpu, model.tp_size, self._config.ranks)
        await node.size_kv_pool(min(request.max_ranks, ranks))
        return m.AgentReady(model, gpus)

    # Periodic checks

    def _reconnect(self) -> None:
        """Make the head take this node's ranks out of the group and back in, unless none of them has lost a message."""
        pids = {pid for pids in self._node.ranks.pids.values() for pid in pids}
        self._proxy.cut_off = {pid: at for pid, at in self._proxy.cut_off.items() if pid in pids}
        if self._joined and (self._proxy.cut_off or self._proxy.unacked_s):
            hint = "if this repeats, check the firewalls and the MTU on the path to the head node"
            log.warning("rank_cut_off", ranks=sorted(rank for rank, _ in self._node.ranks.pids), hint=hint)
            self._joined = False
            self._proxy.break_connections()

    def _check_addresses(self) -> None:
        if self._joined and self._proxy.has_stranded_ranks(self._network.up_addresses):
            self._network.refresh()  # the connection may be newer than the list
            if self._proxy.has_stranded_ranks(self._network.up_addresses):
                log.warning("ranks_reconnecting", reason="an address of their connections to the head node is gone")
                self._joined = False
                self._proxy.break_connections()

    async def _heartbeat_loop(self) -> None:
        while not self._exit_code.done():
            self.report(m.AgentHeartbeat(pages := export_pages(self._runtime.stable_path, self._node.ranks.pids)))
            # Check immediately if a page is missing, because the head node's watchdog detects no hang without it.
            self._check_runtime_dir(None if len(pages) < len(self._node.ranks.pids) else time.monotonic())
            output.ensure_relay_running()
            if self._ready is not None:  # before that, other code waits for children of its own
                reap_orphans({self._zygote.pid, self._node.watchdog.pid or 0, *self._clients.pids})
            self._report_watchdog()
            self._poll_client_ports()
            self._check_head()
            self._check_addresses()
            self._notifier.tick(self._status_line, serving=self._joined)
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    def _poll_client_ports(self) -> None:
        """A stopping agent keeps them while the daemon drains, so that clients can poll and scrape through it."""
        is_needed = self._stop_requested_at is None or time.monotonic() < self._drain_deadline
        is_link_up = self._proxy.unacked_s <= REFUSE_CLIENTS_AFTER_S
        self._clients.poll(self._client_policy if is_needed and is_link_up else None)

    def _check_runtime_dir(self, now: float | None) -> None:
        """Restore a deleted runtime directory. With `now` None, check even if the last check was recent."""
        runtime, before = self._runtime, self._runtime.error
        runtime.extra_pinned = [str(page_path(Path(), incarnation)) for _, incarnation in self._node.rank_gpus]
        if runtime.check(now) or runtime.error != before:
            self._events.record("runtime_dir_lost", {"runtime_dir": str(runtime.path), "trouble": runtime.error})
        self._kv_pool_dir.ensure()

    def _report_watchdog(self) -> None:
        watchdog = self._node.watchdog
        status = m.NodeWatchdogStatus(watchdog.error, watchdog.state is WatchdogState.CRASH_LOOP)
        if status != self._reported_watchdog:
            self._reported_watchdog = status
            self.report(status)

    def _status_line(self) -> str:
        if self._joined and self._head.silent_s < SILENT_AFTER_S:
            return f"joined the head node; local ranks: {len(self._node.ranks.pids)}"
        if self._has_join_config and not self._joined:
            return f"joining the head node: {self._network.error or 'comparing the model'}"
        kept = f", keeping {count} ranks" if (count := len(self._node.ranks.pids)) else ""
        return f"waiting for the head node{kept}" + (f" ({self._logged_error})" if self._logged_error else "")


def export_pages(runtime_dir: Path, ranks: Mapping[Identity, tuple[int, ...]]) -> dict[int, str]:
    """Return the heartbeat pages of the ranks with these pids in base64, by incarnation."""
    pages = {}
    for (_, incarnation), (_, *tp_worker_pids) in ranks.items():
        with contextlib.suppress(OSError):  # the rank has no page yet
            pages[incarnation] = base64.b64encode(export_page(runtime_dir, incarnation, tp_worker_pids)).decode()
    return pages


def _migrate_watchdog_state(runtime_dir: Path) -> None:
    """Move the watchdog's state out of the runtime directory, where earlier releases kept it."""
    old, new = runtime_dir / "state" / STATE_FILE_NAME, default_state_dir(runtime_dir) / STATE_FILE_NAME
    with contextlib.suppress(OSError):  # the watchdog reports an unusable state directory itself
        if old.exists() and not new.exists():
            new.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.move(old, new)
