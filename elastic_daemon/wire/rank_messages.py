"""Messages between a rank and the supervisor. Most are controller events and actions, sent unchanged."""

from dataclasses import dataclass
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.placement import IntArray


@dataclass(frozen=True)
class RankHello:
    """The first message to each supervisor. `lifeline` is the lifeline's file; without one, exits are seen later."""

    rank: int
    incarnation: int
    lifeline: str | None


@dataclass(frozen=True)
class EngineHandshake:
    """vLLM's ready `response` in base64, to be forwarded to the front end. Precedes `RankReady`."""

    response: str


@dataclass(frozen=True)
class Reply:
    """The `result` or the `error` of the `Call` with this `id`."""

    id: int
    result: Any
    error: str | None


RankReport = (
    EngineHandshake | p.RankReading | p.RankLoaded | p.RankReady | p.RankFailed | p.RankFault | p.RankQuiesced
    | p.RankBusy | p.RankFenced | p.RankRegrouped | p.RegroupFailed | p.RankRespread | p.RankStored | p.LoadCounted
    | p.ExpertMapChanged | p.RankChecked | p.RankCorrupted | p.PairTested
)  # fmt: skip
FromRank = RankHello | RankReport | Reply


@dataclass(frozen=True)
class SetLogLevel:
    """Set the log `level`. Sent after `RankHello` and when a reload changes the level."""

    level: str


@dataclass(frozen=True)
class Rendezvous:
    """The rendezvous store's `host`, `port` and key `prefix`. Sent after `RankHello`; each supervisor has its own."""

    host: str
    port: int
    prefix: str


@dataclass(frozen=True)
class Call:
    """A query of a control route. The `Reply` has the same `id`.

    `name` is `expert_map`, for the local expert map; `wrong_slots`, which verifies the chunk of the slots with the
    number `argument` and returns null after the last one; or `check_adapter`, which returns why the LoRA adapter with
    the digest `argument` cannot be served, or null.
    """

    id: int
    name: str
    argument: int | str = 0


Instruction = p.RankAction | Call
"""The messages that a rank's main thread executes."""
ToRank = Instruction | SetLogLevel | Rendezvous


def to_expert_map(slots: IntArray) -> p.ExpertMap:
    """Convert an array of shape [layers, slots] to the form used in messages."""
    return tuple(map(tuple, slots.tolist()))
