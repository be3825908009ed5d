"""The clients and the statistics of bench.steady."""

import asyncio
import contextlib
import itertools
import json
import os
from dataclasses import replace
from typing import Any

import pytest

from bench.lib.load_generator import Window
from bench.lib.servers import RunningServer, ServerConfig, ServerKind, ServerSpec, parse_server_specs, stock_arguments
from bench.steady import benchmark
from bench.steady.clients import ClientConfig, StreamingClient, TokenArrival
from bench.steady.report import LoadLevel, LoadResult, ServerRound, SteadyReport
from elastic_daemon.errors import ElasticError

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


def test_seed_determines_the_prompts():
    first, same, other = (connect(seed=seed, prompt_tokens=20)[2].bodies for seed in "aab")
    assert first == same != other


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


@pytest.mark.parametrize("admitted", [range(4), range(16), range(64, 100), range(150, 256), range(256)])
def test_first_lengths_are_spread_for_any_range_of_clients(admitted) -> None:
    lengths = sorted(connect(index, tokens=1000)[2].bodies[0]["max_tokens"] for index in admitted)
    assert max(b - a for a, b in itertools.pairwise([0, *lengths, 1000])) < 2 * 1000 / len(admitted)


@pytest.mark.parametrize(("vary", "expected"), [(0, {4}), (2, {2, 3, 4, 5, 6})])
def test_lengths_vary_reproducibly(vary, expected) -> None:
    def lengths() -> list[int]:
        client, _, transport = connect(vary=vary)
        for _ in range(50):
            client.data_received(HEAD + chunk(1) + TAIL)
        return [body["max_tokens"] for body in transport.bodies[1:]]

    assert lengths() == lengths() and set(lengths()) == expected


def test_client_reports_an_error_status() -> None:
    client, _, transport = connect()
    client.data_received(b'HTTP/1.1 503 Service Unavailable\r\n\r\n{"error": "no"}')
    assert transport.aborted and client.ready.is_set()
    assert "503" in str(client.error)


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


def test_window_without_a_first_token_uses_all_ttfts() -> None:
    result = LoadResult.from_arrivals(ARRIVALS, Window(1.6, 3.1), {})
    assert (result.first_s, result.completions) == (0.25, 0)


def test_window_without_tokens_is_an_error() -> None:
    with pytest.raises(ElasticError):
        LoadResult.from_arrivals(ARRIVALS, Window(6.0, 7.0), {})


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


def test_stock_arguments() -> None:
    config = ServerConfig("cuda", "/models/some", ranks=2, flags=("--max-model-len", "4096"))
    command = stock_arguments(ServerSpec("stock", ServerKind.STOCK, ("--seed", "1")), config, 8000)
    assert command[:2] == ["--model", "/models/some"]
    assert command[-4:] == ["--max-model-len", "4096", "--seed", "1"]
    assert "--enable-expert-parallel" in command and "--enforce-eager" not in command


def test_beside_adds_a_server() -> None:
    *_, extra = parse_server_specs(["piecewise=stock --compilation-config '{\"a\": 1}'"])
    assert extra == ServerSpec("piecewise", ServerKind.STOCK, ("--compilation-config", '{"a": 1}'))
    with pytest.raises(ValueError, match=r"NAME=stock.*'piecewise'"):
        parse_server_specs(["piecewise"])


RESPONSE = HEAD + b"".join(chunk(count) for count in range(1, 5)) + TAIL


@contextlib.asynccontextmanager
async def fake_server(response, bodies, get_recovery_causes=None):
    """Send `response` to every request, and append the request bodies to `bodies`."""
    handlers: set[asyncio.Task[Any] | None] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        handlers.add(asyncio.current_task())
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0])
                bodies.append(await reader.readexactly(length))
                writer.write(response)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield RunningServer(url, "m", os.getpid(), max_model_len=100, get_recovery_causes=get_recovery_causes)
        finally:
            async with asyncio.timeout(10):  # until the handlers notice that their clients have disconnected
                await asyncio.gather(*filter(None, handlers))


async def measure_fake_server(seconds: float, response: bytes, get_recovery_causes=None) -> LoadResult:
    async with fake_server(response, [], get_recovery_causes) as server:
        return await benchmark.measure_load(LoadLevel(64, 2), server, 4, seconds, 100)


@pytest.mark.slow
def test_client_processes_start_and_stop() -> None:
    result = asyncio.run(measure_fake_server(0.2, RESPONSE))
    assert result.tokens_per_s > 0 and result.completions > 0


def test_failed_client_is_an_error() -> None:
    with pytest.raises(ElasticError, match=r"HTTP/1\.1 500"):
        asyncio.run(measure_fake_server(0.1, b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n"))


def test_recovery_during_a_measurement_is_an_error():
    async def get_recovery_causes():
        return ["rank 1: hung"]

    with pytest.raises(ElasticError, match="rank 1: hung"):
        asyncio.run(measure_fake_server(0.1, RESPONSE, get_recovery_causes))


async def warmup_prompts(status, max_model_len=100):
    bodies = []
    async with fake_server(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % status, bodies) as server:
        server.max_model_len = max_model_len
        await benchmark.warm_kernels(server, 100)
    return [json.loads(body)["prompt"] for body in bodies]


async def test_warmup_prompts_fit_the_model_and_share_no_prefix():
    prompts = await warmup_prompts(200)
    assert {1, 63, 64, 96, 99} <= set(map(len, prompts)) and max(map(len, prompts)) == 99
    assert len({tuple(prompt[:16]) for prompt in prompts}) == len(prompts)


@pytest.mark.parametrize(("max_model_len", "long_prompts"), [(4096, set()), (8192, {8176, 8191})])
async def test_warmup_warns_if_the_model_length_is_too_short(capsys, max_model_len, long_prompts):
    assert {len(prompt) for prompt in await warmup_prompts(200, max_model_len) if len(prompt) > 4096} == long_prompts
    assert ("--max-model-len 8192" in "".join(capsys.readouterr())) is not bool(long_prompts)


async def test_failed_warmup_is_an_error():
    with pytest.raises(ElasticError, match=r"\b1 tokens.*400"):
        await warmup_prompts(400)
