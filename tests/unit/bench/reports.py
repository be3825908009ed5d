"""What people read of a benchmark."""

from __future__ import annotations

from rich.console import Console

from bench.lib.report import Report, render_report


def shown(report: Report) -> str:
    console = Console(width=200)
    with console.capture() as capture:
        console.print(render_report(report))
    return capture.get()
