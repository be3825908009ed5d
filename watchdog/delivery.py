"""Delivery of verdicts to the daemon, most severe first, followed by the GPU list.

A verdict is retried until the daemon accepts it or a newer verdict on the same target replaces it. The GPU list is
built when it is sent, so it is never older than a verdict that the daemon already has.
"""

import asyncio
from collections.abc import Sequence
from typing import Protocol

from watchdog.bindings import Bindings
from watchdog.daemon_client import DaemonClient
from watchdog.errors import DaemonError, DaemonNotReady, DaemonUnreachable, StaleEpoch
from watchdog.policy.fitness import GpuFitness
from watchdog.policy.tracker import Target, VerdictUpdate
from watchdog.system.logs import log

RETRY_BACKOFF_S = (0.05, 2.0)  # initial and maximum delay; doubled after each attempt
STALE_BINDINGS_DELAY_S = 0.1  # avoids a busy loop while the daemon's bindings lag behind its own epoch


class DeliverySource(Protocol):
    def current_fitness(self) -> Sequence[GpuFitness] | None:
        """Return the fitness of all GPUs, or None while the GPU list is unknown."""

    def on_daemon_unreachable(self, error: str) -> None: ...

    def reevaluate(self, target: Target, bindings: Bindings) -> None:
        """Issue a new verdict on `target`, because the daemon rejected the last one as stale."""


class DeliveryQueue:
    def __init__(self, client: DaemonClient, source: DeliverySource) -> None:
        self._client = client
        self._source = source
        self._pending: dict[Target, VerdictUpdate] = {}
        self._gpus_dirty = False
        self._wakeup = asyncio.Event()

    @property
    def pending_count(self) -> int:
        return len(self._pending)

    def enqueue_verdict(self, update: VerdictUpdate) -> None:
        self._pending[update.target] = update
        self._wakeup.set()

    def enqueue_gpus(self) -> None:
        """Schedule the GPU list to be sent, because it changed or the daemon may not have it."""
        self._gpus_dirty = True
        self._wakeup.set()

    async def run(self) -> None:
        """Deliver until cancelled."""
        initial_delay_s, max_delay_s = RETRY_BACKOFF_S
        delay_s = initial_delay_s
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            try:
                while self._pending or self._gpus_dirty:
                    await (self._deliver_most_severe() if self._pending else self._deliver_gpus())
                delay_s = initial_delay_s
            except DaemonUnreachable as error:
                self._source.on_daemon_unreachable(str(error))
                self._wakeup.set()
            except DaemonNotReady:
                self._wakeup.set()
            if self._wakeup.is_set():
                await asyncio.sleep(delay_s)
                delay_s = min(max_delay_s, 2 * delay_s)

    async def _deliver_most_severe(self) -> None:
        update = max(self._pending.values(), key=lambda update: update.verdict.severity)
        is_stale = False
        try:
            await self._client.put_verdict(update)
        except StaleEpoch:
            is_stale = True
        except (DaemonUnreachable, DaemonNotReady):
            raise
        except DaemonError as error:
            log.error("verdict_refused", id=update.id, error=str(error))
        if self._pending.get(update.target) is update:
            del self._pending[update.target]
        if is_stale:
            await self._on_stale_epoch(update)

    async def _deliver_gpus(self) -> None:
        self._gpus_dirty = False
        if (gpus := self._source.current_fitness()) is None:
            return  # enqueued again once the list is known
        try:
            await self._client.put_gpus(gpus)
        except (DaemonUnreachable, DaemonNotReady):
            self._gpus_dirty = True
            raise
        except DaemonError as error:
            log.error("gpus_refused", error=str(error))

    async def _on_stale_epoch(self, update: VerdictUpdate) -> None:
        """Fetch the current bindings and have the target reevaluated."""
        log.info("verdict_stale", id=update.id, epoch=update.epoch)
        try:
            bindings = await self._client.get_bindings()
        except (DaemonUnreachable, DaemonNotReady):
            self._pending.setdefault(update.target, update)
            raise
        except DaemonError as error:
            log.error("bindings_unreadable", error=str(error))
            return
        if bindings.epoch <= update.epoch:
            await asyncio.sleep(STALE_BINDINGS_DELAY_S)
        self._source.reevaluate(update.target, bindings)
