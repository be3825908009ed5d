"""Relays bytes between a local connection and a connection to another node.

Data between nodes is framed, so that a clean end differs from a broken connection. The latter may have lost data, which
libraries that reconnect by themselves do not report.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
from typing import Final, NamedTuple

CHUNK_BYTES: Final = 1 << 18
DEAD_PEER_TIMEOUT_S: Final = 24
"""Frees the connections of a lost node. It counts from the last packet, which can be a quarter of it before the outage.
The rest must exceed the daemon's wait for an indispensable node."""
FRAME_HEADER: Final = struct.Struct("!I")  # the frame's length; 0 ends the stream
TCP_INFO: Final = struct.Struct("=2xBB52xI")  # tcpi_retransmits, tcpi_probes and tcpi_last_ack_recv (in ms)


class StreamPair(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    @classmethod
    async def from_accepted(cls, connection: socket.socket, context: ssl.SSLContext | None = None) -> StreamPair:
        """Wrap an accepted socket, as a TLS server if `context` is given. On OSError, the socket is closed."""
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=context)
        return cls(reader, asyncio.StreamWriter(transport, protocol, reader, loop))

    def close(self) -> None:
        """Close without waiting for the peer, which may be gone."""
        with contextlib.suppress(OSError):
            self.writer.close()


def enable_keepalive(writer: asyncio.StreamWriter) -> None:
    """Make the kernel close a connection to another node after DEAD_PEER_TIMEOUT_S without a response."""
    sock: socket.socket = writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, DEAD_PEER_TIMEOUT_S // 4)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_S * 1000)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def get_unacked_s(sock: socket.socket) -> float:
    """Return how long the peer has left packets unacknowledged. A slow reader gives 0. Raises OSError."""
    retransmissions, probes, ms = TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, TCP_INFO.size))
    return float(ms / 1000) if retransmissions or probes > 1 else 0.0  # the ACK of one probe may be in flight


async def relay(local: StreamPair, remote: StreamPair) -> bool:
    """Relay both ways until one connection ends, then close both. Return False if the remote one broke."""
    sending = asyncio.create_task(_send_frames(local.reader, remote.writer))
    receiving = asyncio.create_task(_receive_frames(remote.reader, local.writer))
    try:
        done, _ = await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
        return all(task.result() for task in done)
    finally:
        for task in (sending, receiving):
            task.cancel()
        local.close()
        remote.close()


async def _send_frames(local: asyncio.StreamReader, remote: asyncio.StreamWriter) -> bool:
    while True:
        try:
            chunk = await local.read(CHUNK_BYTES)
        except OSError:
            chunk = b""
        try:
            remote.write(FRAME_HEADER.pack(len(chunk)) + chunk)
            await remote.drain()
        except OSError:
            return False
        if not chunk:
            return True


async def _receive_frames(remote: asyncio.StreamReader, local: asyncio.StreamWriter) -> bool:
    while True:
        try:
            (length,) = FRAME_HEADER.unpack(await remote.readexactly(FRAME_HEADER.size))
            chunk = await remote.readexactly(length)
        except (OSError, asyncio.IncompleteReadError):
            return False
        if not chunk:
            return True
        try:
            local.write(chunk)
            await local.drain()
        except OSError:
            return True  # the local peer has closed
