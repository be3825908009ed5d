"""Asks the kernel who is at the other end of a loopback TCP connection, for clients that cannot present a secret."""

import os
import socket
import struct
from typing import Any, Final

from elastic_daemon.api.local_caller import TcpSocket, find_tcp_socket

# See sock_diag(7).
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
REQUEST: Final = struct.Struct("=IHH8x BB2xI 36s 4x8s")  # nlmsghdr, then inet_diag_req_v2
ENDS: Final = struct.Struct("!HH16s16s")
REPLY: Final = struct.Struct("=4xH10x 4x36s12x 12xII")  # the type; of inet_diag_msg, the ends, the uid and the inode
ALL_STATES, NO_COOKIE = 0xFFFFFFFF, b"\xff" * 8


def is_own_user(connection: Any) -> bool:
    """Return whether a process of this user holds the other end of an accepted socket."""
    try:
        peer, local = connection.getpeername()[:2], connection.getsockname()[:2]
    except OSError:
        return False
    try:
        found = _look_up(connection.family, peer, local)
    except (OSError, struct.error):  # the socket is gone, or the kernel has no such lookup: scan its tables
        found = find_tcp_socket(peer, local)
    return found is not None and found.uid == os.geteuid()


def _look_up(family: int, local: tuple[str, int], remote: tuple[str, int]) -> TcpSocket | None:
    ends = ENDS.pack(local[1], remote[1], socket.inet_pton(family, local[0]), socket.inet_pton(family, remote[0]))
    header = REQUEST.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(REQUEST.pack(*header, family, socket.IPPROTO_TCP, ALL_STATES, ends, NO_COOKIE))
        kind, found_ends, uid, inode = REPLY.unpack_from(kernel.recv(4096, socket.MSG_DONTWAIT))
    if kind != SOCK_DIAG_BY_FAMILY:
        raise OSError("the lookup failed")
    # A closed socket lingers without an inode, as root's. Without a match, the kernel returns a listener on that port.
    return TcpSocket(uid, inode) if inode and found_ends[:4] == ends[:4] else None
