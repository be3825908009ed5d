"""The supervisor's role as the head of several nodes: its election, the replicated state, and Kubernetes evictions."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from elastic_daemon.cluster.health_server import HealthServer
from elastic_daemon.cluster.hub import write_head_file
from elastic_daemon.cluster.kubernetes.decisions import describe_model
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.nodes.head_failover import Adoption, HeadInfo, ReplicatedState, make_portable
from elastic_daemon.head.supervisor.nodes import JoinRequirements, WorkerNodes, digest_config, get_daemon_id
from elastic_daemon.settings.schema import AutoscaleMode, Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.rank_messages import Rendezvous
from elastic_daemon.wire.zygote_messages import Configure

if TYPE_CHECKING:
    from elastic_daemon.cluster.kubernetes.election import LeaderElection


@dataclass(frozen=True)
class HeadSnapshot:
    """What the next supervisor of the same head needs. `lineage` and `generation` are as in `ReplicatedState`."""

    info: HeadInfo
    lineage: str
    generation: int


class Head:
    def __init__(
        self,
        settings: Settings,
        nodes: WorkerNodes,
        events: EventLog,
        on_deposed: Callable[[str], None],
        on_error: Callable[[str], None],
    ) -> None:
        self._settings, self._nodes, self._events = settings, nodes, events
        self._on_deposed = on_deposed
        self.saved_state: HeadSnapshot | None = None  # set once this head leads
        self._election: LeaderElection | None = None
        self._unready_reason: str | None = "the head node is starting"
        self._config_digest = self._commit = ""
        self._jobs = BackgroundTasks(on_error)

    async def start(self, saved_state: HeadSnapshot | None) -> None:
        """Begin to respond to probes and agents. Raises ConfigError or StartError."""
        settings, self.saved_state = self._settings, saved_state
        if saved_state is not None:
            self._unready_reason = None
        self._jobs.spawn(self._nodes.send_heartbeats())
        if settings.health_port is not None:
            self._jobs.spawn(HealthServer(settings.health_port, lambda: self._unready_reason).serve())
        if saved_state is None and (settings.leader_lease or settings.evict_workers):
            from elastic_daemon.cluster.kubernetes.preflight import check_access

            await check_access(settings.leader_lease, settings.evict_workers)
        if saved_state is not None and settings.leader_lease is not None:
            self._campaign(settings.leader_lease, (saved_state.info.lease, saved_state.info.term))

    async def find_served_commit(self, configure: Configure) -> str:
        """Return the leader's Hugging Face commit, or "". A standby that starts with it can take over at once."""
        if self._settings.leader_lease is None:
            return ""
        from elastic_daemon.cluster.kubernetes.election import read_served_commit

        return await read_served_commit(self._settings.leader_lease, digest_config(configure))

    async def lead(self, requirements: JoinRequirements, scratch: Path, store: Rendezvous) -> None:
        """Wait to be elected, if there is an election, and then let worker nodes join."""
        self._unready_reason, self._config_digest = None, requirements.config_digest
        self._commit = requirements.commit
        is_new = self.saved_state is None
        if self.saved_state is None:
            lease = self._settings.leader_lease
            term = () if lease is None else await self._campaign(lease, None).wait_until_leader()
            self.saved_state = HeadSnapshot(HeadInfo(requirements.daemon_id, *term), requirements.daemon_id, 0)
        write_head_file(scratch, (store.host, store.port), self.saved_state.info)
        self._nodes.accept_joins(requirements, may_adopt=is_new)
        if self._settings.autoscale is AutoscaleMode.ON and (workers := self._settings.evict_workers):
            from elastic_daemon.cluster.kubernetes.deletion_cost import maintain_deletion_costs

            self._jobs.spawn(maintain_deletion_costs(workers, lambda: tuple(self._nodes.rank_nodes.values())))

    def change_commit(self, requirements: JoinRequirements) -> None:
        self._commit = requirements.commit
        self._nodes.change_commit(requirements)

    async def adopt_ranks(self, min_ranks: int) -> Adoption | None:
        assert self.saved_state is not None
        if (adoption := await self._nodes.adopt_ranks(min_ranks)) is not None:
            self.saved_state = HeadSnapshot(self.saved_state.info, adoption.state.lineage, adoption.state.generation)
            ranks = sorted(rank for rank, _ in adoption.ranks)
            self._events.record("ranks_adopted", {"ranks": ranks, "hosts": sorted(set(adoption.ranks.values()))})
        return adoption

    def replicate(self, snapshot: p.ControllerSnapshot, barred: Mapping[str, str]) -> None:
        if (head := self.saved_state) is not None:
            version = head.lineage, head.generation, time.monotonic_ns()  # it keeps rising in the next supervisor
            state = make_portable(snapshot), dict(barred), self._commit
            self._nodes.replicate(ReplicatedState(self._config_digest, *version, *state))
            if self._election is not None:
                self._election.model = describe_model(self._config_digest, self._commit)

    async def redirect_clients(self) -> bool:
        """Send new clients to a standby head, and return False if there is none."""
        return self._election is not None and await self._election.redirect_clients()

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
            self._on_deposed(await election.wait_until_deposed())

        election = self._election = LeaderElection(lease, get_daemon_id(), self._events, resume)
        self._jobs.spawn(election.run())
        self._jobs.spawn(report_deposed())
        return election
