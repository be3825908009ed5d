"""A simulated rank's use of the rendezvous store: the requests of `socket_mesh.py` and of NCCL, without any peer."""

import asyncio
from collections.abc import Sequence

from elastic_daemon.head.supervisor.rendezvous.protocol import INTEGER, MAGIC, Query

ENDPOINT = b"192.0.2.10 40000 " + b"0" * 32  # an address, a port and a token
NCCL_UNIQUE_ID = bytes(128)


class StoreClient:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.writer = reader, writer
        writer.write(bytes([Query.VALIDATE]) + MAGIC)

    async def connect_group(self, prefix: str, group_rank: int) -> None:
        """Publish this rank's endpoint, fetch those of the lower ranks, and share NCCL's id."""
        *lower, own = (f"{prefix}/{peer}".encode() for peer in range(group_rank + 1))
        await self._probe()
        self._send(Query.SET, _pack(own), _pack(ENDPOINT))
        await self._fetch(lower)
        await self._probe()
        nccl_key = f"{prefix}/nccl".encode()
        if group_rank == 0:
            self._send(Query.SET, _pack(nccl_key), _pack(NCCL_UNIQUE_ID))
        else:
            await self._fetch([nccl_key], len(NCCL_UNIQUE_ID))

    async def withdraw(self, prefix: str, group_rank: int) -> None:
        """Delete this rank's endpoint. Call this once all peers have read it."""
        self._send(Query.DELETE_KEY, _pack(f"{prefix}/{group_rank}".encode()))
        await self._reader.readexactly(INTEGER.size)

    async def _probe(self) -> None:
        self._send(Query.NUM_KEYS)
        await self._reader.readexactly(INTEGER.size)

    async def _fetch(self, keys: Sequence[bytes], value_size: int = len(ENDPOINT)) -> None:
        if keys:
            arguments = INTEGER.pack(len(keys)), *map(_pack, keys)
            self._send(Query.WAIT, *arguments)
            await self._reader.readexactly(1)
            self._send(Query.MULTI_GET, *arguments)
            await self._reader.readexactly(len(keys) * (INTEGER.size + value_size))

    def _send(self, query: Query, *arguments: bytes) -> None:
        self.writer.write(b"".join((bytes([query]), *arguments)))


def _pack(string: bytes) -> bytes:
    return INTEGER.pack(len(string)) + string
