"""Bytes between a local connection and one to another host.

On the way they are framed, so that the end of what was said differs from a connection that broke: something may be lost
then, and libraries that connect again by themselves do not tell.

Sockets as they are, where asyncio's streams would read from them: some go to another process first.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
import time
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, NoReturn

ACCEPT_BACKOFF_S = 1.0
"""Without a descriptor or memory for the next connection."""


async def wait_readable(sock: socket.socket) -> None:
    """Until something has come, or its end."""
    loop, there = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(number := sock.fileno(), there.set)
    try:
        await there.wait()
    finally:
        loop.remove_reader(number)


async def accept_forever(listener: socket.socket, handler: Callable[[socket.socket], Awaitable[None]]) -> NoReturn:
    """Until it is cancelled. Each connection is taken in a task of its own, which goes on then."""
    taking: set[asyncio.Future[None]] = set()
    listener.setblocking(False)
    while True:
        try:
            connection, _ = listener.accept()
        except BlockingIOError:
            await wait_readable(listener)
        except OSError as error:
            await asyncio.sleep(0 if isinstance(error, ConnectionAbortedError) else ACCEPT_BACKOFF_S)
        else:
            taking.add(task := asyncio.ensure_future(handler(connection)))
            task.add_done_callback(taking.discard)
            await asyncio.sleep(0)


CHUNK_BYTES: Final = 1 << 18

DEAD_PEER_TIMEOUT_S: Final = 24
"""For what the connections of a lost host still hold here. It counts from the last packet, which may be a quarter of
it before an outage: the rest must outlast the daemon's wait for a host that it needs."""

IDLE_AFTER_S: Final = 1.0
"""Tokens of an answer come closer together, but for a recovery."""

FRAME_HEADER: Final = struct.Struct("!I")
"""Before each frame. An empty one says that nothing follows."""

TCP_INFO: Final = struct.Struct("=2xBB52xI")
"""Of the kernel's tcp_info: retransmissions and probes without an answer, and milliseconds since the last answer."""


class StreamPair(NamedTuple):
    """Of one connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    @classmethod
    async def from_accepted(cls, connection: socket.socket, context: ssl.SSLContext | None = None) -> StreamPair:
        """`context`: of TLS, as its server. Raises OSError; the connection is closed then."""
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=context)
        return cls(reader, asyncio.StreamWriter(transport, protocol, reader, loop))

    def close(self) -> None:
        """Without waiting for a farewell: the other side may be gone."""
        with contextlib.suppress(OSError):
            self.writer.close()


def enable_keepalive(writer: asyncio.StreamWriter) -> None:
    """Have the kernel end a connection to another host that nothing comes through any more."""
    link: socket.socket = writer.get_extra_info("socket")
    link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, DEAD_PEER_TIMEOUT_S // 4)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_S * 1000)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def get_unacked_s(link: socket.socket) -> float:
    """For how long the other host has left this one trying. It has not if it only reads slowly. Raises OSError."""
    retransmissions, probes, ms = TCP_INFO.unpack(link.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))
    return float(ms / 1000) if retransmissions or probes > 1 else 0.0  # the answer to one probe may be under way


class ConnectionActivity:
    """Of a client with a server."""

    def __init__(self) -> None:
        self._awaiting_response = False
        self._last_response_at = 0.0

    def on_request(self) -> None:
        self._awaiting_response = True

    def on_response(self) -> None:
        self._awaiting_response = False
        self._last_response_at = time.monotonic()

    @property
    def is_idle(self) -> bool:
        """Whether the last word was an answer, and is a while ago."""
        return not self._awaiting_response and time.monotonic() - self._last_response_at > IDLE_AFTER_S


async def relay(local: StreamPair, remote: StreamPair, activity: ConnectionActivity | None = None) -> bool:
    """Both ways, until one connection ends, and with it the other. False: that to the other host broke."""
    activity = activity or ConnectionActivity()
    sending = asyncio.create_task(_send_frames(local.reader, remote.writer, activity.on_request))
    receiving = asyncio.create_task(_receive_frames(remote.reader, local.writer, activity.on_response))
    try:
        ended, _ = await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
        return all(task.result() for task in ended)
    finally:
        for task in (sending, receiving):
            task.cancel()
        local.close()
        remote.close()


async def _send_frames(local: asyncio.StreamReader, remote: asyncio.StreamWriter, on_data: Callable[[], None]) -> bool:
    """What is read here, until it ends."""
    while True:
        try:
            chunk = await local.read(CHUNK_BYTES)
        except OSError:
            chunk = b""
        on_data()
        try:
            remote.write(FRAME_HEADER.pack(len(chunk)) + chunk)
            await remote.drain()
        except OSError:
            return False
        if not chunk:
            return True


async def _receive_frames(
    remote: asyncio.StreamReader, local: asyncio.StreamWriter, on_data: Callable[[], None]
) -> bool:
    while True:
        try:
            (length,) = FRAME_HEADER.unpack(await remote.readexactly(FRAME_HEADER.size))
            chunk = await remote.readexactly(length)
        except (OSError, asyncio.IncompleteReadError):
            return False
        if not chunk:
            return True
        on_data()
        try:
            local.write(chunk)
            await local.drain()
        except OSError:
            return True  # who listened here has ended
