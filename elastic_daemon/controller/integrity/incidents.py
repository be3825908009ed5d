"""The history of corruption, which tells a GPU that keeps failing from a single upset and from a software bug."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Final

from elastic_daemon.controller.protocol import CorruptionCause, Incident

REPEAT_WINDOW_S: Final = 7 * 24 * 3600.0
"""How long an incident counts against its GPU. An exclusion does not expire."""

ALIKE_WINDOW_S: Final = 3600.0
"""Incidents on different GPUs can have a common cause if they are at most this far apart."""


def is_same_device(a: Incident, b: Incident) -> bool:
    """Compare the GPUs, or the ranks if the GPUs are unknown: such a rank always restarts on the same device."""
    return a.gpu == b.gpu and (a.gpu is not None or a.rank == b.rank)


@dataclass
class IncidentLog:
    """Keeps the latest incident of each device and cause."""

    incidents: tuple[Incident, ...] = ()

    def earlier_causes(self, new: Incident) -> set[CorruptionCause]:
        """Return the causes of the incidents that `new` repeats. Findings before a repair are all one fault."""
        return {
            old.cause
            for old in self.incidents
            if is_same_device(old, new)
            and (old.excluded or new.at - old.at <= REPEAT_WINDOW_S)
            and (old.repaired or (old.rank == new.rank and old.incarnation != new.incarnation))
        }

    def ranks_failing_alike(self, new: Incident) -> set[int]:
        """Return the ranks that have recently had damage in one of the same tensors, on other devices."""
        return {
            old.rank
            for old in self.incidents
            if not is_same_device(old, new)
            and new.at - old.at <= ALIKE_WINDOW_S
            and not set(old.tensors).isdisjoint(new.tensors)
        }

    def add(self, new: Incident) -> None:
        replaced = [old for old in self.incidents if is_same_device(old, new) and old.cause is new.cause]
        kept = (old for old in self.incidents if old.excluded or new.at - old.at <= REPEAT_WINDOW_S)
        new = replace(new, excluded=new.excluded or any(old.excluded for old in replaced))
        self.incidents = (*(old for old in kept if old not in replaced), new)

    def mark_repaired(self) -> None:
        if not all(incident.repaired for incident in self.incidents):
            self.incidents = tuple(replace(incident, repaired=True) for incident in self.incidents)

    def forget(self, gpus: Collection[str] = (), rank: int | None = None) -> None:
        """Drop the incidents of these GPUs, and those that count against a rank in place of its GPU."""
        self.incidents = tuple(
            old
            for old in self.incidents
            if old.gpu not in gpus and not (old.rank == rank and (old.gpu is None or old.excluded))
        )

    def pop_exclusions(self) -> list[Incident]:
        """End the exclusions of ranks, and return their incidents."""
        if excluded := [incident for incident in self.incidents if incident.excluded]:
            self.incidents = tuple(replace(incident, excluded=False) for incident in self.incidents)
        return excluded

    def excluded_ranks(self) -> set[int]:
        """Return the ranks that are excluded in place of their unknown GPUs."""
        return {incident.rank for incident in self.incidents if incident.excluded}
