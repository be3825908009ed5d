"""A server that streams scripted completions."""

import asyncio
import contextlib
import json
import ssl
from collections.abc import AsyncIterator


def chunk(token: int, finish: str | None = None) -> str:
    return json.dumps({"choices": [{"text": chr(token), "token_ids": [token], "finish_reason": finish}]})


USAGE = json.dumps({"choices": [], "usage": {"completion_tokens": 2}})
GOOD = [chunk(97), chunk(98, "length"), USAGE, "[DONE]"]


@contextlib.asynccontextmanager
async def fake_server(status: str, lines: list[str], tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Yield the port of a server that responds with these events and closes the connection."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        body = "".join(f"data: {line}\n\n" for line in lines)
        writer.write(f"HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{body}".encode())
        await writer.drain()
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0, ssl=tls) as server:
        yield server.sockets[0].getsockname()[1]
