"""The supervisor process, which feeds events to the controller and executes its actions in order.

It owns the rendezvous store, the control routes and the watchdog. The listening socket, the runtime directory and the
zygote belong to the master process, so that they outlive a supervisor.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import sys
import time
from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, assert_never

import structlog

from elastic_daemon import __version__
from elastic_daemon.api.listeners import local_url
from elastic_daemon.api.operation_tracker import OperationTracker
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.ssl_refresh import watch_files
from elastic_daemon.concurrency import BackgroundTasks, CoroutineFactory, run_in_daemon_thread, run_with_restart
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.deadlines import StallDetector
from elastic_daemon.controller.experts.respread import plan_respread
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.health_report import HealthView, PlacementView
from elastic_daemon.controller.nodes.head_failover import Adoption
from elastic_daemon.controller.policy import ABORT_TIMEOUT_S, MAX_BUSY_EXTENSION_S
from elastic_daemon.controller.shutdown import EXIT_FRONTEND_FAILED
from elastic_daemon.errors import ConfigError, ElasticError, StartError
from elastic_daemon.head.master.process import EXIT_INTERNAL_ERROR, FORWARDED_SIGNALS, SupervisorResources
from elastic_daemon.head.supervisor.child_launcher import ChildLauncher
from elastic_daemon.head.supervisor.copy_eviction import HostCopyEvictor
from elastic_daemon.head.supervisor.fingerprint import protocol_fingerprint
from elastic_daemon.head.supervisor.frontend_link import FrontendLink, make_frontend_settings
from elastic_daemon.head.supervisor.http_servers import HttpServers
from elastic_daemon.head.supervisor.kv_pool_link import KvPoolLink
from elastic_daemon.head.supervisor.leadership import Head
from elastic_daemon.head.supervisor.master_link import MasterLink
from elastic_daemon.head.supervisor.nodes import WorkerNodes
from elastic_daemon.head.supervisor.rank_link import RankLinks, make_exit_event
from elastic_daemon.head.supervisor.reload import Reloader, TerminalMonitor
from elastic_daemon.head.supervisor.restart_gate import GateState, RestartGate, choose_gate_state
from elastic_daemon.head.supervisor.start_policy import StartupConfig, update_policy
from elastic_daemon.head.supervisor.startup import Startup
from elastic_daemon.head.supervisor.state_writer import StateWriter
from elastic_daemon.head.supervisor.stored_settings import StoredSettings
from elastic_daemon.head.supervisor.systemd import SERVING_STATUSES, SystemdReporter
from elastic_daemon.head.supervisor.takeover import PendingEvents, SupervisorSnapshot, load_snapshot, save_snapshot
from elastic_daemon.node.checkpoint_cache import keep_resident
from elastic_daemon.node.checkpoint_watch import watch_checkpoint
from elastic_daemon.node.processes.children import ChildProcesses
from elastic_daemon.node.processes.event_loop_liveness import HANG_TIMEOUT_S
from elastic_daemon.node.processes.launcher import ZygoteClient
from elastic_daemon.node.watchdog.link import WatchdogLink
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.telemetry.metrics import Metrics, monitor_loop_lag
from elastic_daemon.wire.control_server import ControlServer
from elastic_daemon.wire.frontend_messages import FrontendSettings
from elastic_daemon.wire.master_messages import DaemonExiting, RuntimeDirStatus, SteppedDown, UpgradeRejected
from elastic_daemon.wire.node_messages import LeaveRejected
from elastic_daemon.wire.rank_messages import Rendezvous
from elastic_daemon.wire.zygote_messages import ModelInfo
from watchdog.heartbeat.process_state import is_compiling
from watchdog.system.linux import has_controlling_terminal
from watchdog.system.sd_notify import SystemdNotifier
from watchdog.system.threads import install_caller_runs_executor

log = structlog.get_logger(__name__)

LOOP_INTERVAL_S = 0.5
CLEANUP_TIMEOUT_S = 3.0
RELAY_WAIT_S = 30.0
"""How long an upgrade waits for the requests that pass through this supervisor after a restart of the front end."""
WATCHDOG_START_DELAY_S = 1.0
"""Applies after a failover, when a starting watchdog would compete for CPU with regrouping ranks."""


class Supervisor:
    """Connects the controller to the ranks, the front end, worker nodes, the watchdog and the control routes."""

    def __init__(self, settings: Settings, sources: SettingsSources) -> None:
        """`sources` are read again on each reload."""
        self.settings = settings
        self.events = EventLog()
        self.metrics = Metrics()
        self.model = settings.model or "tiny-moe"
        self.min_ranks = 1
        self.max_ranks = settings.effective_max_ranks
        self.automation = True
        self.operations = OperationTracker(self.dispatch_event)
        self._systemd = SystemdReporter(settings)
        self._reloader = Reloader(sources, settings, self._apply_settings, self.events)
        self._state_writer = StateWriter(settings, self._save_snapshot)
        self._controller: Controller | None = None
        self._controller_snapshot: p.ControllerSnapshot | None = None
        self._started_at = time.monotonic()
        self._has_served = False
        self._frontend = FrontendLink(self.events, self.metrics, self.dispatch_event)
        self._restart_gate = RestartGate(lambda: self.settings)
        self.recoveries = self._frontend.recoveries
        self._nodes = WorkerNodes(self.events, self.dispatch_event, settings.runtime_dir)
        self._nodes.on_rank_exit = self._on_rank_exit
        self._nodes.on_rank_reaped = self._frontend.report_exit_cause
        self._nodes.on_rank_lost = self._remove_rank
        if settings.survive_hosts:
            self._nodes.max_ranks_per_node = settings.losses_at_min_ranks // settings.survive_hosts
        self._ranks = RankLinks(self._frontend, self._nodes, self.metrics, self.dispatch_event, settings.log_level)
        self._pending_events = PendingEvents()
        self._predecessor: SupervisorSnapshot | None = None
        self._startup_phase = "importing the engine"
        self._exit: asyncio.Future[p.Exit]
        self._tasks = BackgroundTasks(self._abort)
        self._head = Head(settings, self._nodes, self.events, lambda why: self._finish(p.Exit(1, why)), self._abort)
        self._handing_over = False
        self._wake = asyncio.Event()

    async def run(self, resources: SupervisorResources, predecessor: SupervisorSnapshot | None = None) -> int:
        """Serve until stopped and return the exit code. Raise ElasticError if startup fails.

        `predecessor` is the snapshot of the previous supervisor, whose ranks and front end are still running.
        """
        loop = asyncio.get_running_loop()
        install_caller_runs_executor()
        # There is nothing to reload yet. During a failover, defer SIGHUP instead of dropping it: it may revoke a key.
        deferred_sighups: list[int] = []
        previous_handler = signal.signal(
            signal.SIGHUP, signal.SIG_IGN if predecessor is None else lambda signum, _: deferred_sighups.append(signum)
        )
        self._terminal = TerminalMonitor(has_controlling_terminal, sighup_ignored=previous_handler is signal.SIG_IGN)
        self._exit = loop.create_future()
        if predecessor is not None:
            self._restore_snapshot(predecessor)
        self._attach(resources, predecessor)
        startup = self._create_links(resources, predecessor)
        try:
            for signum in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(signum, self._request_stop)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
            await self._zygote.connect(lambda: self._finish(p.Exit(1, "the zygote exited, which kills its children")))
            control = ControlServer(self._ranks, self._frontend, self._nodes if self.settings.hosts_listen else None)
            await control.start(self._runtime.control_socket)
            app = make_control_app(self)
            public = self._restart_gate.wrap_app(app, self._runtime.relay_socket)
            self._http = HttpServers(public, self._watchdog.wrap_app(app), self._listeners, self.settings, self._tasks)
            self._frontend.on_not_accepting = self._open_public_port
            if predecessor is None:
                self._http.open_internal(self._runtime.http_socket)
                if self.settings.leader_lease is None:  # a standby leaves clients in the listen backlog
                    self._http.open_public()
                loop.add_signal_handler(signal.SIGHUP, self._on_sighup)
            preparing = asyncio.create_task(startup.prepare(predecessor))
            # A stop during startup leaves the task unawaited. Retrieve its exception, or asyncio would log it.
            preparing.add_done_callback(lambda task: task.cancelled() or task.exception())
            await self._systemd.wait_during_startup(preparing, self._exit)
            model_info = None
            if preparing.done():
                if preparing.exception() is not None:
                    await control.close()  # or asyncio logs a traceback for each child that is still connected
                store, config = await preparing
                model_info = config.model_info
                self._started_at = startup.elected_at or self._started_at  # the time as a standby does not count
                self._ranks.set_rendezvous(store.address)
                if predecessor is not None:
                    await self._take_over(startup, config, predecessor, store.address)
                    loop.add_signal_handler(signal.SIGHUP, self._on_sighup)
                    if deferred_sighups:
                        loop.call_soon(self._on_sighup)
                elif startup.adoption is not None:
                    await self._take_over_from_head(startup, config, startup.adoption, store.address)
                else:
                    self._start_group(config)
                delay_s = WATCHDOG_START_DELAY_S if predecessor or startup.adoption else 0.0
                loop.call_later(delay_s, lambda: self._tasks.spawn(self._watchdog.run()))
            result = await self._run_until_exit(model_info)
            self._master.send(DaemonExiting())
            self._http.close()
            await control.close()
            return result.code
        except Exception as error:
            if predecessor is not None and not isinstance(error, ElasticError):
                self._on_unexpected_error(error)
            raise
        finally:
            self._master.send(DaemonExiting())
            await self._head.close()
            await self._watchdog.close()
            self._zygote.stop()
            await self._clean_up()

    def _attach(self, resources: SupervisorResources, predecessor: SupervisorSnapshot | None) -> None:
        """Take the resources that outlive a supervisor from the master process."""
        self._snapshot_record = resources.snapshot_record
        self._runtime, self._listeners = resources.runtime, resources.listeners
        self.port = int(self._listeners[0].getsockname()[1])
        self._ranks.fence = resources.fence
        self._master = MasterLink(
            resources.master_link, self._on_runtime_dir_status, lambda: self._tasks.spawn(self._on_service_restart())
        )
        self._has_served = predecessor is not None and predecessor.controller.served
        ready_notified = resources.ready_notified and self._has_served
        self._systemd.notifier = SystemdNotifier(resources.supervision, self._master.notify, ready=ready_notified)
        self._systemd.send_heartbeat = self._master.send_heartbeat
        self.events.attach_store(resources.events)
        self.recoveries.attach_store(resources.recoveries)
        if predecessor is None:
            fields = {"host": self.settings.host, "port": self.port, "runtime_dir": str(self._runtime.path)}
            self.events.record("starting", fields)
        else:
            self.events.record("supervisor_replaced", {"lives": resources.generation, "version": __version__})

    def _create_links(self, resources: SupervisorResources, predecessor: SupervisorSnapshot | None) -> Startup:
        """Create the links that need those resources, and return the startup that uses them."""
        self._zygote = ZygoteClient(resources.zygote, lambda progress: self._report_progress(str(progress)))
        self._processes = ChildProcesses(
            self._zygote,
            self._tasks,
            self.events,
            self._on_rank_exit,
            self._on_frontend_gone,
            lambda status: self.dispatch_event(p.FrontendExited(status)),
        )
        self._processes.on_rank_reaped = self._frontend.report_exit_cause
        self._kv_pool = KvPoolLink(
            self.settings,
            self._runtime,
            self.events,
            self._frontend,
            self._nodes,
            self._tasks,
            lambda: self.rank_pids,
            self.dispatch_event,
        )
        if predecessor is not None and predecessor.kv_pool is not None:
            self._kv_pool.pool.rank_bytes, self._kv_pool.pool.demand = predecessor.kv_pool
        self._launcher = ChildLauncher(
            get_settings=lambda: self.settings,
            get_frontend_settings=lambda: self._frontend_settings,
            runtime=self._runtime,
            listeners=self._listeners,
            master=self._master,
            processes=self._processes,
            nodes=self._nodes,
            kv_pool=self._kv_pool.pool,
            dispatch=self.dispatch_event,
        )
        self._ranks.watch_lifeline = self._launcher.watch_lifeline
        self._watchdog = WatchdogLink(self.settings, self, None if predecessor is None else predecessor.watchdog)
        if predecessor is not None:
            self._watchdog.barred = predecessor.barred
        self._nodes.on_verdict = self._watchdog.on_remote_verdict
        self._nodes.on_download = self._report_progress
        return Startup(
            get_settings=lambda: self.settings,
            events=self.events,
            pending_events=self._pending_events,
            runtime=self._runtime,
            master=self._master,
            systemd=self._systemd,
            zygote=self._zygote,
            processes=self._processes,
            launcher=self._launcher,
            ranks=self._ranks,
            nodes=self._nodes,
            head=self._head,
            watchdog=self._watchdog,
            kv_pool=self._kv_pool,
            report_progress=self._report_progress,
            open_public_port=self._open_public_port,
        )

    async def _clean_up(self) -> None:
        """Let children and tasks finish before the master process removes the runtime directory."""
        self._tasks.spawn(self._state_writer.flush())  # a disk that was full may have space now
        await self._processes.wait_all(CLEANUP_TIMEOUT_S)
        await self._tasks.drain(CLEANUP_TIMEOUT_S)

    def _restore_snapshot(self, predecessor: SupervisorSnapshot) -> None:
        """Restore the state that must be in place before any process connects."""
        self._predecessor = predecessor
        self._nodes.expected_ranks = {
            (rank.rank, rank.incarnation): node
            for rank in predecessor.controller.ranks
            if (node := gpu_node(next(iter(rank.gpus), "")))
        }
        served, stopping = predecessor.controller.served, predecessor.controller.stop_by is not None
        self._restart_gate.set_state(choose_gate_state(has_served=served, stopping=stopping, frontend_ready=False))
        # The front end may have missed a reload that revoked a key.
        self._frontend.apply_settings(make_frontend_settings(self.settings))

    def _report_progress(self, phase: str) -> None:
        self._startup_phase = phase
        self._systemd.report_progress(phase)

    def _make_controller(self, config: StartupConfig) -> Controller:
        settings, model_info = self.settings, config.model_info
        self.model, self.min_ranks = model_info.model, config.min_ranks
        self._policy = update_policy(config.policy, settings)  # a reload may have happened during startup
        self._policy = replace(self._policy, kv_pool=self._kv_pool.is_used(model_info))
        self.metrics.kv_pool_bytes.set(self._kv_pool.pool.rank_bytes)
        self._state_writer.barred_on_disk = dict(
            self._watchdog.barred if self._predecessor is None else self._predecessor.barred_on_disk
        )
        self._gpus = GpuPool(
            None if self._watchdog.uuids is None else (*self._watchdog.uuids, *self._nodes.gpus),
            settings.ranks_per_gpu,
            settings.gpu_probation,
            self._watchdog.barred,
            model_info.tp_size,
            model_info.valid_tp_sizes,
        )
        self._controller = Controller(self._policy, time.monotonic(), self._gpus, time.time() - time.monotonic())
        self._nodes.can_serve_without = self._controller.can_serve_without
        self._nodes.unready_reason = self._controller.node_unready_reason
        return self._controller

    def _start_group(self, config: StartupConfig) -> None:
        self._execute(self._make_controller(config).start(time.monotonic()))
        if not self.automation:
            self.dispatch_event(p.AutomationSwitched(False))
        for event in self._pending_events.drain():
            if self.settings.hosts_listen is not None or isinstance(event, p.AutoscaleSwitched):
                self.dispatch_event(event)

    def _dispatch_pending(self) -> None:
        for event in self._pending_events.drain():
            self.dispatch_event(event)

    async def _take_over_from_head(
        self, startup: Startup, config: StartupConfig, adoption: Adoption, store: Rendezvous
    ) -> None:
        """Restore the controller of an earlier head, whose ranks still run on the worker nodes."""
        snapshot = adoption.state.controller
        alive = await startup.adopt_from_head(snapshot, store)
        self._watchdog.barred = {**self._watchdog.barred, **adoption.state.barred}
        self._restore_controller(config, snapshot, alive)
        self._dispatch_pending()

    def _restore_controller(
        self, config: StartupConfig, snapshot: p.ControllerSnapshot, alive: Collection[p.Identity]
    ) -> None:
        frontend = FrontendState.DOWN
        if self._processes.has_frontend:
            frontend = FrontendState.READY if self._pending_events.frontend_is_ready else FrontendState.STARTING
        self.automation = snapshot.automatic
        controller = self._make_controller(config)
        if frontend is not FrontendState.READY:
            self._http.open_public()
        copies = self._runtime.list_expert_copies()
        dir_error = self._runtime.error  # the master process reports only changes
        self._execute(controller.restore(time.monotonic(), snapshot, alive, frontend, copies, dir_error))

    async def _take_over(
        self, startup: Startup, config: StartupConfig, predecessor: SupervisorSnapshot, store: Rendezvous
    ) -> None:
        """Adopt the ranks and the front end of the previous supervisor, and restore its controller."""
        alive = await startup.adopt_from_supervisor(predecessor.controller, config.min_ranks, store)
        self._http.open_internal(self._runtime.http_socket)
        self._restore_controller(config, predecessor.controller, alive)
        if predecessor.barred != predecessor.barred_on_disk:
            self._persist_state(p.StoreBarred(dict(self._gpus.barred)))
        self._dispatch_pending()

    async def _run_until_exit(self, model_info: ModelInfo | None) -> p.Exit:
        """Run the control loop and the background jobs. `model_info` is None if startup was interrupted."""
        gc.collect()
        gc.freeze()  # scanning these long-lived objects would block the loop for 0.1 s
        jobs = [asyncio.create_task(run_with_restart(name, job)) for name, job in self._background_jobs(model_info)]
        try:
            await self._control_loop()
        except Exception as error:
            self._on_unexpected_error(error)
        finally:
            for job in jobs:
                job.cancel()
        result = self._exit.result()
        self.events.record("stopped", {"code": result.code, "reason": result.reason})
        return result

    def _background_jobs(self, model_info: ModelInfo | None) -> Iterator[tuple[str, CoroutineFactory]]:
        yield "loop_lag", partial(monitor_loop_lag, self.metrics.loop_lag.observe)
        yield "state_writer", self._state_writer.retry_failed_writes
        yield "checkpoint_watch", partial(watch_checkpoint, lambda: model_info)
        if model_info is not None and model_info.directory and self.settings.host_copies_enabled:
            prefetch = partial(
                keep_resident,
                Path(model_info.directory),
                self._should_prefetch_checkpoint,
                self._nodes.prefetch_checkpoints,
                vllm_flags=self.settings.vllm_flags,
                has_ranks=self.settings.local_ranks != 0,
            )
            yield "resident_checkpoint", prefetch
        if self.settings.host_copies_for_peers:
            evictor = HostCopyEvictor(self._runtime, self.placement, self.dispatch_event, self._nodes.send)
            yield "copy_eviction", evictor.run
        if model_info is not None and self._kv_pool.pool.rank_bytes:
            yield "kv_pool", self._kv_pool.pool.run
        if (tls := self.settings.tls) is not None and self.settings.enable_ssl_refresh:
            yield "ssl_refresh", partial(watch_files, tls.files, partial(self._renew_certificate, tls))

    def _should_prefetch_checkpoint(self) -> bool:
        """Return False while starting or recovering ranks need the disk, or if a recovery would not read it."""
        if (snapshot := self.snapshot()) is None or snapshot.status not in SERVING_STATUSES:
            return False
        # Copies are lost with their node, so a multi-node group can always need the checkpoint.
        is_multinode = self.settings.hosts_listen is not None
        return is_multinode or not (self.settings.host_copies_for_peers and snapshot.expert_safety)

    def _on_unexpected_error(self, error: Exception) -> None:
        """Abort after a bug, which may have left an action half done. A new supervisor starts from the actual state."""
        log.error("supervisor_failed", exc_info=error)
        self._abort(f"{type(error).__name__}: {error}")

    def _abort(self, error: str) -> None:
        """Exit at once to trigger a failover, or stop the daemon if there is nothing to take over."""
        if (self._controller is None and self._predecessor is None) or self._exit.done():
            return self._finish(p.Exit(1, error))
        log.error("supervisor_broken", error=error)
        sys.stderr.flush()
        os._exit(EXIT_INTERNAL_ERROR)

    async def _control_loop(self) -> None:
        """Send the controller a Tick at each of its deadlines, and send heartbeats, until the daemon exits."""
        stall_detector = StallDetector(time.monotonic())
        while not self._exit.done():
            self._systemd.tick(self._controller)
            if not self._has_served and self._controller is not None and self._controller.status in SERVING_STATUSES:
                self._has_served = True
                seconds = round(time.monotonic() - self._started_at, 1)
                self.events.record("serving", {"url": self._url, "seconds": seconds})
            deadline = self._controller.next_deadline() if self._controller is not None else None
            delay = LOOP_INTERVAL_S if deadline is None else min(LOOP_INTERVAL_S, max(0.0, deadline - time.monotonic()))
            self._wake.clear()
            waker: asyncio.Future[Any] = asyncio.ensure_future(self._wake.wait())
            await asyncio.wait({waker, self._exit}, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            waker.cancel()
            self._check_liveness(time.monotonic())
            now = time.monotonic()  # read once, so that a stall below cannot make a rank miss its deadline
            if (stalled_s := stall_detector.measure_stall(now, delay)) > 0.0:
                self.dispatch_event(p.Stalled(stalled_s), now)
            if deadline is not None and now >= deadline:
                self._extend_compile_deadlines(now)
                self.dispatch_event(p.Tick(), now)

    def _check_liveness(self, now: float) -> None:
        """Poll for failures that send no notification: a closed terminal, a silent node or a hung front end."""
        self._terminal.poll(now)
        self._nodes.check_timeouts(now)
        if self._controller is None or not self._controller.frontend.is_ready:
            self._frontend.hang_detector.reset()  # its startup has a separate deadline
        elif self._frontend.hang_detector.check_hung(now, HANG_TIMEOUT_S):
            self.events.record("frontend_hung", {"seconds": HANG_TIMEOUT_S})
            self._processes.kill_hung_frontend()

    def _extend_compile_deadlines(self, now: float) -> None:
        """Extend the deadlines of ranks that cannot request time because a compiler blocks them or a TP worker."""
        assert self._controller is not None
        local = (identity for identity, pids in self._processes.rank_pids.items() if any(map(is_compiling, pids)))
        for identity in (*local, *self._nodes.compiling_ranks):
            if self._controller.is_starting(identity):
                self.dispatch_event(p.RankReading(*identity), now)
            else:  # a single bounded extension, because clients are waiting
                self.dispatch_event(p.RankBusy(*identity, self._controller.epoch, MAX_BUSY_EXTENSION_S), now)

    def _on_sighup(self) -> None:
        """Reload the settings, or stop if the signal comes from a closing terminal."""
        if self._terminal.has_closed(time.monotonic()):
            return self._request_stop("the terminal was closed")
        with self._systemd.reloading(self._frontend.call_when_applied):
            self._reloader.reload()

    def _request_stop(self, cause: str | None = None) -> None:
        """Begin a graceful shutdown. The daemon exits even if notifying another process fails."""
        if self._controller is None and self._predecessor is None:
            return self._finish(p.Exit(0, f"stopped while starting{f': {cause}' if cause else ''}"))
        if self.settings.leader_lease is None:
            self._begin_shutdown(cause)
        else:
            self._tasks.spawn(self._hand_over(cause))

    async def _hand_over(self, cause: str | None) -> None:
        """Send new clients to a standby, and serve those that still arrive until the Service has switched."""
        self._nodes.announce_shutdown(self.settings.shutdown_timeout + ABORT_TIMEOUT_S)
        if await self._head.redirect_clients():
            self._handing_over = True
            self._frontend.apply_settings(self._frontend_settings)
        self._begin_shutdown(cause)

    def _begin_shutdown(self, cause: str | None) -> None:
        try:
            self._nodes.announce_shutdown(self.settings.shutdown_timeout + ABORT_TIMEOUT_S)
            self.dispatch_event(p.StopRequested(self.settings.shutdown_timeout, cause))
            self._release_waiters()
            self._systemd.notify_stopping(self.settings.shutdown_timeout)
        except Exception as error:
            log.error("stop_disturbed", error=f"{type(error).__name__}: {error}")
            if self._controller is None or not self._controller.stop_requested:
                self._finish(p.Exit(1, f"stopped without draining: {error}"))

    def _finish(self, result: p.Exit) -> None:
        if not self._exit.done():
            self._exit.set_result(result)
        self._release_waiters()

    def _release_waiters(self) -> None:
        """Complete all long-running control requests, which would delay the shutdown of the HTTP servers."""
        self.operations.close("the daemon is stopping")
        self._master.disable_upgrades("the daemon is stopping")
        self.events.close()
        self._restart_gate.set_state(GateState.REFUSE)

    def _update_restart_gate(self) -> None:
        if (controller := self._controller) is not None:
            state = choose_gate_state(
                has_served=controller.reporter.has_served,
                stopping=controller.stop_requested or self._exit.done(),
                frontend_ready=controller.frontend.is_ready,
            )
            self._restart_gate.set_state(state)

    def dispatch_event(self, event: p.Event, at: float | None = None) -> None:
        """Pass an event to the controller, or queue it until one exists. `at` defaults to the current time."""
        if isinstance(event, p.FrontendReady) and self._controller is not None:  # a standby's does not accept yet
            self._http.close_public()
        if self._controller is None:
            self._pending_events.add(event)
        elif not self._exit.done():
            if isinstance(event, p.GpusSeen):
                event = self._nodes.add_remote_gpus(event)
            elif isinstance(event, p.RankFailed | p.RankExited):
                self._notify_watchdog_of_exit(self._controller, event.rank, event.incarnation)
            try:
                self._execute(self._controller.handle(event, time.monotonic() if at is None else at))
            except Exception as error:
                self._on_unexpected_error(error)
            self._wake.set()

    def _notify_watchdog_of_exit(self, controller: Controller, rank: int, incarnation: int) -> None:
        """Call this before the controller sees the exit and assigns the GPUs to the rank's next incarnation."""
        if controller.core.is_current((rank, incarnation)):
            self._watchdog.on_rank_exit(incarnation, self._gpus.assigned(rank))

    def clear_suspicion(self, incarnation: int) -> None:
        self._frontend.report_gpu_fault(incarnation)

    def _apply_settings(self, settings: Settings, changed: tuple[str, ...]) -> None:
        self._http.apply_settings(settings)  # first, because it raises for an unusable certificate
        self.settings = settings
        self._save_snapshot()  # or the next supervisor would accept revoked keys
        if "log_level" in changed:
            configure_logging(settings.log_level)
            self._ranks.set_log_level(settings.log_level)
        self._frontend.apply_settings(self._frontend_settings)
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
        except ConfigError as error:  # keep the current certificate
            self.events.record("certificate_unreadable", {"reason": str(error)})

    def set_automation(self, enabled: bool) -> None:
        self.automation = enabled
        self.dispatch_event(p.AutomationSwitched(enabled))

    def set_autoscale(self, enabled: bool) -> None:
        """Pause or resume autoscaling. Before the controller exists, the request waits for it."""
        self.dispatch_event(p.AutoscaleSwitched(enabled))

    async def upgrade(self) -> str:
        """Start a successor from the installed code and return its version, or raise StartError.

        The successor takes over after `step_down`.
        """
        if self._snapshot_record.read() is None:
            raise StartError("the daemon is still starting and has no state to hand over; retry once it is serving")
        await self._restart_gate.wait_idle(RELAY_WAIT_S)
        self._tasks.spawn(self._state_writer.flush())  # the successor would not retry a failed write of the target
        result = await self._master.upgrade(protocol_fingerprint())
        if isinstance(result, UpgradeRejected):
            self.events.record("upgrade_failed", {"reason": result.reason})
            raise StartError(result.reason)
        return result.version

    def step_down(self) -> None:
        self._master.send(SteppedDown())

    async def _on_service_restart(self) -> None:
        """Handle `systemctl restart` by reloading and upgrading in place, unless the ranks must restart too."""
        try:
            if needs_restart := self._reloader.reload():
                raise StartError(f"these changed settings require restarting the ranks: {', '.join(needs_restart)}")
            if not self.automation:
                self.set_automation(True)
            await self.upgrade()
        except StartError as error:
            self._master.send(UpgradeRejected(str(error)))
        else:
            self.step_down()

    def release_gpu(self, uuid: str) -> str:
        uuid = self._watchdog.release_gpu(uuid, self._nodes.gpus)
        self._nodes.release_gpu(uuid)
        self._save_snapshot()  # the watchdog may not have received the release yet
        return uuid

    def _execute(self, actions: tuple[p.Action, ...]) -> None:
        for action in actions:
            match action:
                case p.Quiesce() | p.Fence() | p.Regroup() | p.Resume() | p.Respread() | p.StoreExperts():
                    self._ranks.send(action)
                case p.CheckIntegrity():
                    self._ranks.send(action)
                case p.CheckFinished():
                    self._frontend.report_check_finished(action)
                case p.StartRank():
                    self._tasks.spawn(self._launcher.start_rank(action))
                case p.KillRank():
                    if action.corrupted:  # its requests did not cause its exit
                        self.clear_suspicion(action.incarnation)
                    self._launcher.kill_rank(action)
                case p.PlanSpread():
                    self._tasks.spawn(self._plan_respread(action))
                case p.TransferKv():
                    self._kv_pool.transfers.start(action)
                case p.Publish():
                    self._frontend.publish(action.membership)
                case p.StartFrontend():
                    self._tasks.spawn(self._launcher.start_frontend())
                case p.KillFrontend():
                    self._processes.kill_frontend()
                case p.RecordEvent():
                    self._frontend.record_event(action.name, action.fields)
                    self.metrics.integrity.record_event(action.name, action.fields)
                case p.RecoveryDone():
                    self._record_recovery(action.report)
                case p.OperationChanged():
                    self.operations.update(action.report)
                case p.SaveSnapshot():
                    self._controller_snapshot = action.snapshot
                    self._save_snapshot()
                case p.StoreTarget() | p.StoreBarred():
                    self._persist_state(action)
                case p.StopAll():
                    self._processes.kill_all()
                    self._nodes.shut_down(keep_ranks=self.settings.leader_lease is not None)
                case p.LeaveRefused():
                    self._nodes.send(action.node, LeaveRejected(action.reason))
                case p.ReplaceNode():
                    self._tasks.spawn(self._replace_node(action.node))
                case p.Exit():
                    self._finish(action)
                case _:
                    assert_never(action)
        self._update_restart_gate()

    def _on_runtime_dir_status(self, status: RuntimeDirStatus) -> None:
        if status.moved or status.error != self._runtime.error:
            self._runtime.error = status.error
            path = str(self.settings.runtime_dir)
            self.events.record("runtime_dir_lost", {"runtime_dir": path, "trouble": status.error})
            self.dispatch_event(p.RuntimeDirLost(status.error))

    def _on_rank_exit(self, identity: p.Identity, exit_reason: str | None) -> None:
        if exit_reason is not None:
            self._frontend.report_exit_cause(identity, exit_reason)
        self.dispatch_event(make_exit_event(identity, exit_reason))
        self._remove_rank(identity)

    def _remove_rank(self, identity: p.Identity) -> None:
        self._ranks.remove_rank(identity)
        self._kv_pool.pool.on_rank_exit(identity)
        self._frontend.remove_rank(identity[1])
        self._watchdog.remove_page(identity[1])

    async def _replace_node(self, node: str) -> None:
        with contextlib.suppress(TimeoutError):  # the outcome is unknown, and the controller assumes an eviction
            self.dispatch_event(await self._head.evict_worker(node))

    async def _plan_respread(self, action: p.PlanSpread) -> None:
        self.dispatch_event(await run_in_daemon_thread(partial(plan_respread, action)))

    @property
    def _frontend_settings(self) -> FrontendSettings:
        return replace(make_frontend_settings(self.settings), close_connections=self._handing_over)

    def _on_frontend_gone(self) -> None:
        self._frontend.on_exit()
        if self._controller is None and self._predecessor is None:
            return self._finish(p.Exit(EXIT_FRONTEND_FAILED, "the front end exited before the head took over"))
        self._open_public_port()

    def _open_public_port(self) -> None:
        if not self._exit.done():
            self._http.open_public()

    def _record_recovery(self, report: p.RecoveryReport) -> None:
        self.metrics.record_recovery(report)
        published = self._frontend.published
        active, lost = ((), ()) if published is None else (published.active, published.excluded)
        self.recoveries.record(report, len(active), time.time(), [incarnation for _, incarnation in lost])
        seconds = {phase: round(spent, 4) for phase, spent in report.seconds.items()}
        self.events.record(
            "recovery_done", {"epoch": report.epoch, "kind": report.kind, "ranks": report.ranks, "seconds": seconds}
        )

    def _save_snapshot(self) -> None:
        if self._controller_snapshot is not None:
            barred = dict(self._gpus.barred), self._state_writer.barred_on_disk
            state = self._controller_snapshot, StoredSettings.from_settings(self.settings), self._watchdog.saved_state
            kv_pool = self._kv_pool.pool.rank_bytes, self._kv_pool.pool.demand
            save_snapshot(self._snapshot_record, SupervisorSnapshot(*state, *barred, self._head.saved_state, kv_pool))
            self._head.replicate(self._controller_snapshot, self._gpus.barred)

    def _persist_state(self, action: p.StoreTarget | p.StoreBarred) -> None:
        self._save_snapshot()  # the barred GPUs can change without a new controller snapshot
        self._tasks.spawn(self._state_writer.store(action))

    @property
    def is_loop_alive(self) -> bool:
        return self._systemd.is_loop_alive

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
        watchdog_errors = "; ".join(filter(None, (watchdog.reason, *self._nodes.watchdog_errors)))
        return HealthView(
            snapshot=self.snapshot(),
            model=self.model,
            target=self.settings.data_parallel_size,
            in_flight=self._frontend.in_flight,
            in_flight_by_rank=self._frontend.in_flight_by_rank,
            pids={**self.rank_pids, **self._nodes.pids},
            hosts=self._nodes.rank_nodes,
            startup_step=self._startup_phase,
            wall_clock_offset=time.time() - time.monotonic(),
            url=self._url,
            watchdog=replace(watchdog, reason=watchdog_errors or None),
            refusal_reason=self._frontend.refusal_reason,
            previous_reports=self.recoveries.latest,
        )

    async def call_ranks(self, method: str, chunk: int = 0) -> dict[int, Any]:
        """Send a `Call` to every active rank and return the results by rank."""
        if self._frontend.published is None:
            return {}
        return await self._ranks.call(self._frontend.published.active, method, chunk)


async def run_supervisor(resources: SupervisorResources, settings: Settings, sources: SettingsSources) -> int:
    """Run the first supervisor, or take over from the previous one, and return the daemon's exit code."""
    predecessor = load_snapshot(resources.snapshot_record)
    if predecessor is not None:
        settings = predecessor.settings.restore()
        configure_logging(settings.log_level)
    return await Supervisor(settings, sources).run(resources, predecessor)
