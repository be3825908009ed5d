"""What to do about a verdict of the watchdog. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import TelemetryVerdict, VerdictKind


class Measure(StrEnum):
    """What is done."""

    SHOW = "show"
    EXCLUDE = "exclude"  # the ranks are given up
    DRAIN = "drain"  # they leave in order
    FENCE = "fence"  # the group regroups: who does not answer the fence is given up, by its own silence
    REFUSE = "refuse"


@dataclass(frozen=True)
class Decision:
    measure: Measure
    why: str = ""  # of a refusal

    @property
    def acts(self) -> bool:
        return self.measure in (Measure.EXCLUDE, Measure.DRAIN, Measure.FENCE)


@dataclass(frozen=True)
class Situation:
    """`concerned`: current ranks that the verdict is about, `members` of them in the group of `group` ranks.

    `may_drain`: ranks can leave in order now. `leaving`: those concerned do already, within bounded time. `automatic`:
    verdicts are acted on.
    """

    concerned: int
    members: int
    group: int
    serving: bool
    stopping: bool
    may_drain: bool = False
    leaving: bool = False
    automatic: bool = True


def decide(verdict: TelemetryVerdict, now: Situation, policy: Policy) -> Decision:
    """Telemetry may be wrong, and a process that has died is not: so it never takes away the last place of an expert.

    A rank that hangs where none can be spared is fenced instead. The group stands still with it anyway, and whether it
    answers is proof of what the watchdog only infers.
    """
    if not verdict.act or not verdict.verdict.acts or not now.concerned:
        return Decision(Measure.SHOW)
    if now.leaving and verdict.verdict is VerdictKind.DRAIN:
        return Decision(Measure.SHOW)
    if now.stopping and verdict.verdict is VerdictKind.DRAIN:  # they still work, and leave soon anyway
        return Decision(Measure.REFUSE, "the daemon is stopping")
    if not now.automatic:
        return Decision(Measure.REFUSE, "automation is off")
    left = now.group - now.members
    if not now.members or left * policy.slots >= policy.experts:
        in_order = verdict.verdict is VerdictKind.DRAIN and now.members and now.may_drain
        return Decision(Measure.DRAIN if in_order else Measure.EXCLUDE)
    if verdict.verdict is VerdictKind.RESTART_RANK and now.serving:
        return Decision(Measure.FENCE)
    return Decision(
        Measure.REFUSE, f"{policy.min_ranks} ranks are needed to hold every expert, and {left} would be left"
    )
