"""Finds the head behind an agent's address, and notices when another one replaces it."""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Final

import structlog

from elastic_daemon.cluster.rank_proxy import RankProxy
from elastic_daemon.controller.nodes.head_failover import HEAD_CHECK_INTERVAL_S, Follower
from elastic_daemon.controller.nodes.timeouts import NODE_TIMEOUT_S

log = structlog.get_logger(__name__)

SILENT_AFTER_S: Final = 2.0
"""A supervisor sends two heartbeats per second."""
SEARCH_INTERVAL_S: Final = 0.25
SLOW_SEARCH_AFTER_S: Final = 30.0
SLOW_SEARCH_INTERVAL_S: Final = 1.0


class HeadMonitor:
    """Points `proxy` at the head to follow, and calls `reconnect` if that head outlives a broken connection."""

    def __init__(self, proxy: RankProxy, reconnect: Callable[[], None]) -> None:
        self._proxy = proxy
        self._reconnect = reconnect
        self._follower = Follower()
        self._last_contact_at = time.monotonic()
        self._connected = False

    @property
    def silent_s(self) -> float:
        return time.monotonic() - self._last_contact_at

    def on_message(self) -> None:
        self._last_contact_at, self._connected = time.monotonic(), True

    def on_disconnect(self) -> None:
        self._connected = False

    @property
    def _responds(self) -> bool:
        return self._connected and self.silent_s < SILENT_AFTER_S

    @property
    def _interval_s(self) -> float:
        if self._responds and not self._proxy.cut_off and not self._proxy.unacked_s:
            return HEAD_CHECK_INTERVAL_S if self._follower.head and self._follower.head.lease else math.inf
        return SEARCH_INTERVAL_S if self.silent_s < SLOW_SEARCH_AFTER_S else SLOW_SEARCH_INTERVAL_S

    async def run(self) -> None:
        """Probes overlap, because one that was routed to a dead node takes seconds to fail."""
        probed_at = -math.inf
        async with asyncio.TaskGroup() as probes:
            while True:
                if time.monotonic() - probed_at >= self._interval_s:
                    probed_at = time.monotonic()
                    probes.create_task(self._probe(probed_at))
                await asyncio.sleep(SEARCH_INTERVAL_S)

    async def _probe(self, started_at: float) -> None:
        if (found := await self._proxy.probe()) is None:
            return
        head, address = found
        if self._follower.consider(head, head_responds=self._responds):
            log.info("head_found", head=head.id, address=address, term=head.term)
            self._connected = False
            self._proxy.follow(head.id, address)
        elif self._follower.head is not None and head.id == self._follower.head.id:
            self._proxy.follow(head.id, address)
            # The margin covers a head whose processes are being killed one by one. After an outage, TCP's backoff
            # would wait for up to as long again.
            is_cut_off = any(at < started_at - SEARCH_INTERVAL_S for at in self._proxy.cut_off.values())
            if is_cut_off or self._proxy.unacked_s > NODE_TIMEOUT_S:
                self._reconnect()
