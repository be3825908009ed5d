"""The supervisor's view of worker nodes: their agents, GPUs and ranks, and the timeouts for silent nodes."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import math
import os
import socket
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, assert_never

from elastic_daemon import __version__
from elastic_daemon.cluster.compatibility import node_protocol
from elastic_daemon.cluster.head_monitor import CHECK_INTERVAL_S
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import NODE_SEPARATOR, gpu_node
from elastic_daemon.controller.nodes.head_failover import Adoption, NodeReport, ReplicatedState, plan_adoption
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.control_server import AgentPeer
from elastic_daemon.wire.rank_messages import RankAction
from elastic_daemon.wire.transfer_messages import KvPortOpened, KvTransferEnded
from elastic_daemon.wire.zygote_messages import Configure, DownloadProgress, ForkRank, ModelInfo
from watchdog.heartbeat.process_state import process_start_time
from watchdog.heartbeat.remote_page import mark_unreachable, page_shows_compiling, remove_page_copy, write_page_copy

NODE_TIMEOUT_S: Final = 1.5
"""A node that is silent for this long is lost, with its ranks. Agents send ten heartbeats per second."""
NODE_STALE_AFTER_S: Final = NODE_TIMEOUT_S / 3
"""After this much silence a node may be lost too, and the heartbeat pages of its ranks are stale."""
ESSENTIAL_NODE_TIMEOUT_S: Final = 15.0
"""Replaces `NODE_TIMEOUT_S` if the group cannot serve without the silent nodes. Dropping them would help no client and
force their ranks to reload, and the fault may be in the head node's own link. After an outage of 7 to 13 s, TCP's
exponential backoff retransmits only at about 13.5 s."""
MISSING_PAGE_TIMEOUT_S: Final = 5.0
"""How long a rank counts as unreachable if its node's heartbeats omit its page. The limit matters because the watchdog
detects no hangs while any rank is unreachable."""
ADOPTION_TIMEOUT_S: Final = CHECK_INTERVAL_S + 1.0
"""How long after the first agent the others may need to find a new head."""
POLL_INTERVAL_S: Final = 0.5
"""The expected time between calls of `check_timeouts`."""


class FenceBarrier:
    """Queues actions for ranks, in order, until every worker node has fenced the epoch.

    A rank that receives a fence breaks its connections, and a peer that is not yet fenced could mistake the truncated
    collective for a result. One write to a node's fence word fences all its ranks, but each node has its own word.
    Every method that can unblock the queue returns the actions that may now be sent.
    """

    def __init__(self) -> None:
        self._epoch = 0
        self._pending_nodes: set[str] = set()
        self._queued: list[RankAction] = []

    def begin(self, epoch: int, nodes: Collection[str]) -> None:
        self._epoch = epoch
        self._pending_nodes = set(nodes)

    def is_waiting_for(self, node: str) -> bool:
        return node in self._pending_nodes

    def submit(self, action: RankAction) -> tuple[RankAction, ...]:
        self._queued.append(action)
        return self._release()

    def on_fenced(self, node: str, epoch: int) -> tuple[RankAction, ...]:
        if epoch >= self._epoch:
            self._pending_nodes.discard(node)
        return self._release()

    def on_node_lost(self, node: str) -> tuple[RankAction, ...]:
        self._pending_nodes.discard(node)  # the output of its ranks is ignored from now on
        return self._release()

    def _release(self) -> tuple[RankAction, ...]:
        if self._pending_nodes:
            return ()
        released, self._queued = tuple(self._queued), []
        return released


@dataclass(frozen=True)
class JoinRequirements:
    """The configuration and model that a worker node must match."""

    daemon_id: str
    configure: Configure
    model_info: ModelInfo
    model_digest: str
    head_timeout_s: float = 0.0

    @property
    def config_digest(self) -> str:
        """A head can adopt the ranks of another one with the same digest, once it has configured their `commit`."""
        return digest_config(self.configure, "" if self.commit else self.model_digest)

    @property
    def commit(self) -> str:
        """The commit of a Hugging Face model, or "" for a directory."""
        return self.configure.commit


def digest_config(configure: Configure, files_digest: str = "") -> str:
    """Without `files_digest`, this is the `config_digest` of a Hugging Face model, which the arguments name."""
    configure = replace(configure, stall_timeout_s=0.0, commit="")
    return hashlib.sha256(encode(configure) + files_digest.encode()).hexdigest()[:16]


@dataclass
class _Node:
    peer: AgentPeer
    gpus: tuple[p.GpuSeen, ...]
    last_seen_at: float
    ranks: dict[p.Identity, tuple[int, ...]] = field(default_factory=dict)  # the pids of each rank
    offer: NodeReport | None = None  # an earlier head's ranks, until this one has decided whether to adopt them
    model_info: ModelInfo | None = None  # set once the node has joined
    ready: bool = False
    leaving: bool = False
    essential_at: float = -math.inf  # when it was last silent but too important to drop
    watchdog_status: m.NodeWatchdogStatus = field(default_factory=m.NodeWatchdogStatus)
    pages: dict[int, tuple[float, bytes]] = field(default_factory=dict)  # (received at, page) by incarnation


class WorkerNodes:
    """Admits agents, forwards commands for remote ranks, and reports rank exits and GPU changes to the controller."""

    def __init__(self, events: EventLog, dispatch: Callable[[p.Event], None], heartbeat_dir: Path) -> None:
        self._events = events
        self._dispatch = dispatch
        self._heartbeat_dir = heartbeat_dir
        self._nodes: dict[str, _Node] = {}
        self._requirements: JoinRequirements | None = None
        self._barrier = FenceBarrier()
        self._local_gpus: tuple[p.GpuSeen, ...] | None = None
        self._last_poll_at = time.monotonic()
        self._last_download_at = 0.0
        self._shutdown_deadline: float | None = None
        self._changed = asyncio.Event()
        self._may_adopt = False
        self._replaced_commit: str | None = None  # that this head resolved, before it took that of running ranks
        self._adopted_nodes: frozenset[str] = frozenset()
        self._state: ReplicatedState | None = None
        self.unready_reason: Callable[[str], str | None] = lambda _node: "the head node is starting"
        self.are_moves_pending: Callable[[], bool] = lambda: True
        self.on_actions_released: Callable[[tuple[RankAction, ...]], None] = lambda _actions: None
        self.on_rank_exit: Callable[[p.Identity, str | None], None] = lambda _identity, _reason: None
        self.on_rank_reaped: Callable[[p.Identity, str], None] = lambda _identity, _status: None
        self.on_rank_lost: Callable[[p.Identity], None] = lambda _identity: None  # called after `HostLost`
        self.on_verdict: Callable[[dict[str, Any]], None] = lambda _verdict: None
        self.on_kv_report: Callable[[KvPortOpened | KvTransferEnded], None] = lambda _report: None
        self.on_download: Callable[[str], None] = lambda _progress: None
        self.can_serve_without: Callable[[Collection[p.Identity]], bool] = lambda _ranks: True
        self.expected_ranks: Mapping[p.Identity, str] = {}
        """The node of each remote rank of the previous supervisor. Any other rank that reappears is killed."""
        self.max_ranks_per_node: int | None = None  # losing a larger node would lose experts
        self.ranks_per_gpu = 1  # stays 1 on CPU, where each rank has a simulated GPU

    def accept_joins(self, requirements: JoinRequirements, *, may_adopt: bool = False) -> None:
        """With `may_adopt`, nodes that run an earlier head's ranks wait for `adopt_ranks`."""
        self._requirements, self._may_adopt = requirements, may_adopt
        for node in self._nodes.values():
            self._admit(node, requirements)

    def change_commit(self, requirements: JoinRequirements) -> None:
        """Require another commit, before `adopt_ranks`. Nodes that were given the earlier one join again."""
        assert self._requirements is not None
        self._replaced_commit, self._requirements = self._requirements.commit, requirements
        for node in self._nodes.values():
            if node.offer is None:
                node.ready, node.model_info = False, None
                self._admit(node, requirements)
        self._on_gpus_changed()

    @property
    def offered_commit(self) -> str | None:
        """The commit that the ranks of an earlier head serve, or None if there are none to adopt."""
        return None if (plan := self._plan_adoption()) is None else plan.state.commit

    async def wait_for_capacity(self, ranks: int, timeout_s: float) -> None:
        """Wait until worker nodes can run `ranks` ranks, or offer running ones. Downloads restart the timeout."""
        started = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while self._capacity < ranks and self._plan_adoption() is None:
                    deadline.reschedule(max(started, self._last_download_at) + timeout_s)
                    self._changed.clear()
                    await self._changed.wait()

    @property
    def _capacity(self) -> int:
        usable = (node for node in self._nodes.values() if node.ready or (node.offer and not node.offer.ranks))
        return sum(map(self._rank_capacity, usable))

    def _plan_adoption(self) -> Adoption | None:
        return plan_adoption({name: node.offer for name, node in self._nodes.items() if node.offer is not None})

    async def adopt_ranks(self, min_ranks: int) -> Adoption | None:
        """Take over the ranks of an earlier head, if any are offered. From then on, such ranks are killed."""
        assert self._requirements is not None
        started = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while (plan := self._plan_adoption()) is not None and plan.awaited_nodes - self._nodes.keys():
                    essential = len(plan.ranks) < min_ranks
                    deadline.reschedule(started + (ESSENTIAL_NODE_TIMEOUT_S if essential else ADOPTION_TIMEOUT_S))
                    self._changed.clear()
                    await self._changed.wait()
        self._may_adopt = False
        adoption = self._plan_adoption() if self.offered_commit == self._requirements.commit else None
        if adoption is not None:
            self.expected_ranks, self._adopted_nodes = adoption.ranks, adoption.nodes
        for node in self._nodes.values():
            if node.offer is not None:
                self._admit(node, self._requirements)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ADOPTION_TIMEOUT_S):  # one round trip, after which their GPUs are known
                while any(name in self._adopted_nodes and not node.ready for name, node in self._nodes.items()):
                    self._changed.clear()
                    await self._changed.wait()
        self._adopted_nodes = frozenset()
        return adoption

    def replicate(self, state: ReplicatedState) -> None:
        """Store the state on all nodes. It reaches each of them before any later command."""
        self._state = state
        self._broadcast(state, joined_only=True)

    async def send_heartbeats(self) -> None:
        while True:
            for name, node in self._nodes.items():
                unready_reason = self.unready_reason(name) if node.ready else "joining the head node"
                node.peer.send(m.HeadHeartbeat(unready_reason, self.are_moves_pending()))
            await asyncio.sleep(POLL_INTERVAL_S)

    async def wait_for_reconnect(self, timeout_s: float) -> frozenset[p.Identity]:
        """Return the expected ranks whose nodes reconnect in time. Essential nodes get `ESSENTIAL_NODE_TIMEOUT_S`."""
        started = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                while not self._nodes.keys() >= set(self.expected_ranks.values()):
                    absent = self.expected_ranks.keys() - self.pids
                    essential = self._shutdown_deadline is None and not self.can_serve_without(absent)
                    deadline.reschedule(started + (ESSENTIAL_NODE_TIMEOUT_S if essential else timeout_s))
                    self._changed.clear()
                    await self._changed.wait()
        return self.take_reconnected()

    def take_reconnected(self) -> frozenset[p.Identity]:
        """Return the expected ranks that are back. The others are killed if they reappear."""
        reconnected, self.expected_ranks = frozenset(self.expected_ranks.keys() & self.pids), {}
        return reconnected

    @property
    def gpus(self) -> tuple[str, ...]:
        return tuple(gpu.uuid for gpu in self._remote_gpus)

    @property
    def _remote_gpus(self) -> tuple[p.GpuSeen, ...]:
        return tuple(gpu for node in self._nodes.values() if node.ready for gpu in node.gpus)

    @property
    def pids(self) -> Mapping[p.Identity, tuple[int, ...]]:
        return {identity: pids for node in self._nodes.values() for identity, pids in node.ranks.items()}

    @property
    def rank_nodes(self) -> Mapping[p.Identity, str]:
        return {identity: name for name, node in self._nodes.items() for identity in node.ranks}

    @property
    def compiling_ranks(self) -> tuple[p.Identity, ...]:
        """The remote ranks whose last heartbeat page shows a running compiler."""
        pages = {incarnation: page for node in self._nodes.values() for incarnation, (_, page) in node.pages.items()}
        return tuple(rank for rank in self.pids if rank[1] in pages and page_shows_compiling(pages[rank[1]]))

    @property
    def watchdog_errors(self) -> tuple[str, ...]:
        return tuple(
            f"node {name}: {error}" for name, node in self._nodes.items() if (error := node.watchdog_status.error)
        )

    def add_remote_gpus(self, local: p.GpusSeen) -> p.GpusSeen:
        """Remember the head node's GPUs, and return them together with those of all worker nodes."""
        self._local_gpus = local.gpus
        return p.GpusSeen((*local.gpus, *self._remote_gpus))

    def start_rank(self, gpus: tuple[str, ...], request: ForkRank) -> bool:
        """Start a rank on the worker node that has `gpus`. Return False if they are local."""
        if not (name := gpu_node(next(iter(gpus), ""))):
            return False
        if (node := self._nodes.get(name)) is None:
            self._dispatch(p.RankFailed(request.rank, request.incarnation, f"node {name} was lost", by_device=False))
        else:
            node.ranks[request.rank, request.incarnation] = ()
            uuids = tuple(gpu.removesuffix(NODE_SEPARATOR + name) for gpu in gpus)
            node.peer.send(m.StartRemoteRank(replace(request, gpus=uuids if request.gpus else ()), uuids))
        return True

    def kill_rank(self, identity: p.Identity, dump_stacks: bool) -> bool:
        """Kill a remote rank. Return False if the rank is not on a worker node."""
        return self._send_to_rank_node(identity, m.KillRemoteRank(*identity, dump_stacks))

    def watch_lifeline(self, identity: p.Identity, lifeline: str) -> bool:
        """Have a remote rank's agent watch its lifeline. Return False if the rank is not on a worker node."""
        if identity in self.expected_ranks:
            return True  # its agent already does
        return self._send_to_rank_node(identity, m.WatchLifeline(*identity, lifeline))

    def get_store_address(self, identity: p.Identity) -> tuple[str, int] | None:
        """Return the address at which a remote rank reaches the rendezvous store, or None for a local rank."""
        node = self._find_node(identity)
        return None if node is None else (node.peer.hello.store_host, node.peer.hello.store_port)

    def fence_epoch(self, epoch: int) -> None:
        """Fence earlier epochs on all nodes, and hold back rank actions until the nodes with ranks acknowledge."""
        self._barrier.begin(epoch, {name for name, node in self._nodes.items() if node.ranks})
        self._broadcast(m.FenceEpoch(epoch))

    def submit_action(self, action: RankAction) -> tuple[RankAction, ...]:
        """Queue an action behind the fence barrier, and return the actions that may be sent now."""
        return self._barrier.submit(action)

    def release_gpu(self, gpu: str) -> None:
        """Forward an operator's release of a remote GPU to its node."""
        if (node := self._nodes.get(name := gpu_node(gpu))) is not None:
            node.peer.send(m.ReleaseGpu(gpu.removesuffix(NODE_SEPARATOR + name)))

    def send(self, name: str, message: m.ToAgent) -> None:
        if (node := self._nodes.get(name)) is not None:
            node.peer.send(message)

    def prefetch_checkpoints(self) -> None:
        self._broadcast(m.PrefetchCheckpoint())

    def announce_shutdown(self, within_s: float) -> None:
        """Tell agents to keep their ranks for up to `within_s`, while requests drain. Later calls are ignored."""
        if self._shutdown_deadline is None:
            self._shutdown_deadline = time.monotonic() + within_s
            self._changed.set()
            self._broadcast(m.ShutdownStarted(within_s))

    def shut_down(self, *, keep_ranks: bool = False) -> None:
        self._broadcast(m.Shutdown(keep_ranks))
        self._nodes = {}  # so that their disconnects are not reported as losses

    def on_connect(self, peer: AgentPeer) -> None:
        hello, now = peer.hello, time.monotonic()
        if hello.protocol != node_protocol():
            versions = f"the node runs version {hello.release} and the head node {__version__}"
            return self._reject(peer, f"{versions}, with different protocols")
        if (previous := self._nodes.get(hello.host)) is not None:
            if now - previous.last_seen_at < NODE_TIMEOUT_S:
                reason = f"another node is already named {hello.host}; choose a different --name"
                return peer.send(m.JoinRejected(reason, final=False))
            self._drop_node(hello.host, "its agent opened a new connection")
        node = self._nodes[hello.host] = _Node(peer, _qualify_gpus(hello.gpus, hello.host), now)
        if self._shutdown_deadline is not None:
            peer.send(m.ShutdownStarted(self._shutdown_deadline - now))
        if self._requirements is not None:
            self._admit(node, self._requirements)

    def _admit(self, node: _Node, requirements: JoinRequirements) -> None:
        hello = node.peer.hello
        self._changed.set()
        state = m.STATE_DECODER.decode(hello.state.encode()) if hello.state else None
        same_config = state is not None and state.config == requirements.config_digest
        same_commit = state is not None and state.commit == requirements.commit
        # A spare with another commit waits too, or it would download one that this head may not keep.
        if state is not None and same_config and (hello.ranks or not same_commit) and self._may_adopt:
            node.offer = NodeReport(state, frozenset((rank.rank, rank.incarnation) for rank in hello.ranks))
            return
        offer, node.offer = node.offer, None
        is_adopted = offer is not None and hello.host in self._adopted_nodes
        adopt = same_config and same_commit and (not hello.ranks or is_adopted)
        node.peer.send(m.JoinConfig(requirements.daemon_id, requirements.configure, adopt, requirements.head_timeout_s))
        if hello.life != requirements.daemon_id and not adopt:
            return  # its ranks belong to an earlier daemon, and the agent kills them
        for rank in hello.ranks:
            identity = rank.rank, rank.incarnation
            if offer is not None and identity not in offer.ranks:
                continue  # it has exited
            if self.expected_ranks.get(identity) == hello.host:
                node.ranks[identity] = rank.pids
            else:
                node.peer.send(m.KillRemoteRank(*identity, dump_stacks=False))

    def on_message(self, peer: AgentPeer, message: m.AgentReport) -> None:
        name = peer.hello.host
        node = self._nodes.get(name)
        if node is None or node.peer is not peer:
            return  # from a dropped connection
        node.last_seen_at = time.monotonic()
        match message:
            case m.AgentHeartbeat(pages):
                self._mirror_pages(node, pages)
            case m.EpochFenced(epoch):
                self.on_actions_released(self._barrier.on_fenced(name, epoch))
            case m.NodeGpus(gpus):
                node.gpus = tuple(replace(gpu, uuid=f"{gpu.uuid}{NODE_SEPARATOR}{name}") for gpu in gpus)
                if node.ready:
                    self._on_gpus_changed()
            case m.NodeVerdict(body):
                self.on_verdict({**body, "gpu": f"{body['gpu']}{NODE_SEPARATOR}{name}"} if body.get("gpu") else body)
            case p.CopiesListed() | p.CopiesDropped():
                self._dispatch(replace(message, node=name))
            case KvPortOpened() | KvTransferEnded():
                self.on_kv_report(message)
            case m.AgentLeaving(within_s):
                node.leaving = True
                self._dispatch(p.NodeLeaving(name, within_s))
            case m.NodeWatchdogStatus():
                self._on_watchdog_status(name, node, message)
            case m.AgentReady(model_info, model_digest, gpus):
                node.gpus = node.gpus or _qualify_gpus(gpus, name)
                self._on_ready(name, node, model_info, model_digest)
            case DownloadProgress():
                self._last_download_at = asyncio.get_running_loop().time()
                self._changed.set()
                self.on_download(f"node {name} is {message}")
            case m.AgentFailed(error):
                self._reject(peer, error)
            case m.RankForked(rank):
                if (rank.rank, rank.incarnation) in node.ranks:
                    node.ranks[rank.rank, rank.incarnation] = rank.pids
            case m.RankForkFailed(rank, incarnation, error):
                node.ranks.pop((rank, incarnation), None)
                self._dispatch(p.RankFailed(rank, incarnation, error, by_device=False))
            case m.RemoteRankExited(rank, incarnation, exit_reason):
                if node.offer is not None:
                    node.offer = replace(node.offer, ranks=node.offer.ranks - {(rank, incarnation)})
                if node.ranks.pop((rank, incarnation), None) is not None:
                    self.on_rank_exit((rank, incarnation), exit_reason)
            case m.RankReaped(rank, incarnation, status):
                self.on_rank_reaped((rank, incarnation), status)
            case _:
                assert_never(message)

    def on_disconnect(self, peer: AgentPeer) -> None:
        node = self._nodes.get(peer.hello.host)
        if node is not None and node.peer is peer:
            self._drop_node(peer.hello.host, "its agent exited or is unreachable")

    def check_timeouts(self, now: float) -> None:
        """Drop nodes that have been silent for too long. The control loop calls this on every iteration."""
        stalled_s = max(0.0, now - self._last_poll_at - 2 * POLL_INTERVAL_S)  # a stall of this process is not silence
        self._last_poll_at = now
        for node in self._nodes.values():
            node.last_seen_at = min(node.last_seen_at + stalled_s, now)  # a message may have arrived since the stall
        stale = {name: node for name, node in self._nodes.items() if now - node.last_seen_at > NODE_STALE_AFTER_S}
        ranks = {identity for node in stale.values() for identity in node.ranks}
        for _, incarnation in ranks:
            with contextlib.suppress(OSError):  # the rank has no page yet
                mark_unreachable(self._heartbeat_dir, incarnation)
        essential = bool(ranks) and not self.can_serve_without(ranks)
        for name, node in stale.items():
            if now - node.last_seen_at > NODE_TIMEOUT_S:
                self._on_silent(name, node, essential and bool(node.ranks), now)

    def _on_silent(self, name: str, node: _Node, essential: bool, now: float) -> None:
        if essential:
            if node.essential_at < node.last_seen_at:
                self._events.record("host_silent", {"host": name, "ranks": sorted(rank for rank, _ in node.ranks)})
            node.essential_at = now
        # Nodes that were cut off together do not return at the same moment, so the later ones get a grace period. That
        # ends if a node blocks a fence, because the other ranks could not park in time and would be killed.
        in_grace = now - node.essential_at <= NODE_TIMEOUT_S and not self._barrier.is_waiting_for(name)
        if not in_grace or now - node.last_seen_at > ESSENTIAL_NODE_TIMEOUT_S:
            self._drop_node(name, f"no heartbeat for {now - node.last_seen_at:.1f} s")

    def _on_watchdog_status(self, name: str, node: _Node, status: m.NodeWatchdogStatus) -> None:
        previous, node.watchdog_status = node.watchdog_status, status
        if status.error is None:
            self._events.record("watchdog_alive", {"host": name})
        elif previous.error is None or previous.final != status.final:
            self._events.record("watchdog_down", {"reason": status.error, "final": status.final, "host": name})

    def _on_ready(self, name: str, node: _Node, model_info: ModelInfo, model_digest: str) -> None:
        assert self._requirements is not None
        if model_info.commit == self._replaced_commit:
            return  # the node reports again after the second `JoinConfig`
        same_model = model_info == self._requirements.model_info
        # Compare the config before the digest, because a different software version also changes the digest.
        if same_model and (reason := _config_mismatch(self._requirements.model_info, model_info, "the head node")):
            return self._reject(node.peer, reason)
        if not same_model or model_digest != self._requirements.model_digest:
            return self._reject(node.peer, "the node's model differs from the head node's")
        capacity, limit = self._rank_capacity(node), self.max_ranks_per_node
        if limit is not None and capacity > limit:
            reason = f"the node can run {capacity} ranks, but --survive-hosts assumes at most {limit} per node"
            return self._reject(node.peer, f"{reason}. Start its agent with --ranks {limit} or with fewer GPUs")
        # A head without a GPU cannot know what depends on the GPU type, so worker nodes must also match each other.
        for other_name, other in tuple(self._nodes.items()):
            if other.model_info and (reason := _config_mismatch(other.model_info, model_info, f"node {other_name}")):
                if other.ranks or not node.ranks:
                    return self._reject(node.peer, reason)
                self._reject(other.peer, _config_mismatch(model_info, other.model_info, f"node {name}"))
                self._drop_node(other_name, "it is incompatible with running ranks")  # it only connected first
        node.model_info = model_info
        node.peer.send(m.JoinAccepted())
        if not node.ready:
            node.ready = True
            if self._state is not None:
                node.peer.send(self._state)
            self._events.record("host_joined", {"host": name, "gpus": [gpu.uuid for gpu in node.gpus]})
            self._on_gpus_changed()

    def _rank_capacity(self, node: _Node) -> int:
        assert self._requirements is not None
        return len(node.gpus) * self.ranks_per_gpu // self._requirements.model_info.tp_size

    def _reject(self, peer: AgentPeer, reason: str) -> None:
        self._events.record("host_refused", {"host": peer.hello.host, "reason": reason})
        peer.send(m.JoinRejected(reason, final=True))

    def _drop_node(self, name: str, reason: str) -> None:
        """Report all ranks of a node as lost in one event, so that a single recovery handles them."""
        node = self._nodes.pop(name)
        node.peer.close()
        if node.leaving and not node.ranks:
            self._events.record("host_left", {"host": name})
        elif node.ready:
            ranks = sorted(rank for rank, _ in node.ranks)
            self._events.record("host_lost", {"host": name, "reason": reason, "ranks": ranks})
        if node.ranks:
            self._dispatch(p.HostLost(tuple(node.ranks), f"node {name} was lost: {reason}"))
        self._dispatch(p.CopiesListed((), name))
        for identity in node.ranks:
            self.on_rank_lost(identity)
        self.on_actions_released(self._barrier.on_node_lost(name))
        self._on_gpus_changed()

    def _on_gpus_changed(self) -> None:
        self._changed.set()
        if self._local_gpus is not None:
            self._dispatch(p.GpusSeen(self._local_gpus))

    def _mirror_pages(self, node: _Node, pages: Mapping[int, str]) -> None:
        """Copy remote heartbeat pages for the local watchdog, and flag stale copies, which would look like hangs."""
        previous, node.pages = node.pages, {}
        for incarnation, encoded in pages.items():
            with contextlib.suppress(OSError, ValueError):  # the next heartbeat follows shortly
                write_page_copy(self._heartbeat_dir, incarnation, page := base64.b64decode(encoded, validate=True))
                node.pages[incarnation] = node.last_seen_at, page
        for incarnation in {incarnation for _, incarnation in node.ranks} - node.pages.keys():
            with contextlib.suppress(OSError):  # there is no copy
                if incarnation in previous and node.last_seen_at - previous[incarnation][0] <= MISSING_PAGE_TIMEOUT_S:
                    node.pages[incarnation] = previous[incarnation]
                    mark_unreachable(self._heartbeat_dir, incarnation)
                else:
                    remove_page_copy(self._heartbeat_dir, incarnation)

    def _find_node(self, identity: p.Identity) -> _Node | None:
        return next((node for node in self._nodes.values() if identity in node.ranks), None)

    def _send_to_rank_node(self, identity: p.Identity, message: m.ToAgent) -> bool:
        if (node := self._find_node(identity)) is not None:
            node.peer.send(message)
        return node is not None

    def _broadcast(self, message: m.ToAgent, *, joined_only: bool = False) -> None:
        for node in self._nodes.values():
            if node.ready or node.ranks or not joined_only:
                node.peer.send(message)


def _qualify_gpus(gpus: tuple[str, ...], node: str) -> tuple[p.GpuSeen, ...]:
    return tuple(p.GpuSeen(f"{gpu}{NODE_SEPARATOR}{node}", True) for gpu in gpus)


def get_daemon_id() -> str:
    """Return an id that is the same for all successive supervisors of one daemon, and for no other on any machine."""
    master_pid = os.getppid()
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text()
    master = f"{boot_id} {socket.gethostname()} {master_pid} {process_start_time(master_pid)}"
    return hashlib.sha256(master.encode()).hexdigest()[:16]


def _config_mismatch(reference: ModelInfo, worker: ModelInfo, reference_name: str) -> str:
    """Return the reason to reject the worker, or an empty string."""
    actual = dict(worker.required_config)
    differences = "; ".join(
        f"{name} is {actual[name]}, but {value} on {reference_name}"
        for name, value in reference.required_config
        if actual.get(name, value) != value
    )
    advice = "Pass flags to `serve`, and make everything else identical on all nodes"
    return differences and f"the node's configuration is incompatible: {differences}. {advice}"
