"""Tests `plan --trace`: the capacity model, the policy's target on generated traces, and the trace format."""

import json
import math
import random
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from xml.etree import ElementTree

import pytest

from elastic_daemon.cli.plan.trace_file import parse_trace, read_trace
from elastic_daemon.cli.plan.trace_replay import replay, summarize
from elastic_daemon.controller.placement import slots_per_rank
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.schema import Settings
from tests.unit.cli.command_line import run
from watchdog.system.text_files import TextFileError

PLAN = (
    *("plan", "--experts", "128", "--layers", "48", "--expert-bytes", "9e6", "--other-bytes", "3e9"),
    *("--data-parallel-size", "8", "--gpu-memory", "80"),
)
HEADER = "minute,requests,prompt_tokens,output_tokens\n"


def daily_load(days: int, variation: float, seed: int) -> list[float]:
    """Return the work of each minute: a daily cycle with a peak of about twice the mean, which moves every ten minutes.

    `variation` is the deviation of a step's logarithm. The traces of docs/performance.md have 0.23 and 0.14,
    and as there, most steps are small and a few are large.
    """
    rng, work, deviation = random.Random(seed), [], 0.0
    for step in range(days * 144):
        deviation = 0.7 * deviation + rng.gauss(0, variation * (2.2 if rng.random() < 0.15 else 0.4))
        work += [min(1.0, 0.53 * (1 + 0.45 * math.sin(math.tau * step / 144)) * math.exp(deviation))] * 10
    return work


REASONING, LARGE = daily_load(1, 0.23, seed=3), daily_load(4, 0.14, seed=2)
"""Single days differ: the worst overload is 0.6 to 1.25% by seed. With this one it is 0.7%, as on the public trace."""


@pytest.fixture
def trace_file(tmp_path: Path) -> Path:
    rows = (f"{minute},1,{round(1e6 * work)},0\n" for minute, work in enumerate(REASONING))
    (path := tmp_path / "load.csv").write_text(HEADER + "".join(rows))
    return path


def noisy(work: list[float], deviation: float = 0.05) -> list[float]:
    rng = random.Random(1)
    return [max(0, amount * rng.gauss(1, deviation)) for amount in work]


