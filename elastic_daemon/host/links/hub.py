"""Where other hosts come in: a process of the first host that hands their connections on to local sockets.

It is no part of the supervisor, so that requests of ranks elsewhere go on while that is replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import structlog

from elastic_daemon.host.links.carriers import BUSY_S, Carriers
from elastic_daemon.host.links.relay import Ends, Talk, relay, watch
from elastic_daemon.host.links.sockets import accept_all, readable
from elastic_daemon.host.runtime_dir import STORE_FILE
from elastic_daemon.wire.host_messages import OF_A_CLIENT, OPEN, OPENED, Place

log = structlog.get_logger(__name__)

Address = tuple[str, int]

OPEN_TIMEOUT_S = 5.0
"""A caller has to say by then what it wants."""


def name_store(scratch: Path, address: Address) -> None:
    """Over what the last supervisor wrote: a full file system might not give that room back."""
    with open(os.open(scratch / STORE_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "w") as file:
        file.write("{} {}".format(*address).ljust(64))


class Hub:
    def __init__(self, home: Path, context: ssl.SSLContext, public: Address) -> None:
        """`home`: of the daemon's sockets. `public`: where it listens for clients."""
        self._home = home
        self._context = context
        self._public = public
        self.carriers = Carriers(partial(self._answer, BUSY_S))

    async def serve(self, listener: socket.socket) -> None:
        await accept_all(listener, self._admit)

    async def _admit(self, connection: socket.socket) -> None:
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                await readable(connection)
            if is_client := connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == OF_A_CLIENT:
                connection.recv(1)
        except OSError:  # a timeout is one
            return connection.close()
        await (self.carriers.take(connection) if is_client else self._answer(OPEN_TIMEOUT_S, connection, Talk()))

    async def _answer(self, open_timeout_s: float, connection: socket.socket, talk: Talk) -> None:
        # Nobody is there now, or the caller is none of us: it hears no more.
        with contextlib.ExitStack() as opened, contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(open_timeout_s):
                caller = opened.enter_context(contextlib.closing(await Ends.accepted(connection, self._context)))
                watch(caller.writer)
                if (wanted := OPEN.decode(await caller.reader.readline())) is None:
                    return
                local = await self._reach(wanted.place)
            caller.writer.write(OPENED)
            await relay(local, caller, talk)

    async def _reach(self, place: Place) -> Ends:
        """Raises OSError when nobody answers there."""
        if place == "store":
            host, port = (self._home / "scratch" / STORE_FILE).read_text().split()
            return Ends(*await asyncio.open_connection(host, int(port)))
        if place == "clients":
            return Ends(*await asyncio.open_connection(*reachable(self._public)))
        return Ends(*await asyncio.open_unix_connection(str(self._home / f"{place}.sock")))


def reachable(public: Address) -> Address:
    """Where this host reaches its own port for clients.

    Raises ConnectionRefusedError where nobody else can: the daemon takes all who come there for users of this machine.
    """
    host, port = public
    address = ip_address(host)
    if address.is_loopback:
        raise ConnectionRefusedError("the first host answers on loopback only")
    return ("127.0.0.1" if address.version == 4 else "::1") if address.is_unspecified else host, port
