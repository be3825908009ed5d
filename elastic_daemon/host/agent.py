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

from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError, StartError
from elastic_daemon.host.checkpoint_watch import watch_checkpoint
from elastic_daemon.host.children import Processes
from elastic_daemon.host.launcher import Zygote, ZygoteProcess, adopt_orphans, reap_orphans
from elastic_daemon.host.links.client_ports import ClientPorts
from elastic_daemon.host.links.gates import Gates
from elastic_daemon.host.rank_files import discard, remove_pages
from elastic_daemon.host.resident_checkpoint import ResidentCheckpoint
from elastic_daemon.host.runtime_dir import RuntimeDir
from elastic_daemon.host.watchdog.agent_desk import AgentDesk
from elastic_daemon.host.watchdog.desk import Bound
from elastic_daemon.host.watchdog.driver import GpusUnknown, ask_driver, simulate
from elastic_daemon.host.watchdog.gpus import VISIBLE, AllowList
from elastic_daemon.host.watchdog.process import WatchdogProcess
from elastic_daemon.host.watchdog.upkeep import WatchState
from elastic_daemon.settings.settings import Device, WatchMode
from elastic_daemon.tasks import Tasks
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import host_messages as m
from elastic_daemon.wire.codec import MAX_LINE_BYTES, BadMessage, Decoder, encode
from elastic_daemon.wire.zygote_messages import Configure, ForkRank, Judged, ModelFiles, Reach, Reached, TellFiles
from watchdog import output
from watchdog.heartbeat.page import page_path
from watchdog.heartbeat.remote_page import read_page
from watchdog.notify import Notifier
from watchdog.state import FILE_NAME as STATE_FILE_NAME
from watchdog.state import default_state_dir
from watchdog.threads import get_by_without_threads

log = structlog.get_logger(__name__)

TO_AGENT: Final = Decoder[m.ToAgent](m.ToAgent)

BEAT_S: Final = 0.1

TRY_S: Final = 0.2

SELDOM_S: Final = 1.0
"""Between two attempts to reach a first host that has been absent for long."""

END_TIMEOUT_S: Final = 5.0

STOP_S: Final = 15.0
"""From a signal to the end of the last process, at the most, beside the time that requests have to finish."""

TOGETHER_S: Final = 2.0
"""Signals so close to each other are one stop of the whole job, whichever host gets its own first."""

ABSENCE_S: Final = 20.0
"""Ranks are ended when the first host has not answered for this long: a supervisor that dies is replaced sooner."""

REFUSE_S: Final = 2.0
"""Clients are sent elsewhere when the first host has not answered for this long."""

LEAVE_S: Final = 60.0
"""An agent that serves one daemon only ends when its first host has not answered for this long."""


@dataclass(frozen=True)
class Place:
    """`name`: of this host. `ranks`: for how many it has room; None: one, or as many as there are GPUs. `interface`:
    over which they reach those elsewhere. `once`: for one daemon, and not for the next."""

    name: str
    release: str
    device: Device
    ranks: int | None
    interface: str
    once: bool = False
    watchdog_flags: tuple[str, ...] = ()


