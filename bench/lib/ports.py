"""Finds free ports for servers that bind them later."""

import contextlib
import secrets
import socket

PORT_RANGE = range(20_000, 32_000)
"""Below the ephemeral range, from which a client or a rank could take the port while the server starts."""


def find_free_ports(count: int = 1) -> int:
    """Return the first of `count` consecutive free ports."""
    while True:
        first = secrets.choice(PORT_RANGE)
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            for port in range(first, first + count):
                stack.enter_context(socket.socket()).bind(("0.0.0.0", port))
            return first
