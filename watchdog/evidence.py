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

from watchdog.signals import SignalTable

KEPT_TIMES = 32
"""Occurrences of one signal whose times are kept."""
FORGET_S = 24 * 3600.0
BURST_S = 0.1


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
    def first(self) -> float:
        return self.times[0]

    @property
    def active(self) -> bool:
        """A condition that holds."""
        return self.until == float("inf")

    def last(self, now: float) -> float:
        """When it was last seen."""
        return self.times[-1] if self.until is None else min(self.until, now)

    def count_since(self, time: float) -> int:
        """One event may be reported several times at once: for each link, or by each unit that it has hit."""
        since = [one for one in self.times if one >= time]
        return bool(since) + sum(later - one >= BURST_S for one, later in pairwise(since))

    def count_apart(self, apart_s: float, now: float) -> int:
        """Occurrences of the last day that came so long after the one before."""
        times = [one for one in self.times if one > now - FORGET_S]
        return bool(times) + sum(later - one >= max(apart_s, BURST_S) for one, later in pairwise(times))


class EvidenceLog:
    """All evidence on one GPU or rank."""

    def __init__(self) -> None:
        self._found: dict[str, Evidence] = {}

    def occur(self, signal: str, now: float, **detail: Any) -> None:
        old = self._found.get(signal)
        times = ((*old.times, now) if old and old.until is None else (now,))[-KEPT_TIMES:]
        self._found[signal] = Evidence(signal, times, None, detail)

    def hold(self, signal: str, holds: bool, now: float, **detail: Any) -> bool:
        """Say whether a condition holds. Returns whether that is news."""
        old = self._found.get(signal)
        if holds:
            if old is not None and old.active:
                self._found[signal] = Evidence(signal, old.times, old.until, detail)
                return False
            self._found[signal] = Evidence(signal, (now,), float("inf"), detail)
            return True
        if old is not None and old.active:
            self._found[signal] = Evidence(signal, old.times, now, old.detail)
            return True
        return False

    def all(self, now: float) -> tuple[Evidence, ...]:
        """Latest first. What is a day old is forgotten."""
        self._found = {name: one for name, one in self._found.items() if one.last(now) > now - FORGET_S}
        return tuple(sorted(self._found.values(), key=lambda one: -one.last(now)))

    def forget(self, signals: Collection[str] | None = None) -> None:
        """These, or all."""
        self._found = {name: one for name, one in self._found.items() if signals is not None and name not in signals}


HW_SLOWDOWN, SW_THERMAL, HW_THERMAL, POWER_BRAKE = 0x8, 0x20, 0x40, 0x80
"""nvmlClocksEventReason* (nvml.h)."""
FABRIC_COMPLETED = 3
_NOT_SUPPORTED = 3
"""NVML_ERROR_NOT_SUPPORTED, as the status of a registration."""
_ROUTE_UNHEALTHY_SHIFT, _CONFIGURATION_SHIFT = 4, 8
"""NVML_GPU_FABRIC_HEALTH_MASK_SHIFT_* (nvml.h): two bits, 1 is bad; and four bits, from 2 on bad."""


_RATES = {
    "corrected": "ecc_corrected_rate",
    "replays": "pcie_replay_rate",
    "link_errors": "nvlink_error_rate",
    "link_recoveries": "nvlink_recovery_rate",
}
"""Counter -> signal that it rises fast."""


