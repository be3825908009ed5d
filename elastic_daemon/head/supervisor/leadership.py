"""The supervisor's role as the head of several nodes: its election, the replicated state, and Kubernetes evictions."""

from __future__ import annotations

import asyncio
import hashlib
import os
import socket
import ssl
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from elastic_daemon.cluster import compatibility
from elastic_daemon.cluster.health_server import HealthServer
from elastic_daemon.cluster.hub import write_head_file
from elastic_daemon.cluster.kubernetes.decisions import ServingLeader, describe_model
from elastic_daemon.cluster.standby_backlog import ListenBacklog, refuse_clients
from elastic_daemon.concurrency import BackgroundTasks, run_in_daemon_thread
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.adapters import AdapterCatalog
from elastic_daemon.controller.nodes.admission import JoinRequirements
from elastic_daemon.controller.nodes.head_failover import Adoption, HeadInfo, ReplicatedState, make_portable
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.controller.shutdown import EXIT_STOPPED
from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.control_loop import ControlLoop
from elastic_daemon.head.supervisor.links.agents import AgentLinks
from elastic_daemon.head.supervisor.links.frontend import FrontendLink
from elastic_daemon.head.supervisor.start_policy import make_configure_request
from elastic_daemon.settings.schema import AutoscaleMode, Settings
from elastic_daemon.settings.sources import SettingsSources
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.agent_messages import ClientPolicy, JoinConfig
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.rank_messages import Rendezvous
from elastic_daemon.wire.zygote_messages import Configure, ModelInfo
from watchdog.heartbeat.process_state import process_start_time

if TYPE_CHECKING:
    from elastic_daemon.cluster.kubernetes.election import LeaderElection

log = structlog.get_logger(__name__)

RESTART_CHECK_TIMEOUT_S = 15.0
CONTACT_SETTINGS = ("host", "port", "tls", "gateway_secret", "hosts_listen", "hosts_key")


@dataclass(frozen=True)
class HeadSnapshot:
    """What the next supervisor of the same head needs. All but `info` is as in `ReplicatedState`."""

    info: HeadInfo
    lineage: str
    generation: int
    heads: tuple[str, ...] = ()


