"""Ports of a further host where clients, or a balancer, find the daemon. What comes there goes to the first host.

They refuse connections while that host cannot be reached, as the port of a server that is down does: a balancer then
sends requests elsewhere, and none is lost in a connection that nobody answers.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import structlog
from tenacity import AsyncRetrying, RetryCallState, retry_if_exception_type, wait_exponential

from elastic_daemon.host.links.carriers import Carriers
from elastic_daemon.host.links.relay import Ends, Talk, relay
from elastic_daemon.host.links.sockets import accept_all

log = structlog.get_logger(__name__)

BACKLOG: Final = 2048

RETRY_S: Final = (0.2, 10.0)
"""Until the daemon's port is tried again: at first, and at most. It doubles."""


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
        self._opening: asyncio.Task[None] | None = None
        self._carriers = Carriers(self._carry, let_finish_s)
        if bound:
            self._carriers.start()

    async def open(self) -> None:
        """As soon as the daemon's port can be reached. Returns then, or after `give_up`."""
        if self._accepting or not self._bound:
            return
        opening = self._opening = self._opening or asyncio.create_task(self._open())
        await asyncio.wait([opening])
        if not opening.cancelled():
            opening.result()

    async def _open(self) -> None:
        retrying = AsyncRetrying(
            retry=retry_if_exception_type(OSError),
            wait=wait_exponential(multiplier=RETRY_S[0], max=RETRY_S[1]),
            before_sleep=_log_first_failure,
        )
        async for attempt in retrying:
            with attempt:
                (await self._reach()).close()
                self._listen()
        for one in self._bound:
            self._accepting.append(asyncio.create_task(accept_all(one, self._carriers.take)))
        log.info("clients_admitted", ports=[one.getsockname()[1] for one in self._bound])

    def _listen(self) -> None:
        """On all or none. Raises OSError: another server can take a port while it refuses."""
        with contextlib.ExitStack() as undo:
            for one in self._bound:
                one.listen(BACKLOG)
                undo.callback(one.shutdown, socket.SHUT_RDWR)
            undo.pop_all()

    def give_up(self) -> None:
        """Trying to open them. If they are open, they stay so."""
        if self._opening is not None:
            self._opening.cancel()
            self._opening = None

    def refuse(self) -> None:
        """From now on, until they are opened again. Connections that there are go on."""
        self.give_up()
        for task, one in zip(self._accepting, self._bound, strict=False):
            task.cancel()
            one.shutdown(socket.SHUT_RDWR)
        self._accepting.clear()

    async def close(self) -> None:
        """Let answers that are under way end."""
        self.refuse()
        await self._carriers.close()
        for one in self._bound:
            one.close()

    async def _carry(self, connection: socket.socket, talk: Talk) -> None:
        with contextlib.suppress(OSError), contextlib.closing(await Ends.accepted(connection)) as client:
            await relay(client, await self._reach(), talk)


def _log_first_failure(attempt: RetryCallState) -> None:
    if attempt.attempt_number == 1:
        assert attempt.outcome is not None
        error = attempt.outcome.exception()
        taken = getattr(error, "errno", None) == errno.EADDRINUSE
        remedy = "choose another --port here" if taken else "give the first host a --host that others can reach"
        hint = f"it is tried again; if this lasts, {remedy}"
        log.error("clients_refused", reason=getattr(error, "strerror", None) or str(error), hint=hint)
