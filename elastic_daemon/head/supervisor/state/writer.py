"""Persists the target size and the barred GPUs across restarts of the daemon."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import structlog
from tenacity import AsyncRetrying, retry_if_result, wait_exponential

from elastic_daemon.controller import protocol as p
from elastic_daemon.node.runtime.state_files import (
    barred_path,
    incidents_path,
    save_barred,
    save_incidents,
    save_target,
    target_path,
)
from elastic_daemon.settings.schema import Settings

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class StoreIncidents:
    """These replace the stored ones of the `gpus`."""

    incidents: tuple[p.Incident, ...]
    gpus: frozenset[str | None]


StoreAction = p.StoreTarget | p.StoreBarred | StoreIncidents

RETRY_BACKOFF_S = (0.5, 10.0)
"""The first and the longest delay before a failed write is retried."""


class StateWriter:
    """Writes one state file at a time, off the event loop because the disk can be slow."""

    def __init__(
        self,
        settings: Settings,
        on_barred_stored: Callable[[], None] = lambda: None,
        barred_on_disk: Mapping[str, str] | None = None,
    ) -> None:
        self._settings = settings
        self._on_barred_stored = on_barred_stored
        self._lock = asyncio.Lock()
        self._pending: dict[type[StoreAction], StoreAction] = {}  # the newest unwritten action of each type
        self._logged_failures: dict[type[StoreAction], StoreAction] = {}
        self._dirty = asyncio.Event()
        self.barred_on_disk = dict(barred_on_disk or {})  # as this daemon last saw it; others may share the file

    async def store(self, action: StoreAction) -> None:
        """Try to write the action's value. A failure is logged and left to `retry_failed_writes`."""
        self._pending[type(action)] = action
        await self.flush()

    async def flush(self) -> None:
        """Make one attempt at each pending write."""
        async with self._lock:
            for kind in tuple(self._pending):
                await self._write(self._pending[kind])
            if self._pending:
                self._dirty.set()
            else:
                self._dirty.clear()

    async def retry_failed_writes(self) -> None:
        retrying = AsyncRetrying(
            retry=retry_if_result(lambda _: self._dirty.is_set()),
            wait=wait_exponential(multiplier=RETRY_BACKOFF_S[0], max=RETRY_BACKOFF_S[1]),
        )
        while True:
            await self._dirty.wait()
            await retrying(self._flush_shielded)

    async def _flush_shielded(self) -> None:
        """Flush and keep the lock even if cancelled. The thread would continue, and could overwrite a newer value."""
        await asyncio.shield(self.flush())

    async def _write(self, action: StoreAction) -> None:
        settings, kind = self._settings, type(action)
        match action:
            case p.StoreTarget(target):
                name, write = "target", partial(save_target, settings, target)
                logger, get_path = log.bind(target=target), target_path
            case p.StoreBarred(barred):
                name, write = "barred_gpus", partial(save_barred, settings, barred, self.barred_on_disk)
                logger, get_path = log.bind(gpus=list(barred)), barred_path
            case StoreIncidents(incidents, gpus):
                name, write = "incidents", partial(save_incidents, settings, incidents, gpus)
                logger, get_path = log, incidents_path
        logger = logger.bind(file=str(await asyncio.to_thread(get_path, settings)))  # may access the home directory
        try:
            await asyncio.to_thread(write)
        except OSError as error:
            if self._logged_failures.get(kind) != action:
                self._logged_failures[kind] = action
                logger.error(f"{name}_not_stored", error=error.strerror)
            return
        if isinstance(action, p.StoreBarred):
            self.barred_on_disk = dict(action.barred)
            self._on_barred_stored()
        if self._pending[kind] is action:  # otherwise a newer one arrived during the write
            del self._pending[kind]
        if self._logged_failures.pop(kind, None) is not None:
            logger.info(f"{name}_stored")
