"""The list of GPUs on which a new rank may start (`PUT /watchdog/gpus` in docs/watchdog.md).

Verdicts concern GPUs that are in use, while this list covers every GPU that NVML lists. In observe mode, only use by
another program makes a GPU unfit, because avoiding a GPU for its health would be enforcement.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from watchdog.bindings import Bindings
from watchdog.nvml.enumeration import INDEX_PREFIX
from watchdog.policy.repair import describe_remedy, needs_reboot
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import Verdict

EVENT_GAP_TOLERANCE_S = 5.0  # longer than a reinitialization of NVML
MIN_OCCUPIED_S = 1.5  # bindings arrive once a second, so a newer process may be a rank that has just started
RANK_EXIT_GRACE_S = 10.0  # a former rank may need this long to exit and release its GPU


@dataclass(frozen=True)
class GpuFitness:
    """One entry of the list. `fit` means that a rank may start on the GPU."""

    uuid: str
    index: int | None
    fit: bool
    reason: str
    verdict: Verdict
    signal: str | None
    slot: str | None = None
    serial: str | None = None
    remedy: str = ""  # what brings it back
    needs_reboot: bool = False

    @property
    def change_key(self) -> tuple[object, ...]:
        """The fields whose change triggers a new list. `reason` may contain numbers that change constantly."""
        return self.uuid, self.index, self.fit, self.verdict, self.signal, self.remedy, self.needs_reboot

    def to_json(self) -> dict[str, Any]:
        return {
            "uuid": self.uuid,
            "index": self.index,
            "slot": self.slot,
            "serial": self.serial,
            "fit": self.fit,
            "reason": "; ".join(filter(None, (self.reason[:1000], self.remedy))),
            "verdict": self.verdict.value,
            "needs_reboot": self.needs_reboot,
        }


class EventCoverage:
    """Tracks whose driver events are received, ignoring the short gaps while NVML is reinitialized for another GPU."""

    def __init__(self) -> None:
        self._last_covered_at: dict[str, float] = {}
        self._first_listed_at: float | None = None

    def update(self, listening: Iterable[str], present: Iterable[str], now: float) -> None:
        listed = frozenset(present)  # a GPU that disappears and returns must be registered again
        if listed and self._first_listed_at is None:
            self._first_listed_at = now
        self._last_covered_at = {uuid: last for uuid, last in self._last_covered_at.items() if uuid in listed}
        self._last_covered_at.update((uuid, now) for uuid in listening if uuid in listed)

    def covered_gpus(self, now: float) -> frozenset[str] | None:
        """Return the covered GPUs, or None at startup, before the listener has had time to register any."""
        is_starting = self._first_listed_at is None or now - self._first_listed_at <= EVENT_GAP_TOLERANCE_S
        if is_starting and not self._last_covered_at:
            return None
        return frozenset(uuid for uuid, last in self._last_covered_at.items() if now - last <= EVENT_GAP_TOLERANCE_S)


class GpuOccupancy:
    """Tracks which GPUs are used by other programs.

    Only GPUs without a rank count, so ranks are not mistaken for other programs if NVML uses another PID namespace.
    """

    def __init__(self) -> None:
        self._last_bound_at: dict[str, float] = {}
        self._foreign_since: dict[str, tuple[float, tuple[int, ...]]] = {}

    def update(self, processes: Mapping[str, Iterable[int]], bindings: Bindings, now: float) -> None:
        """Update from the pids that NVML reports for each GPU."""
        if any(binding.gpu is None for binding in bindings.ranks):  # that rank could be on any GPU
            self._foreign_since = {}
            return
        self._last_bound_at.update((gpu, now) for binding in bindings.ranks for gpu in binding.gpu_slots)
        rank_pids = {pid for binding in bindings.ranks for pid in binding.pids}
        self._foreign_since = {
            uuid: (self._foreign_since.get(uuid, (now,))[0], foreign)
            for uuid, pids in processes.items()
            if (foreign := tuple(pid for pid in pids if pid not in rank_pids))
            and now - self._last_bound_at.get(uuid, float("-inf")) > RANK_EXIT_GRACE_S
        }

    def foreign_pids(self, now: float) -> dict[str, tuple[int, ...]]:
        return {uuid: pids for uuid, (since, pids) in self._foreign_since.items() if now - since >= MIN_OCCUPIED_S}


def assess_fitness(
    tracker: HealthTracker,
    present: Iterable[str],
    covered: Collection[str],
    foreign_pids: Mapping[str, Collection[int]] | None = None,
) -> tuple[GpuFitness, ...]:
    """Assess each `present` GPU whose UUID is known. One that is not `covered` is unfit, as it could fail unnoticed."""
    uuids = [uuid for uuid in sorted(present) if uuid in tracker.gpus and not uuid.startswith(INDEX_PREFIX)]
    return tuple(_assess_gpu(tracker, uuid, uuid in covered, (foreign_pids or {}).get(uuid, ())) for uuid in uuids)


def _assess_gpu(tracker: HealthTracker, uuid: str, covered: bool, foreign_pids: Collection[int]) -> GpuFitness:
    gpu = tracker.gpus[uuid]
    assessment = gpu.assessment
    health = ": ".join(filter(None, ((assessment.signal or "").replace(":", " "), assessment.reason)))
    enforcing, remedy = tracker.mode is not Mode.OBSERVE, ""
    if enforcing and assessment.verdict.removes_gpu:
        fit, reason, remedy = False, health, describe_remedy(tracker, uuid)
    elif enforcing and tracker.state.get_record(uuid).history.quarantined is not None:
        fit, reason = False, "in quarantine until it is released"
    elif enforcing and (unresponsive := tracker.unresponsive_reason(uuid)):
        fit, reason = False, unresponsive
    elif enforcing and gpu.previously_removed:
        fit, reason = False, "; ".join(filter(None, ("out of service since before the watchdog started", health)))
    elif enforcing and not covered:
        fit, reason = False, "not registered for driver events yet"
    elif foreign_pids:
        pids = ", ".join(map(str, sorted(foreign_pids)[:8]))
        fit, reason = False, "; ".join(filter(None, (f"in use by another process (pid {pids})", health)))
    else:
        fit, reason = True, health
    verdict, signal, reboot = assessment.verdict, assessment.signal, needs_reboot(assessment)
    return GpuFitness(uuid, gpu.index, fit, reason, verdict, signal, gpu.slot, gpu.serial, remedy, reboot)
