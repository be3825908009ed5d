"""Decides which GPU to reset and when it may return, and which faults need a reboot, which is up to the operator.

Each failure gets one request, so nothing loops: a GPU whose reset has failed stays out until a release or a reboot.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import filterfalse
from typing import Any, Final

from watchdog.policy.tracker import HealthTracker
from watchdog.policy.verdict import REBOOT_SIGNALS, Assessment, Repair, RepairState, Verdict

NEED_REBOOT: Final = REBOOT_SIGNALS | {"gpu_lost", "gpu_missing"}
"""A GPU that has left the bus cannot be reset."""
NEED_RESET: Final = frozenset({"recovery_action:4", "row_remap_pending"})
"""These also make a GPU that was only drained need one."""
CHECK_TIMEOUT_S: Final = 120.0
"""After a reset, for the GPU to respond and to get its links back."""


def needs_reboot(assessment: Assessment) -> bool:
    return assessment.verdict.removes_gpu and not NEED_REBOOT.isdisjoint(_active_signals(assessment))


def needs_reset(assessment: Assessment) -> bool:
    """Heat, links and a bad history are not cured by a reset."""
    is_fatal = assessment.verdict is Verdict.EXCLUDE and assessment.is_failure and bool(assessment.evidence)
    return not needs_reboot(assessment) and (is_fatal or not NEED_RESET.isdisjoint(_active_signals(assessment)))


def _active_signals(assessment: Assessment) -> set[str]:
    return {item.signal for item in assessment.evidence if item.active}


@dataclass
class RepairPlanner:
    """Keeps each repair's state in the GPU's history, from which its verdict follows."""

    _tracker: HealthTracker
    _checking_since: dict[str, float] = field(default_factory=dict)

    def find_due(self) -> list[str]:
        """Return the GPUs whose reset the daemon allows and the hook has not answered, oldest first."""
        tracker = self._tracker
        removed = filterfalse(tracker.is_replaced, tracker.removed_gpus() & tracker.bindings.resettable)
        return sorted(filter(self._is_due, removed), key=lambda uuid: (tracker.gpus[uuid].since, uuid))

    def _is_due(self, uuid: str) -> bool:
        history = self._tracker.state.get_record(uuid).history
        if history.is_in_repair:
            return uuid not in self._checking_since
        is_new = history.repair is None or history.repair.at < max(history.failures, default=0.0)
        return is_new and history.quarantined is None and needs_reset(self._tracker.gpus[uuid].assessment)

    def on_requested(self, uuid: str, wall_time: float) -> None:
        if not self._tracker.state.get_record(uuid).history.is_in_repair:
            self._tracker.state.set_repair(uuid, Repair(RepairState.PENDING, wall_time))

    def on_no_hook(self, uuid: str) -> None:
        if self._tracker.state.get_record(uuid).history.repair is not None:
            self._tracker.state.set_repair(uuid, None)

    def on_answer(self, uuid: str, error: str | None, now: float) -> None:
        if error is None:
            self._checking_since[uuid] = now
        else:
            self._finish(uuid, error)

    def on_reading(self, uuid: str, reading: Mapping[str, Any], now: float) -> None:
        """Call this after the GPU's observer has seen the reading."""
        if uuid not in self._checking_since:
            return
        gpu = self._tracker.gpus[uuid]
        if reading["status"] == "reset_required" or reading.get("recovery") or reading.get("failure"):
            self._finish(uuid, "the driver still reports the fault")
        is_back = reading["status"] == "ok" and not gpu.observer.topology_faults(gpu.observer.expected_topology)
        if is_back and self._finish(uuid, None):
            self._tracker.forget_evidence(uuid)

    def tick(self, now: float) -> None:
        for uuid in [uuid for uuid, since in self._checking_since.items() if now - since > CHECK_TIMEOUT_S]:
            self._finish(uuid, f"the GPU or its links were not back {CHECK_TIMEOUT_S:g} s later")

    def _finish(self, uuid: str, error: str | None) -> bool:
        """Return False if the repair is not pending."""
        self._checking_since.pop(uuid, None)
        last = self._tracker.state.get_record(uuid).history.repair
        if last is None or last.state is not RepairState.PENDING:
            return False
        state = RepairState.DONE if error is None else RepairState.FAILED
        self._tracker.state.set_repair(uuid, replace(last, state=state, error=error or ""))
        return True


def describe_remedy(tracker: HealthTracker, uuid: str) -> str:
    """Say what brings a GPU back that is out of service."""
    history, release = tracker.state.get_record(uuid).history, f"`elastic-daemon release {uuid}`"
    assessment, state = tracker.gpus[uuid].assessment, history.repair and history.repair.state
    if history.quarantined is not None:
        return f"it is in quarantine until {release}"
    if state is RepairState.PENDING:
        return "it returns when its reset has ended"
    if state is RepairState.FAILED:
        return f"its reset failed, so it returns after a reboot or {release}"
    need = "its node needs a reboot; " * needs_reboot(assessment) or "it needs a reset; " * needs_reset(assessment)
    return f"{need}it returns {tracker.policy.probation_s:g} s after the signal has ended"
