"""Clients that ask one server for one completion after the other, for as long as it is measured.

In processes of their own, so that neither server is measured with the processor of who reports, and cheap: a chunk
costs a search or two, since hundreds of clients get tens of thousands of them a second. Prompts are random token ids,
so that no prefix is cached.
"""

from __future__ import annotations

import asyncio
import gc
import json
import random
import time
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any
from urllib.parse import urlsplit

from elastic_daemon.settings.schema import api_key_header

FIRST_TOKEN_ID = 3
"""Below are ids of special tokens, at least in the models that we make."""

GOLDEN_SECTION = (5**0.5 - 1) / 2
"""Any row of its multiples lies evenly between whole numbers. A server that has room for some clients takes such rows.
If these ended together, prompts would come in waves, and tokens per second would depend on when they are counted."""

HTTP_OK = b"HTTP/1.1 200"
TOKEN_COUNT_KEY = b'"completion_tokens":'
SSE_DONE = b"data: [DONE]"
LAST_CHUNK = b"0\r\n\r\n"

TokenArrival = tuple[float, float, int, bool]
"""Some tokens: when, in monotonic seconds; after how long a wait, for the first ones from the request on; how many; and
whether they were the first of a completion."""


@dataclass(frozen=True)
class ClientConfig:
    """What is asked of the server at `url`. `prompt`, `tokens`: of each completion. `vocabulary`: prompts have ids
    below this. `seed`: another one gives other prompts. `vary`: completions have up to so many tokens fewer or more.

    Where requests queue, one begins when another ends. If all are equally long, those that began in one step do so
    again and again, and the chance of the first seconds decides the figures of a window of any length."""

    url: str
    model: str
    prompt_tokens: int
    tokens: int
    vocab_size: int
    seed: str = ""
    vary: int = 0


class StreamingClient(asyncio.Protocol):
    """One connection, and one completion after the other on it."""

    def __init__(self, index: int, config: ClientConfig, arrivals: list[TokenArrival]) -> None:
        self._config, self._arrivals = config, arrivals
        self.ready = asyncio.Event()
        self.error: str | None = None
        self._random = random.Random(f"{config.seed} {index}")
        # So that they do not all end, and begin, at once: the first completions are of different lengths.
        share = (index + 1) * GOLDEN_SECTION % 1
        self._next_max_tokens = max(1, round(config.tokens * share))
        self._transport: asyncio.Transport
        self._sent_at = self._last_token_at = 0.0
        self._num_tokens = 0
        self._accepted = False
        self._tail = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._send_request()

    def _send_request(self) -> None:
        asks = self._config
        prompt = self._random.choices(range(FIRST_TOKEN_ID, asks.vocab_size), k=asks.prompt_tokens)
        body = {
            "model": asks.model,
            "prompt": prompt,
            "max_tokens": self._next_max_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "stream": True,
            "stream_options": {"include_usage": True, "continuous_usage_stats": True},
        }
        content = json.dumps(body).encode()
        where = urlsplit(asks.url)
        headers = {
            "Host": where.netloc,
            "Content-Type": "application/json",
            "Content-Length": str(len(content)),
            **api_key_header(),
        }
        lines = ["POST /v1/completions HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
        self._next_max_tokens = asks.tokens + (self._random.randint(-asks.vary, asks.vary) if asks.vary else 0)
        self._num_tokens, self._accepted, self._tail = 0, False, b""
        self._sent_at = time.monotonic()
        self._transport.write("\r\n".join(lines).encode() + content)

    def data_received(self, data: bytes) -> None:
        now = time.monotonic()
        data = self._tail + data
        if not self._accepted:
            self._accepted = data.startswith(HTTP_OK)
            if not self._accepted:
                self._tail = data
                if len(data) >= len(HTTP_OK):
                    self._fail(data[:300].decode(errors="replace"))
                return
        if (found := _last_token_count(data)) is not None and found > self._num_tokens:
            self._record_arrival(now, found - self._num_tokens)
            self._num_tokens = found
        if SSE_DONE in data and data.endswith(LAST_CHUNK):
            if self._num_tokens == 0:
                self._fail(f"no token: {data[-300:].decode(errors='replace')}")
            else:
                self._send_request()
            return
        self._tail = data[-200:] if SSE_DONE not in data[-200:] else data[data.rindex(SSE_DONE) :]

    def _record_arrival(self, now: float, tokens: int) -> None:
        since = self._last_token_at if self._num_tokens else self._sent_at
        self._arrivals.append((now, now - since, tokens, not self._num_tokens))
        self._last_token_at = now
        if not self._num_tokens:
            self.ready.set()

    def _fail(self, error: str) -> None:
        self.error = error
        self.ready.set()
        self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.error is None and not self._transport.is_closing():
            self.error = f"the connection ended: {exc}"
        self.ready.set()


def _last_token_count(data: bytes) -> int | None:
    """Of the last chunk in `data` that is whole: what comes after the number is there too."""
    end = len(data)
    while (at := data.rfind(TOKEN_COUNT_KEY, 0, end)) >= 0:
        digits = data[at + len(TOKEN_COUNT_KEY) : at + len(TOKEN_COUNT_KEY) + 12].lstrip()
        number = digits[: next((n for n, digit in enumerate(digits) if not 48 <= digit <= 57), len(digits) + 1)]
        if len(number) < len(digits) and number:
            return int(number)
        end = at
    return None


def run_clients(pipe: Connection, stop_event: Any, config: ClientConfig, indices: range) -> None:
    """The clients with these numbers. Says "begun" when all have their first token; when it is over, what came, and the
    errors."""
    gc.disable()  # it would stop at each of many thousand tuples
    pipe.send(asyncio.run(_run_clients(pipe, stop_event, config, indices)))


async def _run_clients(
    pipe: Connection, stop_event: Any, config: ClientConfig, indices: range
) -> tuple[list[TokenArrival], list[str]]:
    came: list[TokenArrival] = []
    clients = [StreamingClient(number, config, came) for number in indices]
    where, loop = urlsplit(config.url), asyncio.get_running_loop()
    assert where.hostname is not None and where.port is not None
    for client in clients:
        await loop.create_connection(lambda it=client: it, where.hostname, where.port)  # type: ignore[misc]
    for client in clients:
        await client.ready.wait()
    pipe.send("begun")
    await asyncio.to_thread(stop_event.wait)
    return came, [client.error for client in clients if client.error is not None]
