"""What a controller leaves to the one after it, should the supervisor die. Plain data, to be written as JSON.

Everything else is asked of the processes that live on.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from elastic_daemon.controller.protocol.base import Layout, Tokens


@dataclass(frozen=True)
class RankSnapshot:
    """A rank whose process lives, as far as is known. `ready`: it has been, so that it answers a fence; else it starts.

    `starts`: of its process, so far. `gpus`: none where nobody has said.
    """

    rank: int
    incarnation: int
    starts: int
    gpus: tuple[str, ...]
    ready: bool
    layout: Layout | None = None
    newcomer: bool = False  # no group has been built with it yet
    began: float | None = None  # its start, while that lasts


@dataclass(frozen=True)
class ControllerSnapshot:
    """`epoch` and `incarnation`: the highest that were ever used.

    An operator's order that is not done counts for nothing: `wanted` is what was wanted before it.
    """

    epoch: int
    incarnation: int
    ranks: tuple[RankSnapshot, ...]
    absent: dict[int, str]  # wanted ranks without a process, and why
    wanted: tuple[int, ...]  # to serve
    left_out: dict[int, str]  # not to be started until an operator releases them, and why
    ordered: tuple[int, ...]  # to be started although nothing is restored by itself
    automatic: bool  # whether verdicts are acted on and ranks restored
    layers: int | None  # that have experts, once a rank has said it
    gpus: tuple[str, ...] | None  # by index, once they are known
    served: bool  # whether the endpoint ever has
    stop_by: float | None  # a stop was asked for: when running requests end at the latest
    ended: tuple[int, str] | None  # with what exit code, and why: nothing is to go on
    loading: tuple[int, ...] = ()  # ranks that load experts, and may not hear a fence
    closed: bool = False  # to new requests: the stop has begun
    tokens: Tokens | None = None  # the last load that was counted
    start_s: float = 0.0  # what the last start of a rank took: deadlines go by it
    connect_s: float = 0.0  # the same of the last group's connections
    places: dict[int, tuple[str, ...]] = field(default_factory=dict)  # the GPUs that wait for absent ranks
