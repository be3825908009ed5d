"""Listening sockets: address handling, binding, and backing off when file descriptors run out."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
import time
from pathlib import Path
from typing import Any

import structlog

from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.wire.sockets import BACKLOG

log = structlog.get_logger(__name__)

EXHAUSTED_ERRNOS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""Errors of accept() after which asyncio retries in one second."""
ACCEPT_PAUSE_S = 0.9  # just below asyncio's retry delay
LOG_INTERVAL_S = 60.0
ASYNCIO_ACCEPT_ERROR = "socket.accept() out of system resource"

_IP_FREEBIND = 15

BIND_HINTS = {
    errno.EADDRINUSE: "choose another --port",
    errno.EACCES: "low ports require privileges: choose another --port",
    errno.EADDRNOTAVAIL: "no interface of this machine has this address: choose another --host",
    errno.EAFNOSUPPORT: "this machine does not support this address family: choose another --host",
}


def strip_brackets(host: str) -> str:
    """Remove the brackets that enclose an IPv6 address in a URL."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host


def is_loopback(host: str) -> bool:
    host = strip_brackets(host).lower()
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def local_url(host: str, port: int, *, secure: bool = False) -> str:
    """Return the URL at which a local client reaches a server that listens on `host`."""
    host = strip_brackets(host)
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host)
        if address.is_unspecified:
            host = "127.0.0.1"  # `::` includes it, and a pod without IPv6 has no ::1
    scheme = "https" if secure else "http"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def bind_listener(host: str, port: int, *, listen: bool = True, may_be_absent: bool = False) -> Listener:
    """Bind a TCP socket. `::` means all IPv4 and IPv6 addresses, also on a kernel without IPv6.

    With `may_be_absent`, the address may come later, as a floating one does.
    Raise ConfigError if `host` is neither a name nor an address, and StartError if resolving or binding fails.
    """
    family, address = _resolve(host, port)
    listener = None
    try:
        listener = Listener(family, socket.SOCK_STREAM)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(address[0] != "::"))
        try:
            listener.bind(address)
        except OSError as error:
            if not may_be_absent or error.errno != errno.EADDRNOTAVAIL:
                raise
            listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            listener.bind(address)
            log.warning("address_absent", address=host, reason="nothing can connect until an interface has it")
        if listen:
            listener.listen(BACKLOG)
    except OSError as error:
        if listener is not None:
            listener.close()
        if address[0] == "::" and error.errno == errno.EAFNOSUPPORT:
            return bind_listener("0.0.0.0", port, listen=listen)
        hint = BIND_HINTS.get(error.errno or 0, "choose another --host or --port")
        raise StartError(f"cannot listen on {host}:{port}: {error.strerror}; {hint}") from error
    return listener


def bind_private_listener(path: str) -> Listener:
    """Listen on a Unix socket that only this user can access."""
    listener = Listener(socket.AF_UNIX, socket.SOCK_STREAM)
    Path(path).unlink(missing_ok=True)  # left by a predecessor
    listener.bind(path)
    os.chmod(path, 0o600)
    listener.listen(BACKLOG)
    return listener


def _resolve(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Resolve `host`, preferring IPv4."""
    if "/" in host or "@" in host:
        raise ConfigError(f"--host {host}: expected only a host name or an address; set the port with --port")
    try:
        results = socket.getaddrinfo(strip_brackets(host), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or "invalid host name"
        hint = "--host takes a name or an address of this machine"
        raise StartError(f"cannot listen on {host}:{port}: {reason}; {hint}") from error
    family, *_, address = min(results, key=lambda entry: entry[0] != socket.AF_INET)
    return family, address


class RateLimitedLog:
    """Logs an error at most once per `LOG_INTERVAL_S`."""

    def __init__(self) -> None:
        self._logged_at = -LOG_INTERVAL_S

    def error(self, event: str, **fields: Any) -> None:
        if (now := time.monotonic()) - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = now
            log.error(event, **fields)


ACCEPT_FAILURE_LOG = RateLimitedLog()


class Listener(socket.socket):
    """A socket that pauses accepting for a second when file descriptors run out.

    asyncio would retry accept() for the whole backlog and log a traceback each time. uvloop does not call this method,
    and closes such connections instead.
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
    """Stop asyncio from logging a traceback for each accept error, which `Listener` already reports."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if context.get("message") != ASYNCIO_ACCEPT_ERROR:
            loop.default_exception_handler(context)

    loop.set_exception_handler(handle)
