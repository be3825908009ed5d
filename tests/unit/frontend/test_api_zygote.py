"""The API zygote, with children that only sleep."""

import signal
import socket
import subprocess

import pytest

from elastic_daemon.errors import StartError
from elastic_daemon.frontend.api_servers.zygote import ApiServerLauncher, run_api_zygote
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from tests.support import proc


@pytest.fixture
def fork_all():
    """Request forks for these indexes, run the API zygote until EOF, and return the front end's sockets."""
    original_handler = signal.getsignal(signal.SIGTERM)
    created = []

    def run(indexes, fork):
        launcher_end, zygote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with zygote_end:
            with launcher_end:
                created.extend(map(ApiServerLauncher((), SharedRequestCounts(2), launcher_end).fork, indexes))
            run_api_zygote(zygote_end, fork)
        return created

    yield run
    signal.signal(signal.SIGTERM, original_handler)
    for sockets in created:
        for sock in sockets:
            sock.close()


def test_failed_fork_closes_the_sockets(fork_all):
    def fork(index, sockets):
        sockets.messages.send(bytes([index]))
        raise StartError("out of pids")

    for index, sockets in enumerate(fork_all([0, 1], fork)):
        assert (sockets.messages.recv(1), sockets.messages.recv(1)) == (bytes([index]), b"")


def test_hung_server_is_killed_before_its_replacement(fork_all):
    children = []

    def fork(*_):
        children.append(subprocess.Popen(["sleep", "60"]))
        return children[-1].pid

    try:
        fork_all([0, 1, 0], fork)
        assert [bool(proc.state(child.pid)) for child in children] == [False, True, True]
    finally:
        for child in children:
            child.kill()
            child.wait()


def test_fork_request_fails_after_zygote_exit():
    launcher_end, zygote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    zygote_end.close()
    with launcher_end, pytest.raises(BrokenPipeError):
        ApiServerLauncher((), SharedRequestCounts(1), launcher_end).fork(0)
