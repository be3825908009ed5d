"""The commands that give orders to a running daemon: `scale`, `drain`, `exclude`, `release` and `automation`.

Orders are given without waiting and then followed: a connection that breaks meanwhile costs nothing, and there is
something to see. Progress goes to standard error, the outcome to standard output.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import httpx
from rich.status import Status
from rich.text import Text

from elastic_daemon.cli.client import REQUEST_TIMEOUT_S, DaemonEndpoint
from elastic_daemon.cli.console import make_console
from elastic_daemon.errors import DaemonUnreachable, OperationUnavailable
from elastic_daemon.settings.schema import admin_key_header

POLL_INTERVAL_S = 0.2

ROLLBACK_GRACE_S = 60.0
"""How much longer than the order's deadline to follow it: undoing takes time too."""

UNREACHABLE_TIMEOUT_S = 30.0
"""A daemon that has not answered for so long while an operation is followed is gone."""

UPGRADE_TIMEOUT_S = 90.0
"""The new version imports all it needs before it says that it is ready."""

EXIT_FAILED = 1
EXIT_BAD_ARGUMENTS = 2


@dataclass(frozen=True)
class AdminResponse:
    status: int
    body: dict[str, Any]

    @property
    def error(self) -> str:
        told = self.body.get("error")
        return str(told.get("message", told)) if isinstance(told, dict) else str(told or f"HTTP status {self.status}")