class Counter:
    """How much a counter rose within a window. A counter that falls was reset, or wrapped: it starts anew."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def rise(self, value: int, now: float, window_s: float) -> int:
        samples = self._samples
        if samples and value < samples[-1][1]:
            samples.clear()
        if not samples or value != samples[-1][1]:
            samples.append((now, value))
        return self.rise_by(now, window_s)

    def rise_by(self, now: float, window_s: float) -> int:
        """If it has not moved since it was last told."""
        samples = self._samples
        while len(samples) > 1 and samples[1][0] <= now - window_s:
            samples.popleft()
        return samples[-1][1] - samples[0][1]


WIRING_FIELDS = {"nvlink_down": "links", "fabric_unhealthy": "fabric"}
"""Signal -> the field of a reading that tells of it."""
OF_WIRING = frozenset(WIRING_FIELDS)


@dataclass(frozen=True)
class Wiring:
    """What a GPU was seen to have, and so may not lose. `links`: bits of its NVLinks to switches. `registered`: with
    the fabric.

    Links to other GPUs are left out: who finds one down, and has not seen it go, cannot tell which end is to blame.
    """

    links: int = 0
    registered: bool = False

    def __or__(self, other: Wiring) -> Wiring:
        return Wiring(self.links | other.links, self.registered or other.registered)


UNWIRED = Wiring()


def _is_registered(reading: Mapping[str, Any]) -> bool:
    return tuple(reading.get("fabric", ()))[:2] == (FABRIC_COMPLETED, 0)


class Observer:
    """Turns the readings of one GPU (see nvml.py) into its evidence."""

    def __init__(self, table: SignalTable, log: EvidenceLog, had: Wiring = UNWIRED, patience_s: float = 0.0) -> None:
        """`had`: as an earlier watchdog saw it. That is asked of the GPU `patience_s` after its first reading."""
        self._table = table
        self._log = log
        self._counters: dict[str, Counter] = {}
        """By signal."""
        self._rising: set[str] = set()
        self._uncorrected: int | None = None
        self._links = 0
        self._down = 0
        self._peers: dict[str, int] = {}
        self._excused: frozenset[str] = frozenset()
        self._fabric_completed = False
        self._patience_s = patience_s
        self._recall_at: float | None = None
        self.wiring = had
        self.worked: set[str] = set()
        """Signals of `OF_WIRING` whose hardware this watchdog has itself seen at work."""
        self._recovery: str | None = None
        self.reading: Mapping[str, Any] = {}

    def observe(self, reading: Mapping[str, Any], now: float) -> None:
        self.reading = reading
        hold = self._log.hold
        status = reading["status"]
        if status != "error":  # one that is lost may say no more than that when it is opened anew
            hold("gpu_lost", status == "lost", now, error=reading.get("error"))
        hold("reset_required", status == "reset_required", now, error=reading.get("error"))
        hold("driver_error", status == "error", now, error=reading.get("error"))
        if status in ("ok", "reset_required") and "recovery" in reading:
            self._see_recovery(reading["recovery"], now)
        if status != "ok":
            return
        hold("gpu_missing", False, now)
        if "failure" in reading:
            hold("row_remap_failure", bool(reading["failure"]), now)
        if "pending" in reading:
            hold("row_remap_pending", bool(reading["pending"]), now)
        if "ecc" in reading:
            self._see_uncorrected(reading["ecc"], now)
        # These pass by themselves: what cannot be read is not known to last.
        self._see_reasons(reading.get("reasons", 0), now)
        celsius = reading.get("celsius")
        hot = celsius is not None and celsius >= self._table.threshold("temperature")
        hold("temperature", hot, now, celsius=celsius)
        for name, signal in _RATES.items():
            if name in reading:
                counter = self._counters.setdefault(signal, Counter())
                self._see_rise(signal, counter.rise(reading[name], now, self._table.rule(signal).per_s), now)
        if self._recall_at is None:
            self._recall_at = now + self._patience_s
        self._learn_wiring()
        self._see_wiring(now)
        self._recall_wiring(now)

    def pass_time(self, now: float) -> None:
        """Only readings that differ are sent, so none says that a counter has stopped rising."""
        for signal in self._rising:
            self._see_rise(signal, self._counters[signal].rise_by(now, self._table.rule(signal).per_s), now)
        self._recall_wiring(now)

    def _recall_wiring(self, now: float) -> None:
        if self._recall_at is not None and now >= self._recall_at and self.reading["status"] == "ok":
            self._recall_at = float("inf")
            self._links |= self.wiring.links
            self._fabric_completed |= self.wiring.registered
            self._see_wiring(now)

    @property
    def expected(self) -> Wiring:
        """All that is asked of it, now or when it has had its time; links to other GPUs too."""
        return self.wiring | Wiring(self._links, self._fabric_completed)

    def lacks(self, wiring: Wiring) -> set[str]:
        """Signals of `OF_WIRING` for what the latest reading shows to be missing of this."""
        down = self._down_of(wiring.links)
        lost = wiring.registered and "fabric" in self.reading and not _is_registered(self.reading)
        return {signal for signal, holds in (("nvlink_down", down), ("fabric_unhealthy", lost)) if holds}

    def _down_of(self, links: int) -> int:
        """One whose state cannot be read is as it was."""
        unread = self.reading.get("links_unread", 0)
        return links & ~self.reading.get("links", links) & (self._down | ~unread)

    def accept_wiring(self, now: float) -> None:
        """What it has now is all that it should have: an operator says so."""
        self._links, self._fabric_completed, self.wiring = 0, False, UNWIRED
        self._log.forget(OF_WIRING)
        self._learn_wiring()
        self._see_wiring(now)  # a failed registration stays one, and other GPUs may share it

    def excuse(self, slots: Collection[str], now: float) -> None:
        """The GPUs in these slots are gone or out of use: links that lead there are down for that."""
        if self._excused != frozenset(slots):
            self._excused = frozenset(slots)
            self._see_links(now)

    def _see_rise(self, signal: str, rise: int, now: float) -> None:
        holds = rise >= self._table.threshold(signal)
        self._rising = self._rising | {signal} if holds else self._rising - {signal}
        self._log.hold(signal, holds, now, rise=rise, seconds=self._table.rule(signal).per_s)

    def _learn_wiring(self) -> None:
        reading = self.reading
        up = switched = reading.get("links", 0)
        self._links |= up  # a link that was never up is one that is not there
        for slot, links in reading.get("peers", {}).items():
            self._peers[slot] = self._peers.get(slot, 0) | links
            switched &= ~links
        registered = _is_registered(reading)
        self._fabric_completed |= registered
        self.wiring |= Wiring(switched if "peers" in reading else 0, registered)
        self.worked |= {signal for signal, works in (("nvlink_down", up), ("fabric_unhealthy", registered)) if works}

    def _see_wiring(self, now: float) -> None:
        if "links" in self.reading:
            self._see_links(now)
        if "fabric" in self.reading:
            self._see_fabric(*self.reading["fabric"], now=now)

    def _see_links(self, now: float) -> None:
        down = self._down = self._down_of(self._links)
        for slot in self._excused:
            down &= ~self._peers.get(slot, 0)
        links = [link for link in range(down.bit_length()) if down >> link & 1]
        self._log.hold("nvlink_down", bool(down), now, links=links)

    def _see_recovery(self, action: int, now: float) -> None:
        signal = f"recovery_action:{action}" if action else None
        if self._recovery is not None and signal != self._recovery:
            self._log.hold(self._recovery, False, now)
        if signal is not None:
            self._log.hold(signal, True, now, action=action)
        self._recovery = signal

    def _see_uncorrected(self, total: int, now: float) -> None:
        """Errors of before this watchdog began are not news; those since are one occurrence each time."""
        if self._uncorrected is not None and total > self._uncorrected:
            self._log.occur("ecc_uncorrected", now, errors=total - self._uncorrected, total=total)
        self._uncorrected = total

    def _see_reasons(self, reasons: int, now: float) -> None:
        hold = self._log.hold
        hold("thermal_slowdown", bool(reasons & HW_THERMAL), now, reasons=hex(reasons))
        hold("power_brake", bool(reasons & POWER_BRAKE), now, reasons=hex(reasons))
        hold("sw_thermal_slowdown", bool(reasons & SW_THERMAL), now, reasons=hex(reasons))
        only_general = bool(reasons & HW_SLOWDOWN) and not reasons & (HW_THERMAL | POWER_BRAKE)
        hold("hw_slowdown", only_general, now, reasons=hex(reasons))

    def _see_fabric(self, state: int, status: int, health: int, *, now: float) -> None:
        """Judged once registration has ended, well or not: before, the fabric manager may just be at work."""
        judged = self._fabric_completed or (state == FABRIC_COMPLETED and status != _NOT_SUPPORTED)
        bad = (
            state != FABRIC_COMPLETED
            or status != 0
            or health >> _ROUTE_UNHEALTHY_SHIFT & 0x3 == 1
            or health >> _CONFIGURATION_SHIFT & 0xF >= 2
        )
        detail = {"state": state, "status": status, "health": hex(health)}
        self._log.hold("fabric_unhealthy", bad and judged, now, **detail)
