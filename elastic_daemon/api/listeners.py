"""Listening sockets: on which address, and what happens when the process has no descriptor left for a connection.

Addresses that servers listen on: who reaches them, and by which URL. Pure.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import socket
import time
from typing import Any

import structlog

from elastic_daemon.errors import ConfigError, StartError


def strip_brackets(host: str) -> str:
    """Without the brackets that an IPv6 address has in a URL."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches a server that listens on `host`."""
    host = strip_brackets(host).lower()
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def local_url(host: str, port: int, *, secure: bool = False) -> str:
    """How to reach, from the same machine, a server that listens on `host`."""
    host = strip_brackets(host)
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host)
        if address.is_unspecified:
            host = "127.0.0.1" if address.version == 4 else "::1"
    scheme = "https" if secure else "http"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


log = structlog.get_logger(__name__)

BACKLOG = 2048

EXHAUSTED_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""Errors of accept() after which asyncio tries again a second later."""

ACCEPT_PAUSE_S = 0.9
"""Shorter than that second."""

LOG_INTERVAL_S = 60.0

ASYNCIO_ACCEPT_ERROR = "socket.accept() out of system resource"

BIND_HINTS = {
    errno.EADDRINUSE: "choose another --port",
    errno.EACCES: "low ports need a privilege: choose another --port",
    errno.EADDRNOTAVAIL: "no interface of this machine has this address: choose another --host",
    errno.EAFNOSUPPORT: "this machine has no such addresses: choose another --host",
}


def bind_listener(host: str, port: int, *, listen: bool = True) -> Listener:
    """The public socket. `::` is all addresses of both families, as for other servers.

    Raises:
        ConfigError: `host` is neither a name nor an address.
        StartError: the address cannot be had; the message says why, and what to change.
    """
    family, address = _resolve(host, port)
    listener = None
    try:
        listener = Listener(family, socket.SOCK_STREAM)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(address[0] != "::"))
        listener.bind(address)
        if listen:
            listener.listen(BACKLOG)
    except OSError as error:
        if listener is not None:
            listener.close()
        hint = BIND_HINTS.get(error.errno or 0, "choose another --host or --port")
        raise StartError(f"cannot listen on {host}:{port}: {error.strerror}; {hint}") from error
    return listener


def _resolve(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Of a name that has addresses of both families, IPv4."""
    if "/" in host or "@" in host:
        raise ConfigError(f"--host {host}: expected a name or an address alone; a port goes into --port")
    try:
        found = socket.getaddrinfo(strip_brackets(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or "no name of a host"
        raise StartError(
            f"cannot listen on {host}:{port}: {reason}; --host takes a name or an address of this machine"
        ) from error
    family, *_, address = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    return family, address


class RateLimitedLog:
    """A line of the log that is worth to be read once a minute."""

    def __init__(self) -> None:
        self._logged_at = -LOG_INTERVAL_S

    def error(self, event: str, **fields: Any) -> None:
        if (now := time.monotonic()) - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = now
            log.error(event, **fields)


ACCEPT_FAILURE_LOG = RateLimitedLog()


class Listener(socket.socket):
    """Without a descriptor for the next connection it accepts none for a second, and says so once.

    asyncio would call accept() again for the whole length of the queue, and log a traceback for each. uvloop does not
    ask here: it closes such connections.
    """

    _paused_until = 0.0

    def accept(self) -> tuple[socket.socket, Any]:
        if time.monotonic() < self._paused_until:
            raise BlockingIOError(errno.EAGAIN, "paused")
        try:
            return super().accept()
        except OSError as error:
            if error.errno in EXHAUSTED_ERRNOS:
                self._paused_until = time.monotonic() + ACCEPT_PAUSE_S
                ACCEPT_FAILURE_LOG.error("connections_not_accepted", reason=error.strerror, hint="ulimit -n")
            raise


def suppress_accept_tracebacks(loop: asyncio.AbstractEventLoop) -> None:
    """Keep asyncio from logging, with a traceback each time, what a `Listener` has said already."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if context.get("message") != ASYNCIO_ACCEPT_ERROR:
            loop.default_exception_handler(context)

    loop.set_exception_handler(handle)
