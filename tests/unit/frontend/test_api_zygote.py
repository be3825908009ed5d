"""The process that replaces API servers, with children that only sleep."""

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
    """Asks for these numbers, and runs it until it has heard all. Returns the front end's ends."""
    before = signal.getsignal(signal.SIGTERM)
    made = []

    def run(numbers, fork):
        asking, asked = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with asked:
            with asking:
                made.extend(map(ApiServerLauncher((), SharedRequestCounts(2), asking).fork, numbers))
            run_api_zygote(asked, fork)
        return made

    yield run
    signal.signal(signal.SIGTERM, before)
    for ends in made:
        for end in ends:
            end.close()


def test_the_front_end_sees_the_end_of_one_that_cannot_be_forked(fork_all):
    def fork(number, ends):
        ends.messages.send(bytes([number]))
        raise StartError("no room")

    for number, ends in enumerate(fork_all([0, 1], fork)):
        assert (ends.messages.recv(1), ends.messages.recv(1)) == (bytes([number]), b"")


def test_one_that_hangs_in_its_start_is_ended_before_the_next_has_its_number(fork_all):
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


def test_asking_fails_when_it_has_ended():
    asking, asked = socket.socketpair(type=socket.SOCK_SEQPACKET)
    asked.close()
    with asking, pytest.raises(BrokenPipeError):
        ApiServerLauncher((), SharedRequestCounts(1), asking).fork(0)
