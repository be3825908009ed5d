"""What clients saw in each case, and the table of results. Pure functions."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from bench.kubernetes.load import Request


@dataclass
class Result:
    """No request may be lost, nor wait longer than `max_wait_s` for a token."""

    title: str
    max_wait_s: float
    requests: list[Request] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    not_run: str | None = None

    def failures(self) -> list[str]:
        if self.not_run is not None:
            return []
        if not self.requests:
            return self.problems or ["no request was sent"]
        found = list(self.problems)
        if wrong := sum(request.wrong for request in self.requests):
            found.append(f"{wrong} requests got wrong tokens")
        if failed := lost(self.requests):
            found.append(f"{len(failed)} requests were lost, the first with {failed[0].error}")
        if (seconds := max(outage(self.requests), pause(self.requests))) > self.max_wait_s:
            found.append(f"clients waited {seconds:.1f} s")
        return found


def lost(requests: Sequence[Request]) -> list[Request]:
    return sorted((request for request in requests if request.error is not None), key=lambda request: request.started)


def _waiting_since(request: Request) -> float:
    return request.started if request.error is None or request.last is None else request.last


def outage(requests: Sequence[Request]) -> float:
    """Return the longest time from a request's start to a first token, its own or a later request's.

    A stream that was cut counts from its last token. The result is infinite if the service never came back.
    """
    longest, served_at = 0.0, math.inf
    for request in sorted(requests, key=_waiting_since, reverse=True):
        if request.error is None and request.first is not None:
            served_at = min(served_at, request.first)
        longest = max(longest, served_at - _waiting_since(request))
    return longest


def pause(requests: Sequence[Request]) -> float:
    """Return the longest time between two tokens of a stream."""
    return max((request.pause for request in requests), default=0.0)


def render_table(results: Sequence[Result]) -> str:
    rows: list[tuple[str, ...]] = [
        ("case", "requests", "lost", "outage, s", "longest pause, s", "target", "result"),
        ("---",) * 7,
    ]
    for result in results:
        requests, goal = result.requests, f"{result.max_wait_s:g} s"
        figures = (len(requests), len(lost(requests)), f"{outage(requests):.1f}", f"{pause(requests):.1f}")
        verdict = f"not run: {result.not_run}" if result.not_run else "FAILED" if result.failures() else "passed"
        rows.append((result.title, *(map(str, figures) if requests else ("",) * 4), goal, verdict))
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
