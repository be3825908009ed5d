"""One node's end of a transfer of KV blocks to another node, before the requests of a departing rank move.

The blocks take a connection of their own between the two nodes, like collectives, because the hub relays the steps'
outputs and the fences. Each end runs in a thread, which holds the GIL only between system calls.
"""

import contextlib
import socket
import ssl
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import cast

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.errors import ConfigError
from elastic_daemon.node.handshakes import HandshakeListener
from elastic_daemon.node.kv_pool.directory import affordable_bytes, segment_path
from elastic_daemon.node.kv_pool.segment import Segment
from elastic_daemon.node.kv_pool.transfer import Stream, receive_blocks, send_blocks
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.wire.agent_messages import OPEN_ACK
from elastic_daemon.wire.node_messages import KvPortOpened, KvTransferEnded, ReceiveKv, SendKv
from elastic_daemon.wire.tls import CONNECT_TIMEOUT_S, load_client_context, load_server_context


class KvEndpoint:
    """One node's end of transfers. Other nodes reach it at `address`, and authenticate it by `key`. `budget_bytes`
    returns how much it may store of one rank's blocks."""

    def __init__(
        self,
        address: Callable[[], str],
        key: Path | None,
        runtime: RuntimePaths,
        budget_bytes: Callable[[], int],
        report: Callable[[KvPortOpened | KvTransferEnded], None],
    ) -> None:
        self._address = address
        self._key = key
        self._runtime = runtime
        self._budget_bytes = budget_bytes
        self._report = report

    async def handle(self, command: ReceiveKv | SendKv) -> None:
        """Run a command to its end. A failure is reported and never raised: it costs only a prefill."""
        deadline = time.monotonic() + command.timeout_s
        try:
            if (key := self._key) is None or not self._budget_bytes():
                raise OSError(f"the {'source' if isinstance(command, SendKv) else 'destination'} has no KV pool")
            if isinstance(command, SendKv):
                return await run_in_daemon_thread(lambda: self._send(command, key, deadline))
            with _listen_for_nodes(address := self._address(), key) as listener:
                self._report(KvPortOpened(command.transfer, address, listener.port))
                ended = await run_in_daemon_thread(lambda: self._receive(command, listener, deadline))
        except (OSError, MemoryError, ConfigError) as error:
            ended = KvTransferEnded(command.transfer, error=_describe(error))
        self._report(ended)

    def _send(self, command: SendKv, key: Path, deadline: float) -> None:
        directory = self._runtime.kv_pool_dir
        if (segment := Segment.open(segment_path(directory, command.incarnation))) is None:
            raise OSError("the rank has no segment")
        with (
            segment,
            socket.create_connection((command.address, command.port), CONNECT_TIMEOUT_S) as plain,
            load_client_context(key).wrap_socket(plain) as connection,
        ):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            stream = Stream(connection, deadline)
            stream.receive(len(OPEN_ACK))  # with TLS 1.3, a client learns only now that its certificate was refused
            with contextlib.suppress(OSError):  # from here on the destination reports, with what has arrived
                send_blocks(stream, segment, directory)

    def _receive(self, command: ReceiveKv, listener: HandshakeListener[None], deadline: float) -> KvTransferEnded:
        directory = self._runtime.kv_pool_dir
        sizes: list[int] = []
        try:
            with _accept_node(listener, deadline) as connection:
                stream = Stream(connection, deadline)
                stream.send(OPEN_ACK)
                budget_bytes = affordable_bytes(directory, self._budget_bytes())
                sizes.extend(receive_blocks(stream, segment_path(directory, command.incarnation), budget_bytes))
        except (OSError, ValueError) as error:
            return KvTransferEnded(command.transfer, len(sizes), sum(sizes), _describe(error))
        return KvTransferEnded(command.transfer, len(sizes), sum(sizes))


def _listen_for_nodes(address: str, key: Path) -> HandshakeListener[None]:
    wrap = partial(load_server_context(key).wrap_socket, server_side=True, do_handshake_on_connect=False)
    return HandshakeListener(address, lambda connection: cast(ssl.SSLSocket, connection).do_handshake(), wrap)


def _accept_node(listener: HandshakeListener[None], deadline: float) -> socket.socket:
    """Return the first connection that has the nodes' key. Raises OSError."""
    while (remaining_s := deadline - time.monotonic()) > 0:
        listener.poll(remaining_s)
        for _, connection in listener.take():
            return connection
    raise TimeoutError("timed out")


def _describe(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
