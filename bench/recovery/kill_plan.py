"""Plans which ranks `bench.recovery` kills, and when."""

from dataclasses import dataclass
from enum import StrEnum

RANKS = 4
LOSSES_PER_RUN = 2
"""The bundled model on four ranks survives two losses. After those, a new daemon is started."""


class KillPhase(StrEnum):
    """What the daemon is doing when the first victim dies."""

    EARLY_DECODE = "decode, early"
    LATE_DECODE = "decode, late"
    PREFILL = "prefill"
    IDLE = "idle, requests arrive"
    TWO_AT_ONCE = "two at once"
    DURING_RECOVERY = "one more in the recovery"


@dataclass(frozen=True)
class PlannedKill:
    """One or two SIGKILLs during one run of all streams."""

    phase: KillPhase
    ranks: tuple[int, ...]
    delay_s: float = 0.0  # IDLE: from the kill to the requests. DURING_RECOVERY: from its start to the second kill


PHASES_BY_RUN: tuple[tuple[KillPhase, ...], ...] = (
    (KillPhase.EARLY_DECODE, KillPhase.PREFILL),
    (KillPhase.DURING_RECOVERY,),
    (KillPhase.LATE_DECODE, KillPhase.IDLE),
    (KillPhase.TWO_AT_ONCE,),
    (KillPhase.IDLE, KillPhase.LATE_DECODE),
)
"""Daemon runs cycle through these. With five entries and four ranks, every combination eventually occurs."""

DELAYS_S = {KillPhase.IDLE: (0.0, 0.02, 0.01, 0.04), KillPhase.DURING_RECOVERY: (0.0, 0.005, 0.002, 0.01)}
"""Daemon runs cycle through these too. A recovery takes about 30 ms on an idle machine."""


def plan_kills(kills: int) -> list[list[PlannedKill]]:
    """Return the faults of each daemon run, with `kills` signals in total."""
    runs: list[list[PlannedKill]] = []
    for run, remaining in enumerate(range(kills, 0, -LOSSES_PER_RUN)):
        first = run % RANKS
        second = (first + 1 + run // RANKS % (RANKS - 1)) % RANKS
        victims = (first, second)[:remaining]
        phases = PHASES_BY_RUN[run % len(PHASES_BY_RUN)]
        if len(phases) == 1 and len(victims) == 1:  # this phase needs two kills, but only one remains
            phases = (KillPhase.EARLY_DECODE,)
        groups = [victims] if len(phases) == 1 else [(victim,) for victim in victims]
        faults = zip(phases, groups, strict=False)
        runs.append([PlannedKill(phase, ranks, _delay_s(phase, run)) for phase, ranks in faults])
    return runs


def _delay_s(phase: KillPhase, run: int) -> float:
    delays = DELAYS_S.get(phase, (0.0,))
    return delays[run % len(delays)]
