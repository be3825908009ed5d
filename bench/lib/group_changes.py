"""What one change of the group took, and what its clients saw of it. Pure."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from bench.lib.load_generator import TokenTimeline, Window
from elastic_daemon.cli.drill.report import SchedulingDelay
from elastic_daemon.settings.schema import Settings

Event = Mapping[str, Any]

MARGIN_BEFORE_S, MARGIN_AFTER_S = 0.05, 0.25
"""Around a regroup: clients' longest waits begin a step before it and end a step after it."""

PROBATION_S = float(Settings.model_fields["gpu_probation"].default)
"""The daemons measured here have the default."""

BASELINE_S = 2.0
"""Undisturbed, before each change."""


class ChangeKind(StrEnum):
    REJOIN = "rejoin"  # a rank is killed and comes back
    REPLACEMENT = "replacement"  # a new GPU appears in place of a lost one
    SPARE = "spare"  # a GPU is lost, and a spare one takes its place
    SCALE_DOWN = "down by one"
    SCALE_UP = "up by one"
    SCALE_SEQUENCE = "4 -> 2 -> 6 -> 4"
    LOSS = "loss"  # for good


@dataclass(frozen=True)
class Regroup:
    """`kind`: what the daemon calls it; `seconds`: its own account of them."""

    window: Window
    kind: str
    seconds: Mapping[str, float]


@dataclass(frozen=True)
class GroupChange:
    """Monotonic seconds. `at`: the kill, the loss, the order, or when the new GPU appeared.

    `starting`: from the first start of a rank's process until all are on standby, None where nobody was started.
    `delay`: the worst scheduling delay of this process meanwhile.
    """

    kind: ChangeKind
    started_at: float
    regroups: tuple[Regroup, ...]
    startup_window: Window | None
    scheduling_delay_s: float

    @property
    def completed_at(self) -> float:
        """All wanted ranks serve."""
        return self.regroups[-1].window.until

    @property
    def window(self) -> Window:
        """From the order on, until clients see that it is over."""
        return Window(self.started_at, self.completed_at + MARGIN_AFTER_S)


def parse_change(
    kind: ChangeKind, at: float, events: Sequence[Event], clock_offset_s: float, delays: Iterable[SchedulingDelay]
) -> GroupChange:
    """The books of a change that is over.

    `events`: of the daemon, since just before it. `clock_offset_s`: monotonic time minus time of day.
    Raises ValueError where the group has not changed.
    """
    regroups, began = [], at
    for event in events:
        now = event["time"] + clock_offset_s
        if event["event"] == "recovery_started":
            began = now
        elif event["event"] == "recovery_done":
            regroups.append(Regroup(Window(began, now), event["kind"], event["seconds"]))
    if not regroups:
        raise ValueError(f"{kind}: the group has not changed")
    starts = [event["time"] + clock_offset_s for event in events if event["event"] == "rank_starting"]
    ready = [event["time"] + clock_offset_s for event in events if event["event"] == "rank_standby"]
    starting = Window(min(starts), max(ready)) if starts and ready else None
    until = regroups[-1].window.until + MARGIN_AFTER_S
    delay = max((one.seconds for one in delays if one.at > at and one.at - one.seconds < until), default=0.0)
    return GroupChange(kind, at, tuple(regroups), starting, delay)


@dataclass(frozen=True)
class ClientImpact:
    """What clients saw of a change, in seconds: the longest wait around each regroup that let ranks in, lost or
    dismissed some, or did neither, and from the order on.

    `share`: tokens per second while ranks started, relative to before. `phases`: of a change in which ranks started.
    """

    kind: ChangeKind
    took_s: float
    join_pause_s: tuple[float, ...]
    loss_pause_s: tuple[float, ...]
    other_pause_s: tuple[float, ...]
    whole_pause_s: float
    delay_s: float
    share: float | None
    phases: Mapping[str, float]


