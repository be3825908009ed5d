"""`elastic-daemon status`: shows `/health`, once or repeatedly."""

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from elastic_daemon.cli.client import DaemonEndpoint
from elastic_daemon.cli.console import make_console
from elastic_daemon.cli.summaries import format_autoscale, format_duration, format_exit, format_recovery, format_time
from elastic_daemon.errors import DaemonUnreachable
from watchdog.system.terminal import escape_strings

SERVING_STATUSES = ("ok", "degraded", "recovering")
"""Statuses in which clients are served, possibly after a short wait. Not imported from the controller (numpy)."""

DOWN = "down"

STATUS_STYLES = {"ok": "bold green", "degraded": "bold yellow", "recovering": "bold yellow", "active": "green"}
BAD_STYLE = "bold red"


def run_status(args: argparse.Namespace) -> int:
    """Print the daemon's health. Return 0 if it serves clients, else 1."""
    endpoint = DaemonEndpoint.from_arguments(args)
    if args.watch is not None:
        watch_status(partial(_fetch_health, endpoint, args.state_dir), args.watch, as_json=args.json)
    body = _fetch_health(endpoint, args.state_dir)
    if args.json:
        print(json.dumps(body, indent=2))
    else:
        make_console().print(render_status(body, datetime.now(UTC)))
    return 0 if body["status"] in SERVING_STATUSES else DaemonUnreachable.exit_code if body["status"] == DOWN else 1


def _fetch_health(endpoint: DaemonEndpoint, state_dir: Path | None) -> dict[str, Any]:
    """For a daemon that is down, return what it has left on disk. Raise DaemonUnreachable if there is nothing."""
    try:
        return endpoint.health()
    except DaemonUnreachable as error:
        if not endpoint.is_stopped:
            raise
        from elastic_daemon.cli.stored_history import find_history  # slow to import

        if (stored := find_history(state_dir, endpoint)) is None:
            raise
        last_fault = stored.health.get("last_fault")
        return {"status": DOWN, "reason": str(error), "last_exit": stored.last_exit, "last_fault": last_fault}


def watch_status(fetch: Callable[[], dict[str, Any]], interval_s: float, *, as_json: bool) -> NoReturn:
    """Print the status repeatedly, in place on a terminal. Only the first request can raise DaemonUnreachable."""
    console = make_console()
    body = fetch()
    with contextlib.ExitStack() as stack:
        live = stack.enter_context(Live(console=console, auto_refresh=False)) if console.is_terminal else None
        while True:
            now = datetime.now(UTC)
            if as_json:
                print(json.dumps(body, separators=(",", ":")), flush=True)
            elif live is not None:
                live.update(Group(Text(f"{now:%H:%M:%S} UTC"), render_status(body, now)), refresh=True)
            else:
                console.print(Group(Text(f"{now:%Y-%m-%dT%H:%M:%SZ}"), render_status(body, now)))
                sys.stdout.flush()
            time.sleep(interval_s)
            try:
                body = fetch()
            except DaemonUnreachable as error:
                body = {"status": "unreachable", "reason": str(error)}


def render_status(body: Mapping[str, Any], now: datetime) -> Group:
    """Render a `/health` response. During startup, any field but the status may be missing."""
    body = escape_strings(body)
    if body.keys() == {"status"}:
        return Group(_render_header(body), Text("for details, set ELASTIC_API_KEY to one of the daemon's keys"))
    parts: list[Text | Table] = [_render_header(body)]
    if gateway := body.get("gateway"):
        parts += _render_gateway(gateway, now)
    if "model" in body:
        parts.append(_render_summary(body))
    if version := body.get("version"):
        parts.append(Text(f"version {version}, weights {_or_dash(body['weights'])}"))
    if pending := body.get("needs_restart"):
        parts.append(Text(f"changed settings that need a restart: {', '.join(pending)}", style="yellow"))
    if autoscale := body.get("autoscale"):
        parts.append(Text(format_autoscale(autoscale)))
    if ranks := body.get("ranks"):
        parts.append(_rank_table(ranks, now))
        if checks := [row["integrity"] for row in ranks if row.get("integrity")]:
            parts.append(_render_checks(checks, now))
    for state in ("out", "suspect"):
        parts += (Text(f"{gpu} is {state}: {why}", "yellow") for gpu, why in body.get(f"gpus_{state}", {}).items())
    if fault := body.get("last_fault"):
        pause = f"{format_time(fault['ended'], now)}, clients waited up to {fault['longest_wait_s']:.2f} s"
        parts.append(Text(f"last fault{_name_daemon(fault)}: {pause}: {fault['cause']}", "yellow"))
    if report := body.get("last_recovery"):
        parts.append(Text(f"last recovery: {format_recovery(report)}"))
    if last_exit := body.get("last_exit"):
        style = "" if last_exit["code"] == 0 else "yellow"
        parts.append(Text(f"last exit{_name_daemon(last_exit)}: {format_exit(last_exit, now)}", style))
    return Group(*parts)


