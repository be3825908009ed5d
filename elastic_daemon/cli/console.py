"""What the commands and the benchmarks print with: a console, durations, and recoveries in one line."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rich.console import Console

PIPE_WIDTH = 250
"""Columns of the output where it goes to no terminal."""


def make_console(*, stderr: bool = False) -> Console:
    console = Console(stderr=stderr, highlight=False)
    if not console.is_terminal:
        console.width = PIPE_WIDTH
    return console


def format_duration(seconds: float) -> str:
    """A duration in its two largest units: `7 s`, `3 m 12 s`, `2 h 5 m`, `4 d 1 h`."""
    left = max(0, int(seconds))
    parts: list[str] = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, left = divmod(left, size)
        if count or parts or unit == "s":
            parts.append(f"{count} {unit}")
    return " ".join(parts[:2])


def format_recovery(report: Mapping[str, Any]) -> str:
    """One recovery of `/health` in one line."""
    how = "with" if report["kind"] == "grow" else "lost"
    ranks = f", {how} rank {', '.join(map(str, report['ranks']))}" if report["ranks"] else ""
    phases = ", ".join(f"{phase} {seconds * 1000:.1f}" for phase, seconds in report["seconds"].items())
    line = f"{report['kind']} to epoch {report['epoch']}{ranks} ({report['cause']}): {phases} ms"
    if counts := report.get("requests"):
        line += "; requests: " + ", ".join(f"{number} {how}" for how, number in counts.items())
    return line
