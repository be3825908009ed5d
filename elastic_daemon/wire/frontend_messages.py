"""Messages between the front end and the supervisor. Some controller events are sent as messages unchanged."""

from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.adapters import AdapterCatalog


@dataclass(frozen=True)
class FrontendHello:
    """The first message on each connection."""


@dataclass(frozen=True)
class RequestsMoved:
    """`count` requests were moved off the draining `rank`. Precedes `FrontendMoved`."""

    rank: int
    count: int


@dataclass(frozen=True)
class RequestsLost:
    """`count` requests failed or were truncated, for the given `reason`."""

    count: int
    reason: str


@dataclass(frozen=True)
class SettingsApplied:
    """Acknowledges one `FrontendSettings` message, which is now in effect."""


@dataclass(frozen=True)
class FrontendStats:
    """Sent twice a second and after a rank is lost.

    `in_flight` and `in_flight_by_rank` count current requests, and `refused` counts refusals since the front end
    started. `refusal_reason` is why a new request would be refused, or null. `token_gaps` are the (seconds, requests)
    of the pauses across a recovery, join or drain since the last report. `accepting` is false at the end of a
    drain, when the supervisor must accept connections on the public port instead.

    `moved_tokens` has the tokens (restored from the KV pool, recomputed) of the requests that continued since the last
    report, by the lost or draining incarnation that they came from. `protected_share` is the fraction of the running
    requests' tokens that the pool holds, or null. `resuming` counts the moved requests that have had no token since.
    `load` is the autoscaler's input, or null while the group changes. `non_finite_logits` counts the attempts with such
    logits that were resolved since the last report, by outcome. `adapters` are the digests of the LoRA adapters that
    requests need.
    """

    in_flight: int
    in_flight_by_rank: dict[int, int]
    refused: int
    refusal_reason: str | None
    token_gaps: tuple[tuple[float, int], ...]
    accepting: bool = True
    moved_tokens: dict[int, tuple[int, int]] = field(default_factory=dict)
    protected_share: float | None = None
    resuming: int = 0
    load: p.LoadSampled | None = None
    non_finite_logits: dict[str, int] = field(default_factory=dict)
    relayed: int = 0  # the part of `in_flight` that gateways would save
    adapters: frozenset[str] = frozenset()


@dataclass(frozen=True)
class Drained:
    """All requests are finished."""


@dataclass(frozen=True)
class ResponsesListed:
    """Answers the `ListResponses` with this `serial`: their `count`, and up to 100 `ids` as clients see them.

    `complete` is false if the front end's memory does not reach back far enough.
    """

    serial: int
    count: int
    ids: tuple[str, ...]
    complete: bool


FrontendReport = (
    p.FrontendReady
    | p.FrontendSynced
    | RequestsMoved
    | p.FrontendMoved
    | p.CheckRequested
    | p.GroupProgress
    | RequestsLost
    | ResponsesListed
    | SettingsApplied
    | FrontendStats
    | Drained
)
FromFrontend = FrontendHello | FrontendReport


@dataclass(frozen=True)
class Membership:
    """The group's members, and whether they are `serving`. Requests on any other incarnation are invalid.

    While the group is not serving, requests are held if `hold` is set, and otherwise refused with `reason`. `ranks` and
    `ready_responses` map each incarnation to its rank and its `EngineHandshake` response. `draining` members hand their
    requests to the others, and may keep them for `drain_grace_s` while the others are full. The set can change within
    an epoch. `pool_nodes` maps each incarnation to its node, and is empty without the KV pool. When `cache_generation`
    changes, the ranks have dropped all cached blocks because of corruption, which may have changed tokens since the
    monotonic time `distrusted_since`. `weights` identifies the served weights, and is empty until a group has formed.
    """

    epoch: int
    serving: bool
    hold: bool
    reason: str
    ranks: dict[int, int]
    ready_responses: dict[int, str]
    draining: frozenset[int] = frozenset()
    drain_grace_s: float = 0.0
    pool_nodes: dict[int, str] = field(default_factory=dict)
    cache_generation: int = 0
    distrusted_since: float = 0.0
    weights: str = ""
    status: str = "ok"  # as in `/health`
    is_starting: bool = False  # as in `MembershipSnapshot`

    @property
    def target_ranks(self) -> tuple[int, ...]:
        """The incarnations that receive new requests. Draining ones are included only if there are no others."""
        return tuple(incarnation for incarnation in self.ranks if incarnation not in self.draining) or tuple(self.ranks)


@dataclass(frozen=True)
class FrontendSettings:
    """The front end's reloadable settings. Contains secrets.

    `keys` are the API keys, and `admin_key` authorizes every route. `loopback` means that the port is only reachable
    locally. `hold_timeout_s` limits how long requests are held. `max_waiting` and `queue_timeout_s` bound the admission
    queue. `max_body_bytes`, `max_request_cpu_s`, `max_request_memory_bytes`, `log_level` and `ignore_rank_header`
    mirror the daemon's settings.

    `in_handover` tells gateways that the next head takes over as soon as their requests have left. With `hosts_key`,
    the gateways of worker nodes may connect. `adapters` is null while they are those of `--lora-modules`,
    which only `runtime_lora` can change.
    """

    keys: tuple[str, ...] = field(repr=False)
    admin_key: str | None = field(repr=False)
    loopback: bool
    hold_timeout_s: float
    log_level: str
    max_waiting: int
    queue_timeout_s: float
    max_body_bytes: int
    max_request_cpu_s: float
    max_request_memory_bytes: int | None
    ignore_rank_header: bool
    in_handover: bool = False
    gateway_key: str | None = field(default=None, repr=False)
    hosts_key: str | None = None
    adapters: AdapterCatalog | None = None
    runtime_lora: bool = False

    @property
    def serves_gateways(self) -> bool:
        return self.gateway_key is not None or self.hosts_key is not None


@dataclass(frozen=True)
class RankExitCause:
    """Whether a lost rank `crashed` or was killed externally. If known in time, it precedes the `Membership` without
    that rank. It is sent again, with `crashed` false, if the rank's GPU turns out to be faulty."""

    incarnation: int
    crashed: bool


@dataclass(frozen=True)
class Drain:
    """Refuse new generation, and finish the running requests and background responses within `timeout_s`."""

    timeout_s: float


@dataclass(frozen=True)
class ListResponses:
    """Asks which responses are running, or have ended after the monotonic time `since` (if null, at any time).

    `ResponsesListed` has the same `serial`.
    """

    serial: int
    since: float | None


ToFrontend = ListResponses | Membership | FrontendSettings | RankExitCause | Drain | p.CheckFinished