def measure_impact(change: GroupChange, traffic: TokenTimeline) -> ClientImpact:
    """Where many changes are measured, to be called when the load is over: it would delay the clients."""

    def pauses(kind: str) -> tuple[float, ...]:
        windows = [one.window for one in change.regroups if one.kind == kind]
        return tuple(
            traffic.max_gap(Window(one.since - MARGIN_BEFORE_S, one.until + MARGIN_AFTER_S)) for one in windows
        )

    share = None
    if (
        change.startup_window is not None
        and (before := traffic.throughput(Window(change.started_at - BASELINE_S, change.started_at))) > 0
    ):
        share = traffic.throughput(change.startup_window) / before
    return ClientImpact(
        kind=change.kind,
        took_s=change.completed_at - change.started_at,
        join_pause_s=pauses("grow"),
        loss_pause_s=pauses("shrink"),
        other_pause_s=pauses("regroup"),
        whole_pause_s=traffic.max_gap(change.window),
        delay_s=change.scheduling_delay_s,
        share=share,
        phases=phase_durations(change),
    )


def phase_durations(change: GroupChange) -> dict[str, float]:
    """How long it took until the first process was started, until all were on standby, and until they served."""
    if change.startup_window is None:
        return {}
    waited = change.startup_window.since - change.started_at
    first = {"until a start": waited}
    if change.kind is ChangeKind.REPLACEMENT:
        first = {"until the GPU is known": waited - PROBATION_S, "probation": PROBATION_S}
    return first | {"loading": change.startup_window.seconds, "join": change.completed_at - change.startup_window.until}


def fault_timings(
    rank: int, change: GroupChange, events: Sequence[Event], clock_offset_s: float, traffic: TokenTimeline
) -> dict[str, Any]:
    """What the daemon did about a rank that was struck, in seconds since then. None: not seen.

    `first_token_s`: to the first token from a survivor; what arrives before the group resumes had been computed before.
    """

    def first(name: str, **wanted: Any) -> float | None:
        found = [one["time"] for one in events if one["event"] == name and wanted.items() <= one.items()]
        return found[0] + clock_offset_s - change.started_at if found else None

    verdicts = [event for event in events if event["event"] == "verdict" and event.get("act")]
    found: dict[str, Any] = {
        "rank": rank,
        "named": [event.get("rank") for event in verdicts],
        "named_gpus": [event.get("gpu") for event in verdicts],
        "verdict_s": first("verdict", act=True),
        "detect_s": first("rank_excluded", rank=rank),
        "first_token_s": None,
        "excluded": sorted({event["rank"] for event in events if event["event"] == "rank_excluded"}),
    }
    losses = [one for one in change.regroups if one.kind == "shrink"]
    if losses:
        seconds = losses[0].seconds
        after = bisect_right(traffic.ends, losses[0].window.until - seconds.get("resume", 0.0))
        if after < len(traffic.ends):
            found["first_token_s"] = traffic.ends[after] - change.started_at
        found |= {f"{phase}_s": spent for phase, spent in seconds.items() if phase != "detect"}
    return found


def rank_excluded(rank: int) -> Callable[[Sequence[Event]], bool]:
    """Whether the rank was lost, and the group has closed up around it."""

    def true(events: Sequence[Event]) -> bool:
        at = [n for n, event in enumerate(events) if event["event"] == "rank_excluded" and event["rank"] == rank]
        return bool(at) and any(event["event"] == "recovery_done" for event in events[at[0] :])

    return true


def rank_rejoined(rank: int) -> Callable[[Sequence[Event]], bool]:
    """Whether a new process of the rank has been let into the group."""

    def true(events: Sequence[Event]) -> bool:
        ready = [n for n, event in enumerate(events) if event["event"] == "rank_standby" and event["rank"] == rank]
        later = events[ready[0] :] if ready else []
        # The return of a rank that nobody could stand in for ends the recovery that its loss began.
        alone = any(event["event"] == "regrouping" and event.get("members") == [rank] for event in later)
        return any(event["event"] == "recovery_done" and (alone or event["kind"] == "grow") for event in later)

    return true
