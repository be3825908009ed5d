"""Which rank runs on which GPU, as the daemon says it (`GET /watchdog/bindings`).

    {"instance": "c0ffee", "epoch": 7, "min_ranks": 2,
     "ranks": [{"rank": 0, "incarnation": 12, "gpu": "GPU-…", "slot": "00000000:C1:00.0", "pids": [123],
                "gpus": [{"gpu": "GPU-…", "slot": "00000000:C1:00.0"}], "heartbeat": "/run/…/rank-12.page"}],
     "released": {"GPU-…": 1790000000.0}, "doubted": ["GPU-…", [0, 12]]}

`gpu`, `slot` (its address on the PCI bus) and `heartbeat` may be null. `instance`: any text that is another one in each
life of the daemon, which is then told again what it cannot know. `min_ranks`: fewest ranks that can serve (the
breaker's floor). `released`: when an operator last released a GPU from quarantine, wall-clock seconds. `doubted`: GPUs,
and ranks with their incarnation, whose last verdict was not `ok`, from whichever watchdog of this host. These four are
optional, and so are `slot` and `gpus`: all that a rank of several processes has, `gpu` included.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from watchdog.errors import DaemonError
from watchdog.nvml.enumeration import parse_slot


@dataclass(frozen=True)
class Binding:
    rank: int
    incarnation: int
    gpu: str | None = None
    pids: tuple[int, ...] = ()
    heartbeat: Path | None = None
    slot: str | None = None
    other_gpus: tuple[tuple[str, str | None], ...] = ()
    """GPUs of its further processes, and their slots."""

    @property
    def gpu_slots(self) -> dict[str, str | None]:
        """All its GPUs, none where they are not known, and their slots."""
        return {} if self.gpu is None else {self.gpu: self.slot, **dict(self.other_gpus)}


@dataclass(frozen=True)
class Bindings:
    epoch: int = 0
    ranks: tuple[Binding, ...] = ()
    min_ranks: int | None = None
    released: Mapping[str, float] = field(default_factory=dict)
    instance: str | None = None
    doubted: frozenset[str | tuple[int, int]] = frozenset()

    @property
    def has_shared_gpu(self) -> bool:
        """Whether two ranks are on one GPU."""
        gpus = [gpu for binding in self.ranks for gpu in binding.gpu_slots]
        return len(set(gpus)) < len(gpus)

    def ranks_on_gpu(self, gpu: str) -> tuple[Binding, ...]:
        return tuple(binding for binding in self.ranks if gpu in binding.gpu_slots)


def _parse_rank_id(rank: Any, incarnation: Any) -> tuple[int, int]:
    return int(rank), int(incarnation)


def parse_bindings(body: Any) -> Bindings:
    """Raises DaemonError when it is not as described above."""
    try:
        ranks = tuple(
            Binding(
                int(one["rank"]),
                int(one["incarnation"]),
                one.get("gpu"),
                tuple(int(pid) for pid in one.get("pids") or ()),
                Path(one["heartbeat"]) if one.get("heartbeat") else None,
                parse_slot(one.get("slot")),
                tuple(
                    (str(other["gpu"]), parse_slot(other.get("slot")))
                    for other in one.get("gpus") or ()
                    if other["gpu"] != one.get("gpu")
                ),
            )
            for one in body["ranks"]
        )
        least = body.get("min_ranks")
        released = {str(gpu): float(time) for gpu, time in (body.get("released") or {}).items()}
        doubted = frozenset(one if isinstance(one, str) else _parse_rank_id(*one) for one in body.get("doubted") or ())
        return Bindings(
            int(body["epoch"]), ranks, None if least is None else int(least), released, body.get("instance"), doubted
        )
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise DaemonError(f"the daemon's bindings cannot be read: {type(error).__name__}: {error}") from error
