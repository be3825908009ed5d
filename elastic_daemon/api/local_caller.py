"""Decides whether a request over TCP comes straight from a local process of the daemon's user or of root.

A loopback address proves little: every local user has one, and so has a reverse proxy with all its clients.
A relay is recognized by what it does: it takes connections. This matters only where no key is set.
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

TCP_ESTABLISHED, TCP_LISTEN, UNIX_STREAM = "01", "0A", "0001"  # as the kernel's tables spell them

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
    holders = _find_holders(peer.inode)
    # Linux hides root's processes from other users, so that only the socket's owner can be known.
    if not holders and not peer.uid == 0 != os.geteuid():
        return "the process that made the connection cannot be inspected"
    holders.pop(os.getpid(), None)  # this one listens, but relays only over Unix sockets
    try:
        inbound = _list_inbound_sockets() if holders else set()
    except OSError:
        return "the kernel does not list its sockets"
    for pid, sockets in holders.items():
        if sockets & inbound:
            return f"the connection comes from process {pid}, which takes connections itself, as a proxy does"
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


def _find_holders(inode: int) -> dict[int, set[int]]:
    """Return all sockets of each process that holds this one, among the processes that this one may inspect."""
    holders = {}
    for process in PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has exited, or is hidden
            names = (name for name in _open_files(process) if name.startswith("socket:["))
            if inode in (sockets := {int(name.removeprefix("socket:[")[:-1]) for name in names}):
                holders[int(process.name)] = sockets
    return holders


def _list_inbound_sockets() -> set[int]:
    """Return the sockets that listen or were accepted. The kernel does not record the latter, so ports must tell."""
    rows = [
        (int(row[1][-4:], 16), int(row[2][-4:], 16), row[3], int(row[9]))
        for table in ("tcp", "tcp6")
        for row in _read_table(table)
    ]
    listening = {port for port, _, state, _ in rows if state == TCP_LISTEN}
    low, high = map(int, (PROC / "sys/net/ipv4/ip_local_port_range").read_text().split())

    def is_outgoing(port: int, remote_port: int, state: str) -> bool:
        if port in listening or not low <= port <= high:
            return False
        # A relay for a single connection closes its listener, which may have had an ephemeral port.
        return state != TCP_ESTABLISHED or remote_port in listening or not low <= remote_port <= high

    named = {int(row[6]) for row in _read_table("unix") if len(row) > 7 and row[4] == UNIX_STREAM}  # clients have none
    return named | {inode for port, remote_port, state, inode in rows if not is_outgoing(port, remote_port, state)}


def _read_table(name: str) -> list[list[str]]:
    try:
        return [row.split() for row in (PROC / "self" / "net" / name).read_text("latin-1").split("\n")[1:-1]]
    except FileNotFoundError:
        if name == "tcp6":  # the kernel has no IPv6
            return []
        raise


def _open_files(process: Path) -> Iterator[str]:
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            yield os.readlink(descriptor)
