"""Non-blocking messaging on the SOCK_SEQPACKET links between the shim, the master process and supervisors."""

import socket

from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import MAX_PACKET_BYTES


def receive_packet(link: socket.socket) -> bytes | None:
    """Return the next packet, None if there is none yet, or b"" if the peer has closed the link."""
    try:
        return link.recv(MAX_PACKET_BYTES, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except ConnectionError:  # the peer exited with unread packets
        return b""


def try_send(link: socket.socket, message: object) -> bool:
    """Send a message if possible, and return whether it was sent. The peer may exit at any time."""
    try:
        link.send(encode(message), socket.MSG_DONTWAIT)
    except OSError:
        return False
    return True
