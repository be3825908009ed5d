"""A rank's end of the control connection, over a real Unix socket."""

from __future__ import annotations

import gc
import os
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ControlClosed
from elastic_daemon.wire import control_client
from elastic_daemon.wire.codec import Decoder, InvalidMessage, encode
from elastic_daemon.wire.control_client import ControlClient
from elastic_daemon.wire.rank_messages import FromRank, RankHello, Reply, SetLogLevel, ToRank

FROM_RANK: Decoder[FromRank] = Decoder(FromRank)


ABSENCE_S = 1.5


class Supervisors:
    """One after the other, at the same path."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._listener = self._listen()

    def _listen(self) -> socket.socket:
        self.path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(self.path))
        listener.listen()
        return listener

    def accept(self) -> socket.socket:
        self._listener.settimeout(10)
        server, _ = self._listener.accept()
        server.settimeout(10)
        return server

    def die(self) -> None:
        self._listener.close()

    def follow(self) -> None:
        self._listener = self._listen()


@pytest.fixture
def supervisors(socket_dir: Path) -> Iterator[Supervisors]:
    there = Supervisors(socket_dir / "control.sock")
    yield there
    there.die()


@pytest.fixture
def pair(supervisors: Supervisors) -> Iterator[tuple[ControlClient, socket.socket]]:
    client = ControlClient(str(supervisors.path), ABSENCE_S)
    with supervisors.accept() as server:
        supervisors.die()
        yield client, server
    client.close()


def until_gone(client: ControlClient) -> list[ToRank]:
    """All messages until no supervisor comes any more."""
    heard = []
    with pytest.raises(ControlClosed, match=r"no supervisor at .*control\.sock"):
        for message in client.messages():
            heard.append(message)
    return heard


def test_client_sends_lines(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    client.send(RankHello(2, 7, None))
    with server.makefile("rb") as stream:
        assert FROM_RANK.decode(stream.readline()) == RankHello(2, 7, None)


def test_client_reads_messages_until_the_end(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    sent: list[ToRank] = [p.Fence(2, 3), SetLogLevel("é\n" * 10_000), p.Resume(2, 3)]
    lines = b"".join(encode(message) for message in sent)
    writer = threading.Thread(target=lambda: (server.sendall(lines), server.shutdown(socket.SHUT_RDWR)))
    writer.start()
    assert until_gone(client) == sent
    writer.join()


def test_lines_of_several_threads_do_not_mix(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    padding = "x" * 200_000  # more than a socket buffer takes at once

    def send(sender: int) -> None:
        for number in range(5):
            client.send(Reply(sender, number, padding))

    threads = [threading.Thread(target=send, args=(sender,)) for sender in range(4)]
    for thread in threads:
        thread.start()
    with server.makefile("rb") as stream:
        received = [FROM_RANK.decode(stream.readline()) for _ in range(20)]
    for thread in threads:
        thread.join()
    for sender in range(4):
        ours = [message for message in received if isinstance(message, Reply) and message.id == sender]
        assert [message.result for message in ours] == list(range(5))


def test_no_supervisor(socket_dir: Path) -> None:
    path = str(socket_dir / "nobody.sock")
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(ControlClosed, match=r"nobody\.sock") as _error:  # keeps the frames alive
        ControlClient(path, ABSENCE_S)
    assert len(os.listdir("/proc/self/fd")) <= before


def heard_by(server: socket.socket, count: int) -> list[FromRank | None]:
    with server.makefile("rb") as stream:
        return [FROM_RANK.decode(stream.readline()) for _ in range(count)]


def test_the_next_supervisor_hears_who_this_is_and_what_was_said_meanwhile(supervisors: Supervisors) -> None:
    hello, loaded = RankHello(2, 7, None), p.RankLoaded(2, 7)
    client = ControlClient(str(supervisors.path))
    with supervisors.accept() as first:
        client.register(hello)
        client.send(loaded)
        assert heard_by(first, 2) == [hello, loaded]
        supervisors.die()
    reading = [p.RankReading(2, number) for number in range(5)]
    for message in reading:
        client.send(message)
    supervisors.follow()
    client.send(loaded)
    with supervisors.accept() as second:
        assert heard_by(second, 7) == [hello, *reading, loaded]
    client.close()


def test_a_supervisor_that_dies_before_it_has_heard_who_this_is(supervisors: Supervisors) -> None:
    hello = RankHello(2, 7, "x" * 1_000_000)  # more than a socket takes while nobody reads
    client = ControlClient(str(supervisors.path))
    first = supervisors.accept()
    with first, ThreadPoolExecutor(2) as threads:
        saying = threads.submit(client.register, hello)
        assert heard_by(first, 1) == [hello]
        saying.result(10)
        supervisors.die()
    client.send(p.RankLoaded(2, 7))
    supervisors.follow()
    with ThreadPoolExecutor(2) as threads:
        messages = threads.submit(lambda: next(client.messages()))
        time.sleep(0.1)  # it is in the middle of its greeting
        assert not messages.done()
        supervisors.die()
        supervisors.follow()
        with supervisors.accept() as third:
            assert heard_by(third, 2) == [hello, p.RankLoaded(2, 7)]
            third.sendall(encode(p.Fence(2, 3)))
            assert messages.result(10) == p.Fence(2, 3)
    client.close()


def test_messages_go_on_with_those_of_the_next_supervisor(supervisors: Supervisors) -> None:
    client = ControlClient(str(supervisors.path), ABSENCE_S)
    client.register(RankHello(2, 7, None))
    heard: list[ToRank] = []
    reader = threading.Thread(target=lambda: heard.extend(until_gone(client)))
    reader.start()
    for epoch in range(3):
        with supervisors.accept() as server:
            assert heard_by(server, 1) == [RankHello(2, 7, None)]
            server.sendall(encode(p.Fence(2, epoch)) + b'["Fe')
            supervisors.die()
            if epoch < 2:
                supervisors.follow()
    reader.join()
    assert heard == [p.Fence(2, epoch) for epoch in range(3)]


def test_messages_end_with_a_supervisor_that_died_before_it_read_all(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    client.send(p.RankLoaded(2, 7))
    server.close()  # the kernel resets a connection that is closed with unread data
    assert until_gone(client) == []


def test_messages_end_with_a_supervisor_that_died_within_one(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    server.sendall(encode(p.Resume(2, 3)) + b'["Fe')
    server.close()
    assert until_gone(client) == [p.Resume(2, 3)]


def test_a_line_that_nobody_understands(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    server.sendall(b'["Fence", {"rank": 2}]\n')
    with pytest.raises(InvalidMessage, match="epoch"):
        next(client.messages())


def test_pauses_grow_while_connections_end_without_a_word(
    supervisors: Supervisors, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    client = ControlClient(str(supervisors.path))
    monkeypatch.setattr(client._lock, "wait_for", lambda _connected, pause_s: pauses.append(pause_s))
    messages = client.messages()
    with ThreadPoolExecutor(1) as thread:
        heard = thread.submit(lambda: [next(messages), next(messages)])
        for said in [b""] * 9 + [encode(p.Fence(2, 3))] * 2:
            with supervisors.accept() as server:
                server.sendall(said)
        assert heard.result(10) == [p.Fence(2, 3)] * 2
    assert pauses == [0.0, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 1.5, 0.0]
    client.close()


def test_a_pause_ends_when_another_thread_connects(supervisors: Supervisors, monkeypatch: pytest.MonkeyPatch) -> None:
    """The supervisor takes the rank for back then, and the whole group would wait for its answer to the fence."""
    monkeypatch.setattr(control_client, "RETRY_INTERVAL_S", 30.0)
    monkeypatch.setattr(control_client, "MAX_RETRY_INTERVAL_S", 30.0)
    client = ControlClient(str(supervisors.path))
    with ThreadPoolExecutor(1) as thread:
        heard = thread.submit(next, client.messages())
        supervisors.accept().close()
        with supervisors.accept() as server:
            server.shutdown(socket.SHUT_WR)
            assert server.recv(1) == b""  # the rank has dropped it, and pauses
        client.send(Reply(1, None, None))
        with supervisors.accept() as server:
            server.sendall(encode(p.Fence(2, 3)))
            assert heard.result(10) == p.Fence(2, 3)
    client.close()
