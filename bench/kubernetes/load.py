"""The load, which runs in a pod as `python -c SOURCE URL` and may import only what the image has.

Requests start at a fixed rate, whatever became of earlier ones, so that an outage is measured and not the clients'
timeouts. Every other request reuses an idle connection. Nothing is retried. Each result is one line of JSON.
From SIGUSR1 until SIGUSR2, more clients send one request after another.
"""

import asyncio
import itertools
import json
import signal
import sys
from dataclasses import asdict, dataclass

import httpx

from elastic_daemon.cli.drill.load import run_stream
from elastic_daemon.cli.drill.report import StreamResult
from elastic_daemon.settings.environment import api_key_header

INTERVAL_S = 0.5
TOKENS = 48
LONG_TOKENS, LONG_EVERY = 960, 25
"""Some answers outlast the daemon's shutdown timeout. The model has no known answer for most of their tokens."""
SURGE_CLIENTS = 24
TIMEOUT = httpx.Timeout(45, connect=5)
"""A client hears nothing when its peer's node dies."""


@dataclass(frozen=True)
class Request:
    """Times are on the load pod's monotonic clock. `first` and `last` are those of tokens."""

    started: float
    first: float | None
    last: float | None
    pause: float
    error: str | None
    wrong: bool


def task(number: int) -> tuple[str, str]:
    """Return a prompt for the bundled model, and its answer, which has one token per character."""
    first, step = 2 + number % 7, 1 + number % 5
    numbers = range(first, first + 100 * step + 1, step)
    return f"count {first} to {numbers[-1]} by {step} =", "".join(f" {n}" for n in numbers)[:TOKENS]


def judge(stream: StreamResult, answer: str, tokens: int) -> Request:
    """A failed stream may be short, but what it delivered must be right."""
    text = stream.text[:TOKENS]
    expected = answer if stream.error is None else answer[: len(text)]
    first, last = (stream.arrivals[0], stream.arrivals[-1]) if stream.arrivals else (None, None)
    is_wrong = text != expected or (stream.error is None and len(stream.token_ids) != tokens)
    return Request(stream.started, first, last, stream.longest_gap(), stream.error, is_wrong)


async def send(client: httpx.AsyncClient, number: int, tokens: int = TOKENS) -> None:
    prompt, answer = task(number)
    print(json.dumps(asdict(judge(await run_stream(client, prompt, tokens), answer, tokens))), flush=True)


def make_client(url: str, idle_connections: int) -> httpx.AsyncClient:
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=idle_connections, keepalive_expiry=5)
    return httpx.AsyncClient(base_url=url, limits=limits, timeout=TIMEOUT, headers=api_key_header(), trust_env=False)


async def run(url: str) -> None:
    """Send requests until SIGTERM, and then wait for the running ones."""
    stop, calm, loop = asyncio.Event(), asyncio.Event(), asyncio.get_running_loop()

    async def keep_sending(number: int) -> None:
        while not (stop.is_set() or calm.is_set()):
            await send(closing, number)

    def surge() -> None:
        calm.clear()
        for number in range(SURGE_CLIENTS):
            requests.create_task(keep_sending(number))

    loop.add_signal_handler(signal.SIGTERM, stop.set)
    loop.add_signal_handler(signal.SIGUSR1, surge)
    loop.add_signal_handler(signal.SIGUSR2, calm.set)
    async with make_client(url, 0) as closing, make_client(url, 100) as reusing, asyncio.TaskGroup() as requests:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            tokens = LONG_TOKENS if number % LONG_EVERY == 1 else TOKENS
            requests.create_task(send(reusing if number % 2 else closing, number, tokens))
            await asyncio.sleep(INTERVAL_S)


if __name__ == "__main__":
    asyncio.run(run(sys.argv[1]))
