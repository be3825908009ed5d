"""Further hosts, as the supervisor handles them: agents, GPUs and ranks, and what becomes of one that is silent.

No rank is told of a fence before all hosts have voided the epoch. Pure.

A rank that is told breaks its connections, and a peer could take the rest for a result. On one host a single store to
memory voids the epoch for all ranks (`process/fence_word.py`); each further host has such a word of its own.
"""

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
from elastic_daemon.controller.gpu_pool import NODE_SEPARATOR, gpu_node
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.control_server import AgentPeer
from elastic_daemon.wire.rank_messages import RankAction
from elastic_daemon.wire.zygote_messages import Configure, DownloadProgress, ForkRank, ModelInfo
from watchdog.heartbeat.remote_page import mark_unreachable, page_shows_compiling, remove_page_copy, write_page_copy


class FenceBarrier:
    """Holds back what is to be told to ranks, in order, while hosts have not answered."""

    def __init__(self) -> None:
        self._epoch = 0
        self._pending_nodes: set[str] = set()
        self._queued: list[RankAction] = []

    def begin(self, epoch: int, nodes: Collection[str]) -> None:
        """`hosts` have been asked to void all epochs before this one."""
        self._epoch = epoch
        self._pending_nodes = set(nodes)

    def is_waiting_for(self, node: str) -> bool:
        return node in self._pending_nodes

    def submit(self, action: RankAction) -> tuple[RankAction, ...]:
        """What can be told now, of this and what was held back."""
        self._queued.append(action)
        return self._release()

    def on_fenced(self, node: str, epoch: int) -> tuple[RankAction, ...]:
        if epoch >= self._epoch:
            self._pending_nodes.discard(node)
        return self._release()

    def on_node_lost(self, node: str) -> tuple[RankAction, ...]:
        """Nothing that its ranks compute counts any more."""
        self._pending_nodes.discard(node)
        return self._release()

    def _release(self) -> tuple[RankAction, ...]:
        if self._pending_nodes:
            return ()
        held, self._queued = tuple(self._queued), []
        return held


NODE_TIMEOUT_S: Final = 1.5
"""A host that has said nothing for this long is lost, and its ranks with it. It says something ten times a second."""

NODE_STALE_AFTER_S: Final = NODE_TIMEOUT_S / 3
"""One that has said nothing for this long may be lost too, and what is known of its ranks is old."""

ESSENTIAL_NODE_TIMEOUT_S: Final = 15.0
"""In place of SILENT_S while nothing could be served without those that are quiet. To give them up frees no client,
and their ranks would have to load again. The fault may well be that of this host's own link. After an outage of
7 to 13 s TCP sends again only when some 13.5 s are over, since it doubles its pauses."""

MISSING_PAGE_TIMEOUT_S: Final = 5.0
"""A rank whose page has not come for this long, from a host that is heard, counts as one that has none. While it counts
as unheard, the watchdog finds no hang of any rank."""

POLL_INTERVAL_S: Final = 0.5
"""Between two looks, while nobody is held up."""


@dataclass(frozen=True)
class JoinRequirements:
    """What hosts have to agree on. `life`: of this daemon. `files`: what tells those of the model."""

    daemon_id: str
    configure: Configure
    model_info: ModelInfo
    model_digest: str


@dataclass
class _Node:
    peer: AgentPeer
    gpus: tuple[p.GpuSeen, ...]
    last_seen_at: float
    ranks: dict[p.Identity, tuple[int, ...]] = field(default_factory=dict)
    ready: bool = False
    essential_at: float = -math.inf
    """When it was last waited for although it was silent."""
    watchdog_status: m.NodeWatchdogStatus = field(default_factory=m.NodeWatchdogStatus)
    pages: dict[int, tuple[float, bytes]] = field(default_factory=dict)
    """By incarnation: when the last one was copied, and its words."""


