"""The supervisor's side of the KV pool: the head node's own pool, and the copying of blocks between nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from elastic_daemon.cluster.kv_transfer import KvEndpoint, KvTransferCoordinator
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.frontend_link import FrontendLink
from elastic_daemon.head.supervisor.nodes import WorkerNodes
from elastic_daemon.head.supervisor.start_policy import make_configure_request
from elastic_daemon.node.kv_pool.manager import NodePool
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.transfer_messages import ReceiveKv, SendKv
from elastic_daemon.wire.zygote_messages import ModelInfo


class KvPoolLink:
    def __init__(
        self,
        settings: Settings,
        runtime: RuntimePaths,
        events: EventLog,
        frontend: FrontendLink,
        nodes: WorkerNodes,
        tasks: BackgroundTasks,
        get_rank_pids: Callable[[], dict[p.Identity, tuple[int, ...]]],
        dispatch: Callable[[p.Event], None],
    ) -> None:
        self._settings, self._frontend, self._nodes, self._tasks = settings, frontend, nodes, tasks
        self.pool = NodePool(runtime, events, get_rank_pids, self._are_moves_pending)
        self.transfers = KvTransferCoordinator(self._send_command, events, dispatch)
        self._endpoint = KvEndpoint(
            lambda: (settings.hosts_listen or "").rpartition(":")[0],
            settings.hosts_key,
            runtime,
            lambda: self.pool.rank_bytes,
            self.transfers.on_report,
        )
        nodes.are_moves_pending = self._are_moves_pending
        nodes.on_kv_report = self.transfers.on_report

    async def configure(self, model_info: ModelInfo, gpus: Sequence[str] | None) -> None:
        """Size the pool for all ranks that this node may ever run on its `gpus`. Raise ConfigError."""
        settings, ranks = self._settings, self._settings.effective_max_ranks
        if settings.hosts_listen is not None and settings.local_ranks is not None:
            ranks = min(ranks, settings.local_ranks)
        if settings.device is Device.CUDA and gpus is not None:
            ranks = min(ranks, len(gpus) * settings.ranks_per_gpu // model_info.tp_size)
        await self.pool.configure(make_configure_request(settings), model_info, ranks, settings.kv_pool_off_reason)

    def is_used(self, model_info: ModelInfo) -> bool:
        """Return whether any node may have a pool. Worker nodes size their own, whatever the head's size is."""
        is_possible = not (self._settings.kv_pool_off_reason or model_info.kv_pool_refusal)
        return (is_possible and self._settings.hosts_listen is not None) or self.pool.rank_bytes > 0

    def _are_moves_pending(self) -> bool:
        """Return whether requests may still need the KV blocks of a rank that has left."""
        membership = self._frontend.published
        return membership is None or not membership.serving or bool(membership.draining or self._frontend.resuming)

    def _send_command(self, node: str, command: ReceiveKv | SendKv) -> None:
        if node:
            self._nodes.send(node, command)
        else:
            self._tasks.spawn(self._endpoint.handle(command))
