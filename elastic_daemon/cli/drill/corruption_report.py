"""The result of `drill --fault corrupt`, its pass criteria, and its report. Field names are the keys of `--json`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any

from rich.console import Group
from rich.text import Text

from elastic_daemon.cli.console import escaped_text
from elastic_daemon.cli.drill.report import StreamResult, compare_runs, first_difference, format_health
from elastic_daemon.cli.summaries import format_recovery
from elastic_daemon.errors import DISTRUST_REASON


def is_warning(error: str | None) -> bool:
    """Return whether a stream's error says that it has delivered wrong tokens."""
    return error is not None and DISTRUST_REASON in error


@dataclass(frozen=True)
class StreamCounts:
    """Streams compared with their references.

    `exposed` streams ran between the damage and its detection. `wrong_exposed` of them differ, and `wrong_tokens`
    counts their tokens from the first difference on. `wrong_others` differ although they ran before or afterwards.
    `warned` of the exposed streams ended with the error that their tokens are wrong, which is not among `errors`.
    """

    streams: int
    exposed: int
    wrong_exposed: int
    wrong_tokens: int
    wrong_others: int
    errors: tuple[str, ...]
    warned: int = 0

    @classmethod
    def compare(
        cls,
        streams: Sequence[StreamResult],
        reference: Mapping[str, StreamResult],
        damaged_at: float = math.inf,
        detected_at: float = math.inf,
    ) -> StreamCounts:
        """`reference` is by prompt, and the times are monotonic."""
        comparison = compare_runs([reference[stream.prompt] for stream in streams], streams)
        exposed = {i for i, stream in enumerate(streams) if stream.ended > damaged_at and stream.started < detected_at}
        warned = {i for i in exposed if is_warning(streams[i].error)}
        wrong = warned | {difference.stream for difference in comparison.differences}
        tokens = sum(
            len(stream.token_ids) - first_difference(stream.token_ids, reference[stream.prompt].token_ids)
            for stream in (streams[i] for i in wrong & exposed)
        )
        errors = tuple(stream.error for i, stream in enumerate(streams) if stream.error is not None and i not in warned)
        return cls(len(streams), len(exposed), len(wrong & exposed), tokens, len(wrong - exposed), errors, len(warned))


@dataclass(frozen=True)
class Finding:
    """What the daemon reported, `seconds` after the damage. `last_good_s` is its last good check, on the same scale."""

    rank: int
    gpu: str | None
    tensors: tuple[str, ...]
    action: str
    seconds: float
    last_good_s: float | None

    @classmethod
    def from_event(cls, event: Mapping[str, Any], damaged_at: float) -> Finding:
        last_good = event["last_good_at"]
        last_good_s = datetime.fromisoformat(last_good).timestamp() - damaged_at if last_good else None
        tensors, seconds = tuple(event["tensors"]), event["time"] - damaged_at
        return cls(event["rank"], event["gpu"], tensors, event["action"], seconds, last_good_s)


@dataclass(frozen=True)
class CorruptionResult:
    """`rank` got `damage` in `tensors`.

    `right_again_s` is the time from the damage to the first token of a correct answer that was requested after the
    detection. `cached` covers prompts that were sent right after the damage, and again to every rank after the repair.
    """

    model: str
    seed: int
    rank: int
    damage: str
    tensors: tuple[str, ...]
    findings: tuple[Finding, ...]
    right_again_s: float | None
    clients: StreamCounts
    cached: StreamCounts
    recoveries: tuple[Mapping[str, Any], ...]
    after: Mapping[str, Any]

    @property
    def problems(self) -> tuple[str, ...]:
        """The reasons why the drill failed."""
        return (*self._find_detection_problems(), *self._find_answer_problems())

    def _find_detection_problems(self) -> Iterator[str]:
        if not self.findings:
            yield "the daemon did not report the damage"
        for finding in self.findings:
            if finding.rank != self.rank or finding.seconds < 0:
                yield f"the daemon blamed rank {finding.rank}, which was intact"
            elif self.tensors and not any(named.startswith(self.tensors) for named in finding.tensors):
                yield f"the daemon named no damaged tensor, but {', '.join(finding.tensors) or 'none'}"
            elif self.tensors and (finding.last_good_s or 0) > 0:
                yield "the daemon dates its last good check after the damage"
        if self.after["status"] not in ("ok", "degraded"):
            yield f"the daemon is {self.after['status']} after the drill"

    def _find_answer_problems(self) -> Iterator[str]:
        if errors := (*self.clients.errors, *self.cached.errors):
            yield f"{len(errors)} streams lost: {errors[0]}"
        if self.damage == "nan" and self.clients.wrong_exposed:  # nothing may be sampled from NaN
            yield f"{self.clients.wrong_exposed} streams got wrong tokens from NaN weights"
        if self.clients.wrong_others:
            yield f"{self.clients.wrong_others} streams are wrong that ran before the damage or after its detection"
        if self.cached.wrong_others:
            yield f"{self.cached.wrong_others} answers to prompts that were cached during the damage are still wrong"
        if self.findings and self.right_again_s is None:
            yield "the first answer after the detection was not correct"

    @property
    def passed(self) -> bool:
        return not self.problems

    def to_json(self) -> dict[str, Any]:
        return {"passed": self.passed, "problems": list(self.problems), "fault": "corrupt", **asdict(self)}


DAMAGE_NAMES = {"nan": "NaN", "finite": "random values", "bit": "one flipped bit", "arithmetic": "wrong arithmetic"}


def render_corruption_result(result: CorruptionResult) -> Group:
    verdict = Text("passed", "bold green") if result.passed else Text("failed", "bold red")
    fault = f"{DAMAGE_NAMES[result.damage]} in {', '.join(result.tensors) or 'the MoE kernel'} of rank {result.rank}"
    return Group(
        Text("drill ").append_text(verdict).append_text(escaped_text(f": {fault}")),
        *(escaped_text(f"  {problem}", "red") for problem in result.problems),
        *map(escaped_text, _describe(result)),
    )


def _describe(result: CorruptionResult) -> Iterator[str]:
    for finding in result.findings:
        where = ", ".join([f"rank {finding.rank}", f"GPU {finding.gpu or 'unknown'}", *finding.tensors[:1]])
        more = " and others" if len(finding.tensors) > 1 else ""
        yield f"detection: {finding.seconds:.2f} s after the damage: {where}{more}; action: {finding.action}"
    if result.right_again_s is not None:
        yield f"answers: correct again {result.right_again_s:.2f} s after the damage"
    clients, cached = result.clients, result.cached
    yield (
        f"clients: {clients.streams} streams, {len(clients.errors)} lost; {clients.exposed} ran before the damage was "
        f"detected, and {clients.wrong_exposed} of those differ from their reference"
    )
    if clients.wrong_exposed:
        yield f"  up to {clients.wrong_tokens} wrong tokens reached clients"
        yield f"  {clients.warned} of these streams were still running, and ended with an error that says so"
    right = cached.streams - cached.wrong_others - len(cached.errors)
    yield f"prompts cached during the damage: {right} of {cached.streams} answers correct after the repair"
    yield from (f"daemon: {format_recovery(report)}" for report in result.recoveries)
    yield f"daemon now: {format_health(result.after)}; seed {result.seed}"
