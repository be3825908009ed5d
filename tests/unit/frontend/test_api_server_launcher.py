"""The zygote replaces API servers at the front end's request. Its children here only sleep."""

import os
import signal
import socket
from functools import partial
from types import SimpleNamespace

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.frontend.api_servers.launcher import ApiServerLauncher, serve_fork_request
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from elastic_daemon.node.zygote.fork_server import ForkServer
from tests.support import proc


@pytest.fixture
def group():
    """A fork server with a leader and two workers."""
    server = ForkServer(lambda _: None)
    forked = server.fork_group(SimpleNamespace(title="front end"), signal.pause, [signal.pause] * 2)
    yield server, forked
    if server.children():
        os.kill(forked.pid, signal.SIGKILL)
        server.reap(forked.pid)


@pytest.fixture
def fork_all(group):
    """Request forks for these indexes, serve the requests until EOF, and return the front end's sockets."""
    (server, forked), created = group, []

    def run(indexes, fork):
        launcher_end, zygote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        supervisor_end, connection = socket.socketpair()

        def serve(sock):
            if not (is_open := serve_fork_request(sock, fork)):
                supervisor_end.send(b"\n")
            return is_open

        with launcher_end:
            created.extend(map(ApiServerLauncher((), SharedRequestCounts(2), launcher_end).fork, indexes))
        with supervisor_end, connection:
            server.listen(forked.pid, zygote_end, serve)
            server.serve_leaders(until_readable=connection)
        return created

    yield run
    for sockets in created:
        for sock in sockets:
            sock.close()


def test_failed_fork_closes_the_sockets(fork_all):
    def fork(index, sockets):
        sockets.messages.send(bytes([index]))
        raise StartError("out of pids")

    for index, sockets in enumerate(fork_all([0, 1], fork)):
        assert (sockets.messages.recv(1), sockets.messages.recv(1)) == (bytes([index]), b"")


def test_replacement_kills_its_predecessor_and_ends_with_the_front_end(group, fork_all):
    server, forked = group

    def run_server(sockets):
        sockets.messages.send(b"%d" % os.getpid())
        signal.pause()

    [ours] = fork_all([0], lambda index, ends: server.replace_worker(forked.pid, index, partial(run_server, ends)))
    pids = [*forked.worker_pids, int(ours.messages.recv(16))]
    assert proc.alive(pids) == pids[1:]
    os.kill(forked.pid, signal.SIGKILL)
    server.reap(forked.pid)
    assert not any(map(proc.state, pids))


def test_fork_request_fails_after_zygote_exit():
    launcher_end, zygote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    zygote_end.close()
    with launcher_end, pytest.raises(BrokenPipeError):
        ApiServerLauncher((), SharedRequestCounts(1), launcher_end).fork(0)
