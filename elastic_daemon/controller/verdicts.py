"""Why members are suspect: a fault that one has reported in this epoch, or a doubt of the watchdog. Pure.

What to do about a verdict of the watchdog. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum

from elastic_daemon.controller.membership import RankRecord, RankState
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import Identity, TelemetryVerdict, VerdictKind
from elastic_daemon.controller.recovery_record import Fault
from elastic_daemon.controller.state import STEPPING_PHASES, ControllerState


class VerdictAction(StrEnum):
    """What is done."""

    REPORT = "show"
    EXCLUDE = "exclude"  # the ranks are given up
    DRAIN = "drain"  # they leave in order
    FENCE = "fence"  # the group regroups: who does not answer the fence is given up, by its own silence
    REFUSE = "refuse"


@dataclass(frozen=True)
class Decision:
    action: VerdictAction
    refusal_reason: str = ""  # of a refusal

    @property
    def is_enforced(self) -> bool:
        return self.action in (VerdictAction.EXCLUDE, VerdictAction.DRAIN, VerdictAction.FENCE)


@dataclass(frozen=True)
class VerdictContext:
    """`concerned`: current ranks that the verdict is about, `members` of them in the group of `group` ranks.

    `may_drain`: ranks can leave in order now. `leaving`: those concerned do already, within bounded time. `automatic`:
    verdicts are acted on.
    """

    num_affected: int
    num_affected_members: int
    group_size: int
    serving: bool
    stopping: bool
    may_drain: bool = False
    already_leaving: bool = False
    automation_enabled: bool = True


def decide_action(verdict: TelemetryVerdict, context: VerdictContext, policy: Policy) -> Decision:
    """Telemetry may be wrong, and a process that has died is not: so it never takes away the last place of an expert.

    A rank that hangs where none can be spared is fenced instead. The group stands still with it anyway, and whether it
    answers is proof of what the watchdog only infers.
    """
    if not verdict.act or not verdict.verdict.acts or not context.num_affected:
        return Decision(VerdictAction.REPORT)
    if context.already_leaving and verdict.verdict is VerdictKind.DRAIN:
        return Decision(VerdictAction.REPORT)
    if context.stopping and verdict.verdict is VerdictKind.DRAIN:  # they still work, and leave soon anyway
        return Decision(VerdictAction.REFUSE, "the daemon is stopping")
    if not context.automation_enabled:
        return Decision(VerdictAction.REFUSE, "automation is off")
    left = context.group_size - context.num_affected_members
    if not context.num_affected_members or left * policy.slots >= policy.experts:
        in_order = verdict.verdict is VerdictKind.DRAIN and context.num_affected_members and context.may_drain
        return Decision(VerdictAction.DRAIN if in_order else VerdictAction.EXCLUDE)
    if verdict.verdict is VerdictKind.RESTART_RANK and context.serving:
        return Decision(VerdictAction.FENCE)
    return Decision(
        VerdictAction.REFUSE, f"{policy.min_ranks} ranks are needed to hold every expert, and {left} would be left"
    )


class SuspectTracker:
    def __init__(self, core: ControllerState) -> None:
        self._core = core
        self.open_verdicts = OpenVerdicts()
        self.fault: Fault | None = None  # the first one reported in this epoch

    def record_verdict(self, verdict: TelemetryVerdict, decision: Decision) -> None:
        """A verdict that is not acted on is shown until the watchdog takes it back."""
        core = self._core
        self.open_verdicts.update(verdict, decision, core.epoch if core.phase in STEPPING_PHASES else None)
        self.update_rank_states()

    def record_refusal(self, verdict: TelemetryVerdict, rows: Iterable[RankRecord], why: str) -> None:
        ranks, told = [row.rank for row in rows], verdict.verdict.value
        self._core.record_event("verdict_refused", ranks=ranks, verdict=told, reason=verdict.reason, why=why)

    def update_rank_states(self) -> None:
        """Members that the watchdog doubts are `suspect`, and are not any more when it does not."""
        ranks, now = self._core.ranks, self._core.now
        self.open_verdicts.prune(self._core.is_current)
        for row in ranks.in_states(RankState.ACTIVE, RankState.SUSPECT):
            doubt = self.open_verdicts.reason_for(row.identity)
            if doubt is not None and (row.state, row.reason) != (RankState.SUSPECT, doubt):
                ranks.transition(row.rank, RankState.SUSPECT, now, doubt)
            elif doubt is None and row.state is RankState.SUSPECT and self.fault is None:
                ranks.transition(row.rank, RankState.ACTIVE, now)


@dataclass(frozen=True)
class _OpenVerdict:
    """`refused`: it is to be acted on, and was not in `epoch`. `kept`: that, or the watchdog holds it back."""

    verdict: TelemetryVerdict
    reason: str
    refused: bool
    unenforced: bool
    epoch: int | None

    @property
    def ranks(self) -> tuple[Identity, ...]:
        return self.verdict.ranks


class OpenVerdicts:
    """Ranks that the watchdog has something against, by what it has it against: a GPU or the rank itself."""

    def __init__(self) -> None:
        self._by_subject: dict[str, _OpenVerdict] = {}

    def update(self, verdict: TelemetryVerdict, decision: Decision, epoch: int | None) -> None:
        """The newest word on a subject replaces what was said before. `epoch`: in which ranks step, None if they do
        not."""
        self._by_subject.pop(verdict.subject, None)
        if verdict.verdict is VerdictKind.OK or decision.is_enforced:
            return
        refused = decision.action is VerdictAction.REFUSE
        held = verdict.verdict.acts and not verdict.act  # by the watchdog, whose reason says why
        reason = f"{verdict.reason}; kept: {decision.refusal_reason}" if refused else verdict.reason
        self._by_subject[verdict.subject] = _OpenVerdict(verdict, reason, refused, refused or held, epoch)

    def prune(self, is_current: Callable[[Identity], bool]) -> None:
        """Let go of what is about ranks of the past only."""
        self._by_subject = {
            subject: doubt for subject, doubt in self._by_subject.items() if any(map(is_current, doubt.ranks))
        }

    def reason_for(self, identity: Identity) -> str | None:
        """Why this rank is in doubt."""
        return "; ".join(doubt.reason for doubt in self._by_subject.values() if identity in doubt.ranks) or None

    def refused(self, epoch: int) -> tuple[TelemetryVerdict, ...]:
        """What was refused and still holds in `epoch`. A GPU stays bad; a rank that has met the others since does not
        hang any more."""
        doubts = (doubt for doubt in self._by_subject.values() if doubt.refused)
        return tuple(doubt.verdict for doubt in doubts if doubt.verdict.about_gpu or doubt.epoch == epoch)

    @property
    def unenforced(self) -> tuple[tuple[tuple[Identity, ...], str], ...]:
        """Ranks that are kept against a verdict, and why: it was refused here, or held back by the watchdog."""
        return tuple((doubt.ranks, doubt.reason) for doubt in self._by_subject.values() if doubt.unenforced)
