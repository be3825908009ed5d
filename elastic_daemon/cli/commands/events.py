"""`elastic-daemon events`: prints the event log, and follows it across a restart."""

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import httpx
from tenacity import RetryCallState, Retrying, retry_if_exception_type, stop_after_delay, wait_exponential

from elastic_daemon.cli.client import REQUEST_TIMEOUT_S, DaemonEndpoint
from elastic_daemon.cli.summaries import format_exit
from elastic_daemon.errors import DaemonUnreachable
from watchdog.system.terminal import escape_controls

RECONNECT_TIMEOUT_S = 60.0
"""How long `events --follow` waits for an unreachable daemon."""

RECONNECT_DELAY_S = 0.2


def run_events(args: argparse.Namespace) -> int:
    endpoint = DaemonEndpoint.from_arguments(args)

    def show(events: Iterable[Mapping[str, Any]]) -> None:
        for event in events:
            print(json.dumps(event) if args.json else format_event(event), flush=args.follow)

    try:
        endpoint.health()
    except DaemonUnreachable as error:
        if not endpoint.is_stopped:
            raise
        from elastic_daemon.cli.stored_history import find_history  # slow to import

        if (stored := find_history(args.state_dir, endpoint)) is None:
            raise
        show(stored.events)
        last_exit = format_exit(stored.last_exit, datetime.now(UTC))
        raise DaemonUnreachable(f"these events are from disk; last exit: {last_exit}. Now {error}") from error
    show(follow_events(endpoint) if args.follow else endpoint.events())
    return 0


def format_event(event: Mapping[str, Any]) -> str:
    """Format an event as `time event field=value ...`. Values other than single words are written as JSON."""
    timestamp = datetime.fromtimestamp(event["time"], UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    fields = (f"{name}={_format_value(value)}" for name, value in event.items() if name not in ("id", "time", "event"))
    return escape_controls(" ".join((timestamp, event["event"], *fields)))


def _format_value(value: object) -> str:
    if isinstance(value, str) and value and value.isprintable() and not any(c in " \"'=" for c in value):
        return value
    return json.dumps(value, ensure_ascii=False)


def follow_events(endpoint: DaemonEndpoint) -> Iterator[dict[str, Any]]:
    """Yield all retained and future events once each, reconnecting when the stream breaks.

    Raises:
        DaemonRefused: the daemon requires a key, or has too many readers.
        DaemonUnreachable: the first request fails, or later ones fail for `RECONNECT_TIMEOUT_S`.
    """
    last_id = 0
    endpoint.health()
    while True:
        for event in _stream_events(endpoint, last_id):
            last_id = event["id"]
            yield event
        time.sleep(RECONNECT_DELAY_S)
        _retry_until_reachable(endpoint.health)


def _retry_until_reachable[T](request: Callable[[], T]) -> T:
    def warn_once(state: RetryCallState) -> None:
        if state.attempt_number == 1:
            print("elastic-daemon: lost the connection to the daemon, retrying", file=sys.stderr)

    return Retrying(
        retry=retry_if_exception_type(DaemonUnreachable),
        wait=wait_exponential(multiplier=0.1, max=5),
        stop=stop_after_delay(RECONNECT_TIMEOUT_S),
        before_sleep=warn_once,
        reraise=True,
    )(request)


def _stream_events(endpoint: DaemonEndpoint, since: int) -> Iterator[dict[str, Any]]:
    """Yield the events after `since` until the connection ends.

    Raises DaemonRefused for an error response, except for a 5xx while reconnecting (`since` > 0), which is retried.
    """
    headers = {"Accept": "text/event-stream", "Last-Event-ID": str(since)}
    with (
        contextlib.suppress(httpx.TransportError),
        endpoint.client(httpx.Timeout(REQUEST_TIMEOUT_S, read=None)) as client,
        client.stream("GET", f"{endpoint.base_url}/events", headers=headers) as response,
    ):
        if response.is_client_error or (response.is_error and since == 0):
            response.read()
            raise endpoint.refused_error("/events", response)
        for line in response.iter_lines():
            if line.startswith("data:"):
                yield json.loads(line.removeprefix("data:"))
