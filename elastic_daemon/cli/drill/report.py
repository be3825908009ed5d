"""The measurements of a drill, their comparison, and the report. Field names are the keys of `drill --json`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

from rich.console import Group
from rich.table import Table
from rich.text import Text

from elastic_daemon.cli.console import escaped_text
from elastic_daemon.cli.drill.sampling import GREEDY, Sampling
from elastic_daemon.cli.summaries import format_recovery

STATUS_GONE = "gone"
"""Replaces the `/health` status if the daemon is unreachable."""

NEAR_TIE_NATS = 1.0
"""In bfloat16, each of two tokens' logprobs can be off by half of this, also in stock vLLM (see `bench.accuracy`)."""


@dataclass(frozen=True)
class StreamResult:
    """The result of one streaming request. Times are monotonic, with one of `arrivals` per chunk with output.

    `token_ids` is empty if the server sends none. `error` is set if the stream failed. `logprobs` has the top logprobs
    of each position by token id, if requested.
    """

    prompt: str
    token_ids: tuple[int, ...]
    text: str
    finish_reason: str | None
    completion_tokens: int | None
    error: str | None
    started: float
    ended: float
    arrivals: tuple[float, ...]
    logprobs: tuple[Mapping[int, float], ...] = ()
    sampling: Sampling = GREEDY

    @property
    def tokens(self) -> int:
        return len(self.token_ids) or len(self.arrivals)

    def longest_gap(self, since: float = -math.inf) -> float:
        """Return the longest interval between chunks that ended after `since`, or 0."""
        return max((later - earlier for earlier, later in pairwise(self.arrivals) if later > since), default=0.0)


@dataclass(frozen=True)
class Difference:
    """A mismatch in property `what` between a stream and its reference. `position` is the first differing token."""

    stream: int
    what: str
    expected: object
    actual: object
    position: int | None = None

    def __str__(self) -> str:
        where = "" if self.position is None else f" at token {self.position}"
        return f"stream {self.stream}: {self.what} differ{where}: expected {self.expected!r}, got {self.actual!r}"


@dataclass(frozen=True)
class Comparison:
    """The disturbed run against the reference. `lost` lists the failed streams, and `differences` covers the rest."""

    streams: int
    tokens_equal: int
    usage_right: int
    lost: tuple[int, ...]
    differences: tuple[Difference, ...]

    @property
    def same(self) -> bool:
        return not self.lost and not self.differences


@dataclass(frozen=True)
class TokenFlip:
    """A changed token. `nats` is its logprob distance from the expected one, or None if either is not a top token."""

    stream: int
    position: int
    nats: float | None


def explain_token_flips(flips: Sequence[TokenFlip]) -> str:
    """Return a diagnosis of the changed tokens and a next step, or an empty string if there are none."""
    if not flips:
        return ""
    near_ties = [flip.nats for flip in flips if flip.nats is not None and flip.nats <= NEAR_TIE_NATS]
    if len(near_ties) < len(flips):
        return (
            f"in {len(flips) - len(near_ties)} of {len(flips)} streams the changed token was not a near-tie: keep "
            "this output and the daemon's log, and check /experts/verify"
        )
    return (
        f"all changed tokens were near-ties, at most {max(near_ties):.2f} nats apart, which rounding can flip: to "
        "confirm, drill a daemon with VLLM_BATCH_INVARIANT=1"
    )


def compare_runs(reference: Sequence[StreamResult], disturbed: Sequence[StreamResult]) -> Comparison:
    """Compare two runs of the same prompts. Raises ValueError if the prompts differ."""
    if [stream.prompt for stream in reference] != [stream.prompt for stream in disturbed]:
        raise ValueError("the two runs have different prompts")
    lost: list[int] = []
    differences: list[Difference] = []
    tokens_equal = usage_right = 0
    for index, (expected, actual) in enumerate(zip(reference, disturbed, strict=True)):
        tokens_equal += (expected.token_ids, expected.text) == (actual.token_ids, actual.text)
        usage_right += _is_usage_correct(expected, actual)
        if actual.error is not None:
            lost.append(index)
        else:
            differences += _differences(index, expected, actual)
    return Comparison(len(reference), tokens_equal, usage_right, tuple(lost), tuple(differences))


def _is_usage_correct(expected: StreamResult, actual: StreamResult) -> bool:
    """Return whether the usage count matches both the reference and the tokens received."""
    counted = not actual.token_ids or actual.completion_tokens == len(actual.token_ids)
    return counted and actual.completion_tokens is not None and actual.completion_tokens == expected.completion_tokens


