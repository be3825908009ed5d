"""Plot the inter-token latency of every stream while one rank is killed and rejoins.

The daemon serves the bundled model on four CPU ranks. The plot is written only if no stream was lost or changed.
"""

import argparse
import asyncio
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from xml.sax.saxutils import escape

from bench.lib.cli import make_base_parser
from bench.lib.deployment import RUN_TIMEOUT_S, run_reference, run_with_daemon, under_load
from bench.lib.group_changes import ChangeKind, rank_rejoined
from bench.lib.load_generator import FaultTrigger
from bench.lib.report import Machine, Report, load_average, run_benchmark
from bench.recovery.kill_plan import RANKS
from elastic_daemon.cli.drill.daemon import DaemonHandle, open_rank_processes
from elastic_daemon.cli.drill.load import run_streams
from elastic_daemon.cli.drill.report import StreamResult

STREAMS, TOKENS = 16, 500
VICTIM = 1
KILL_AT = 0.25
"""The fraction of all tokens after which the rank is killed. It leaves time for the rejoin."""
MARGIN_S = 3.0
"""The time that is plotted before the kill and after the rejoin."""

WIDTH, HEIGHT = 860, 380
LEFT, RIGHT, TOP, BOTTOM = 64, 840, 84, 332
"""The edges of the plot area, in pixels."""

Point = tuple[float, float]
"""One token: its arrival in seconds after the kill, and its inter-token latency in milliseconds."""


@dataclass
class Timeline(Report):
    """The tokens of all streams, and `markers`: labelled times in seconds after the kill."""

    points: list[Point] = field(default_factory=list)
    markers: dict[str, float] = field(default_factory=dict)

    def tables(self) -> list[str]:
        return [summary(self.points)] if self.points else []


def token_latencies(streams: Sequence[StreamResult], killed_at: float) -> list[Point]:
    """Return a point for each token but the first of its stream, whose latency is the TTFT."""
    pairs = (pair for stream in streams for pair in pairwise(stream.arrivals))
    return [(arrival - killed_at, (arrival - previous) * 1000) for previous, arrival in pairs]


def summary(points: Sequence[Point]) -> str:
    before = [latency for seconds, latency in points if seconds < 0]
    after = [latency for seconds, latency in points if seconds >= 0]
    return (
        f"ITL before the kill: median {median(before):.0f} ms, max {max(before):.0f} ms. "
        f"After it: median {median(after):.0f} ms, max {max(after):.0f} ms."
    )


def ticks(low: float, high: float) -> list[float]:
    """Return at most about ten round values that cover `low` to `high`."""
    magnitude = 10.0 ** math.floor(math.log10((high - low) / 10))
    step = next(factor * magnitude for factor in (1, 2, 5, 10) if (high - low) / (factor * magnitude) <= 10)
    return [index * step for index in range(math.floor(low / step), math.ceil(high / step) + 1)]


def render_svg(points: Sequence[Point], markers: Mapping[str, float], captions: Sequence[str]) -> str:
    """Draw a scatter plot with a vertical line for each marker, and the captions above it."""
    times = [*(seconds for seconds, _ in points), *markers.values()]
    x_ticks, y_ticks = ticks(min(times), max(times)), ticks(0, max(latency for _, latency in points))

    def x(seconds: float) -> int:
        return round(LEFT + (RIGHT - LEFT) * (seconds - x_ticks[0]) / (x_ticks[-1] - x_ticks[0]))

    def y(latency: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * latency / y_ticks[-1])

    def text(left: float, baseline: float, content: str, attributes: str = "") -> str:
        return f'<text x="{left:g}" y="{baseline:g}" {attributes}>{escape(content)}</text>'

    def elements() -> Iterator[str]:
        yield f'<rect width="{WIDTH}" height="{HEIGHT}" fill="#fff"/>'
        for line, caption in enumerate(captions):
            yield text(LEFT, 18 + 16 * line, caption, "" if line else 'font-weight="bold"')
        for tick in y_ticks:
            yield f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#ddd"/>'
            yield text(LEFT - 6, y(tick) + 4, f"{tick:g}", 'text-anchor="end"')
        for tick in x_ticks:
            yield text(x(tick), BOTTOM + 16, f"{tick:g}", 'text-anchor="middle"')
        yield text((LEFT + RIGHT) / 2, HEIGHT - 12, "seconds after the kill", 'text-anchor="middle"')
        yield text(-(TOP + BOTTOM) / 2, 20, "inter-token latency, ms", 'text-anchor="middle" transform="rotate(-90)"')
        for label, seconds in markers.items():
            yield f'<path d="M{x(seconds)} {TOP - 4}V{BOTTOM}" stroke="#c0392b" stroke-dasharray="4 3"/>'
            anchor = "start" if seconds > 0 else "end"  # Labels point away from each other.
            yield text(x(seconds), TOP - 9, label, f'text-anchor="{anchor}" fill="#c0392b"')
        # Zero-length segments with round caps are dots, at a fraction of the size of <circle> elements.
        dots = "".join(f"M{px} {py}h0" for px, py in sorted({(x(seconds), y(ms)) for seconds, ms in points}))
        yield f'<path id="tokens" d="{dots}" stroke="#1f6fb2" stroke-width="3" stroke-linecap="round"/>'

    attributes = f'viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="12" fill="#222"'
    return "\n".join((f'<svg xmlns="http://www.w3.org/2000/svg" {attributes}>', *elements(), "</svg>\n"))


async def measure(report: Timeline, daemon: DaemonHandle) -> None:
    reference = await run_reference(daemon, STREAMS, TOKENS)
    prompts = [stream.prompt for stream in reference]
    streams: list[StreamResult] = []

    async def stream_through_kill() -> float:
        with open_rank_processes(await daemon.health(), [VICTIM]) as (victim,):
            kill = FaultTrigger(victim.kill, KILL_AT * STREAMS * TOKENS)
            async with asyncio.timeout(RUN_TIMEOUT_S):
                streams.extend(await run_streams(daemon.url, prompts, TOKENS, kill.on_tokens))
        return kill.fired_at

    async with under_load(daemon, (), RANKS) as deployment:
        change = await deployment.measure_change(
            ChangeKind.REJOIN, stream_through_kill, f"kill of rank {VICTIM}", rank_rejoined(VICTIM)
        )
    report.outcome.record_all(reference, streams)
    rejoin_s = change.completed_at - change.started_at
    points = token_latencies(streams, change.started_at)
    report.points = [point for point in points if -MARGIN_S <= point[0] <= rejoin_s + MARGIN_S]
    report.markers = {"SIGKILL": 0.0, "rank rejoins": rejoin_s}


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("recovery_plot", __doc__)
    parser.add_argument("output", type=Path, metavar="FILE", help="the SVG file to write")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    report, machine, load = Timeline(), Machine.detect(), load_average()
    work = run_with_daemon(report, "kill and rejoin", RANKS, partial(measure, report), ("--restore", "auto"))
    if status := run_benchmark(report, work, args.json):
        return status
    versions = ", ".join(f"{name} {version}" for name, version in machine.versions.items())
    captions = (
        f"tiny-moe in float32, {RANKS} CPU ranks, {STREAMS} streams: none lost or changed",
        f"{machine.cores} cores ({machine.processor}), {versions}; load average {load} before the run",
        summary(report.points),
    )
    args.output.write_text(render_svg(report.points, report.markers, captions), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
