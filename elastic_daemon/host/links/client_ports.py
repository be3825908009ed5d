"""Ports of a further host where clients, or a balancer, find the daemon. What comes there goes to the first host.

They refuse connections while that host cannot be reached, as the port of a server that is down does: a balancer then
sends requests elsewhere, and none is lost in a connection that nobody answers.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import structlog

from elastic_daemon.host.links.carriers import Carriers
from elastic_daemon.host.links.relay import Ends, Talk, relay
from elastic_daemon.host.links.sockets import accept_all

log = structlog.get_logger(__name__)

BACKLOG: Final = 2048


class ClientPorts:
    def __init__(
        self, bound: Sequence[socket.socket], reach: Callable[[], Awaitable[Ends]], let_finish_s: float = 0.0
    ) -> None:
        """`bound`: to ports that do not listen yet. `reach`: the daemon's own port; raises OSError. `let_finish_s`:
        for answers that are under way at the end. To be made before this process has threads: it forks."""
        self._bound = bound
        self._reach = reach
        self.let_finish_s = let_finish_s
        self._accepting: list[asyncio.Task[None]] = []
        self._opening = asyncio.Lock()
        self._carriers = Carriers(self._carry, let_finish_s)
        if bound:
            self._carriers.start()

    async def open(self) -> None:
        async with self._opening:
            if self._accepting or not self._bound:
                return
            try:
                (await self._reach()).close()
            except OSError as error:
                hint = "give the first host a --host that others can reach"
                return log.error("clients_refused", reason=error.strerror or str(error), hint=hint)
            for one in self._bound:
                one.listen(BACKLOG)
                self._accepting.append(asyncio.create_task(accept_all(one, self._carriers.take)))
            log.info("clients_admitted", ports=[one.getsockname()[1] for one in self._bound])

    def refuse(self) -> None:
        """From now on, until they are opened again. Connections that there are go on."""
        for task, one in zip(self._accepting, self._bound, strict=False):
            task.cancel()
            one.shutdown(socket.SHUT_RDWR)
        self._accepting.clear()

    async def close(self) -> None:
        """Let answers that are under way end."""
        async with self._opening:
            self.refuse()
        await self._carriers.close()
        for one in self._bound:
            one.close()

    async def _carry(self, connection: socket.socket, talk: Talk) -> None:
        with contextlib.suppress(OSError), contextlib.closing(await Ends.accepted(connection)) as client:
            await relay(client, await self._reach(), talk)
