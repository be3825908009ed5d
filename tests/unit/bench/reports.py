"""Helpers for checking benchmark reports."""

from rich.console import Console

from bench.lib.report import Report, render_report


def missed_targets(report: Report) -> list[tuple[float, float]]:
    """Return the limit and the rounded value of each target that was measured and missed."""
    return [(t.limit, round(t.value, 6)) for t in report.thresholds() if t.value is not None and not t.met]


def render(report: Report) -> str:
    console = Console(width=200)
    with console.capture() as capture:
        console.print(render_report(report))
    return capture.get()