def bursty(work: list[float]) -> list[float]:
    """Add half as much load for 1 to 5 minutes, six times a day."""
    rng, work = random.Random(2), list(work)
    for start in rng.sample(range(len(work) - 5), len(work) // 240):
        for minute in range(start, start + rng.randint(1, 5)):
            work[minute] *= 1.5
    return work


def backwards(work: list[float]) -> list[float]:
    return work[::-1]


def shifted(work: list[float]) -> list[float]:
    start = len(work) // 3 + 3
    return work[start:] + work[:start]


@pytest.mark.parametrize("variant", [list, backwards, shifted, noisy, bursty])
@pytest.mark.parametrize("trace", [REASONING, LARGE], ids=["reasoning", "large"])
def test_saving_is_near_the_ideal_with_little_overload(trace: list[float], variant: Callable[..., list[float]]) -> None:
    work = variant(trace)
    for ranks, floor in [*((8, floor) for floor in range(1, 8)), (16, 8), (32, 16)]:
        summary = summarize(replay(work, ranks, floor, 60, 600), ranks)
        assert summary.saved_fraction > summary.ideal_saved_fraction - 0.05, (ranks, floor)
        assert summary.overloaded_fraction < 0.01, (ranks, floor)
        assert summary.changes_per_day < 12 * ranks, (ranks, floor)


def test_bursts_of_single_minutes_save_less_but_rarely_overload() -> None:
    rng = random.Random(3)  # a fifth of the minutes are idle, and the peak is about four times the mean
    work = [0 if rng.random() < 0.2 else min(1.0, rng.expovariate(1 / 0.3)) for _ in range(600)]
    summary = summarize(replay(work, 8, 4, 60, 600), 8)
    assert 0.1 < summary.saved_fraction < summary.ideal_saved_fraction
    assert summary.overloaded_fraction < 0.02


@pytest.mark.parametrize(("start_s", "overloaded"), [(0, 1), (30, 2), (60, 2), (300, 6)])
def test_new_ranks_are_paid_from_the_order_and_serve_after_their_start(start_s: float, overloaded: int) -> None:
    minutes = replay([1] * 20 + [4] * 20, 8, 1, start_s, 600)
    assert [minute.paid for minute in minutes] == [8] * 11 + [2] * 10 + [8] * 19
    summary = summarize(minutes, 8)
    assert summary.saved_fraction == pytest.approx(6 * 10 / 320)
    assert summary.ideal_saved_fraction == pytest.approx(6 * 20 / 320)
    assert summary.overloaded_fraction == overloaded / 40
    assert summary.changes_per_day == 2 * 1440 / 40


def test_plan_reports_the_replay_and_plots_it(
    trace_file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = (*PLAN, "--autoscale-min-ranks", "4", "--trace", str(trace_file))
    assert run(*flags, "--json", "--plot", str(tmp_path / "plot.svg")) == 0
    result = json.loads(capsys.readouterr().out)["autoscale"]
    ideal = 1 - sum(max(4, math.ceil(8 * work / max(REASONING))) for work in REASONING) / (8 * len(REASONING))
    assert result["ideal_saved_fraction"] == pytest.approx(ideal)
    assert ideal - 0.048 < result["saved_fraction"] < ideal
    assert result["changes_per_day"] > 0
    marks = ElementTree.parse(tmp_path / "plot.svg").findall("{*}circle")
    assert len(marks) == round(result["overloaded_fraction"] * 1440) > 0
    assert run(*flags) == 0
    assert f"{result['saved_fraction']:.1%}" in capsys.readouterr().out
    assert run(*flags, "--json", "--start-seconds", "300") == 0
    assert json.loads(capsys.readouterr().out)["autoscale"]["overloaded_fraction"] > result["overloaded_fraction"]
    assert run(*flags, "--json", "--autoscale-down-window", "3600") == 0
    assert json.loads(capsys.readouterr().out)["autoscale"]["saved_fraction"] < result["saved_fraction"]


@pytest.mark.parametrize(("floor", "losses", "slots"), [(4, None, 43), (6, None, 26), (4, 2, 64), (1, None, 128)])
def test_the_minimum_costs_the_slots_that_serve_uses(
    floor: int, losses: int | None, slots: int, capsys: pytest.CaptureFixture[str]
) -> None:
    extra = () if losses is None else ("--survive-losses", str(losses))
    assert run(*PLAN, "--autoscale-min-ranks", str(floor), *extra, "--json") == 0
    result = json.loads(capsys.readouterr().out)["autoscale"]
    serve = Settings(
        model="org/model", data_parallel_size=8, autoscale="on", autoscale_min_ranks=floor, survive_losses=losses
    )
    assert result["slots_per_rank"] == slots == slots_per_rank(128, 8, serve.losses_to_survive)
    assert result["extra_weight_bytes"] == (slots - slots_per_rank(128, 8, losses or 1)) * 48 * 9e6
    assert "saved_fraction" not in result


@pytest.mark.parametrize(
    "flags",
    [
        "--trace TRACE",
        "--autoscale-min-ranks 9",
        "--autoscale-min-ranks 0",
        "--autoscale-min-ranks 4 --survive-losses 4",
        "--autoscale-min-ranks 4 --plot plot.svg",
        "--autoscale-min-ranks 4 --trace missing.csv",
        "--autoscale-min-ranks 4 --trace TRACE --start-seconds nan",
        "--autoscale-min-ranks 4 --trace TRACE --autoscale-down-window 0",
        "--autoscale-min-ranks 4 --trace TRACE --plot plot.png",
        "--autoscale-min-ranks 4 --trace TRACE --plot missing/plot.svg",
    ],
)
def test_plan_refuses_and_names_the_flag(flags: str, trace_file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = [str(trace_file) if word == "TRACE" else word for word in flags.split()]
    assert run(*PLAN, *words) == 2
    assert words[-2] in capsys.readouterr().err


@pytest.mark.parametrize(
    "content",
    [
        f"{HEADER}0,1,1234567,1000\n1,0,0,12".encode(),
        f"{HEADER}0,1,1234567,1000\n1,0,0,12\n,,,\n\n".replace("\n", "\r\n").encode("utf-8-sig"),
        f"{HEADER}0,1,1234567,1000\n1,0,0,12\n".replace(",", "\t").encode("utf-16"),
        f'{HEADER}"0","1","1,234,567","1,000"\n1.0,0,0,12.0\n'.encode(),
        f"{HEADER}0,1,1.234567E+06,1 000\n1,0,0,12\n".encode(),
        "sep=;\nMärz\nOutput Tokens;Note;MINUTE;prompt-tokens\n1.000;a, b;0;1.234.567\n12,0;;1;0\n".encode("cp1252"),
        "minute;durée;prompt_tokens;output_tokens\r0;1;1\xa0234\xa0567;1\xa0000\r1;1;0;12\r".encode("cp1252"),
    ],
)
def test_spreadsheet_formats_give_the_same_work(content: bytes, tmp_path: Path) -> None:
    (file := tmp_path / "load.csv").write_bytes(content)
    assert read_trace(file) == [1_238_567, 48]


@pytest.mark.parametrize(
    "row",
    [
        *('2,1,"1,234",5', "2,1,1.234,5", "2,1,1,234,5", "2,1,5", "2,1,,5", '2,1,5,"5'),
        *("1,1,5,5", "3,1,5,5", "1.5,1,5,5", "Total,1,5,5"),
        *("2,1,-5,5", "2,-1,5,5", "2,1,NaN,5", "2,1,inf,5", "2,1,1e999,5"),
    ],
)
def test_an_ambiguous_or_invalid_row_is_refused_with_its_line(row: str) -> None:
    with pytest.raises(TextFileError) as error:
        parse_trace(f"{HEADER}0,1,5,5\n1,1,5,5\n\n{row}\n")
    assert error.value.line == 5


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("", 1),
        (HEADER, 1),
        ("title\nminute,prompt_tokens\n0,1\n", 2),
        ("minute,prompt_tokens,output_tokens,Minute\n0,1,1,0\n", 1),
        (f"{HEADER}0,0,0,0\n1,0,0,0\n", 2),
        (f'{HEADER}0,1,0.5,1\n1,1,"0,5",1\n', 3),
        ('minute,prompt_tokens,output_tokens,note\n0,1,1,"open\n1,1,1,\n', 2),
    ],
)
def test_an_invalid_file_is_refused_with_a_line(text: str, line: int) -> None:
    with pytest.raises(TextFileError) as error:
        parse_trace(text)
    assert error.value.line == line


START = 1_796_083_200
LOAD = [600] * 30 + [150] * 30
PROMPTS, OUTPUTS = "vllm:prompt_tokens_total", "vllm:generation_tokens_total"


def shape(work):
    return [round(amount / max(work), 6) for amount in work]


def counter(load, restart_at=None):
    """The first sample has no predecessor, so it is read as the second."""
    return [sum(load[restart_at if restart_at and n >= restart_at else 0 : n + 1]) for n in range(len(load))]


@pytest.mark.parametrize(
    "stamp",
    [
        lambda at: datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S"),
        lambda at: datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%dT%H:%M:%S.000Z"),
        lambda at: at,
        lambda at: at * 1000,
        lambda at: at * 10**6,
        lambda at: f"{at / 86400 + 25569:.6f}",
    ],
)
@pytest.mark.parametrize("minutes", [1, 5])
@pytest.mark.parametrize(
    ("header", "convert"),
    [
        ('"Time","prompt_tokens","output_tokens"', list),
        (f'"Time","sum(increase({PROMPTS}[1m]))","sum(increase({OUTPUTS}[1m]))"', list),
        (f"Time,{PROMPTS},{OUTPUTS}", counter),
        (f"Time,{PROMPTS},{OUTPUTS}", lambda load: counter(load, restart_at=4)),
    ],
)
def test_exports_of_monitoring_give_the_same_load(stamp, minutes, header, convert):
    rows = (f"{stamp(START + 60 * minutes * n)},{value},{value}" for n, value in enumerate(convert(LOAD[::minutes])))
    assert shape(parse_trace("\n".join((header, *rows)))) == shape(LOAD)


@pytest.mark.parametrize(
    "times",
    [
        ("12/3/2026 00:00:00", "12/3/2026 01:00:00"),
        ("08:00", "08:05"),
        ("0", "1"),
        ("0.041667", "0.083333"),
        ("202612030800", "202612030801"),
        ("2026120308", "2026120309"),
        ("20261203080000", "20261203080100"),
    ],
)
def test_time_of_uncertain_unit_is_refused_with_the_accepted_forms(times):
    with pytest.raises(TextFileError, match="2026-12-01 08:30:00"):
        parse_trace("\n".join(("Time,prompt_tokens,output_tokens", *(f"{at},5,1" for at in times))))


@pytest.mark.parametrize(("column", "first", "step"), [("minute", START, 60), ("minute", 46359, 1), ("second", 0, 60)])
def test_unit_of_a_time_follows_from_its_size_and_then_from_its_column(column, first, step):
    rows = (f"{first + step * n},5,1" for n in range(30))
    assert len(parse_trace("\n".join((f"{column},prompt_tokens,output_tokens", *rows)))) == 30


def test_counters_under_the_name_of_a_load_are_refused():
    rows = (f"{minute},{1000 * (minute + 1)},{100 * (minute + 1)}" for minute in range(1440))
    with pytest.raises(TextFileError, match="increase"):
        parse_trace("\n".join(("minute,prompt_tokens,output_tokens", *rows)))


def test_range_query_of_prometheus_is_summed_over_its_series(tmp_path):
    def series(name, engine, values):
        samples = [[START + 15 * n, str(value)] for n, value in enumerate(values)]
        return {"metric": {"__name__": name, "engine": engine}, "values": samples}

    quarters = [amount for amount in LOAD for _ in range(4)]
    result = [series(name, "0", counter(quarters)) for name in (PROMPTS, OUTPUTS)]
    result += [series(name, "1", counter(quarters, restart_at=50)) for name in (PROMPTS, OUTPUTS)]
    (file := tmp_path / "load.json").write_text(json.dumps({"status": "success", "data": {"result": result}}))
    assert shape(read_trace(file)) == shape(LOAD)
    file.write_text(json.dumps(result[:1]))
    with pytest.raises(ConfigError, match="output_tokens"):
        read_trace(file)
