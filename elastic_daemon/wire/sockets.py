"""Accepts and watches plain sockets in an event loop, so that they can still be passed to another process."""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from typing import NoReturn

BACKLOG = 4096
"""Of every listener, because all ranks may connect at once. `socket.SOMAXCONN` is 128 in many builds of Python."""
ACCEPT_BACKOFF_S = 1.0  # after running out of file descriptors or memory


async def wait_readable(sock: socket.socket) -> None:
    """Wait for data or the end of the stream, without reading."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(fd := sock.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(fd)


async def accept_forever(listener: socket.socket, handler: Callable[[socket.socket], Awaitable[None]]) -> NoReturn:
    """Accept connections until cancelled, and handle each in a task that outlives this one.

    Handlers get plain sockets, because asyncio's streams would read from those that must go to another process.
    """
    tasks: set[asyncio.Future[None]] = set()
    listener.setblocking(False)
    while True:
        try:
            connection, _ = listener.accept()
        except BlockingIOError:
            await wait_readable(listener)
        except OSError as error:
            await asyncio.sleep(0 if isinstance(error, ConnectionAbortedError) else ACCEPT_BACKOFF_S)
        else:
            tasks.add(task := asyncio.ensure_future(handler(connection)))
            task.add_done_callback(tasks.discard)
            await asyncio.sleep(0)


def bind_source(sock: socket.socket, address: str) -> None:
    """Connect from this address, so that replies and routing rules use its interface. Raise OSError."""
    with contextlib.suppress(OSError):  # some sandboxes lack it
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_BIND_ADDRESS_NO_PORT, 1)  # a port of its own would use them up
    sock.bind((address, 0))
