"""A full mesh of TCP connections between the members of a group.

CPU collectives are small and frequent (several per layer on CPU, and one before each step on any device), so thread
wake-ups dominate their latency. The calling thread therefore sends and receives directly, and another thread can
interrupt it at any time with `shutdown`.
"""

import contextlib
import secrets
import select
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from typing import cast

from torch.distributed import DistStoreError, Store

from elastic_daemon.errors import PeerLost
from elastic_daemon.node.handshakes import HandshakeListener
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.wire.sockets import bind_source

CONNECT_TIMEOUT_S = 2.5  # Linux retransmits a SYN after 1 s, and since 6.5 also after 2 s
RENDEZVOUS_TIMEOUT_S = 600.0  # members may load experts first; a fence reports a dead one much earlier
EXCHANGE_TIMEOUT_S = 600.0  # a last resort: a fence frees survivors much earlier
POLL_INTERVAL_S = 0.05  # between heartbeats and abort checks while waiting; data wakes the thread immediately
KEEP_ALIVE_S = 60  # an idle group sends nothing, and a firewall between nodes may drop silent connections
TOKEN_BYTES = 16
RANK_STRUCT = struct.Struct("!I")
HANDSHAKE_BYTES = TOKEN_BYTES + RANK_STRUCT.size

PeerBuffers = Mapping[int, memoryview]  # by the peer's group rank

_node: FenceWord | None = None


def use_node_address(node: FenceWord) -> None:
    """Connect this process's meshes on the address that `node` has at the time, instead of on loopback."""
    global _node
    _node = node


class SocketMesh:
    """One member's connections to all others, by group rank. Only one thread may call `exchange`."""

    def __init__(self, sockets: Mapping[int, socket.socket]) -> None:
        self._sockets = dict(sockets)
        self._close_lock = threading.Lock()  # keeps `shutdown` away from a file descriptor that was closed and reused
        for sock in self._sockets.values():
            sock.settimeout(None)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_S)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", 0, int(POLL_INTERVAL_S * 1e6)))

    def exchange(self, outgoing: PeerBuffers, incoming: PeerBuffers, beat: Callable[[], None]) -> None:
        """Send `outgoing` and fill `incoming`, calling `beat` periodically while waiting.

        Raises PeerLost if either side closes a connection, or on a timeout.
        """
        try:
            unsent = {peer: data[self._send(peer, data) :] for peer, data in outgoing.items() if data}
            if any(unsent.values()):
                self._exchange_large(unsent, dict(incoming), beat)
            else:
                for peer, buffer in incoming.items():
                    self._receive(peer, buffer, beat)
        except OSError as error:
            raise PeerLost(f"a connection to a peer failed: {error.strerror or error}") from error

    def find_closed_peers(self) -> list[int]:
        """Return the peers whose connections have ended. Healthy ones keep theirs open until the fence."""
        poll = select.poll()
        with self._close_lock:
            peers = {fd: peer for peer, sock in self._sockets.items() if (fd := sock.fileno()) >= 0}
            for fd in peers:
                poll.register(fd, select.POLLRDHUP)
            return [peers[fd] for fd, _ in poll.poll(0)]

    def _send(self, peer: int, data: memoryview) -> int:
        """Send as much as fits without blocking, and return the number of bytes."""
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
        """Interleave sends and receives. Once socket buffers are full, two members that only send would deadlock."""
        deadline = time.monotonic() + EXCHANGE_TIMEOUT_S
        peers = {self._sockets[peer].fileno(): peer for peer in unsent.keys() | unfilled.keys()}
        while any(unsent.values()) or any(unfilled.values()):
            poll = select.poll()
            for fd, peer in peers.items():
                if events := select.POLLOUT * bool(unsent.get(peer)) | select.POLLIN * bool(unfilled.get(peer)):
                    poll.register(fd, events)
            _check_deadline(deadline, beat)
            for fd, events in poll.poll(POLL_INTERVAL_S * 1000):
                peer = peers[fd]
                if unsent.get(peer):
                    unsent[peer] = unsent[peer][self._send(peer, unsent[peer]) :]
                if unfilled.get(peer) and events & ~select.POLLOUT:
                    count = _require_data(self._sockets[peer].recv_into(unfilled[peer], 0, socket.MSG_DONTWAIT))
                    unfilled[peer] = unfilled[peer][count:]

    def shutdown(self) -> int:
        """Break all connections, which fails any blocked exchange, and return how many were open. Thread-safe."""
        num_open = 0
        with self._close_lock:
            for sock in self._sockets.values():
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
                    num_open += 1
        return num_open

    def close(self) -> None:
        with self._close_lock:
            for sock in self._sockets.values():
                sock.close()


def _require_data(count: int) -> int:
    if count == 0:
        raise PeerLost("a peer closed its connection")
    return count


def _check_deadline(deadline: float, beat: Callable[[], None]) -> None:
    if time.monotonic() > deadline:
        raise PeerLost(f"peers did not complete a collective within {EXCHANGE_TIMEOUT_S:g} s")
    beat()


