"""A standby's treatment of real connections in its listen backlog."""

import asyncio
import contextlib
import math
import socket

import pytest

from elastic_daemon.cluster.standby_backlog import ListenBacklog, refuse_clients


async def test_only_connections_from_before_the_cutoff_are_reset():
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        clients, sweeps = [], []

        def connect():
            clients.append(stack.enter_context(socket.create_connection(listener.getsockname(), timeout=30)))

        def get_cutoff(now):
            sweeps.append(now)
            if len(sweeps) == 1:
                connect()
                return -math.inf
            return sweeps[0] if len(sweeps) == 2 else None

        connect()
        clients[0].close()  # it has given up, but keeps its place
        connect()
        await asyncio.wait_for(refuse_clients(ListenBacklog(listener), get_cutoff), 30)
        with pytest.raises(ConnectionResetError):
            clients[1].recv(1)
        assert len(ListenBacklog(listener)) == 1
        kept, address = listener.accept()
        kept.close()
        assert address == clients[2].getsockname()
