"""The daemon's whole side of the watchdog, as the supervisor uses it."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import structlog
from pydantic import ValidationError
from starlette.types import ASGIApp

from elastic_daemon.controller.health import WatchdogView
from elastic_daemon.controller.membership import IN_GROUP
from elastic_daemon.host.barred_store import FILE_NAME as BARRED_FILE_NAME
from elastic_daemon.host.barred_store import load_barred
from elastic_daemon.host.rank_files import discard, remove_pages
from elastic_daemon.host.watchdog.desk import Deployment, DeskMemory, Refused, VerdictBody, WatchdogDesk
from elastic_daemon.host.watchdog.driver import GpusUnknown, ask_driver, known_gpus, pages_read, simulate
from elastic_daemon.host.watchdog.gpus import VISIBLE, AllowList
from elastic_daemon.host.watchdog.process import WatchdogProcess
from elastic_daemon.host.watchdog.routes import with_watchdog_routes
from elastic_daemon.loose_threads import in_loose_thread
from elastic_daemon.settings.settings import Device, Settings, WatchMode
from watchdog.gpu_names import find_gpu
from watchdog.heartbeat.page import page_path
from watchdog.state import FILE_NAME as STATE_FILE_NAME

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class WatchMemory:
    """What is known of GPUs, for the next supervisor. `uuids`: as in `WatchdogSide`."""

    uuids: tuple[str, ...] | None
    allowed: AllowList
    desk: DeskMemory


class WatchdogSide:
    """Knows the GPUs once `prepare` is through; looks after the watchdog in `run`."""

    def __init__(self, settings: Settings, deployment: Deployment, memory: WatchMemory | None = None) -> None:
        """`memory`: of the supervisor before this one."""
        self._settings = settings
        self._deployment = deployment
        self._runtime_dir = settings.runtime_dir
        self.uuids: tuple[str, ...] | None = None
        """Of the GPUs to begin with, by the index that ranks would use, spares last. None: they are not known."""
        self.barred: dict[str, str] = {}
        """GPUs that were barred in an earlier life, and why."""
        self._on = settings.watchdog is not WatchMode.OFF
        visible = os.environ.get(VISIBLE) if settings.device is Device.CUDA else None
        self._allowed = AllowList(visible) if memory is None else memory.allowed
        self._desk = WatchdogDesk(deployment, settings.runtime_dir, self._allowed)
        self._process = WatchdogProcess(
            settings.watchdog, settings.runtime_dir, settings.watchdog_options, deployment.events
        )
        self._resumed = memory is not None
        if memory is None:
            remove_pages(self._runtime_dir)
        else:
            self.uuids = memory.uuids
            self._desk.memory = memory.desk

    @property
    def memory(self) -> WatchMemory:
        return WatchMemory(self.uuids, self._allowed, self._desk.memory)

    @property
    def view(self) -> WatchdogView:
        process = self._process
        trouble = process.trouble or self._unwatched()
        return WatchdogView(self._settings.watchdog.value, process.state.value, process.pid, trouble)

    def _unwatched(self) -> str | None:
        """Which ranks serve without a heartbeat page, as one does that started on a full disk."""
        if not self._on or (snapshot := self._deployment.snapshot()) is None:
            return None
        serving = (rank for rank in snapshot.ranks if rank.state in IN_GROUP)
        missing = [rank for rank in serving if not os.path.exists(page_path(self._runtime_dir, rank.incarnation))]
        still_open = pages_read(self._runtime_dir) if missing else ()  # somebody may have removed the directory
        ranks = ", ".join(str(rank.rank) for rank in missing if rank.incarnation not in still_open)
        return f"ranks that are not watched, since they have no heartbeat page: {ranks}" if ranks else None

    def routes_before(self, control: ASGIApp) -> ASGIApp:
        """The application for the Unix socket."""
        return with_watchdog_routes(control, self._desk if self._on else None)

    async def prepare(self) -> None:
        """Find the GPUs, unless they are to be simulated. A takeover reads nothing: storage may hang."""
        settings = self._settings
        if not self._on or self._resumed:
            return
        if settings.device is Device.CPU:
            self._forget_simulated()
        self.barred = await in_loose_thread(lambda: load_barred(settings))
        if self.barred:
            self._deployment.events.record("gpus_still_barred", {"gpus": self.barred})
        if settings.device is Device.CPU:
            return
        try:
            listing = await ask_driver()
        except GpusUnknown as error:
            self._deployment.events.record("gpus_unknown", {"reason": str(error)})
            return
        self.uuids = self._desk.begin(listing)

    async def simulate(self, shards: int) -> None:
        """Where ranks compute on the host, have simulated GPUs for their processes (`shards` of each), and spare ones.

        Raises StartError.
        """
        settings = self._settings
        if self._on and settings.device is Device.CPU and not self._resumed:
            processes = (settings.local_ranks or settings.data_parallel_size) * shards
            self.uuids = await asyncio.to_thread(
                simulate, self._runtime_dir, processes, settings.ranks_per_gpu, settings.spare_gpus
            )

    async def run(self) -> None:
        """Have somebody watch until `close`."""
        await self._process.run()

    async def close(self) -> None:
        await self._process.close()
        remove_pages(self._runtime_dir)

    def see_end(self, incarnation: int, gpus: tuple[str, ...]) -> None:
        """As `WatchdogDesk.see_end`, on whichever host."""
        self._desk.see_end(incarnation, gpus)

    def judge(self, verdict: dict[str, Any]) -> None:
        """One of a watchdog on another host, which knows no epochs."""
        snapshot = self._deployment.snapshot()
        try:
            body = VerdictBody.model_validate({**verdict, "epoch": snapshot.epoch if snapshot else 0})
            self._desk.take(body, of_agent=True)
        except (Refused, ValidationError) as error:
            log.warning("verdict_not_taken", reason=str(error))

    def release_gpu(self, uuid: str, elsewhere: Iterable[str] = ()) -> str:
        """Out of quarantine. `uuid`: or a beginning that no other has. `elsewhere`: GPUs of other hosts.

        Returns its whole name. Raises LookupError, with the reason.
        """
        if not self._on:
            raise LookupError("this daemon was started with --watchdog off: no GPU is in quarantine")
        known = {*(self.uuids or ()), *self.barred, *known_gpus(self._runtime_dir), *elsewhere}
        self._desk.release_gpu(found := find_gpu(uuid, known))
        return found

    def remove_page(self, incarnation: int) -> None:
        """The heartbeat page of a rank that has ended."""
        discard(page_path(self._runtime_dir, incarnation))

    def _forget_simulated(self) -> None:
        """Simulated GPUs are healthy after a start; what was remembered of them goes, unless it is kept elsewhere."""
        if self._settings.state_dir is None:
            for name in (STATE_FILE_NAME, BARRED_FILE_NAME):
                (self._settings.simulated_state_dir / name).unlink(missing_ok=True)
