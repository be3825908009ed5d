"""Finds the first changed token of a stream, and decides whether it was a near-tie."""

from dataclasses import asdict, dataclass, field
from typing import Any

from bench.lib.load_generator import StreamCounts
from elastic_daemon.cli.drill.report import StreamResult, first_difference

NEAR_TIE_NATS = 0.125
"""The spacing of bfloat16 logits between 16 and 32. The order of two tokens closer than this is arbitrary."""


@dataclass(frozen=True)
class TokenChange:
    """The first token that differs from the reference. A token is None if its stream had already ended.

    Each gap is the logprob by which that run's token beat the other one. It is None if the other token was not among
    the top logprobs, none were requested, or the sampling does not follow them.
    """

    prompt: str
    position: int
    expected: int | None
    actual: int | None
    expected_gap: float | None
    actual_gap: float | None

    @property
    def near_tie(self) -> bool | None:
        if self.expected_gap is None or self.actual_gap is None:
            return None
        return max(abs(self.expected_gap), abs(self.actual_gap)) <= NEAR_TIE_NATS

    def __str__(self) -> str:
        kind = {True: "near-tie", False: "not a near-tie", None: "gap unknown"}[self.near_tie]
        gaps = f"logprob gaps {self.expected_gap}, {self.actual_gap}"
        return f"{self.prompt[:30]!r}: token {self.position} is {self.actual}, not {self.expected}; {kind} ({gaps})"


def find_token_change(expected: StreamResult, actual: StreamResult) -> TokenChange | None:
    if expected.token_ids == actual.token_ids:
        return None
    position = first_difference(expected.token_ids, actual.token_ids)
    old, new = (ids[position] if position < len(ids) else None for ids in (expected.token_ids, actual.token_ids))
    gaps = _logprob_gap(expected, position, old, new), _logprob_gap(actual, position, new, old)
    return TokenChange(expected.prompt, position, old, new, *gaps)


def _logprob_gap(stream: StreamResult, position: int, chosen: int | None, other: int | None) -> float | None:
    top = stream.logprobs[position] if stream.sampling.follows_logprobs and position < len(stream.logprobs) else {}
    if chosen is None or other is None or chosen not in top or other not in top:
        return None
    return top[chosen] - top[other]


@dataclass
class TokenDiffCounts(StreamCounts):
    """Stream counts that also keep each token change."""

    changes: list[TokenChange] = field(default_factory=list)

    def record(self, expected: StreamResult, actual: StreamResult) -> None:
        super().record(expected, actual)
        if actual.error is None and (change := find_token_change(expected, actual)) is not None:
            self.changes.append(change)

    @property
    def failed(self) -> int:
        return self.lost + self.refused + self.changed

    def counts(self) -> dict[str, int]:
        counts = {name: getattr(self, name) for name in ("streams", "lost", "refused", "changed")}
        return {**counts, "near_ties": sum(bool(change.near_tie) for change in self.changes)}

    def changes_to_json(self) -> list[dict[str, Any]]:
        return [{**asdict(change), "near_tie": change.near_tie} for change in self.changes]
