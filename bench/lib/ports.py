"""Ports for servers that bind them only later."""

from __future__ import annotations

import contextlib
import secrets
import socket

PORT_RANGE = range(20_000, 32_000)
"""Below those that the kernel hands out: a client or a rank could get one of these while the server starts."""


def find_free_ports(count: int = 1) -> int:
    """The first of so many in a row."""
    while True:
        first = secrets.choice(PORT_RANGE)
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            for port in range(first, first + count):
                stack.enter_context(socket.socket()).bind(("0.0.0.0", port))
            return first