class Agent:
    def __init__(
        self,
        place: Place,
        runtime: RuntimeDir,
        make_gates: Callable[[Callable[[int], None]], Gates],
        notifier: Notifier,
        clients: ClientPorts,
    ) -> None:
        """`notifier`: speaks to the service manager. Raises StartError when the runtime directory cannot be used."""
        self._place = place
        self._notifier = notifier
        self._runtime = runtime
        self._fence = runtime.furnish()
        self._gates = make_gates(self._link_broke)
        self._clients = clients
        self._tasks = Tasks(lambda error: self._stop(1, error))
        self._events = EventLog()
        on_gpus = place.device is Device.CUDA
        # Quarantine of real GPUs has to outlive a reboot, as it does in the watchdog's own state directory.
        options = () if on_gpus else ("--state-dir", str(runtime.path / "state"), "--simulated")
        self._watchdog = WatchdogProcess(WatchMode.SPAWN, runtime.path, (*options, *place.watchdog_flags), self._events)
        allowed = AllowList(os.environ.get(VISIBLE) if on_gpus else None)
        self._desk = AgentDesk(self._bound, allowed, self._events)
        self._desk.tell = self._say
        self._gpus: tuple[str, ...] = ()
        self._gpus_of: dict[Identity, tuple[str, ...]] = {}
        self._ended: asyncio.Future[int]
        self._process = ZygoteProcess((), place.interface, runtime.scratch)
        self._zygote: Zygote
        self._ranks: Processes
        self._joining = asyncio.Lock()
        self._life = ""
        self._ready: m.AgentReady | None = None
        self._question: Configure | None = None
        self._checkpoint = ResidentCheckpoint()
        self._supervisor: asyncio.StreamWriter | None = None
        self._heard_at = time.monotonic()
        self._said: str | None = None
        self._reported = m.WatchThere()
        self._welcome = self._joined = self._cut_off = False
        self._repeated = False  # verdicts, for this supervisor
        self._asked_at: float | None = None  # to stop
        self._needed_until = 0.0  # by a daemon that stops

    async def run(self) -> int:
        """Until `stop`. Returns the exit status."""
        get_by_without_threads()
        adopt_orphans()
        remove_pages(self._runtime.home)
        self._ended = asyncio.get_running_loop().create_future()
        if self._place.device is Device.CUDA:
            _carry_state_over(self._runtime.path)
            self._watch(await self._find_gpus())
        await self._gates.open(self._runtime)
        await self._wake_zygote()
        self._tasks.spawn(self._beat())
        self._tasks.spawn(self._take_part())
        self._tasks.spawn(watch_checkpoint(lambda: self._ready.judged if self._ready else None))
        self._tasks.spawn(self._desk.serve(self._runtime.http_socket))
        try:
            return await self._ended
        finally:
            await self._clients.close()
            await self._watchdog.close()
            self._ranks.kill_all()
            await self._ranks.wait_all(END_TIMEOUT_S)
            self._zygote.stop()
            self._process.end()
            remove_pages(self._runtime.home)
            await self._gates.close()
            await self._tasks.settle(0.0)

    def _watch(self, gpus: tuple[str, ...]) -> None:
        self._gpus = gpus
        self._tasks.spawn(self._watchdog.run())

    async def _find_gpus(self) -> tuple[str, ...]:
        """Raises StartError, ConfigError."""
        ranks = self._place.ranks
        try:
            found = self._desk.begin(await ask_driver())
        except GpusUnknown as error:
            raise StartError(f"the GPUs of this host: {error}") from error
        if not found:
            raise StartError(f"none of this host's GPUs can be used: see `nvidia-smi -L`, and ${VISIBLE}")
        if ranks is not None and ranks < len(found):
            raise ConfigError(f"--ranks {ranks}: this host has {len(found)} GPUs: name those to be used in ${VISIBLE}")
        if ranks is not None and ranks > len(found):  # one that has failed must not keep the others out
            log.warning(
                "gpus_missing", reason=f"--ranks {ranks}: this host joins with the {len(found)} GPUs that it has"
            )
        return found

    def stop(self) -> None:
        """Ranks serve on for a moment, and to the end of a daemon that stops too. Asked again later, it waits no
        longer."""
        now = time.monotonic()
        if self._asked_at is None:
            self._asked_at = now
            self._ask_for_time()
            self._clients.refuse()
            if self._life and (self._joined or self._ranks.rank_pids):
                self._tasks.spawn(self._stay(now + TOGETHER_S))
            else:
                self._stop(0, "asked to")
        elif now - self._asked_at > TOGETHER_S:  # else a parent may have handed on what all processes got
            self._stop(0, "asked to again")

    async def _stay(self, until: float) -> None:
        while time.monotonic() < max(until, self._needed_until):
            await asyncio.sleep(BEAT_S)
        self._stop(0, "asked to")

    def _ask_for_time(self) -> None:
        if self._asked_at is not None:
            needed_s = max(0.0, self._needed_until - time.monotonic())
            self._notifier.stopping(needed_s + STOP_S + self._clients.let_finish_s)

    def _stop(self, code: int, why: str) -> None:
        if not self._ended.done():
            (log.error if code else log.info)("agent_stopped", reason=why)
            self._ended.set_result(code)

    async def _wake_zygote(self) -> None:
        self._zygote = Zygote(self._process.link, self._say)
        self._ranks = Processes(
            self._zygote, self._tasks, self._events, self._rank_ended, lambda: None, lambda _status: None
        )
        self._ranks.on_rank_reaped = lambda who, status: self._say(m.RankExplained(*who, status))
        process = self._process
        await self._zygote.connect(lambda: self._zygote_gone(process))

    def _zygote_gone(self, process: ZygoteProcess) -> None:
        if process is self._process:
            self._stop(1, "the zygote has ended, and its children with it")

    async def _begin_anew(self) -> None:
        """For another daemon, which counts epochs and incarnations from the start: nothing of the last one is left."""
        self._ranks.kill_all()
        await self._ranks.wait_all(END_TIMEOUT_S)
        before, self._process = self._process, ZygoteProcess((), self._place.interface, self._runtime.scratch)
        self._ready = self._question = None
        self._zygote.stop()
        before.end()
        for lifeline in self._runtime.scratch.glob("lifeline-*"):
            discard(lifeline)
        self._fence.start_over()
        await self._wake_zygote()

    # The first host.

    async def _take_part(self) -> None:
        while not self._ended.done():
            path = self._runtime.control_socket  # as its ranks do
            reader, self._supervisor = await asyncio.open_unix_connection(path, limit=MAX_LINE_BYTES)
            answered = False
            try:
                self._say(self._hello())
                self._reported = m.WatchThere()  # this one has heard of no trouble
                async for message in TO_AGENT.messages(reader):
                    answered = True
                    await self._follow(message)
            except (OSError, BadMessage) as error:
                log.info("connection_ended", reason=str(error))
            finally:
                self._supervisor.close()
                self._supervisor = None
                self._welcome = self._joined = False
                self._clients.give_up()
            if answered:
                self._heard_at = time.monotonic()
            self._tell_once(self._gates.trouble)
            silent_s = time.monotonic() - self._heard_at
            absent = silent_s > ABSENCE_S
            if silent_s > REFUSE_S:
                self._clients.refuse()
            if self._place.once and silent_s > LEAVE_S:
                self._stop(0, f"nothing was heard of the first host for {LEAVE_S:g} s")
            if absent:
                self._end_forsaken()
            await asyncio.sleep(SELDOM_S if absent else TRY_S)

    def _tell_once(self, trouble: str | None) -> None:
        if trouble != self._said and trouble is not None:
            log.warning("first_host_out_of_reach", reason=trouble)
        self._said = trouble

    def _end_forsaken(self) -> None:
        """Nobody fences ranks that have no first host: they were given up there."""
        self._needed_until = 0.0
        if self._ranks.rank_pids:
            log.warning("ranks_ended", reason=f"nothing was heard of the first host for {ABSENCE_S:g} s")
            self._ranks.kill_all()

    def _hello(self) -> m.AgentHello:
        ranks = tuple(m.RankThere(*who, pids) for who, pids in self._ranks.rank_pids.items())
        place = self._place
        store = self._gates.store_port, self._gates.store_host
        return m.AgentHello(place.name, place.release, self._gpus, ranks, self._life, *store)

    def _say(self, message: m.FromAgent) -> None:
        if self._supervisor is not None and not self._supervisor.is_closing():
            self._supervisor.write(encode(message))

    async def _follow(self, message: m.ToAgent) -> None:
        match message:
            case m.Welcome():
                self._welcome, self._repeated = True, False
                self._tell_once(None)
                self._tasks.spawn(self._join(message))  # beside the rest: fences do not wait for a model
            case m.Unwelcome(reason, final):
                if final:
                    return self._stop(ConfigError.exit_code, reason)
                self._tell_once(reason)
                raise ConnectionRefusedError(reason)
            case m.Joined():
                self._joined = True
                self._tasks.spawn(self._admit_clients())
            case m.StartThere(order, gpus):
                self._gpus_of[order.rank, order.incarnation] = gpus
                self._tasks.spawn(self._fork(order))
            case m.EndThere(rank, incarnation, doubtful):
                self._ranks.kill_rank((rank, incarnation), doubtful)
            case m.FollowThere(rank, incarnation, lifeline):
                self._ranks.follow_rank((rank, incarnation), lifeline)
            case m.VoidThere(epoch):
                self._fence.fence(epoch)
                self._say(m.Voided(epoch))
                if not self._repeated:  # a supervisor that takes over drops verdicts until its first fence
                    self._repeated = True
                    self._desk.hear_again()
            case m.ReleaseThere(gpu):
                self._desk.release_gpu(gpu)
            case m.KeepThere():
                if self._ready and self._question and (directory := self._ready.judged.directory):
                    self._tasks.spawn(self._checkpoint.renew(Path(directory), self._question.arguments))
            case m.Stopping(left_s):
                self._needed_until = time.monotonic() + left_s
                self._ask_for_time()
            case m.Farewell():
                self._needed_until = 0.0
                self._ranks.kill_all()
                if self._place.once or self._asked_at is not None:
                    self._stop(0, "the daemon has ended")
            case _:
                assert_never(message)

    async def _admit_clients(self) -> None:
        if self._asked_at is None:
            await self._clients.open()

    async def _join(self, welcome: m.Welcome) -> None:
        async with self._joining:
            await self._judge(welcome)

    async def _judge(self, welcome: m.Welcome) -> None:
        """Have the zygote judge what the first host's has judged, once for each life of a daemon."""
        if self._life != welcome.life or self._question != welcome.question:
            if self._question is not None:
                self._needed_until = 0.0
                await self._begin_anew()
            self._life, self._question = welcome.life, welcome.question
            log.info("joined", life=welcome.life)
        if self._ready is None:
            try:
                judged = await self._zygote.ask(welcome.question, Judged)
                files = await self._zygote.ask(TellFiles(), ModelFiles)
                if not (await self._zygote.ask(Reach(str(self._runtime.home)), Reached)).reached:
                    self._runtime.stay_at_path()
                if not self._gpus:
                    processes = (self._place.ranks or 1) * judged.shards
                    self._watch(await asyncio.to_thread(simulate, self._runtime.path, processes, 1, 0))
            except ElasticError as error:
                self._say(m.AgentFailed(str(error)))
                return self._stop(error.exit_code, str(error))
            self._ready = m.AgentReady(judged, files.digest, self._gpus)
        self._say(self._ready)
        if self._desk.gpus is not None:
            self._say(self._desk.gpus)

    # Ranks.

    async def _fork(self, order: ForkRank) -> None:
        self._look_at_dir(None)
        runtime = self._runtime
        ours = replace(
            order,
            control=runtime.control_socket,
            fence_word=str(runtime.fence_word),
            scratch_dir=str(runtime.scratch),
            heartbeat_dir=str(runtime.home),
            host_copies_dir=None,
            input_address=runtime.zmq_addresses["input_address"],
            output_address=runtime.zmq_addresses["output_address"],
        )
        who = order.rank, order.incarnation
        try:
            await self._ranks.fork_rank(ours)
        except ControlClosed:
            return
        except ElasticError as error:
            return self._say(m.RankNotForked(*who, str(error)))
        self._say(m.RankForked(m.RankThere(*who, self._ranks.rank_pids.get(who, ()))))

    def _bound(self) -> Bound:
        return {who: (self._gpus_of.get(who, ()), pids) for who, pids in self._ranks.rank_pids.items()}

    def _rank_ended(self, who: Identity, ending: str | None) -> None:
        self._gpus_of.pop(who, None)
        self._say(m.RankEnded(*who, ending))
        discard(page_path(Path(self._runtime.home), who[1]))

    def _link_broke(self, pid: int) -> None:
        """What it was sent, or has said, may be lost: an answer that never comes is worse than a rank that starts."""
        for who, pids in self._ranks.rank_pids.items():
            if pid in pids:
                hint = "if this host stays joined meanwhile, check firewalls and the MTU on the way to the first one"
                log.warning("rank_cut_off", rank=who[0], incarnation=who[1], hint=hint)
                self._ranks.kill_rank(who, doubtful=False)

    async def _beat(self) -> None:
        while not self._ended.done():
            self._say(m.Beat(pages := self._pages()))
            # At once where a page is missing: until it is back, the first host's watchdog finds no hang.
            self._look_at_dir(None if len(pages) < len(self._ranks.rank_pids) else time.monotonic())
            output.look()
            if self._ready is not None:  # until then there are children that others wait for
                reap_orphans({self._process.pid, self._watchdog.pid or 0})
            self._report_watchdog()
            self._look_at_link()
            self._notifier.turn(self._sentence, serving=self._joined)
            await asyncio.sleep(BEAT_S)

    def _look_at_link(self) -> None:
        before, self._cut_off = self._cut_off, self._gates.unanswered_s > REFUSE_S
        if self._cut_off:
            self._clients.refuse()
        elif before and self._joined:
            self._tasks.spawn(self._admit_clients())

    def _look_at_dir(self, now: float | None) -> None:
        """`now`: as for `RuntimeDir.look`."""
        runtime, before = self._runtime, self._runtime.trouble
        runtime.also_held = [str(page_path(Path(), incarnation)) for _, incarnation in self._gpus_of]
        if runtime.look(now) or runtime.trouble != before:
            self._events.record("runtime_dir_lost", {"runtime_dir": str(runtime.path), "trouble": runtime.trouble})

    def _report_watchdog(self) -> None:
        watch = m.WatchThere(self._watchdog.trouble, self._watchdog.state is WatchState.GIVEN_UP)
        if watch != self._reported:
            self._reported = watch
            self._say(watch)

    def _sentence(self) -> str:
        """For whoever asks the service manager."""
        if self._joined:
            return f"joined the first host; ranks here: {len(self._ranks.rank_pids)}"
        if self._welcome:
            return "joining the first host: comparing the model with its own"
        return "waiting for the first host" + (f" ({self._said})" if self._said else "")

    def _pages(self) -> dict[int, str]:
        pages = {}
        for (_, incarnation), (_, *followers) in self._ranks.rank_pids.items():
            with contextlib.suppress(OSError):  # it has none yet
                pages[incarnation] = base64.b64encode(read_page(self._runtime.home, incarnation, followers)).decode()
        return pages


def _carry_state_over(runtime_dir: Path) -> None:
    """Earlier agents kept quarantine in the runtime directory."""
    old, new = (place / STATE_FILE_NAME for place in (runtime_dir / "state", default_state_dir(runtime_dir)))
    with contextlib.suppress(OSError):  # the watchdog says what is wrong with its directory
        if old.exists() and not new.exists():
            new.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.move(old, new)
