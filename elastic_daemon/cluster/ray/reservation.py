"""Reserves particular GPUs of this node in Ray, so that Ray gives them to no other job.

Ray cannot be asked for a GPU by its id, and tells only an actor which one it got. So each GPU has an actor that does
nothing else. To get particular GPUs, such holders take all free ones at once, and those with the wrong ones exit.
"""

import time
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

import ray
from ray.exceptions import ActorUnavailableError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from elastic_daemon.cluster.ray.discovery import ANY_CPU, count_free_units

START_TIMEOUT_S: Final = 30.0
"""How long a holder may take to start. It times out if another job has taken its GPU first."""

CHECK_INTERVAL_S: Final = 1.0

RETRY_INTERVAL_S: Final = 15.0
"""The delay after a failed search, which briefly takes all free GPUs of the node."""


class GpuHolder:
    """Ray ends it with the actor that created it."""

    def get_units(self) -> list[str]:
        return own_units()


class Reservation:
    """Units of a resource that the calling actor holds. A unit is a GPU's id, or `ANY_CPU`."""

    def __init__(self, resource: str) -> None:
        self._resource = resource
        self._holders: list[tuple[str, Any]] = []
        self.missing = 0  # the units that the last search did not get

    def take(self, count: int, allowed: Iterable[str] | None = None) -> list[str]:
        """Reserve up to `count` more free units, out of `allowed` if it is given, and return them."""
        remaining = None if allowed is None else Counter(allowed)
        free = self._count_free()
        takes_any = remaining is None or ANY_CPU in remaining
        taken: list[str] = []
        for holder, unit in self._start_holders(min(count, free) if takes_any else free):
            if unit is not None and len(taken) < count and (remaining is None or remaining[unit] > taken.count(unit)):
                taken.append(unit)
                self._holders.append((unit, holder))
            else:
                ray.kill(holder)
        return taken

    def restore(self, units: Iterable[str]) -> None:
        """Reserve those of `units` that have no live holder."""
        self._holders = [(unit, holder) for unit, holder in self._holders if _is_alive(holder)]
        lost = Counter(units) - Counter(unit for unit, _ in self._holders)
        self.missing = lost.total() - len(self.take(lost.total(), lost.elements())) if lost else 0

    def keep(self, units: Iterable[str]) -> None:
        """Keep `units` reserved for the rest of this actor's life. Ray kills holders under memory pressure."""
        units = tuple(units)
        while units:
            self.restore(units)
            time.sleep(RETRY_INTERVAL_S if self.missing else CHECK_INTERVAL_S)

    def _count_free(self) -> int:
        return count_free_units(self._resource).get(ray.get_runtime_context().get_node_id(), 0)

    def _start_holders(self, count: int) -> list[tuple[Any, str | None]]:
        """Return each holder with its unit, or with None if it did not start."""
        here = pin_to_node(ray.get_runtime_context().get_node_id())
        holder_class = ray.remote(**resource_options(self._resource, 1), scheduling_strategy=here)(GpuHolder)
        holders = [holder_class.remote() for _ in range(count)]
        calls = [holder.get_units.remote() for holder in holders]
        if calls:
            ray.wait(calls, num_returns=count, timeout=START_TIMEOUT_S)
        return [(holder, _read_unit(call)) for holder, call in zip(holders, calls, strict=True)]


def _read_unit(call: Any) -> str | None:
    try:
        return str(ray.get(call, timeout=0)[0])
    except RayError:
        return None


def _is_alive(holder: Any) -> bool:
    """Ask the holder itself, which works without Ray's head."""
    try:
        ray.get(holder.get_units.remote())
    except RayError as error:
        return isinstance(error, ActorUnavailableError)  # which is temporary
    return True


def own_units() -> list[str]:
    """Return what Ray has assigned to the calling actor."""
    context = ray.get_runtime_context()
    cpus = int(context.get_assigned_resources().get("CPU", 0))
    return [*map(str, context.get_accelerator_ids()["GPU"]), *[ANY_CPU] * cpus]


def resource_options(resource: str, units: int) -> dict[str, Any]:
    return {"num_cpus": 0, "num_gpus": 0, f"num_{resource.lower()}s": units}


def pin_to_node(node: str) -> NodeAffinitySchedulingStrategy:
    """Use node affinity, which fails if the node is gone. A label selector would wait forever."""
    return NodeAffinitySchedulingStrategy(node, soft=False)
