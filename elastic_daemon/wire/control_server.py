"""The supervisor's end of the control connections."""

from __future__ import annotations

import asyncio
import itertools
import os
from typing import Any, Generic, Protocol, TypeVar, assert_never

from elastic_daemon.errors import ControlClosed
from elastic_daemon.wire.codec import MAX_LINE_BYTES, BadMessage, Decoder, encode
from elastic_daemon.wire.credentials import credentials_of
from elastic_daemon.wire.frontend_messages import FrontendHello, FrontendNews, ToFrontend
from elastic_daemon.wire.host_messages import AgentHello, AgentNews, ToAgent
from elastic_daemon.wire.rank_messages import Call, RankHello, RankNews, Reply, ToRank

CALL_TIMEOUT_S = 60.0

HELLO: Decoder[RankHello | FrontendHello | AgentHello] = Decoder(RankHello | FrontendHello | AgentHello)
FROM_RANK: Decoder[RankNews | Reply] = Decoder(RankNews | Reply)
FROM_FRONTEND: Decoder[FrontendNews] = Decoder(FrontendNews)
FROM_AGENT: Decoder[AgentNews] = Decoder(AgentNews)

Told = TypeVar("Told")
Child_contra = TypeVar("Child_contra", contravariant=True)
News_contra = TypeVar("News_contra", contravariant=True)


class Peer(Generic[Told]):
    """A connected child, which can be told messages of one direction."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        self._writer = writer

    def send(self, message: Told) -> None:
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
        self._calls: dict[int, asyncio.Future[Any]] = {}
        self._ids = itertools.count(1)
        self._ended = False

    async def call(self, name: str, piece: int = 0) -> Any:
        """Run a call in the rank and return its result.

        Raises:
            ControlClosed: the rank has ended, or ends first.
            TimeoutError: no answer within `CALL_TIMEOUT_S`.
            RuntimeError: the call failed there.
        """
        if self._ended or self._writer.is_closing():
            raise self._closed_error()
        call_id = next(self._ids)
        future = self._calls[call_id] = asyncio.get_running_loop().create_future()
        self.send(Call(call_id, name, piece))
        try:
            return await asyncio.wait_for(future, CALL_TIMEOUT_S)
        finally:
            self._calls.pop(call_id, None)

    def answered(self, reply: Reply) -> None:
        future = self._calls.get(reply.id)
        if future is None or future.done():
            return
        if reply.error:
            future.set_exception(RuntimeError(f"rank {self.rank}: {reply.error}"))
        else:
            future.set_result(reply.result)

    def closed(self) -> None:
        self._ended = True
        for future in self._calls.values():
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


class Audience(Protocol[Child_contra, News_contra]):
    """Who is told of children of one kind, and what they say."""

    def connected(self, peer: Child_contra, /) -> None: ...
    def hear(self, peer: Child_contra, message: News_contra, /) -> None: ...


class Agents(Audience[AgentPeer, AgentNews], Protocol):
    def gone(self, peer: AgentPeer, /) -> None: ...


class ControlServer:
    """Accepts children and hands on what they say."""

    def __init__(
        self,
        ranks: Audience[RankPeer, RankNews],
        frontend: Audience[FrontendPeer, FrontendNews],
        agents: Agents | None = None,
    ) -> None:
        """`agents`: of other hosts, where there may be some."""
        self._ranks = ranks
        self._frontend = frontend
        self._agents = agents
        self._server: asyncio.Server
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(self, path: str) -> None:
        self._server = await asyncio.start_unix_server(self._serve, path, limit=MAX_LINE_BYTES)
        os.chmod(path, 0o600)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        try:
            if credentials_of(writer).uid == os.getuid():
                await self._follow(reader, writer)
        except (ConnectionError, BadMessage):
            pass
        finally:
            self._writers.discard(writer)
            writer.close()

    async def _follow(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        match hello := await anext(HELLO.messages(reader), None):
            case RankHello():
                await self._follow_rank(RankPeer(hello, writer), reader)
            case FrontendHello():
                frontend = FrontendPeer(writer)
                self._frontend.connected(frontend)
                async for news in FROM_FRONTEND.messages(reader):
                    self._frontend.hear(frontend, news)
            case AgentHello():
                if self._agents is not None:
                    await self._follow_agent(AgentPeer(hello, writer), reader, self._agents)
            case None:
                pass  # it ended before it said who it is
            case _:
                assert_never(hello)

    async def _follow_rank(self, rank: RankPeer, reader: asyncio.StreamReader) -> None:
        self._ranks.connected(rank)
        try:
            async for message in FROM_RANK.messages(reader):
                if isinstance(message, Reply):
                    rank.answered(message)
                else:
                    self._ranks.hear(rank, message)
        finally:
            rank.closed()

    async def _follow_agent(self, agent: AgentPeer, reader: asyncio.StreamReader, agents: Agents) -> None:
        agents.connected(agent)
        try:
            async for message in FROM_AGENT.messages(reader):
                agents.hear(agent, message)
        finally:
            agents.gone(agent)

    async def close(self) -> None:
        """Stop accepting, and end all connections."""
        self._server.close()
        for writer in tuple(self._writers):
            writer.close()
        while self._writers:
            await asyncio.sleep(0)