class Head:
    def __init__(
        self,
        settings: Settings,
        loop: ControlLoop,
        roster: Roster,
        agents: AgentLinks,
        frontend: FrontendLink,
        events: EventLog,
        listeners: Sequence[socket.socket],
        record_restart: Callable[[str], None],
    ) -> None:
        self._settings, self._loop, self._roster, self._agents, self._events = settings, loop, roster, agents, events
        self._frontend, self._listeners, self._record_restart = frontend, listeners, record_restart
        self.saved_state: HeadSnapshot | None = None  # set once this head leads
        self.elected_at: float | None = None
        self._election: LeaderElection | None = None
        self._unready_reason: str | None = "the head node is starting"
        self._config_digest = self._commit = ""
        self._jobs = BackgroundTasks(loop.abort)
        agents.keeps_ranks = settings.leader_lease is not None

    async def start(self, saved_state: HeadSnapshot | None) -> None:
        """Begin to respond to probes and agents. Raises ConfigError or StartError."""
        settings, self.saved_state = self._settings, saved_state
        if saved_state is not None:
            self._unready_reason = None
        elif settings.leader_lease is not None:
            for listener in self._listeners:
                self._jobs.spawn(refuse_clients(ListenBacklog(listener), self._get_refusal_cutoff))
        self._jobs.spawn(
            self._agents.send_heartbeats(
                self._get_node_unready_reason,
                self._frontend.are_moves_pending,
                self._get_client_policy,
                self._loop.allows_resets,
            )
        )
        if settings.health_port is not None:
            health = HealthServer(settings.health_port, lambda: self._unready_reason, self._get_serving_leader)
            self._jobs.spawn(health.serve())
        if saved_state is None and (settings.leader_lease or settings.evict_workers):
            from elastic_daemon.cluster.kubernetes.preflight import check_access

            await check_access(settings.leader_lease, settings.evict_workers)
        if saved_state is not None and settings.leader_lease is not None:
            self._campaign(settings.leader_lease, (saved_state.info.lease, saved_state.info.term))

    def _get_refusal_cutoff(self, now: float) -> float | None:
        return now if self._election is None else self._election.get_refusal_cutoff(now)

    def _get_serving_leader(self) -> ServingLeader | None:
        if self._election is None or (controller := self._loop.controller) is None:
            return None
        is_serving = self._agents.is_serving(controller.status, controller.can_serve_without)
        return self._election.leader if is_serving else None

    def _get_client_policy(self) -> ClientPolicy:
        current, tls = self._frontend.settings, self._settings.tls
        requires_client_certs = tls is not None and tls.cert_reqs == ssl.CERT_REQUIRED
        return ClientPolicy(current.loopback, tls is not None, requires_client_certs, current.max_body_bytes)

    def _get_node_unready_reason(self, node: str) -> str | None:
        controller = self._loop.controller
        return "the head node is starting" if controller is None else controller.node_unready_reason(node)

    @property
    def term(self) -> int:
        """Rises with each election, and is 0 without any."""
        return 0 if self.saved_state is None else self.saved_state.info.term

    async def find_served_commit(self, configure: Configure) -> str:
        """Return the leader's Hugging Face commit, or "". A standby that starts with it can take over at once."""
        if self._settings.leader_lease is None:
            return ""
        from elastic_daemon.cluster.kubernetes.election import read_served_commit

        return await read_served_commit(self._settings.leader_lease, digest_config(configure))

    async def lead(self, model: ModelInfo, scratch: Path, store: Rendezvous) -> None:
        """Wait to be elected, if there is an election, and then let worker nodes join."""
        requirements, invitation = make_join_terms(self._settings, model)
        self._unready_reason, self._config_digest, self._commit = None, requirements.config_digest, model.commit
        is_new = self.saved_state is None
        if self.saved_state is None:
            info = HeadInfo(requirements.daemon_id)
            if (lease := self._settings.leader_lease) is not None:
                info = HeadInfo(info.id, *await self._campaign(lease, None).wait_until_leader())
                self.elected_at = time.monotonic()
            self.saved_state = HeadSnapshot(info, info.id, 0)
        write_head_file(scratch, (store.host, store.port), self.saved_state.info)
        self._agents.accept_joins(requirements, invitation, may_adopt=is_new)
        if self._settings.autoscale is AutoscaleMode.ON and (workers := self._settings.evict_workers):
            from elastic_daemon.cluster.kubernetes.deletion_cost import maintain_deletion_costs

            self._jobs.spawn(maintain_deletion_costs(workers, lambda: tuple(self._roster.worker_ranks.values())))

    def change_commit(self, model: ModelInfo) -> None:
        self._commit = model.commit
        self._agents.change_commit(*make_join_terms(self._settings, model))

    async def adopt_ranks(self, min_ranks: int) -> Adoption | None:
        assert self.saved_state is not None
        adoption = await self._agents.adopt_ranks(min_ranks, self._settings.start_timeout)
        self.saved_state = head = replace(self.saved_state, heads=self._agents.heads)
        if adoption is not None:
            self.saved_state = replace(head, lineage=adoption.state.lineage, generation=adoption.state.generation)
            ranks = sorted(rank for rank, _ in adoption.ranks)
            self._events.record("ranks_adopted", {"ranks": ranks, "hosts": sorted(set(adoption.ranks.values()))})
            if not adoption.state.is_stopping:
                self._record_restart("takeover")
        return adoption

    def replicate(
        self, snapshot: p.ControllerSnapshot, barred: Mapping[str, str], adapters: AdapterCatalog | None
    ) -> None:
        if (head := self.saved_state) is not None:
            version = head.lineage, head.generation, time.monotonic_ns()  # it keeps rising in the next supervisor
            state = make_portable(snapshot), dict(barred), self._commit
            replicated = ReplicatedState(self._config_digest, *version, *state, heads=head.heads, adapters=adapters)
            has_stopped = snapshot.ended is not None and snapshot.ended[0] == EXIT_STOPPED
            is_stopping = has_stopped or snapshot.stop_by is not None
            self._agents.replicate(replace(replicated, is_stopping=is_stopping, now=time.monotonic()))
            if self._election is not None:
                config_digest = digest_config(make_configure_request(self._settings))
                self._election.model = describe_model(config_digest, self._commit)

    async def prepare_handover(self, sources: SettingsSources) -> bool:
        """Return whether the next head will serve within seconds. If that is a standby, send new clients there."""
        if self._election is not None:
            return await self._election.redirect_clients()
        try:
            async with asyncio.timeout(RESTART_CHECK_TIMEOUT_S):
                obstacles = await run_in_daemon_thread(partial(find_restart_obstacles, self._settings, sources))
        except (ConfigError, OSError, subprocess.SubprocessError) as error:
            obstacles = [str(error) or "the settings cannot be read in time"]
        ending = self._roster.pids.keys() - self._agents.lasting_ranks
        if (controller := self._loop.controller) is None or not controller.can_serve_without(ending):
            obstacles.append("too few ranks outlive this head")
        if obstacles:
            log.info("restart_drains", reason="; ".join(obstacles))
        return not obstacles

    async def evict_worker(self, node: str) -> p.NodeReplacement:
        from elastic_daemon.cluster.kubernetes.eviction import evict_worker

        assert self._settings.evict_workers is not None
        refusal = await evict_worker(self._settings.evict_workers, node)
        return p.NodeReplacement(node, refusal is None, refusal or "")

    async def close(self) -> None:
        """Free the Lease, so that a standby need not wait for it to expire."""
        if self._election is not None:
            await self._election.release()
        await self._jobs.drain(0.0)

    def _campaign(self, lease: str, resume: tuple[str, int] | None) -> LeaderElection:
        from elastic_daemon.cluster.kubernetes.election import LeaderElection

        async def report_deposed() -> None:
            self._loop.finish(p.Exit(1, await election.wait_until_deposed()))

        election = self._election = LeaderElection(lease, get_daemon_id(), self._events, resume)
        self._jobs.spawn(election.run())
        self._jobs.spawn(report_deposed())
        return election


