"""The server side of torch's TCPStore protocol, without queues and key listing, which no process group uses.

A request is a type byte and its arguments. Integers are in the machine's byte order, and a string follows its length.
"""

import asyncio
import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

MAGIC: Final = struct.pack("=I", 0x3C85F7CE)
INTEGER: Final = struct.Struct("=q")
READ_SIZE: Final = 1 << 16
READY, NOT_READY = b"\0", b"\1"  # also the replies to a wait that has ended, and to one that was canceled


class Query(IntEnum):
    VALIDATE = 0
    SET = 1
    COMPARE_SET = 2
    GET = 3
    ADD = 4
    CHECK = 5
    WAIT = 6
    NUM_KEYS = 7
    DELETE_KEY = 8
    APPEND = 9
    MULTI_GET = 10
    MULTI_SET = 11
    CANCEL_WAIT = 12
    PING = 13
    BARRIER = 18


class Client:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.send = reader, writer.write
        self._buffer, self._position = b"", 0

    async def read(self, size: int) -> bytes:
        if size < 0:
            raise ValueError("a length cannot be negative")
        if self._position + size > len(self._buffer):
            data = self._buffer[self._position :] + await self._reader.read(READ_SIZE)
            self._buffer, self._position = data + await self._reader.readexactly(max(size - len(data), 0)), 0
        self._position += size
        return self._buffer[self._position - size : self._position]

    async def read_integer(self) -> int:
        return int(INTEGER.unpack(await self.read(INTEGER.size))[0])

    async def read_string(self) -> bytes:
        return await self.read(await self.read_integer())

    async def read_strings(self) -> list[bytes]:
        count, strings = await self.read_integer(), list[bytes]()
        while len(strings) < count:
            strings.append(await self.read_string())
            strings += self._take_buffered_strings(count - len(strings))
        return strings

    def _take_buffered_strings(self, limit: int) -> list[bytes]:
        """Each rank asks for the keys of its peers, so a group sends too many for a coroutine call for each."""
        buffer, position, strings = self._buffer, self._position, []
        size, header, unpack = len(buffer), INTEGER.size, INTEGER.unpack_from
        for _ in range(limit):
            start = position + header
            if start > size or not start <= (end := start + unpack(buffer, position)[0]) <= size:
                break
            strings.append(buffer[start:end])
            position = end
        self._position = position
        return strings


def _pack(strings: Sequence[bytes]) -> bytes:
    return b"".join([INTEGER.pack(len(string)) + string for string in strings])


class KeyValueStore:
    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._missing: dict[Client, set[bytes]] = {}  # the keys that each waiting client still needs
        self._barriers: dict[Client, bytes] = {}

    async def serve(self, client: Client) -> None:
        """Answer requests until the connection ends or one is invalid."""
        try:
            if await client.read(1 + len(MAGIC)) == bytes([Query.VALIDATE]) + MAGIC:
                while True:
                    client.send(await self._answer(Query(ord(await client.read(1))), client))
        except (OSError, EOFError, ValueError, KeyError, struct.error):
            pass
        finally:
            self._cancel_wait(client)

    async def _answer(self, query: Query, client: Client) -> bytes:
        values, reply = self._values, b""
        match query:
            case Query.PING:
                reply = await client.read(4)
            case Query.SET | Query.MULTI_SET:
                for _ in range(1 if query is Query.SET else await client.read_integer()):
                    self._set(await client.read_string(), await client.read_string())
            case Query.APPEND:
                key, value = await client.read_string(), await client.read_string()
                self._set(key, values.get(key, b"") + value)
            case Query.COMPARE_SET:
                key, expected, desired = [await client.read_string() for _ in range(3)]
                if values.get(key, b"") == expected:
                    self._set(key, desired)
                reply = _pack([values.get(key, expected)])
            case Query.ADD:
                reply = INTEGER.pack(self._add(await client.read_string(), await client.read_integer()))
            case Query.GET:
                reply = _pack([values[await client.read_string()]])
            case Query.MULTI_GET:
                reply = _pack([values[key] for key in await client.read_strings()])
            case Query.CHECK:
                reply = READY if values.keys() >= set(await client.read_strings()) else NOT_READY
            case Query.WAIT:
                if missing := set(await client.read_strings()).difference(values):
                    self._missing[client] = missing
                else:
                    reply = READY
            case Query.CANCEL_WAIT:
                self._cancel_wait(client)
                reply = NOT_READY
            case Query.BARRIER:
                self._enter_barrier(client, await client.read_string(), await client.read_integer())
            case Query.DELETE_KEY:
                reply = INTEGER.pack(values.pop(await client.read_string(), None) is not None)
            case Query.NUM_KEYS:
                reply = INTEGER.pack(len(values))
            case Query.VALIDATE:
                raise ValueError("the client is already validated")
        return reply

    def _set(self, key: bytes, value: bytes) -> None:
        self._values[key] = value
        for client, missing in list(self._missing.items()):
            missing.discard(key)
            if not missing:
                self._end_wait(client)

    def _add(self, key: bytes, amount: int) -> int:
        total = int(self._values.get(key, b"0")) + amount
        self._set(key, b"%d" % total)
        return total

    def _enter_barrier(self, client: Client, key: bytes, size: int) -> None:
        self._barriers[client] = key
        if self._add(key, 1) >= size:
            for member in [member for member, awaited in self._barriers.items() if awaited == key]:
                self._end_wait(member)

    def _end_wait(self, client: Client) -> None:
        self._cancel_wait(client)
        client.send(READY)

    def _cancel_wait(self, client: Client) -> None:
        self._missing.pop(client, None)
        self._barriers.pop(client, None)
