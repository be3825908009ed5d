"""The decision on each watchdog verdict, and tracking of the ranks that remain suspect."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum

from elastic_daemon.controller.membership import RankRecord, RankState
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.protocol import Identity, TelemetryVerdict, VerdictKind
from elastic_daemon.controller.recovery.record import Fault
from elastic_daemon.controller.state import STEPPING_PHASES, ControllerState

LASTING_S = 15.0
"""A `suspect` verdict is then part of the daemon's own reason."""


class VerdictAction(StrEnum):
    REPORT = "show"
    EXCLUDE = "exclude"
    DRAIN = "drain"
    FENCE = "fence"  # regroup, and exclude only the ranks that do not respond
    REFUSE = "refuse"


@dataclass(frozen=True)
class Decision:
    action: VerdictAction
    refusal_reason: str = ""

    @property
    def is_enforced(self) -> bool:
        return self.action in (VerdictAction.EXCLUDE, VerdictAction.DRAIN, VerdictAction.FENCE)


@dataclass(frozen=True)
class VerdictContext:
    """The parts of the controller's state that a decision depends on."""

    num_affected: int  # live ranks that the verdict concerns
    num_affected_members: int  # those of them that are in the group
    group_size: int
    serving: bool
    stopping: bool
    may_drain: bool = False  # a departure can start now
    already_leaving: bool = False  # the affected ranks are in a forced departure
    automation_enabled: bool = True


def decide_action(verdict: TelemetryVerdict, context: VerdictContext, policy: Policy) -> Decision:
    """Decide how to respond to a verdict. Telemetry can be wrong, so it never removes ranks that the group needs.

    An indispensable rank that seems hung is fenced instead. The group is stalled anyway, and the rank's response shows
    whether the watchdog was right.
    """
    if not verdict.act or not verdict.verdict.acts or not context.num_affected:
        return Decision(VerdictAction.REPORT)
    if context.already_leaving and verdict.verdict is VerdictKind.DRAIN:
        return Decision(VerdictAction.REPORT)
    if context.stopping and verdict.verdict is VerdictKind.DRAIN:  # the ranks still work, and will exit soon
        return Decision(VerdictAction.REFUSE, "the daemon is stopping")
    if not context.automation_enabled:
        return Decision(VerdictAction.REFUSE, "automation is off")
    remaining = context.group_size - context.num_affected_members
    if not context.num_affected_members or policy.can_hold_experts(remaining):
        graceful = verdict.verdict is VerdictKind.DRAIN and context.num_affected_members and context.may_drain
        return Decision(VerdictAction.DRAIN if graceful else VerdictAction.EXCLUDE)
    if verdict.verdict is VerdictKind.RESTART_RANK and context.serving:
        return Decision(VerdictAction.FENCE)
    return Decision(VerdictAction.REFUSE, policy.too_few_ranks_reason(remaining))


@dataclass(frozen=True)
class _OpenVerdict:
    verdict: TelemetryVerdict
    reason: str
    refused: bool  # by the controller
    withheld: bool  # by the watchdog, whose reason explains why
    since: float
    epoch: int | None  # in which it arrived; None if the ranks were not stepping


class SuspectTracker:
    """Tracks why members are suspect: a fault in this epoch, a verdict that was not enforced, or an integrity check."""

    def __init__(self, core: ControllerState) -> None:
        self._core = core
        self._open: dict[str, _OpenVerdict] = {}  # by subject
        self._doubts: dict[str, Mapping[Identity, str]] = {}  # the reasons, by the check that has found them
        self.fault: Fault | None = None  # the first one of this epoch

    def record_verdict(self, verdict: TelemetryVerdict, decision: Decision) -> None:
        """Replace the previous verdict on the subject. One that is not enforced stays open until it is replaced."""
        core = self._core
        since = old.since if (old := self._open.pop(verdict.subject, None)) else core.now
        if verdict.verdict is not VerdictKind.OK and not decision.is_enforced:
            refused = decision.action is VerdictAction.REFUSE
            reason = f"{verdict.reason}; not enforced: {decision.refusal_reason}" if refused else verdict.reason
            withheld = verdict.verdict.acts and not verdict.act
            epoch = core.epoch if core.phase in STEPPING_PHASES else None
            self._open[verdict.subject] = _OpenVerdict(verdict, reason, refused, withheld, since, epoch)
        self.update_rank_states()

    def record_refusal(self, verdict: TelemetryVerdict, records: Iterable[RankRecord], why: str) -> None:
        ranks, kind = [record.rank for record in records], verdict.verdict.value
        self._core.record_event("verdict_refused", ranks=ranks, verdict=kind, reason=verdict.reason, why=why)

    def set_doubts(self, check: str, reasons: Mapping[Identity, str]) -> None:
        """Replace the ranks that stay in the group although a check has found fault with them."""
        if reasons or self._doubts.get(check):
            self._doubts[check] = reasons
            self.update_rank_states()

    def update_rank_states(self) -> None:
        """Drop verdicts on old incarnations, and move members between the states `active` and `suspect`."""
        core = self._core
        self._open = {key: item for key, item in self._open.items() if any(map(core.is_current, item.verdict.ranks))}
        for record in core.ranks.in_states(RankState.ACTIVE, RankState.SUSPECT):
            reason = self.reason_for(record.identity)
            if reason is not None and (record.state, record.reason) != (RankState.SUSPECT, reason):
                core.ranks.transition(record.rank, RankState.SUSPECT, core.now, reason)
            elif reason is None and record.state is RankState.SUSPECT and self.fault is None:
                core.ranks.transition(record.rank, RankState.ACTIVE, core.now)

    def reason_for(self, identity: Identity) -> str | None:
        """Return the reasons of the open verdicts and doubts on a rank."""
        reasons = [item.reason for item in self._open.values() if identity in item.verdict.ranks]
        reasons += (doubts[identity] for doubts in self._doubts.values() if identity in doubts)
        return "; ".join(reasons) or None

    def find_slow_ranks(self, *, need_signal: bool) -> list[tuple[int, TelemetryVerdict]]:
        """Return the ranks that keep their group waiting. A signal is another open verdict on the same rank."""
        verdicts = [item.verdict for item in self._open.values()]
        signaled = {identity for verdict in verdicts if not verdict.lost_share for identity in verdict.ranks}
        slow = ((identity, verdict) for verdict in verdicts if verdict.lost_share for identity in verdict.ranks)
        return [(identity[0], verdict) for identity, verdict in slow if identity in signaled or not need_signal]

    def refused_verdicts(self) -> list[TelemetryVerdict]:
        """Return the refused verdicts that still apply. A GPU stays bad, but a rank that regrouped is not hung."""
        refused = (item for item in self._open.values() if item.refused)
        return [item.verdict for item in refused if item.verdict.about_gpu or item.epoch == self._core.epoch]

    def unenforced_reasons(self) -> list[tuple[int, str]]:
        """Return (rank, reason) for each live rank that stays despite a doubt, or a verdict that acts or lasts."""
        before = self._core.now - LASTING_S
        opened = self._open.values()
        items = (one for one in opened if one.refused or one.withheld or one.verdict.lost_share or one.since <= before)
        reasons = [(identity, item.reason) for item in items for identity in item.verdict.ranks]
        reasons += (doubt for doubts in self._doubts.values() for doubt in doubts.items())
        return [(identity[0], reason) for identity, reason in reasons if self._core.is_current(identity)]
