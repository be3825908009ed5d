"""An order that takes time, and which ranks it takes or adds. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from elastic_daemon.controller.membership import Rank, RankState
from elastic_daemon.controller.protocol import OperationKind, OperationReport, OperationState


@dataclass
class Operation:
    """An order under way. `wanted_before`: who was to serve before it, `there_before`: who of them did, or was coming;
    `undoing`: how it will have ended."""

    id: str
    kind: OperationKind
    target: int
    previous: int
    started: float
    timeout_s: float
    patient: bool = False
    retire: tuple[int, ...] | None = None
    wanted_before: frozenset[int] = frozenset()
    there_before: frozenset[int] = frozenset()
    excluded_since: frozenset[int] = frozenset()  # by later orders, which it must not overrule
    released: dict[int, str] = field(default_factory=dict)  # by it alone, and why they were left out
    begun: bool = False
    ranks: tuple[int, ...] = ()
    phase: str = "waiting for the recovery under way"
    undoing: tuple[OperationState, str] | None = None
    reported: str = field(default="", repr=False)

    def report(
        self,
        state: OperationState = OperationState.RUNNING,
        message: str = "",
        ended: float | None = None,
        busy_with: str | None = None,
    ) -> OperationReport:
        return OperationReport(
            self.id,
            self.kind,
            state,
            self.phase,
            message,
            self.target,
            self.previous,
            self.ranks,
            self.started,
            ended,
            busy_with,
        )


def victims(rows: Iterable[Rank], wanted: frozenset[int], count: int) -> tuple[int, ...]:
    """Who is to leave when `count` of the `wanted` ranks must: first who serves least, then the highest ids."""
    order = [RankState.ACTIVE, RankState.SUSPECT, RankState.DRAINING, RankState.JOINING, RankState.STANDBY]
    state = {row.rank: row.state for row in rows}

    def worth(rank: int) -> tuple[int, int]:
        found = state.get(rank)
        return (order.index(found) if found in order else len(order), rank)

    return tuple(sorted(sorted(wanted, key=worth, reverse=True)[: max(count, 0)]))


def lowest_free(taken: frozenset[int], count: int) -> tuple[int, ...]:
    """The `count` lowest ids that are not taken."""
    return tuple(rank for rank in range(len(taken) + count) if rank not in taken)[:count]
