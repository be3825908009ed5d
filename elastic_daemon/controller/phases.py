"""The phases of the controller, and which follows which. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from elastic_daemon.controller.recovery import Timer


class Phase(StrEnum):
    STARTING = "starting"  # until every target rank is on standby
    FENCING = "fencing"
    REGROUPING = "regrouping"
    RESUMING = "resuming"  # ranks step again, the front end places its requests
    SERVING = "serving"
    QUIESCING = "quiescing"  # still serving; ranks end their step, and the group changes then
    UNAVAILABLE = "unavailable"  # the ranks left, all parked, cannot hold every expert
    STOPPING = "stopping"  # running requests may finish
    EXITED = "exited"  # nothing is done or heard any more


STEPPING = (Phase.RESUMING, Phase.SERVING, Phase.QUIESCING)
CHANGING = (Phase.QUIESCING, Phase.FENCING, Phase.REGROUPING)

TIMERS = {Phase.FENCING: Timer.FENCE, Phase.REGROUPING: Timer.REGROUP, Phase.RESUMING: Timer.RESUME}

NEXT: Final[Mapping[Phase, frozenset[Phase]]] = {
    Phase.STARTING: frozenset({Phase.FENCING, Phase.REGROUPING, Phase.EXITED}),
    Phase.FENCING: frozenset({Phase.FENCING, Phase.REGROUPING, Phase.UNAVAILABLE, Phase.EXITED}),
    Phase.REGROUPING: frozenset({Phase.RESUMING, Phase.FENCING, Phase.EXITED}),
    Phase.RESUMING: frozenset({Phase.SERVING, Phase.FENCING, Phase.EXITED}),
    Phase.SERVING: frozenset({Phase.QUIESCING, Phase.FENCING, Phase.STOPPING, Phase.EXITED}),
    Phase.QUIESCING: frozenset({Phase.SERVING, Phase.FENCING, Phase.EXITED}),
    Phase.UNAVAILABLE: frozenset({Phase.FENCING, Phase.EXITED}),
    Phase.STOPPING: frozenset({Phase.STOPPING, Phase.FENCING, Phase.EXITED}),
    Phase.EXITED: frozenset(),
}
"""What may follow each phase."""


def diagram() -> str:
    """For the documents, in Mermaid. The end is left out: any phase may lead there."""
    arrows = [
        f"    {phase} --> {one}" for phase, after in NEXT.items() for one in Phase if one in after - {Phase.EXITED}
    ]
    return "\n".join(["stateDiagram-v2", f"    [*] --> {Phase.STARTING}", *arrows, f"    {Phase.STOPPING} --> [*]"])
