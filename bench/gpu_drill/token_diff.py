"""What tokens changed, and whether two that took each other's place were near-ties. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from bench.lib.load_generator import StreamCounts
from elastic_daemon.cli.drill.report import StreamResult, first_difference

NEAR_TIE_NATS = 0.125
"""Nats. Logits between 16 and 32 are this far apart in bfloat16: two tokens nearer than that are in no sure order."""


@dataclass(frozen=True)
class TokenChange:
    """The first token of a stream that is not as in the undisturbed run; None for a stream that ended before it.

    Gaps: how much likelier the token that came was than the other one, in either run; None where the other one was not
    among the likeliest, no logprobs were asked for, or logprobs do not decide which token comes.
    """

    prompt: str
    position: int
    expected: int | None
    actual: int | None
    expected_gap: float | None
    actual_gap: float | None

    @property
    def near_tie(self) -> bool | None:
        """None where it cannot be told."""
        if self.expected_gap is None or self.actual_gap is None:
            return None
        return max(abs(self.expected_gap), abs(self.actual_gap)) <= NEAR_TIE_NATS

    def __str__(self) -> str:
        known = {True: "near-tie", False: "not a near-tie", None: "gap not known"}[self.near_tie]
        gaps = f"logprob gaps {self.expected_gap}, {self.actual_gap}"
        return f"{self.prompt[:30]!r}: token {self.position} is {self.actual}, not {self.expected}; {known} ({gaps})"


def find_token_change(expected: StreamResult, actual: StreamResult) -> TokenChange | None:
    """None where all tokens are the same."""
    if expected.token_ids == actual.token_ids:
        return None
    at = first_difference(expected.token_ids, actual.token_ids)
    one, other = (stream.token_ids[at] if at < len(stream.token_ids) else None for stream in (expected, actual))
    return TokenChange(
        expected.prompt, at, one, other, _logprob_gap(expected, at, one, other), _logprob_gap(actual, at, other, one)
    )


def _logprob_gap(stream: StreamResult, at: int, chosen: int | None, other: int | None) -> float | None:
    likeliest = stream.logprobs[at] if stream.sampling.follows_logprobs and at < len(stream.logprobs) else {}
    if chosen is None or other is None or chosen not in likeliest or other not in likeliest:
        return None
    return likeliest[chosen] - likeliest[other]


@dataclass
class TokenDiffCounts(StreamCounts):
    """How streams ended, with the tokens that changed."""

    changes: list[TokenChange] = field(default_factory=list)

    def record(self, expected: StreamResult, actual: StreamResult) -> None:
        super().record(expected, actual)
        if actual.error is None and (change := find_token_change(expected, actual)) is not None:
            self.changes.append(change)

    def counts(self) -> dict[str, int]:
        found = {name: getattr(self, name) for name in ("streams", "lost", "refused", "changed")}
        return {**found, "near_ties": sum(bool(change.near_tie) for change in self.changes)}

    def changes_to_json(self) -> list[dict[str, Any]]:
        return [{**asdict(change), "near_tie": change.near_tie} for change in self.changes]
