"""Whom to kill, and when. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

RANKS = 4
LOSSES_PER_RUN = 2
"""The bundled model on four ranks can lose two, and lost capacity does not come back: then a fresh daemon."""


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
    """One or two SIGKILLs in one run of all streams.

    `delay_s`: with IDLE from the signal to the first request, with DURING from the start of the first recovery to the
    second signal.
    """

    phase: KillPhase
    ranks: tuple[int, ...]
    delay_s: float = 0.0


PHASES_BY_RUN: tuple[tuple[KillPhase, ...], ...] = (
    (KillPhase.EARLY_DECODE, KillPhase.PREFILL),
    (KillPhase.DURING_RECOVERY,),
    (KillPhase.LATE_DECODE, KillPhase.IDLE),
    (KillPhase.TWO_AT_ONCE,),
    (KillPhase.IDLE, KillPhase.LATE_DECODE),
)
"""What the lives of the daemon go through, in turn: five kinds and four ranks, so that in time each meets each."""

DELAYS_S = {KillPhase.IDLE: (0.0, 0.02, 0.01, 0.04), KillPhase.DURING_RECOVERY: (0.0, 0.005, 0.002, 0.01)}
"""In turn. A whole recovery takes about 30 ms on a quiet machine."""


def plan_kills(kills: int) -> list[list[PlannedKill]]:
    """The faults of each life of the daemon, `kills` signals in all."""
    lives: list[list[PlannedKill]] = []
    while kills > 0:
        number = len(lives)
        first = number % RANKS
        second = (first + 1 + number // RANKS % (RANKS - 1)) % RANKS
        victims = (first, second)[:kills]
        phases = PHASES_BY_RUN[number % len(PHASES_BY_RUN)]
        if len(phases) == 1 and len(victims) == 1:  # one signal left, where two would be due
            phases = (KillPhase.EARLY_DECODE,)
        groups = [victims] if len(phases) == 1 else [(victim,) for victim in victims]
        lives.append([PlannedKill(*fault, _delay_s(fault[0], number)) for fault in zip(phases, groups, strict=False)])
        kills -= LOSSES_PER_RUN
    return lives


def _delay_s(phase: KillPhase, run: int) -> float:
    delays = DELAYS_S.get(phase, (0.0,))
    return delays[run % len(delays)]
