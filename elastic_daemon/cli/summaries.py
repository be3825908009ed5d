"""One-line summaries of the objects in `/health`."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units: `7 s`, `3 m 12 s`, `2 h 5 m`, `4 d 1 h`."""
    remainder = max(0, int(seconds))
    parts: list[str] = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, remainder = divmod(remainder, size)
        if count or parts or unit == "s":
            parts.append(f"{count} {unit}")
    return " ".join(parts[:2])


def format_recovery(report: Mapping[str, Any]) -> str:
    """Format a recovery report from `/health` as one line."""
    verb = "with" if report["kind"] == "grow" else "lost"
    ranks = f", {verb} rank {', '.join(map(str, report['ranks']))}" if report["ranks"] else ""
    phases = ", ".join(f"{phase} {seconds * 1000:.1f}" for phase, seconds in report["seconds"].items())
    line = f"{report['kind']} to epoch {report['epoch']}{ranks} ({report['cause']}): {phases} ms"
    if counts := report.get("requests"):
        line += "; requests: " + ", ".join(f"{count} {outcome}" for outcome, count in counts.items())
    if any((tokens := report.get("tokens", {})).values()):
        line += "; tokens: " + ", ".join(f"{count} {how}" for how, count in tokens.items())
    return line


def format_autoscale(state: Mapping[str, Any]) -> str:
    """Format the `autoscale` object of `/health` as one line."""
    demand = "unknown" if state["demand_ranks"] is None else f"{state['demand_ranks']:.1f} ranks"
    return (
        f"autoscale {state['mode']}{'' if state['enabled'] else ' (paused)'}: demand {demand}, size {state['ranks']} "
        f"({state['min_ranks']} to {state['max_ranks']}), recommended {state['recommended_ranks']}, "
        f"{state['gpu_hours_saved']:.2f} GPU-hours saved{'; ' if state['reason'] else ''}{state['reason']}"
    )


def format_time(iso_time: str, now: datetime) -> str:
    time = datetime.fromisoformat(iso_time)
    return f"{time:%Y-%m-%d %H:%M:%S} UTC ({format_duration((now - time).total_seconds())} ago)"


def format_exit(last_exit: Mapping[str, Any], now: datetime) -> str:
    code = "" if last_exit["code"] is None else f", status {last_exit['code']}"
    return f"{format_time(last_exit['time'], now)}{code}: {last_exit['reason']}"
