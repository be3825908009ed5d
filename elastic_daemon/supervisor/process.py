"""The supervisor: the impure shell around the controller.

It owns the rendezvous store, its HTTP servers (`http_servers.py`), and the watchdog; the keeper (`master/process.py`)
has the listening socket, the runtime directory and the zygote. It turns what happens into events for the controller and
carries out the actions that come back, in order.

What a process of the daemon is told when it is forked.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, get_args

import structlog

from elastic_daemon import __version__
from elastic_daemon.api.listeners import local_url
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.routes.group_status import RecoveryHistory
from elastic_daemon.api.routes.operations import OperationTracker
from elastic_daemon.api.ssl_refresh import watch_files
from elastic_daemon.checkpoint.resident import keep_resident
from elastic_daemon.checkpoint.watch import watch_checkpoint
from elastic_daemon.concurrency import BackgroundTasks, CoroutineFactory, run_in_daemon_thread, run_with_restart
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.deadlines import StallDetector
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.health import HealthView, PlacementView
from elastic_daemon.controller.policy import ABORT_TIMEOUT_S, MAX_BUSY_EXTENSION_S
from elastic_daemon.controller.respread import plan_respread
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError, StartError
from elastic_daemon.master.process import EXIT_INTERNAL_ERROR, FORWARDED_SIGNALS, SupervisorResources
from elastic_daemon.multinode.hub import write_store_address
from elastic_daemon.process.children import ChildProcesses
from elastic_daemon.process.hang_detector import HANG_TIMEOUT_S
from elastic_daemon.process.launcher import ZygoteClient
from elastic_daemon.process.runtime_dir import RuntimePaths
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.supervisor.copy_eviction import HostCopyEvictor
from elastic_daemon.supervisor.failover import (
    RECONNECT_TIMEOUT_S,
    PendingEvents,
    SupervisorSnapshot,
    load_snapshot,
    save_snapshot,
)
from elastic_daemon.supervisor.fingerprint import protocol_fingerprint
from elastic_daemon.supervisor.frontend_link import FrontendLink, make_frontend_settings
from elastic_daemon.supervisor.http_servers import HttpServers
from elastic_daemon.supervisor.master_link import MasterLink
from elastic_daemon.supervisor.nodes import JoinRequirements, WorkerNodes, get_daemon_id
from elastic_daemon.supervisor.rank_link import RankLinks, make_exit_event
from elastic_daemon.supervisor.reload import Reloader, TerminalMonitor
from elastic_daemon.supervisor.rendezvous_store import RendezvousStore
from elastic_daemon.supervisor.start_policy import (
    StartupConfig,
    configure_model,
    make_configure_request,
    make_startup_config,
    update_policy,
)
from elastic_daemon.supervisor.state_writer import StateWriter
from elastic_daemon.supervisor.systemd import SERVING_STATUSES, SystemdReporter
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.telemetry.metrics import Metrics, monitor_loop_lag
from elastic_daemon.watchdog_link.gpus import VISIBLE_DEVICES_ENV
from elastic_daemon.watchdog_link.link import WatchdogLink
from elastic_daemon.wire.control_server import ControlServer
from elastic_daemon.wire.master_messages import RuntimeDirStatus, UpgradeRejected
from elastic_daemon.wire.rank_messages import RankAction, Rendezvous
from elastic_daemon.wire.zygote_messages import (
    AccessResult,
    CheckAccess,
    ChildInfo,
    ForkFrontend,
    ForkRank,
    GetModelDigest,
    ModelDigest,
    ModelInfo,
)
from watchdog.heartbeat.process_state import is_compiling
from watchdog.system.linux import has_controlling_terminal
from watchdog.system.sd_notify import SystemdNotifier
from watchdog.system.threads import install_caller_runs_executor


def make_fork_rank(action: p.StartRank, settings: Settings, runtime: RuntimePaths) -> ForkRank:
    return ForkRank(
        rank=action.rank,
        incarnation=action.incarnation,
        members=action.members,
        slots=action.slots,
        tp_size=len(action.gpus),
        gpus=action.gpus if settings.device is Device.CUDA else (),
        log_level=settings.log_level,
        control_socket=runtime.control_socket,
        fence_word=str(runtime.fence_word),
        scratch_dir=str(runtime.scratch),
        heartbeat_dir=str(runtime.stable_path),
        host_copies_dir=str(runtime.experts_dir) if settings.host_copies_enabled else None,
        **runtime.zmq_addresses,
    )


def make_fork_frontend(settings: Settings, runtime: RuntimePaths, listeners: Sequence[socket.socket]) -> ForkFrontend:
    return ForkFrontend(
        control_socket=runtime.control_socket,
        http_socket=runtime.http_socket,
        listen_fds=tuple(listener.fileno() for listener in listeners),
        settings=make_frontend_settings(settings),
        tls=settings.tls,
        **runtime.zmq_addresses,
    )


log = structlog.get_logger(__name__)

LOOP_INTERVAL_S = 0.5

CLEANUP_TIMEOUT_S = 3.0

WATCHDOG_START_DELAY_S = 1.0
"""After a takeover: the start of a watchdog would compete with ranks that regroup."""


class Supervisor:
    def __init__(self, settings: Settings, sources: SettingsSources | None = None) -> None:
        """`sources`: what the settings came from, to be read anew on SIGHUP."""
        self.settings = settings
        self.events = EventLog()
        self.metrics = Metrics()
        self.recoveries = RecoveryHistory()
        self.model = settings.model or "tiny-moe"
        self.min_ranks = 1
        self.max_ranks = settings.effective_max_ranks
        self.automation = True
        self.operations = OperationTracker(self.dispatch_event)
        self._state_writer = StateWriter(settings, self._save_snapshot)
        self._controller_snapshot: p.ControllerSnapshot | None = None
        self._started_at = time.monotonic()
        self._has_served = False
        self.service = SystemdReporter(settings)
        self._controller: Controller | None = None
        self._frontend = FrontendLink(self.events, self.metrics, self.dispatch_event)
        self._nodes = WorkerNodes(self.events, self.dispatch_event, settings.runtime_dir)
        self._nodes.on_rank_exit = self._on_rank_exit
        self._nodes.on_rank_reaped = self._frontend.report_exit_cause
        self._nodes.on_rank_lost = self._remove_rank
        self._nodes.max_ranks_per_node = settings.local_ranks if settings.survive_hosts else None
        self._ranks = RankLinks(self._frontend, self._nodes, self.metrics, self.dispatch_event, settings.log_level)
        self._pending_events = PendingEvents()
        self._earlier_recoveries: dict[str, Any] = {}
        self._predecessor: SupervisorSnapshot | None = None
        self._startup_phase = "importing the engine"
        self._inherited_children: tuple[ChildInfo, ...] = ()
        """Those of the supervisor before this one."""
        self._exit: asyncio.Future[p.Exit]
        self._tasks = BackgroundTasks(self._abort)
        self._wake = asyncio.Event()
        self.reloader = Reloader(sources, settings, self._apply_settings, self.events)
        self.reloader.reload_context = partial(self.service.reloading, self._frontend.call_when_applied)

    async def run(self, resources: SupervisorResources, predecessor: SupervisorSnapshot | None = None) -> int:
        """Serve until stopped. `will`: of the supervisor before this one, whose ranks and front end live.

        Returns the exit code; raises ElasticError when the start fails at once.
        """
        loop = asyncio.get_running_loop()
        install_caller_runs_executor()
        # Until there is something to reload. An order that comes in a takeover waits for its end: it may revoke a key.
        hang_ups: list[int] = []
        before = signal.signal(
            signal.SIGHUP, signal.SIG_IGN if predecessor is None else lambda one, _: hang_ups.append(one)
        )
        self._terminal = TerminalMonitor(has_controlling_terminal, sighup_ignored=before is signal.SIG_IGN)
        self._exit = loop.create_future()
        if predecessor is not None:
            self._restore_snapshot(predecessor)
        self._snapshot_record = resources.snapshot_record
        self._runtime, self._listeners = resources.runtime, resources.listeners
        self.port = int(self._listeners[0].getsockname()[1])
        self._ranks.fence = resources.fence
        self._master = MasterLink(
            resources.master_link, self._on_runtime_dir_status, lambda: self._tasks.spawn(self._on_service_restart())
        )
        self._has_served = predecessor is not None and predecessor.controller.served
        known = resources.ready_notified and self._has_served
        self.service.notifier = SystemdNotifier(resources.supervision, self._master.notify, ready=known)
        self.service.send_heartbeat = self._master.send_heartbeat
        self.events.attach_store(resources.events)
        self.recoveries.attach_store(resources.recoveries)
        self._earlier_recoveries = self.recoveries.latest
        if predecessor is None:
            place = {"host": self.settings.host, "port": self.port, "runtime_dir": str(self._runtime.path)}
            self.events.record("starting", place)
        else:
            self.events.record("supervisor_replaced", {"lives": resources.generation, "version": __version__})
        self._zygote = ZygoteClient(resources.zygote, lambda news: self._report_progress(str(news)))
        self._processes = ChildProcesses(
            self._zygote,
            self._tasks,
            self.events,
            self._on_rank_exit,
            self._on_frontend_gone,
            lambda status: self.dispatch_event(p.FrontendExited(status)),
        )
        self._processes.on_rank_reaped = self._frontend.report_exit_cause
        self._ranks.watch_lifeline = self._watch_lifeline
        self._watchdog = WatchdogLink(self.settings, self, None if predecessor is None else predecessor.watchdog)
        if predecessor is not None:
            self._watchdog.barred = predecessor.barred
        self._nodes.on_verdict = self._watchdog.on_remote_verdict
        self._nodes.on_download = self._report_progress
        try:
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, self._request_stop)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
            await self._zygote.connect(
                lambda: self._finish(p.Exit(1, "the zygote has ended, and its children with it"))
            )
            control = ControlServer(self._ranks, self._frontend, self._nodes if self.settings.hosts_listen else None)
            await control.start(self._runtime.control_socket)
            app = make_control_app(self)
            self._http = HttpServers(app, self._watchdog.wrap_app(app), self._listeners, self.settings, self._tasks)
            if predecessor is None:
                self._http.open_internal(self._runtime.http_socket)
                self._http.open_public()
                loop.add_signal_handler(signal.SIGHUP, self._on_sighup)
            preparing = asyncio.create_task(self._prepare(predecessor))
            preparing.add_done_callback(_retrieve_exception)  # nobody waits for it when the daemon is stopped meanwhile
            either: set[asyncio.Future[Any]] = {preparing, self._exit}
            await self.service.wait_during_startup(either)
            judged = None
            if preparing.done():
                if preparing.exception() is not None:
                    await control.close()  # or asyncio writes a traceback for each child that is still connected
                store, configured = await preparing
                judged = configured.model_info
                self._ranks.set_rendezvous(store.address)
                if predecessor is None:
                    self._tasks.spawn(self._watchdog.run())
                    self._start_controller(configured)
                else:
                    await self._take_over(configured, predecessor, store.address)
                    loop.add_signal_handler(signal.SIGHUP, self._on_sighup)
                    if hang_ups:
                        loop.call_soon(self._on_sighup)
                    loop.call_later(WATCHDOG_START_DELAY_S, lambda: self._tasks.spawn(self._watchdog.run()))
            ended = await self._run_until_exit(judged)
            self._master.announce_exit()
            self._http.close()
            await control.close()
            return ended.code
        except Exception as error:
            if predecessor is not None and not isinstance(error, ElasticError):
                self._on_unexpected_error(error)
            raise
        finally:
            self._master.announce_exit()
            await self._watchdog.close()
            self._zygote.stop()
            await self._clean_up()

    def _restore_snapshot(self, predecessor: SupervisorSnapshot) -> None:
        """Before anybody can connect."""
        self._predecessor = predecessor
        hosts = {
            (rank.rank, rank.incarnation): gpu_node(next(iter(rank.gpus), "")) for rank in predecessor.controller.ranks
        }
        self._nodes.expected_ranks = {identity: host for identity, host in hosts.items() if host}
        self._frontend.apply_settings(
            make_frontend_settings(predecessor.settings)
        )  # it may have missed a reload that has revoked a key

    async def _clean_up(self) -> None:
        """See the children's ends, and let tasks finish, before the runtime directory goes."""
        self._tasks.spawn(self._state_writer.flush())  # a disk that was full may have room now
        await self._processes.wait_all(CLEANUP_TIMEOUT_S)
        await self._tasks.drain(CLEANUP_TIMEOUT_S)

    async def _prepare(self, predecessor: SupervisorSnapshot | None) -> tuple[RendezvousStore, StartupConfig]:
        """All that takes a while before there is anything to control."""
        configuring = self._configure() if predecessor is None else self._restore_config(predecessor)
        store, configured, _ = await asyncio.gather(
            run_in_daemon_thread(RendezvousStore), configuring, self._watchdog.discover_gpus()
        )
        await self._watchdog.simulate_gpus(configured.model_info.tp_size)
        if self.settings.hosts_listen is not None:
            await self._accept_nodes(store.address, configured, predecessor)
        return store, configured

    def _report_progress(self, phase: str) -> None:
        self._startup_phase = phase
        self.service.report_progress(phase)

    async def _configure(self) -> StartupConfig:
        configured = await configure_model(self._zygote, self.settings, self.events)
        if not (await self._zygote.call(CheckAccess(str(self._runtime.stable_path)), AccessResult)).accessible:
            self._runtime.use_plain_path()
            self._master.use_plain_path()
        return configured

    async def _accept_nodes(
        self, store: Rendezvous, startup: StartupConfig, predecessor: SupervisorSnapshot | None
    ) -> None:
        """Let agents take part. The first time, wait for as many as there are ranks without a place here."""
        settings = self.settings
        write_store_address(self._runtime.scratch, (store.host, store.port))
        files = await self._zygote.call(GetModelDigest(), ModelDigest)
        question = replace(make_configure_request(settings), commit=startup.model_info.commit)  # its branch may move on
        terms = JoinRequirements(get_daemon_id(), question, startup.model_info, files.digest)
        if predecessor is not None:
            return self._nodes.accept_joins(terms)
        self._nodes.add_remote_gpus(p.GpusSeen(tuple(p.GpuSeen(gpu, True) for gpu in self._watchdog.uuids or ())))
        if settings.device is Device.CUDA:
            self._nodes.ranks_per_gpu = settings.ranks_per_gpu
        self._nodes.accept_joins(terms)
        if (missing := settings.data_parallel_size - self._local_rank_capacity(startup.model_info.tp_size)) > 0:
            self._report_progress(f"waiting for further hosts: {missing} ranks have no place here")
            self.events.record("waiting_for_hosts", {"ranks": missing, "hosts_listen": settings.hosts_listen})
            await self._nodes.wait_for_capacity(missing, settings.start_timeout)

    def _local_rank_capacity(self, tp_size: int) -> int:
        """How many ranks this host has a place for. Raises StartError, ConfigError."""
        settings, uuids = self.settings, self._watchdog.uuids
        if settings.device is Device.CPU:
            return settings.local_ranks or settings.data_parallel_size
        if uuids is None:
            raise StartError("--hosts-listen: the driver does not say which GPUs this host has")
        room = len(uuids) * settings.ranks_per_gpu // tp_size
        ranks = settings.local_ranks or room
        if ranks < room:
            raise ConfigError(
                f"--local-ranks {settings.local_ranks}: this host has GPUs for {room}: name fewer in "
                f"{VISIBLE_DEVICES_ENV}, or "
                "leave the flag out"
            )
        if ranks > room:  # one that has failed must not keep the daemon from starting
            log.warning("gpus_missing", reason=f"--local-ranks {ranks}: this host goes on with GPUs for {room}")
        return room

    async def _restore_config(self, predecessor: SupervisorSnapshot) -> StartupConfig:
        """Of the supervisor before this one."""
        living = await self._zygote.list_children(self.settings.start_timeout)
        assert living.model_info is not None, "there is no will before the model is configured"
        self._inherited_children = living.children
        return make_startup_config(living.model_info, self.settings, len(predecessor.controller.wanted))

    def _start_controller(self, startup: StartupConfig) -> None:
        controller = self._make_controller(startup)
        self._execute(controller.start(time.monotonic()))
        if not self.automation:
            self.dispatch_event(p.AutomationSwitched(False))

    def _make_controller(self, startup: StartupConfig) -> Controller:
        settings, judged = self.settings, startup.model_info
        self.model, self.min_ranks = startup.model, startup.min_ranks
        self._policy = update_policy(startup.policy, settings)  # which may have been reloaded meanwhile
        self._state_writer.set_barred_on_disk(
            self._watchdog.barred if self._predecessor is None else self._predecessor.barred_on_disk
        )
        uuids = None if self._watchdog.uuids is None else (*self._watchdog.uuids, *self._nodes.gpus)
        self._gpus = GpuPool(
            uuids,
            settings.ranks_per_gpu,
            settings.gpu_probation,
            self._watchdog.barred,
            judged.tp_size,
            judged.valid_tp_sizes,
        )
        self._controller = Controller(self._policy, time.monotonic(), self._gpus)
        self._nodes.can_serve_without = self._controller.can_serve_without
        return self._controller

    async def _take_over(self, startup: StartupConfig, predecessor: SupervisorSnapshot, store: Rendezvous) -> None:
        """Ranks and front end have gone on without a supervisor."""
        legacy, unheard = predecessor.controller, self._pending_events
        living = self._processes.adopt(
            self._inherited_children, {(rank.rank, rank.incarnation) for rank in legacy.ranks}
        )
        ready = {(rank.rank, rank.incarnation) for rank in legacy.ranks if rank.ready}
        if self._nodes.expected_ranks:
            if legacy.stop_by is None:
                able = ready & (living | self._nodes.expected_ranks.keys())
                self._nodes.can_serve_without = lambda away: len(able.difference(away)) >= startup.min_ranks
            self._report_progress("waiting for further hosts to come back")
            back = asyncio.create_task(self._nodes.wait_for_reconnect(RECONNECT_TIMEOUT_S))
            await self.service.wait_during_startup({back})  # or the keeper would take this one for hung
            living |= back.result()
            self._ranks.set_rendezvous(store)
        await unheard.wait_for_reconnect(ready & living, self._processes.has_frontend)
        frontend = self._processes.has_frontend and (
            FrontendState.READY if unheard.frontend_is_ready else FrontendState.STARTING
        )
        self.automation = legacy.automatic
        controller = self._make_controller(startup)
        self._http.open_internal(self._runtime.http_socket)
        if frontend is not FrontendState.READY:
            self._http.open_public()
        copies = self._runtime.list_expert_copies()
        now = time.monotonic()
        not_found = self._runtime.error  # the keeper tells only of changes
        self._execute(controller.restore(now, legacy, living, frontend or FrontendState.DOWN, copies, not_found))
        if predecessor.barred != predecessor.barred_on_disk:
            self._persist_state(p.StoreBarred(dict(self._gpus.barred)))
        for event in unheard.drain():
            self.dispatch_event(event)

    async def _run_until_exit(self, model_info: ModelInfo | None) -> p.Exit:
        """The control loop: sends Tick when something is due, and proves with each turn that it lives.

        `judged`: the model, if the start has come as far as that.
        """
        gc.collect()
        gc.freeze()  # what is here stays: to look for garbage in it would stop the loop for a tenth of a second
        beside = [asyncio.create_task(run_with_restart(name, work)) for name, work in self._background_jobs(model_info)]
        try:
            await self._control_loop()
        except Exception as error:
            self._on_unexpected_error(error)
        finally:
            for task in beside:
                task.cancel()
        ended = self._exit.result()
        self.events.record("stopped", {"code": ended.code, "reason": ended.reason})
        return ended

    def _background_jobs(self, model_info: ModelInfo | None) -> Iterator[tuple[str, CoroutineFactory]]:
        yield "loop_lag", partial(monitor_loop_lag, self.metrics.observe_loop_lag)
        yield "state_writer", self._state_writer.retry_failed_writes
        yield "checkpoint_watch", partial(watch_checkpoint, lambda: model_info)
        if model_info is not None and model_info.directory and self.settings.caches_checkpoint:
            keeping = partial(
                keep_resident,
                Path(model_info.directory),
                self._should_prefetch_checkpoint,
                self._nodes.prefetch_checkpoints,
                vllm_flags=self.settings.vllm_flags,
            )
            yield "resident_checkpoint", keeping
        if self.settings.host_copies_for_peers:
            yield "copy_eviction", HostCopyEvictor(self._runtime, self.placement, self.dispatch_event).run
        if (tls := self.settings.tls) is not None and self.settings.enable_ssl_refresh:
            yield "ssl_refresh", partial(watch_files, tls.files, partial(self._renew_certificate, tls))

    def _should_prefetch_checkpoint(self) -> bool:
        """Not while ranks start or recover, and need the disk themselves; nor while copies leave a loss nothing to
        read."""
        if (now := self.snapshot()) is None or now.status not in SERVING_STATUSES:
            return False
        return not (self.settings.host_copies_for_peers and now.expert_safety)

    def _on_unexpected_error(self, error: Exception) -> None:
        """After a defect of this process, half of something may be done. Another one begins anew, from what is so."""
        log.error("supervisor_failed", exc_info=error)
        self._abort(f"{type(error).__name__}: {error}")

    def _abort(self, error: str) -> None:
        """Let another one take over, if this one has come as far as that."""
        if (self._controller is None and self._predecessor is None) or self._exit.done():
            return self._finish(p.Exit(1, error))
        log.error("supervisor_broken", error=error)
        sys.stderr.flush()
        os._exit(EXIT_INTERNAL_ERROR)

    async def _control_loop(self) -> None:
        pace = StallDetector(time.monotonic())
        while not self._exit.done():
            self.service.tick(self._controller)
            if not self._has_served and self._controller is not None and self._controller.status in SERVING_STATUSES:
                self._has_served = True
                self.events.record(
                    "serving", {"url": self._url, "seconds": round(time.monotonic() - self._started_at, 1)}
                )
            deadline = self._controller.next_deadline() if self._controller is not None else None
            delay = LOOP_INTERVAL_S if deadline is None else min(LOOP_INTERVAL_S, max(0.0, deadline - time.monotonic()))
            self._wake.clear()
            waker = asyncio.ensure_future(self._wake.wait())
            either: set[asyncio.Future[Any]] = {waker, self._exit}
            await asyncio.wait(either, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            waker.cancel()
            self._check_liveness(time.monotonic())
            now = time.monotonic()  # once: to stand still between here and the end must make nobody late
            if (stalled_s := pace.measure_stall(now, delay)) > 0.0:
                self.dispatch_event(p.Stalled(stalled_s), now)
            if deadline is not None and now >= deadline:
                self._extend_compile_deadlines(now)
                self.dispatch_event(p.Tick(), now)

    def _extend_compile_deadlines(self, now: float) -> None:
        """A rank cannot ask for time while a library's compiler holds it up, or one of its followers does."""
        assert self._controller is not None
        here = (identity for identity, pids in self._processes.rank_pids.items() if any(map(is_compiling, pids)))
        for identity in (*here, *self._nodes.compiling_ranks):
            if self._controller.is_starting(identity):
                self.dispatch_event(p.RankReading(*identity), now)
            else:  # once: clients wait
                self.dispatch_event(p.RankBusy(*identity, self._controller.epoch, MAX_BUSY_EXTENSION_S), now)

    def _on_sighup(self) -> None:
        """SIGHUP is an order to reload, and what a terminal that closes sends to whoever was started in it."""
        if self._terminal.has_closed(time.monotonic()):
            return self._request_stop("the terminal was closed")
        self.reloader.reload()

    def _request_stop(self, cause: str | None = None) -> None:
        """The daemon ends, whatever comes of those who are told."""
        if self._controller is None and self._predecessor is None:
            return self._finish(p.Exit(0, f"stopped while starting{f': {cause}' if cause else ''}"))
        try:
            self._nodes.announce_shutdown(self.settings.shutdown_timeout + ABORT_TIMEOUT_S)
            self.dispatch_event(p.StopRequested(self.settings.shutdown_timeout, cause))
            self._release_waiters()
            self.service.notify_stopping(self.settings.shutdown_timeout)
        except Exception as error:
            log.error("stop_disturbed", error=f"{type(error).__name__}: {error}")
            if self._controller is None or not self._controller.stop_requested:
                self._finish(p.Exit(1, f"stopped, and could not drain: {error}"))

    def _finish(self, result: p.Exit) -> None:
        if not self._exit.done():
            self._exit.set_result(result)
        self._release_waiters()

    def _release_waiters(self) -> None:
        """Who waits for something would hold up the end of the servers."""
        self.operations.close("the daemon stops")
        self._master.disable_upgrades("the daemon stops")
        self.events.close()

    def dispatch_event(self, event: p.Event, at: float | None = None) -> None:
        """`at`: when this was so; None: it is so now."""
        if isinstance(event, p.FrontendReady):
            self._http.close_public()
        if self._controller is None:
            self._pending_events.add(event)
        elif not self._exit.done():
            if isinstance(event, p.GpusSeen):
                event = self._nodes.add_remote_gpus(event)
            elif isinstance(event, p.RankFailed | p.RankExited):
                self._notify_watchdog_of_exit(self._controller, (event.rank, event.incarnation))
            try:
                self._execute(self._controller.handle(event, time.monotonic() if at is None else at))
            except Exception as error:
                self._on_unexpected_error(error)
            self._wake.set()

    def _notify_watchdog_of_exit(self, controller: Controller, identity: p.Identity) -> None:
        """Before the controller hears of it: afterwards the GPUs of the rank may be those of its next process."""
        if controller.core.is_current(identity):
            self._watchdog.on_rank_exit(identity[1], self._gpus.assigned(identity[0]))

    def clear_suspicion(self, incarnation: int) -> None:
        self._frontend.report_gpu_fault(incarnation)

    def _apply_settings(self, settings: Settings, names: tuple[str, ...]) -> None:
        """Go on with settings of which `names` have changed."""
        self._http.apply_settings(settings)  # first: it may find that a certificate cannot be used
        self.settings = settings
        self._save_snapshot()  # or the next supervisor would take keys that were revoked
        if "log_level" in names:
            configure_logging(settings.log_level)
            self._ranks.set_log_level(settings.log_level)
        self._frontend.apply_settings(make_frontend_settings(self.settings))
        if self._controller is not None and not self._exit.done():
            self._gpus.set_probation(settings.gpu_probation)
            self._policy = update_policy(self._policy, settings)
            self._execute(self._controller.set_policy(self._policy, time.monotonic()))
            self._wake.set()

    def _renew_certificate(self, tls: TlsConfig) -> None:
        try:
            tls.check()
            self._apply_settings(self.settings, ())
            self.events.record("certificate_renewed", {})
        except ConfigError as error:  # it goes on with the certificate that it has
            self.events.record("certificate_unreadable", {"reason": str(error)})

    def set_automation(self, enabled: bool) -> None:
        self.automation = enabled
        self.dispatch_event(p.AutomationSwitched(enabled))

    async def upgrade(self) -> str:
        """Have a supervisor with the code that is installed now. Returns its version: it begins when this one resigns.

        Raises StartError.
        """
        if self._snapshot_record.read() is None:
            raise StartError("the daemon is still starting, and has nothing yet to hand over: try again when it serves")
        self._tasks.spawn(self._state_writer.flush())  # while the heir starts, which would not write the target again
        heir = await self._master.upgrade(protocol_fingerprint())
        if isinstance(heir, UpgradeRejected):
            self.events.record("upgrade_failed", {"reason": heir.reason})
            raise StartError(heir.reason)
        return heir.version

    def step_down(self) -> None:
        self._master.step_down()

    async def _on_service_restart(self) -> None:
        """After a restart of the service, which is to renew code and settings: unless that takes other ranks."""
        try:
            if waiting := self.reloader.reload_without_notify():
                raise StartError(f"only new ranks can have these new settings: {', '.join(waiting)}")
            if not self.automation:
                self.set_automation(True)
            await self.upgrade()
        except StartError as error:
            self._master.reject_upgrade(str(error))
        else:
            self.step_down()

    def release_gpu(self, uuid: str) -> None:
        self._nodes.release_gpu(self._watchdog.release_gpu(uuid, self._nodes.gpus))
        self._save_snapshot()  # the watchdog may not have heard of it yet

    def _execute(self, actions: tuple[p.Action, ...]) -> None:
        for action in actions:
            self._handlers[type(action)](self, action)

    def _start_rank(self, action: p.StartRank) -> None:
        self._tasks.spawn(self._fork_rank(action))

    def _check_liveness(self, now: float) -> None:
        """At what may go without a word."""
        self._terminal.poll(now)
        self._nodes.check_timeouts(now)
        if self._controller is None or not self._controller.frontend.is_ready:
            self._frontend.hang_detector.reset()  # its start has a deadline of its own
        elif self._frontend.hang_detector.check_hung(now, HANG_TIMEOUT_S):
            self.events.record("frontend_hung", {"seconds": HANG_TIMEOUT_S})
            self._processes.kill_hung_frontend()

    def _on_runtime_dir_status(self, status: RuntimeDirStatus) -> None:
        if status.moved or status.error != self._runtime.error:
            self._runtime.error = status.error
            path = str(self.settings.runtime_dir)
            self.events.record("runtime_dir_lost", {"runtime_dir": path, "trouble": status.error})
            self.dispatch_event(p.RuntimeDirLost(status.error))

    async def _fork_rank(self, action: p.StartRank) -> None:
        order = make_fork_rank(action, self.settings, self._runtime)
        if self._nodes.start_rank(action.gpus, order):
            return
        await self._master.check_runtime_dir()
        try:
            await self._processes.fork_rank(order)
        except ControlClosed:
            pass  # the end of the zygote is that of the daemon, and told elsewhere
        except ElasticError as error:
            self.dispatch_event(p.RankFailed(action.rank, action.incarnation, str(error), by_device=False))

    def _on_rank_exit(self, identity: p.Identity, exit_reason: str | None) -> None:
        if exit_reason is not None:
            self._frontend.report_exit_cause(identity, exit_reason)
        self.dispatch_event(make_exit_event(identity, exit_reason))
        self._remove_rank(identity)

    def _remove_rank(self, identity: p.Identity) -> None:
        self._ranks.remove_rank(identity)
        self._frontend.remove_rank(identity[1])
        self._watchdog.remove_page(identity[1])

    def _kill_rank(self, action: p.KillRank) -> None:
        identity = action.rank, action.incarnation
        if not self._nodes.kill_rank(identity, action.doubtful):
            self._processes.kill_rank(identity, action.doubtful)

    def _watch_lifeline(self, identity: p.Identity, lifeline: str) -> None:
        if not self._nodes.watch_lifeline(identity, lifeline):
            self._processes.watch_lifeline(identity, lifeline)

    def _send_to_rank(self, action: RankAction) -> None:
        self._ranks.send(action)

    def _plan_spread(self, action: p.PlanSpread) -> None:
        async def plan() -> None:
            self.dispatch_event(await run_in_daemon_thread(partial(plan_respread, action)))

        self._tasks.spawn(plan())

    def _publish(self, action: p.Publish) -> None:
        self._frontend.publish(action.membership)
        if action.membership.left_s is not None:  # the front end accepts nobody now: clients would wait until the end
            self._http.open_public()

    def _start_frontend(self, _: p.StartFrontend) -> None:
        self._tasks.spawn(self._fork_frontend())

    async def _fork_frontend(self) -> None:
        await self._master.check_runtime_dir()
        try:
            await self._processes.fork_frontend(make_fork_frontend(self.settings, self._runtime, self._listeners))
        except ControlClosed:
            pass
        except ElasticError as error:
            self.dispatch_event(p.FrontendExited(str(error)))

    def _on_frontend_gone(self) -> None:
        self._frontend.on_exit()
        if not self._exit.done():
            self._http.open_public()

    def _kill_frontend(self, _: p.KillFrontend) -> None:
        self._processes.kill_frontend()

    def _record_event(self, action: p.RecordEvent) -> None:
        self.events.record(action.name, action.fields)

    def _record_recovery(self, action: p.RecoveryDone) -> None:
        report = action.report
        self.metrics.record_recovery(report)
        active = len(self._frontend.published.active) if self._frontend.published is not None else 0
        self.recoveries.record(report, active, time.time())
        seconds = {phase: round(spent, 4) for phase, spent in report.seconds.items()}
        self.events.record(
            "recovery_done", {"epoch": report.epoch, "kind": report.kind, "ranks": report.ranks, "seconds": seconds}
        )

    def _update_operation(self, action: p.OperationChanged) -> None:
        self.operations.update(action.report)

    def _on_controller_snapshot(self, action: p.SaveSnapshot) -> None:
        self._controller_snapshot = action.legacy
        self._save_snapshot()

    def _save_snapshot(self) -> None:
        if self._controller_snapshot is not None:
            barred = dict(self._gpus.barred), self._state_writer.barred_on_disk
            save_snapshot(
                self._snapshot_record,
                SupervisorSnapshot(self._controller_snapshot, self.settings, self._watchdog.saved_state, *barred),
            )

    def _persist_state(self, action: p.StoreTarget | p.StoreBarred) -> None:
        self._save_snapshot()  # the legacy may be the same, with other GPUs barred
        self._tasks.spawn(self._state_writer.store(action))

    def _stop_all(self, _: p.StopAll) -> None:
        self._processes.kill_all()
        self._nodes.shut_down()

    _handlers: ClassVar[dict[type, Callable[[Supervisor, Any], None]]] = {
        p.StartRank: _start_rank,
        p.KillRank: _kill_rank,
        **dict.fromkeys(get_args(RankAction), _send_to_rank),
        p.PlanSpread: _plan_spread,
        p.Publish: _publish,
        p.StartFrontend: _start_frontend,
        p.KillFrontend: _kill_frontend,
        p.RecordEvent: _record_event,
        p.RecoveryDone: _record_recovery,
        p.OperationChanged: _update_operation,
        p.SaveSnapshot: _on_controller_snapshot,
        p.StoreTarget: _persist_state,
        p.StoreBarred: _persist_state,
        p.StopAll: _stop_all,
        p.Exit: _finish,
    }

    @property
    def is_loop_alive(self) -> bool:
        return self.service.is_loop_alive

    def snapshot(self) -> p.HealthSnapshot | None:
        return self._controller.health_snapshot(time.monotonic()) if self._controller is not None else None

    def placement(self) -> PlacementView | None:
        return self._controller.placement if self._controller is not None else None

    @property
    def rank_pids(self) -> dict[p.Identity, tuple[int, ...]]:
        return self._processes.rank_pids

    @property
    def _url(self) -> str:
        return local_url(self.settings.host, self.port, secure=self.settings.tls is not None)

    def health(self) -> HealthView:
        watchdog = self._watchdog.view
        trouble = "; ".join(filter(None, (watchdog.reason, *self._nodes.watchdog_errors)))
        return HealthView(
            snapshot=self.snapshot(),
            model=self.model,
            target=self.settings.data_parallel_size,
            in_flight=self._frontend.in_flight,
            in_flight_by_rank=self._frontend.in_flight_by_rank,
            pids={**self.rank_pids, **self._nodes.pids},
            hosts=self._nodes.rank_nodes,
            startup_step=self._startup_phase,
            wall_clock_offset=datetime.now(UTC).timestamp() - time.monotonic(),
            url=self._url,
            watchdog=replace(watchdog, reason=trouble or None),
            refusal_reason=self._frontend.refusal_reason,
            previous_reports=self._earlier_recoveries,
        )

    async def call_ranks(self, method: str, chunk: int = 0) -> dict[int, Any]:
        """The answer of each active rank to one of the engine core's calls."""
        if self._frontend.published is None:
            return {}
        return await self._ranks.call(self._frontend.published.active, method, chunk)


async def run_supervisor(resources: SupervisorResources, settings: Settings, sources: SettingsSources) -> int:
    """Be the supervisor, the first or the next one, until the daemon ends. As `Supervisor.run`."""
    will = load_snapshot(resources.snapshot_record)
    if will is not None:
        settings = will.settings
        configure_logging(settings.log_level)
    return await Supervisor(settings, sources).run(resources, will)


def _retrieve_exception(future: asyncio.Future[Any]) -> None:
    """What came of it is known, so that asyncio does not complain that nobody has asked."""
    if not future.cancelled():
        future.exception()
