"""The store through which ranks build each epoch's groups. It runs in the supervisor, so it survives any rank."""

import contextlib
import secrets
import socket
import threading

import uvloop

from elastic_daemon.cluster.relay import StreamPair
from elastic_daemon.head.supervisor.rendezvous.protocol import Client, KeyValueStore
from elastic_daemon.node.loopback_peer import is_own_user
from elastic_daemon.node.network import listen_on_loopback
from elastic_daemon.wire.rank_messages import Rendezvous
from elastic_daemon.wire.sockets import accept_forever


class RendezvousStore:
    """Serves torch's TCPStore clients of this user, in a thread, until the process exits.

    NCCL's process groups need that client, which knows only TCP and has no credentials. torch's own server would let
    any local user read the groups' secrets and redirect a regroup.
    """

    def __init__(self) -> None:
        listener = listen_on_loopback()
        host, port, *_ = listener.getsockname()
        # The prefix separates this run's keys from stray ones of another run that used the same port.
        self.address = Rendezvous(host, port, secrets.token_hex(16))
        self._store = KeyValueStore()
        serving = accept_forever(listener, self._on_connection)
        loop = uvloop.new_event_loop()  # most of a request's cost is the event loop's
        threading.Thread(target=loop.run_until_complete, args=(serving,), daemon=True).start()

    async def _on_connection(self, connection: socket.socket) -> None:
        if not is_own_user(connection):
            return connection.close()
        with contextlib.suppress(OSError), contextlib.closing(await StreamPair.from_accepted(connection)) as streams:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await self._store.serve(Client(*streams))
