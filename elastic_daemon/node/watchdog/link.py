"""The supervisor's interface to the watchdog."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import structlog
from pydantic import ValidationError
from starlette.types import ASGIApp

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller.health_report import WatchdogView
from elastic_daemon.controller.membership import SERVING_STATES
from elastic_daemon.node.runtime.rank_files import remove_heartbeat_pages, try_unlink
from elastic_daemon.node.runtime.state_files import BARRED_FILE_NAME, load_barred
from elastic_daemon.node.watchdog.gpus import (
    VISIBLE_DEVICES_ENV,
    GpuAllowList,
    GpuDiscoveryError,
    create_simulated_gpus,
    query_gpus,
)
from elastic_daemon.node.watchdog.handler import (
    HandlerSnapshot,
    ReportRejected,
    SupervisorInterface,
    SupervisorWatchdogHandler,
    VerdictBody,
)
from elastic_daemon.node.watchdog.process import WatchdogProcess, read_known_gpus, read_watched_incarnations
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from elastic_daemon.settings.schema import AutoscaleMode, Device, Settings, WatchdogMode
from watchdog.gpu_names import resolve_gpu_uuid
from watchdog.heartbeat.writer import page_path
from watchdog.policy.state import STATE_FILE_NAME

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class WatchdogSnapshot:
    """The GPU state that is handed to the next supervisor."""

    uuids: tuple[str, ...] | None
    allowed: GpuAllowList
    handler: HandlerSnapshot


class WatchdogLink:
    """Discovers the GPUs, keeps the watchdog running, and handles its reports."""

    def __init__(
        self, settings: Settings, supervisor: SupervisorInterface, saved_state: WatchdogSnapshot | None = None
    ) -> None:
        self._settings = settings
        self._supervisor = supervisor
        self._runtime_dir = settings.runtime_dir
        self.uuids: tuple[str, ...] | None = None  # the initial GPUs in device order, spares last; None if unknown
        self.barred: dict[str, str] = {}  # GPUs that an earlier daemon barred, with the reasons
        self._enabled = settings.watchdog is not WatchdogMode.OFF
        visible = os.environ.get(VISIBLE_DEVICES_ENV) if settings.device is Device.CUDA else None
        self._allowed = GpuAllowList(visible) if saved_state is None else saved_state.allowed
        self._handler = SupervisorWatchdogHandler(supervisor, settings.runtime_dir, self._allowed)
        self._process = WatchdogProcess(
            settings.watchdog, settings.runtime_dir, settings.watchdog_options, supervisor.events
        )
        self._resumed = saved_state is not None
        if saved_state is None:
            remove_heartbeat_pages(self._runtime_dir)
        else:
            self.uuids = saved_state.uuids
            self._handler.saved_state = saved_state.handler

    @property
    def saved_state(self) -> WatchdogSnapshot:
        return WatchdogSnapshot(self.uuids, self._allowed, self._handler.saved_state)

    @property
    def view(self) -> WatchdogView:
        process = self._process
        error = process.error or self._missing_pages_error()
        return WatchdogView(self._settings.watchdog.value, process.state.value, process.pid, error)

    def _missing_pages_error(self) -> str | None:
        """Name the serving ranks that have no heartbeat page, for example because they started on a full disk."""
        if not self._enabled or (snapshot := self._supervisor.snapshot()) is None:
            return None
        serving = (rank for rank in snapshot.ranks if rank.state in SERVING_STATES)
        missing = [rank for rank in serving if not os.path.exists(page_path(self._runtime_dir, rank.incarnation))]
        # The watchdog keeps reading a page that was deleted after it was opened.
        still_open = read_watched_incarnations(self._runtime_dir) if missing else ()
        ranks = ", ".join(str(rank.rank) for rank in missing if rank.incarnation not in still_open)
        return f"ranks that are not monitored because they have no heartbeat page: {ranks}" if ranks else None

    def wrap_app(self, control_app: ASGIApp) -> ASGIApp:
        """Add the watchdog routes. Use the result only for the Unix socket."""
        return build_watchdog_app(control_app, self._handler if self._enabled else None)

    async def discover_gpus(self) -> None:
        """Load the barred GPUs and list the real ones. A successor skips this, because storage may hang."""
        settings = self._settings
        if not self._enabled or self._resumed:
            return
        if settings.device is Device.CPU:
            self._clear_simulated_state()
        self.barred = await run_in_daemon_thread(lambda: load_barred(settings))
        if self.barred:
            self._supervisor.events.record("gpus_still_barred", {"gpus": self.barred})
        if settings.local_ranks == 0:
            self.uuids = ()
        if settings.local_ranks == 0 or settings.device is Device.CPU:
            return
        try:
            listing = await query_gpus()
        except GpuDiscoveryError as error:
            self._supervisor.events.record("gpus_unknown", {"reason": str(error)})
            return
        self.uuids = self._handler.initialize(listing)

    async def simulate_gpus(self, tp_size: int) -> None:
        """With `--device cpu`, create simulated GPUs for the ranks and spares. May raise StartError."""
        settings = self._settings
        if self._enabled and settings.device is Device.CPU and settings.local_ranks != 0 and not self._resumed:
            ranks = settings.local_ranks or settings.data_parallel_size
            if settings.autoscale is not AutoscaleMode.OFF and settings.hosts_listen is None:
                ranks = settings.max_ranks or ranks  # without it, the spares set the limit
            processes = ranks * tp_size
            self.uuids = await asyncio.to_thread(
                create_simulated_gpus, self._runtime_dir, processes, settings.ranks_per_gpu, settings.spare_gpus
            )

    async def run(self) -> None:
        """Keep the watchdog running until `close`."""
        await self._process.run()

    async def close(self) -> None:
        await self._process.close()
        remove_heartbeat_pages(self._runtime_dir)

    def on_rank_exit(self, incarnation: int, gpus: tuple[str, ...]) -> None:
        self._handler.on_rank_exit(incarnation, gpus)

    def on_remote_verdict(self, verdict: dict[str, Any]) -> None:
        """Handle a verdict from a worker node, whose watchdog does not know the epoch."""
        snapshot = self._supervisor.snapshot()
        try:
            body = VerdictBody.model_validate({**verdict, "epoch": snapshot.epoch if snapshot else 0})
            self._handler.on_verdict(body, from_agent=True)
        except (ReportRejected, ValidationError) as error:
            log.warning("verdict_rejected", reason=str(error))

    def release_gpu(self, uuid: str, remote_gpus: Iterable[str] = ()) -> str:
        """Release the GPU with this UUID or unique prefix, and return its full UUID. May raise LookupError."""
        if not self._enabled:
            raise LookupError("this daemon was started with --watchdog off, so no GPU is in quarantine")
        known = {*(self.uuids or ()), *self.barred, *read_known_gpus(self._runtime_dir), *remote_gpus}
        uuid = resolve_gpu_uuid(uuid, known)
        self._handler.release_gpu(uuid)
        return uuid

    def remove_page(self, incarnation: int) -> None:
        """Delete the heartbeat page of a rank that has exited."""
        try_unlink(page_path(self._runtime_dir, incarnation))

    def _clear_simulated_state(self) -> None:
        """Delete the history of simulated GPUs, which always start healthy, unless `--state-dir` was given."""
        if self._settings.state_dir is None:
            for name in (STATE_FILE_NAME, BARRED_FILE_NAME):
                (self._settings.simulated_state_dir / name).unlink(missing_ok=True)