def make_join_terms(settings: Settings, model: ModelInfo) -> tuple[JoinRequirements, JoinConfig]:
    """Return what a worker node must match, and the message from which it configures the model."""
    configure = replace(make_configure_request(settings), commit=model.commit)  # the model's branch may move
    code = (compatibility.describe_running()[name] for name in compatibility.MUST_MATCH)
    requirements = JoinRequirements(
        get_daemon_id(),
        digest_config(configure, "" if model.commit else model.identity.files, *code),
        model,
        ranks_per_gpu=settings.ranks_per_gpu,
        max_ranks_per_node=settings.losses_at_min_ranks // settings.survive_hosts if settings.survive_hosts else None,
    )
    return requirements, JoinConfig(requirements.daemon_id, configure, head_timeout_s=settings.head_timeout)


def digest_config(configure: Configure, *more: str) -> str:
    """Return a digest of what ranks are started with, apart from a Hugging Face commit."""
    configure = replace(configure, stall_timeout_s=0.0, commit="")
    return hashlib.sha256(encode(configure) + "".join(more).encode()).hexdigest()[:16]


def find_restart_obstacles(running: Settings, sources: SettingsSources) -> list[str]:
    """Return why a head that starts now could not continue this one's requests on its ranks."""
    configured, installed = sources.load().settings, compatibility.describe_installed(RESTART_CHECK_TIMEOUT_S)
    obstacles = compatibility.differences(installed, compatibility.describe_running())
    if make_configure_request(configured) != make_configure_request(running):
        obstacles.append("the model or the settings of ranks have changed")
    if any(getattr(configured, name) != getattr(running, name) for name in CONTACT_SETTINGS):
        obstacles.append("agents or gateways need other settings to reach the next head")
    return obstacles


def get_daemon_id() -> str:
    """Return an id that is the same for all successive supervisors of one daemon, and for no other on any machine."""
    master_pid = os.getppid()
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text()
    master = f"{boot_id} {socket.gethostname()} {master_pid} {process_start_time(master_pid)}"
    return hashlib.sha256(master.encode()).hexdigest()[:16]
