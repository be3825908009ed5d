"""What the dispatcher knows about daemons and requests, and the actions that it returns."""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto

from elastic_daemon.wire.tunnel import Needs, ServerState, ServerStatus


@dataclass(eq=False, slots=True)
class Daemon:
    """One address. With the weight 0 it is drained: it gets only requests that no other daemon can serve."""

    url: str
    weight: float = 1.0
    status: ServerStatus | None = None  # of the last poll
    last_status: ServerStatus | None = None  # of the last poll that had one
    is_reachable: bool = False  # also without a status, as while its front end restarts
    is_silent: bool = False  # the last poll timed out, so it may still run
    problem: str | None = None  # why it is not ready
    is_starting: bool = False
    has_failed_start: bool = False  # since it was last ready
    seen_at: float = 0.0  # when it last had a status or was starting, or was first polled
    is_expected: bool = True  # that was within the hold timeout, so no request is refused for its absence
    polled: int = 0  # the number of the last poll
    corruption: tuple[int, float] = (0, 0.0)  # the last that it has reported
    corruption_seen_at: float = 0.0
    in_flight: int = 0
    conversations: Counter[bytes] = field(default_factory=Counter)  # of the requests in flight

    @property
    def is_ready(self) -> bool:
        return self.status is not None and self.status.state is ServerState.READY


class Kind(Enum):
    GENERATION = auto()  # needs a rank
    QUERY = auto()  # needs only an API server, as tokenizing does
    CONTROL = auto()  # any other route. It goes to the first daemon, and does not wait for one


@dataclass(frozen=True, slots=True)
class Demand:
    """What a request asks for. `stored_id` is the stored response that it names."""

    kind: Kind
    model: str | None = None
    conversation: bytes = b""
    stored_id: str | None = None
    body_bytes: int = 0
    is_repeatable: bool = True
    may_wait: bool = True  # for a daemon
    url: str | None = None  # of the only daemon that may respond


class Move(StrEnum):
    BROKEN = auto()
    SILENT = auto()
    STALLED = auto()
    STOPPING = auto()


class Loss(StrEnum):
    NO_UPSTREAM = auto()
    MISMATCH = auto()
    SUSPECT = auto()
    MEMORY = auto()
    SHUTDOWN = auto()


@dataclass(eq=False, slots=True)
class Attempt:
    """A request's stay on one daemon."""

    daemon: Daemon
    opened_at: float
    heard_at: float
    patience_s: float  # with a stall
    state: ServerState = ServerState.READY
    is_accepted: bool = False  # the request has arrived, and so may be to blame if the server dies
    has_worked: bool = False
    leaves_for: Move | None = None  # set while it is the fallback


@dataclass(eq=False, slots=True)
class Request:
    demand: Demand
    attempt: Attempt | None = None
    fallback: Attempt | None = None
    """The previous attempt of a stream that left by choice. It is kept until the next one has proven its replay."""

    has_begun: bool = False  # the client has a part of the response
    weights: str = ""
    needs: Needs = field(default_factory=Needs)
    is_forgotten: bool = False  # its body or journal is gone
    is_distrusted: bool = False  # only its daemon can confirm its last tokens

    progress_at: float = 0.0
    served_at: float = 0.0  # when a daemon last had it and was not unavailable
    left: dict[Daemon, int] = field(default_factory=dict)  # with the last poll that had begun by then
    computed_by: dict[Daemon, float] = field(default_factory=dict)  # the earlier ones, with when it left them
    stalls: Counter[Daemon] = field(default_factory=Counter)  # since its last output
    refused_by: dict[Daemon, int] = field(default_factory=dict)  # with the status, or 0 for a replay that differs
    refused_context: int = -1  # the longest of a daemon that has responded with 400
    is_too_long: bool = False  # the last error names that as its cause
    losses: int = 0
    losses_in_a_row: int = 0  # without output or a passed trial in between

    @property
    def can_move(self) -> bool:
        if self.has_begun and (self.is_distrusted or self.demand.kind is not Kind.GENERATION):
            return False
        return self.demand.is_repeatable and not self.is_forgotten


@dataclass(frozen=True, slots=True)
class Open:
    """Send the request to the attempt's daemon. An attempt that is still open pauses."""

    request: Request
    attempt: Attempt


@dataclass(frozen=True, slots=True)
class Close:
    """End an attempt. If it was the last, a paused one continues."""

    request: Request
    attempt: Attempt


@dataclass(frozen=True, slots=True)
class Moved:
    request: Request
    daemon: Daemon
    reason: Move


@dataclass(frozen=True, slots=True)
class Refuse:
    """End the request with the error response of a daemon."""

    request: Request


@dataclass(frozen=True, slots=True)
class Fail:
    request: Request
    loss: Loss
    message: str


Action = Open | Close | Moved | Refuse | Fail
