"""The supervisor's end of the control connections, over a real Unix socket."""

from __future__ import annotations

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

TOLD: Decoder[ToRank | ToFrontend] = Decoder(ToRank | ToFrontend)
LOADED = p.RankLoaded(0, 1)


class Child:
    """A child's end of the connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    def say(self, message: object) -> None:
        self.writer.write(encode(message))

    async def hear(self) -> ToRank | ToFrontend | None:
        return TOLD.decode(await asyncio.wait_for(self.reader.readline(), 10))

    async def called(self) -> Call:
        """The next message, which is a call."""
        call = await self.hear()
        assert isinstance(call, Call)
        return call

    async def ended(self) -> bool:
        try:
            return await asyncio.wait_for(self.reader.read(), 10) == b""
        except ConnectionResetError:  # the server had not read all that was sent
            return True


class Audience:
    """Keeps what it hears."""

    def __init__(self) -> None:
        self.hellos: asyncio.Queue[Any] = asyncio.Queue()
        self.covered_gpus: asyncio.Queue[tuple[Any, object]] = asyncio.Queue()

    def on_connect(self, peer: RankPeer | FrontendPeer) -> None:
        self.hellos.put_nowait(peer)

    def on_message(self, peer: RankPeer | FrontendPeer, message: object) -> None:
        self.covered_gpus.put_nowait((peer, message))


class Server:
    def __init__(self, path: Path) -> None:
        self.path = str(path)
        self.ranks, self.frontends = Audience(), Audience()
        self.control = ControlServer(self.ranks, self.frontends)
        self.children: list[Child] = []

    async def child(self) -> Child:
        self.children.append(Child(*await asyncio.open_unix_connection(self.path, limit=MAX_LINE_BYTES)))
        return self.children[-1]

    async def rank(self, rank: int = 0, incarnation: int = 1) -> tuple[Child, RankPeer]:
        child = await self.child()
        child.say(RankHello(rank, incarnation, None))
        return child, await asyncio.wait_for(self.ranks.hellos.get(), 10)

    async def message(self) -> tuple[RankPeer, object]:
        return await asyncio.wait_for(self.ranks.covered_gpus.get(), 10)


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
    child.say(RankHello(0, 1, None))
    assert await child.ended()
    assert server.ranks.hellos.empty()


async def test_hello_introduces_and_messages_follow(server: Server) -> None:
    child, peer = await server.rank(2, 7)
    assert (peer.rank, peer.incarnation, peer.lifeline) == (2, 7, None)
    child.say(p.RankLoaded(2, 7))
    child.say(p.RankQuiesced(2, 7, 1))
    assert await server.message() == (peer, p.RankLoaded(2, 7))
    assert await server.message() == (peer, p.RankQuiesced(2, 7, 1))
    peer.send(p.Fence(2, 2))
    assert await child.hear() == p.Fence(2, 2)


async def test_front_end(server: Server) -> None:
    child = await server.child()
    child.say(FrontendHello())
    peer = await asyncio.wait_for(server.frontends.hellos.get(), 10)
    child.say(p.FrontendReady())
    assert await asyncio.wait_for(server.frontends.covered_gpus.get(), 10) == (peer, p.FrontendReady())
    peer.send(Drain(5.0))
    assert await child.hear() == Drain(5.0)
    assert server.ranks.hellos.empty() and server.ranks.covered_gpus.empty()


async def test_the_blocking_client_of_a_rank(server: Server) -> None:
    def be_rank() -> ToRank:
        client = ControlClient(server.path)
        client.send(RankHello(1, 4, None))
        heard = next(client.messages())
        client.send(p.RankFenced(1, 4, 5, ((0, 1),)))
        client.close()
        return heard

    rank = asyncio.create_task(asyncio.to_thread(be_rank))
    peer = await asyncio.wait_for(server.ranks.hellos.get(), 10)
    peer.send(p.Fence(1, 5))
    assert await server.message() == (peer, p.RankFenced(1, 4, 5, ((0, 1),)))
    assert await rank == p.Fence(1, 5)


async def test_calls_get_their_own_answers(server: Server) -> None:
    child, peer = await server.rank()
    first = asyncio.create_task(peer.call("column"))
    second = asyncio.create_task(peer.call("wrong_slots"))
    asked = [await child.called(), await child.called()]
    assert [call.name for call in asked] == ["column", "wrong_slots"]
    child.say(Reply(asked[1].id, [[0, 1, 2]], None))
    child.say(Reply(asked[0].id, [[3]], None))
    assert (await first, await second) == ([[3]], [[0, 1, 2]])
    assert server.ranks.covered_gpus.empty(), "a reply is no message"


async def test_a_call_that_fails_there(server: Server) -> None:
    child, peer = await server.rank(3)
    call = asyncio.create_task(peer.call("column"))
    child.say(Reply((await child.called()).id, None, "ValueError: no"))
    with pytest.raises(RuntimeError, match="rank 3: ValueError: no"):
        await call


async def test_a_call_to_a_rank_that_dies(server: Server) -> None:
    child, peer = await server.rank(3)
    call = asyncio.create_task(peer.call("column"))
    await child.hear()
    child.writer.close()
    with pytest.raises(ControlClosed, match="rank 3"):
        await asyncio.wait_for(call, 10)


async def test_a_call_to_a_rank_that_is_gone(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "CALL_TIMEOUT_S", 10.0)
    child, peer = await server.rank()
    pending = asyncio.create_task(peer.call("column"))
    await child.hear()
    child.writer.close()
    with pytest.raises(ControlClosed):
        await pending
    with pytest.raises(ControlClosed):
        await peer.call("column")


async def test_a_call_without_answer(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_server, "CALL_TIMEOUT_S", 0.05)
    child, peer = await server.rank()
    with pytest.raises(TimeoutError):
        await peer.call("column")
    late = await child.called()
    child.say(Reply(late.id, 1, None))
    child.say(LOADED)
    assert (await server.message())[1] == LOADED, "a late reply does no harm"


async def test_sending_to_a_rank_that_is_gone_does_nothing(server: Server) -> None:
    child, peer = await server.rank()
    call = asyncio.create_task(peer.call("column"))
    await child.hear()
    child.writer.close()
    with pytest.raises(ControlClosed):
        await call  # now the server has seen the end
    peer.send(p.Fence(0, 1))


@pytest.mark.parametrize("line", [b"nonsense\n", b"[]\n", b'["RankHello", {}]\n'])
async def test_a_bad_line_ends_that_connection_only(server: Server, line: bytes) -> None:
    good, peer = await server.rank()
    bad = await server.child()
    bad.writer.write(line)
    assert await bad.ended()
    good.say(LOADED)
    assert await server.message() == (peer, LOADED)
    assert server.ranks.hellos.empty()


async def test_a_message_without_a_field_ends_its_connection_with_a_word_in_the_log(server: Server) -> None:
    child, peer = await server.rank()
    with capture_logs() as logs:
        child.writer.write(b'["RankFault", {"rank": 0, "incarnation": 1, "epoch": 1}]\n')
        assert await child.ended()
    assert [(line["event"], line["log_level"]) for line in logs] == [("message_refused", "error")]
    assert logs[0]["type"] == "RankFault" and "`error`" in logs[0]["error"]
    with pytest.raises(ControlClosed):
        await peer.call("column")


async def test_lines_longer_than_the_default_of_asyncio(server: Server) -> None:
    child, peer = await server.rank()
    fenced = p.RankFenced(0, 1, 1, (tuple(range(256)),) * 200)
    child.say(fenced)
    assert (await server.message())[1] == fenced
    store = p.StoreExperts(0, 1, ((0, 1, 2),) * 20_000)
    peer.send(store)
    assert await child.hear() == store


async def test_closing_ends_all_connections(server: Server) -> None:
    child, _ = await server.rank()
    await asyncio.wait_for(server.control.close(), 10)
    assert await child.ended()
    with pytest.raises(OSError):
        await server.child()
