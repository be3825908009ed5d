"""Copies adapter files between nodes, through the supervisor's connections to them."""

import asyncio
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from elastic_daemon.errors import OperationUnavailable
from elastic_daemon.head.supervisor.links.nodes import NodeLinks
from elastic_daemon.wire import node_messages as m

CALL_TIMEOUT_S: Final = 15.0
LINK_CHECK_INTERVAL_S: Final = 0.1


class AdapterCopies:
    """`get_digests` returns the versions that every node needs. Errors are OperationUnavailable, and name the node."""

    def __init__(self, nodes: NodeLinks, get_digests: Callable[[], frozenset[str]]) -> None:
        self._nodes, self._get_digests = nodes, get_digests
        self._calls: dict[str, asyncio.Future[m.AdapterFileReply]] = {}
        self._locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # by receiver

    def announce(self, node: str) -> None:
        """Tell a node which versions its next rank must wait for."""
        self._nodes.send(node, m.KeepAdapterFiles("", self._get_digests()))

    async def list_files(self, node: str) -> frozenset[str]:
        """Return the versions that a node has, after it has deleted the others and handled all earlier messages."""
        return (await self._call(node, partial(m.KeepAdapterFiles, digests=self._get_digests()))).digests

    async def complete(self, node: str, sources: Collection[str]) -> frozenset[str]:
        """Copy to `node` what it lacks, from the first of `sources` that has it. Return what none of them has."""
        async with self._locks[node]:
            missing = self._get_digests() - await self.list_files(node)
            for source in sources:
                if missing and source != node:
                    for digest in missing & await self.list_files(source):
                        await self._copy(digest, source, node)
                        missing -= {digest}
            return missing

    async def _copy(self, digest: str, source: str, node: str) -> None:
        offset, size = 0, 1
        while offset < size:
            chunk = await self._call(source, partial(m.ReadAdapterFile, digest=digest, offset=offset))
            size = chunk.size
            await self._call(
                node, partial(m.WriteAdapterFile, digest=digest, offset=offset, data=chunk.data, size=size)
            )
            offset += len(chunk.data)

    async def _call(self, node: str, make_command: Callable[[str], m.AdapterFileCommand]) -> m.AdapterFileReply:
        call, deadline = secrets.token_hex(8), time.monotonic() + CALL_TIMEOUT_S
        reply = self._calls[call] = asyncio.get_running_loop().create_future()
        try:
            self._nodes.send(node, make_command(call))
            while not reply.done() and self._nodes.is_connected(node) and time.monotonic() < deadline:
                await asyncio.wait((reply,), timeout=LINK_CHECK_INTERVAL_S)
        finally:
            del self._calls[call]
        if error := reply.result().error if reply.done() else "it does not respond":
            raise OperationUnavailable(f"{f'node {node}' if node else 'the head node'} cannot store adapters: {error}")
        return reply.result()

    def on_reply(self, reply: m.AdapterFileReply) -> None:
        if (future := self._calls.get(reply.call)) is not None:
            future.set_result(reply)