class AdminClient:
    """A daemon that takes orders at `target`."""

    def __init__(self, target: DaemonEndpoint, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        self._target = target
        self._timeout_s = timeout_s

    def post(self, path: str, body: Mapping[str, Any]) -> AdminResponse:
        """Raises DaemonUnreachable."""
        return self._request("POST", path, body)

    def get(self, path: str) -> AdminResponse:
        """Raises DaemonUnreachable."""
        return self._request("GET", path, None)

    def _request(self, method: str, path: str, body: Mapping[str, Any] | None) -> AdminResponse:
        target = self._target
        try:
            with target.client(headers=admin_key_header(), timeout=self._timeout_s) as client:
                answer = client.request(method, target.base_url + path, json=body)
                told = answer.json()
        except (httpx.TransportError, httpx.InvalidURL) as error:
            raise target.unreachable_error(error, mutating=method == "POST") from error
        except ValueError as error:
            raise target.unreachable_error(f"the answer to {path} is not JSON") from error
        if not isinstance(told, dict):
            raise target.unreachable_error(f"the answer to {path} is none of this daemon's")
        return AdminResponse(answer.status_code, told)


def run_scale(arguments: argparse.Namespace) -> int:
    body = {"new_data_parallel_size": arguments.ranks}
    if arguments.retire is not None:
        body["retire_ranks"] = arguments.retire
    return _run_operation(arguments, "/scale_elastic_ep", body)


def run_drain(arguments: argparse.Namespace) -> int:
    return _run_operation(arguments, f"/ranks/{arguments.rank}/drain", {})


def run_exclude(arguments: argparse.Namespace) -> int:
    return _run_operation(arguments, f"/ranks/{arguments.rank}/exclude", {})


def run_release(arguments: argparse.Namespace) -> int:
    if isinstance(arguments.what, int):
        return _run_operation(arguments, f"/ranks/{arguments.what}/release", {})
    answer = AdminClient(DaemonEndpoint.from_arguments(arguments)).post(f"/gpus/{arguments.what}/release", {})
    return _print_response(answer, arguments.json, lambda body: body["message"])


def run_automation(arguments: argparse.Namespace) -> int:
    orders = AdminClient(DaemonEndpoint.from_arguments(arguments))
    if arguments.switch is None:
        answer = orders.get("/automation")
    else:
        answer = orders.post("/automation", {"enabled": arguments.switch == "on"})
    return _print_response(answer, arguments.json, lambda body: f"automation is {'on' if body['enabled'] else 'off'}")


def run_upgrade(arguments: argparse.Namespace) -> int:
    answer = AdminClient(DaemonEndpoint.from_arguments(arguments), UPGRADE_TIMEOUT_S).post("/upgrade", {})
    return _print_response(answer, arguments.json, lambda body: body["message"])


OPERATION_COMMANDS: dict[str, Callable[[argparse.Namespace], int]] = {
    "scale": run_scale,
    "drain": run_drain,
    "exclude": run_exclude,
    "release": run_release,
    "automation": run_automation,
    "upgrade": run_upgrade,
}


def _run_operation(arguments: argparse.Namespace, path: str, body: Mapping[str, Any]) -> int:
    orders = AdminClient(DaemonEndpoint.from_arguments(arguments))
    limit = {} if arguments.timeout is None else {"drain_timeout": arguments.timeout}
    answer = orders.post(path, {**body, **limit, "wait": False})
    if answer.status != 200:
        return _print_error(answer, arguments.json)
    id_, timeout_s = answer.body["operation_id"], limit.get("drain_timeout", math.inf)
    try:
        report = (
            _fetch_report(orders, id_)
            if arguments.no_wait
            else follow_operation(orders, id_, timeout_s + ROLLBACK_GRACE_S)
        )
    except KeyboardInterrupt:
        print(f"elastic-daemon: operation {id_} goes on without you", file=sys.stderr)
        raise
    if arguments.json:
        print(json.dumps(report, indent=2))
    else:
        print(format_operation(report))
    return 0 if report["state"] in ("done", "running") and (arguments.no_wait or report["ended"]) else EXIT_FAILED


def follow_operation(client: AdminClient, operation_id: str, timeout_s: float) -> dict[str, Any]:
    """Show how an operation gets on until it ends. The last report, be it of a running one, after `timeout_s`.

    Raises:
        DaemonUnreachable: the daemon has not answered for `UNREACHABLE_TIMEOUT_S`.
        OrderUnanswered: it does not know the operation any more.
    """
    deadline = time.monotonic() + timeout_s
    answered = time.monotonic()
    report: dict[str, Any] | None = None
    with _progress_display() as show:
        while True:
            try:
                report = _fetch_report(client, operation_id)
                answered = time.monotonic()
            except DaemonUnreachable:
                if time.monotonic() - answered > UNREACHABLE_TIMEOUT_S:
                    raise
            if report is not None:
                if report["ended"] or time.monotonic() > deadline:
                    return report
                show(_format_progress(report))
            time.sleep(POLL_INTERVAL_S)


def _fetch_report(client: AdminClient, operation_id: str) -> dict[str, Any]:
    """Raises DaemonUnreachable where to ask again may help, else OrderUnanswered."""
    answer = client.get(f"/operations/{operation_id}")
    if answer.status >= 500:
        raise DaemonUnreachable(f"operation {operation_id}: {answer.error}")
    if answer.status != 200:
        forgotten = "Another supervisor undoes what was not done: look at `elastic-daemon status`"
        raise OperationUnavailable(
            f"operation {operation_id}: {answer.error}; has the daemon been restarted? {forgotten}"
        )
    return answer.body


@contextlib.contextmanager
def _progress_display() -> Iterator[Callable[[str], None]]:
    """Shows lines as they change: in place on a terminal, one below the other elsewhere."""
    console = make_console(stderr=True)
    shown = ""
    if console.is_terminal:
        with Status("", console=console) as status:
            yield lambda line: status.update(Text(line))
        return

    def show(line: str) -> None:
        nonlocal shown
        if line != shown:
            console.print(Text(line))
        shown = line

    yield show


def _format_progress(report: Mapping[str, Any]) -> str:
    progress = report["progress"]
    ranks = f", ranks {', '.join(map(str, report['ranks']))}" if report["ranks"] else ""
    return f"{_format_subject(report)}: {report['phase']}{ranks} ({progress['active']} serve)"


def format_operation(report: Mapping[str, Any]) -> str:
    """How it ended, or where it is: one line."""
    if not report["ended"]:
        return f"{_format_subject(report)}: under way, at: {report['phase']} (operation {report['id']})"
    return f"{_format_subject(report)}: {report['state']} after {report['seconds']:.1f} s: {report['message']}"


def _format_subject(report: Mapping[str, Any]) -> str:
    if report["kind"] == "scale":
        return f"scale {report['progress']['from']} -> {report['progress']['to']}"
    return f"{report['kind']} rank {', '.join(map(str, report['ranks']))}"


def _print_response(response: AdminResponse, as_json: bool, describe_body: Callable[[Mapping[str, Any]], str]) -> int:
    if response.status != 200:
        return _print_error(response, as_json)
    print(json.dumps(response.body, indent=2) if as_json else describe_body(response.body))
    return 0


def _print_error(response: AdminResponse, as_json: bool) -> int:
    if as_json:
        print(json.dumps(response.body, indent=2))
    print(f"elastic-daemon: {response.error}{_auth_hint(response.status)}", file=sys.stderr)
    return EXIT_BAD_ARGUMENTS if response.status == 400 else EXIT_FAILED


def _auth_hint(status: int) -> str:
    if status == 401:
        return "; set $ELASTIC_ADMIN_KEY, or run this on the daemon's machine without --url"
    return ""
