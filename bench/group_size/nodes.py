"""Simulated worker nodes and their ranks. They connect to the supervisor's own sockets, as the hub does for them."""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import msgspec

from bench.group_size.engines import Engines
from bench.group_size.head import RANKS_PER_NODE
from bench.group_size.rendezvous import StoreClient
from elastic_daemon import __version__
from elastic_daemon.cluster.compatibility import node_protocol
from elastic_daemon.cluster.hub import read_head_file
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import Placement, initial, initial_light
from elastic_daemon.errors import StartError
from elastic_daemon.wire import agent_messages as a
from elastic_daemon.wire import node_messages as n
from elastic_daemon.wire.codec import MAX_LINE_BYTES, Decoder, encode, wire_tag
from elastic_daemon.wire.control_client import TO_RANK
from elastic_daemon.wire.rank_messages import EngineHandshake, RankHello, to_expert_map
from elastic_daemon.wire.zygote_messages import ModelInfo

LAYERS = 58
HEARTBEAT_INTERVAL_S = 0.3  # rarer than an agent's, because this load is not part of a recovery
REPLY_SPACING_S = 0.001
"""Real ranks do not reply at the same instant, and the supervisor has more work if each reply wakes it."""
EXPERT_BYTES = 44_000_000

TO_AGENT: Decoder[a.ToAgent] = Decoder(a.ToAgent)
FOR_ALL_RANKS = tuple(f'["{wire_tag(kind)}"'.encode() for kind in (p.Regroup, p.Respread))


class _Header(msgspec.Struct):
    """What a rank needs of those commands, besides the placement."""

    epoch: int
    serial: int = 0
    members: tuple[int, ...] = ()


