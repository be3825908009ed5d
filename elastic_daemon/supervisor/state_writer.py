"""Writes down what the controller wants remembered over restarts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

import structlog
from tenacity import AsyncRetrying, retry_if_result, wait_exponential

from elastic_daemon.controller import protocol as p
from elastic_daemon.process.state_files import barred_path, save_barred, save_target, target_path
from elastic_daemon.settings.schema import Settings

log = structlog.get_logger(__name__)

StoreAction = p.StoreTarget | p.StoreBarred

RETRY_BACKOFF_S = (0.5, 10.0)
"""Until what could not be written is tried again: at first, and at most. It doubles."""


class StateWriter:
    """One thing after the other, off the event loop: a disk can be slow."""

    def __init__(self, settings: Settings, on_barred_stored: Callable[[], None] = lambda: None) -> None:
        self._settings = settings
        self._on_barred_stored = on_barred_stored
        self._lock = asyncio.Lock()
        self._pending: dict[type[StoreAction], StoreAction] = {}
        """The newest of each kind, until it is on disk."""
        self._logged_failures: dict[type[StoreAction], StoreAction] = {}
        """What the log last said was not stored: once is enough."""
        self._dirty = asyncio.Event()
        self.barred_on_disk: dict[str, str] = {}
        """What this daemon last read or wrote. Others may share the file."""

    def set_barred_on_disk(self, barred: Mapping[str, str]) -> None:
        """These were on disk when the supervisor began."""
        self.barred_on_disk = dict(barred)

    async def store(self, action: StoreAction) -> None:
        """What was decided stands, also if the disk fails: it is left to `retry_failed_writes` then."""
        self._pending[type(action)] = action
        await self.flush()

    async def flush(self) -> None:
        """One attempt at all that is not on disk."""
        async with self._lock:
            for kind in tuple(self._pending):
                await self._write(self._pending[kind])
            if self._pending:
                self._dirty.set()
            else:
                self._dirty.clear()

    async def retry_failed_writes(self) -> None:
        """Write again what could not be written, until this is cancelled."""
        retrying = AsyncRetrying(
            retry=retry_if_result(lambda _: self._dirty.is_set()),
            wait=wait_exponential(multiplier=RETRY_BACKOFF_S[0], max=RETRY_BACKOFF_S[1]),
        )
        while True:
            await self._dirty.wait()
            await retrying(self._flush_shielded)

    async def _flush_shielded(self) -> None:
        """A thread cannot be cancelled. If it lost its turn, it could write over something newer."""
        await asyncio.shield(self.flush())

    async def _write(self, action: StoreAction) -> None:
        settings, kind = self._settings, type(action)
        match action:
            case p.StoreTarget(target):
                what, write = "target", partial(save_target, settings, target)
                told, path = log.bind(target=target), target_path
            case p.StoreBarred(barred):
                what, write = "barred_gpus", partial(save_barred, settings, barred, self.barred_on_disk)
                told, path = log.bind(gpus=list(barred)), barred_path
        told = told.bind(file=str(await asyncio.to_thread(path, settings)))  # the default is found by a look at home
        try:
            await asyncio.to_thread(write)
        except OSError as error:
            if self._logged_failures.get(kind) != action:
                self._logged_failures[kind] = action
                told.error(f"{what}_not_stored", error=error.strerror)
            return
        if isinstance(action, p.StoreBarred):
            self.barred_on_disk = dict(action.barred)
            self._on_barred_stored()
        if self._pending[kind] is action:  # else a newer one has come meanwhile
            del self._pending[kind]
        if self._logged_failures.pop(kind, None) is not None:
            told.info(f"{what}_stored")
