"""The supervisor's server for control connections from ranks, the front end and agents."""

import asyncio
import itertools
import os
import socket
import struct
from typing import Any, Final, NamedTuple, Protocol, assert_never

from elastic_daemon.errors import ControlClosed
from elastic_daemon.wire.agent_messages import AgentHello, AgentReport, ToAgent
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, InvalidMessage, encode
from elastic_daemon.wire.frontend_messages import FrontendHello, FrontendReport, ToFrontend
from elastic_daemon.wire.rank_messages import Call, RankHello, RankReport, Reply, ToRank
from elastic_daemon.wire.sockets import BACKLOG

CALL_TIMEOUT_S = 60.0

HELLO: Decoder[RankHello | FrontendHello | AgentHello] = Decoder(RankHello | FrontendHello | AgentHello)
FROM_RANK: Decoder[RankReport | Reply] = Decoder(RankReport | Reply)
FROM_FRONTEND: Decoder[FrontendReport] = Decoder(FrontendReport)
FROM_AGENT: Decoder[AgentReport] = Decoder(AgentReport)


_UCRED: Final = struct.Struct("iII")  # uid and gid are unsigned, up to 2^32 - 2


class PeerCredentials(NamedTuple):
    pid: int
    uid: int
    gid: int


def get_stream_credentials(writer: asyncio.StreamWriter) -> PeerCredentials:
    return get_peer_credentials(writer.get_extra_info("socket"))


def get_peer_credentials(connection: socket.socket) -> PeerCredentials:
    """Return the credentials of the process at the other end of a Unix socket, as reported by the kernel."""
    return PeerCredentials(*_UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)))


class Peer[MessageT]:
    """A connected process that accepts messages of type `MessageT`."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer

    def send(self, message: MessageT) -> None:
        """Queue a message, or drop it if the connection is closed. The peer's exit is detected separately."""
        if not self._writer.is_closing():
            self._writer.write(encode(message))


FrontendPeer = Peer[ToFrontend]


class RankPeer(Peer[ToRank]):
    def __init__(self, hello: RankHello, writer: asyncio.StreamWriter) -> None:
        super().__init__(writer)
        self.rank = hello.rank
        self.incarnation = hello.incarnation
        self.lifeline = hello.lifeline
        self._pending_calls: dict[int, asyncio.Future[Any]] = {}
        self._call_ids = itertools.count(1)
        self._closed = False

    async def call(self, name: str, argument: int | str = 0) -> Any:
        """Run a call in the rank and return its result.

        Raise ControlClosed if the rank exits first, TimeoutError after `CALL_TIMEOUT_S`, and RuntimeError if the call
        fails in the rank.
        """
        if self._closed or self._writer.is_closing():
            raise self._closed_error()
        call_id = next(self._call_ids)
        future = self._pending_calls[call_id] = asyncio.get_running_loop().create_future()
        self.send(Call(call_id, name, argument))
        try:
            return await asyncio.wait_for(future, CALL_TIMEOUT_S)
        finally:
            self._pending_calls.pop(call_id, None)

    def on_reply(self, reply: Reply) -> None:
        future = self._pending_calls.get(reply.id)
        if future is None or future.done():
            return
        if reply.error:
            future.set_exception(RuntimeError(f"rank {self.rank}: {reply.error}"))
        else:
            future.set_result(reply.result)

    def on_closed(self) -> None:
        self._closed = True
        for future in self._pending_calls.values():
            if not future.done():
                future.set_exception(self._closed_error())

    def _closed_error(self) -> ControlClosed:
        return ControlClosed(f"rank {self.rank} exited before it replied")


class AgentPeer(Peer[ToAgent]):
    def __init__(self, hello: AgentHello, writer: asyncio.StreamWriter) -> None:
        super().__init__(writer)
        self.hello = hello

    def close(self) -> None:
        self._writer.close()


class PeerHandler[PeerT, MessageT](Protocol):
    def on_connect(self, peer: PeerT, /) -> None: ...
    def on_message(self, peer: PeerT, message: MessageT, /) -> None: ...


class AgentHandler(PeerHandler[AgentPeer, AgentReport], Protocol):
    def on_disconnect(self, peer: AgentPeer, /) -> None: ...


class ControlServer:
    """Accepts connections from processes of the same user, and passes their messages to the matching handler."""

    def __init__(
        self,
        ranks: PeerHandler[RankPeer, RankReport],
        frontend: PeerHandler[FrontendPeer, FrontendReport],
        agents: AgentHandler | None = None,
    ) -> None:
        """`agents` is None for a single-node daemon, which rejects agents."""
        self._ranks = ranks
        self._frontend = frontend
        self._agents = agents
        self._server: asyncio.Server
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(self, path: str) -> None:
        self._server = await asyncio.start_unix_server(self._on_connection, path, limit=MAX_LINE_BYTES, backlog=BACKLOG)
        os.chmod(path, 0o600)

    async def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        try:
            if get_stream_credentials(writer).uid == os.getuid():
                await self._serve_peer(reader, writer)
        except (ConnectionError, InvalidMessage):
            pass
        finally:
            self._writers.discard(writer)
            writer.close()

    async def _serve_peer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        match hello := await anext(HELLO.messages(reader), None):
            case RankHello():
                await self._serve_rank(RankPeer(hello, writer), reader)
            case FrontendHello():
                frontend = FrontendPeer(writer)
                self._frontend.on_connect(frontend)
                async for message in FROM_FRONTEND.messages(reader):
                    self._frontend.on_message(frontend, message)
            case AgentHello():
                if self._agents is not None:
                    await self._serve_agent(AgentPeer(hello, writer), reader, self._agents)
            case None:
                pass  # closed before its hello message
            case _:
                assert_never(hello)

    async def _serve_rank(self, rank: RankPeer, reader: asyncio.StreamReader) -> None:
        self._ranks.on_connect(rank)
        try:
            async for message in FROM_RANK.messages(reader):
                if isinstance(message, Reply):
                    rank.on_reply(message)
                else:
                    self._ranks.on_message(rank, message)
        finally:
            rank.on_closed()

    async def _serve_agent(self, agent: AgentPeer, reader: asyncio.StreamReader, agents: AgentHandler) -> None:
        agents.on_connect(agent)
        try:
            async for message in FROM_AGENT.messages(reader):
                agents.on_message(agent, message)
        finally:
            agents.on_disconnect(agent)

    async def close(self) -> None:
        """Stop accepting and close all connections."""
        self._server.close()
        for writer in tuple(self._writers):
            writer.close()
        while self._writers:
            await asyncio.sleep(0)