class WorkerNodes:
    """`tell`: the controller, of ranks that end and of GPUs that come and go."""

    def __init__(self, events: EventLog, dispatch: Callable[[p.Event], None], heartbeat_dir: Path) -> None:
        """`pages`: where the watchdog finds heartbeats."""
        self._events = events
        self._dispatch = dispatch
        self._heartbeat_dir = heartbeat_dir
        self._nodes: dict[str, _Node] = {}
        self._requirements: JoinRequirements | None = None
        self._barrier = FenceBarrier()
        self._local_gpus: tuple[p.GpuSeen, ...] | None = None
        self._last_poll_at = time.monotonic()
        self._shutdown_deadline: float | None = None
        self._changed = asyncio.Event()
        self.on_actions_released: Callable[[tuple[RankAction, ...]], None] = lambda _actions: None
        """Called with what ranks can be told, now that a host has answered or is lost."""
        self.on_rank_exit: Callable[[p.Identity, str | None], None] = lambda _identity, _ending: None
        """Called when the process of a rank ends, with how, as `Processes` does it."""
        self.on_rank_reaped: Callable[[p.Identity, str], None] = lambda _identity, _status: None
        """Called when it is known how a rank has ended."""
        self.on_rank_lost: Callable[[p.Identity], None] = lambda _identity: None
        """Called when a rank was lost with its host, after the controller has heard of it."""
        self.on_verdict: Callable[[dict[str, Any]], None] = lambda _verdict: None
        """Called with each verdict of a watchdog elsewhere."""
        self.on_download: Callable[[str], None] = lambda _doing: None
        """Called when a host has got further with the download of the model."""
        self.can_serve_without: Callable[[Collection[p.Identity]], bool] = lambda _ranks: True
        """Whether the other members have a slot for every expert."""
        self._last_download_at = 0.0
        self.expected_ranks: Mapping[p.Identity, str] = {}
        """Ranks that lived elsewhere under the last supervisor, and where: whoever else comes back was given up."""
        self.max_ranks_per_node: int | None = None
        """The most ranks that a host may have: the loss of one with more would cost experts."""
        self.ranks_per_gpu = 1
        """Where they compute on GPUs: a host that computes on its processors has a simulated one for each rank."""

    # What they can do.

    def accept_joins(self, requirements: JoinRequirements) -> None:
        """From now on hosts can take part."""
        self._requirements = requirements
        for host in self._nodes.values():
            self._send_join_config(host, requirements)

    async def wait_for_capacity(self, ranks: int, timeout_s: float) -> None:
        """Until there is room for so many ranks elsewhere, or the time is over, counted from the end of downloads."""
        began = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while sum(self._rank_capacity(host) for host in self._nodes.values() if host.ready) < ranks:
                    deadline.reschedule(max(began, self._last_download_at) + timeout_s)
                    self._changed.clear()
                    await self._changed.wait()

    async def wait_for_reconnect(self, timeout_s: float) -> frozenset[p.Identity]:
        """Those of the expected ranks whose hosts have come back to this supervisor by then, or within NEEDED_S where
        nothing could be served without the others."""
        began = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while not self._nodes.keys() >= set(self.expected_ranks.values()):
                    needed = self._shutdown_deadline is None and not self.can_serve_without(
                        self.expected_ranks.keys() - self.pids
                    )
                    deadline.reschedule(began + (ESSENTIAL_NODE_TIMEOUT_S if needed else timeout_s))
                    self._changed.clear()
                    await self._changed.wait()
        back, self.expected_ranks = frozenset(self.expected_ranks.keys() & self.pids), {}
        return back

    @property
    def gpus(self) -> tuple[str, ...]:
        return tuple(gpu.uuid for gpu in self._remote_gpus)

    @property
    def _remote_gpus(self) -> tuple[p.GpuSeen, ...]:
        return tuple(gpu for host in self._nodes.values() if host.ready for gpu in host.gpus)

    @property
    def pids(self) -> Mapping[p.Identity, tuple[int, ...]]:
        return {who: pids for host in self._nodes.values() for who, pids in host.ranks.items()}

    @property
    def rank_nodes(self) -> Mapping[p.Identity, str]:
        """The host of each rank that is on none of its own."""
        return {who: name for name, host in self._nodes.items() for who in host.ranks}

    @property
    def compiling_ranks(self) -> tuple[p.Identity, ...]:
        """The ranks that a compiler holds up, by the last that was heard of them."""
        pages = {one: words for host in self._nodes.values() for one, (_, words) in host.pages.items()}
        return tuple(who for who in self.pids if who[1] in pages and page_shows_compiling(pages[who[1]]))

    @property
    def watchdog_errors(self) -> tuple[str, ...]:
        """Why nobody watches the GPUs, for each host where that is so."""
        return tuple(
            f"host {name}: {host.watchdog_status.error}"
            for name, host in self._nodes.items()
            if host.watchdog_status.error
        )

    def add_remote_gpus(self, seen: p.GpusSeen) -> p.GpusSeen:
        """What the watchdog has seen here, and the GPUs of all other hosts."""
        self._local_gpus = seen.gpus
        return p.GpusSeen((*seen.gpus, *self._remote_gpus))

    # What ranks there are told.

    def start_rank(self, gpus: tuple[str, ...], request: ForkRank) -> bool:
        """Whether that is the business of another host."""
        if not (name := gpu_node(next(iter(gpus), ""))):
            return False
        if (host := self._nodes.get(name)) is None:
            why = f"host {name} has just been lost"
            self._dispatch(p.RankFailed(request.rank, request.incarnation, why, by_device=False))
        else:
            host.ranks[request.rank, request.incarnation] = ()
            there = tuple(gpu.removesuffix(NODE_SEPARATOR + name) for gpu in gpus)
            host.peer.send(m.StartRemoteRank(replace(request, gpus=there if request.gpus else ()), there))
        return True

    def kill_rank(self, identity: p.Identity, dump_stacks: bool) -> bool:
        """Kill a rank. Whether it is on another host."""
        return self._send_to_rank_node(identity, m.KillRemoteRank(*identity, dump_stacks))

    def watch_lifeline(self, identity: p.Identity, lifeline: str) -> bool:
        """Be told of the end of a rank by its lifeline. Whether it is on another host."""
        if identity in self.expected_ranks:
            return True  # its agent does so already
        return self._send_to_rank_node(identity, m.WatchLifeline(*identity, lifeline))

    def get_store_address(self, identity: p.Identity) -> tuple[str, int] | None:
        """Where a rank finds the rendezvous store; None: where that is."""
        host = self._find_node(identity)
        return None if host is None else (host.peer.hello.store_host, host.peer.hello.store_port)

    def fence_epoch(self, epoch: int) -> None:
        """All steps before this epoch, on all hosts. What ranks are told waits for those with ranks."""
        self._barrier.begin(epoch, {name for name, host in self._nodes.items() if host.ranks})
        for host in self._nodes.values():
            host.peer.send(m.FenceEpoch(epoch))

    def submit_action(self, action: RankAction) -> tuple[RankAction, ...]:
        """What ranks can be told now: nothing while a host has not voided the epoch."""
        return self._barrier.submit(action)

    def release_gpu(self, gpu: str) -> None:
        """An operator takes a GPU out of quarantine; of the first host others see to that."""
        if (host := self._nodes.get(name := gpu_node(gpu))) is not None:
            host.peer.send(m.ReleaseGpu(gpu.removesuffix(NODE_SEPARATOR + name)))

    def prefetch_checkpoints(self) -> None:
        for host in self._nodes.values():
            host.peer.send(m.PrefetchCheckpoint())

    def announce_shutdown(self, within_s: float) -> None:
        """The daemon ends within this time, and needs its ranks until then. The first word of that counts."""
        if self._shutdown_deadline is None:
            self._shutdown_deadline = time.monotonic() + within_s
            self._changed.set()
            for host in self._nodes.values():
                host.peer.send(m.ShutdownStarted(within_s))

    def shut_down(self) -> None:
        """The daemon ends: what becomes of hosts from here on is their business."""
        hosts, self._nodes = self._nodes, {}
        for host in hosts.values():
            host.peer.send(m.Shutdown())

    # What agents say.

    def on_connect(self, peer: AgentPeer) -> None:
        hello, now = peer.hello, time.monotonic()
        # One that an earlier supervisor of this daemon has welcomed stays: an upgrade holds both to the same `terms()`.
        if hello.release != __version__ and hello.life != get_daemon_id():
            return self._reject(peer, f"it runs version {hello.release}, and the first host {__version__}")
        before = self._nodes.get(hello.host)
        if before is not None and now - before.last_seen_at < NODE_TIMEOUT_S:
            return peer.send(
                m.JoinRejected(f"there is another host of the name {hello.host}: give --name", final=False)
            )
        if before is not None:
            self._drop_node(hello.host, "it has come anew")
        host = self._nodes[hello.host] = _Node(peer, _qualify_gpus(hello.gpus, hello.host), now)
        if self._shutdown_deadline is not None:
            peer.send(m.ShutdownStarted(self._shutdown_deadline - now))
        if self._requirements is not None:
            self._send_join_config(host, self._requirements)

    def _send_join_config(self, node: _Node, requirements: JoinRequirements) -> None:
        hello = node.peer.hello
        node.peer.send(m.JoinConfig(requirements.daemon_id, requirements.configure))
        self._changed.set()
        if hello.life != requirements.daemon_id:
            return  # its ranks are of a daemon that has ended, and it ends them
        for rank in hello.ranks:
            identity = rank.rank, rank.incarnation
            if identity in self.expected_ranks:
                node.ranks[identity] = rank.pids
            else:
                node.peer.send(m.KillRemoteRank(*identity, dump_stacks=False))

    def on_message(self, peer: AgentPeer, message: m.AgentReport) -> None:
        name = peer.hello.host
        host = self._nodes.get(name)
        if host is None or host.peer is not peer:
            return  # it was given up
        host.last_seen_at = time.monotonic()
        match message:
            case m.AgentHeartbeat(pages):
                self._mirror_pages(host, pages)
            case m.EpochFenced(epoch):
                self.on_actions_released(self._barrier.on_fenced(name, epoch))
            case m.NodeGpus(gpus):
                host.gpus = tuple(replace(gpu, uuid=f"{gpu.uuid}{NODE_SEPARATOR}{name}") for gpu in gpus)
                if host.ready:
                    self._on_gpus_changed()
            case m.NodeVerdict(body):
                self.on_verdict({**body, "gpu": f"{body['gpu']}{NODE_SEPARATOR}{name}"} if body.get("gpu") else body)
            case m.NodeWatchdogStatus():
                self._on_watchdog_status(name, host, message)
            case m.AgentReady(judged, files, gpus):
                host.gpus = host.gpus or _qualify_gpus(gpus, name)
                self._on_ready(name, host, judged, files)
            case DownloadProgress():
                self._last_download_at = asyncio.get_running_loop().time()
                self._changed.set()
                self.on_download(f"host {name} is {message}")
            case m.AgentFailed(error):
                self._reject(host.peer, error)
            case m.RankForked(rank):
                if (rank.rank, rank.incarnation) in host.ranks:
                    host.ranks[rank.rank, rank.incarnation] = rank.pids
            case m.RankForkFailed(rank, incarnation, error):
                host.ranks.pop((rank, incarnation), None)
                self._dispatch(p.RankFailed(rank, incarnation, error, by_device=False))
            case m.RemoteRankExited(rank, incarnation, ending):
                if host.ranks.pop((rank, incarnation), None) is not None:
                    self.on_rank_exit((rank, incarnation), ending)
            case m.RankReaped(rank, incarnation, status):
                self.on_rank_reaped((rank, incarnation), status)
            case _:
                assert_never(message)

    def on_disconnect(self, peer: AgentPeer) -> None:
        """Its connection has ended."""
        host = self._nodes.get(peer.hello.host)
        if host is not None and host.peer is peer:
            self._drop_node(peer.hello.host, "its agent has ended, or cannot be reached")

    def check_timeouts(self, now: float) -> None:
        """At who is silent. To be called by each turn of the control loop."""
        held_up = max(0.0, now - self._last_poll_at - 2 * POLL_INTERVAL_S)  # nobody is silent while all stands still
        self._last_poll_at = now
        for host in self._nodes.values():
            host.last_seen_at = min(host.last_seen_at + held_up, now)  # it may have been heard since
        quiet = {name: host for name, host in self._nodes.items() if now - host.last_seen_at > NODE_STALE_AFTER_S}
        ranks = {identity for host in quiet.values() for identity in host.ranks}
        for _, incarnation in ranks:
            with contextlib.suppress(OSError):  # it has none yet
                mark_unreachable(self._heartbeat_dir, incarnation)
        needed = bool(ranks) and not self.can_serve_without(ranks)
        for name, host in quiet.items():
            if now - host.last_seen_at > NODE_TIMEOUT_S:
                self._on_silent(name, host, needed and bool(host.ranks), now)

    def _on_silent(self, name: str, node: _Node, essential: bool, now: float) -> None:
        if essential:
            if node.essential_at < node.last_seen_at:
                self._events.record("host_silent", {"host": name, "ranks": sorted(rank for rank, _ in node.ranks)})
            node.essential_at = now
        # Hosts that were cut off together are not heard again at the same moment. But no rank hears of a fence until
        # all hosts have answered, and those that do not park are given up.
        waited_for = now - node.essential_at <= NODE_TIMEOUT_S and not self._barrier.is_waiting_for(name)
        if not waited_for or now - node.last_seen_at > ESSENTIAL_NODE_TIMEOUT_S:
            self._drop_node(name, f"nothing was heard of it for {now - node.last_seen_at:.1f} s")

    def _on_watchdog_status(self, name: str, node: _Node, status: m.NodeWatchdogStatus) -> None:
        before, node.watchdog_status = node.watchdog_status, status
        if status.error is None:
            self._events.record("watchdog_alive", {"host": name})
        elif before.error is None or before.final != status.final:
            self._events.record("watchdog_down", {"reason": status.error, "final": status.final, "host": name})

    def _on_ready(self, name: str, node: _Node, model_info: ModelInfo, model_digest: str) -> None:
        assert self._requirements is not None
        alike = model_info == self._requirements.model_info
        if alike and (
            unlike := _diff_required_config(self._requirements.model_info, model_info)
        ):  # before files: other code has other digests
            return self._reject(node.peer, f"its ranks could not step with those of the first host: {unlike}")
        if not alike or model_digest != self._requirements.model_digest:
            return self._reject(node.peer, "its model is another one than that of the first host")
        room = self._rank_capacity(node)
        if self.max_ranks_per_node is not None and room > self.max_ranks_per_node:
            too_many = f"it has room for {room} ranks, and --survive-hosts counts on {self.max_ranks_per_node} at most"
            return self._reject(
                node.peer, f"{too_many}: give its agent --ranks {self.max_ranks_per_node}, or fewer GPUs"
            )
        node.peer.send(m.JoinAccepted())
        if not node.ready:
            node.ready = True
            self._events.record("host_joined", {"host": name, "gpus": [gpu.uuid for gpu in node.gpus]})
            self._on_gpus_changed()

    def _rank_capacity(self, node: _Node) -> int:
        """For how many ranks."""
        assert self._requirements is not None
        return len(node.gpus) * self.ranks_per_gpu // self._requirements.model_info.tp_size

    def _reject(self, peer: AgentPeer, reason: str) -> None:
        self._events.record("host_refused", {"host": peer.hello.host, "reason": reason})
        peer.send(m.JoinRejected(reason, final=True))

    def _drop_node(self, name: str, reason: str) -> None:
        """All of its ranks at once: they do not regroup without each other first."""
        host = self._nodes.pop(name)
        host.peer.close()
        if host.ready:
            self._events.record(
                "host_lost", {"host": name, "reason": reason, "ranks": sorted(rank for rank, _ in host.ranks)}
            )
        if host.ranks:
            self._dispatch(p.HostLost(tuple(host.ranks), f"host {name} is lost: {reason}"))
        for identity in host.ranks:
            self.on_rank_lost(identity)
        self.on_actions_released(self._barrier.on_node_lost(name))
        self._on_gpus_changed()

    def _on_gpus_changed(self) -> None:
        self._changed.set()
        if self._local_gpus is not None:
            self._dispatch(p.GpusSeen(self._local_gpus))

    def _mirror_pages(self, node: _Node, pages: Mapping[int, str]) -> None:
        """A copy that is not renewed stands still, and must not pass for the page of a rank that hangs."""
        before, node.pages = node.pages, {}
        for incarnation, page in pages.items():
            with contextlib.suppress(OSError, ValueError):  # the next one comes in a moment
                write_page_copy(self._heartbeat_dir, incarnation, words := base64.b64decode(page, validate=True))
                node.pages[incarnation] = node.last_seen_at, words
        for incarnation in {incarnation for _, incarnation in node.ranks} - node.pages.keys():
            with contextlib.suppress(OSError):  # it has no copy
                if incarnation in before and node.last_seen_at - before[incarnation][0] <= MISSING_PAGE_TIMEOUT_S:
                    node.pages[incarnation] = before[incarnation]
                    mark_unreachable(self._heartbeat_dir, incarnation)
                else:
                    remove_page_copy(self._heartbeat_dir, incarnation)

    def _find_node(self, identity: p.Identity) -> _Node | None:
        return next((host for host in self._nodes.values() if identity in host.ranks), None)

    def _send_to_rank_node(self, identity: p.Identity, message: m.ToAgent) -> bool:
        host = self._find_node(identity)
        if host is not None:
            host.peer.send(message)
        return host is not None


def _qualify_gpus(gpus: tuple[str, ...], node: str) -> tuple[p.GpuSeen, ...]:
    return tuple(p.GpuSeen(f"{gpu}{NODE_SEPARATOR}{node}", True) for gpu in gpus)


def get_daemon_id() -> str:
    """The same for all supervisors of a daemon, one after the other."""
    from watchdog.heartbeat.process_state import process_start_time

    keeper = os.getppid()
    return f"{keeper}-{process_start_time(keeper)}"


def _diff_required_config(head: ModelInfo, other: ModelInfo) -> str | None:
    """Which premises differ, and what to do."""
    wanted, found = dict(head.required_config), dict(other.required_config)
    differences = [
        f"{name} is {found[name]} there, and {value} on the first host"
        for name, value in wanted.items()
        if found.get(name, value) != value
    ]
    if not differences:
        return None
    return f"{'; '.join(differences)}. Give such flags to `serve`, and make all else equal on each host"
