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
    PARTING = "parting"  # requests that are left end with an error, and their clients are told
    EXITED = "exited"  # nothing is done or heard any more


STEPPING = (Phase.RESUMING, Phase.SERVING, Phase.QUIESCING)
COMPUTING = (*STEPPING, Phase.STOPPING)  # for new requests, or for those that are left
CHANGING = (Phase.QUIESCING, Phase.FENCING, Phase.REGROUPING)
ENDS = frozenset({Phase.PARTING, Phase.EXITED})

TIMERS = {Phase.FENCING: Timer.FENCE, Phase.REGROUPING: Timer.REGROUP, Phase.RESUMING: Timer.RESUME}

NEXT: Final[Mapping[Phase, frozenset[Phase]]] = {
    Phase.STARTING: frozenset({Phase.FENCING, Phase.REGROUPING, *ENDS}),
    Phase.FENCING: frozenset({Phase.FENCING, Phase.REGROUPING, Phase.UNAVAILABLE, *ENDS}),
    Phase.REGROUPING: frozenset({Phase.RESUMING, Phase.FENCING, *ENDS}),
    Phase.RESUMING: frozenset({Phase.SERVING, Phase.FENCING, *ENDS}),
    Phase.SERVING: frozenset({Phase.QUIESCING, Phase.FENCING, Phase.STOPPING, *ENDS}),
    Phase.QUIESCING: frozenset({Phase.SERVING, Phase.FENCING, *ENDS}),
    Phase.UNAVAILABLE: frozenset({Phase.FENCING, *ENDS}),
    Phase.STOPPING: frozenset({Phase.STOPPING, Phase.FENCING, *ENDS}),
    Phase.PARTING: frozenset({Phase.EXITED}),
    Phase.EXITED: frozenset(),
}
"""What may follow each phase."""


def diagram() -> str:
    """For the documents, in Mermaid. The ends are left out: any phase may lead there."""
    arrows = [f"    {phase} --> {one}" for phase, after in NEXT.items() for one in Phase if one in after - ENDS]
    return "\n".join(["stateDiagram-v2", f"    [*] --> {Phase.STARTING}", *arrows, f"    {Phase.STOPPING} --> [*]"])
