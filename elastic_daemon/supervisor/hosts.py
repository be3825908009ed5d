"""Further hosts, as the supervisor handles them: agents, GPUs and ranks, and what becomes of one that is silent."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import math
import os
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, assert_never

from elastic_daemon import __version__
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.gpu_pool import ELSEWHERE, host_of
from elastic_daemon.supervisor.fence_round import FenceRound
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import host_messages as m
from elastic_daemon.wire.control_server import AgentPeer
from elastic_daemon.wire.rank_messages import RankAction
from elastic_daemon.wire.zygote_messages import Configure, Downloading, ForkRank, Judged
from watchdog.heartbeat.remote_page import mark_unheard, says_compiling, withdraw_copy, write_copy

SILENT_S: Final = 1.5
"""A host that has said nothing for this long is lost, and its ranks with it. It says something ten times a second."""

QUIET_S: Final = SILENT_S / 3
"""One that has said nothing for this long may be lost too, and what is known of its ranks is old."""

NEEDED_S: Final = 15.0
"""In place of SILENT_S while nothing could be served without those that are quiet. To give them up frees no client,
and their ranks would have to load again. The fault may well be that of this host's own link. After an outage of
7 to 13 s TCP sends again only when some 13.5 s are over, since it doubles its pauses."""

PAGELESS_S: Final = 5.0
"""A rank whose page has not come for this long, from a host that is heard, counts as one that has none. While it counts
as unheard, the watchdog finds no hang of any rank."""

TURN_S: Final = 0.5
"""Between two looks, while nobody is held up."""


@dataclass(frozen=True)
class Terms:
    """What hosts have to agree on. `life`: of this daemon. `files`: what tells those of the model."""

    life: str
    question: Configure
    judged: Judged
    files: str


@dataclass
class _Host:
    peer: AgentPeer
    gpus: tuple[p.GpuSeen, ...]
    heard_at: float
    ranks: dict[p.Identity, tuple[int, ...]] = field(default_factory=dict)
    ready: bool = False
    needed_at: float = -math.inf
    """When it was last waited for although it was silent."""
    watch: m.WatchThere = field(default_factory=m.WatchThere)
    pages: dict[int, tuple[float, bytes]] = field(default_factory=dict)
    """By incarnation: when the last one was copied, and its words."""


class Hosts:
    """`tell`: the controller, of ranks that end and of GPUs that come and go."""

    def __init__(self, events: EventLog, tell: Callable[[p.Event], None], pages: Path) -> None:
        """`pages`: where the watchdog finds heartbeats."""
        self._events = events
        self._tell = tell
        self._pages = pages
        self._hosts: dict[str, _Host] = {}
        self._terms: Terms | None = None
        self._round = FenceRound()
        self._local: tuple[p.GpuSeen, ...] | None = None
        self._turned_at = time.monotonic()
        self._ends_at: float | None = None
        self._change = asyncio.Event()
        self.release: Callable[[tuple[RankAction, ...]], None] = lambda _actions: None
        """Called with what ranks can be told, now that a host has answered or is lost."""
        self.on_rank_exit: Callable[[p.Identity, str | None], None] = lambda _identity, _ending: None
        """Called when the process of a rank ends, with how, as `Processes` does it."""
        self.explain: Callable[[p.Identity, str], None] = lambda _identity, _status: None
        """Called when it is known how a rank has ended."""
        self.forget: Callable[[p.Identity], None] = lambda _identity: None
        """Called when a rank was lost with its host, after the controller has heard of it."""
        self.judge: Callable[[dict[str, Any]], None] = lambda _verdict: None
        """Called with each verdict of a watchdog elsewhere."""
        self.on_download: Callable[[str], None] = lambda _doing: None
        """Called when a host has got further with the download of the model."""
        self.can_serve_without: Callable[[Collection[p.Identity]], bool] = lambda _ranks: True
        """Whether the other members have a slot for every expert."""
        self._downloaded_at = 0.0
        self.expected: Mapping[p.Identity, str] = {}
        """Ranks that lived elsewhere under the last supervisor, and where: whoever else comes back was given up."""
        self.fullest: int | None = None
        """The most ranks that a host may have: the loss of one with more would cost experts."""
        self.ranks_per_gpu = 1
        """Where they compute on GPUs: a host that computes on its processors has a simulated one for each rank."""

    # What they can do.

    def agree_on(self, terms: Terms) -> None:
        """From now on hosts can take part."""
        self._terms = terms
        for host in self._hosts.values():
            self._welcome(host, terms)

    async def until_room(self, ranks: int, timeout_s: float) -> None:
        """Until there is room for so many ranks elsewhere, or the time is over, counted from the end of downloads."""
        began = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while sum(self._room_of(host) for host in self._hosts.values() if host.ready) < ranks:
                    deadline.reschedule(max(began, self._downloaded_at) + timeout_s)
                    self._change.clear()
                    await self._change.wait()

    async def until_back(self, timeout_s: float) -> frozenset[p.Identity]:
        """Those of the expected ranks whose hosts have come back to this supervisor by then, or within NEEDED_S where
        nothing could be served without the others."""
        began = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while not self._hosts.keys() >= set(self.expected.values()):
                    needed = self._ends_at is None and not self.can_serve_without(self.expected.keys() - self.pids)
                    deadline.reschedule(began + (NEEDED_S if needed else timeout_s))
                    self._change.clear()
                    await self._change.wait()
        back, self.expected = frozenset(self.expected.keys() & self.pids), {}
        return back

    @property
    def gpus(self) -> tuple[str, ...]:
        return tuple(gpu.uuid for gpu in self._seen)

    @property
    def _seen(self) -> tuple[p.GpuSeen, ...]:
        return tuple(gpu for host in self._hosts.values() if host.ready for gpu in host.gpus)

    @property
    def pids(self) -> Mapping[p.Identity, tuple[int, ...]]:
        return {who: pids for host in self._hosts.values() for who, pids in host.ranks.items()}

    @property
    def names(self) -> Mapping[p.Identity, str]:
        """The host of each rank that is on none of its own."""
        return {who: name for name, host in self._hosts.items() for who in host.ranks}

    @property
    def compiling(self) -> tuple[p.Identity, ...]:
        """The ranks that a compiler holds up, by the last that was heard of them."""
        pages = {one: words for host in self._hosts.values() for one, (_, words) in host.pages.items()}
        return tuple(who for who in self.pids if who[1] in pages and says_compiling(pages[who[1]]))

    @property
    def unwatched(self) -> tuple[str, ...]:
        """Why nobody watches the GPUs, for each host where that is so."""
        return tuple(f"host {name}: {host.watch.trouble}" for name, host in self._hosts.items() if host.watch.trouble)

    def with_theirs(self, seen: p.GpusSeen) -> p.GpusSeen:
        """What the watchdog has seen here, and the GPUs of all other hosts."""
        self._local = seen.gpus
        return p.GpusSeen((*seen.gpus, *self._seen))

    # What ranks there are told.

    def start(self, gpus: tuple[str, ...], order: ForkRank) -> bool:
        """Whether that is the business of another host."""
        if not (name := host_of(next(iter(gpus), ""))):
            return False
        if (host := self._hosts.get(name)) is None:
            why = f"host {name} has just been lost"
            self._tell(p.RankFailed(order.rank, order.incarnation, why, by_device=False))
        else:
            host.ranks[order.rank, order.incarnation] = ()
            there = tuple(gpu.removesuffix(ELSEWHERE + name) for gpu in gpus)
            host.peer.send(m.StartThere(replace(order, gpus=there if order.gpus else ()), there))
        return True

    def end(self, identity: p.Identity, doubtful: bool) -> bool:
        """Kill a rank. Whether it is on another host."""
        return self._ask_host_of(identity, m.EndThere(*identity, doubtful))

    def follow(self, identity: p.Identity, lifeline: str) -> bool:
        """Be told of the end of a rank by its lifeline. Whether it is on another host."""
        if identity in self.expected:
            return True  # its agent does so already
        return self._ask_host_of(identity, m.FollowThere(*identity, lifeline))

    def store_of(self, identity: p.Identity) -> tuple[str, int] | None:
        """Where a rank finds the rendezvous store; None: where that is."""
        host = self._host_of(identity)
        return None if host is None else (host.peer.hello.store_host, host.peer.hello.store_port)

    def void(self, epoch: int) -> None:
        """All steps before this epoch, on all hosts. What ranks are told waits for those with ranks."""
        self._round.begin(epoch, {name for name, host in self._hosts.items() if host.ranks})
        for host in self._hosts.values():
            host.peer.send(m.VoidThere(epoch))

    def pass_on(self, action: RankAction) -> tuple[RankAction, ...]:
        """What ranks can be told now: nothing while a host has not voided the epoch."""
        return self._round.pass_on(action)

    def release_gpu(self, gpu: str) -> None:
        """An operator takes a GPU out of quarantine; of the first host others see to that."""
        if (host := self._hosts.get(name := host_of(gpu))) is not None:
            host.peer.send(m.ReleaseThere(gpu.removesuffix(ELSEWHERE + name)))

    def keep_checkpoints(self) -> None:
        for host in self._hosts.values():
            host.peer.send(m.KeepThere())

    def stopping(self, within_s: float) -> None:
        """The daemon ends within this time, and needs its ranks until then. The first word of that counts."""
        if self._ends_at is None:
            self._ends_at = time.monotonic() + within_s
            self._change.set()
            for host in self._hosts.values():
                host.peer.send(m.Stopping(within_s))

    def end_all(self) -> None:
        """The daemon ends: what becomes of hosts from here on is their business."""
        hosts, self._hosts = self._hosts, {}
        for host in hosts.values():
            host.peer.send(m.Farewell())

    # What agents say.

    def connected(self, peer: AgentPeer) -> None:
        hello, now = peer.hello, time.monotonic()
        # One that an earlier supervisor of this daemon has welcomed stays: an upgrade holds both to the same `terms()`.
        if hello.release != __version__ and hello.life != life_of_daemon():
            return self._refuse(peer, f"it runs version {hello.release}, and the first host {__version__}")
        before = self._hosts.get(hello.host)
        if before is not None and now - before.heard_at < SILENT_S:
            return peer.send(m.Unwelcome(f"there is another host of the name {hello.host}: give --name", final=False))
        if before is not None:
            self._lose(hello.host, "it has come anew")
        host = self._hosts[hello.host] = _Host(peer, _seen(hello.gpus, hello.host), now)
        if self._ends_at is not None:
            peer.send(m.Stopping(self._ends_at - now))
        if self._terms is not None:
            self._welcome(host, self._terms)

    def _welcome(self, host: _Host, terms: Terms) -> None:
        hello = host.peer.hello
        host.peer.send(m.Welcome(terms.life, terms.question))
        self._change.set()
        if hello.life != terms.life:
            return  # its ranks are of a daemon that has ended, and it ends them
        for rank in hello.ranks:
            identity = rank.rank, rank.incarnation
            if identity in self.expected:
                host.ranks[identity] = rank.pids
            else:
                host.peer.send(m.EndThere(*identity, doubtful=False))

    def hear(self, peer: AgentPeer, message: m.AgentNews) -> None:
        name = peer.hello.host
        host = self._hosts.get(name)
        if host is None or host.peer is not peer:
            return  # it was given up
        host.heard_at = time.monotonic()
        match message:
            case m.Beat(pages):
                self._copy(host, pages)
            case m.Voided(epoch):
                self.release(self._round.voided(name, epoch))
            case m.GpusThere(gpus):
                host.gpus = tuple(replace(gpu, uuid=f"{gpu.uuid}{ELSEWHERE}{name}") for gpu in gpus)
                if host.ready:
                    self._gpus_changed()
            case m.VerdictThere(body):
                self.judge({**body, "gpu": f"{body['gpu']}{ELSEWHERE}{name}"} if body.get("gpu") else body)
            case m.WatchThere():
                self._on_watch(name, host, message)
            case m.AgentReady(judged, files, gpus):
                host.gpus = host.gpus or _seen(gpus, name)
                self._on_ready(name, host, judged, files)
            case Downloading():
                self._downloaded_at = asyncio.get_running_loop().time()
                self._change.set()
                self.on_download(f"host {name} is {message}")
            case m.AgentFailed(error):
                self._refuse(host.peer, error)
            case m.RankForked(rank):
                if (rank.rank, rank.incarnation) in host.ranks:
                    host.ranks[rank.rank, rank.incarnation] = rank.pids
            case m.RankNotForked(rank, incarnation, error):
                host.ranks.pop((rank, incarnation), None)
                self._tell(p.RankFailed(rank, incarnation, error, by_device=False))
            case m.RankEnded(rank, incarnation, ending):
                if host.ranks.pop((rank, incarnation), None) is not None:
                    self.on_rank_exit((rank, incarnation), ending)
            case m.RankExplained(rank, incarnation, status):
                self.explain((rank, incarnation), status)
            case _:
                assert_never(message)

    def gone(self, peer: AgentPeer) -> None:
        """Its connection has ended."""
        host = self._hosts.get(peer.hello.host)
        if host is not None and host.peer is peer:
            self._lose(peer.hello.host, "its agent has ended, or cannot be reached")

    def look(self, now: float) -> None:
        """At who is silent. To be called by each turn of the control loop."""
        held_up = max(0.0, now - self._turned_at - 2 * TURN_S)  # nobody is silent while all stands still
        self._turned_at = now
        for host in self._hosts.values():
            host.heard_at = min(host.heard_at + held_up, now)  # it may have been heard since
        quiet = {name: host for name, host in self._hosts.items() if now - host.heard_at > QUIET_S}
        ranks = {identity for host in quiet.values() for identity in host.ranks}
        for _, incarnation in ranks:
            with contextlib.suppress(OSError):  # it has none yet
                mark_unheard(self._pages, incarnation)
        needed = bool(ranks) and not self.can_serve_without(ranks)
        for name, host in quiet.items():
            if now - host.heard_at > SILENT_S:
                self._on_silent(name, host, needed and bool(host.ranks), now)

    def _on_silent(self, name: str, host: _Host, needed: bool, now: float) -> None:
        if needed:
            if host.needed_at < host.heard_at:
                self._events.record("host_silent", {"host": name, "ranks": sorted(rank for rank, _ in host.ranks)})
            host.needed_at = now
        # Hosts that were cut off together are not heard again at the same moment. But no rank hears of a fence until
        # all hosts have answered, and those that do not park are given up.
        waited_for = now - host.needed_at <= SILENT_S and not self._round.waits_for(name)
        if not waited_for or now - host.heard_at > NEEDED_S:
            self._lose(name, f"nothing was heard of it for {now - host.heard_at:.1f} s")

    def _on_watch(self, name: str, host: _Host, watch: m.WatchThere) -> None:
        before, host.watch = host.watch, watch
        if watch.trouble is None:
            self._events.record("watchdog_alive", {"host": name})
        elif before.trouble is None or before.final != watch.final:
            self._events.record("watchdog_down", {"reason": watch.trouble, "final": watch.final, "host": name})

    def _on_ready(self, name: str, host: _Host, judged: Judged, files: str) -> None:
        assert self._terms is not None
        alike = judged == self._terms.judged
        if alike and (unlike := _unlike(self._terms.judged, judged)):  # before files: other code has other digests
            return self._refuse(host.peer, f"its ranks could not step with those of the first host: {unlike}")
        if not alike or files != self._terms.files:
            return self._refuse(host.peer, "its model is another one than that of the first host")
        room = self._room_of(host)
        if self.fullest is not None and room > self.fullest:
            too_many = f"it has room for {room} ranks, and --survive-hosts counts on {self.fullest} at most"
            return self._refuse(host.peer, f"{too_many}: give its agent --ranks {self.fullest}, or fewer GPUs")
        host.peer.send(m.Joined())
        if not host.ready:
            host.ready = True
            self._events.record("host_joined", {"host": name, "gpus": [gpu.uuid for gpu in host.gpus]})
            self._gpus_changed()

    def _room_of(self, host: _Host) -> int:
        """For how many ranks."""
        assert self._terms is not None
        return len(host.gpus) * self.ranks_per_gpu // self._terms.judged.shards

    def _refuse(self, peer: AgentPeer, why: str) -> None:
        self._events.record("host_refused", {"host": peer.hello.host, "reason": why})
        peer.send(m.Unwelcome(why, final=True))

    def _lose(self, name: str, why: str) -> None:
        """All of its ranks at once: they do not regroup without each other first."""
        host = self._hosts.pop(name)
        host.peer.close()
        if host.ready:
            self._events.record(
                "host_lost", {"host": name, "reason": why, "ranks": sorted(rank for rank, _ in host.ranks)}
            )
        if host.ranks:
            self._tell(p.HostLost(tuple(host.ranks), f"host {name} is lost: {why}"))
        for identity in host.ranks:
            self.forget(identity)
        self.release(self._round.lost(name))
        self._gpus_changed()

    def _gpus_changed(self) -> None:
        self._change.set()
        if self._local is not None:
            self._tell(p.GpusSeen(self._local))

    def _copy(self, host: _Host, pages: Mapping[int, str]) -> None:
        """A copy that is not renewed stands still, and must not pass for the page of a rank that hangs."""
        before, host.pages = host.pages, {}
        for incarnation, page in pages.items():
            with contextlib.suppress(OSError, ValueError):  # the next one comes in a moment
                write_copy(self._pages, incarnation, words := base64.b64decode(page, validate=True))
                host.pages[incarnation] = host.heard_at, words
        for incarnation in {incarnation for _, incarnation in host.ranks} - host.pages.keys():
            with contextlib.suppress(OSError):  # it has no copy
                if incarnation in before and host.heard_at - before[incarnation][0] <= PAGELESS_S:
                    host.pages[incarnation] = before[incarnation]
                    mark_unheard(self._pages, incarnation)
                else:
                    withdraw_copy(self._pages, incarnation)

    def _host_of(self, identity: p.Identity) -> _Host | None:
        return next((host for host in self._hosts.values() if identity in host.ranks), None)

    def _ask_host_of(self, identity: p.Identity, message: m.ToAgent) -> bool:
        host = self._host_of(identity)
        if host is not None:
            host.peer.send(message)
        return host is not None


def _seen(gpus: tuple[str, ...], host: str) -> tuple[p.GpuSeen, ...]:
    return tuple(p.GpuSeen(f"{gpu}{ELSEWHERE}{host}", True) for gpu in gpus)


def life_of_daemon() -> str:
    """The same for all supervisors of a daemon, one after the other."""
    from watchdog.heartbeat.process import start_time

    keeper = os.getppid()
    return f"{keeper}-{start_time(keeper)}"


def _unlike(first: Judged, other: Judged) -> str | None:
    """Which premises differ, and what to do."""
    wanted, found = dict(first.premises), dict(other.premises)
    differences = [
        f"{name} is {found[name]} there, and {value} on the first host"
        for name, value in wanted.items()
        if found.get(name, value) != value
    ]
    if not differences:
        return None
    return f"{'; '.join(differences)}. Give such flags to `serve`, and make all else equal on each host"
