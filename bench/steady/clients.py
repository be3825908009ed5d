"""Lightweight clients that send streamed completions back to back.

They run in their own processes and parse a chunk with one or two byte searches, because hundreds of clients receive
tens of thousands of chunks per second. Prompts are random token ids, to avoid prefix cache hits.
"""

import asyncio
import gc
import json
import random
import re
import time
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from typing import Any
from urllib.parse import urlsplit

from elastic_daemon.settings.environment import api_key_header

FIRST_TOKEN_ID = 3
"""Lower ids are special tokens, at least in this project's test models."""

GOLDEN_SECTION = (5**0.5 - 1) / 2
"""Spreads the first completion lengths evenly over any run of consecutive clients, such as those that a server admits
first. If they finished together, prompts would arrive in waves and the throughput would depend on the window."""

HTTP_OK = b"HTTP/1.1 200"
TOKEN_COUNT_KEY = b'"completion_tokens":'
COMPLETE_NUMBER = re.compile(rb"\s*(\d+)\D")
SSE_DONE = b"data: [DONE]"
LAST_CHUNK = b"0\r\n\r\n"

TokenArrival = tuple[float, float, int, bool]
"""One chunk: its monotonic arrival time, the ITL or TTFT, its number of tokens, and whether it is the first."""


@dataclass(frozen=True)
class ClientConfig:
    """The requests that the clients send.

    `vary` randomizes the completion length by up to that many tokens. When requests queue, equally long ones that
    start in the same step keep doing so, and then the first seconds decide the results of a window of any length.
    """

    url: str
    model: str
    prompt_tokens: int
    tokens: int
    vocab_size: int
    seed: str = ""
    vary: int = 0


class StreamingClient(asyncio.Protocol):
    """Sends completions back to back over one connection. `ready` is set at the first token or on failure."""

    def __init__(self, index: int, config: ClientConfig, arrivals: list[TokenArrival]) -> None:
        self._config, self._arrivals = config, arrivals
        self.ready = asyncio.Event()
        self.error: str | None = None
        self._random = random.Random(f"{config.seed} {index}")
        self._next_max_tokens = max(1, round(config.tokens * ((index + 1) * GOLDEN_SECTION % 1)))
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
        config = self._config
        prompt = self._random.choices(range(FIRST_TOKEN_ID, config.vocab_size), k=config.prompt_tokens)
        body = {
            "model": config.model,
            "prompt": prompt,
            "max_tokens": self._next_max_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "stream": True,
            "stream_options": {"include_usage": True, "continuous_usage_stats": True},
        }
        content = json.dumps(body).encode()
        headers = {
            "Host": urlsplit(config.url).netloc,
            "Content-Type": "application/json",
            "Content-Length": str(len(content)),
            **api_key_header(),
        }
        lines = ["POST /v1/completions HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
        self._next_max_tokens = config.tokens + (self._random.randint(-config.vary, config.vary) if config.vary else 0)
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
        if (count := _last_token_count(data)) is not None and count > self._num_tokens:
            self._record_arrival(now, count - self._num_tokens)
            self._num_tokens = count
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
            self.error = f"the connection was lost: {exc}"
        self.ready.set()


def _last_token_count(data: bytes) -> int | None:
    """Return the last complete token count in `data`. A number at the very end may be cut off, and is skipped."""
    end = len(data)
    while (start := data.rfind(TOKEN_COUNT_KEY, 0, end)) >= 0:
        if match := COMPLETE_NUMBER.match(data, start + len(TOKEN_COUNT_KEY)):
            return int(match[1])
        end = start
    return None


def run_clients(pipe: Connection, stop_event: Any, config: ClientConfig, indices: range) -> None:
    """Run the clients `indices`. Send "ready" once all have a token, and (arrivals, errors) after `stop_event`."""
    gc.disable()  # collections over many thousands of tuples would distort the times
    pipe.send(asyncio.run(_run_clients(pipe, stop_event, config, indices)))


async def _run_clients(
    pipe: Connection, stop_event: Any, config: ClientConfig, indices: range
) -> tuple[list[TokenArrival], list[str]]:
    arrivals: list[TokenArrival] = []
    clients: list[StreamingClient] = []
    url, loop = urlsplit(config.url), asyncio.get_running_loop()
    assert url.hostname is not None and url.port is not None
    for index in indices:
        factory = partial(StreamingClient, index, config, arrivals)
        _, client = await loop.create_connection(factory, url.hostname, url.port)
        clients.append(client)
    for client in clients:
        await client.ready.wait()
    pipe.send("ready")
    await asyncio.to_thread(stop_event.wait)
    return arrivals, [client.error for client in clients if client.error is not None]
