"""What the daemon is told, in order: rulings first, the gravest before the others; then which GPUs are fit.

A ruling waits until the daemon has taken it in; a later one on the same GPU or rank replaces it. The list of GPUs is
made when it is sent, so that it is never older than a verdict that the daemon has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

from watchdog.bindings import Bindings
from watchdog.daemon_client import DaemonClient
from watchdog.errors import DaemonError, DaemonNotReady, DaemonUnreachable, StaleEpoch
from watchdog.policy.fitness import GpuFitness
from watchdog.policy.tracker import Target, VerdictUpdate
from watchdog.system.logs import log

RETRY_BACKOFF_S = (0.05, 2.0)
"""Before the first and the last of many attempts; doubled in between."""
STALE_BINDINGS_DELAY_S = 0.1
"""Pause when the daemon's bindings are behind its own epoch."""


class DeliverySource(Protocol):
    def current_fitness(self) -> Sequence[GpuFitness] | None:
        """Of all GPUs now; None while it is not known which there are."""

    def on_daemon_unreachable(self, error: str) -> None: ...

    def reevaluate(self, target: Target, bindings: Bindings) -> None:
        """By these bindings: what was said is of an epoch that is over."""


class DeliveryQueue:
    def __init__(self, client: DaemonClient, source: DeliverySource) -> None:
        self._client = client
        self._source = source
        self._pending: dict[Target, VerdictUpdate] = {}
        self._gpus_dirty = False
        self._wakeup = asyncio.Event()

    @property
    def pending_count(self) -> int:
        """Rulings that the daemon has not taken in."""
        return len(self._pending)

    def enqueue_verdict(self, update: VerdictUpdate) -> None:
        self._pending[update.target] = update
        self._wakeup.set()

    def enqueue_gpus(self) -> None:
        """What is known of GPUs has changed, or the daemon may not know it."""
        self._gpus_dirty = True
        self._wakeup.set()

    async def run(self) -> None:
        """Deliver without end."""
        first, longest = RETRY_BACKOFF_S
        pause = first
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            try:
                await self._deliver_all()
                pause = first
            except DaemonUnreachable as error:
                self._source.on_daemon_unreachable(str(error))
                self._wakeup.set()
            except DaemonNotReady:
                self._wakeup.set()
            if self._wakeup.is_set():
                await asyncio.sleep(pause)
                pause = min(longest, 2 * pause)

    async def _deliver_all(self) -> None:
        """Raises DaemonUnreachable and DaemonNotReady; what is left stays so."""
        while self._pending or self._gpus_dirty:
            if self._pending:
                await self._deliver_most_severe()
            else:
                await self._deliver_gpus()

    async def _deliver_most_severe(self) -> None:
        target, ruling = min(self._pending.items(), key=lambda item: -item[1].verdict.severity)
        try:
            await self._client.put_verdict(ruling)
        except StaleEpoch:
            await self._on_stale_epoch(target, ruling)
            return
        except (DaemonUnreachable, DaemonNotReady):
            raise
        except DaemonError as error:
            log.error("verdict_refused", id=ruling.id, error=str(error))
        if self._pending.get(target) is ruling:
            del self._pending[target]

    async def _deliver_gpus(self) -> None:
        self._gpus_dirty = False
        if (gpus := self._source.current_fitness()) is None:
            return  # it is said when it is known
        try:
            await self._client.put_gpus(gpus)
        except (DaemonUnreachable, DaemonNotReady):
            self._gpus_dirty = True
            raise
        except DaemonError as error:
            log.error("gpus_refused", error=str(error))

    async def _on_stale_epoch(self, target: Target, update: VerdictUpdate) -> None:
        """Judge again by the daemon's present bindings. Raises DaemonUnreachable and DaemonNotReady."""
        log.info("verdict_stale", id=update.id, epoch=update.epoch)
        if self._pending.get(target) is update:
            del self._pending[target]
        try:
            bindings = await self._client.get_bindings()
        except (DaemonUnreachable, DaemonNotReady):
            self._pending.setdefault(target, update)
            raise
        except DaemonError as error:
            log.error("bindings_unreadable", error=str(error))
            return
        if bindings.epoch <= update.epoch:
            await asyncio.sleep(STALE_BINDINGS_DELAY_S)  # ask again, not at once
        self._source.reevaluate(target, bindings)
