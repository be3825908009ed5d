"""What the front end and the supervisor tell each other. Pure.

What the controller hears of the front end is a message as it is.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p


@dataclass(frozen=True)
class FrontendHello:
    """The first message."""

    wire_tag = "FrontendHello"


@dataclass(frozen=True)
class RequestsMoved:
    """So many requests (`count`) were moved off the draining `rank`. Said before `FrontendMoved`."""

    wire_tag = "RequestsMoved"
    rank: int
    count: int


@dataclass(frozen=True)
class RequestsLost:
    """So many requests (`count`) have just ended with an error, or were cut, for this `reason`."""

    wire_tag = "RequestsLost"
    count: int
    reason: str


@dataclass(frozen=True)
class SettingsApplied:
    """It goes by the `FrontendSettings` that it was sent. Said once for each."""

    wire_tag = "SettingsApplied"


@dataclass(frozen=True)
class FrontendStats:
    """Said twice a second, and after a loss.

    `in_flight`: requests; `in_flight_by_rank`: those of each rank. `refused`: requests, since it started.
    `refusal_reason`: why one that came now would be refused, or null. `token_gaps`: seconds of silence that clients
    have seen over a recovery, a join or a drain since the last one.
    """

    wire_tag = "FrontendStats"
    in_flight: int
    in_flight_by_rank: dict[int, int]
    refused: int
    refusal_reason: str | None
    token_gaps: tuple[float, ...]


@dataclass(frozen=True)
class Drained:
    """All requests are finished."""

    wire_tag = "Drained"


FrontendReport = (
    p.FrontendReady
    | p.FrontendSynced
    | RequestsMoved
    | p.FrontendMoved
    | RequestsLost
    | SettingsApplied
    | FrontendStats
    | Drained
)
FromFrontend = FrontendHello | FrontendReport


@dataclass(frozen=True)
class Membership:
    """The members of the group, and whether they are `serving`. Requests of incarnations that are no members are void.

    `hold`: while nobody serves, hold requests; else refuse them, with `reason`. `ranks`: the rank of each member, by
    incarnation. `ready_responses`: the `response` of its `Introduction`. `draining`: members whose requests go to the
    others; it may change within an epoch. `drain_grace_s`: for so long their answers may go on there while the others
    have no room.
    """

    wire_tag = "Membership"
    epoch: int
    serving: bool
    hold: bool
    reason: str
    ranks: dict[int, int]
    ready_responses: dict[int, str]
    draining: frozenset[int] = frozenset()
    drain_grace_s: float = 0.0

    @property
    def target_ranks(self) -> tuple[int, ...]:
        """Who gets requests. Everybody, if all are draining: there is nobody else."""
        return tuple(incarnation for incarnation in self.ranks if incarnation not in self.draining) or tuple(self.ranks)


@dataclass(frozen=True)
class FrontendSettings:
    """What a reload may change. Secret: it has the keys.

    `keys`: API keys; `admin_key`: opens everything; `loopback`: only this machine reaches the port. `hold_timeout_s`:
    how long requests are held while nobody serves. `max_waiting`, `queue_timeout_s`: how many wait for a place, and how
    long. `max_body_bytes`: larger bodies are refused. `log_level`: log from it on. `ignore_rank_header`: the rank that
    a request asks for does not count.
    """

    wire_tag = "FrontendSettings"
    keys: tuple[str, ...] = field(repr=False)
    admin_key: str | None = field(repr=False)
    loopback: bool
    hold_timeout_s: float
    log_level: str
    max_waiting: int
    queue_timeout_s: float
    max_body_bytes: int
    ignore_rank_header: bool


@dataclass(frozen=True)
class RankExitCause:
    """How the process of a lost rank ends: `crashed`, or killed from outside. Said before the `Membership` without it,
    where that is known by then. Said again, as no crash, when its GPU is found to be bad."""

    wire_tag = "RankExitCause"
    incarnation: int
    crashed: bool


@dataclass(frozen=True)
class Drain:
    """Take nothing new, and finish what runs within `timeout_s`."""

    wire_tag = "Drain"
    timeout_s: float


ToFrontend = Membership | FrontendSettings | RankExitCause | Drain
