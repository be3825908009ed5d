"""The slow steps before the controller exists: configuration, the election, and the wait for other processes."""

import asyncio
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from elastic_daemon.checkpoint.versions import VersionCheck, get_config_entry
from elastic_daemon.cluster.head_monitor import SLOW_SEARCH_INTERVAL_S
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.nodes.head_failover import Adoption
from elastic_daemon.errors import StartError
from elastic_daemon.head.supervisor.links import head_node
from elastic_daemon.head.supervisor.links.build import Links
from elastic_daemon.head.supervisor.rendezvous.store import RendezvousStore
from elastic_daemon.head.supervisor.start_policy import (
    StartupConfig,
    configure_model,
    make_configure_request,
    make_startup_config,
    update_policy,
)
from elastic_daemon.head.supervisor.state.persistence import Persistence
from elastic_daemon.head.supervisor.state.snapshot import SupervisorSnapshot
from elastic_daemon.settings.early_flags import peek_flag
from elastic_daemon.wire.master_messages import UsePlainPath
from elastic_daemon.wire.rank_messages import Rendezvous
from elastic_daemon.wire.zygote_messages import ChildInfo, ModelInfo


@dataclass(frozen=True)
class Prepared:
    """The result of `Startup.prepare`."""

    store: Rendezvous
    config: StartupConfig
    children: tuple[ChildInfo, ...] = ()  # of the previous supervisor
    adoption: Adoption | None = None  # the ranks of an earlier head


