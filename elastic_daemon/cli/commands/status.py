"""The commands that talk to a running daemon: `status`, `events` and `drill`; and two that need none."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any, NoReturn, TypeVar

import httpx
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text
from tenacity import RetryCallState, Retrying, retry_if_exception_type, stop_after_delay, wait_exponential

from elastic_daemon.cli.client import REQUEST_TIMEOUT_S, DaemonEndpoint
from elastic_daemon.cli.console import format_duration, format_recovery, make_console
from elastic_daemon.errors import DaemonUnreachable

SERVING_STATUSES = ("ok", "degraded", "recovering")
"""Statuses in which clients are served, if need be after a short wait."""

RECONNECT_TIMEOUT_S = 60.0
"""`events --follow` gives up on a daemon that has not answered for this long."""

RECONNECT_DELAY_S = 0.2

STATUS_STYLES = {"ok": "bold green", "degraded": "bold yellow", "recovering": "bold yellow", "active": "green"}
BAD_STYLE = "bold red"

T = TypeVar("T")


def run_status(arguments: argparse.Namespace) -> int:
    """Show what `/health` says. Returns 0 while clients are served, else 1."""
    if arguments.watch is not None:
        watch_status(DaemonEndpoint.from_arguments(arguments), arguments.watch, as_json=arguments.json)
    body = DaemonEndpoint.from_arguments(arguments).health()
    if arguments.json:
        print(json.dumps(body, indent=2))
    else:
        make_console().print(render_status(body, datetime.now(UTC)))
    return 0 if body["status"] in SERVING_STATUSES else 1


def watch_status(target: DaemonEndpoint, interval_s: float, *, as_json: bool) -> NoReturn:
    """Show it again and again: in place on a terminal, one below the other elsewhere; with `as_json` a line each.

    A daemon that answers no more is waited for, as long as it takes.

    Raises:
        DaemonUnreachable: it does not answer at the start.
    """
    console = make_console()
    body = target.health()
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
                body = target.health()
            except DaemonUnreachable as error:
                body = {"status": "unreachable", "reason": str(error)}


def render_status(body: Mapping[str, Any], now: datetime) -> Group:
    """What `status` prints. `body` may lack everything but the status while the daemon starts."""
    if body.keys() == {"status"}:
        return Group(
            _render_header(body), Text("the daemon tells more to those who give one of its keys in ELASTIC_API_KEY")
        )
    parts: list[Text | Table] = [_render_header(body), _render_summary(body)]
    if ranks := body.get("ranks"):
        parts.append(_rank_table(ranks, now))
    if report := body.get("last_recovery"):
        parts.append(Text(f"last recovery: {format_recovery(report)}"))
    return Group(*parts)


def _render_header(body: Mapping[str, Any]) -> Text:
    line = Text(body["status"], style=STATUS_STYLES.get(body["status"], BAD_STYLE))
    return line.append(f": {body['reason']}", style="default not bold") if body.get("reason") else line


def _render_summary(body: Mapping[str, Any]) -> Text:
    facts = [f"model {body.get('model', '-')}", f"epoch {body.get('epoch', 0)}"]
    if size := body.get("data_parallel_size"):
        facts.append(f"ranks {size['active']}/{size['target']} active")
        facts.append(f"expert safety {_or_dash(body['expert_safety'])}")
        losses = body["survivable_losses"]
        facts.append("too few to serve" if losses == -1 else f"survivable losses {_or_dash(losses)}")
        facts.append(f"in flight {body['in_flight']}")
    return Text(" · ".join(facts))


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


def _or_dash(value: object) -> str:
    return "-" if value is None else str(value)


def run_events(arguments: argparse.Namespace) -> int:
    """Print what happened, one line per event; with `--follow` for as long as the daemon lives."""
    target = DaemonEndpoint.from_arguments(arguments)
    happened = follow_events(target) if arguments.follow else iter(target.events())
    for event in happened:
        print(format_event(event), flush=arguments.follow)
    return 0


def format_event(event: Mapping[str, Any]) -> str:
    """`time event field=value ...`; values that are no plain words are written as JSON."""
    at = datetime.fromtimestamp(event["time"], UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    fields = (f"{name}={_format_value(value)}" for name, value in event.items() if name not in ("id", "time", "event"))
    return " ".join((at, event["event"], *fields))


def _format_value(value: object) -> str:
    if isinstance(value, str) and value and not any(c.isspace() or c in "\"'=" for c in value):
        return value
    return json.dumps(value, ensure_ascii=False)


def follow_events(target: DaemonEndpoint) -> Iterator[dict[str, Any]]:
    """All events from the first that the daemon still has. Reconnects when the stream breaks, and repeats none.

    Raises:
        AnswerRefused: it wants a key, or takes no more readers.
        DaemonUnreachable: it does not answer at the start, or for `RECONNECT_TIMEOUT_S` later on.
    """
    last: dict[str, Any] | None = None
    target.health()
    while True:
        for event in _stream_events(target, last["id"] if last else 0):
            last = event
            yield event
        time.sleep(RECONNECT_DELAY_S)
        if last is None:
            _retry_until_reachable(target.health)
        elif _retry_until_reachable(partial(_is_restarted, target, last)):
            last = None


def _retry_until_reachable(request: Callable[[], T]) -> T:
    def say(state: RetryCallState) -> None:
        if state.attempt_number == 1:
            print("elastic-daemon: the daemon does not answer any more, waiting for it", file=sys.stderr)

    return Retrying(
        retry=retry_if_exception_type(DaemonUnreachable),
        wait=wait_exponential(multiplier=0.1, max=5),
        stop=stop_after_delay(RECONNECT_TIMEOUT_S),
        before_sleep=say,
        reraise=True,
    )(request)


def _is_restarted(target: DaemonEndpoint, last: Mapping[str, Any]) -> bool:
    """Whether another daemon answers by now, which numbers its events anew."""
    same = [event for event in target.events(last["id"] - 1) if event["id"] == last["id"]]
    return not same or bool(same[0]["time"] != last["time"])


def _stream_events(target: DaemonEndpoint, since: int) -> Iterator[dict[str, Any]]:
    """Events after `since` until the connection ends, for whatever reason.

    Raises AnswerRefused; on the way (`since` > 0) only where asking again would not help.
    """
    headers = {"Accept": "text/event-stream", "Last-Event-ID": str(since)}
    try:
        with (
            target.client(httpx.Timeout(REQUEST_TIMEOUT_S, read=None)) as client,
            client.stream("GET", f"{target.base_url}/events", headers=headers) as answer,
        ):
            if answer.is_client_error or (answer.is_error and since == 0):
                answer.read()
                raise target.refused_error("/events", answer)
            for line in answer.iter_lines():
                if line.startswith("data:"):
                    yield json.loads(line.removeprefix("data:"))
    except httpx.TransportError:
        return


def run_drill(arguments: argparse.Namespace) -> int:
    """Break a rank under load and say what clients saw of it. Returns 0 if nothing was lost or changed, else 1."""
    from elastic_daemon.cli.drill.command import run_drill_command as run

    return run(arguments)


def run_plan(arguments: argparse.Namespace) -> int:
    """Say which redundancy buys what. Asks no daemon. Returns 0 if something can be recommended, else 1."""
    from elastic_daemon.cli.commands.plan import run_plan as run

    return run(arguments)


def run_completion(arguments: argparse.Namespace) -> int:
    """Print what completes commands and flags in a shell."""
    from elastic_daemon.cli import make_parser
    from watchdog.system.completion import generate_completion as script

    sys.stdout.write(script(make_parser(), arguments.shell))
    return 0


def run_agent_command(arguments: argparse.Namespace) -> int:
    from elastic_daemon.cli.commands.agent import run_agent  # half of the daemon: no other command waits for it

    return run_agent(arguments)


COMMANDS: dict[str, Callable[[argparse.Namespace], int]] = {
    "status": run_status,
    "events": run_events,
    "drill": run_drill,
    "plan": run_plan,
    "completion": run_completion,
    "agent": run_agent_command,
}
