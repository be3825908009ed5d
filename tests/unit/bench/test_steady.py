"""The arithmetic of the benchmark of steady servers, and how its clients read a stream. It measures nothing here."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
from argparse import Namespace
from dataclasses import replace
from typing import Any

import pytest

from bench.lib.load_generator import Window
from bench.lib.servers import ServerConfig, ServerKind, ServerSpec, parse_server_specs, stock_arguments
from bench.steady import benchmark as steady
from bench.steady.clients import ClientConfig, StreamingClient, TokenArrival
from bench.steady.report import LoadLevel, LoadResult, ServerRound, SteadyReport
from elastic_daemon.errors import ElasticError
from tests.unit.bench.reports import shown

pytestmark = pytest.mark.long

FIGURES = LoadResult(1000.0, 0.010, 0.020, 0.005, 0.006, 12, {"rank": 0.9})


def chunk(count: int, text: str = "a") -> bytes:
    body = {"choices": [{"text": text}], "usage": {"prompt_tokens": 4, "completion_tokens": count, "total_tokens": 9}}
    line = f"data: {json.dumps(body, separators=(',', ':'))}\n\n".encode()
    return b"%x\r\n%s\r\n" % (len(line), line)


HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
TAIL = b"e\r\ndata: [DONE]\n\n\r\n0\r\n\r\n"


class Wire(asyncio.Transport):
    """Keeps what is sent."""

    def __init__(self) -> None:
        super().__init__()
        self.bodies: list[dict[str, Any]] = []
        self.aborted = False

    def write(self, data: Any) -> None:
        self.bodies.append(json.loads(bytes(data).partition(b"\r\n\r\n")[2]))

    def abort(self) -> None:
        self.aborted = True


def connected(number: int = 0, **changed: Any) -> tuple[StreamingClient, list[TokenArrival], Wire]:
    wanted = {"url": "http://127.0.0.1:1", "model": "m", "prompt_tokens": 3, "tokens": 4, "vocab_size": 100}
    came: list[TokenArrival] = []
    wire = Wire()
    client = StreamingClient(number, ClientConfig(**{**wanted, **changed}), came)
    client.connection_made(wire)
    return client, came, wire


def test_prompts_are_the_same_for_all_servers_and_new_for_each_load():
    one, again, other = (vars(connected(seed=seed, prompt_tokens=20)[2]) for seed in "aab")
    assert one == again != other


def test_client_counts_tokens_wherever_a_stream_is_cut() -> None:
    stream = HEAD + chunk(1) + chunk(2) + chunk(12) + TAIL
    for size in (1, 2, 7, 50, 200, len(stream)):
        client, came, wire = connected()
        for start in range(0, len(stream), size):
            client.data_received(stream[start : start + size])
        assert sum(tokens for _, _, tokens, _ in came) == 12, size
        assert [first for *_, first in came] == [True] + [False] * (len(came) - 1) and client.error is None, size
        assert len(wire.bodies) == 2, "the next completion is asked for, on the same connection"


@pytest.mark.parametrize("admitted", [range(4), range(16), range(64, 100), range(150, 256), range(256)])
def test_clients_do_not_end_together_whichever_have_room(admitted) -> None:
    ends = sorted(connected(number, tokens=1000)[2].bodies[0]["max_tokens"] for number in admitted)
    assert max(later - end for end, later in itertools.pairwise([0, *ends, 1000])) < 2 * 1000 / len(admitted)


@pytest.mark.parametrize(("vary", "expected"), [(0, {4}), (2, {2, 3, 4, 5, 6})])
def test_lengths_vary_as_asked_and_alike_for_all_servers(vary, expected) -> None:
    def lengths() -> list[int]:
        client, _, wire = connected(vary=vary)
        for _ in range(50):
            client.data_received(HEAD + chunk(1) + TAIL)
        return [body["max_tokens"] for body in wire.bodies[1:]]

    assert lengths() == lengths() and set(lengths()) == expected


def test_client_reports_a_refusal() -> None:
    client, _, wire = connected()
    client.data_received(b'HTTP/1.1 503 Service Unavailable\r\n\r\n{"error": "no"}')
    assert wire.aborted and client.ready.is_set()
    assert "503" in str(client.error)


CAME: list[TokenArrival] = [
    *((1.5, 0.5, 1, True), (2.0, 0.5, 1, False), (3.0, 1.0, 1, False)),
    *((4.25, 0.25, 1, True), (4.5, 0.25, 2, False), (5.5, 1.0, 1, False)),
]
"""Two completions, the second one asked for at 4 s."""


def test_figures_are_of_what_came_within_the_window() -> None:
    figures = LoadResult.from_arrivals(CAME, Window(2.0, 5.0), {"front end": 1.5, "rank": 0.3})
    assert figures.tokens_per_s == pytest.approx(4 / 3)
    assert (figures.first_s, figures.completions) == (0.25, 1)
    assert (figures.between_s, figures.between_p99_s, figures.max_process_cpu) == (0.25, 1.0, 0.5)


def test_a_window_without_a_first_token_takes_the_others() -> None:
    figures = LoadResult.from_arrivals(CAME, Window(1.6, 3.1), {})
    assert (figures.first_s, figures.completions) == (0.25, 0)
    with pytest.raises(ElasticError, match="no token"):
        LoadResult.from_arrivals(CAME, Window(6.0, 7.0), {})


def steady_of(*rounds: ServerRound) -> SteadyReport:
    return SteadyReport(setting={"device": "cuda", "ranks": 1}, rounds=list(rounds))


def test_bars_are_for_one_rank_on_a_gpu() -> None:
    load = LoadLevel(64, 16)
    slower = LoadResult(980.0, 0.0115, 0.02, 0.0051, 0.006, 12)
    same = steady_of(ServerRound("stock", figures={load: FIGURES}), ServerRound("ours", figures={load: FIGURES}))
    assert same.failures() == [] and len(same.thresholds()) == 3
    worse = steady_of(ServerRound("stock", figures={load: FIGURES}), ServerRound("ours", figures={load: slower}))
    assert [line.rpartition("(is ")[2] for line in worse.failures()] == ["0.98)", "0.0015)", "1.02)"]
    worse.setting = {"device": "cpu", "ranks": 1}
    assert worse.failures() == []


def test_medians_of_rounds_are_shown_beside_the_first() -> None:
    stock = ServerRound("stock", 60.0, {"host": 4000.0, "gpu": None, "cache_tokens": 9000}, {LoadLevel(64, 1): FIGURES})
    faster = LoadResult(1200.0, 0.009, 0.018, 0.004, 0.005, 14, {"rank": 0.8})
    ours = [ServerRound("ours", 70.0, {"host": 5000.0}, {LoadLevel(64, 1): one}) for one in (FIGURES, faster, faster)]
    steady = steady_of(stock, stock, stock, *ours, ServerRound("ours", problem="it fell over"))
    assert json.loads(json.dumps(steady.to_json()))["rounds"][0]["figures"][0]["clients"] == 1
    text = shown(steady)
    assert "ours, 1 client, prompts of 64" in text and "1200 1.200 1.00-1.20" in " ".join(text.split())
    assert ">= 0.99 met" in text and "ours: it fell over" in text


def test_a_round_is_compared_with_that_of_stock_beside_it():
    load = LoadLevel(64, 1)
    speeds = {"stock": (100, 200, None, 400), "ours": (110, 220, 50, 120)}
    rounds = [
        ServerRound(side, figures={load: replace(FIGURES, tokens_per_s=speed)} if speed else {})
        for side, own in speeds.items()
        for speed in own
    ]
    assert steady_of(*rounds).throughput_ratios("ours", load) == [1.1, 1.1, 0.3]
    assert steady_of(*rounds).failures() == []


def test_a_window_that_is_short_beside_the_queue_is_pointed_out():
    steady = steady_of(
        ServerRound("ours", figures={LoadLevel(2000, 256): replace(FIGURES, first_s=6.1), LoadLevel(64, 1): FIGURES})
    )
    steady.seconds = 8
    (note,) = steady.tables()[2:]
    assert note.startswith("256 clients") and note.endswith("--seconds 19")
    steady.seconds = 19
    assert not steady.tables()[2:]


def test_a_median_between_two_kinds_of_steps_is_pointed_out():
    def beside(**slow: int) -> SteadyReport:
        def figures(count: int) -> LoadResult:
            came = [(1.0, 0.050 if number < count else 0.014, 1, False) for number in range(100)]
            return LoadResult.from_arrivals(came, Window(0.0, 2.0), {})

        return steady_of(
            *(ServerRound(side, figures={LoadLevel(2000, 256): figures(count)}) for side, count in slow.items())
        )

    (note,) = beside(stock=50, ours=51).tables()[2:]
    assert note.endswith("14.0 to 50.0 ms; the mean is 1.011 of stock's")
    assert not beside(stock=20, ours=21).tables()[2:]


@pytest.mark.parametrize(
    ("usual_s", "longest_s", "noted"), [(0.05, 1.6, True), (0.002, 0.04, False), (0.8, 1.6, False)]
)
def test_a_standstill_is_pointed_out(usual_s, longest_s, noted):
    came = [(1.0, wait_s, 1, False) for wait_s in [usual_s] * 200 + [longest_s]]
    rounds = ServerRound("stock", figures={LoadLevel(64, 1): FIGURES}), ServerRound("ours", figures={})
    rounds[1].figures[LoadLevel(64, 1)] = LoadResult.from_arrivals(came, Window(0.0, 2.0), {})
    notes = [note for note in steady_of(*rounds).tables()[2:] if "stood still" in note]
    assert [note.startswith("ours") and "1.6 s" in note for note in notes] == [True] * noted


def test_servers_get_the_same_flags() -> None:
    setting = ServerConfig("cuda", "/models/some", ranks=2, flags=("--max-model-len", "4096"))
    command = stock_arguments(ServerSpec("stock", ServerKind.STOCK, ("--seed", "1")), setting, 8000)
    assert command[:2] == ["--model", "/models/some"]
    assert command[-4:] == ["--max-model-len", "4096", "--seed", "1"]
    assert "--enable-expert-parallel" in command and "--enforce-eager" not in command


def test_one_more_server() -> None:
    *_, more = parse_server_specs(["piecewise=stock --compilation-config '{\"a\": 1}'"])
    assert more == ServerSpec("piecewise", ServerKind.STOCK, ("--compilation-config", '{"a": 1}'))
    with pytest.raises(ValueError, match="expected NAME=stock"):
        parse_server_specs(["piecewise"])


@pytest.mark.parametrize(
    "arguments", [["--clients", "0"], ["--vary", "128"], ["--beside", "x"], ["--json", "/nowhere/at/all.json"]]
)
def test_wrong_arguments_are_refused(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        steady.main(arguments)
    assert ended.value.code == 2
    assert arguments[0] in capsys.readouterr().err


ANSWER = HEAD + b"".join(chunk(count) for count in range(1, 5)) + TAIL


async def _served(seconds: float, answer: bytes, recoveries=None) -> LoadResult:
    """Real client processes."""
    async with answering_server(answer, [], recoveries) as running:
        return await steady.measure_load(LoadLevel(64, 2), running, 4, seconds, 100)


@contextlib.asynccontextmanager
async def answering_server(answer, asked, recoveries=None):
    """It knows one answer, and puts each body into `asked`."""
    answering: set[asyncio.Task[Any] | None] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answering.add(asyncio.current_task())
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0])
                asked.append(await reader.readexactly(length))
                writer.write(answer)
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        running: Any = Namespace(
            get_recovery_causes=recoveries,
            url=f"http://127.0.0.1:{port}",
            model="m",
            max_model_len=100,
            pid=os.getpid(),
        )
        try:
            yield running
        finally:
            async with asyncio.timeout(10):  # until the server knows that its clients are gone
                await asyncio.gather(*filter(None, answering))


def test_client_processes_begin_and_stop_when_told() -> None:
    figures = asyncio.run(_served(0.2, ANSWER))
    assert figures.tokens_per_s > 0 and figures.completions > 0


def test_a_client_that_is_refused_is_an_error() -> None:
    with pytest.raises(ElasticError, match="clients failed: HTTP/1"):
        asyncio.run(_served(0.1, b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n"))


def warmed(status, longest=100):
    async def prompts():
        asked = []
        async with answering_server(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % status, asked) as running:
            running.max_model_len = longest
            await steady.warm_kernels(running, 100)
        return [json.loads(body)["prompt"] for body in asked]

    return asyncio.run(prompts())


def test_kernels_are_warmed_by_prompts_that_fit_and_that_no_cache_knows():
    prompts = warmed(200)
    assert {1, 63, 64, 96, 99} <= set(map(len, prompts)) and max(map(len, prompts)) == 99
    assert len({tuple(prompt[:16]) for prompt in prompts}) == len(prompts)


@pytest.mark.parametrize(("longest", "large"), [(4096, set()), (8192, {8176, 8191})])
def test_kernels_that_no_prompt_reaches_are_pointed_out(capsys, longest, large):
    assert {len(prompt) for prompt in warmed(200, longest) if len(prompt) > 4096} == large
    assert ("--max-model-len 8192" in "".join(capsys.readouterr())) is not bool(large)


def test_a_server_that_refuses_to_be_warmed_is_an_error():
    with pytest.raises(ElasticError, match="a prompt of 1 tokens"):
        warmed(400)


def test_figures_of_a_daemon_that_has_recovered_do_not_count():
    async def recoveries():
        return ["rank 1: hung"]

    with pytest.raises(ElasticError, match="do not count: rank 1: hung"):
        asyncio.run(_served(0.1, ANSWER, recoveries))
