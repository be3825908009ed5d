"""Bytes between a local connection and one to another host.

On the way they are framed, so that the end of what was said differs from a connection that broke: something may be lost
then, and libraries that connect again by themselves do not tell.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
import time
from collections.abc import Callable
from typing import Final, NamedTuple

CHUNK_BYTES: Final = 1 << 18

GONE_S: Final = 24
"""For what the connections of a lost host still hold here. It counts from the last packet, which may be a quarter of
it before an outage: the rest must outlast the daemon's wait for a host that it needs."""

QUIET_S: Final = 1.0
"""Tokens of an answer come closer together, but for a recovery."""

LENGTH: Final = struct.Struct("!I")
"""Before each frame. An empty one says that nothing follows."""

TCP_INFO: Final = struct.Struct("=2xBB52xI")
"""Of the kernel's tcp_info: retransmissions and probes without an answer, and milliseconds since the last answer."""


class Ends(NamedTuple):
    """Of one connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    @classmethod
    async def accepted(cls, connection: socket.socket, context: ssl.SSLContext | None = None) -> Ends:
        """`context`: of TLS, as its server. Raises OSError; the connection is closed then."""
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=context)
        return cls(reader, asyncio.StreamWriter(transport, protocol, reader, loop))

    def close(self) -> None:
        """Without waiting for a farewell: the other side may be gone."""
        with contextlib.suppress(OSError):
            self.writer.close()


def watch(writer: asyncio.StreamWriter) -> None:
    """Have the kernel end a connection to another host that nothing comes through any more."""
    link: socket.socket = writer.get_extra_info("socket")
    link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, GONE_S // 4)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, GONE_S * 1000)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def unanswered_s(link: socket.socket) -> float:
    """For how long the other host has left this one trying. It has not if it only reads slowly. Raises OSError."""
    retransmissions, probes, ms = TCP_INFO.unpack(link.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))
    return float(ms / 1000) if retransmissions or probes > 1 else 0.0  # the answer to one probe may be under way


class Talk:
    """Of a client with a server."""

    def __init__(self) -> None:
        self._asked = False
        self._heard_at = 0.0

    def ask(self) -> None:
        self._asked = True

    def hear(self) -> None:
        self._asked = False
        self._heard_at = time.monotonic()

    @property
    def over(self) -> bool:
        """Whether the last word was an answer, and is a while ago."""
        return not self._asked and time.monotonic() - self._heard_at > QUIET_S


async def relay(local: Ends, far: Ends, talk: Talk | None = None) -> bool:
    """Both ways, until one connection ends, and with it the other. False: that to the other host broke."""
    talk = talk or Talk()
    sending = asyncio.create_task(_send(local.reader, far.writer, talk.ask))
    receiving = asyncio.create_task(_receive(far.reader, local.writer, talk.hear))
    try:
        ended, _ = await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
        return all(task.result() for task in ended)
    finally:
        for task in (sending, receiving):
            task.cancel()
        local.close()
        far.close()


async def _send(local: asyncio.StreamReader, far: asyncio.StreamWriter, note: Callable[[], None]) -> bool:
    """What is read here, until it ends."""
    while True:
        try:
            chunk = await local.read(CHUNK_BYTES)
        except OSError:
            chunk = b""
        note()
        try:
            far.write(LENGTH.pack(len(chunk)) + chunk)
            await far.drain()
        except OSError:
            return False
        if not chunk:
            return True


async def _receive(far: asyncio.StreamReader, local: asyncio.StreamWriter, note: Callable[[], None]) -> bool:
    while True:
        try:
            (length,) = LENGTH.unpack(await far.readexactly(LENGTH.size))
            chunk = await far.readexactly(length)
        except (OSError, asyncio.IncompleteReadError):
            return False
        if not chunk:
            return True
        note()
        try:
            local.write(chunk)
            await local.drain()
        except OSError:
            return True  # who listened here has ended
