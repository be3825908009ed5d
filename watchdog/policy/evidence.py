"""Evidence on GPUs and ranks, and the conversion of NVML readings into evidence.

A signal is either an event, which occurs at a point in time, or a condition, which is active for a period. Times are
CLOCK_MONOTONIC seconds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any

from watchdog.policy.signals import SignalTable

MAX_OCCURRENCES = 32  # event times kept per signal
MAX_EPISODES = 256
EVIDENCE_TTL_S = 24 * 3600.0
EPISODE_WINDOW_S, EPISODE_WINDOW_HOLDS = 60.0, 5
"""A condition's episodes add up within the longer of this time, and this many times its `hold_s`."""
TRAINING_S = 60.0
"""A GPU that has just been opened may need this long to train its links and register."""
BURST_WINDOW_S = 0.1  # one event can be reported several times at once, for example for each link

# From nvml.h:
HW_SLOWDOWN, SW_THERMAL, HW_THERMAL, POWER_BRAKE = 0x8, 0x20, 0x40, 0x80  # nvmlClocksEventReason*
FABRIC_COMPLETED = 3
_NOT_SUPPORTED = 3  # NVML_ERROR_NOT_SUPPORTED
_ROUTE_UNHEALTHY_SHIFT, _CONFIGURATION_SHIFT = 4, 8  # NVML_GPU_FABRIC_HEALTH_MASK_SHIFT_*
_FABRIC_DEGRADATIONS = {  # the shift of each other field, and its bad value
    "degraded bandwidth": (0, 1),
    "route recovery": (2, 1),
    "access timeout recovery": (6, 1),
    "no partition": (12, 2),
    "fabric manager disconnected": (14, 2),
}

_RATE_SIGNALS = {  # by counter in a reading
    "corrected": "ecc_corrected_rate",
    "replays": "pcie_replay_rate",
    "link_errors": "nvlink_error_rate",
    "link_recoveries": "nvlink_recovery_rate",
}
TOPOLOGY_FIELDS = {"nvlink_down": "links", "fabric_unhealthy": "fabric"}  # the reading's field for each signal
TOPOLOGY_SIGNALS = frozenset(TOPOLOGY_FIELDS)


@dataclass(frozen=True)
class Evidence:
    """One signal of one GPU or rank."""

    signal: str
    times: tuple[float, ...]  # the latest occurrences of an event, oldest first, or the start of a condition
    until: float | None = None  # None for an event; otherwise the end of the condition, or infinity while it is active
    detail: Mapping[str, Any] = field(default_factory=dict)  # only for display
    earlier: tuple[tuple[float, float], ...] = ()  # the start and end of a condition's previous episodes

    @property
    def first_seen(self) -> float:
        return self.times[0]

    @property
    def active(self) -> bool:
        return self.until == math.inf

    def last_seen(self, now: float) -> float:
        return self.times[-1] if self.until is None else min(self.until, now)

    def age(self, now: float) -> float:
        return now - self.last_seen(now)

    def duration(self, now: float) -> float:
        return self.last_seen(now) - self.first_seen

    def total_duration(self, now: float, hold_s: float) -> float:
        """Add the episodes shortly before this one, so that a fault that comes and goes counts too."""
        since = self.last_seen(now) - max(EPISODE_WINDOW_S, EPISODE_WINDOW_HOLDS * hold_s)
        return self.duration(now) + sum(end - max(start, since) for start, end in self.earlier if end > since)

    def count_since(self, start: float, min_gap_s: float = 0.0) -> int:
        """Count the occurrences since `start`, except those in a burst or within `min_gap_s` of the previous one."""
        times = [time for time in self.times if time >= start]
        return bool(times) + sum(b - a >= max(min_gap_s, BURST_WINDOW_S) for a, b in pairwise(times))


