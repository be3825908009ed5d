"""Sockets as they are, where asyncio's streams would read from them: some go to another process first."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import NoReturn

PAUSE_S = 1.0
"""Without a descriptor or memory for the next connection."""


async def readable(link: socket.socket) -> None:
    """Until something has come, or its end."""
    loop, there = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(number := link.fileno(), there.set)
    try:
        await there.wait()
    finally:
        loop.remove_reader(number)


async def accept_all(listener: socket.socket, take: Callable[[socket.socket], Awaitable[None]]) -> NoReturn:
    """Until it is cancelled. Each connection is taken in a task of its own, which goes on then."""
    taking: set[asyncio.Future[None]] = set()
    listener.setblocking(False)
    while True:
        try:
            connection, _ = listener.accept()
        except BlockingIOError:
            await readable(listener)
        except OSError as error:
            await asyncio.sleep(0 if isinstance(error, ConnectionAbortedError) else PAUSE_S)
        else:
            taking.add(task := asyncio.ensure_future(take(connection)))
            task.add_done_callback(taking.discard)
            await asyncio.sleep(0)
