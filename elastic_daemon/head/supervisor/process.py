"""The supervisor process: it starts or restores the controller, runs the control loop, and handles signals.

The listening socket, the runtime directory and the zygote belong to the master process, so that they outlive it.
"""

import asyncio
import contextlib
import gc
import signal
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import structlog

from elastic_daemon import __version__
from elastic_daemon.api.listeners import local_url
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.ssl_refresh import watch_files
from elastic_daemon.concurrency import CoroutineFactory, run_with_restart
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.policy import ABORT_TIMEOUT_S, MAX_BUSY_EXTENSION_S
from elastic_daemon.errors import ConfigError, ElasticError
from elastic_daemon.head.master.process import FORWARDED_SIGNALS, SupervisorResources
from elastic_daemon.head.supervisor.actions import ActionExecutor
from elastic_daemon.head.supervisor.expert_sources import (
    CopyClassifier,
    keep_checkpoint_cached,
    needs_cached_checkpoint,
)
from elastic_daemon.head.supervisor.http.control_plane import SupervisorControlPlane
from elastic_daemon.head.supervisor.http.restart_gate import GateState, RestartGate, choose_gate_state
from elastic_daemon.head.supervisor.http.servers import HttpServers
from elastic_daemon.head.supervisor.links.build import build_links, record_restart
from elastic_daemon.head.supervisor.links.frontend import make_frontend_settings
from elastic_daemon.head.supervisor.links.systemd import SERVING_STATUSES
from elastic_daemon.head.supervisor.reload import Reloader, TerminalMonitor
from elastic_daemon.head.supervisor.start_policy import update_policy
from elastic_daemon.head.supervisor.startup import Prepared, Startup
from elastic_daemon.head.supervisor.state.history import HistoryWriter, PreviousDaemon, restore_history
from elastic_daemon.head.supervisor.state.persistence import Persistence
from elastic_daemon.head.supervisor.state.snapshot import SupervisorSnapshot, load_snapshot
from elastic_daemon.node.processes.event_loop_liveness import HANG_TIMEOUT_S
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from elastic_daemon.settings.schema import Settings, WatchdogMode
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.telemetry.metrics import monitor_loop_lag
from elastic_daemon.wire.control_server import ControlServer
from elastic_daemon.wire.master_messages import DaemonExiting, SighupHandled
from watchdog.heartbeat.process_state import is_compiling
from watchdog.system.linux import has_controlling_terminal
from watchdog.system.stop_signals import RESTART_SIGNAL
from watchdog.system.threads import install_caller_runs_executor

log = structlog.get_logger(__name__)

CLEANUP_TIMEOUT_S = 3.0
WATCHDOG_START_DELAY_S = 1.0
"""Applies after a failover, when a starting watchdog would compete for CPU with regrouping ranks."""