def _name_daemon(incident: Mapping[str, Any]) -> str:
    return f" of {incident['daemon']}" if "daemon" in incident else ""


def _render_header(body: Mapping[str, Any]) -> Text:
    line = Text(body["status"], style=STATUS_STYLES.get(body["status"], BAD_STYLE))
    return line.append(f": {body['reason']}", style="default not bold") if body.get("reason") else line


def _render_gateway(gateway: Mapping[str, Any], now: datetime) -> list[Text | Table]:
    table = Table("daemon", "state", "weight", "in flight", "reason", box=None, pad_edge=False, header_style="bold")
    for row in gateway["daemons"]:
        state = Text(row["state"], style=STATUS_STYLES.get(row["state"], BAD_STYLE))
        table.add_row(
            Text(row["url"]), state, f"{row['weight']:g}", str(row["in_flight"]), Text(_or_dash(row["reason"]))
        )
    counts = Text(f"requests: {gateway['held']} held now; {gateway['moved']} moved and {gateway['lost']} lost so far")
    if hold := gateway["last_hold"]:
        counts.append(f"\nlast hold: {format_time(hold['ended'], now)}, for {hold['seconds']:g} s")
    return [table, counts, *([Text(f"\ndaemon {gateway['shown']}:", "bold")] if gateway["shown"] else ())]


def _render_summary(body: Mapping[str, Any]) -> Text:
    facts = [f"model {body.get('model', '-')}", f"epoch {body.get('epoch', 0)}"]
    if size := body.get("data_parallel_size"):
        facts.append(f"ranks {size['active']}/{size['target']} active")
        facts.append(f"expert safety {_or_dash(body['expert_safety'])}")
        losses = body["survivable_losses"]
        facts.append("too few to serve" if losses == -1 else f"survivable losses {_or_dash(losses)}")
        facts.append(f"in flight {body['in_flight']}")
    return Text((" | " if make_console().options.ascii_only else " · ").join(facts))


def _rank_table(ranks: list[dict[str, Any]], now: datetime) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in ("rank", "state", "gpu", "pids", "since", "in flight", "reason"):
        table.add_column(column, justify="right" if column in ("rank", "since", "in flight") else "left")
    for row in ranks:
        table.add_row(
            str(row["rank"]),
            Text(row["state"], style=STATUS_STYLES.get(row["state"], "yellow")),
            Text(_or_dash(" ".join(row.get("gpus") or ()) or row["gpu"])),
            ", ".join(map(str, row["pids"])) or "-",
            format_duration((now - datetime.fromisoformat(row["since"])).total_seconds()),
            str(row["in_flight"]),
            Text(_or_dash(row["reason"])),
        )
    return table


def _render_checks(checks: list[dict[str, Any]], now: datetime) -> Text:
    """Describe the integrity checks of the rank that is furthest behind."""
    age_s = (now - min(datetime.fromisoformat(check["last_check"]) for check in checks)).total_seconds()
    period_s = max(check["period_s"] for check in checks)
    return Text(f"integrity checks: every {format_duration(period_s)}, last passed {format_duration(age_s)} ago")


def _or_dash(value: object) -> str:
    return "-" if value is None else str(value)