class EvidenceLog:
    """All evidence on one GPU or rank."""

    def __init__(self) -> None:
        self._by_signal: dict[str, Evidence] = {}

    def record_event(self, signal: str, now: float, **detail: Any) -> None:
        old = self._by_signal.get(signal)
        times = sorted((*old.times, now) if old and old.until is None else (now,))[-MAX_OCCURRENCES:]
        self._by_signal[signal] = Evidence(signal, tuple(times), None, detail)

    def set_condition(self, signal: str, active: bool, now: float, **detail: Any) -> bool:
        """Set whether a condition is active, and return whether that changed."""
        old = self._by_signal.get(signal)
        if old is not None and old.active:
            self._by_signal[signal] = replace(old, detail=detail) if active else replace(old, until=now)
            return not active
        if active:
            earlier = (*old.earlier, (old.first_seen, old.until)) if old and old.until is not None else ()
            self._by_signal[signal] = Evidence(signal, (now,), math.inf, detail, earlier[-MAX_EPISODES:])
        return active

    def entries(self, now: float) -> tuple[Evidence, ...]:
        """Drop expired evidence and return the rest, most recent first."""
        self._by_signal = {name: item for name, item in self._by_signal.items() if item.age(now) < EVIDENCE_TTL_S}
        return tuple(sorted(self._by_signal.values(), key=lambda item: -item.last_seen(now)))

    def forget_past(self) -> None:
        """Active conditions stay, because only a change would report them again."""
        self._by_signal = {name: replace(item, earlier=()) for name, item in self._by_signal.items() if item.active}

    def clear(self, signals: Collection[str]) -> None:
        for signal in signals:
            self._by_signal.pop(signal, None)