def _differences(stream: int, expected: StreamResult, actual: StreamResult) -> Iterator[Difference]:
    if expected.token_ids != actual.token_ids:
        position = first_difference(expected.token_ids, actual.token_ids)
        excerpt = slice(position, position + 5)
        yield Difference(stream, "token ids", expected.token_ids[excerpt], actual.token_ids[excerpt], position)
    elif expected.text != actual.text:
        position = first_difference(expected.text, actual.text)
        excerpt = slice(position, position + 20)
        yield Difference(stream, "texts", expected.text[excerpt], actual.text[excerpt])
    if not _is_usage_correct(expected, actual):
        yield Difference(stream, "usage counts", expected.completion_tokens, actual.completion_tokens)
    if expected.finish_reason != actual.finish_reason:
        yield Difference(stream, "finish reasons", expected.finish_reason, actual.finish_reason)


def first_difference(left: Sequence[object], right: Sequence[object]) -> int:
    """Return the length of the common prefix."""
    return next((i for i, (a, b) in enumerate(zip(left, right, strict=False)) if a != b), min(len(left), len(right)))


def percentile(values: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile for `share` (0 to 1), or 0 without values."""
    if not values:
        return 0.0
    return sorted(values)[max(0, math.ceil(share * len(values)) - 1)]


@dataclass(frozen=True)
class SchedulingDelay:
    """A timer that fired `seconds` late, at monotonic time `at`."""

    at: float
    seconds: float


@dataclass(frozen=True)
class Percentiles:
    count: int
    p50: float
    p99: float
    max: float

    @classmethod
    def from_values(cls, values: Sequence[float]) -> Percentiles:
        return cls(len(values), percentile(values, 0.5), percentile(values, 0.99), max(values, default=0.0))


@dataclass(frozen=True)
class RunStats:
    """Statistics of one run. `gaps` is over each stream's longest gap, and `delays` over the client's timer delays."""

    seconds: float
    tokens: int
    errors: int
    gaps: Percentiles
    delays: Percentiles

    @classmethod
    def from_streams(cls, streams: Sequence[StreamResult], delays: Sequence[SchedulingDelay]) -> RunStats:
        started = min((stream.started for stream in streams), default=0.0)
        return cls(
            seconds=max((stream.ended for stream in streams), default=0.0) - started,
            tokens=sum(stream.tokens for stream in streams),
            errors=sum(stream.error is not None for stream in streams),
            gaps=Percentiles.from_values([stream.longest_gap() for stream in streams]),
            delays=Percentiles.from_values([delay.seconds for delay in delays]),
        )

    def to_json(self) -> dict[str, Any]:
        return {**asdict(self), "tokens_per_second": self.tokens / self.seconds if self.seconds else 0.0}


@dataclass(frozen=True)
class KillReport:
    """The kill, which happened after `at_s` seconds and `tokens` tokens, with `streams` streams running.

    `detection_s` is the time from the signal to the exclusion of the last victim, or None if one was not excluded.
    `gaps` and `delays` cover the time after the signal.
    """

    ranks: tuple[int, ...]
    pids: tuple[int, ...]
    at_s: float
    tokens: int
    streams: int
    detection_s: float | None
    gaps: Percentiles
    delays: Percentiles


@dataclass(frozen=True)
class DrillResult:
    """The result of a drill. `strike` is None if the streams finished before the kill was due.

    `recoveries` are the daemon's reports from the disturbed run. `draws` are the changed tokens. `rounding_nats` is the
    largest change of a logprob that was recomputed after the fault, if it could be measured.
    """

    daemon: str
    model: str
    started_here: bool
    seed: int
    before: Mapping[str, Any]
    after: Mapping[str, Any]
    comparison: Comparison
    reference: RunStats
    disturbed: RunStats
    strike: KillReport | None
    recoveries: tuple[Mapping[str, Any], ...]
    stream_errors: Mapping[int, str]
    draws: tuple[TokenFlip, ...] = ()
    rounding_nats: float | None = None

    @property
    def problems(self) -> tuple[str, ...]:
        """The reasons why the drill failed."""
        problems: list[str] = []
        if self.reference.errors:
            problems.append(f"{self.reference.errors} streams already failed in the undisturbed run")
        lost = self.comparison.lost
        if self.after["status"] == STATUS_GONE:
            problems.append("the daemon is no longer reachable")
        elif self.strike is None and not lost:
            problems.append("the streams finished before the kill: use more --tokens or an earlier --at")
        elif self.strike is not None and not self.strike.streams:
            problems.append("no stream was running when the rank was killed")
        elif self.strike is not None and not self.recoveries:
            problems.append("the daemon reported no recovery")
        elif (counts := [n for one in self.recoveries for n in (one.get("requests") or {}).values()]) and not any(
            counts
        ):
            problems.append("the daemon had none of the streams: give --url the daemon, not a gateway")
        if lost:
            problems.append(f"{len(lost)} streams lost: {self.stream_errors.get(lost[0], 'no error given')}")
        elif lost_by_daemon := sum((report.get("requests") or {}).get("lost", 0) for report in self.recoveries):
            problems.append(f"the daemon reports {lost_by_daemon} requests lost")
        if differences := self.comparison.differences:
            more = f" (and {len(differences) - 1} more)" if len(differences) > 1 else ""
            problems.append(f"{differences[0]}{more}")
        return tuple(problems)

    @property
    def passed(self) -> bool:
        return not self.problems

    def to_json(self) -> dict[str, Any]:
        comparison = asdict(self.comparison)
        comparison["differences"] = [str(difference) for difference in self.comparison.differences]
        return {
            "passed": self.passed,
            "problems": list(self.problems),
            "daemon": self.daemon,
            "model": self.model,
            "started_here": self.started_here,
            "seed": self.seed,
            "before": dict(self.before),
            "after": dict(self.after),
            "comparison": {**comparison, "same": self.comparison.same},
            "reference": self.reference.to_json(),
            "disturbed": self.disturbed.to_json(),
            "strike": asdict(self.strike) if self.strike else None,
            "recoveries": [dict(report) for report in self.recoveries],
            "stream_errors": {str(index): error for index, error in self.stream_errors.items()},
            "draws": [asdict(flip) for flip in self.draws],
            "rounding_nats": self.rounding_nats,
        }


def render_result(result: DrillResult) -> Group:
    comparison, streams = result.comparison, result.comparison.streams
    verdict = Text("passed", "bold green") if result.passed else Text("failed", "bold red")
    lines = [Text("drill ").append_text(verdict).append(f": {_format_kill(result.strike)}")]
    lines += [escaped_text(f"  {problem}", "red") for problem in result.problems]
    if explanation := explain_token_flips(result.draws):
        lines.append(escaped_text(f"  {explanation}"))
    lines.append(
        Text(
            f"clients: {streams - len(comparison.lost)} of {streams} streams complete, {len(comparison.lost)} lost; "
            f"tokens equal in {comparison.tokens_equal}, usage correct in {comparison.usage_right}"
        )
    )
    if result.rounding_nats is not None:
        lines.append(Text(f"rounding: {_format_rounding(result.rounding_nats)}"))
    lines += [escaped_text(f"daemon: {format_recovery(report)}") for report in result.recoveries]
    if result.strike is not None and result.strike.detection_s is not None:
        lines.append(Text(f"detection: {result.strike.detection_s * 1000:.1f} ms from SIGKILL to exclusion"))
    lines.append(escaped_text(f"daemon now: {format_health(result.after)}; seed {result.seed}"))
    return Group(*lines, _run_table(result))


def _format_rounding(nats: float) -> str:
    if nats == 0:
        return "recomputed logprobs are bit-identical"
    drift = f"recomputed logprobs differ by up to {nats:.2g} nats"
    if nats > NEAR_TIE_NATS:
        return f"{drift}, which is large for rounding: keep this output and the daemon's log"
    return f"{drift}, so a fault can flip near-ties within that margin"


def summarize_health(health: dict[str, Any]) -> dict[str, Any]:
    names = ("status", "reason", "epoch", "data_parallel_size", "expert_safety", "survivable_losses")
    return {name: health.get(name) for name in names}


def format_health(health: Mapping[str, Any]) -> str:
    if not (size := health.get("data_parallel_size")):
        return str(health["status"])
    ranks = f"ranks {size['active']}/{size['target']} active"
    return f"{health['status']}, {ranks}, survivable losses {health['survivable_losses']}"


def _format_kill(kill: KillReport | None) -> str:
    if kill is None:
        return "no rank was killed"
    ranks = ", ".join(f"{rank} (pid {pid})" for rank, pid in zip(kill.ranks, kill.pids, strict=True))
    return (
        f"SIGKILL of rank {ranks} {kill.at_s:.2f} s into the run, "
        f"after {kill.tokens} tokens, with {kill.streams} streams running"
    )


def _run_table(result: DrillResult) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("")
    for column in ("reference", "disturbed", "after the kill"):
        table.add_column(column, justify="right")
    reference, disturbed = result.reference, result.disturbed
    columns: list[RunStats | KillReport] = [reference, disturbed, *([result.strike] if result.strike else [])]
    table.add_row("longest gap any client saw, ms", *(_format_ms(stats.gaps.max) for stats in columns))
    table.add_row("median of the clients' longest gaps, ms", *(_format_ms(stats.gaps.p50) for stats in columns))
    table.add_row("client scheduling delay, max, ms", *(_format_ms(stats.delays.max) for stats in columns))
    table.add_row("client scheduling delay, p99, ms", *(_format_ms(stats.delays.p99) for stats in columns))
    table.add_row("seconds", f"{reference.seconds:.2f}", f"{disturbed.seconds:.2f}")
    speeds = [f"{run.tokens / run.seconds:.0f}" if run.seconds else "-" for run in (reference, disturbed)]
    table.add_row("tokens per second", *speeds)
    return table


def _format_ms(seconds: float) -> str:
    return f"{seconds * 1000:.1f}"
