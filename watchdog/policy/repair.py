"""Decides which GPU to repair and how, and when a repaired one may return.

Each failure gets one request, so nothing loops: a GPU whose reset has failed stays out until a release or a reboot.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import filterfalse
from typing import Any, Final

from watchdog.policy.tracker import HealthTracker
from watchdog.policy.verdict import REBOOT_SIGNALS, Assessment, Repair, RepairAction, RepairState, Verdict

NEED_REBOOT: Final = REBOOT_SIGNALS | {"gpu_lost", "gpu_missing"}
"""A GPU that has left the bus cannot be reset."""
NEED_RESET: Final = frozenset({"recovery_action:4", "row_remap_pending"})
"""These also make a GPU that was only drained need one."""
CHECK_TIMEOUT_S: Final = 120.0
"""After a reset, for the GPU to respond and to get its links back."""
NODE_REBOOT_INTERVAL_S: Final = 3600.0
"""Whichever GPU asks. Each of them asks only once within the quarantine window."""


def choose_action(assessment: Assessment) -> RepairAction | None:
    """Heat, links and a bad history are not cured by a reset."""
    active = {item.signal for item in assessment.evidence if item.active}
    if active & NEED_REBOOT:
        return RepairAction.REBOOT
    is_fatal = assessment.verdict is Verdict.EXCLUDE and assessment.is_failure and bool(assessment.evidence)
    return RepairAction.RESET if is_fatal or active & NEED_RESET else None


@dataclass
class RepairPlanner:
    """Keeps each repair's state in the GPU's history, from which its verdict follows."""

    _tracker: HealthTracker
    _checking_since: dict[str, float] = field(default_factory=dict)

    def find_due(self, wall_time: float) -> list[tuple[str, RepairAction]]:
        """Return the repairs that have not been answered, oldest first."""
        tracker, due = self._tracker, []
        removed = filterfalse(tracker.is_replaced, tracker.removed_gpus())
        for uuid in sorted(removed, key=lambda uuid: (tracker.gpus[uuid].since, uuid)):
            history = tracker.state.get_record(uuid).history
            last, action = history.repair, choose_action(tracker.gpus[uuid].assessment)
            if history.is_in_repair:
                due += [(uuid, RepairAction.RESET)] * (uuid not in self._checking_since)
            elif action is RepairAction.REBOOT:
                due += [(uuid, action)] * self._may_reboot(uuid, wall_time)
            elif action is not None and history.quarantined is None:
                due += [(uuid, action)] * (last is None or last.at < max(history.failures, default=0.0))
        return due

    def _may_reboot(self, uuid: str, wall_time: float) -> bool:
        tracker = self._tracker
        for gpu in tracker.state.gpus:
            last = tracker.state.get_record(gpu).history.repair
            interval_s = tracker.policy.quarantine_window_s if gpu == uuid else NODE_REBOOT_INTERVAL_S
            if last is not None and last.action is RepairAction.REBOOT and wall_time - last.at < interval_s:
                return False
        return True

    def on_requested(self, uuid: str, action: RepairAction, wall_time: float) -> None:
        """A reboot counts as done at once, because it may end this process."""
        state = RepairState.PENDING if action is RepairAction.RESET else RepairState.DONE
        if not self._tracker.state.get_record(uuid).history.is_in_repair:
            self._tracker.state.set_repair(uuid, Repair(action, state, wall_time))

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
        """Return False if the repair is not pending, as for a reboot."""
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
    action = {RepairAction.RESET: "it needs a reset; ", RepairAction.REBOOT: "its node needs a reboot; ", None: ""}
    return f"{action[choose_action(assessment)]}it returns {tracker.policy.probation_s:g} s after the signal has ended"
