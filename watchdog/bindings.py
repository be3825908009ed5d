"""The daemon's assignment of ranks to GPUs (`GET /watchdog/bindings`). docs/watchdog.md describes the JSON."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from watchdog.errors import DaemonError
from watchdog.nvml.enumeration import parse_slot
from watchdog.system.clock import shift_from


@dataclass(frozen=True)
class Binding:
    """A rank's processes, GPUs and heartbeat page. `gpu` is a UUID, and `slot` its PCI address."""

    rank: int
    incarnation: int
    gpu: str | None = None
    pids: tuple[int, ...] = ()
    heartbeat: Path | None = None
    slot: str | None = None
    other_gpus: tuple[tuple[str, str | None], ...] = ()  # UUID and PCI address of the other TP workers' GPUs

    @property
    def gpu_slots(self) -> dict[str, str | None]:
        """The PCI address of each of the rank's GPUs by UUID, or nothing if the GPUs are unknown."""
        return {} if self.gpu is None else {self.gpu: self.slot, **dict(self.other_gpus)}


@dataclass(frozen=True)
class Bindings:
    epoch: int = 0
    ranks: tuple[Binding, ...] = ()
    min_ranks: int | None = None  # the circuit breaker leaves at least this many ranks
    released: Mapping[str, float] = field(default_factory=dict)  # the steady time of each GPU's last release
    instance: str | None = None  # changes when the daemon restarts
    doubted: frozenset[str | tuple[int, int]] = frozenset()
    """GPUs and (rank, incarnation) pairs whose last verdict, possibly from an earlier watchdog, was not `ok`."""
    resettable: frozenset[str] = frozenset()  # the daemon's own GPUs on this node, or none while automation is off

    @property
    def has_shared_gpu(self) -> bool:
        gpus = [gpu for binding in self.ranks for gpu in binding.gpu_slots]
        return len(set(gpus)) < len(gpus)

    def ranks_on_gpu(self, gpu: str) -> tuple[Binding, ...]:
        return tuple(binding for binding in self.ranks if gpu in binding.gpu_slots)


def _parse_binding(rank: Any) -> Binding:
    gpu = rank.get("gpu")
    return Binding(
        int(rank["rank"]),
        int(rank["incarnation"]),
        gpu,
        tuple(int(pid) for pid in rank.get("pids") or ()),
        Path(rank["heartbeat"]) if rank.get("heartbeat") else None,
        parse_slot(rank.get("slot")),
        tuple(
            (str(item["gpu"]), parse_slot(item.get("slot"))) for item in rank.get("gpus") or () if item["gpu"] != gpu
        ),
    )


def _parse_rank_id(rank: Any, incarnation: Any) -> tuple[int, int]:
    return int(rank), int(incarnation)


def parse_bindings(body: Any) -> Bindings:
    """Parse the decoded response body. Raise DaemonError if it is malformed."""
    try:
        epoch, shift = int(body["epoch"]), shift_from(body.get("clock"))
        return Bindings(
            epoch,
            tuple(map(_parse_binding, body["ranks"])),
            None if body.get("min_ranks") is None else int(body["min_ranks"]),
            {str(gpu): float(time) + shift for gpu, time in (body.get("released") or {}).items()},
            body.get("instance"),
            frozenset(item if isinstance(item, str) else _parse_rank_id(*item) for item in body.get("doubted") or ()),
            frozenset(map(str, body.get("resettable") or ())),
        )
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise DaemonError(f"cannot parse the daemon's bindings: {type(error).__name__}: {error}") from error
