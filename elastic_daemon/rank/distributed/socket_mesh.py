"""A connection from each member of a group to each other.

What ranks exchange in host memory is small, and there is much of it: several times in each layer on a CPU, and before
each step on any device. So the time of an exchange is that of its wake-ups. Here the thread that wants it sends and
receives by itself, and another thread can end its wait at any moment, by `shutdown`.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import select
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from typing import cast

from torch.distributed import DistStoreError, Store

from elastic_daemon.errors import PeerLost
from elastic_daemon.multinode.network import get_interface_address

CONNECT_TIMEOUT_S = 2.5
"""How long members that listen are waited for. Linux calls again after one second, and from 6.5 on also after two."""

RENDEZVOUS_TIMEOUT_S = 600.0
"""How long members are waited for, who may load experts first. Of one that is gone they are told long before."""

EXCHANGE_TIMEOUT_S = 600.0
"""Upper bound for one exchange. Survivors are freed long before; this is the last resort."""

POLL_INTERVAL_S = 0.05
"""How often a member that waits says that it lives, or looks up whether it still should. Data wakes it at once."""

KEEP_ALIVE_S = 60
"""Nothing is exchanged while no request comes, and a firewall between hosts may forget a silent connection."""

INTERFACE_ENV = "GLOO_SOCKET_IFNAME"
"""Environment variable with the network interface that others find a member at."""

TOKEN_BYTES = 16
RANK_STRUCT = struct.Struct("!I")
HANDSHAKE_BYTES = TOKEN_BYTES + RANK_STRUCT.size

PeerBuffers = Mapping[int, memoryview]
"""Bytes by position of a peer."""


class SocketMesh:
    """Of one member. Exchanges belong to one thread."""

    def __init__(self, sockets: Mapping[int, socket.socket]) -> None:
        """`links`: connections to all others, by position."""
        self._sockets = dict(sockets)
        self._close_lock = threading.Lock()  # or `shutdown` could break what has got the number of a closed connection
        for link in self._sockets.values():
            link.settimeout(None)
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_S)
            link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", 0, int(POLL_INTERVAL_S * 1e6)))

    def exchange(self, outgoing: PeerBuffers, incoming: PeerBuffers, beat: Callable[[], None]) -> None:
        """Send each peer its part, and fill `incoming` with what they send. `beat`: called now and then meanwhile.

        Raises PeerLost when a connection has ended, here or there.
        """
        try:
            unsent = {peer: data[self._send(peer, data) :] for peer, data in outgoing.items() if data}
            if any(unsent.values()):
                self._exchange_large(unsent, dict(incoming), beat)
            else:
                for peer, buffer in incoming.items():
                    self._receive(peer, buffer, beat)
        except OSError as error:
            raise PeerLost(f"a connection to another member has ended: {error.strerror or error}") from error

    def _send(self, peer: int, data: memoryview) -> int:
        """As much as there is room for."""
        try:
            return self._sockets[peer].send(data, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return 0

    def _receive(self, peer: int, buffer: memoryview, beat: Callable[[], None]) -> None:
        deadline = 0.0
        while buffer:
            with contextlib.suppress(BlockingIOError):
                buffer = buffer[_require_data(self._sockets[peer].recv_into(buffer, 0, socket.MSG_WAITALL)) :]
            if buffer:
                deadline = deadline or time.monotonic() + EXCHANGE_TIMEOUT_S
                _check_deadline(deadline, beat)

    def _exchange_large(
        self, unsent: dict[int, memoryview], unfilled: dict[int, memoryview], beat: Callable[[], None]
    ) -> None:
        """More than the buffers of a connection hold: whoever only sent would wait for somebody who does the same."""
        deadline = time.monotonic() + EXCHANGE_TIMEOUT_S
        peers = {self._sockets[peer].fileno(): peer for peer in unsent.keys() | unfilled.keys()}
        while any(unsent.values()) or any(unfilled.values()):
            poll = select.poll()
            for number, peer in peers.items():
                if events := select.POLLOUT * bool(unsent.get(peer)) | select.POLLIN * bool(unfilled.get(peer)):
                    poll.register(number, events)
            _check_deadline(deadline, beat)
            for number, events in poll.poll(POLL_INTERVAL_S * 1000):
                peer = peers[number]
                if unsent.get(peer):
                    unsent[peer] = unsent[peer][self._send(peer, unsent[peer]) :]
                if unfilled.get(peer) and events & ~select.POLLOUT:
                    buffer = unfilled[peer]
                    unfilled[peer] = buffer[
                        _require_data(self._sockets[peer].recv_into(buffer, 0, socket.MSG_DONTWAIT)) :
                    ]

    def shutdown(self) -> int:
        """Break all connections: whoever waits at one gets an error at once. From any thread. Returns how many were
        open."""
        broken = 0
        with self._close_lock:
            for link in self._sockets.values():
                with contextlib.suppress(OSError):
                    link.shutdown(socket.SHUT_RDWR)
                    broken += 1
        return broken

    def close(self) -> None:
        with self._close_lock:
            for link in self._sockets.values():
                link.close()


def _require_data(count: int) -> int:
    """`count` bytes came. None do when the other side has closed."""
    if count == 0:
        raise PeerLost("another member has closed its connection")
    return count


def _check_deadline(deadline: float, beat: Callable[[], None]) -> None:
    if time.monotonic() > deadline:
        raise PeerLost(f"other members did not do their part within {EXCHANGE_TIMEOUT_S:g} s")
    beat()


def connect_mesh(store: Store, group_rank: int, group_size: int, is_aborted: Callable[[], bool]) -> SocketMesh:
    """Connect to all others, who do the same at `store`. `is_aborted`: whether nobody waits for the group any more.

    Each comes to those before it, and waits for those after it. Raises PeerLost or OSError, and RuntimeError when the
    store is gone.
    """
    deadline = time.monotonic() + RENDEZVOUS_TIMEOUT_S

    def look_up() -> None:
        if is_aborted():
            raise PeerLost("left before it was complete")
        if time.monotonic() > deadline:
            raise PeerLost(f"{group_size - 1 - len(links)} others did not come within {RENDEZVOUS_TIMEOUT_S:g} s")

    links: dict[int, socket.socket] = {}
    with contextlib.ExitStack() as opened, contextlib.ExitStack() as listening:
        look_up()
        if group_rank < group_size - 1:
            address, token = (
                get_interface_address(os.environ.get(INTERFACE_ENV, "lo")),
                secrets.token_bytes(TOKEN_BYTES),
            )
            listener = listening.enter_context(socket.create_server((address, 0), backlog=group_size))
            listener.setblocking(False)
            store.set(str(group_rank), f"{address} {listener.getsockname()[1]} {token.hex()}")
        for peer, link in _connect_to_peers(_get_peer_addresses(store, group_rank, look_up), group_rank, look_up):
            links[peer] = opened.enter_context(link)
        if group_rank < group_size - 1:
            for comer, link in _accept_peers(listener, token, group_size - 1 - group_rank, look_up):
                links[comer] = opened.enter_context(link)
            # All who need it have read it. After a failure it stays: who has just seen it there would wait for it.
            with contextlib.suppress(RuntimeError):  # the group is complete, also if the store is gone
                store.delete_key(str(group_rank))
        opened.pop_all()
    return SocketMesh(links)


def _get_peer_addresses(store: Store, num_peers: int, check_abort: Callable[[], None]) -> list[bytes]:
    """Where the first so many members listen. Asked for at once: one thread answers all members."""
    names = [str(peer) for peer in range(num_peers)]
    while names:
        try:
            store.wait(names, timedelta(seconds=POLL_INTERVAL_S))
        except DistStoreError:
            check_abort()
            if not store.check(names):  # no wait succeeds where the way to the store and back takes longer
                continue
        return store.multi_get(names)
    return []


def _connect_to_peers(
    addresses: list[bytes], group_rank: int, check_abort: Callable[[], None]
) -> Iterator[tuple[int, socket.socket]]:
    """Connections to those who listen, by position. All are begun at once: one after the other, each would add a round
    trip, and each lost packet a second."""
    with _closing_selector() as calls:
        for peer, place in enumerate(addresses):
            address, port, word = place.decode().split()
            calls.register(link := socket.socket(), selectors.EVENT_WRITE, (peer, address, bytes.fromhex(word)))
            link.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                link.connect((address, int(port)))
        deadline = time.monotonic() + CONNECT_TIMEOUT_S
        while calls.get_map():
            check_abort()
            ready = calls.select(POLL_INTERVAL_S)
            if not ready and time.monotonic() > deadline:
                silent = sorted({call.data[1] for call in calls.get_map().values()})
                raise PeerLost(f"no answer from {', '.join(silent)} within {CONNECT_TIMEOUT_S:g} s")
            for call, _ in ready:
                link, (peer, address, token) = cast(socket.socket, call.fileobj), call.data
                try:
                    link.sendall(token + RANK_STRUCT.pack(group_rank))  # also tells of a connection that has failed
                except OSError as error:
                    raise PeerLost(f"no connection to {address}: {error.strerror}") from error
                calls.unregister(link)
                yield peer, link


def _accept_peers(
    listener: socket.socket, token: bytes, count: int, check_abort: Callable[[], None]
) -> Iterator[tuple[int, socket.socket]]:
    """Connections of so many members, by position: the store has told them the token. Nobody waits behind a stranger,
    or behind a member whose words were lost on the way."""
    with _closing_selector() as callers:
        callers.register(listener, selectors.EVENT_READ)
        while count > 0:
            check_abort()
            for caller, _ in callers.select(POLL_INTERVAL_S):
                link, said = cast(socket.socket, caller.fileobj), caller.data
                if link is listener:
                    with contextlib.suppress(BlockingIOError):
                        callers.register(listener.accept()[0], selectors.EVENT_READ, bytearray())
                    continue
                more = b""
                with contextlib.suppress(OSError):
                    said += (more := link.recv(HANDSHAKE_BYTES - len(said), socket.MSG_DONTWAIT))
                if more and len(said) < HANDSHAKE_BYTES:
                    continue
                callers.unregister(link)
                if more and secrets.compare_digest(said[:TOKEN_BYTES], token):
                    count -= 1
                    yield RANK_STRUCT.unpack(said[TOKEN_BYTES:])[0], link
                else:
                    link.close()


@contextlib.contextmanager
def _closing_selector() -> Iterator[selectors.BaseSelector]:
    """Sockets that are still watched at the end are closed."""
    with selectors.PollSelector() as selector:
        try:
            yield selector
        finally:
            for watched in selector.get_map().values():
                cast(socket.socket, watched.fileobj).close()
