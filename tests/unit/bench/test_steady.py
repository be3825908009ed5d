"""The figures of bench.steady, which the manual compares with stock vLLM."""

import asyncio
import json
from dataclasses import replace
from typing import Any

import pytest

from bench.lib.load_generator import Window
from bench.steady.clients import ClientConfig, StreamingClient, TokenArrival
from bench.steady.report import LoadLevel, LoadResult, ServerRound, SteadyReport

pytestmark = pytest.mark.long

RESULT = LoadResult(1000.0, 0.010, 0.020, 0.005, 0.006, 12, {"rank": 0.9})


def chunk(count: int, text: str = "a") -> bytes:
    body = {"choices": [{"text": text}], "usage": {"prompt_tokens": 4, "completion_tokens": count, "total_tokens": 9}}
    line = f"data: {json.dumps(body, separators=(',', ':'))}\n\n".encode()
    return b"%x\r\n%s\r\n" % (len(line), line)


HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
TAIL = b"e\r\ndata: [DONE]\n\n\r\n0\r\n\r\n"


class FakeTransport(asyncio.Transport):
    """Records the request bodies."""

    def __init__(self) -> None:
        super().__init__()
        self.bodies: list[dict[str, Any]] = []
        self.aborted = False

    def write(self, data: Any) -> None:
        self.bodies.append(json.loads(bytes(data).partition(b"\r\n\r\n")[2]))

    def abort(self) -> None:
        self.aborted = True


def connect(index: int = 0, **overrides: Any) -> tuple[StreamingClient, list[TokenArrival], FakeTransport]:
    config = ClientConfig("http://127.0.0.1:1", "m", prompt_tokens=3, tokens=4, vocab_size=100)
    arrivals: list[TokenArrival] = []
    client, transport = StreamingClient(index, replace(config, **overrides), arrivals), FakeTransport()
    client.connection_made(transport)
    return client, arrivals, transport


def test_client_counts_tokens_wherever_the_stream_is_split() -> None:
    stream = HEAD + chunk(1) + chunk(2) + chunk(12) + TAIL
    for size in (1, 2, 7, 50, 200, len(stream)):
        client, arrivals, transport = connect()
        for start in range(0, len(stream), size):
            client.data_received(stream[start : start + size])
        assert sum(tokens for _, _, tokens, _ in arrivals) == 12, size
        assert [first for *_, first in arrivals] == [True] + [False] * (len(arrivals) - 1), size
        assert client.error is None, size
        assert len(transport.bodies) == 2, "the next request uses the same connection"


ARRIVALS: list[TokenArrival] = [
    *((1.5, 0.5, 1, True), (2.0, 0.5, 1, False), (3.0, 1.0, 1, False)),
    *((4.25, 0.25, 1, True), (4.5, 0.25, 2, False), (5.5, 1.0, 1, False)),
]
"""Two completions, of which the second is sent at 4 s."""


def test_result_covers_only_the_window() -> None:
    result = LoadResult.from_arrivals(ARRIVALS, Window(2.0, 5.0), {"front end": 1.5, "rank": 0.3})
    assert result.tokens_per_s == pytest.approx(4 / 3)
    assert (result.first_s, result.completions) == (0.25, 1)
    assert (result.between_s, result.between_p99_s, result.max_process_cpu) == (0.25, 1.0, 0.5)


def make_report(*rounds: ServerRound) -> SteadyReport:
    return SteadyReport(setting={"device": "cuda", "ranks": 1}, rounds=list(rounds))


def test_rounds_are_paired_with_stock():
    load = LoadLevel(64, 1)
    speeds_by_side = {"stock": (100, 200, None, 400), "ours": (110, 220, 50, 120)}
    rounds = [
        ServerRound(side, figures={load: replace(RESULT, tokens_per_s=speed)} if speed else {})
        for side, speeds in speeds_by_side.items()
        for speed in speeds
    ]
    assert make_report(*rounds).throughput_ratios("ours", load) == [1.1, 1.1, 0.3]
