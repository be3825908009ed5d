"""A node: one machine's zygote, ranks, watchdog, KV pool, expert copies and checkpoint cache.

A node makes no decisions: it executes commands and sends reports. The supervisor calls the head node's directly, and
the agent relays for a worker node's.
"""

import asyncio
import contextlib
import os
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol, assert_never

import structlog

from elastic_daemon.checkpoint.versions import get_config_entry
from elastic_daemon.concurrency import BackgroundTasks, run_in_daemon_thread, run_with_restart
from elastic_daemon.controller.experts.weights import list_shards
from elastic_daemon.controller.protocol import Identity, LinksProbed, NetworkChanged, WeightFile
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError
from elastic_daemon.node.adapter_files import AdapterFiles
from elastic_daemon.node.checkpoint_cache import ResidentCheckpoint, list_weight_files
from elastic_daemon.node.checkpoint_watch import watch_checkpoint
from elastic_daemon.node.expert_copies.store import CopyStore
from elastic_daemon.node.interfaces import Interface, Network, NetworkVariables
from elastic_daemon.node.kv_pool.manager import NodePool, PoolSnapshot
from elastic_daemon.node.link_probe import probe_links
from elastic_daemon.node.network_monitor import NetworkMonitor
from elastic_daemon.node.processes.launcher import ZygoteClient, ZygoteHandle
from elastic_daemon.node.ranks import RankProcesses
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.runtime.rank_files import remove_heartbeat_pages, try_unlink
from elastic_daemon.node.served_weights import ShardRecord
from elastic_daemon.node.watchdog.gpus import VISIBLE_DEVICES_ENV, GpuAllowList, create_simulated_gpus, query_gpus
from elastic_daemon.node.watchdog.handler import GpuRecords, WatchdogHandler, WatchedRanks
from elastic_daemon.node.watchdog.process import WatchdogProcess
from elastic_daemon.node.weight_digests import DigestCache
from elastic_daemon.node.weight_hashing import WeightHasher
from elastic_daemon.settings.schema import Device, WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire import node_messages as m
from elastic_daemon.wire.zygote_messages import (
    AccessResult,
    CheckAccess,
    ChildInfo,
    Configure,
    ForkRank,
    ModelInfo,
)
from watchdog.heartbeat.writer import page_path

log = structlog.get_logger(__name__)

EXIT_TIMEOUT_S: Final = 3.0
"""For killed ranks. The driver of a lost GPU may hold one forever."""


@dataclass(frozen=True)
class NodeConfig:
    device: Device
    watchdog: WatchdogMode
    watchdog_options: tuple[str, ...]
    runs_ranks: bool = True  # False for a head whose ranks all run on other nodes
    head_host: str | None = None  # as in --hosts-listen, if ranks connect between nodes; "" until an agent has found it
    state_dir: Path | None = None


@dataclass(frozen=True)
class NodeSnapshot:
    """What the head node's next supervisor cannot find out again."""

    gpus: GpuRecords
    kv_pool: PoolSnapshot
    weight_digests: dict[str, str] = field(default_factory=dict)


class NodeOwner(Protocol):
    """The process in which a node runs: the supervisor or an agent."""

    def report(self, report: m.NodeReport, /) -> None: ...
    def get_watched_ranks(self) -> WatchedRanks: ...
    def on_zygote_exit(self) -> None: ...
    def on_error(self, error: str, /) -> None: ...

    def are_moves_pending(self) -> bool:
        """Return whether requests may still need the KV blocks of a rank that has left."""

    async def check_runtime_dir(self) -> None:
        """Restore the runtime directory if it was deleted."""