class Cluster:
    """All worker nodes. The ranks that the supervisor starts stay in their startup while `may_start` is not set."""

    def __init__(self, runtime_dir: Path, model: ModelInfo, tasks: asyncio.TaskGroup) -> None:
        self.engines = Engines(f"ipc://{runtime_dir}/input.sock", f"ipc://{runtime_dir}/output.sock")
        self.may_start = asyncio.Event()
        self.resumed: dict[int, int] = {}  # the epoch in which each running rank serves
        self.last_command_at = 0.0  # to any rank
        self._runtime_dir, self._model, self._group = runtime_dir, model, tasks
        self._agents: dict[int, asyncio.StreamWriter] = {}
        self._ranks: dict[int, tuple[int, int]] = {}  # the node and the incarnation of each rank
        self._tasks: dict[tuple[str, int], list[asyncio.Task[None]]] = defaultdict(list)
        self._placements: dict[object, Placement] = {}  # decoded or computed once, to keep the simulation cheap
        self._connected: dict[int, asyncio.Barrier] = {}  # by epoch

    def _spawn(self, owner: tuple[str, int], work: Coroutine[Any, Any, None]) -> None:
        self._tasks[owner].append(self._group.create_task(work))

    def _cancel(self, owner: tuple[str, int]) -> None:
        for task in self._tasks.pop(owner):
            task.cancel()

    def close(self) -> None:
        for owner in tuple(self._tasks):
            self._cancel(owner)

    def ranks_on(self, node: int) -> list[int]:
        return [rank for rank, (own_node, _) in self._ranks.items() if own_node == node]

    def ranks_without_requests(self) -> list[int]:
        return [rank for rank, (_, incarnation) in self._ranks.items() if not self.engines.requests[incarnation]]

    def add_node(self, node: int) -> None:
        self._spawn(("node", node), self._run_agent(node))

    def kill_node(self, node: int) -> None:
        self._cancel(("node", node))
        for rank in self.ranks_on(node):
            self._end_rank(rank)

    def kill_rank(self, rank: int) -> None:
        node, incarnation = self._ranks[rank]
        self._end_rank(rank)
        self._agents[node].write(encode(n.RankExited(rank, incarnation, None)))
        self._agents[node].write(encode(n.RankReaped(rank, incarnation, "killed by SIGKILL")))

    def _end_rank(self, rank: int) -> None:
        self._cancel(("rank", rank))
        del self._ranks[rank]
        self.resumed.pop(rank, None)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_unix_connection(self._runtime_dir / "control.sock", limit=MAX_LINE_BYTES)

    async def _run_agent(self, node: int) -> None:
        reader, writer = await self._connect()
        self._agents[node] = writer
        gpus = tuple(f"GPU-{node:08x}-0000-0000-0000-{index:012x}" for index in range(RANKS_PER_NODE))
        writer.write(encode(a.AgentHello(f"worker-{node}", __version__, gpus, (), "", 0, protocol=node_protocol())))
        self._spawn(("node", node), _send_heartbeats(writer))
        with contextlib.closing(writer):
            async for message in TO_AGENT.messages(reader):
                match message:
                    case a.JoinConfig():
                        writer.write(encode(a.AgentReady(self._model, gpus)))
                    case a.JoinRejected():
                        raise StartError(f"a simulated node was rejected: {message.reason}")
                    case n.FenceEpoch():
                        writer.write(encode(n.EpochFenced(message.epoch)))
                    case n.StartRank():
                        self._ranks[message.rank] = node, message.incarnation
                        self._spawn(("rank", message.rank), self._run_rank(message))
                    case n.KillRank():
                        raise StartError(f"the supervisor gave up on rank {message.rank}; the machine may be too busy")
        raise StartError("the supervisor has closed a node's connection")

    async def _run_rank(self, start: n.StartRank) -> None:
        await self.may_start.wait()
        identity = rank, incarnation = start.rank, start.incarnation
        self._spawn(("rank", rank), self.engines.serve(incarnation))
        experts = self._initial_placement(start).expert_maps[rank]
        reader, writer = await self._connect()
        store = StoreClient(*await asyncio.open_connection(*read_head_file(self._runtime_dir / "scratch")[0]))

        async def reply(message: object) -> None:
            await asyncio.sleep(rank * REPLY_SPACING_S)
            writer.write(encode(message))

        with contextlib.closing(writer), contextlib.closing(store.writer):
            writer.write(encode(RankHello(*identity, None)) + encode(EngineHandshake(self.engines.handshake)))
            await reply(p.RankReady(*identity, LAYERS, to_expert_map(experts), layout=p.Layout("same", "simulated")))
            while line := await reader.readline():
                self.last_command_at = time.monotonic()
                if line.startswith(FOR_ALL_RANKS):
                    _, header = msgspec.json.decode(line, type=tuple[str, _Header])
                    experts = self._decode_placement(line, header).expert_maps[rank]
                    if header.members:
                        await self._connect_group(store, rank, header)
                        await reply(p.RankRegrouped(*identity, header.epoch, {"group": 0.1, "repair": 0.1}))
                    else:
                        await reply(
                            p.RankRespread(*identity, header.epoch, header.serial, to_expert_map(experts), 0, 0)
                        )
                    continue
                match command := TO_RANK.decode(line):
                    case p.Quiesce():
                        await reply(p.RankQuiesced(*identity, command.epoch))
                    case p.Fence():
                        await reply(p.RankFenced(*identity, command.epoch, to_expert_map(experts)))
                    case p.Resume():
                        self.resumed[rank] = command.epoch
                    case p.StoreExperts():
                        stored = tuple((layer, expert) for layer, _, expert in command.experts)
                        await reply(p.RankStored(*identity, command.epoch, stored, 0.1, len(stored) * EXPERT_BYTES))

    async def _connect_group(self, store: StoreClient, rank: int, header: _Header) -> None:
        prefix, group_rank = f"{'0' * 32}/epoch/{header.epoch}", header.members.index(rank)
        await asyncio.sleep(rank * REPLY_SPACING_S)
        await store.connect_group(prefix, group_rank)
        await self._connected.setdefault(header.epoch, asyncio.Barrier(len(header.members))).wait()
        await store.withdraw(prefix, group_rank)

    def _initial_placement(self, start: n.StartRank) -> Placement:
        shape = self._model.experts, LAYERS, start.members, start.slots
        if start.is_light:
            return initial_light(*shape, start.rank)
        if start.members not in self._placements:
            self._placements[start.members] = initial(*shape)
        return self._placements[start.members]

    def _decode_placement(self, line: bytes, header: _Header) -> Placement:
        if (key := (header.epoch, header.serial, "command")) not in self._placements:
            command = TO_RANK.decode(line)
            assert isinstance(command, p.Regroup | p.Respread)
            self._placements[key] = command.placement
        return self._placements[key]


async def _send_heartbeats(writer: asyncio.StreamWriter) -> None:
    while True:
        writer.write(encode(a.AgentHeartbeat({})))
        await asyncio.sleep(HEARTBEAT_INTERVAL_S)
