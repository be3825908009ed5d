"""The agent: what a further host has of the daemon. It starts ranks, and carries what they say to the first host.

It owns here what keeper and supervisor own there: runtime directory, fence word, zygote, lifelines. It decides nothing.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, assert_never

import structlog

from elastic_daemon.checkpoint.resident import ResidentCheckpoint
from elastic_daemon.checkpoint.watch import watch_checkpoint
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError, StartError
from elastic_daemon.multinode.client_proxy import ClientPorts
from elastic_daemon.multinode.rank_proxy import RankProxy
from elastic_daemon.process.children import ChildProcesses
from elastic_daemon.process.launcher import ZygoteClient, ZygoteProcess, become_subreaper, reap_orphans
from elastic_daemon.process.rank_files import remove_heartbeat_pages, try_unlink
from elastic_daemon.process.runtime_dir import RuntimeDir
from elastic_daemon.settings.schema import Device, WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.watchdog_link.agent_handler import AgentWatchdogHandler
from elastic_daemon.watchdog_link.gpus import (
    VISIBLE_DEVICES_ENV,
    GpuAllowList,
    GpuDiscoveryError,
    create_simulated_gpus,
    query_gpus,
)
from elastic_daemon.watchdog_link.handler import RankBindings
from elastic_daemon.watchdog_link.process import WatchdogProcess, WatchdogState
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, InvalidMessage, encode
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

SLOW_RETRY_INTERVAL_S: Final = 1.0
"""Between two attempts to reach a first host that has been absent for long."""

KILL_TIMEOUT_S: Final = 5.0

STOP_TIMEOUT_S: Final = 15.0
"""From a signal to the end of the last process, at the most, beside the time that requests have to finish."""

JOB_STOP_WINDOW_S: Final = 2.0
"""Signals so close to each other are one stop of the whole job, whichever host gets its own first."""

KILL_RANKS_AFTER_S: Final = 20.0
"""Ranks are ended when the first host has not answered for this long: a supervisor that dies is replaced sooner."""

REFUSE_CLIENTS_AFTER_S: Final = 2.0
"""Clients are sent elsewhere when the first host has not answered for this long."""

EXIT_AFTER_S: Final = 60.0
"""An agent that serves one daemon only ends when its first host has not answered for this long."""


@dataclass(frozen=True)
class AgentConfig:
    """`name`: of this host. `ranks`: for how many it has room; None: one, or as many as there are GPUs. `interface`:
    over which they reach those elsewhere. `once`: for one daemon, and not for the next."""

    name: str
    version: str
    device: Device
    ranks: int | None
    interface: str
    once: bool = False
    watchdog_flags: tuple[str, ...] = ()


class Agent:
    def __init__(
        self,
        config: AgentConfig,
        runtime: RuntimeDir,
        make_proxy: Callable[[Callable[[int], None]], RankProxy],
        notifier: SystemdNotifier,
        clients: ClientPorts,
    ) -> None:
        """`notifier`: speaks to the service manager. Raises StartError when the runtime directory cannot be used."""
        self._config = config
        self._notifier = notifier
        self._runtime = runtime
        self._fence = runtime.initialize()
        self._proxy = make_proxy(self._on_link_broken)
        self._clients = clients
        self._tasks = BackgroundTasks(lambda error: self._stop(1, error))
        self._events = EventLog()
        on_gpus = config.device is Device.CUDA
        # Quarantine of real GPUs has to outlive a reboot, as it does in the watchdog's own state directory.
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
        self._supervisor: asyncio.StreamWriter | None = None
        self._last_contact_at = time.monotonic()
        self._logged_error: str | None = None
        self._reported_watchdog = m.NodeWatchdogStatus()
        self._has_join_config = self._joined = self._link_down = False
        self._verdicts_resent = False  # verdicts, for this supervisor
        self._stop_requested_at: float | None = None  # to stop
        self._drain_deadline = 0.0  # by a daemon that stops

    async def run(self) -> int:
        """Until `stop`. Returns the exit status."""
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
            remove_heartbeat_pages(self._runtime.stable_path)
            await self._proxy.close()
            await self._tasks.drain(0.0)

    def _start_watchdog(self, gpus: tuple[str, ...]) -> None:
        self._gpus = gpus
        self._tasks.spawn(self._watchdog.run())

    async def _find_gpus(self) -> tuple[str, ...]:
        """Raises StartError, ConfigError."""
        ranks = self._config.ranks
        try:
            found = self._watchdog_handler.initialize(await query_gpus())
        except GpuDiscoveryError as error:
            raise StartError(f"the GPUs of this host: {error}") from error
        if not found:
            raise StartError(f"none of this host's GPUs can be used: see `nvidia-smi -L`, and ${VISIBLE_DEVICES_ENV}")
        if ranks is not None and ranks < len(found):
            raise ConfigError(
                f"--ranks {ranks}: this host has {len(found)} GPUs: name those to be used in ${VISIBLE_DEVICES_ENV}"
            )
        if ranks is not None and ranks > len(found):  # one that has failed must not keep the others out
            log.warning(
                "gpus_missing", reason=f"--ranks {ranks}: this host joins with the {len(found)} GPUs that it has"
            )
        return found

    def stop(self) -> None:
        """Ranks serve on for a moment, and to the end of a daemon that stops too. Asked again later, it waits no
        longer."""
        now = time.monotonic()
        if self._stop_requested_at is None:
            self._stop_requested_at = now
            self._extend_stop_timeout()
            self._clients.stop_listening()
            if self._daemon_id and (self._joined or self._ranks.rank_pids):
                self._tasks.spawn(self._stop_after_drain(now + JOB_STOP_WINDOW_S))
            else:
                self._stop(0, "asked to")
        elif (
            now - self._stop_requested_at > JOB_STOP_WINDOW_S
        ):  # else a parent may have handed on what all processes got
            self._stop(0, "asked to again")

    async def _stop_after_drain(self, until: float) -> None:
        while time.monotonic() < max(until, self._drain_deadline):
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
        self._stop(0, "asked to")

    def _extend_stop_timeout(self) -> None:
        if self._stop_requested_at is not None:
            needed_s = max(0.0, self._drain_deadline - time.monotonic())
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
        self._ranks.on_rank_reaped = lambda who, status: self._send(m.RankReaped(*who, status))
        process = self._zygote_process
        await self._zygote.connect(lambda: self._on_zygote_exit(process))

    def _on_zygote_exit(self, process: ZygoteProcess) -> None:
        if process is self._zygote_process:
            self._stop(1, "the zygote has ended, and its children with it")

    async def _reset(self) -> None:
        """For another daemon, which counts epochs and incarnations from the start: nothing of the last one is left."""
        self._ranks.kill_all()
        await self._ranks.wait_all(KILL_TIMEOUT_S)
        before, self._zygote_process = (
            self._zygote_process,
            ZygoteProcess((), self._config.interface, self._runtime.scratch),
        )
        self._ready = self._configure_request = None
        self._zygote.stop()
        before.kill()
        for lifeline in self._runtime.scratch.glob("lifeline-*"):
            try_unlink(lifeline)
        self._fence.reset()
        await self._connect_zygote()

    # The first host.

    async def _connection_loop(self) -> None:
        while not self._exit_code.done():
            path = self._runtime.control_socket  # as its ranks do
            reader, self._supervisor = await asyncio.open_unix_connection(path, limit=MAX_LINE_BYTES)
            answered = False
            try:
                self._send(self._make_hello())
                self._reported_watchdog = m.NodeWatchdogStatus()  # this one has heard of no trouble
                async for message in TO_AGENT.messages(reader):
                    answered = True
                    await self._on_message(message)
            except (OSError, InvalidMessage) as error:
                log.info("connection_ended", reason=str(error))
            finally:
                self._supervisor.close()
                self._supervisor = None
                self._has_join_config = self._joined = False
                self._clients.cancel_open()
            if answered:
                self._last_contact_at = time.monotonic()
            self._log_unreachable(self._proxy.last_error)
            silent_s = time.monotonic() - self._last_contact_at
            absent = silent_s > KILL_RANKS_AFTER_S
            if silent_s > REFUSE_CLIENTS_AFTER_S:
                self._clients.stop_listening()
            if self._config.once and silent_s > EXIT_AFTER_S:
                self._stop(0, f"nothing was heard of the first host for {EXIT_AFTER_S:g} s")
            if absent:
                self._kill_orphaned_ranks()
            await asyncio.sleep(SLOW_RETRY_INTERVAL_S if absent else RETRY_INTERVAL_S)

    def _log_unreachable(self, error: str | None) -> None:
        if error != self._logged_error and error is not None:
            log.warning("first_host_out_of_reach", reason=error)
        self._logged_error = error

    def _kill_orphaned_ranks(self) -> None:
        """Nobody fences ranks that have no first host: they were given up there."""
        self._drain_deadline = 0.0
        if self._ranks.rank_pids:
            log.warning("ranks_ended", reason=f"nothing was heard of the first host for {KILL_RANKS_AFTER_S:g} s")
            self._ranks.kill_all()

    def _make_hello(self) -> m.AgentHello:
        ranks = tuple(m.RemoteRank(*who, pids) for who, pids in self._ranks.rank_pids.items())
        place = self._config
        store = self._proxy.store_port, self._proxy.store_host
        return m.AgentHello(place.name, place.version, self._gpus, ranks, self._daemon_id, *store)

    def _send(self, message: m.FromAgent) -> None:
        if self._supervisor is not None and not self._supervisor.is_closing():
            self._supervisor.write(encode(message))

    async def _on_message(self, message: m.ToAgent) -> None:
        match message:
            case m.JoinConfig():
                self._has_join_config, self._verdicts_resent = True, False
                self._log_unreachable(None)
                self._tasks.spawn(self._join(message))  # beside the rest: fences do not wait for a model
            case m.JoinRejected(reason, final):
                if final:
                    return self._stop(ConfigError.exit_code, reason)
                self._log_unreachable(reason)
                raise ConnectionRefusedError(reason)
            case m.JoinAccepted():
                self._joined = True
                self._tasks.spawn(self._open_client_ports())
            case m.StartRemoteRank(order, gpus):
                self._rank_gpus[order.rank, order.incarnation] = gpus
                self._tasks.spawn(self._fork_rank(order))
            case m.KillRemoteRank(rank, incarnation, doubtful):
                self._ranks.kill_rank((rank, incarnation), doubtful)
            case m.WatchLifeline(rank, incarnation, lifeline):
                self._ranks.watch_lifeline((rank, incarnation), lifeline)
            case m.FenceEpoch(epoch):
                self._fence.fence(epoch)
                self._send(m.EpochFenced(epoch))
                if not self._verdicts_resent:  # a supervisor that takes over drops verdicts until its first fence
                    self._verdicts_resent = True
                    self._watchdog_handler.request_resend()
            case m.ReleaseGpu(gpu):
                self._watchdog_handler.release_gpu(gpu)
            case m.PrefetchCheckpoint():
                if self._ready and self._configure_request and (directory := self._ready.model_info.directory):
                    self._tasks.spawn(self._checkpoint.prefetch(Path(directory), self._configure_request.arguments))
            case m.ShutdownStarted(left_s):
                self._drain_deadline = time.monotonic() + left_s
                self._extend_stop_timeout()
            case m.Shutdown():
                self._drain_deadline = 0.0
                self._ranks.kill_all()
                if self._config.once or self._stop_requested_at is not None:
                    self._stop(0, "the daemon has ended")
            case _:
                assert_never(message)

    async def _open_client_ports(self) -> None:
        if self._stop_requested_at is None:
            await self._clients.open()

    async def _join(self, join_config: m.JoinConfig) -> None:
        async with self._join_lock:
            await self._configure(join_config)

    async def _configure(self, join_config: m.JoinConfig) -> None:
        """Have the zygote judge what the first host's has judged, once for each life of a daemon."""
        if self._daemon_id != join_config.daemon_id or self._configure_request != join_config.configure:
            if self._configure_request is not None:
                self._drain_deadline = 0.0
                await self._reset()
            self._daemon_id, self._configure_request = join_config.daemon_id, join_config.configure
            log.info("joined", life=join_config.daemon_id)
        if self._ready is None:
            try:
                judged = await self._zygote.call(join_config.configure, ModelInfo)
                files = await self._zygote.call(GetModelDigest(), ModelDigest)
                if not (await self._zygote.call(CheckAccess(str(self._runtime.stable_path)), AccessResult)).accessible:
                    self._runtime.use_plain_path()
                if not self._gpus:
                    processes = (self._config.ranks or 1) * judged.tp_size
                    self._start_watchdog(
                        await asyncio.to_thread(create_simulated_gpus, self._runtime.path, processes, 1, 0)
                    )
            except ElasticError as error:
                self._send(m.AgentFailed(str(error)))
                return self._stop(error.exit_code, str(error))
            self._ready = m.AgentReady(judged, files.digest, self._gpus)
        self._send(self._ready)
        if self._watchdog_handler.gpus is not None:
            self._send(self._watchdog_handler.gpus)

    # Ranks.

    async def _fork_rank(self, request: ForkRank) -> None:
        self._check_runtime_dir(None)
        runtime = self._runtime
        ours = replace(
            request,
            control_socket=runtime.control_socket,
            fence_word=str(runtime.fence_word),
            scratch_dir=str(runtime.scratch),
            heartbeat_dir=str(runtime.stable_path),
            host_copies_dir=None,
            input_address=runtime.zmq_addresses["input_address"],
            output_address=runtime.zmq_addresses["output_address"],
        )
        who = request.rank, request.incarnation
        try:
            await self._ranks.fork_rank(ours)
        except ControlClosed:
            return
        except ElasticError as error:
            return self._send(m.RankForkFailed(*who, str(error)))
        self._send(m.RankForked(m.RemoteRank(*who, self._ranks.rank_pids.get(who, ()))))

    def _rank_bindings(self) -> RankBindings:
        return {who: (self._rank_gpus.get(who, ()), pids) for who, pids in self._ranks.rank_pids.items()}

    def _on_rank_exit(self, identity: Identity, exit_reason: str | None) -> None:
        self._rank_gpus.pop(identity, None)
        self._send(m.RemoteRankExited(*identity, exit_reason))
        try_unlink(page_path(Path(self._runtime.stable_path), identity[1]))

    def _on_link_broken(self, pid: int) -> None:
        """What it was sent, or has said, may be lost: an answer that never comes is worse than a rank that starts."""
        for who, pids in self._ranks.rank_pids.items():
            if pid in pids:
                hint = "if this host stays joined meanwhile, check firewalls and the MTU on the way to the first one"
                log.warning("rank_cut_off", rank=who[0], incarnation=who[1], hint=hint)
                self._ranks.kill_rank(who, dump_stacks=False)

    async def _heartbeat_loop(self) -> None:
        while not self._exit_code.done():
            self._send(m.AgentHeartbeat(pages := self._read_heartbeat_pages()))
            # At once where a page is missing: until it is back, the first host's watchdog finds no hang.
            self._check_runtime_dir(None if len(pages) < len(self._ranks.rank_pids) else time.monotonic())
            output.ensure_relay_running()
            if self._ready is not None:  # until then there are children that others wait for
                reap_orphans({self._zygote_process.pid, self._watchdog.pid or 0})
            self._report_watchdog()
            self._check_link()
            self._notifier.tick(self._status_line, serving=self._joined)
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    def _check_link(self) -> None:
        before, self._link_down = self._link_down, self._proxy.unacked_s > REFUSE_CLIENTS_AFTER_S
        if self._link_down:
            self._clients.stop_listening()
        elif before and self._joined:
            self._tasks.spawn(self._open_client_ports())

    def _check_runtime_dir(self, now: float | None) -> None:
        """`now`: as for `RuntimeDir.look`."""
        runtime, before = self._runtime, self._runtime.error
        runtime.extra_pinned = [str(page_path(Path(), incarnation)) for _, incarnation in self._rank_gpus]
        if runtime.check(now) or runtime.error != before:
            self._events.record("runtime_dir_lost", {"runtime_dir": str(runtime.path), "trouble": runtime.error})

    def _report_watchdog(self) -> None:
        watch = m.NodeWatchdogStatus(self._watchdog.error, self._watchdog.state is WatchdogState.CRASH_LOOP)
        if watch != self._reported_watchdog:
            self._reported_watchdog = watch
            self._send(watch)

    def _status_line(self) -> str:
        """For whoever asks the service manager."""
        if self._joined:
            return f"joined the first host; ranks here: {len(self._ranks.rank_pids)}"
        if self._has_join_config:
            return "joining the first host: comparing the model with its own"
        return "waiting for the first host" + (f" ({self._logged_error})" if self._logged_error else "")

    def _read_heartbeat_pages(self) -> dict[int, str]:
        pages = {}
        for (_, incarnation), (_, *followers) in self._ranks.rank_pids.items():
            with contextlib.suppress(OSError):  # it has none yet
                pages[incarnation] = base64.b64encode(
                    export_page(self._runtime.stable_path, incarnation, followers)
                ).decode()
        return pages


def _migrate_watchdog_state(runtime_dir: Path) -> None:
    """Earlier agents kept quarantine in the runtime directory."""
    old, new = (place / STATE_FILE_NAME for place in (runtime_dir / "state", default_state_dir(runtime_dir)))
    with contextlib.suppress(OSError):  # the watchdog says what is wrong with its directory
        if old.exists() and not new.exists():
            new.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.move(old, new)