@dataclass(frozen=True)
class Startup:
    """Call `prepare`, which a stop may interrupt, and then `create_controller`."""

    links: Links
    persistence: Persistence
    predecessor: SupervisorSnapshot | None
    open_public_port: Callable[[], None]

    async def prepare(self) -> Prepared:
        """Configure the model, find the GPUs and wait for the worker nodes. Raise ElasticError."""
        if self.links.get_settings().hosts_listen is not None:
            await self.links.head.start(None if self.predecessor is None else self.predecessor.head)
        if self.predecessor is not None:
            return await self._prepare_takeover(self.predecessor)
        prepared = await self._prepare_first()
        await self.links.adapters.restore(prepared.adoption)
        return prepared

    async def create_controller(self, prepared: Prepared) -> tuple[Controller, tuple[p.Action, ...]]:
        """Wait for the running ranks, if there are any, and return the controller with its first actions."""
        if self.predecessor is not None:
            snapshot = self.predecessor.controller
            alive = await self._adopt_from_supervisor(snapshot, prepared)
        elif prepared.adoption is not None:
            snapshot = prepared.adoption.state.controller
            alive = await self._adopt_from_head(snapshot, prepared)
            self.persistence.inherit_barred(prepared.adoption.state.barred)
        else:
            self.links.ranks.set_rendezvous(prepared.store)
            controller = self._make_controller(prepared.config)
            controller.capacity.incidents.incidents = self.persistence.incidents
            for gpu in self.links.loop.pending.removed_gpus:  # one may be in the middle of its reset
                controller.capacity.gpus.mark_unhealthy(gpu.uuid, gpu.reason)
            return controller, controller.start(time.monotonic())
        links, controller = self.links, self._make_controller(prepared.config)
        frontend = FrontendState.DOWN
        if links.frontend_process.is_running:
            frontend = FrontendState.READY if links.loop.pending.frontend_is_ready else FrontendState.STARTING
        if frontend is not FrontendState.READY:
            self.open_public_port()
        copies, dir_error = links.runtime.list_expert_copies(), links.runtime.error  # the master reports only changes
        return controller, controller.restore(time.monotonic(), snapshot, alive, frontend, copies, dir_error)

    def _make_controller(self, config: StartupConfig) -> Controller:
        links, settings, model = self.links, self.links.get_settings(), config.model_info
        pool_bytes = links.head_node.kv_pool.rank_bytes
        links.metrics.kv_pool_bytes.set(pool_bytes)
        # Worker nodes size their own pools, whatever the head node's size is.
        workers_have_pool = settings.hosts_listen and not (settings.kv_pool_off_reason or model.kv_pool_refusal)
        policy = update_policy(config.policy, settings)  # a reload may have happened during startup
        gpus = head_node.make_gpu_pool(links.head_node, links.roster, settings, model, self.persistence.barred)
        policy = replace(policy, kv_pool=bool(pool_bytes or workers_have_pool))
        controller = Controller(policy, time.monotonic(), gpus)
        controller.core.weights.version_check = self._make_version_check(model)
        return controller

    def _make_version_check(self, model: ModelInfo) -> VersionCheck:
        workers = (node.model for node in self.links.roster.workers if node.model is not None)
        served = tuple(one.last_served for one in (model, *workers))
        revision = peek_flag(self.links.get_settings().vllm_flags, "--revision") or ""
        return VersionCheck(
            model.location, served, revision, model.commit, model.warning, get_config_entry(model.files)
        )

    # The first supervisor

    async def _prepare_first(self) -> Prepared:
        links, node = self.links, self.links.head_node
        store, config, *_ = await asyncio.gather(
            _start_store(),
            self._configure_served_commit(),
            self.persistence.load_barred(),
            head_node.list_gpus(node, links.get_settings(), links.events),
        )
        await head_node.simulate_gpus(node, links.get_settings(), config.model_info.tp_size)
        await head_node.size_kv_pool(node, links.get_settings(), config.model_info)
        if links.get_settings().hosts_listen is None:
            return Prepared(store, config)
        await self._lead(store, config)
        await self._wait_for_network()
        # Clients in a new leader's backlog get a response even if it takes long to find ranks.
        timer = asyncio.get_running_loop().call_later(links.get_settings().hold_timeout, self.open_public_port)
        await self._wait_for_workers(config)
        if (commit := links.agents.offered_commit) and commit != config.model_info.commit:
            config = await self._change_commit(commit, config.model_info.commit)
        adoption = await links.head.adopt_ranks(config.min_ranks)
        timer.cancel()
        return Prepared(store, config, adoption=adoption)

    async def _configure_served_commit(self) -> StartupConfig:
        links = self.links
        request = make_configure_request(links.get_settings())
        commit = await links.head.find_served_commit(request) or await self._agree_on_commit("")
        path = links.runtime.stable_path
        config = await configure_model(links.head_node, links.get_settings(), links.events, commit)
        resolved = "" if commit else config.model_info.commit
        if resolved and (commit := await self._agree_on_commit(resolved)) not in ("", resolved):  # another was first
            links.events.record("commit_kept", {"commit": commit, "resolved": resolved})
            config = await configure_model(links.head_node, links.get_settings(), links.events, commit)
        if links.runtime.stable_path != path:
            links.master.send(UsePlainPath())
        return config

    async def _agree_on_commit(self, proposal: str) -> str:
        """Return the commit of the daemon's replicas, or "" if there are none or they have none yet."""
        settings = self.links.get_settings()
        if settings.commit_lease is None:
            return ""
        from elastic_daemon.cluster.kubernetes.shared_commit import agree_on_commit

        arguments = make_configure_request(settings).arguments
        model, revision = (peek_flag(arguments, flag) or "" for flag in ("--model", "--revision"))
        return await agree_on_commit(settings.commit_lease, model, revision, proposal, settings.start_timeout)

    async def _lead(self, store: Rendezvous, config: StartupConfig) -> None:
        links = self.links
        links.roster.on_gpus(HEAD_NODE, (p.GpuSeen(gpu, True) for gpu in links.head_node.gpus or ()))
        if links.get_settings().leader_lease is not None:
            await self._stand_by()
        await links.head.lead(config.model_info, links.runtime.scratch, store)

    async def _wait_for_network(self) -> None:
        """The interface for collectives may come up late. Raise StartError."""
        if (monitor := self.links.head_node.network) is not None and (error := monitor.refresh()):
            self.links.systemd.report_progress(f"waiting for the network: {error}")
            try:
                await asyncio.wait_for(monitor.wait(), self.links.get_settings().start_timeout)
            except TimeoutError:
                raise StartError(monitor.error) from None

    async def _wait_for_workers(self, config: StartupConfig) -> None:
        """Wait until worker nodes offer an earlier head's ranks, or can run those that do not fit here."""
        links, settings, gpus = self.links, self.links.get_settings(), self.links.head_node.gpus
        missing = settings.data_parallel_size - head_node.count_local_ranks(settings, gpus, config.model_info.tp_size)
        if missing <= 0:  # wait only to let agents offer their ranks
            return await links.agents.wait_for_capacity(settings.effective_max_ranks, SLOW_SEARCH_INTERVAL_S * 1.5)
        links.systemd.report_progress(f"waiting for worker nodes: {missing} ranks do not fit on the head node")
        links.events.record("waiting_for_hosts", {"ranks": missing, "hosts_listen": settings.hosts_listen})
        await links.agents.wait_for_capacity(missing, settings.start_timeout)

    async def _stand_by(self) -> None:
        """Start the front end before the election, so that a failover does not wait for it."""
        links = self.links
        links.systemd.report_progress("starting the front end")
        await links.start_frontend()
        await links.loop.pending.wait_for_frontend()
        links.systemd.report_progress("standing by for the Lease")
        links.events.record("standing_by", {"lease": links.get_settings().leader_lease})

    async def _change_commit(self, commit: str, resolved: str) -> StartupConfig:
        """Configure the model again, as running ranks have it. An error ends this head, and leaves them running."""
        links, node = self.links, self.links.head_node
        links.systemd.report_progress(f"configuring commit {commit}, which the running ranks serve")
        links.events.record("commit_kept", {"commit": commit, "resolved": resolved})
        config = await configure_model(node, links.get_settings(), links.events, commit)
        await head_node.size_kv_pool(node, links.get_settings(), config.model_info)
        if links.frontend_process.is_running:  # a standby's, with the other commit's tokenizer and configuration
            await links.frontend_process.discard()
            links.loop.pending.forget_frontend()
            await links.start_frontend()
            await links.loop.pending.wait_for_frontend()
        links.head.change_commit(config.model_info)
        return config

    async def _adopt_from_head(self, snapshot: p.ControllerSnapshot, prepared: Prepared) -> frozenset[p.Identity]:
        """Wait for the ranks of an earlier head to reconnect, and return those that are alive."""
        links = self.links
        alive = links.roster.take_reconnected()
        links.ranks.set_rendezvous(prepared.store)
        await links.loop.pending.wait_for_reconnect(_ready_ranks(snapshot) & alive, has_frontend=False)
        return alive & links.roster.pids.keys()

    # A later supervisor

    async def _prepare_takeover(self, predecessor: SupervisorSnapshot) -> Prepared:
        links, settings = self.links, self.links.get_settings()
        store, (model, children) = await asyncio.gather(
            _start_store(),
            links.head_node.restore(make_configure_request(settings), settings.start_timeout),
        )
        if settings.hosts_listen is not None:
            await links.head.lead(model, links.runtime.scratch, store)
        return Prepared(store, make_startup_config(model, settings, len(predecessor.controller.wanted)), children)

    async def _adopt_from_supervisor(self, snapshot: p.ControllerSnapshot, prepared: Prepared) -> frozenset[p.Identity]:
        """Wait for the children of the previous supervisor to reconnect, and return the ranks that are alive."""
        links, roster, ranks = self.links, self.links.roster, self.links.head_node.ranks
        known = {(rank.rank, rank.incarnation) for rank in snapshot.ranks}
        for frontend in ranks.adopt(prepared.children, known):
            links.frontend_process.adopt(frontend.pid)
        alive = frozenset(known & ranks.pids.keys())
        for identity in alive:
            roster.add_rank(HEAD_NODE, identity, ranks.pids[identity])
        if roster.expected_ranks:
            usable = _ready_ranks(snapshot) & (alive | roster.expected_ranks.keys())

            def can_serve_without(absent: Collection[p.Identity]) -> bool:
                return snapshot.stop_by is not None or len(usable.difference(absent)) >= prepared.config.min_ranks

            links.systemd.report_progress("waiting for worker nodes to reconnect")
            reconnecting = asyncio.create_task(links.agents.wait_for_reconnect(can_serve_without))
            await links.systemd.wait_during_startup(reconnecting)  # keeps sending heartbeats to the master process
            await reconnecting
            alive |= roster.take_reconnected()
        links.ranks.set_rendezvous(prepared.store)
        await links.loop.pending.wait_for_reconnect(_ready_ranks(snapshot) & alive, links.frontend_process.is_running)
        return alive


async def _start_store() -> Rendezvous:
    return (await run_in_daemon_thread(RendezvousStore)).address


def _ready_ranks(snapshot: p.ControllerSnapshot) -> set[p.Identity]:
    return {(rank.rank, rank.incarnation) for rank in snapshot.ranks if rank.ready}
