"""Evidence: what was seen of each GPU and rank, as plain data; and how readings of the driver become evidence. Pure.

A signal is either an occurrence (an event, which has no end) or a condition (it holds from one time to another).
Times are CLOCK_MONOTONIC seconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from watchdog.policy.signals import SignalTable

MAX_OCCURRENCES = 32
"""Occurrences of one signal whose times are kept."""
EVIDENCE_TTL_S = 24 * 3600.0
BURST_WINDOW_S = 0.1


@dataclass(frozen=True)
class Evidence:
    """One signal of one GPU or rank.

    `times`: of the latest occurrences, oldest first, or the start of a condition. `until`: None for an occurrence, the
    end of a condition, infinity while it holds. `detail` is for people.
    """

    signal: str
    times: tuple[float, ...]
    until: float | None = None
    detail: Mapping[str, Any] = field(default_factory=dict)

    @property
    def first_seen(self) -> float:
        return self.times[0]

    @property
    def active(self) -> bool:
        """A condition that holds."""
        return self.until == float("inf")

    def last_seen(self, now: float) -> float:
        """When it was last seen."""
        return self.times[-1] if self.until is None else min(self.until, now)

    def count_since(self, start: float) -> int:
        """One event may be reported several times at once: for each link, or by each unit that it has hit."""
        since = [one for one in self.times if one >= start]
        return bool(since) + sum(later - one >= BURST_WINDOW_S for one, later in pairwise(since))

    def count_spaced(self, min_gap_s: float, now: float) -> int:
        """Occurrences of the last day that came so long after the one before."""
        times = [one for one in self.times if one > now - EVIDENCE_TTL_S]
        return bool(times) + sum(later - one >= max(min_gap_s, BURST_WINDOW_S) for one, later in pairwise(times))


class EvidenceLog:
    """All evidence on one GPU or rank."""

    def __init__(self) -> None:
        self._by_signal: dict[str, Evidence] = {}

    def record_event(self, signal: str, now: float, **detail: Any) -> None:
        old = self._by_signal.get(signal)
        times = ((*old.times, now) if old and old.until is None else (now,))[-MAX_OCCURRENCES:]
        self._by_signal[signal] = Evidence(signal, times, None, detail)

    def set_condition(self, signal: str, active: bool, now: float, **detail: Any) -> bool:
        """Say whether a condition holds. Returns whether that is news."""
        old = self._by_signal.get(signal)
        if active:
            if old is not None and old.active:
                self._by_signal[signal] = Evidence(signal, old.times, old.until, detail)
                return False
            self._by_signal[signal] = Evidence(signal, (now,), float("inf"), detail)
            return True
        if old is not None and old.active:
            self._by_signal[signal] = Evidence(signal, old.times, now, old.detail)
            return True
        return False

    def entries(self, now: float) -> tuple[Evidence, ...]:
        """Latest first. What is a day old is forgotten."""
        self._by_signal = {
            name: one for name, one in self._by_signal.items() if one.last_seen(now) > now - EVIDENCE_TTL_S
        }
        return tuple(sorted(self._by_signal.values(), key=lambda one: -one.last_seen(now)))

    def clear(self, signals: Collection[str] | None = None) -> None:
        """These, or all."""
        self._by_signal = {
            name: one for name, one in self._by_signal.items() if signals is not None and name not in signals
        }


HW_SLOWDOWN, SW_THERMAL, HW_THERMAL, POWER_BRAKE = 0x8, 0x20, 0x40, 0x80
"""nvmlClocksEventReason* (nvml.h)."""
FABRIC_COMPLETED = 3
_NOT_SUPPORTED = 3
"""NVML_ERROR_NOT_SUPPORTED, as the status of a registration."""
_ROUTE_UNHEALTHY_SHIFT, _CONFIGURATION_SHIFT = 4, 8
"""NVML_GPU_FABRIC_HEALTH_MASK_SHIFT_* (nvml.h): two bits, 1 is bad; and four bits, from 2 on bad."""


_RATE_SIGNALS = {
    "corrected": "ecc_corrected_rate",
    "replays": "pcie_replay_rate",
    "link_errors": "nvlink_error_rate",
    "link_recoveries": "nvlink_recovery_rate",
}
"""Counter -> signal that it rises fast."""


class WindowedCounter:
    """How much a counter rose within a window. A counter that falls was reset, or wrapped: it starts anew."""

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
        """If it has not moved since it was last told."""
        samples = self._samples
        while len(samples) > 1 and samples[1][0] <= now - window_s:
            samples.popleft()
        return samples[-1][1] - samples[0][1]


TOPOLOGY_FIELDS = {"nvlink_down": "links", "fabric_unhealthy": "fabric"}
"""Signal -> the field of a reading that tells of it."""
TOPOLOGY_SIGNALS = frozenset(TOPOLOGY_FIELDS)


@dataclass(frozen=True)
class Topology:
    """What a GPU was seen to have, and so may not lose. `links`: bits of its NVLinks to switches. `registered`: with
    the fabric.

    Links to other GPUs are left out: who finds one down, and has not seen it go, cannot tell which end is to blame.
    """

    links: int = 0
    registered: bool = False

    def __or__(self, other: Topology) -> Topology:
        return Topology(self.links | other.links, self.registered or other.registered)


EMPTY_TOPOLOGY = Topology()


def _is_fabric_registered(reading: Mapping[str, Any]) -> bool:
    return tuple(reading.get("fabric", ()))[:2] == (FABRIC_COMPLETED, 0)


class GpuObserver:
    """Turns the readings of one GPU (see nvml.py) into its evidence."""

    def __init__(
        self, table: SignalTable, log: EvidenceLog, saved_topology: Topology = EMPTY_TOPOLOGY, grace_s: float = 0.0
    ) -> None:
        """`had`: as an earlier watchdog saw it. That is asked of the GPU `grace_s` after its first reading."""
        self._table = table
        self._log = log
        self._counters: dict[str, WindowedCounter] = {}
        """By signal."""
        self._rising: set[str] = set()
        self._uncorrected_total: int | None = None
        self._expected_links = 0
        self._down_links = 0
        self._peer_links: dict[str, int] = {}
        self._ignored_peers: frozenset[str] = frozenset()
        self._fabric_completed = False
        self._grace_s = grace_s
        self._grace_ends_at: float | None = None
        self.topology = saved_topology
        self.seen_working: set[str] = set()
        """Signals of `TOPOLOGY_SIGNALS` whose hardware this watchdog has itself seen at work."""
        self._recovery_signal: str | None = None
        self.reading: Mapping[str, Any] = {}

    def observe(self, reading: Mapping[str, Any], now: float) -> None:
        self.reading = reading
        hold = self._log.set_condition
        status = reading["status"]
        if status != "error":  # one that is lost may say no more than that when it is opened anew
            hold("gpu_lost", status == "lost", now, error=reading.get("error"))
        hold("reset_required", status == "reset_required", now, error=reading.get("error"))
        hold("driver_error", status == "error", now, error=reading.get("error"))
        if status in ("ok", "reset_required") and "recovery" in reading:
            self._check_recovery_action(reading["recovery"], now)
        if status != "ok":
            return
        hold("gpu_missing", False, now)
        if "failure" in reading:
            hold("row_remap_failure", bool(reading["failure"]), now)
        if "pending" in reading:
            hold("row_remap_pending", bool(reading["pending"]), now)
        if "ecc" in reading:
            self._check_uncorrected_ecc(reading["ecc"], now)
        # These pass by themselves: what cannot be read is not known to last.
        self._check_throttle_reasons(reading.get("reasons", 0), now)
        celsius = reading.get("celsius")
        hot = celsius is not None and celsius >= self._table.threshold("temperature")
        hold("temperature", hot, now, celsius=celsius)
        for name, signal in _RATE_SIGNALS.items():
            if name in reading:
                counter = self._counters.setdefault(signal, WindowedCounter())
                self._check_rate(signal, counter.update(reading[name], now, self._table.rule(signal).per_s), now)
        if self._grace_ends_at is None:
            self._grace_ends_at = now + self._grace_s
        self._learn_topology()
        self._check_topology(now)
        self._enforce_saved_topology(now)

    def tick(self, now: float) -> None:
        """Only readings that differ are sent, so none says that a counter has stopped rising."""
        for signal in self._rising:
            self._check_rate(signal, self._counters[signal].increase(now, self._table.rule(signal).per_s), now)
        self._enforce_saved_topology(now)

    def _enforce_saved_topology(self, now: float) -> None:
        if self._grace_ends_at is not None and now >= self._grace_ends_at and self.reading["status"] == "ok":
            self._grace_ends_at = float("inf")
            self._expected_links |= self.topology.links
            self._fabric_completed |= self.topology.registered
            self._check_topology(now)

    @property
    def expected_topology(self) -> Topology:
        """All that is asked of it, now or when it has had its time; links to other GPUs too."""
        return self.topology | Topology(self._expected_links, self._fabric_completed)

    def topology_faults(self, topology: Topology) -> set[str]:
        """Signals of `TOPOLOGY_SIGNALS` for what the latest reading shows to be missing of this."""
        down = self._find_down_links(topology.links)
        lost = topology.registered and "fabric" in self.reading and not _is_fabric_registered(self.reading)
        return {signal for signal, holds in (("nvlink_down", down), ("fabric_unhealthy", lost)) if holds}

    def _find_down_links(self, links: int) -> int:
        """One whose state cannot be read is as it was."""
        unread = self.reading.get("links_unread", 0)
        return links & ~self.reading.get("links", links) & (self._down_links | ~unread)

    def accept_topology(self, now: float) -> None:
        """What it has now is all that it should have: an operator says so."""
        self._expected_links, self._fabric_completed, self.topology = 0, False, EMPTY_TOPOLOGY
        self._log.clear(TOPOLOGY_SIGNALS)
        self._learn_topology()
        self._check_topology(now)  # a failed registration stays one, and other GPUs may share it

    def ignore_links_to(self, slots: Collection[str], now: float) -> None:
        """The GPUs in these slots are gone or out of use: links that lead there are down for that."""
        if self._ignored_peers != frozenset(slots):
            self._ignored_peers = frozenset(slots)
            self._check_links(now)

    def _check_rate(self, signal: str, increase: int, now: float) -> None:
        holds = increase >= self._table.threshold(signal)
        self._rising = self._rising | {signal} if holds else self._rising - {signal}
        self._log.set_condition(signal, holds, now, rise=increase, seconds=self._table.rule(signal).per_s)

    def _learn_topology(self) -> None:
        reading = self.reading
        up = switched = reading.get("links", 0)
        self._expected_links |= up  # a link that was never up is one that is not there
        for slot, links in reading.get("peers", {}).items():
            self._peer_links[slot] = self._peer_links.get(slot, 0) | links
            switched &= ~links
        registered = _is_fabric_registered(reading)
        self._fabric_completed |= registered
        self.topology |= Topology(switched if "peers" in reading else 0, registered)
        self.seen_working |= {
            signal for signal, works in (("nvlink_down", up), ("fabric_unhealthy", registered)) if works
        }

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
        """Errors of before this watchdog began are not news; those since are one occurrence each time."""
        if self._uncorrected_total is not None and total > self._uncorrected_total:
            self._log.record_event("ecc_uncorrected", now, errors=total - self._uncorrected_total, total=total)
        self._uncorrected_total = total

    def _check_throttle_reasons(self, reasons: int, now: float) -> None:
        hold = self._log.set_condition
        hold("thermal_slowdown", bool(reasons & HW_THERMAL), now, reasons=hex(reasons))
        hold("power_brake", bool(reasons & POWER_BRAKE), now, reasons=hex(reasons))
        hold("sw_thermal_slowdown", bool(reasons & SW_THERMAL), now, reasons=hex(reasons))
        only_general = bool(reasons & HW_SLOWDOWN) and not reasons & (HW_THERMAL | POWER_BRAKE)
        hold("hw_slowdown", only_general, now, reasons=hex(reasons))

    def _check_fabric(self, state: int, status: int, health: int, *, now: float) -> None:
        """Judged once registration has ended, well or not: before, the fabric manager may just be at work."""
        judged = self._fabric_completed or (state == FABRIC_COMPLETED and status != _NOT_SUPPORTED)
        bad = (
            state != FABRIC_COMPLETED
            or status != 0
            or health >> _ROUTE_UNHEALTHY_SHIFT & 0x3 == 1
            or health >> _CONFIGURATION_SHIFT & 0xF >= 2
        )
        detail = {"state": state, "status": status, "health": hex(health)}
        self._log.set_condition("fabric_unhealthy", bad and judged, now, **detail)
