"""The supervisor: the impure shell around the controller.

It owns the rendezvous store, its HTTP servers (`http_servers.py`), and the watchdog; the keeper (`host/keeper.py`) has
the listening socket, the runtime directory and the zygote. It turns what happens into events for the controller and
carries out the actions that come back, in order.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, get_args

import structlog

from elastic_daemon import __version__
from elastic_daemon.api.addresses import url_of
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.api.routes.operations import OperationDesk
from elastic_daemon.api.routes.recovery_history import RecoveryHistory
from elastic_daemon.api.ssl_refresh import watch_files
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.gpu_pool import GpuPool, host_of
from elastic_daemon.controller.health import HealthView
from elastic_daemon.controller.pace import Pace
from elastic_daemon.controller.placement_view import PlacementView
from elastic_daemon.controller.policy import PARTING_S, PATIENCE_S
from elastic_daemon.controller.spreading import plan_spread
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError, StartError
from elastic_daemon.host.checkpoint_watch import watch_checkpoint
from elastic_daemon.host.children import Processes
from elastic_daemon.host.keeper import EXIT_BROKEN, HANDED_ON, Kept
from elastic_daemon.host.launcher import Zygote
from elastic_daemon.host.links.hub import name_store
from elastic_daemon.host.resident_checkpoint import keep_resident
from elastic_daemon.host.silence import HUNG_S
from elastic_daemon.host.watchdog.gpus import VISIBLE
from elastic_daemon.host.watchdog.side import WatchdogSide
from elastic_daemon.loose_threads import in_loose_thread
from elastic_daemon.settings.settings import Device, Settings
from elastic_daemon.settings.sources import Sources
from elastic_daemon.settings.tls import Tls
from elastic_daemon.supervisor.copy_eviction import CopyEviction
from elastic_daemon.supervisor.fork_orders import frontend_order, rank_order
from elastic_daemon.supervisor.frontend_link import FrontendLink, frontend_settings
from elastic_daemon.supervisor.hosts import Hosts, Terms, life_of_daemon
from elastic_daemon.supervisor.http_servers import Answering
from elastic_daemon.supervisor.keeper_line import KeeperLine
from elastic_daemon.supervisor.rank_peers import RankPeers, rank_exit
from elastic_daemon.supervisor.reload import Reloader
from elastic_daemon.supervisor.rendezvous_store import RendezvousStore
from elastic_daemon.supervisor.start_policy import Configured, configuration, configure, question_of, with_settings
from elastic_daemon.supervisor.state_writer import StateWriter
from elastic_daemon.supervisor.succession import BACK_S, Unheard, Will, read_will, write_will
from elastic_daemon.supervisor.systemd import SERVING, ServiceManager
from elastic_daemon.supervisor.terminal import Terminal
from elastic_daemon.supervisor.terms import terms
from elastic_daemon.tasks import Chore, Tasks, keep_up
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.telemetry.loop_lag import watch_lag
from elastic_daemon.telemetry.metrics import Metrics
from elastic_daemon.wire.control_server import ControlServer
from elastic_daemon.wire.keeper_messages import DirFound, Unfit
from elastic_daemon.wire.rank_messages import RankAction, Rendezvous
from elastic_daemon.wire.zygote_messages import Judged, LivingChild, ModelFiles, Reach, Reached, TellFiles
from watchdog.heartbeat.process import compiles
from watchdog.notify import Notifier
from watchdog.terminal import has_terminal
from watchdog.threads import get_by_without_threads

log = structlog.get_logger(__name__)

HEARTBEAT_S = 0.5

SETTLE_TIMEOUT_S = 3.0

WATCH_AFTER_S = 1.0
"""After a takeover: the start of a watchdog would compete with ranks that regroup."""


class Supervisor:
    def __init__(self, settings: Settings, sources: Sources | None = None) -> None:
        """`sources`: what the settings came from, to be read anew on SIGHUP."""
        self.settings = settings
        self.events = EventLog()
        self.metrics = Metrics()
        self.recoveries = RecoveryHistory()
        self.model = settings.model or "tiny-moe"
        self.min_ranks = 1
        self.max_ranks = settings.most_ranks
        self.automation = True
        self.operations = OperationDesk(self.tell)
        self._state = StateWriter(settings, self._write_will)
        self._legacy: p.Legacy | None = None
        self._started = time.monotonic()
        self._has_served = False
        self.service = ServiceManager(settings)
        self._controller: Controller | None = None
        self._frontend = FrontendLink(self.events, self.metrics, self.tell)
        self._hosts = Hosts(self.events, self.tell, settings.runtime_dir)
        self._hosts.on_rank_exit = self._rank_exited
        self._hosts.explain = self._frontend.explain
        self._hosts.forget = self._forget
        self._hosts.fullest = settings.local_ranks if settings.survive_hosts else None
        self._ranks = RankPeers(self._frontend, self._hosts, self.metrics, self.tell, settings.log_level)
        self._unheard = Unheard()
        self._earlier: dict[str, Any] = {}
        self._will: Will | None = None
        self._preparing = "importing the engine"
        self._children: tuple[LivingChild, ...] = ()
        """Those of the supervisor before this one."""
        self._exit: asyncio.Future[p.Exit]
        self._tasks = Tasks(self._broken)
        self._wake = asyncio.Event()
        self.reloader = Reloader(sources, settings, self._adopt, self.events)
        self.reloader.around = partial(self.service.reloading, self._frontend.when_adopted)

    async def run(self, kept: Kept, will: Will | None = None) -> int:
        """Serve until stopped. `will`: of the supervisor before this one, whose ranks and front end live.

        Returns the exit code; raises ElasticError when the start fails at once.
        """
        loop = asyncio.get_running_loop()
        get_by_without_threads()
        # Until there is something to reload. An order that comes in a takeover waits for its end: it may revoke a key.
        hang_ups: list[int] = []
        before = signal.signal(signal.SIGHUP, signal.SIG_IGN if will is None else lambda one, _: hang_ups.append(one))
        self._terminal = Terminal(has_terminal, ignored=before is signal.SIG_IGN)
        self._exit = loop.create_future()
        if will is not None:
            self._inherit(will)
        self._estate = kept.record
        self._runtime, self._listeners = kept.runtime, kept.listeners
        self.port = int(self._listeners[0].getsockname()[1])
        self._ranks.fence = kept.fence
        self._keeper = KeeperLine(kept.line, self._dir_found, lambda: self._tasks.spawn(self._be_replaced()))
        self._has_served = will is not None and will.legacy.served
        known = kept.known and self._has_served
        self.service.notifier = Notifier(kept.service, self._keeper.notify, ready=known)
        self.service.prove = self._keeper.alive
        self.events.keep_in(kept.events)
        self.recoveries.keep_in(kept.recoveries)
        self._earlier = self.recoveries.latest
        if will is None:
            place = {"host": self.settings.host, "port": self.port, "runtime_dir": str(self._runtime.path)}
            self.events.record("starting", place)
        else:
            self.events.record("supervisor_replaced", {"lives": kept.lives, "version": __version__})
        self._zygote = Zygote(kept.zygote, lambda news: self._gets_on(str(news)))
        self._processes = Processes(
            self._zygote,
            self._tasks,
            self.events,
            self._rank_exited,
            self._frontend_gone,
            lambda status: self.tell(p.FrontendExited(status)),
        )
        self._processes.on_rank_reaped = self._frontend.explain
        self._ranks.follow = self._follow_rank
        self._watch = WatchdogSide(self.settings, self, None if will is None else will.watch)
        if will is not None:
            self._watch.barred = will.barred
        self._hosts.judge = self._watch.judge
        self._hosts.on_download = self._gets_on
        try:
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, self._stop_requested)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDED_ON)
            await self._zygote.connect(
                lambda: self._finish(p.Exit(1, "the zygote has ended, and its children with it"))
            )
            control = ControlServer(self._ranks, self._frontend, self._hosts if self.settings.hosts_listen else None)
            await control.start(self._runtime.control_socket)
            app = make_control_app(self)
            self._answering = Answering(
                app, self._watch.routes_before(app), self._listeners, self.settings, self._tasks
            )
            if will is None:
                self._answering.open_internal(self._runtime.http_socket)
                self._answering.open_public()
                loop.add_signal_handler(signal.SIGHUP, self._hung_up)
            preparing = asyncio.create_task(self._prepare(will))
            preparing.add_done_callback(_hear)  # nobody waits for it when the daemon is stopped meanwhile
            either: set[asyncio.Future[Any]] = {preparing, self._exit}
            await self.service.prepare(either)
            judged = None
            if preparing.done():
                if preparing.exception() is not None:
                    await control.close()  # or asyncio writes a traceback for each child that is still connected
                store, configured = await preparing
                judged = configured.judged
                self._ranks.meet_at(store.place)
                if will is None:
                    self._tasks.spawn(self._watch.run())
                    self._begin(configured)
                else:
                    await self._take_over(configured, will, store.place)
                    loop.add_signal_handler(signal.SIGHUP, self._hung_up)
                    if hang_ups:
                        loop.call_soon(self._hung_up)
                    loop.call_later(WATCH_AFTER_S, lambda: self._tasks.spawn(self._watch.run()))
            ended = await self._supervise(judged)
            self._keeper.ending()
            self._answering.close()
            await control.close()
            return ended.code
        except Exception as error:
            if will is not None and not isinstance(error, ElasticError):
                self._break_down(error)
            raise
        finally:
            self._keeper.ending()
            await self._watch.close()
            self._zygote.stop()
            await self._settle()

    def _inherit(self, will: Will) -> None:
        """Before anybody can connect."""
        self._will = will
        hosts = {(rank.rank, rank.incarnation): host_of(next(iter(rank.gpus), "")) for rank in will.legacy.ranks}
        self._hosts.expected = {identity: host for identity, host in hosts.items() if host}
        self._frontend.adopt(frontend_settings(will.settings))  # it may have missed a reload that has revoked a key

    async def _settle(self) -> None:
        """See the children's ends, and let tasks finish, before the runtime directory goes."""
        self._tasks.spawn(self._state.flush())  # a disk that was full may have room now
        await self._processes.wait_all(SETTLE_TIMEOUT_S)
        await self._tasks.settle(SETTLE_TIMEOUT_S)

    async def _prepare(self, will: Will | None) -> tuple[RendezvousStore, Configured]:
        """All that takes a while before there is anything to control."""
        configuring = self._configure() if will is None else self._find_children(will)
        store, configured, _ = await asyncio.gather(
            in_loose_thread(RendezvousStore), configuring, self._watch.prepare()
        )
        await self._watch.simulate(configured.judged.shards)
        if self.settings.hosts_listen is not None:
            await self._meet_hosts(store.place, configured, will)
        return store, configured

    def _gets_on(self, doing: str) -> None:
        self._preparing = doing
        self.service.gets_on(doing)

    async def _configure(self) -> Configured:
        configured = await configure(self._zygote, self.settings, self.events)
        if not (await self._zygote.ask(Reach(str(self._runtime.home)), Reached)).reached:
            self._runtime.stay_at_path()
            self._keeper.stay_at_path()
        return configured

    async def _meet_hosts(self, store: Rendezvous, configured: Configured, will: Will | None) -> None:
        """Let agents take part. The first time, wait for as many as there are ranks without a place here."""
        settings = self.settings
        name_store(self._runtime.scratch, (store.host, store.port))
        files = await self._zygote.ask(TellFiles(), ModelFiles)
        question = replace(question_of(settings), commit=configured.judged.commit)  # its branch may move on
        terms = Terms(life_of_daemon(), question, configured.judged, files.digest)
        if will is not None:
            return self._hosts.agree_on(terms)
        self._hosts.with_theirs(p.GpusSeen(tuple(p.GpuSeen(gpu, True) for gpu in self._watch.uuids or ())))
        if settings.device is Device.CUDA:
            self._hosts.ranks_per_gpu = settings.ranks_per_gpu
        self._hosts.agree_on(terms)
        if (missing := settings.data_parallel_size - self._room_here(configured.judged.shards)) > 0:
            self._gets_on(f"waiting for further hosts: {missing} ranks have no place here")
            self.events.record("waiting_for_hosts", {"ranks": missing, "hosts_listen": settings.hosts_listen})
            await self._hosts.until_room(missing, settings.start_timeout)

    def _room_here(self, shards: int) -> int:
        """How many ranks this host has a place for. Raises StartError, ConfigError."""
        settings, uuids = self.settings, self._watch.uuids
        if settings.device is Device.CPU:
            return settings.local_ranks or settings.data_parallel_size
        if uuids is None:
            raise StartError("--hosts-listen: the driver does not say which GPUs this host has")
        room = len(uuids) * settings.ranks_per_gpu // shards
        ranks = settings.local_ranks or room
        if ranks < room:
            raise ConfigError(
                f"--local-ranks {settings.local_ranks}: this host has GPUs for {room}: name fewer in {VISIBLE}, or "
                "leave the flag out"
            )
        if ranks > room:  # one that has failed must not keep the daemon from starting
            log.warning("gpus_missing", reason=f"--local-ranks {ranks}: this host goes on with GPUs for {room}")
        return room

    async def _find_children(self, will: Will) -> Configured:
        """Of the supervisor before this one."""
        living = await self._zygote.take_over(self.settings.start_timeout)
        assert living.judged is not None, "there is no will before the model is configured"
        self._children = living.children
        return configuration(living.judged, self.settings, len(will.legacy.wanted))

    def _begin(self, configured: Configured) -> None:
        controller = self._make_controller(configured)
        self._carry_out(controller.start(time.monotonic()))
        if not self.automation:
            self.tell(p.AutomationSwitched(False))

    def _make_controller(self, configured: Configured) -> Controller:
        settings, judged = self.settings, configured.judged
        self.model, self.min_ranks = configured.model, configured.min_ranks
        self._policy = with_settings(configured.policy, settings)  # which may have been reloaded meanwhile
        self._state.begin_with(self._watch.barred if self._will is None else self._will.barred_on_disk)
        uuids = None if self._watch.uuids is None else (*self._watch.uuids, *self._hosts.gpus)
        self._gpus = GpuPool(
            uuids, settings.ranks_per_gpu, settings.gpu_probation, self._watch.barred, judged.shards, judged.widths
        )
        self._controller = Controller(self._policy, time.monotonic(), self._gpus)
        self._hosts.can_serve_without = self._controller.can_serve_without
        return self._controller

    async def _take_over(self, configured: Configured, will: Will, store: Rendezvous) -> None:
        """Ranks and front end have gone on without a supervisor."""
        legacy, unheard = will.legacy, self._unheard
        living = self._processes.adopt(self._children, {(rank.rank, rank.incarnation) for rank in legacy.ranks})
        ready = {(rank.rank, rank.incarnation) for rank in legacy.ranks if rank.ready}
        if self._hosts.expected:
            if legacy.stop_by is None:
                able = ready & (living | self._hosts.expected.keys())
                self._hosts.can_serve_without = lambda away: len(able.difference(away)) >= configured.min_ranks
            self._gets_on("waiting for further hosts to come back")
            back = asyncio.create_task(self._hosts.until_back(BACK_S))
            await self.service.prepare({back})  # or the keeper would take this one for hung
            living |= back.result()
            self._ranks.meet_at(store)
        await unheard.until_back(ready & living, self._processes.has_frontend)
        frontend = self._processes.has_frontend and (
            FrontendState.READY if unheard.frontend_is_ready else FrontendState.STARTING
        )
        self.automation = legacy.automatic
        controller = self._make_controller(configured)
        self._answering.open_internal(self._runtime.http_socket)
        if frontend is not FrontendState.READY:
            self._answering.open_public()
        copies = self._runtime.copied_experts()
        now = time.monotonic()
        not_found = self._runtime.trouble  # the keeper tells only of changes
        self._carry_out(controller.resume(now, legacy, living, frontend or FrontendState.DOWN, copies, not_found))
        if will.barred != will.barred_on_disk:
            self._remember(p.StoreBarred(dict(self._gpus.barred)))
        for event in unheard.take():
            self.tell(event)

    async def _supervise(self, judged: Judged | None) -> p.Exit:
        """The control loop: sends Tick when something is due, and proves with each turn that it lives.

        `judged`: the model, if the start has come as far as that.
        """
        gc.collect()
        gc.freeze()  # what is here stays: to look for garbage in it would stop the loop for a tenth of a second
        beside = [asyncio.create_task(keep_up(name, work)) for name, work in self._chores(judged)]
        try:
            await self._turn()
        except Exception as error:
            self._break_down(error)
        finally:
            for task in beside:
                task.cancel()
        ended = self._exit.result()
        self.events.record("stopped", {"code": ended.code, "reason": ended.reason})
        return ended

    def _chores(self, judged: Judged | None) -> Iterator[tuple[str, Chore]]:
        yield "loop_lag", partial(watch_lag, self.metrics.loop_lag)
        yield "state_writer", self._state.catch_up
        yield "checkpoint_watch", partial(watch_checkpoint, lambda: judged)
        if judged is not None and judged.directory and self.settings.keeps_checkpoint:
            keeping = partial(
                keep_resident,
                Path(judged.directory),
                self._wants_checkpoint,
                self._hosts.keep_checkpoints,
                vllm_flags=self.settings.vllm_flags,
            )
            yield "resident_checkpoint", keeping
        if self.settings.copies_experts:
            yield "copy_eviction", CopyEviction(self._runtime, self.placement, self.tell).run
        if (tls := self.settings.tls) is not None and self.settings.enable_ssl_refresh:
            yield "ssl_refresh", partial(watch_files, tls.files, partial(self._renew_certificate, tls))

    def _wants_checkpoint(self) -> bool:
        """Not while ranks start or recover, and need the disk themselves; nor while copies leave a loss nothing to
        read."""
        if (now := self.snapshot()) is None or now.status not in SERVING:
            return False
        return not (self.settings.copies_experts and now.expert_safety)

    def _break_down(self, error: Exception) -> None:
        """After a defect of this process, half of something may be done. Another one begins anew, from what is so."""
        log.error("supervisor_failed", exc_info=error)
        self._broken(f"{type(error).__name__}: {error}")

    def _broken(self, error: str) -> None:
        """Let another one take over, if this one has come as far as that."""
        if (self._controller is None and self._will is None) or self._exit.done():
            return self._finish(p.Exit(1, error))
        log.error("supervisor_broken", error=error)
        sys.stderr.flush()
        os._exit(EXIT_BROKEN)

    async def _turn(self) -> None:
        pace = Pace(time.monotonic())
        while not self._exit.done():
            self.service.turn(self._controller)
            if not self._has_served and self._controller is not None and self._controller.status in SERVING:
                self._has_served = True
                self.events.record("serving", {"url": self._url, "seconds": round(time.monotonic() - self._started, 1)})
            deadline = self._controller.next_deadline() if self._controller is not None else None
            delay = HEARTBEAT_S if deadline is None else min(HEARTBEAT_S, max(0.0, deadline - time.monotonic()))
            self._wake.clear()
            waker = asyncio.ensure_future(self._wake.wait())
            either: set[asyncio.Future[Any]] = {waker, self._exit}
            await asyncio.wait(either, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            waker.cancel()
            self._look_around(time.monotonic())
            now = time.monotonic()  # once: to stand still between here and the end must make nobody late
            if (stalled_s := pace.stalled_s(now, delay)) > 0.0:
                self.tell(p.Stalled(stalled_s), now)
            if deadline is not None and now >= deadline:
                self._speak_for_compilers(now)
                self.tell(p.Tick(), now)

    def _speak_for_compilers(self, now: float) -> None:
        """A rank cannot ask for time while a library's compiler holds it up, or one of its followers does."""
        assert self._controller is not None
        here = (identity for identity, pids in self._processes.rank_pids.items() if any(map(compiles, pids)))
        for identity in (*here, *self._hosts.compiling):
            if self._controller.is_starting(identity):
                self.tell(p.RankReading(*identity), now)
            else:  # once: clients wait
                self.tell(p.RankBusy(*identity, self._controller.epoch, PATIENCE_S), now)

    def _hung_up(self) -> None:
        """SIGHUP is an order to reload, and what a terminal that closes sends to whoever was started in it."""
        if self._terminal.has_closed(time.monotonic()):
            return self._stop_requested("the terminal was closed")
        self.reloader.reload()

    def _stop_requested(self, cause: str | None = None) -> None:
        """The daemon ends, whatever comes of those who are told."""
        if self._controller is None and self._will is None:
            return self._finish(p.Exit(0, f"stopped while starting{f': {cause}' if cause else ''}"))
        try:
            self._hosts.stopping(self.settings.shutdown_timeout + PARTING_S)
            self.tell(p.StopRequested(self.settings.shutdown_timeout, cause))
            self._release_readers()
            self.service.stopping(self.settings.shutdown_timeout)
        except Exception as error:
            log.error("stop_disturbed", error=f"{type(error).__name__}: {error}")
            if self._controller is None or not self._controller.ending:
                self._finish(p.Exit(1, f"stopped, and could not drain: {error}"))

    def _finish(self, ended: p.Exit) -> None:
        if not self._exit.done():
            self._exit.set_result(ended)
        self._release_readers()

    def _release_readers(self) -> None:
        """Who waits for something would hold up the end of the servers."""
        self.operations.close("the daemon stops")
        self._keeper.end_upgrades("the daemon stops")
        self.events.end()

    def tell(self, event: p.Event, at: float | None = None) -> None:
        """`at`: when this was so; None: it is so now."""
        if isinstance(event, p.FrontendReady):
            self._answering.close_public()
        if self._controller is None:
            self._unheard.add(event)
        elif not self._exit.done():
            if isinstance(event, p.GpusSeen):
                event = self._hosts.with_theirs(event)
            elif isinstance(event, p.RankFailed | p.RankExited):
                self._note_end(self._controller, (event.rank, event.incarnation))
            try:
                self._carry_out(self._controller.handle(event, time.monotonic() if at is None else at))
            except Exception as error:
                self._break_down(error)
            self._wake.set()

    def _note_end(self, controller: Controller, identity: p.Identity) -> None:
        """Before the controller hears of it: afterwards the GPUs of the rank may be those of its next process."""
        if controller.core.is_current(identity):
            self._watch.see_end(identity[1], self._gpus.of(identity[0]))

    def acquit(self, incarnation: int) -> None:
        self._frontend.acquit(incarnation)

    def _adopt(self, settings: Settings, names: tuple[str, ...]) -> None:
        """Go on with settings of which `names` have changed."""
        self._answering.adopt(settings)  # first: it may find that a certificate cannot be used
        self.settings = settings
        self._write_will()  # or the next supervisor would take keys that were revoked
        if "log_level" in names:
            configure_logging(settings.log_level)
            self._ranks.set_log_level(settings.log_level)
        self._frontend.adopt(frontend_settings(self.settings))
        if self._controller is not None and not self._exit.done():
            self._gpus.try_out(settings.gpu_probation)
            self._policy = with_settings(self._policy, settings)
            self._carry_out(self._controller.adopt(self._policy, time.monotonic()))
            self._wake.set()

    def _renew_certificate(self, tls: Tls) -> None:
        try:
            tls.check()
            self._adopt(self.settings, ())
            self.events.record("certificate_renewed", {})
        except ConfigError as error:  # it goes on with the certificate that it has
            self.events.record("certificate_unreadable", {"reason": str(error)})

    def set_automation(self, enabled: bool) -> None:
        self.automation = enabled
        self.tell(p.AutomationSwitched(enabled))

    async def upgrade(self) -> str:
        """Have a supervisor with the code that is installed now. Returns its version: it begins when this one resigns.

        Raises StartError.
        """
        if self._estate.read() is None:
            raise StartError("the daemon is still starting, and has nothing yet to hand over: try again when it serves")
        self._tasks.spawn(self._state.flush())  # while the heir starts, which would not write the target again
        heir = await self._keeper.upgrade(terms())
        if isinstance(heir, Unfit):
            self.events.record("upgrade_failed", {"reason": heir.reason})
            raise StartError(heir.reason)
        return heir.version

    def resign(self) -> None:
        self._keeper.resign()

    async def _be_replaced(self) -> None:
        """After a restart of the service, which is to renew code and settings: unless that takes other ranks."""
        try:
            if waiting := self.reloader.read():
                raise StartError(f"only new ranks can have these new settings: {', '.join(waiting)}")
            if not self.automation:
                self.set_automation(True)
            await self.upgrade()
        except StartError as error:
            self._keeper.refuse(str(error))
        else:
            self.resign()

    def release_gpu(self, uuid: str) -> None:
        self._hosts.release_gpu(self._watch.release_gpu(uuid, self._hosts.gpus))
        self._write_will()  # the watchdog may not have heard of it yet

    def _carry_out(self, actions: tuple[p.Action, ...]) -> None:
        for action in actions:
            self._handlers[type(action)](self, action)

    def _start_rank(self, action: p.StartRank) -> None:
        self._tasks.spawn(self._fork_rank(action))

    def _look_around(self, now: float) -> None:
        """At what may go without a word."""
        self._terminal.look(now)
        self._hosts.look(now)
        if self._controller is None or not self._controller.frontend.is_ready:
            self._frontend.silence.end()  # its start has a deadline of its own
        elif self._frontend.silence.is_too_long(now, HUNG_S):
            self.events.record("frontend_hung", {"seconds": HUNG_S})
            self._processes.kill_hung_frontend()

    def _dir_found(self, found: DirFound) -> None:
        if found.moved or found.trouble != self._runtime.trouble:
            self._runtime.trouble = found.trouble
            path = str(self.settings.runtime_dir)
            self.events.record("runtime_dir_lost", {"runtime_dir": path, "trouble": found.trouble})
            self.tell(p.RuntimeDirLost(found.trouble))

    async def _fork_rank(self, action: p.StartRank) -> None:
        order = rank_order(action, self.settings, self._runtime)
        if self._hosts.start(action.gpus, order):
            return
        await self._keeper.look_at_dir()
        try:
            await self._processes.fork_rank(order)
        except ControlClosed:
            pass  # the end of the zygote is that of the daemon, and told elsewhere
        except ElasticError as error:
            self.tell(p.RankFailed(action.rank, action.incarnation, str(error), by_device=False))

    def _rank_exited(self, identity: p.Identity, ending: str | None) -> None:
        if ending is not None:
            self._frontend.explain(identity, ending)
        self.tell(rank_exit(identity, ending))
        self._forget(identity)

    def _forget(self, identity: p.Identity) -> None:
        self._ranks.forget(identity)
        self._frontend.forget(identity[1])
        self._watch.remove_page(identity[1])

    def _kill_rank(self, action: p.KillRank) -> None:
        identity = action.rank, action.incarnation
        if not self._hosts.end(identity, action.doubtful):
            self._processes.kill_rank(identity, action.doubtful)

    def _follow_rank(self, identity: p.Identity, lifeline: str) -> None:
        if not self._hosts.follow(identity, lifeline):
            self._processes.follow_rank(identity, lifeline)

    def _tell_rank(self, action: RankAction) -> None:
        self._ranks.tell(action)

    def _plan_spread(self, action: p.PlanSpread) -> None:
        async def plan() -> None:
            self.tell(await in_loose_thread(partial(plan_spread, action)))

        self._tasks.spawn(plan())

    def _publish(self, action: p.Publish) -> None:
        self._frontend.publish(action.membership)
        if action.membership.left_s is not None:  # the front end accepts nobody now: clients would wait until the end
            self._answering.open_public()

    def _start_frontend(self, _: p.StartFrontend) -> None:
        self._tasks.spawn(self._fork_frontend())

    async def _fork_frontend(self) -> None:
        await self._keeper.look_at_dir()
        try:
            await self._processes.fork_frontend(frontend_order(self.settings, self._runtime, self._listeners))
        except ControlClosed:
            pass
        except ElasticError as error:
            self.tell(p.FrontendExited(str(error)))

    def _frontend_gone(self) -> None:
        self._frontend.gone()
        if not self._exit.done():
            self._answering.open_public()

    def _kill_frontend(self, _: p.KillFrontend) -> None:
        self._processes.kill_frontend()

    def _record(self, action: p.RecordEvent) -> None:
        self.events.record(action.name, action.fields)

    def _recovery_done(self, action: p.RecoveryDone) -> None:
        report = action.report
        self.metrics.recovery(report)
        active = len(self._frontend.published.active) if self._frontend.published is not None else 0
        self.recoveries.record(report, active, time.time())
        seconds = {phase: round(spent, 4) for phase, spent in report.seconds.items()}
        self.events.record(
            "recovery_done", {"epoch": report.epoch, "kind": report.kind, "ranks": report.ranks, "seconds": seconds}
        )

    def _operation_changed(self, action: p.OperationChanged) -> None:
        self.operations.changed(action.report)

    def _bequeath(self, action: p.Bequeath) -> None:
        self._legacy = action.legacy
        self._write_will()

    def _write_will(self) -> None:
        if self._legacy is not None:
            barred = dict(self._gpus.barred), self._state.barred_on_disk
            write_will(self._estate, Will(self._legacy, self.settings, self._watch.memory, *barred))

    def _remember(self, action: p.StoreTarget | p.StoreBarred) -> None:
        self._write_will()  # the legacy may be the same, with other GPUs barred
        self._tasks.spawn(self._state.store(action))

    def _stop_all(self, _: p.StopAll) -> None:
        self._processes.kill_all()
        self._hosts.end_all()

    _handlers: ClassVar[dict[type, Callable[[Supervisor, Any], None]]] = {
        p.StartRank: _start_rank,
        p.KillRank: _kill_rank,
        **dict.fromkeys(get_args(RankAction), _tell_rank),
        p.PlanSpread: _plan_spread,
        p.Publish: _publish,
        p.StartFrontend: _start_frontend,
        p.KillFrontend: _kill_frontend,
        p.RecordEvent: _record,
        p.RecoveryDone: _recovery_done,
        p.OperationChanged: _operation_changed,
        p.Bequeath: _bequeath,
        p.StoreTarget: _remember,
        p.StoreBarred: _remember,
        p.StopAll: _stop_all,
        p.Exit: _finish,
    }

    @property
    def is_turning(self) -> bool:
        return self.service.is_turning

    def snapshot(self) -> p.HealthSnapshot | None:
        return self._controller.snapshot(time.monotonic()) if self._controller is not None else None

    def placement(self) -> PlacementView | None:
        return self._controller.placement if self._controller is not None else None

    @property
    def rank_pids(self) -> dict[p.Identity, tuple[int, ...]]:
        return self._processes.rank_pids

    @property
    def _url(self) -> str:
        return url_of(self.settings.host, self.port, secure=self.settings.tls is not None)

    def health(self) -> HealthView:
        watchdog = self._watch.view
        trouble = "; ".join(filter(None, (watchdog.trouble, *self._hosts.unwatched)))
        return HealthView(
            snapshot=self.snapshot(),
            model=self.model,
            target=self.settings.data_parallel_size,
            in_flight=self._frontend.in_flight,
            in_flight_by_rank=self._frontend.in_flight_by_rank,
            pids={**self.rank_pids, **self._hosts.pids},
            hosts=self._hosts.names,
            preparing=self._preparing,
            epoch_start=datetime.now(UTC).timestamp() - time.monotonic(),
            url=self._url,
            watchdog=replace(watchdog, trouble=trouble or None),
            refusing=self._frontend.refusing,
            earlier=self._earlier,
        )

    async def ask_ranks(self, question: str, piece: int = 0) -> dict[int, Any]:
        """The answer of each active rank to one of the engine core's calls."""
        if self._frontend.published is None:
            return {}
        return await self._ranks.ask(self._frontend.published.active, question, piece)


async def supervise(kept: Kept, settings: Settings, sources: Sources) -> int:
    """Be the supervisor, the first or the next one, until the daemon ends. As `Supervisor.run`."""
    will = read_will(kept.record)
    if will is not None:
        settings = will.settings
        configure_logging(settings.log_level)
    return await Supervisor(settings, sources).run(kept, will)


def _hear(work: asyncio.Future[Any]) -> None:
    """What came of it is known, so that asyncio does not complain that nobody has asked."""
    if not work.cancelled():
        work.exception()
