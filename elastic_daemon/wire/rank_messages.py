"""What a rank and the supervisor tell each other. Pure.

What the controller hears of a rank, and what it asks of one, are messages as they are.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from elastic_daemon.controller import protocol as p
from elastic_daemon.placement import IntArray


@dataclass(frozen=True)
class RankHello:
    """The first message to each supervisor. `lifeline`: the file by which its death is noticed; null: it is noticed a
    little later."""

    wire_tag = "RankHello"
    rank: int
    incarnation: int
    lifeline: str | None


@dataclass(frozen=True)
class EngineHandshake:
    """Said before `RankReady`, and meant for the front end. `response`: vLLM's ready response, in base64."""

    wire_tag = "EngineHandshake"
    response: str


@dataclass(frozen=True)
class Reply:
    """The answer to the `Call` with this `id`: a `result`, or the `error` that it failed with."""

    wire_tag = "Reply"
    id: int
    result: Any
    error: str | None


RankReport = (
    EngineHandshake
    | p.RankReading
    | p.RankLoaded
    | p.RankReady
    | p.RankFailed
    | p.RankFault
    | p.RankQuiesced
    | p.RankBusy
    | p.RankFenced
    | p.RankRegrouped
    | p.RegroupFailed
    | p.RankRespread
    | p.RankStored
    | p.LoadCounted
    | p.ExpertMapChanged
)
FromRank = RankHello | RankReport | Reply


@dataclass(frozen=True)
class SetLogLevel:
    """Log from this `level` on. Said after `RankHello`, and when a reload changes it."""

    wire_tag = "SetLogLevel"
    level: str


@dataclass(frozen=True)
class Rendezvous:
    """The store where ranks meet to build a group: at `host` and `port`, with names that begin with `prefix`.

    Said after `RankHello`. It lives with the supervisor, and the next one has another.
    """

    wire_tag = "Rendezvous"
    host: str
    port: int
    prefix: str


@dataclass(frozen=True)
class Call:
    """A question, for `/experts` and `/experts/verify`; it is answered by a `Reply` with the same `id`.

    `name`: `column` or `wrong_slots`. The latter is about one `chunk` of the slots, and null behind the last.
    """

    wire_tag = "Call"
    id: int
    name: str
    chunk: int = 0


RankAction = p.Quiesce | p.Fence | p.Regroup | p.Resume | p.Respread | p.StoreExperts
Instruction = RankAction | Call
"""What the main thread of a rank follows."""
ToRank = Instruction | SetLogLevel | Rendezvous


def to_expert_map(slots: IntArray) -> p.ExpertMap:
    """What a rank holds, [layers, S], as it says it."""
    return tuple(map(tuple, slots.tolist()))