class Supervisor:
    def __init__(
        self,
        settings: Settings,
        sources: SettingsSources,
        resources: SupervisorResources,
        predecessor: SupervisorSnapshot | None = None,
        previous: PreviousDaemon = PreviousDaemon(),  # noqa: B008 - it is immutable
    ) -> None:
        """`sources` are read again on each reload. The ranks and the front end of a `predecessor` are running."""
        self.settings = settings
        self._predecessor = predecessor
        self._started_at = time.monotonic()
        self._has_served = predecessor is not None and predecessor.controller.served
        self._terminal = TerminalMonitor(has_controlling_terminal, sighup_ignored=resources.sighup_ignored)
        self.links = links = build_links(
            lambda: self.settings, resources, predecessor, self._open_public_port, previous.next_event_id
        )
        port = int(resources.listeners[0].getsockname()[1])
        self._record_start(resources, port, previous)
        self._reloader = Reloader(sources, settings, self._apply_settings, links.events)
        self._persistence = Persistence(links, resources.snapshot_record, predecessor)
        self._restart_gate = RestartGate(links.get_settings, self._is_starting)
        url = local_url(settings.host, port, secure=settings.tls is not None)
        self.plane = SupervisorControlPlane(links, self._persistence, self._reloader, url)
        self._history = HistoryWriter(
            self.plane, settings, links.runtime.path, lambda: self._has_served or bool(previous.crashed)
        )
        app = make_control_app(self.plane)
        watchdog = None if settings.watchdog is WatchdogMode.OFF else links.head_node.watchdog_handler
        public, internal = (
            self._restart_gate.wrap_app(app, links.runtime.relay_socket),
            build_watchdog_app(app, watchdog),
        )
        self._http = HttpServers(public, internal, resources.listeners, settings, links.tasks)
        self._control = ControlServer(links.ranks, links.frontend, links.agents if settings.hosts_listen else None)
        links.loop.exit.add_done_callback(lambda _: self._release_waiters())
        if predecessor is not None:
            stopping = predecessor.controller.stop_by is not None
            state = choose_gate_state(has_served=self._has_served, stopping=stopping, frontend_ready=False)
            self._restart_gate.set_state(state)

    def _record_start(self, resources: SupervisorResources, port: int, previous: PreviousDaemon) -> None:
        links = self.links
        if self._predecessor is not None:
            links.events.record("supervisor_replaced", {"lives": resources.generation, "version": __version__})
            links.metrics.record_restart("supervisor")
            return
        if (crashed := previous.crashed) is not None:
            record_restart(links.events, links.metrics, "crash")
            links.frontend.record_lost(crashed.in_flight, "the daemon crashed")
        fields = {"host": self.settings.host, "port": port, "runtime_dir": str(links.runtime.path)}
        links.events.record("starting", fields | {"last_exit": previous.last_exit, "last_fault": previous.last_fault})

    async def run(self) -> int:
        """Serve until stopped and return the exit code. Raise ElasticError if startup fails."""
        links, result = self.links, p.Exit(1, "an internal error; the log has the details")
        history = asyncio.create_task(
            run_with_restart("history", partial(self._history.run, links.loop.wait_out_recovery))
        )
        try:
            await self._start()
            result = await self._serve()
            links.master.send(DaemonExiting())
            self._http.close()
            await self._control.close()
            return result.code
        except Exception as error:
            if self._predecessor is not None and not isinstance(error, ElasticError):
                links.loop.on_unexpected_error(error)
            if isinstance(error, ElasticError):  # a refusal may quote a key, and bundles include the reason
                is_refusal = isinstance(error, ConfigError)
                result = p.Exit(
                    error.exit_code, "its settings were refused; the log says why" if is_refusal else str(error)
                )
            raise
        finally:
            history.cancel()
            await self._clean_up()
            await self._history.close(result)

    async def _clean_up(self) -> None:
        """Let children and tasks finish before the master process removes the runtime directory."""
        links = self.links
        links.master.send(DaemonExiting())
        await links.head.close()
        await links.head_node.close()
        links.tasks.spawn(self._persistence.writer.flush())  # a disk that was full may have space now
        await links.frontend_process.wait(CLEANUP_TIMEOUT_S)
        await links.tasks.drain(CLEANUP_TIMEOUT_S)

    # Startup

    async def _start(self) -> None:
        """Start the controller, unless the daemon is stopped first."""
        links, loop, is_first = self.links, asyncio.get_running_loop(), self._predecessor is None
        # Defer SIGHUP instead of dropping it: it may revoke a key.
        deferred_sighups: list[int] = []
        signal.signal(signal.SIGHUP, lambda signum, _: deferred_sighups.append(signum))

        def handle_sighups() -> None:
            loop.add_signal_handler(signal.SIGHUP, self._on_sighup)
            if deferred_sighups:
                loop.call_soon(self._on_sighup)

        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, self._request_stop)
        loop.add_signal_handler(RESTART_SIGNAL, self._request_restart)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)
        await links.head_node.connect()
        await self._control.start(links.runtime.control_socket)
        if is_first:
            self._http.open_internal(links.runtime.http_socket)
            if self.settings.leader_lease is None:  # a standby leaves clients in the listen backlog
                self._http.open_public()
            handle_sighups()

        startup = Startup(links, self._persistence, self._predecessor, self._open_public_port)
        if (prepared := await self._prepare(startup)) is None:
            return
        self._started_at = links.head.elected_at or self._started_at  # the time as a standby does not count
        controller, actions = await startup.create_controller(prepared)
        if not is_first:  # before the first membership, on which the front end forwards the requests that it has held
            self._http.open_internal(links.runtime.http_socket)
        executor = ActionExecutor(
            controller, links, self._persistence, self.plane.operations, self._http, self._restart_gate
        )
        links.loop.start(controller, executor, actions)
        links.head_node.start(0.0 if is_first and prepared.adoption is None else WATCHDOG_START_DELAY_S)
        if not is_first:
            if self._persistence.barred != self._persistence.writer.barred_on_disk:
                self._persistence.store(p.StoreBarred(self._persistence.barred))
            handle_sighups()

    def _is_starting(self) -> bool:
        """For a gateway that finds no front end. The controller ends a start that takes too long."""
        loop = self.links.loop
        return self.links.systemd.makes_progress if loop.controller is None else not loop.controller.stop_requested

    async def _prepare(self, startup: Startup) -> Prepared | None:
        """Return None if the daemon is stopped first."""
        preparing = asyncio.create_task(startup.prepare())
        # A stop leaves the task unawaited. Retrieve its exception, or asyncio would log it.
        preparing.add_done_callback(lambda task: task.cancelled() or task.exception())
        await self.links.systemd.wait_during_startup(preparing, self.links.loop.exit)
        if not preparing.done():
            return None
        if preparing.exception() is not None:
            await self._control.close()  # or asyncio logs a traceback for each child that is still connected
        return await preparing

    # Serving

    async def _serve(self) -> p.Exit:
        gc.collect()
        gc.freeze()  # scanning these long-lived objects would block the loop for 0.1 s
        jobs = [asyncio.create_task(run_with_restart(name, job)) for name, job in self._background_jobs()]
        try:
            result = await self.links.loop.run(self._poll, self._extend_compile_deadlines)
        finally:
            for job in jobs:
                job.cancel()
        self.links.events.record("stopped", {"code": result.code, "reason": result.reason})
        return result

    def _background_jobs(self) -> Iterator[tuple[str, CoroutineFactory]]:
        links, settings = self.links, self.settings
        yield "loop_lag", partial(monitor_loop_lag, links.metrics.loop_lag.observe)
        yield "state_writer", self._persistence.writer.retry_failed_writes
        if settings.runtime_lora:
            yield "adapters", links.adapters.run
        if settings.host_copies_enabled:
            yield "resident_checkpoint", partial(keep_checkpoint_cached, self._needs_checkpoint, links.nodes.broadcast)
        if settings.host_copies_for_peers:
            classifier = CopyClassifier(links.loop.placement, links.nodes.send)
            yield "copy_classification", partial(classifier.run, links.loop.wait_out_recovery)
        if (tls := settings.tls) is not None and settings.enable_ssl_refresh:
            yield "ssl_refresh", partial(watch_files, tls.files, partial(self._renew_certificate, tls))

    def _needs_checkpoint(self) -> bool:
        return needs_cached_checkpoint(self.settings, self.links.loop.health_snapshot())

    def _poll(self) -> None:
        """Send heartbeats, and look for failures that send no notification."""
        links, controller, now = self.links, self.links.loop.controller, time.monotonic()
        links.systemd.tick(controller)
        if controller is None:
            return
        if not self._has_served and controller.status in SERVING_STATUSES:
            self._has_served = True
            links.events.record("serving", {"url": self.plane.url, "seconds": round(now - self._started_at, 1)})
        self._terminal.poll(now)
        links.agents.check_timeouts(now, controller.can_serve_without)
        if not controller.frontend.is_ready:
            links.frontend.hang_detector.reset()  # its startup has a separate deadline
        elif links.frontend.hang_detector.check_hung(now, HANG_TIMEOUT_S):
            links.events.record("frontend_hung", {"seconds": HANG_TIMEOUT_S})
            links.frontend_process.kill(dump_stacks=True)

    def _extend_compile_deadlines(self, controller: Controller, now: float) -> None:
        """Extend the deadlines of ranks that cannot request time because a compiler blocks them or a TP worker."""
        links = self.links
        local = [identity for identity, pids in links.head_node.ranks.pids.items() if any(map(is_compiling, pids))]
        remote = [identity for identity in links.roster.worker_ranks if links.agents.pages.is_compiling(identity[1])]
        for identity in (*local, *remote):
            if controller.is_starting(identity):
                links.loop.dispatch(p.RankReading(*identity), now)
            else:  # a single bounded extension, because clients are waiting
                links.loop.dispatch(p.RankBusy(*identity, controller.epoch, MAX_BUSY_EXTENSION_S), now)

    def _open_public_port(self) -> None:
        if not self.links.loop.exit.done():
            self._http.open_public()

    # Reloading

    def _on_sighup(self) -> None:
        """Reload the settings, or stop if the signal comes from a closing terminal."""
        if self._terminal.has_closed(now := time.monotonic()):
            return self._request_stop("the terminal was closed")
        with contextlib.suppress(ConfigError):  # an event has the reason
            self.plane.begin_reload()
        self.links.master.send(SighupHandled(now))

    def _apply_settings(self, settings: Settings, changed: tuple[str, ...]) -> None:
        links = self.links
        self._http.apply_settings(settings)  # first, because it raises for an unusable certificate
        self.settings = settings
        self._persistence.save_snapshot()  # or the next supervisor would accept revoked keys
        if "log_level" in changed:
            configure_logging(settings.log_level)
            links.ranks.set_log_level(settings.log_level)
        in_handover = links.frontend.settings.in_handover
        links.frontend.apply_settings(replace(make_frontend_settings(settings), in_handover=in_handover))

        def set_policy(controller: Controller) -> tuple[p.Action, ...]:
            controller.capacity.gpus.set_probation(settings.gpu_probation)
            return controller.set_policy(update_policy(controller.core.policy, settings), time.monotonic())

        links.loop.decide(set_policy)

    def _renew_certificate(self, tls: TlsConfig) -> None:
        try:
            tls.check()
            self._apply_settings(self.settings, ())
            self.links.events.record("certificate_renewed", {})
        except ConfigError as error:  # keep the current certificate
            self.links.events.record("certificate_unreadable", {"reason": str(error)})

    # Stopping

    def _request_restart(self) -> None:
        """Stop, but leave the ranks of worker nodes to the next head."""
        self.links.agents.keeps_ranks = self.settings.hosts_listen is not None
        self._request_stop("restarting")

    def _request_stop(self, cause: str | None = None) -> None:
        """Begin a graceful shutdown. The daemon exits even if notifying another process fails."""
        if not self.links.loop.has_ranks:
            return self.links.loop.finish(p.Exit(0, f"stopped while starting{f': {cause}' if cause else ''}"))
        if self.links.agents.keeps_ranks:
            self.links.tasks.spawn(self._hand_over(cause))
        else:
            self._begin_shutdown(cause)

    async def _hand_over(self, cause: str | None) -> None:
        """Have gateways keep the running requests for the next head, if that will serve soon. Otherwise they drain."""
        links = self.links
        links.agents.announce_shutdown(self.settings.shutdown_timeout + ABORT_TIMEOUT_S)
        if await links.head.prepare_handover(self._reloader.sources):
            links.frontend.apply_settings(replace(links.frontend.settings, in_handover=True))
        self._begin_shutdown(cause)

    def _begin_shutdown(self, cause: str | None) -> None:
        links, timeout_s = self.links, self.settings.shutdown_timeout
        try:
            links.agents.announce_shutdown(timeout_s + ABORT_TIMEOUT_S)
            links.loop.dispatch(p.StopRequested(timeout_s, cause))
            self._release_waiters()
            links.systemd.notify_stopping(timeout_s)
        except Exception as error:
            log.error("shutdown_error", error=f"{type(error).__name__}: {error}")
            if links.loop.controller is None or not links.loop.controller.stop_requested:
                links.loop.finish(p.Exit(1, f"stopped without draining: {error}"))

    def _release_waiters(self) -> None:
        """Complete all long-running control requests, which would delay the shutdown of the HTTP servers."""
        self.plane.operations.close("the daemon is stopping")
        self.links.events.close()
        self._restart_gate.set_state(GateState.REFUSE)


async def run_supervisor(resources: SupervisorResources, settings: Settings, sources: SettingsSources) -> int:
    """Run the first supervisor, or take over from the previous one, and return the daemon's exit code."""
    install_caller_runs_executor()
    predecessor = load_snapshot(resources.snapshot_record)
    if predecessor is not None:
        settings = predecessor.settings
        configure_logging(settings.log_level)
    previous = await restore_history(settings, resources) if predecessor is None else PreviousDaemon()
    return await Supervisor(settings, sources, resources, predecessor, previous).run()
