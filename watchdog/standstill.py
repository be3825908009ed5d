"""When the daemon is told of a group that stands still with no rank to blame. Pure.

Its fence then frees all who only wait, and shows who hangs. Clients wait until then, so it comes soon. But it voids the
step, and one that is only slow would never end: so ranks get longer if they have come through a standstill before.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass

from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.findings import Finding, Reason

SOONEST_S = 1.0
REMEMBERED_S = 3600.0


@dataclass(frozen=True)
class _Seen:
    """`lasted_s`: beyond its limit. `ranks`: incarnations."""

    epoch: int
    at: float
    lasted_s: float
    ranks: Set[int]


class Standstills:
    def __init__(self, longest_s: float) -> None:
        """`longest_s`: how long one may last beyond its limit, whatever its kind."""
        self._longest_s = longest_s
        self._present: _Seen | None = None
        self._over: list[_Seen] = []

    def see(self, found: Finding | None, ranks: Set[int], now: float) -> float | None:
        """None until a fence is due. Then how much of the longest time is left, for ranks that are all slow."""
        if self._present is not None and (found is None or found.epoch != self._present.epoch):
            self._over.append(self._present)
        # One that has cost a rank was no slow step.
        self._over = [one for one in self._over if now - one.at < REMEMBERED_S and one.ranks <= ranks]
        if found is None:
            self._present = None
            return None
        self._present = present = _Seen(found.epoch, now, found.seconds - found.limit_s, ranks)
        due_s = self._longest_s
        if len(ranks) > 1 and found.reason is not Reason.ALL_SILENT:  # else a fence would free nobody
            due_s = min(due_s, max(SOONEST_S, found.graph_s, *(2 * one.lasted_s for one in self._over)))
        return max(0.0, self._longest_s - present.lasted_s) if present.lasted_s >= due_s else None


def given_up(fenced: Bindings, after: Bindings) -> Binding | None:
    """The rank that has not answered the fence of a standstill, if it is one alone. `after`: of the next group.

    The fence begins an epoch, and so does the loss: a rank that is gone after one was lost for another reason.
    """
    left = {one.incarnation for one in after.ranks}
    lost = [one for one in fenced.ranks if one.incarnation not in left]
    return lost[0] if len(lost) == 1 and after.instance == fenced.instance and after.epoch > fenced.epoch + 1 else None
