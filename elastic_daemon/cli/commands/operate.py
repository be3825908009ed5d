"""The commands that change a running daemon, such as `scale`, `drain` and `reload`.

An operation is submitted without waiting and then polled, which shows progress and tolerates a broken connection.
Progress goes to standard error and the result to standard output.
"""

import argparse
import contextlib
import json
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from rich.status import Status

from elastic_daemon.cli.client import REQUEST_TIMEOUT_S, DaemonEndpoint, error_message
from elastic_daemon.cli.console import escaped_text, make_console
from elastic_daemon.cli.summaries import format_autoscale
from elastic_daemon.errors import DaemonUnreachable, OperationUnavailable
from elastic_daemon.settings.environment import admin_key_header
from watchdog.system.terminal import escape_controls, print_error

POLL_INTERVAL_S = 0.2

ROLLBACK_GRACE_S = 60.0
"""How long to keep polling past the operation's deadline, since a rollback takes time too."""

UNREACHABLE_TIMEOUT_S = 30.0
"""How long the daemon may be unreachable during polling."""

RELOAD_TIMEOUT_S = 20.0
"""Includes the new supervisor's imports."""

EXIT_FAILED = 1
EXIT_BAD_ARGUMENTS = 2


class AdminResponse(NamedTuple):
    status: int
    body: dict[str, Any]


def admin_request(
    endpoint: DaemonEndpoint, path: str, body: Mapping[str, Any] | None = None, timeout_s: float = REQUEST_TIMEOUT_S
) -> AdminResponse:
    """POST `body` with the admin key, or GET if there is no body. Raises DaemonUnreachable."""
    method = "GET" if body is None else "POST"
    response, content = endpoint.request(method, path, timeout_s, json=body, headers=admin_key_header())
    if not isinstance(content, dict):
        raise endpoint.unreachable_error(f"the response to {path} is not from elastic-daemon")
    return AdminResponse(response.status_code, content)


def run_scale(args: argparse.Namespace) -> int:
    retire = {} if args.retire is None else {"retire_ranks": args.retire}
    code = _run_operation(args, "/scale_elastic_ep", new_data_parallel_size=args.ranks, **retire)
    with contextlib.suppress(DaemonUnreachable):  # the note must not change the operation's result
        state = admin_request(DaemonEndpoint.from_arguments(args), "/autoscale").body
        if state.get("enabled") is False:
            print_error("elastic-daemon: autoscaling is paused; resume it with `elastic-daemon autoscale on`")
    return code


def run_drain_or_exclude(args: argparse.Namespace) -> int:
    return _run_operation(args, f"/ranks/{args.rank}/{args.command}")


def run_release(args: argparse.Namespace) -> int:
    if isinstance(args.what, int):
        return _run_operation(args, f"/ranks/{args.what}/release")
    response = admin_request(DaemonEndpoint.from_arguments(args), f"/gpus/{args.what}/release", {})
    return _print_response(response, args.json, lambda body: body["message"])


def run_automation(args: argparse.Namespace) -> int:
    change = None if args.switch is None else {"enabled": args.switch == "on"}
    response = admin_request(DaemonEndpoint.from_arguments(args), "/automation", change)
    return _print_response(response, args.json, lambda body: f"automation is {'on' if body['enabled'] else 'off'}")


def run_autoscale(args: argparse.Namespace) -> int:
    change = None if args.switch is None else {"enabled": args.switch == "on"}
    response = admin_request(DaemonEndpoint.from_arguments(args), "/autoscale", change)
    return _print_response(response, args.json, format_autoscale)


def run_reload(args: argparse.Namespace) -> int:
    response = admin_request(DaemonEndpoint.from_arguments(args), "/reload", {}, RELOAD_TIMEOUT_S)
    return _print_response(response, args.json, _format_reload)


def _format_reload(result: Mapping[str, Any]) -> str:
    values = result["values"]  # without secrets
    applied = ", ".join(f"{name}={values[name]}" if name in values else name for name in result["applied"])
    pending = f"; needs a restart: {', '.join(result['needs_restart'])}" if result["needs_restart"] else ""
    warning = f"; warning: {result['warning']}" if result.get("warning") else ""
    return f"applied: {applied or 'no change'}{pending}{warning}"


OPERATION_COMMANDS: dict[str, Callable[[argparse.Namespace], int]] = {
    "scale": run_scale,
    "drain": run_drain_or_exclude,
    "exclude": run_drain_or_exclude,
    "release": run_release,
    "automation": run_automation,
    "autoscale": run_autoscale,
    "reload": run_reload,
}