class WindowedCounter:
    """The increase of a counter within a sliding window. It starts over if the counter is reset or wraps."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def update(self, value: int, now: float, window_s: float) -> int:
        samples = self._samples
        if samples and value < samples[-1][1]:
            samples.clear()
        if not samples or value != samples[-1][1]:
            samples.append((now, value))
        return self.increase(now, window_s)

    def increase(self, now: float, window_s: float) -> int:
        """Return the increase, assuming that the counter has not changed since the last update."""
        samples = self._samples
        while len(samples) > 1 and samples[1][0] <= now - window_s:
            samples.popleft()
        return samples[-1][1] - samples[0][1]


@dataclass(frozen=True)
class Topology:
    """The NVLinks to switches (a bit mask) and the fabric registration that a GPU has had and must keep.

    Links to other GPUs are omitted: if one is already down at startup, neither end can be blamed.
    """

    links: int = 0
    registered: bool = False

    def __or__(self, other: Topology) -> Topology:
        return Topology(self.links | other.links, self.registered or other.registered)


EMPTY_TOPOLOGY = Topology()


def _is_fabric_registered(reading: Mapping[str, Any]) -> bool:
    return tuple(reading.get("fabric", ()))[:2] == (FABRIC_COMPLETED, 0)


class GpuObserver:
    """Converts one GPU's readings (see nvml/driver.py) into evidence."""

    def __init__(
        self, table: SignalTable, log: EvidenceLog, saved_topology: Topology = EMPTY_TOPOLOGY, grace_s: float = 0.0
    ) -> None:
        """`saved_topology` comes from an earlier watchdog, and is required `grace_s` after the first reading."""
        self._table = table
        self._log = log
        self._counters: dict[str, WindowedCounter] = {}  # by signal
        self._rising: set[str] = set()
        self._uncorrected_total: int | None = None
        self._expected_links = 0
        self._down_links = 0
        self._peer_links: dict[str, int] = {}
        self._ignored_peers: frozenset[str] = frozenset()
        self._fabric_completed = False
        self._grace_s = grace_s
        self._grace_ends_at: float | None = None
        self._trained_at = math.inf
        self._accepted: Mapping[str, float] = {}  # `measures` at the last release
        self.topology = saved_topology
        self.seen_working: set[str] = set()  # the TOPOLOGY_SIGNALS whose hardware this process has seen working
        self._recovery_signal: str | None = None
        self.reading: Mapping[str, Any] = {}

    def observe(self, reading: Mapping[str, Any], now: float) -> None:
        self.reading = reading
        set_condition = self._log.set_condition
        status, error = reading["status"], reading.get("error")
        if status != "error":  # a lost GPU may return only a generic error after it is reopened
            set_condition("gpu_lost", status == "lost", now, error=error)
        set_condition("reset_required", status == "reset_required", now, error=error)
        set_condition("driver_error", status == "error", now, error=error)
        if status in ("ok", "reset_required") and "recovery" in reading:
            self._check_recovery_action(reading["recovery"], now)
        if status != "ok":
            return
        set_condition("gpu_missing", False, now)
        for name in ("failure", "pending"):
            if name in reading:
                set_condition(f"row_remap_{name}", bool(reading[name]), now)
        if "ecc" in reading:
            self._check_uncorrected_ecc(reading["ecc"], now)
        # Throttling and heat are transient, so they count as over when they cannot be read.
        self._check_throttle_reasons(reading.get("reasons", 0), now)
        celsius = reading.get("celsius")
        hot = celsius is not None and celsius >= self._table.threshold("temperature")
        set_condition("temperature", hot, now, celsius=celsius)
        for name, signal in _RATE_SIGNALS.items():
            if name in reading:
                counter = self._counters.setdefault(signal, WindowedCounter())
                self._check_rate(signal, counter.update(reading[name], now, self._table.rule(signal).per_s), now)
        if self._grace_ends_at is None:
            self._grace_ends_at, self._trained_at = now + self._grace_s, now + TRAINING_S
        self._learn_topology()
        self._check_topology(now)
        self._enforce_saved_topology(now)

    def tick(self, now: float) -> None:
        """Advance time-based conditions. Unchanged readings are not sent, so none shows that a counter has stopped."""
        for signal in self._rising:
            self._check_rate(signal, self._counters[signal].increase(now, self._table.rule(signal).per_s), now)
        self._enforce_saved_topology(now)
        state = self.reading.get("fabric", (FABRIC_COMPLETED,))[0]
        is_late = state != FABRIC_COMPLETED and not self._fabric_completed and now >= self._trained_at
        self._log.set_condition("fabric_not_joined", is_late, now, state=state)

    @property
    def measures(self) -> dict[str, float]:
        """What should be no lower than on a neighbor of the same model, by the signal that it otherwise raises.

        Links to other GPUs are left out, because only some cards of a node may have bridges.
        """
        reading, measures = self.reading, dict[str, float]()
        if "links" in reading and not reading.get("links_unread"):
            peer_links = sum(reading.get("peers", {}).values())
            measures["nvlink_missing"] = (reading["links"] & ~peer_links).bit_count()
        if (lanes := reading.get("lanes")) and lanes[1]:
            measures["pcie_narrow"] = lanes[0] / lanes[1]
        return measures

    def compare(self, best: Mapping[str, float], now: float) -> None:
        """`best` has the highest `measures` among the neighbors."""
        for signal, value in self.measures.items():
            is_behind = value < min(best[signal], self._accepted.get(signal, math.inf)) and now >= self._trained_at
            self._log.set_condition(signal, is_behind, now, has=value, neighbors=best[signal])

    def _enforce_saved_topology(self, now: float) -> None:
        if self._grace_ends_at is not None and now >= self._grace_ends_at and self.reading["status"] == "ok":
            self._grace_ends_at = math.inf
            self._expected_links |= self.topology.links
            self._fabric_completed |= self.topology.registered
            self._check_topology(now)

    @property
    def expected_topology(self) -> Topology:
        """Everything that the GPU must have after its grace period, including links to other GPUs."""
        return self.topology | Topology(self._expected_links, self._fabric_completed)

    def topology_faults(self, topology: Topology) -> set[str]:
        """Return the TOPOLOGY_SIGNALS for the parts of `topology` that the latest reading lacks."""
        down = self._find_down_links(topology.links)
        lost = topology.registered and "fabric" in self.reading and not _is_fabric_registered(self.reading)
        return {signal for signal, active in (("nvlink_down", down), ("fabric_unhealthy", lost)) if active}

    def _find_down_links(self, links: int) -> int:
        """Return the mask of those `links` that are down. An unreadable link keeps its last state."""
        unread = self.reading.get("links_unread", 0)
        return links & ~self.reading.get("links", links) & (self._down_links | ~unread)

    def accept_topology(self, now: float) -> None:
        """Make the current topology the expected one, after an operator's release."""
        self._expected_links, self._fabric_completed, self.topology = 0, False, EMPTY_TOPOLOGY
        self._accepted = self.measures
        self._log.clear((*TOPOLOGY_SIGNALS, *self._accepted))
        self._learn_topology()
        self._check_topology(now)  # a failed registration remains a fault, which other GPUs may share

    def ignore_links_to(self, slots: Collection[str], now: float) -> None:
        """Ignore the links to the GPUs at these PCI addresses, which are gone or out of service."""
        if self._ignored_peers != frozenset(slots):
            self._ignored_peers = frozenset(slots)
            self._check_links(now)

    def _check_rate(self, signal: str, increase: int, now: float) -> None:
        active = increase >= self._table.threshold(signal)
        self._rising = self._rising | {signal} if active else self._rising - {signal}
        self._log.set_condition(signal, active, now, rise=increase, seconds=self._table.rule(signal).per_s)

    def _learn_topology(self) -> None:
        reading = self.reading
        up = switch_links = reading.get("links", 0)
        self._expected_links |= up  # a link that was never up is assumed not to exist
        for slot, links in reading.get("peers", {}).items():
            self._peer_links[slot] = self._peer_links.get(slot, 0) | links
            switch_links &= ~links
        registered = _is_fabric_registered(reading)
        self._fabric_completed |= registered
        self.topology |= Topology(switch_links if "peers" in reading else 0, registered)
        self.seen_working |= {signal for signal, ok in (("nvlink_down", up), ("fabric_unhealthy", registered)) if ok}

    def _check_topology(self, now: float) -> None:
        if "links" in self.reading:
            self._check_links(now)
        if "fabric" in self.reading:
            self._check_fabric(*self.reading["fabric"], now=now)

    def _check_links(self, now: float) -> None:
        down = self._down_links = self._find_down_links(self._expected_links)
        for slot in self._ignored_peers:
            down &= ~self._peer_links.get(slot, 0)
        links = [link for link in range(down.bit_length()) if down >> link & 1]
        self._log.set_condition("nvlink_down", bool(down), now, links=links)

    def _check_recovery_action(self, action: int, now: float) -> None:
        signal = f"recovery_action:{action}" if action else None
        if self._recovery_signal is not None and signal != self._recovery_signal:
            self._log.set_condition(self._recovery_signal, False, now)
        if signal is not None:
            self._log.set_condition(signal, True, now, action=action)
        self._recovery_signal = signal

    def _check_uncorrected_ecc(self, total: int, now: float) -> None:
        """Record each increase as one event. Errors from before the first reading do not count."""
        if self._uncorrected_total is not None and total > self._uncorrected_total:
            self._log.record_event("ecc_uncorrected", now, errors=total - self._uncorrected_total, total=total)
        self._uncorrected_total = total

    def _check_throttle_reasons(self, reasons: int, now: float) -> None:
        for signal, active in (
            ("thermal_slowdown", reasons & HW_THERMAL),
            ("power_brake", reasons & POWER_BRAKE),
            ("sw_thermal_slowdown", reasons & SW_THERMAL),
            ("hw_slowdown", reasons & HW_SLOWDOWN and not reasons & (HW_THERMAL | POWER_BRAKE)),
        ):
            self._log.set_condition(signal, bool(active), now, reasons=hex(reasons))

    def _check_fabric(self, state: int, status: int, health: int, *, now: float) -> None:
        """Check the fabric once registration has succeeded or failed. Before that, the fabric manager may be busy."""
        completed = self._fabric_completed or (state == FABRIC_COMPLETED and status != _NOT_SUPPORTED)
        bad_route = health >> _ROUTE_UNHEALTHY_SHIFT & 0x3 == 1
        bad_configuration = health >> _CONFIGURATION_SHIFT & 0xF >= 2
        unhealthy = completed and (state != FABRIC_COMPLETED or status != 0 or bad_route or bad_configuration)
        self._log.set_condition("fabric_unhealthy", unhealthy, now, state=state, status=status, health=hex(health))
        found = [name for name, (shift, bad) in _FABRIC_DEGRADATIONS.items() if health >> shift & 0x3 == bad]
        self._log.set_condition("fabric_degraded", bool(completed and found), now, reports=" and ".join(found))