class Node:
    """Call `connect`, find the GPUs, `configure` or `restore`, and then `start`.

    `runtime`, `fence` and `zygote` belong to the agent, or to the master process, so that they outlive a supervisor.
    """

    def __init__(
        self,
        config: NodeConfig,
        owner: NodeOwner,
        events: EventLog,
        runtime: RuntimePaths,
        fence: FenceWord,
        zygote: ZygoteHandle,
        snapshot: NodeSnapshot | None = None,
    ) -> None:
        self._config, self._owner, self._events, self._runtime, self._fence = config, owner, events, runtime, fence
        self._tasks = BackgroundTasks(owner.on_error)
        self.zygote = ZygoteClient(zygote, owner.report)
        self.ranks = RankProcesses(self.zygote, self._tasks, events, self._on_rank_report)
        self.rank_gpus: dict[Identity, tuple[str, ...]] = {}  # of the ranks that this process has started
        gpus = _make_gpu_records(config) if snapshot is None else snapshot.gpus
        self.watchdog_handler = WatchdogHandler(gpus, events, owner.get_watched_ranks, owner.report)
        self.watchdog = WatchdogProcess(config.watchdog, runtime.path, config.watchdog_options, events)
        pool = None if snapshot is None else snapshot.kv_pool
        self.kv_pool = NodePool(runtime, events, lambda: self.ranks.pids, owner.are_moves_pending, pool)
        self.copies = CopyStore(runtime, owner.report)
        self._adapters = AdapterFiles(runtime, owner.report, owner.check_runtime_dir)
        self._checkpoint = ResidentCheckpoint()
        self._hasher = WeightHasher(None if snapshot is None else snapshot.weight_digests)
        self._request: Configure | None = None
        self.model: ModelInfo | None = None
        self._record: ShardRecord | None = None
        self.network: NetworkMonitor | None = None
        self._nccl_interfaces: dict[Identity, Interface | None] = {}  # with which each rank was started
        if config.head_host is not None:
            variables = NetworkVariables.read(os.environ)
            self.network = NetworkMonitor(variables, config.head_host, fence, self._on_network_change)
            self._tasks.spawn(run_with_restart("network", self.network.run))
        if snapshot is None:
            remove_heartbeat_pages(runtime.stable_path)

    @property
    def gpus(self) -> tuple[str, ...] | None:
        """The GPUs at startup, or None if they are unknown."""
        return self.watchdog_handler.gpus.initial

    @property
    def snapshot(self) -> NodeSnapshot:
        return NodeSnapshot(self.watchdog_handler.gpus, self.kv_pool.snapshot, self._hasher.served)

    # Startup and shutdown

    async def connect(self) -> None:
        await self.zygote.connect(self._owner.on_zygote_exit)

    async def list_gpus(self) -> None:
        """Raise GpuDiscoveryError."""
        self.watchdog_handler.initialize(await query_gpus())

    async def simulate_gpus(self, processes: int, per_gpu: int = 1, spares: int = 0) -> None:
        """Create the GPUs that the watchdog monitors with `--device cpu`. Raise StartError."""
        create = partial(create_simulated_gpus, self._runtime.path, processes, per_gpu, spares)
        self.watchdog_handler.gpus.initial = await asyncio.to_thread(create)

    async def configure(self, request: Configure) -> ModelInfo:
        """Have vLLM validate the flags and the model. Raise ElasticError."""
        model = await self.zygote.call(replace(request, state_dir=str(self._config.state_dir or "")), ModelInfo)
        if not (await self.zygote.call(CheckAccess(str(self._runtime.stable_path)), AccessResult)).accessible:
            self._runtime.use_plain_path()
        self._set_model(request, model)
        return model

    async def restore(self, request: Configure, timeout_s: float) -> tuple[ModelInfo, tuple[ChildInfo, ...]]:
        """Return the model that the previous supervisor configured with `request`, and the zygote's children."""
        listing = await self.zygote.list_children(timeout_s)
        assert listing.model_info is not None, "a snapshot exists only after the model is configured"
        self._set_model(request, listing.model_info)
        return listing.model_info, listing.children

    def _set_model(self, request: Configure, model: ModelInfo) -> None:
        if self._record is not None:
            self._record.close()
        self._request, self.model, self._record = request, model, None
        if self._config.state_dir is not None and model.location:
            self._record = ShardRecord(self._config.state_dir, model.location, model.last_served)

    def _record_shards(self, shards: dict[str, str]) -> None:
        if shards and self.model is not None and self._record is not None:
            self._tasks.spawn(self._record.store(shards | get_config_entry(self.model.files)))

    async def size_kv_pool(self, ranks: int, off_reason: str = "") -> None:
        """Size the pool by this node's memory, for the most `ranks` that it may ever run. Raise ConfigError."""
        assert self._request is not None and self.model is not None
        await self._owner.check_runtime_dir()  # which also restores the link to the pool
        await self.kv_pool.configure(self._request, self.model, ranks, off_reason)

    def start(self, watchdog_delay_s: float = 0.0) -> None:
        """Start the watchdog and the periodic jobs. Adopt running ranks first, or they would lose their KV blocks."""

        async def run_watchdog() -> None:
            await asyncio.sleep(watchdog_delay_s)
            await self.watchdog.run()

        self.watchdog_handler.accept_lists()
        self._tasks.spawn(run_watchdog())
        self._tasks.spawn(run_with_restart("kv_pool", self.kv_pool.run))
        self._tasks.spawn(run_with_restart("copy_eviction", self.copies.run))
        watch = partial(watch_checkpoint, lambda: self.model, self._owner.report, self._check_weights)
        self._tasks.spawn(run_with_restart("checkpoint_watch", watch))

    async def _check_weights(self, directory: Path) -> str | None:
        return await self._hasher.find_error(DigestCache(self._runtime.scratch), directory)

    async def _hash_weights(self, known: tuple[WeightFile, ...]) -> None:
        if self._request and self.model and self.model.directory:
            list_files = partial(list_weight_files, Path(self.model.directory), self._request.arguments)
            with contextlib.suppress(OSError, ConfigError):  # the rank reports it
                paths = await run_in_daemon_thread(list_files)
                await self._hasher.prepare(DigestCache(self._runtime.scratch), paths, known)

    async def close(self) -> None:
        """Stop all processes, including the zygote and its other children."""
        await self.watchdog.close()
        self.ranks.kill_all()
        self.zygote.stop()
        await self.ranks.wait_all(EXIT_TIMEOUT_S)
        remove_heartbeat_pages(self._runtime.stable_path)
        await self._tasks.drain(0.0)

    # A worker node outlives a daemon

    def kill_ranks(self) -> None:
        self.ranks.kill_all()
        self.kv_pool.clear()
        self.handle(m.KeepAdapterFiles("", frozenset()))

    async def reset_counters(self) -> None:
        """Prepare for a daemon that counts epochs and incarnations from the start. No rank may be running."""
        for lifeline in self._runtime.scratch.glob("lifeline-*"):
            try_unlink(lifeline)
        self._fence.reset()
        self._hasher = WeightHasher()
        self.kv_pool.clear()
        await self.copies.clear()

    async def replace_zygote(self, zygote: ZygoteHandle) -> None:
        """Discard the ranks and the model, because a zygote can configure only one."""
        self.kill_ranks()
        await self.ranks.wait_all(EXIT_TIMEOUT_S)
        self.zygote.stop()
        self._request = self.model = None
        self.zygote = ZygoteClient(zygote, self._owner.report)
        self.ranks = RankProcesses(self.zygote, self._tasks, self._events, self._on_rank_report)
        await self.connect()
        await self.reset_counters()

    # Commands

    def handle(self, command: m.NodeCommand) -> None:
        match command:
            case m.FenceEpoch(epoch):
                self._fence.fence(epoch)
                if self.network is not None:
                    self.network.refresh()  # for the regroup that follows
                self._owner.report(m.EpochFenced(epoch))
            case m.StartRank():
                self.rank_gpus[command.rank, command.incarnation] = command.gpus
                self._tasks.spawn(self._start_rank(command))
                self._tasks.spawn(self._hash_weights(command.weights))
                self._record_shards(list_shards(command.weights))  # if this node has joined after the first group
            case m.RecordShards(shards):
                self._record_shards(shards)
            case m.KillRank(rank, incarnation, dump_stacks):
                self.ranks.kill((rank, incarnation), dump_stacks)
            case m.WatchLifeline(rank, incarnation, lifeline):
                self.ranks.watch_lifeline((rank, incarnation), lifeline)
            case m.ReleaseGpu(gpu):
                self.watchdog_handler.release_gpu(gpu)
            case m.KnownCopies():
                self.copies.update(command)
            case m.KeepAdapterFiles() | m.ReadAdapterFile() | m.WriteAdapterFile():
                self._tasks.spawn(self._adapters.handle(command))
            case m.ProbePeers():
                self._tasks.spawn(self._probe(command))
            case m.PeerAddresses(addresses):
                if self.network is not None:
                    self.network.peers = addresses
            case m.PrefetchCheckpoint():
                if self._config.runs_ranks and self._request and self.model and self.model.directory:
                    self._tasks.spawn(self._checkpoint.prefetch(Path(self.model.directory), self._request.arguments))
            case _:
                assert_never(command)

    async def _probe(self, command: m.ProbePeers) -> None:
        if self.network is not None:
            self.network.refresh()  # the group may have stalled because of a new address
        with contextlib.suppress(OSError):  # a shortage here says nothing about the links
            unreachable, lossy = await run_in_daemon_thread(partial(probe_links, command.peers, self._fence.address))
            self._owner.report(LinksProbed(command.serial, tuple(unreachable), tuple(lossy)))

    async def _start_rank(self, command: m.StartRank) -> None:
        identity = command.rank, command.incarnation
        await self._owner.check_runtime_dir()
        await self.ranks.wait_for_predecessor(command.rank)
        try:
            await self._adapters.wait_until_complete()
            await self.kv_pool.make_room()
            pids = await self.ranks.fork(
                self.kv_pool.assign(self._make_fork_request(command, self._bind_network(identity)))
            )
        except ControlClosed:
            return  # the zygote has exited, which stops the owner
        except ElasticError as error:
            self._forget_rank(identity)
            return self._owner.report(m.RankForkFailed(*identity, str(error)))
        self._owner.report(m.RankForked(*identity, pids))

    def _make_fork_request(self, command: m.StartRank, nccl_ifname: str | None = None) -> ForkRank:
        runtime = self._runtime
        return ForkRank(
            rank=command.rank,
            incarnation=command.incarnation,
            members=command.members,
            slots=command.slots,
            tp_size=len(command.gpus),
            gpus=command.gpus,
            log_level=command.log_level,
            control_socket=runtime.control_socket,
            fence_word=str(runtime.fence_word),
            scratch_dir=str(runtime.scratch),
            heartbeat_dir=str(runtime.stable_path),
            host_copies_dir=str(runtime.experts_dir) if command.host_copies else None,
            input_address=runtime.zmq_addresses["input_address"],
            output_address=runtime.zmq_addresses["output_address"],
            is_light=command.is_light,
            adapters_dir=str(runtime.adapters_dir) if self._request and self._request.runtime_lora else None,
            nccl_ifname=nccl_ifname,
        )

    def _on_rank_report(self, report: m.RankExited | m.RankReaped) -> None:
        self._owner.report(report)  # first, because the recovery starts with it
        if isinstance(report, m.RankExited):
            self._forget_rank((report.rank, report.incarnation))

    def _forget_rank(self, identity: Identity) -> None:
        self.rank_gpus.pop(identity, None)
        self._nccl_interfaces.pop(identity, None)
        self.kv_pool.on_rank_exit(identity)
        try_unlink(page_path(self._runtime.stable_path, identity[1]))

    # The network for collectives

    def report_network(self) -> None:
        """Tell the supervisor this node's address, and the ranks that are still on an earlier one."""
        if self.network is not None and self.network.probe_address is not None:
            self._owner.report(m.NodeAddress(*self.network.probe_address))
            if outdated := self._find_outdated():
                self._owner.report(NetworkChanged(outdated))

    def _bind_network(self, identity: Identity) -> str | None:
        """Return NCCL's interfaces for a new rank. Raise ElasticError if the network is unavailable."""
        if self.network is None:
            return None
        if self.network.refresh() or self.network.network is None:
            raise ElasticError(self.network.error)
        self._nccl_interfaces[identity] = self.network.network.nccl_bootstrap
        return self.network.network.nccl_ifname

    def _find_outdated(self) -> tuple[Identity, ...]:
        """NCCL looks its addresses up once per process, whereas the ranks' own sockets follow in the next regroup."""
        if self._config.device is not Device.CUDA or self.network is None or self.network.network is None:
            return ()
        current = self.network.network.nccl_bootstrap
        return tuple(identity for identity, used in self._nccl_interfaces.items() if used != current)

    def _on_network_change(self, previous: Network | None) -> None:
        assert self.network is not None and self.network.probe_address is not None
        self._owner.report(m.NodeAddress(*self.network.probe_address))
        if previous is None:
            return
        for identity in self.ranks.pids:  # those of an earlier supervisor are not on record
            self._nccl_interfaces.setdefault(identity, previous.nccl_bootstrap)
        for identity in (outdated := self._find_outdated()):
            used = self._nccl_interfaces[identity]
            log.warning("nccl_network_outdated", rank=identity[0], uses=str(used or "its default"))
            if used is not None and used.address not in self.network.addresses:  # it could never connect again
                self.ranks.kill(identity, dump_stacks=False)
        self._owner.report(NetworkChanged(outdated))


def _make_gpu_records(config: NodeConfig) -> GpuRecords:
    visible = os.environ.get(VISIBLE_DEVICES_ENV) if config.device is Device.CUDA else None
    return GpuRecords(GpuAllowList(visible), None if config.runs_ranks else ())
