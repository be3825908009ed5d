"""The supervisor's side of the control connections, over a real Unix socket."""

import asyncio
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ControlClosed
from elastic_daemon.wire import control_server
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, encode
from elastic_daemon.wire.control_client import ControlClient
from elastic_daemon.wire.control_server import ControlServer, FrontendPeer, PeerCredentials, RankPeer
from elastic_daemon.wire.frontend_messages import Drain, FrontendHello, ToFrontend
from elastic_daemon.wire.rank_messages import Call, RankHello, Reply, ToRank

TO_CHILD: Decoder[ToRank | ToFrontend] = Decoder(ToRank | ToFrontend)
LOADED = p.RankLoaded(0, 1)


class Child:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def send(self, message: object) -> None:
        self.writer.write(encode(message))

    async def receive(self) -> ToRank | ToFrontend | None:
        return TO_CHILD.decode(await asyncio.wait_for(self.reader.readline(), 10))

    async def receive_call(self) -> Call:
        call = await self.receive()
        assert isinstance(call, Call)
        return call

    async def is_closed(self) -> bool:
        try:
            return await asyncio.wait_for(self.reader.read(), 10) == b""
        except ConnectionResetError:  # the server had not read all that was sent
            return True


class RecordingHandler:
    def __init__(self) -> None:
        self.peers: asyncio.Queue[Any] = asyncio.Queue()
        self.messages: asyncio.Queue[tuple[Any, object]] = asyncio.Queue()

    def on_connect(self, peer: RankPeer | FrontendPeer) -> None:
        self.peers.put_nowait(peer)

    def on_message(self, peer: RankPeer | FrontendPeer, message: object) -> None:
        self.messages.put_nowait((peer, message))


class Server:
    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.ranks, self.frontends = RecordingHandler(), RecordingHandler()
        self.control = ControlServer(self.ranks, self.frontends)
        self.children: list[Child] = []

    async def child(self) -> Child:
        self.children.append(Child(*await asyncio.open_unix_connection(self.path, limit=MAX_LINE_BYTES)))
        return self.children[-1]

    async def rank(self, rank: int = 0, incarnation: int = 1) -> tuple[Child, RankPeer]:
        child = await self.child()
        child.send(RankHello(rank, incarnation, None))
        return child, await asyncio.wait_for(self.ranks.peers.get(), 10)

    async def message(self) -> tuple[RankPeer, object]:
        return await asyncio.wait_for(self.ranks.messages.get(), 10)


@pytest.fixture
async def server(socket_dir: Path) -> AsyncIterator[Server]:
    server = Server(socket_dir / "control.sock")
    await server.control.start(server.path)
    yield server
    await asyncio.wait_for(server.control.close(), 10)
    for child in server.children:
        child.writer.close()