def _run_operation(args: argparse.Namespace, path: str, **body: Any) -> int:
    endpoint = DaemonEndpoint.from_arguments(args)
    if args.timeout is not None:
        body["drain_timeout"] = args.timeout
    response = admin_request(endpoint, path, {**body, "wait": False})
    if response.status != 200:
        return _print_error(response, args.json)
    operation_id = response.body["operation_id"]
    try:
        if args.no_wait:
            report = _fetch_report(endpoint, operation_id)
        else:
            report = follow_operation(endpoint, operation_id, (args.timeout or math.inf) + ROLLBACK_GRACE_S)
    except KeyboardInterrupt:
        print_error(f"elastic-daemon: operation {operation_id} continues in the background")
        raise
    print(json.dumps(report, indent=2) if args.json else escape_controls(format_operation(report)))
    return 0 if report["state"] in ("done", "running") and (args.no_wait or report["ended"]) else EXIT_FAILED


def follow_operation(endpoint: DaemonEndpoint, operation_id: str, timeout_s: float) -> dict[str, Any]:
    """Show an operation's progress until it ends or `timeout_s` has passed, and return its last report.

    Raises:
        DaemonUnreachable: the daemon has not responded for `UNREACHABLE_TIMEOUT_S`.
        OperationUnavailable: the daemon no longer knows the operation.
    """
    last_response_at = time.monotonic()
    deadline = last_response_at + timeout_s
    report: dict[str, Any] | None = None
    with _progress_display() as show:
        while True:
            try:
                report = _fetch_report(endpoint, operation_id)
                last_response_at = time.monotonic()
            except DaemonUnreachable:
                if time.monotonic() - last_response_at > UNREACHABLE_TIMEOUT_S:
                    raise
            if report is not None:
                if report["ended"] or time.monotonic() > deadline:
                    return report
                show(_format_progress(report))
            time.sleep(POLL_INTERVAL_S)


def _fetch_report(endpoint: DaemonEndpoint, operation_id: str) -> dict[str, Any]:
    """Return an operation's report. Raises DaemonUnreachable if a retry may help, else OperationUnavailable."""
    status, body = admin_request(endpoint, f"/operations/{operation_id}")
    if status == 200:
        return body
    message = f"operation {operation_id}: {error_message(body, status)}"
    if status >= 500:
        raise DaemonUnreachable(message)
    raise OperationUnavailable(
        f"{message}. A daemon restart rolls back unfinished operations: check `elastic-daemon status`"
    )


@contextlib.contextmanager
def _progress_display() -> Iterator[Callable[[str], None]]:
    """Yield a function that shows a progress line: in place on a terminal, otherwise once per change."""
    console = make_console(stderr=True)
    shown = ""
    if console.is_terminal:
        with Status("", console=console, spinner="line" if console.options.ascii_only else "dots") as status:
            yield lambda line: status.update(escaped_text(line))
        return

    def show(line: str) -> None:
        nonlocal shown
        if line != shown:
            console.print(escaped_text(line))
        shown = line

    yield show


def _format_progress(report: Mapping[str, Any]) -> str:
    ranks = f", ranks {', '.join(map(str, report['ranks']))}" if report["ranks"] else ""
    return f"{_format_subject(report)}: {report['phase']}{ranks} ({report['progress']['active']} active)"


def format_operation(report: Mapping[str, Any]) -> str:
    """Format an operation's result, or its current phase, as one line."""
    if not report["ended"]:
        return f"{_format_subject(report)}: running, phase: {report['phase']} (operation {report['id']})"
    return f"{_format_subject(report)}: {report['state']} after {report['seconds']:.1f} s: {report['message']}"


def _format_subject(report: Mapping[str, Any]) -> str:
    if report["kind"] == "scale":
        return f"scale {report['progress']['from']} -> {report['progress']['to']}"
    return f"{report['kind']} rank {', '.join(map(str, report['ranks']))}"


def _print_response(response: AdminResponse, as_json: bool, describe_body: Callable[[Mapping[str, Any]], str]) -> int:
    if response.status != 200:
        return _print_error(response, as_json)
    print(json.dumps(response.body, indent=2) if as_json else escape_controls(describe_body(response.body)))
    return 0


def _print_error(response: AdminResponse, as_json: bool) -> int:
    if as_json:
        print(json.dumps(response.body, indent=2))
    hint = "; set $ELASTIC_ADMIN_KEY, or run this on the head node without --url" if response.status == 401 else ""
    print_error(f"elastic-daemon: {error_message(response.body, response.status)}{hint}")
    return EXIT_BAD_ARGUMENTS if response.status == 400 else EXIT_FAILED
