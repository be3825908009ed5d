"""The sockets that ranks of this host find where the daemon's would be. What they say there goes to the first host."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from elastic_daemon.host.links import names
from elastic_daemon.host.links.carriers import BUSY_S
from elastic_daemon.host.links.relay import Ends, relay, unanswered_s, watch
from elastic_daemon.host.loopback import loopback_listener
from elastic_daemon.host.runtime_dir import RuntimeDir
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.credentials import credentials_of
from elastic_daemon.wire.host_messages import OF_A_CLIENT, OPENED, Open, Place

CONNECT_TIMEOUT_S: Final = 3.0
"""For three round trips. Where that is too little, a host would not answer fences in time either."""

TOO_SLOW: Final = "connected, but no answer in time: check the round trip, the MTU, and whether that host stands still"

LASTING: Final = ("input", "output")
"""Where what is lost stays lost: the libraries at both ends connect again without a word."""


class FirstHost(NamedTuple):
    """`address`: or a name, which may lead to another address after a while."""

    address: str
    port: int

    def __str__(self) -> str:
        return f"{self.address}:{self.port}"


async def reach(first: FirstHost, context: ssl.SSLContext, place: Place) -> Ends:
    """Raises OSError when the first host, or `place` there, does not answer."""
    far = None
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S) as deadline:
            far = Ends(*await names.connect(*first))
            try:
                watch(far.writer)
                if place == "clients":
                    far.writer.write(OF_A_CLIENT)
                    deadline.reschedule(asyncio.get_running_loop().time() + BUSY_S)
                await far.writer.start_tls(context)
                far.writer.write(encode(Open(place)))
                if await far.reader.readline() != OPENED:
                    raise ConnectionRefusedError(f"nobody answers there for {place}")
            except BaseException:
                far.close()
                raise
            return far
    except TimeoutError as error:
        raise ConnectionRefusedError("no answer" if far is None else TOO_SLOW) from error


class Gates:
    """`on_break(pid)`: a connection broke over which requests and answers of this process went."""

    def __init__(self, first: FirstHost, context: ssl.SSLContext, on_break: Callable[[int], None]) -> None:
        self._first = first
        self._context = context
        self._on_break = on_break
        self._servers: list[asyncio.Server] = []
        self._carried: set[asyncio.Task[None]] = set()
        self._own: socket.socket | None = None
        self.store_host, self.store_port = "", 0
        self.trouble: str | None = None
        """Why the first host was not reached the last time."""

    @property
    def unanswered_s(self) -> float:
        """On the last connection of this process itself. The kernel ends that only long after the link is cut."""
        with contextlib.suppress(OSError):  # it has ended
            if self._own is not None:
                return unanswered_s(self._own)
        return 0.0

    async def open(self, runtime: RuntimeDir) -> None:
        for place in ("control", "input", "output"):
            path = str(runtime.home / f"{place}.sock")
            self._servers.append(await asyncio.start_unix_server(partial(self._accept, place), path))
            os.chmod(path, 0o600)
        store = await asyncio.start_server(partial(self._accept, "store"), sock=loopback_listener())
        self._servers.append(store)
        self.store_host, self.store_port, *_ = store.sockets[0].getsockname()

    async def close(self) -> None:
        """With all connections, which end without a word: whoever is on the other side is to notice."""
        for server in self._servers:
            server.close()
        for task in tuple(self._carried):
            task.cancel()
        if self._carried:
            await asyncio.wait(self._carried)

    def _accept(self, place: Place, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._carry(place, Ends(reader, writer)))
        self._carried.add(task)
        task.add_done_callback(self._carried.discard)

    async def _carry(self, place: Place, local: Ends) -> None:
        try:
            far = await reach(self._first, self._context, place)
        except OSError as error:
            self.trouble = f"{self._first}: {error.strerror or error}"
            return local.close()  # it will try again
        self.trouble = None
        if place == "control" and credentials_of(local.writer).pid == os.getpid():
            self._own = far.writer.get_extra_info("socket")
        pid = credentials_of(local.writer).pid if place in LASTING else 0
        if not await relay(local, far) and pid:
            self._on_break(pid)
