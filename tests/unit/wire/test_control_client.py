"""A rank's side of the control connection, over a real Unix socket."""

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
RECONNECT_TIMEOUT_S = 1.5


class Supervisors:
    """Successive fake supervisors at the same socket path."""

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

    def restart(self) -> None:
        self._listener = self._listen()


@pytest.fixture
def supervisors(socket_dir: Path) -> Iterator[Supervisors]:
    fake = Supervisors(socket_dir / "control.sock")
    yield fake
    fake.die()


@pytest.fixture
def pair(supervisors: Supervisors) -> Iterator[tuple[ControlClient, socket.socket]]:
    client = ControlClient(str(supervisors.path), RECONNECT_TIMEOUT_S)
    with supervisors.accept() as server:
        supervisors.die()
        yield client, server
    client.close()


def receive_all(client: ControlClient) -> list[ToRank]:
    """Return all messages until the client gives up waiting for a supervisor."""
    received = []
    with pytest.raises(ControlClosed, match=r"control\.sock"):
        for message in client.messages():
            received.append(message)
    return received


def test_client_sends_lines(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    client.send(RankHello(2, 7, None))
    with server.makefile("rb") as stream:
        assert FROM_RANK.decode(stream.readline()) == RankHello(2, 7, None)


def test_client_reads_messages_until_closed(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    sent: list[ToRank] = [p.Fence(2, 3), SetLogLevel("é\n" * 10_000), p.Resume(2, 3)]
    lines = b"".join(encode(message) for message in sent)
    writer = threading.Thread(target=lambda: (server.sendall(lines), server.shutdown(socket.SHUT_RDWR)))
    writer.start()
    assert receive_all(client) == sent
    writer.join()


def test_concurrent_sends_do_not_interleave(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    padding = "x" * 200_000  # larger than the socket buffer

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
        replies = [message for message in received if isinstance(message, Reply) and message.id == sender]
        assert [message.result for message in replies] == list(range(5))


def test_no_supervisor_raises_without_leaking_fds(socket_dir: Path) -> None:
    path = str(socket_dir / "nobody.sock")
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(ControlClosed, match=r"nobody\.sock") as _error:  # keeps the frames alive
        ControlClient(path, RECONNECT_TIMEOUT_S)
    assert len(os.listdir("/proc/self/fd")) <= before


def read_messages(server: socket.socket, count: int) -> list[FromRank | None]:
    with server.makefile("rb") as stream:
        return [FROM_RANK.decode(stream.readline()) for _ in range(count)]


def test_next_supervisor_gets_the_registration_and_queued_messages(supervisors: Supervisors) -> None:
    hello, loaded = RankHello(2, 7, None), p.RankLoaded(2, 7)
    client = ControlClient(str(supervisors.path))
    with supervisors.accept() as first:
        client.register(hello)
        client.send(loaded)
        assert read_messages(first, 2) == [hello, loaded]
        supervisors.die()
    reading = [p.RankReading(2, number) for number in range(5)]
    for message in reading:
        client.send(message)
    supervisors.restart()
    client.send(loaded)
    with supervisors.accept() as second:
        assert read_messages(second, 7) == [hello, *reading, loaded]
    client.close()


def test_supervisor_dies_during_registration(supervisors: Supervisors) -> None:
    hello = RankHello(2, 7, "x" * 1_000_000)  # larger than the socket buffer, so sending blocks
    client = ControlClient(str(supervisors.path))
    first = supervisors.accept()
    with first, ThreadPoolExecutor(2) as threads:
        registering = threads.submit(client.register, hello)
        assert read_messages(first, 1) == [hello]
        registering.result(10)
        supervisors.die()
    client.send(p.RankLoaded(2, 7))
    supervisors.restart()
    with ThreadPoolExecutor(2) as threads:
        messages = threads.submit(lambda: next(client.messages()))
        time.sleep(0.1)  # the client is now in the middle of its registration
        assert not messages.done()
        supervisors.die()
        supervisors.restart()
        with supervisors.accept() as third:
            assert read_messages(third, 2) == [hello, p.RankLoaded(2, 7)]
            third.sendall(encode(p.Fence(2, 3)))
            assert messages.result(10) == p.Fence(2, 3)
    client.close()


def test_messages_continue_across_supervisors(supervisors: Supervisors) -> None:
    client = ControlClient(str(supervisors.path), RECONNECT_TIMEOUT_S)
    client.register(RankHello(2, 7, None))
    received: list[ToRank] = []
    reader = threading.Thread(target=lambda: received.extend(receive_all(client)))
    reader.start()
    for epoch in range(3):
        with supervisors.accept() as server:
            assert read_messages(server, 1) == [RankHello(2, 7, None)]
            server.sendall(encode(p.Fence(2, epoch)) + b'["Fe')
            supervisors.die()
            if epoch < 2:
                supervisors.restart()
    reader.join()
    assert received == [p.Fence(2, epoch) for epoch in range(3)]


def test_connection_reset_is_a_disconnect(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    client.send(p.RankLoaded(2, 7))
    server.close()  # the kernel resets a connection that is closed with unread data
    assert receive_all(client) == []


def test_truncated_message_is_dropped(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    server.sendall(encode(p.Resume(2, 3)) + b'["Fe')
    server.close()
    assert receive_all(client) == [p.Resume(2, 3)]


def test_invalid_line_raises(pair: tuple[ControlClient, socket.socket]) -> None:
    client, server = pair
    server.sendall(b'["Fence", {"rank": 2}]\n')
    with pytest.raises(InvalidMessage, match="epoch"):
        next(client.messages())


def test_backoff_grows_while_connections_close_without_a_message(
    supervisors: Supervisors, monkeypatch: pytest.MonkeyPatch
) -> None:
    backoffs: list[float] = []
    client = ControlClient(str(supervisors.path))
    monkeypatch.setattr(client._lock, "wait_for", lambda _connected, backoff_s: backoffs.append(backoff_s))
    messages = client.messages()
    with ThreadPoolExecutor(1) as thread:
        received = thread.submit(lambda: [next(messages), next(messages)])
        for data in [b""] * 9 + [encode(p.Fence(2, 3))] * 2:
            with supervisors.accept() as server:
                server.sendall(data)
        assert received.result(10) == [p.Fence(2, 3)] * 2
    assert backoffs == [0.0, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 1.5, 0.0]
    client.close()


def test_backoff_ends_when_another_thread_connects(supervisors: Supervisors, monkeypatch: pytest.MonkeyPatch) -> None:
    """The supervisor then considers the rank connected, and the whole group would wait for it to see the fence."""
    monkeypatch.setattr(control_client, "RETRY_INTERVAL_S", 30.0)
    monkeypatch.setattr(control_client, "MAX_RETRY_INTERVAL_S", 30.0)
    client = ControlClient(str(supervisors.path))
    with ThreadPoolExecutor(1) as thread:
        received = thread.submit(next, client.messages())
        supervisors.accept().close()
        with supervisors.accept() as server:
            server.shutdown(socket.SHUT_WR)
            assert server.recv(1) == b""  # the client has closed the connection and is backing off
        client.send(Reply(1, None, None))
        with supervisors.accept() as server:
            server.sendall(encode(p.Fence(2, 3)))
            assert received.result(10) == p.Fence(2, 3)
    client.close()
