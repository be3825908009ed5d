"""The supervisor as the control routes see it: its health, and what operators can ask of it."""

import asyncio
import socket
import time
from dataclasses import asdict, replace
from typing import Any

from elastic_daemon import __version__
from elastic_daemon.api.operation_tracker import OperationTracker
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.health_report import BuildView, HealthView, PlacementView
from elastic_daemon.head.supervisor.links.build import Links
from elastic_daemon.head.supervisor.links.head_node import describe_watchdog
from elastic_daemon.head.supervisor.reload import Reloader
from elastic_daemon.head.supervisor.state.persistence import Persistence
from elastic_daemon.node.watchdog.process import read_known_gpus
from elastic_daemon.settings.reference import mask_settings
from elastic_daemon.settings.schema import WatchdogMode
from elastic_daemon.wire.zygote_messages import ModelInfo
from watchdog.gpu_names import resolve_gpu_uuid


class SupervisorControlPlane:
    def __init__(self, links: Links, persistence: Persistence, reloader: Reloader, url: str) -> None:
        self._links, self._persistence, self._reloader = links, persistence, reloader
        self.url = url
        self.events, self.metrics, self.recoveries = links.events, links.metrics, links.frontend.recoveries
        self.max_ranks = links.get_settings().effective_max_ranks
        self.adapters = links.adapters if links.get_settings().runtime_lora else None
        starts = [event.fields for event in self.events.after(0) if event.name == "starting"]
        self._start = starts[-1] if starts else {}
        self.operations = OperationTracker(links.loop.dispatch)

    @property
    def min_ranks(self) -> int:
        return self._links.loop.min_ranks

    @property
    def automation(self) -> bool:
        loop = self._links.loop
        return (loop.controller or loop.pending).automation_enabled

    @property
    def is_loop_alive(self) -> bool:
        return self._links.systemd.is_loop_alive

    def placement(self) -> PlacementView | None:
        return self._links.loop.placement()

    def health(self) -> HealthView:
        links = self._links
        settings, node, snapshot = links.get_settings(), links.head_node, links.loop.health_snapshot()
        watchdog = describe_watchdog(node.watchdog, settings, snapshot)
        watchdog_errors = "; ".join(filter(None, (watchdog.reason, *links.agents.watchdog_errors)))
        return HealthView(
            snapshot=snapshot,
            model=settings.model or "tiny-moe" if node.model is None else node.model.model,
            target=settings.data_parallel_size,
            in_flight=links.frontend.in_flight,
            relayed=links.frontend.in_flight - links.frontend.direct,
            in_flight_by_rank=links.frontend.in_flight_by_rank,
            pids=links.roster.pids,
            hosts=links.roster.worker_ranks,
            startup_step=links.systemd.phase,
            wall_clock_offset=time.time() - time.monotonic(),
            url=self.url,
            watchdog=replace(watchdog, reason=watchdog_errors or None),
            refusal_reason=links.frontend.refusal_reason,
            previous_reports={"last_fault": self._start.get("last_fault")} | self.recoveries.latest,
            build=_describe_build(node.model, links.frontend.weights_id),
            checkpoint_errors={name: record.checkpoint_error for name, record in links.roster.nodes.items()},
            last_exit=self._start.get("last_exit"),
            host_name=socket.gethostname(),
            needs_restart=self._reloader.needs_restart,
            warnings=() if node.model is None else (node.model.warning, links.adapters.warning),
        )

    def diagnostics(self) -> dict[str, Any]:
        nodes = self._links.roster.nodes.items()
        return {
            "settings": mask_settings(self._links.get_settings()),
            "gpus": [asdict(gpu) | {"host": name or "localhost"} for name, node in nodes for gpu in node.gpus or ()],
        }

    def begin_reload(self) -> dict[str, Any]:
        """Reload the settings, or raise ConfigError. The front end applies them shortly afterwards."""
        with self._links.systemd.reloading(self._links.frontend.call_when_applied):
            return self._reloader.reload()

    async def reload(self) -> dict[str, Any]:
        result, applied = self.begin_reload(), asyncio.Event()
        self._links.frontend.call_when_applied(applied.set)
        await applied.wait()
        return result

    async def call_ranks(self, method: str, chunk: int = 0) -> dict[int, Any]:
        """Send a `Call` to every active rank and return the results by rank."""
        published = self._links.frontend.published
        return {} if published is None else await self._links.ranks.call(published.active, method, chunk)

    def set_automation(self, enabled: bool) -> None:
        self._links.loop.dispatch(p.AutomationSwitched(enabled))

    def set_autoscale(self, enabled: bool) -> None:
        self._links.loop.dispatch(p.AutoscaleSwitched(enabled))

    def release_gpu(self, uuid: str) -> str:
        """Release the GPU with this UUID or unique prefix, and return its full name. Raise LookupError."""
        links, settings = self._links, self._links.get_settings()
        if settings.watchdog is WatchdogMode.OFF:
            raise LookupError("this daemon was started with --watchdog off, so no GPU is in quarantine")
        local = *(links.head_node.gpus or ()), *read_known_gpus(settings.runtime_dir)
        gpu = resolve_gpu_uuid(uuid, {*local, *links.roster.worker_gpus, *self._persistence.barred})
        links.nodes.release_gpu(gpu)
        self.events.record("gpu_released", {"gpu": gpu})
        links.loop.dispatch(p.GpuReleased(gpu))
        self._persistence.save_snapshot()  # the watchdog may not have received the release yet
        return gpu


def _describe_build(model: ModelInfo | None, weights_id: str) -> BuildView:
    if model is None:
        return BuildView()
    return BuildView(__version__, __version__, model.vllm_version, weights_id, model.commit)