def connect_mesh(store: Store, group_rank: int, group_size: int, is_aborted: Callable[[], bool]) -> SocketMesh:
    """Rendezvous at `store`: each member connects to the lower ranks and accepts connections from the higher ones.

    Raises PeerLost (also once `is_aborted()` is true) or OSError, and RuntimeError if the store is gone.
    """
    deadline = time.monotonic() + RENDEZVOUS_TIMEOUT_S

    def check_abort() -> None:
        if is_aborted():
            raise PeerLost("aborted while waiting")
        if time.monotonic() > deadline:
            raise PeerLost(f"{group_size - 1 - len(sockets)} peers did not join within {RENDEZVOUS_TIMEOUT_S:g} s")
        if listener is not None:
            listener.poll(0)

    address = (_node and _node.address) or "127.0.0.1"
    listener: HandshakeListener[int] | None = None
    sockets: dict[int, socket.socket] = {}
    with contextlib.ExitStack() as opened, contextlib.ExitStack() as listening:
        check_abort()
        if group_rank < group_size - 1:
            token = secrets.token_bytes(TOKEN_BYTES)
            listener = listening.enter_context(HandshakeListener(address, partial(_read_handshake, token)))
            store.set(str(group_rank), f"{address} {listener.port} {token.hex()}")
        endpoints = _get_endpoints(store, group_rank, check_abort)
        for peer, sock in _connect_to_peers(endpoints, address, group_rank, check_abort):
            sockets[peer] = opened.enter_context(sock)
        if listener is not None:
            while len(sockets) < group_size - 1:
                check_abort()
                listener.poll(POLL_INTERVAL_S)
                sockets.update((peer, opened.enter_context(sock)) for peer, sock in listener.take())
            # Delete the key only on success. After a failure, a peer that has just seen it would block on reading it.
            with contextlib.suppress(RuntimeError):  # the group is complete even if the store is gone
                store.delete_key(str(group_rank))
        opened.pop_all()
    return SocketMesh(sockets)


def _get_endpoints(store: Store, num_peers: int, check_abort: Callable[[], None]) -> list[bytes]:
    """Fetch the endpoints of the first `num_peers` ranks in one request, because the store is single-threaded."""
    names = [str(peer) for peer in range(num_peers)]
    while names:
        try:
            store.wait(names, timedelta(seconds=POLL_INTERVAL_S))
        except DistStoreError:
            check_abort()
            if not store.check(names):  # wait() always times out if a round trip takes longer than its timeout
                continue
        return store.multi_get(names)
    return []


def _connect_to_peers(
    endpoints: list[bytes], source: str, group_rank: int, check_abort: Callable[[], None]
) -> Iterator[tuple[int, socket.socket]]:
    """Yield (rank, socket) for each endpoint. Connects concurrently, or round trips and SYN retries would add up."""
    with _closing_selector() as selector:
        for peer, endpoint in enumerate(endpoints):
            address, port, token_hex = endpoint.decode().split()
            selector.register(sock := socket.socket(), selectors.EVENT_WRITE, (peer, address, bytes.fromhex(token_hex)))
            sock.setblocking(False)
            bind_source(sock, source)
            with contextlib.suppress(BlockingIOError):
                sock.connect((address, int(port)))
        deadline = time.monotonic() + CONNECT_TIMEOUT_S
        while selector.get_map():
            check_abort()
            ready = selector.select(POLL_INTERVAL_S)
            if not ready and time.monotonic() > deadline:
                addresses = sorted({key.data[1] for key in selector.get_map().values()})
                raise PeerLost(f"connecting to {', '.join(addresses)} timed out after {CONNECT_TIMEOUT_S:g} s")
            for key, _ in ready:
                sock, (peer, address, token) = cast(socket.socket, key.fileobj), key.data
                try:
                    sock.sendall(token + RANK_STRUCT.pack(group_rank))  # also raises the error of a failed connect
                except OSError as error:
                    raise PeerLost(f"cannot connect to {address}: {error.strerror}") from error
                selector.unregister(sock)
                yield peer, sock


def _read_handshake(token: bytes, sock: socket.socket) -> int:
    """Return the rank of a peer that presents `token`. Raises OSError, as `HandshakeListener` expects."""
    handshake = sock.recv(HANDSHAKE_BYTES, socket.MSG_PEEK)
    if 0 < len(handshake) < HANDSHAKE_BYTES and sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == 1:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, HANDSHAKE_BYTES)  # wake up for the rest or for a close
        raise BlockingIOError
    if len(handshake) < HANDSHAKE_BYTES or not secrets.compare_digest(handshake[:TOKEN_BYTES], token):
        raise ConnectionRefusedError
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    return int(RANK_STRUCT.unpack(sock.recv(HANDSHAKE_BYTES)[TOKEN_BYTES:])[0])


@contextlib.contextmanager
def _closing_selector() -> Iterator[selectors.BaseSelector]:
    """Yield a selector, and on exit close the sockets that are still registered."""
    with selectors.PollSelector() as selector:
        try:
            yield selector
        finally:
            for key in selector.get_map().values():
                cast(socket.socket, key.fileobj).close()
