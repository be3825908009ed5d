"""The process of the hub, as the keeper has it: another one takes its place when it dies or hangs.

Where other hosts come in: a process of the first host that hands their connections on to local sockets.

It is no part of the supervisor, so that requests of ranks elsewhere go on while that is replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import structlog

from elastic_daemon.multinode.client_proxy import CLIENT_OPEN_TIMEOUT_S, ClientProxyPool
from elastic_daemon.multinode.relay import (
    ConnectionActivity,
    StreamPair,
    accept_forever,
    enable_keepalive,
    relay,
    wait_readable,
)
from elastic_daemon.multinode.supervised_child import SupervisedChild
from elastic_daemon.process.runtime_dir import STORE_FILE
from elastic_daemon.wire.node_messages import CLIENT_MARKER, OPEN_ACK, OPEN_DECODER, Endpoint

log = structlog.get_logger(__name__)

Address = tuple[str, int]

OPEN_TIMEOUT_S = 5.0
"""A caller has to say by then what it wants."""


def write_store_address(scratch: Path, address: Address) -> None:
    """Over what the last supervisor wrote: a full file system might not give that room back."""
    with open(os.open(scratch / STORE_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "w") as file:
        file.write("{} {}".format(*address).ljust(64))


class Hub:
    def __init__(self, runtime_dir: Path, context: ssl.SSLContext, public_address: Address) -> None:
        """`home`: of the daemon's sockets. `public`: where it listens for clients."""
        self._runtime_dir = runtime_dir
        self._context = context
        self._public_address = public_address
        self.proxy_pool = ClientProxyPool(partial(self._proxy_connection, CLIENT_OPEN_TIMEOUT_S))

    async def serve(self, listener: socket.socket) -> None:
        await accept_forever(listener, self._on_connection)

    async def _on_connection(self, connection: socket.socket) -> None:
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                await wait_readable(connection)
            if is_client := connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT) == CLIENT_MARKER:
                connection.recv(1)
        except OSError:  # a timeout is one
            return connection.close()
        await (
            self.proxy_pool.submit(connection)
            if is_client
            else self._proxy_connection(OPEN_TIMEOUT_S, connection, ConnectionActivity())
        )

    async def _proxy_connection(
        self, open_timeout_s: float, connection: socket.socket, activity: ConnectionActivity
    ) -> None:
        # Nobody is there now, or the caller is none of us: it hears no more.
        with contextlib.ExitStack() as opened, contextlib.suppress(OSError, ValueError):
            async with asyncio.timeout(open_timeout_s):
                caller = opened.enter_context(
                    contextlib.closing(await StreamPair.from_accepted(connection, self._context))
                )
                enable_keepalive(caller.writer)
                if (wanted := OPEN_DECODER.decode(await caller.reader.readline())) is None:
                    return
                local = await self._connect_endpoint(wanted.place)
            caller.writer.write(OPEN_ACK)
            await relay(local, caller, activity)

    async def _connect_endpoint(self, endpoint: Endpoint) -> StreamPair:
        """Raises OSError when nobody answers there."""
        if endpoint == "store":
            host, port = (self._runtime_dir / "scratch" / STORE_FILE).read_text().split()
            return StreamPair(*await asyncio.open_connection(host, int(port)))
        if endpoint == "clients":
            return StreamPair(*await asyncio.open_connection(*local_client_address(self._public_address)))
        return StreamPair(*await asyncio.open_unix_connection(str(self._runtime_dir / f"{endpoint}.sock")))


def local_client_address(public_address: Address) -> Address:
    """Where this host reaches its own port for clients.

    Raises ConnectionRefusedError where nobody else can: the daemon takes all who come there for users of this machine.
    """
    host, port = public_address
    address = ip_address(host)
    if address.is_loopback:
        raise ConnectionRefusedError("the first host answers on loopback only")
    return ("127.0.0.1" if address.version == 4 else "::1") if address.is_unspecified else host, port


HUB_HANG_TIMEOUT_S: Final = 12.0
"""Its end costs all further hosts their ranks. By then they have been given up, unless they are needed."""


@dataclass(frozen=True)
class NodeListener:
    """`interface`: over which ranks of all hosts meet."""

    listener: socket.socket
    context: ssl.SSLContext
    interface: str


class HubProcess:
    def __init__(self, node_listener: NodeListener, public_address: Address) -> None:
        """`public`: where the daemon listens for clients."""
        self._node_listener = node_listener
        self._public_address = public_address
        self._process = SupervisedChild("hub", HUB_HANG_TIMEOUT_S)

    @property
    def pid(self) -> int:
        """0: there is none."""
        return self._process.pid

    def start(self, runtime_dir: Path) -> None:
        """`home`: of the daemon's sockets. The hub lives no longer than this process. Raises OSError."""
        hub = Hub(runtime_dir, self._node_listener.context, self._public_address)
        self._process.start(lambda: hub.serve(self._node_listener.listener), setup=hub.proxy_pool.start)

    def poll(self, runtime_dir: Path, now: float) -> None:
        """To be called at least every LOOK_S."""
        self._process.poll(now)
        if not self.pid:
            with contextlib.suppress(OSError):  # no memory, or too many processes: the next look tries again
                self.start(runtime_dir)

    def kill(self) -> None:
        self._process.kill()