async def test_only_this_user_may_connect(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    assert stat.S_IMODE(Path(server.path).stat().st_mode) == 0o600
    monkeypatch.setattr(control_server, "get_stream_credentials", lambda _: PeerCredentials(1, 12345, 12345))
    child = await server.child()
    child.send(RankHello(0, 1, None))
    assert await child.is_closed()
    assert server.ranks.peers.empty()


async def test_rank_connects_and_exchanges_messages(server: Server) -> None:
    child, peer = await server.rank(2, 7)
    assert (peer.rank, peer.incarnation, peer.lifeline) == (2, 7, None)
    child.send(p.RankLoaded(2, 7))
    child.send(p.RankQuiesced(2, 7, 1))
    assert await server.message() == (peer, p.RankLoaded(2, 7))
    assert await server.message() == (peer, p.RankQuiesced(2, 7, 1))
    peer.send(p.Fence(2, 2))
    assert await child.receive() == p.Fence(2, 2)


async def test_front_end_connects_and_exchanges_messages(server: Server) -> None:
    child = await server.child()
    child.send(FrontendHello())
    peer = await asyncio.wait_for(server.frontends.peers.get(), 10)
    child.send(p.FrontendReady())
    assert await asyncio.wait_for(server.frontends.messages.get(), 10) == (peer, p.FrontendReady())
    peer.send(Drain(5.0))
    assert await child.receive() == Drain(5.0)
    assert server.ranks.peers.empty() and server.ranks.messages.empty()


async def test_works_with_the_blocking_client(server: Server) -> None:
    def run_rank() -> ToRank:
        client = ControlClient(server.path)
        client.send(RankHello(1, 4, None))
        received = next(client.messages())
        client.send(p.RankFenced(1, 4, 5, ((0, 1),)))
        client.close()
        return received

    rank = asyncio.create_task(asyncio.to_thread(run_rank))
    peer = await asyncio.wait_for(server.ranks.peers.get(), 10)
    peer.send(p.Fence(1, 5))
    assert await server.message() == (peer, p.RankFenced(1, 4, 5, ((0, 1),)))
    assert await rank == p.Fence(1, 5)


async def test_replies_are_matched_by_id(server: Server) -> None:
    child, peer = await server.rank()
    first = asyncio.create_task(peer.call("expert_map"))
    second = asyncio.create_task(peer.call("wrong_slots"))
    calls = [await child.receive_call(), await child.receive_call()]
    assert [call.name for call in calls] == ["expert_map", "wrong_slots"]
    child.send(Reply(calls[1].id, [[0, 1, 2]], None))
    child.send(Reply(calls[0].id, [[3]], None))
    assert (await first, await second) == ([[3]], [[0, 1, 2]])
    assert server.ranks.messages.empty(), "replies do not reach the handler"


async def test_failed_call_raises(server: Server) -> None:
    child, peer = await server.rank(3)
    call = asyncio.create_task(peer.call("expert_map"))
    child.send(Reply((await child.receive_call()).id, None, "ValueError: no"))
    with pytest.raises(RuntimeError, match="rank 3: ValueError: no"):
        await call


async def test_call_to_a_dying_rank_raises(server: Server) -> None:
    child, peer = await server.rank(3)
    call = asyncio.create_task(peer.call("expert_map"))
    await child.receive()
    child.writer.close()
    with pytest.raises(ControlClosed, match="rank 3"):
        await asyncio.wait_for(call, 10)


async def test_call_to_a_disconnected_rank_raises(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "CALL_TIMEOUT_S", 10.0)
    child, peer = await server.rank()
    pending = asyncio.create_task(peer.call("expert_map"))
    await child.receive()
    child.writer.close()
    with pytest.raises(ControlClosed):
        await pending
    with pytest.raises(ControlClosed):
        await peer.call("expert_map")


async def test_call_times_out(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "CALL_TIMEOUT_S", 0.05)
    child, peer = await server.rank()
    with pytest.raises(TimeoutError):
        await peer.call("expert_map")
    late = await child.receive_call()
    child.send(Reply(late.id, 1, None))
    child.send(LOADED)
    assert (await server.message())[1] == LOADED, "a late reply is ignored"


async def test_send_to_a_disconnected_rank_is_ignored(server: Server) -> None:
    child, peer = await server.rank()
    call = asyncio.create_task(peer.call("expert_map"))
    await child.receive()
    child.writer.close()
    with pytest.raises(ControlClosed):
        await call  # the server has now seen the disconnect
    peer.send(p.Fence(0, 1))


@pytest.mark.parametrize("line", [b"nonsense\n", b"[]\n", b'["RankHello", {}]\n'])
async def test_invalid_line_closes_only_its_connection(server: Server, line: bytes) -> None:
    good, peer = await server.rank()
    bad = await server.child()
    bad.writer.write(line)
    assert await bad.is_closed()
    good.send(LOADED)
    assert await server.message() == (peer, LOADED)
    assert server.ranks.peers.empty()


async def test_missing_field_closes_the_connection_and_is_logged(server: Server) -> None:
    child, peer = await server.rank()
    with capture_logs() as logs:
        child.writer.write(b'["RankFault", {"rank": 0, "incarnation": 1, "epoch": 1}]\n')
        assert await child.is_closed()
    assert [(line["event"], line["log_level"]) for line in logs] == [("message_refused", "error")]
    assert logs[0]["type"] == "RankFault" and "`error`" in logs[0]["error"]
    with pytest.raises(ControlClosed):
        await peer.call("expert_map")


async def test_lines_above_the_asyncio_default_limit(server: Server) -> None:
    child, peer = await server.rank()
    fenced = p.RankFenced(0, 1, 1, (tuple(range(256)),) * 200)
    child.send(fenced)
    assert (await server.message())[1] == fenced
    store = p.StoreExperts(0, 1, ((0, 1, 2),) * 20_000)
    peer.send(store)
    assert await child.receive() == store


async def test_close_disconnects_all_peers(server: Server) -> None:
    child, _ = await server.rank()
    await asyncio.wait_for(server.control.close(), 10)
    assert await child.is_closed()
    with pytest.raises(OSError):
        await server.child()


async def test_all_ranks_of_a_large_group_can_connect_at_once(server: Server) -> None:
    for rank, child in enumerate(await asyncio.gather(*(server.child() for _ in range(288)))):
        child.send(RankHello(rank, 1, None))
    assert len({await asyncio.wait_for(server.ranks.peers.get(), 10) for _ in range(288)}) == 288
