"""Connections to a host by its name, also while no name server answers: a recovery must not depend on one."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from ipaddress import IPv4Address

LOOK_UP_S = 0.3
"""How long an answer is waited for where the last one is known."""

NEXT_S = 1.25
"""How long an address is waited for where the name has another. Linux calls again after one second."""

_failed_at: dict[str, float] = {}
_known: dict[str, list[str]] = {}
_asking: dict[str, asyncio.Task[OSError | None]] = {}


async def connect(name: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Addresses that have failed come last: a silent one would use up the time of each caller. Raises OSError."""
    *first, last = sorted(await _addresses(name), key=lambda address: _failed_at.get(address, 0.0))
    for address in first:
        with contextlib.suppress(OSError):
            async with asyncio.timeout(NEXT_S):
                return await _call(address, port)
    return await _call(last, port)


async def _call(address: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    try:
        ends = await asyncio.open_connection(address, port)
    except (OSError, asyncio.CancelledError) as error:
        if not isinstance(error, ConnectionRefusedError):  # that costs no time, and is how a daemon's restart looks
            _failed_at[address] = time.monotonic()
        raise
    _failed_at.pop(address, None)
    return ends


async def _addresses(name: str) -> list[str]:
    """The name is asked for each time, since it may lead elsewhere after a while."""
    with contextlib.suppress(ValueError):
        return [str(IPv4Address(name))]
    asking = _asking.get(name)
    if asking is None or asking.done() or asking.get_loop() is not asyncio.get_running_loop():  # as in a fork
        asking = _asking[name] = asyncio.create_task(_look_up(name))
    await asyncio.wait((asking,), timeout=LOOK_UP_S if name in _known else None)
    error = asking.result() if asking.done() else None
    if error is not None and (name not in _known or error.errno != socket.EAI_AGAIN):
        raise error
    return _known[name]


async def _look_up(name: str) -> OSError | None:
    """An answer that comes late counts for the next connection."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(name, None, family=socket.AF_INET, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    _known[name] = [str(address[0]) for *_, address in found]
    return None
