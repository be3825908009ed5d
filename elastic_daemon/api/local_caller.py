"""Decides whether a request over TCP comes straight from a local process of the daemon's user or of root.

A loopback address proves little: every local user has one, and so has a reverse proxy with all its clients.
"""

import asyncio
import contextlib
import os
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import NamedTuple

from starlette.types import Scope

from elastic_daemon.api.listeners import is_loopback

PROC = Path("/proc")

FORWARDING_HEADER_PREFIXES = (
    b"forwarded", b"x-forwarded", b"x-original-", b"via", b"x-real-ip", b"x-client-ip", b"true-client-ip",
    b"cf-connecting-ip", b"x-envoy-",
)  # fmt: skip

PROXY_PROGRAMS = frozenset({
    "nginx", "openresty", "angie", "haproxy", "envoy", "caddy", "traefik", "httpd", "apache2", "socat", "stunnel",
    "stunnel4", "docker-proxy", "systemd-socket-",
})  # fmt: skip
"""Process names, which the kernel cuts to 15 characters. These programs can relay a request without marking it."""

Address = tuple[str, int]


class TcpSocket(NamedTuple):
    uid: int
    inode: int


async def find_caller_objection(scope: Scope) -> str | None:
    """Return why the caller is not known to be direct, local and privileged, or None if it is."""
    if any(name.startswith(FORWARDING_HEADER_PREFIXES) for name, _ in scope["headers"]):
        return "the request has a proxy's forwarding header"
    if scope.get("http_version") == "1.0":  # nginx's default, where it adds no header
        return "the request uses HTTP/1.0, as proxies do"
    client, server = scope.get("client"), scope.get("server")
    if not client or not server or not client[1] or not is_loopback(client[0]):  # a gateway's clients have no port
        return "the connection is not from a loopback address"
    return await asyncio.to_thread(_check_peer, client, server)  # the tables of a busy machine are long


def _check_peer(client: Address, server: Address) -> str | None:
    peer = find_tcp_socket(client, server)
    if peer is None or peer.uid not in (0, os.geteuid()):
        return "the connection does not belong to the daemon's user or root"
    if (program := _find_proxy_program(peer)) is not None:
        return f"the connection comes from {program}"
    # A proxy closes the socket when its client hangs up, and the search then misses it.
    return None if find_tcp_socket(client, server) == peer else "the connection has closed"


def find_tcp_socket(local: Address, remote: Address) -> TcpSocket | None:
    """Return the socket with these ends, if a process in this network namespace has it open."""
    for table, ends in _table_keys(local, remote):
        with contextlib.suppress(OSError), open(PROC / "self" / "net" / table, encoding="ascii") as rows:
            for row in rows:
                if ends in row:
                    fields = row.split()
                    if inode := int(fields[9]):  # a closed socket lingers without one, and may be listed as root's
                        return TcpSocket(int(fields[7]), inode)
    return None


def _table_keys(*ends: Address) -> Iterator[tuple[str, str]]:
    """Yield each table that may list a connection, and how it spells the ends."""
    hosts, ports = zip(*ends, strict=True)
    if isinstance(ip_address(hosts[0]), IPv4Address):
        yield "tcp", " ".join(_spell(socket.AF_INET, *end) for end in ends)
        hosts = tuple(f"::ffff:{host}" for host in hosts)  # Java, for one, uses IPv6 sockets for IPv4 too
    yield "tcp6", " ".join(_spell(socket.AF_INET6, *end) for end in zip(hosts, ports, strict=True))


def _spell(family: socket.AddressFamily, host: str, port: int) -> str:
    words = struct.iter_unpack("=I", socket.inet_pton(family, host))
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"


def _find_proxy_program(peer: TcpSocket) -> str | None:
    """Return the name of the proxy that holds the socket, among the processes that this one may inspect."""
    for process in PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has exited, or is another user's
            name = (process / "comm").read_text(errors="replace").strip()
            if name in PROXY_PROGRAMS and f"socket:[{peer.inode}]" in _open_files(process):
                return name
    return None


def _open_files(process: Path) -> Iterator[str]:
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            yield os.readlink(descriptor)
