"""Where other hosts come in: a process of the first host that hands their connections on to local sockets.

It is no part of the supervisor, so that requests of ranks elsewhere go on while that is replaced.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from ipaddress import ip_address
from pathlib import Path

import structlog

from elastic_daemon.host.links.relay import Ends, relay, watch
from elastic_daemon.wire.host_messages import OPEN, OPENED, Place

log = structlog.get_logger(__name__)

Address = tuple[str, int]

OPEN_TIMEOUT_S = 5.0
"""A caller has to say by then what it wants."""

STORE_FILE = "store-port"
"""In the scratch folder: the port of the rendezvous store, which the supervisor has on loopback."""


class Hub:
    def __init__(self, home: Path, context: ssl.SSLContext, public: Address) -> None:
        """`home`: of the daemon's sockets. `public`: where it listens for clients."""
        self._home = home
        self._context = context
        self._public = public

    async def serve(self, listener: socket.socket) -> None:
        server = await asyncio.start_server(
            self._answer, sock=listener, ssl=self._context, ssl_handshake_timeout=OPEN_TIMEOUT_S
        )
        async with server:
            await server.serve_forever()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        caller = Ends(reader, writer)
        watch(writer)
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                wanted = OPEN.decode(await reader.readline())
                if wanted is None:
                    return
                local = await self._reach(wanted.place)
            writer.write(OPENED)
            await relay(local, caller)
        except (OSError, ValueError, TimeoutError):
            pass  # nobody is there now, or the caller is none of us: it hears no more
        finally:
            caller.close()

    async def _reach(self, place: Place) -> Ends:
        """Raises OSError when nobody answers there."""
        if place == "store":
            port = int((self._home / "scratch" / STORE_FILE).read_text())
            return Ends(*await asyncio.open_connection("127.0.0.1", port))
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
