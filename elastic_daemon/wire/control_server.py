"""The supervisor's end of the control connections.

Who is at the other end of a Unix socket, as the kernel says it.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import struct
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar, assert_never

from elastic_daemon.errors import ControlClosed
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, InvalidMessage, encode
from elastic_daemon.wire.frontend_messages import FrontendHello, FrontendReport, ToFrontend
from elastic_daemon.wire.node_messages import AgentHello, AgentReport, ToAgent
from elastic_daemon.wire.rank_messages import Call, RankHello, RankReport, Reply, ToRank

_UCRED: Final = struct.Struct("iII")
"""Ids go up to 2^32 - 2."""


class PeerCredentials(NamedTuple):
    pid: int
    uid: int
    gid: int


def get_stream_credentials(writer: asyncio.StreamWriter) -> PeerCredentials:
    """Of the process that has connected."""
    return get_peer_credentials(writer.get_extra_info("socket"))


def get_peer_credentials(connection: socket.socket) -> PeerCredentials:
    """Of the process at the other end, which has connected or listens."""
    return PeerCredentials(*_UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)))


CALL_TIMEOUT_S = 60.0

HELLO: Decoder[RankHello | FrontendHello | AgentHello] = Decoder(RankHello | FrontendHello | AgentHello)
FROM_RANK: Decoder[RankReport | Reply] = Decoder(RankReport | Reply)
FROM_FRONTEND: Decoder[FrontendReport] = Decoder(FrontendReport)
FROM_AGENT: Decoder[AgentReport] = Decoder(AgentReport)

MessageT = TypeVar("MessageT")
PeerT_contra = TypeVar("PeerT_contra", contravariant=True)
MessageT_contra = TypeVar("MessageT_contra", contravariant=True)


class Peer(Generic[MessageT]):
    """A connected child, which can be told messages of one direction."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer

    def send(self, message: MessageT) -> None:
        """Queue a message. A child that is gone gets nothing, and its death is reported by the kernel."""
        if not self._writer.is_closing():
            self._writer.write(encode(message))


class FrontendPeer(Peer[ToFrontend]):
    pass


class RankPeer(Peer[ToRank]):
    def __init__(self, hello: RankHello, writer: asyncio.StreamWriter) -> None:
        super().__init__(writer)
        self.rank = hello.rank
        self.incarnation = hello.incarnation
        self.lifeline = hello.lifeline
        self._pending_calls: dict[int, asyncio.Future[Any]] = {}
        self._call_ids = itertools.count(1)
        self._closed = False

    async def call(self, name: str, chunk: int = 0) -> Any:
        """Run a call in the rank and return its result.

        Raises:
            ControlClosed: the rank has ended, or ends first.
            TimeoutError: no answer within `CALL_TIMEOUT_S`.
            RuntimeError: the call failed there.
        """
        if self._closed or self._writer.is_closing():
            raise self._closed_error()
        call_id = next(self._call_ids)
        future = self._pending_calls[call_id] = asyncio.get_running_loop().create_future()
        self.send(Call(call_id, name, chunk))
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
        return ControlClosed(f"rank {self.rank} ended before it answered")


class AgentPeer(Peer[ToAgent]):
    def __init__(self, hello: AgentHello, writer: asyncio.StreamWriter) -> None:
        super().__init__(writer)
        self.hello = hello

    def close(self) -> None:
        """Nothing more is said, nor heard."""
        self._writer.close()


class PeerHandler(Protocol[PeerT_contra, MessageT_contra]):
    """Who is told of children of one kind, and what they say."""

    def on_connect(self, peer: PeerT_contra, /) -> None: ...
    def on_message(self, peer: PeerT_contra, message: MessageT_contra, /) -> None: ...


class AgentHandler(PeerHandler[AgentPeer, AgentReport], Protocol):
    def on_disconnect(self, peer: AgentPeer, /) -> None: ...


class ControlServer:
    """Accepts children and hands on what they say."""

    def __init__(
        self,
        ranks: PeerHandler[RankPeer, RankReport],
        frontend: PeerHandler[FrontendPeer, FrontendReport],
        agents: AgentHandler | None = None,
    ) -> None:
        """`agents`: of other hosts, where there may be some."""
        self._ranks = ranks
        self._frontend = frontend
        self._agents = agents
        self._server: asyncio.Server
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(self, path: str) -> None:
        self._server = await asyncio.start_unix_server(self._on_connection, path, limit=MAX_LINE_BYTES)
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
                async for news in FROM_FRONTEND.messages(reader):
                    self._frontend.on_message(frontend, news)
            case AgentHello():
                if self._agents is not None:
                    await self._serve_agent(AgentPeer(hello, writer), reader, self._agents)
            case None:
                pass  # it ended before it said who it is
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
        """Stop accepting, and end all connections."""
        self._server.close()
        for writer in tuple(self._writers):
            writer.close()
        while self._writers:
            await asyncio.sleep(0)
