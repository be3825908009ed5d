import asyncio
import socket

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.node.link_probe import answer_probes, probe_links


async def test_a_stopped_peer_is_reachable_and_a_closed_port_is_not():
    answering, stopped, closed = (socket.create_server(("127.0.0.1", 0)) for _ in range(3))
    peers = {"answering": answering.getsockname(), "stopped": stopped.getsockname(), "closed": closed.getsockname()}
    closed.close()
    server = asyncio.create_task(answer_probes(answering))
    with stopped:
        assert await run_in_daemon_thread(lambda: probe_links(peers)) == (["closed"], [])
    server.cancel()
