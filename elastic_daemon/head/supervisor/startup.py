"""The slow steps before the controller exists: configuration, the election, and the wait for other processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import structlog

from elastic_daemon.cluster.head_monitor import SLOW_SEARCH_INTERVAL_S
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.nodes.head_failover import Adoption
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.head.supervisor.child_launcher import ChildLauncher
from elastic_daemon.head.supervisor.kv_pool_link import KvPoolLink
from elastic_daemon.head.supervisor.leadership import Head
from elastic_daemon.head.supervisor.master_link import MasterLink
from elastic_daemon.head.supervisor.nodes import JoinRequirements, WorkerNodes, get_daemon_id
from elastic_daemon.head.supervisor.rank_link import RankLinks
from elastic_daemon.head.supervisor.rendezvous_store import RendezvousStore
from elastic_daemon.head.supervisor.start_policy import (
    StartupConfig,
    configure_model,
    make_configure_request,
    make_startup_config,
)
from elastic_daemon.head.supervisor.systemd import SystemdReporter
from elastic_daemon.head.supervisor.takeover import RECONNECT_TIMEOUT_S, PendingEvents, SupervisorSnapshot
from elastic_daemon.node.processes.children import ChildProcesses
from elastic_daemon.node.processes.launcher import ZygoteClient
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.node.watchdog.gpus import VISIBLE_DEVICES_ENV
from elastic_daemon.node.watchdog.link import WatchdogLink
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.master_messages import UsePlainPath
from elastic_daemon.wire.rank_messages import Rendezvous
from elastic_daemon.wire.zygote_messages import (
    AccessResult,
    CheckAccess,
    ChildInfo,
    GetModelDigest,
    ModelDigest,
    ModelInfo,
)

log = structlog.get_logger(__name__)


@dataclass(kw_only=True)
class Startup:
    """Call `prepare` first, and then one of the `adopt_` methods if there are running ranks to take over."""

    get_settings: Callable[[], Settings]  # a reload can happen during startup
    events: EventLog
    pending_events: PendingEvents
    runtime: RuntimePaths
    master: MasterLink
    systemd: SystemdReporter
    zygote: ZygoteClient
    processes: ChildProcesses
    launcher: ChildLauncher
    ranks: RankLinks
    nodes: WorkerNodes
    head: Head
    watchdog: WatchdogLink
    kv_pool: KvPoolLink
    report_progress: Callable[[str], None]
    open_public_port: Callable[[], None]
    adoption: Adoption | None = field(default=None, init=False)  # the ranks of an earlier head
    elected_at: float | None = field(default=None, init=False)  # None without an election
    _inherited_children: tuple[ChildInfo, ...] = field(default=(), init=False)

    async def prepare(self, predecessor: SupervisorSnapshot | None) -> tuple[RendezvousStore, StartupConfig]:
        """Configure the model, find the GPUs and wait for the worker nodes. Raise ElasticError."""
        if self.get_settings().hosts_listen is not None:
            await self.head.start(None if predecessor is None else predecessor.head)
        configuring = self._configure() if predecessor is None else self._restore_config(predecessor)
        store, config, _ = await asyncio.gather(
            run_in_daemon_thread(RendezvousStore), configuring, self.watchdog.discover_gpus()
        )
        await self.watchdog.simulate_gpus(config.model_info.tp_size)
        if predecessor is None:
            await self.master.check_runtime_dir()  # which also restores the link to the pool
            await self.kv_pool.configure(config.model_info, self.watchdog.uuids)
        if self.get_settings().hosts_listen is not None:
            config = await self._accept_nodes(store.address, config, predecessor)
        return store, config

    async def _configure(self) -> StartupConfig:
        commit = await self.head.find_served_commit(make_configure_request(self.get_settings()))
        config = await configure_model(self.zygote, self.get_settings(), self.events, commit)
        if not (await self.zygote.call(CheckAccess(str(self.runtime.stable_path)), AccessResult)).accessible:
            self.runtime.use_plain_path()
            self.master.send(UsePlainPath())
        return config

    async def _restore_config(self, predecessor: SupervisorSnapshot) -> StartupConfig:
        listing = await self.zygote.list_children(self.get_settings().start_timeout)
        assert listing.model_info is not None, "a snapshot exists only after the model is configured"
        self._inherited_children = listing.children
        return make_startup_config(listing.model_info, self.get_settings(), len(predecessor.controller.wanted))

    async def _accept_nodes(
        self, store: Rendezvous, config: StartupConfig, predecessor: SupervisorSnapshot | None
    ) -> StartupConfig:
        """Let worker nodes join. On the first start, wait until they offer an earlier head's ranks, or can run the
        ranks that do not fit locally. Return `config`, or that of the commit which those ranks serve."""
        settings, model_info = self.get_settings(), config.model_info
        requirements = await self._make_requirements(model_info)
        if settings.device is Device.CUDA:
            self.nodes.ranks_per_gpu = settings.ranks_per_gpu
        if predecessor is not None:
            await self.head.lead(requirements, self.runtime.scratch, store)
            return config
        missing = settings.data_parallel_size - self._local_rank_capacity(model_info.tp_size)
        self.nodes.add_remote_gpus(p.GpusSeen(tuple(p.GpuSeen(gpu, True) for gpu in self.watchdog.uuids or ())))
        if settings.leader_lease is not None:
            await self._stand_by()
        await self.head.lead(requirements, self.runtime.scratch, store)
        if settings.leader_lease is not None:
            self.elected_at = time.monotonic()
        if missing > 0:
            self.report_progress(f"waiting for worker nodes: {missing} ranks do not fit on the head node")
            self.events.record("waiting_for_hosts", {"ranks": missing, "hosts_listen": settings.hosts_listen})
            # Clients in a new leader's backlog get a response if no running ranks turn up.
            timer = asyncio.get_running_loop().call_later(settings.hold_timeout, self.open_public_port)
            await self.nodes.wait_for_capacity(missing, settings.start_timeout)
            timer.cancel()
        else:  # only to let agents offer their ranks
            await self.nodes.wait_for_capacity(settings.effective_max_ranks, SLOW_SEARCH_INTERVAL_S * 1.5)
        if (commit := self.nodes.offered_commit) and commit != model_info.commit:
            config = await self._change_commit(commit, model_info.commit)
        self.adoption = await self.head.adopt_ranks(config.min_ranks)
        return config

    async def _make_requirements(self, model_info: ModelInfo) -> JoinRequirements:
        settings = self.get_settings()
        digest = (await self.zygote.call(GetModelDigest(), ModelDigest)).digest
        configure = replace(make_configure_request(settings), commit=model_info.commit)  # the model's branch may move
        return JoinRequirements(get_daemon_id(), configure, model_info, digest, settings.head_timeout)

    async def _change_commit(self, commit: str, resolved: str) -> StartupConfig:
        """Configure the model again, as running ranks have it. An error ends this head, and leaves them running."""
        self.report_progress(f"configuring commit {commit}, which the running ranks serve")
        self.events.record("commit_kept", {"commit": commit, "resolved": resolved})
        config = await configure_model(self.zygote, self.get_settings(), self.events, commit)
        await self.kv_pool.configure(config.model_info, self.watchdog.uuids)
        if self.processes.has_frontend:  # a standby's, with the other commit's tokenizer and configuration
            await self.processes.discard_frontend()
            self.pending_events.forget_frontend()
            await self.launcher.start_frontend()
            await self.pending_events.wait_for_frontend()
        self.head.change_commit(await self._make_requirements(config.model_info))
        return config

    async def _stand_by(self) -> None:
        """Start the front end before the election, so that a failover does not wait for it."""
        self.report_progress("starting the front end")
        await self.launcher.start_frontend()
        await self.pending_events.wait_for_frontend()
        self.report_progress("standing by for the Lease")
        self.events.record("standing_by", {"lease": self.get_settings().leader_lease})

    def _local_rank_capacity(self, tp_size: int) -> int:
        """Return the number of ranks that fit on the head node. Raise StartError or ConfigError."""
        settings, uuids = self.get_settings(), self.watchdog.uuids
        if settings.local_ranks == 0:
            return 0
        if settings.device is Device.CPU:
            return settings.local_ranks or settings.data_parallel_size
        if uuids is None:
            raise StartError("--hosts-listen needs the list of this node's GPUs, but the driver did not provide it")
        capacity = len(uuids) * settings.ranks_per_gpu // tp_size
        ranks = settings.local_ranks or capacity
        mismatch = f"--local-ranks is {ranks}, but this node has GPUs for {capacity} ranks"
        if ranks < capacity:
            raise ConfigError(f"{mismatch}. List fewer GPUs in {VISIBLE_DEVICES_ENV}, or omit the flag.")
        if ranks > capacity:  # a failed GPU must not prevent startup
            log.warning("gpus_missing", reason=f"{mismatch}; continuing with those")
        return capacity

    async def adopt_from_head(self, snapshot: p.ControllerSnapshot, store: Rendezvous) -> frozenset[p.Identity]:
        """Wait for the ranks of an earlier head to reconnect, and return those that are alive."""
        alive = self.nodes.take_reconnected()
        self.ranks.set_rendezvous(store)
        ready = {(rank.rank, rank.incarnation) for rank in snapshot.ranks if rank.ready}
        await self.pending_events.wait_for_reconnect(ready & alive, has_frontend=False)
        return alive & self.nodes.pids.keys()

    async def adopt_from_supervisor(
        self, snapshot: p.ControllerSnapshot, min_ranks: int, store: Rendezvous
    ) -> frozenset[p.Identity]:
        """Wait for the children of the previous supervisor to reconnect, and return the ranks that are alive."""
        alive = self.processes.adopt(
            self._inherited_children, {(rank.rank, rank.incarnation) for rank in snapshot.ranks}
        )
        ready = {(rank.rank, rank.incarnation) for rank in snapshot.ranks if rank.ready}
        if self.nodes.expected_ranks:
            if snapshot.stop_by is None:
                usable = ready & (alive | self.nodes.expected_ranks.keys())
                self.nodes.can_serve_without = lambda absent: len(usable.difference(absent)) >= min_ranks
            self.report_progress("waiting for worker nodes to reconnect")
            reconnected = asyncio.create_task(self.nodes.wait_for_reconnect(RECONNECT_TIMEOUT_S))
            await self.systemd.wait_during_startup(reconnected)  # keeps sending heartbeats to the master process
            alive |= reconnected.result()
            self.ranks.set_rendezvous(store)
        await self.pending_events.wait_for_reconnect(ready & alive, self.processes.has_frontend)
        return alive
