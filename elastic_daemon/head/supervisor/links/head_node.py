"""The head's own `Node`: how the supervisor owns it, and which GPUs and ranks the settings give it."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE, GpuPool, count_ranks
from elastic_daemon.controller.health_report import WatchdogView
from elastic_daemon.controller.membership import SERVING_STATES
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.errors import StartError
from elastic_daemon.head.supervisor.control_loop import ControlLoop
from elastic_daemon.head.supervisor.links.master import MasterLink
from elastic_daemon.head.supervisor.links.node_reports import NodeReports
from elastic_daemon.head.supervisor.links.verdicts import live_rank_gpus
from elastic_daemon.node.node import Node, NodeConfig
from elastic_daemon.node.watchdog.gpus import GpuDiscoveryError, count_node_ranks
from elastic_daemon.node.watchdog.handler import WatchedRanks
from elastic_daemon.node.watchdog.process import WatchdogProcess, read_watched_incarnations
from elastic_daemon.settings.schema import AutoscaleMode, Device, Settings, WatchdogMode
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.node_messages import NodeReport
from elastic_daemon.wire.zygote_messages import ModelInfo
from watchdog.heartbeat.writer import page_path
from watchdog.simulator.state_file import MAX_GPUS


@dataclass(frozen=True)
class HeadNodeOwner:
    loop: ControlLoop
    reports: NodeReports
    master: MasterLink
    runtime_dir: Path

    def report(self, report: NodeReport) -> None:
        self.reports.handle(HEAD_NODE, report)

    def get_watched_ranks(self) -> WatchedRanks:
        """The ranks of all nodes, but only the pids on this one."""
        health, pids = self.loop.health_snapshot(), self.reports.roster.nodes[HEAD_NODE].ranks
        ranks = {identity: (gpus, pids.get(identity, ())) for identity, gpus in live_rank_gpus(health).items()}
        epoch = 0 if health is None else health.epoch
        return WatchedRanks(ranks, epoch, self.loop.min_ranks, self.runtime_dir, self.loop.allows_resets())

    def on_zygote_exit(self) -> None:
        self.loop.finish(p.Exit(1, "the zygote exited, which kills its children"))

    def on_error(self, error: str) -> None:
        self.loop.abort(error)

    def are_moves_pending(self) -> bool:
        return self.reports.frontend.are_moves_pending()

    async def check_runtime_dir(self) -> None:
        await self.master.check_runtime_dir()


def make_node_config(settings: Settings) -> NodeConfig:
    runs_ranks = settings.local_ranks != 0
    address = settings.hosts_listen.rpartition(":")[0] if settings.hosts_listen and runs_ranks else None
    state_dir = settings.effective_state_dir
    return NodeConfig(settings.device, settings.watchdog, settings.watchdog_options, runs_ranks, address, state_dir)


def _has_gpus(settings: Settings, device: Device) -> bool:
    """Without a watchdog, ranks use GPUs by index."""
    return settings.device is device and settings.watchdog is not WatchdogMode.OFF and settings.local_ranks != 0


async def list_gpus(node: Node, settings: Settings, events: EventLog) -> None:
    """With `--device cuda`, list the GPUs. If that fails, the controller learns them later."""
    if _has_gpus(settings, Device.CUDA):
        try:
            await node.list_gpus()
        except GpuDiscoveryError as error:
            events.record("gpus_unknown", {"reason": str(error)})


async def simulate_gpus(node: Node, settings: Settings, tp_size: int) -> None:
    """With `--device cpu`, create simulated GPUs for the largest group and the spares. Raise StartError."""
    if _has_gpus(settings, Device.CPU):
        ranks = settings.local_ranks or settings.data_parallel_size
        if settings.hosts_listen is None and (settings.autoscale is not AutoscaleMode.OFF or not settings.spare_gpus):
            ranks = max(ranks, min(settings.max_ranks or 0, (MAX_GPUS - settings.spare_gpus) // tp_size))
        await node.simulate_gpus(ranks * tp_size, settings.ranks_per_gpu, settings.spare_gpus)


def _get_rank_limit(settings: Settings) -> int | None:
    return None if settings.hosts_listen is None else settings.local_ranks


async def size_kv_pool(node: Node, settings: Settings, model: ModelInfo) -> None:
    """Raise ConfigError."""
    ranks = settings.effective_max_ranks
    if node.gpus is not None:
        limit = _get_rank_limit(settings)
        ranks = min(ranks, count_ranks(len(node.gpus), settings.ranks_per_gpu, model.tp_size, limit))
    await node.size_kv_pool(ranks, settings.kv_pool_off_reason)


def count_local_ranks(settings: Settings, gpus: tuple[str, ...] | None, tp_size: int) -> int:
    """Return how many ranks of a multi-node group run on the head node. Raise StartError."""
    if gpus is None:
        raise StartError("--hosts-listen needs the list of this node's GPUs, but the driver did not provide it")
    return count_node_ranks(len(gpus), settings.ranks_per_gpu, tp_size, settings.local_ranks)


def make_gpu_pool(
    node: Node, roster: Roster, settings: Settings, model: ModelInfo, barred: Mapping[str, str]
) -> GpuPool:
    """Return the GPUs of all nodes. Ranks take them in order, so those that another job uses come last."""
    unfit = (gpu.uuid for worker in roster.workers for gpu in worker.gpus or () if not gpu.fit)
    last = node.watchdog_handler.gpus.busy.union(unfit)
    return GpuPool(
        None if node.gpus is None else sorted((*node.gpus, *roster.worker_gpus), key=last.__contains__),
        settings.ranks_per_gpu,
        settings.gpu_probation,
        barred,
        model.tp_size,
        model.valid_tp_sizes,
        {HEAD_NODE: _get_rank_limit(settings), **roster.worker_rank_limits},
    )


def describe_watchdog(process: WatchdogProcess, settings: Settings, health: p.HealthSnapshot | None) -> WatchdogView:
    error = process.error
    if error is None and settings.watchdog is not WatchdogMode.OFF and health is not None:
        error = _describe_missing_pages(settings.runtime_dir, health)
    return WatchdogView(settings.watchdog.value, process.state.value, process.pid, error)


def _describe_missing_pages(runtime_dir: Path, health: p.HealthSnapshot) -> str | None:
    """Name the serving ranks that have no heartbeat page, for example because they started on a full disk."""
    serving = (rank for rank in health.ranks if rank.state in SERVING_STATES)
    missing = [rank for rank in serving if not os.path.exists(page_path(runtime_dir, rank.incarnation))]
    # The watchdog keeps reading a page that was deleted after it was opened.
    still_open = read_watched_incarnations(runtime_dir) if missing else ()
    ranks = ", ".join(str(rank.rank) for rank in missing if rank.incarnation not in still_open)
    return f"ranks that are not monitored because they have no heartbeat page: {ranks}" if ranks else None
