"""Computes the duration of a group change and its impact on clients from events and token arrivals."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import dropwhile
from typing import Any

from bench.lib.load_generator import TokenTimeline, Window
from elastic_daemon.cli.drill.report import SchedulingDelay
from elastic_daemon.settings.schema import Settings

Event = Mapping[str, Any]

MARGIN_BEFORE_S, MARGIN_AFTER_S = 0.05, 0.25
"""Added around a regroup, because the longest token gaps begin one step before it and end one step after it."""

PROBATION_S = float(Settings.model_fields["gpu_probation"].default)

BASELINE_S = 2.0
"""The time without faults before each change."""


class ChangeKind(StrEnum):
    REJOIN = "rejoin"  # a rank is killed and comes back
    REPLACEMENT = "replacement"  # a new GPU appears in place of a lost one
    SPARE = "spare"  # a GPU is lost, and a spare one takes its place
    SCALE_DOWN = "down by one"
    SCALE_UP = "up by one"
    SCALE_SEQUENCE = "4 -> 2 -> 6 -> 4"
    LOSS = "loss"  # the rank does not come back


@dataclass(frozen=True)
class Regroup:
    window: Window
    kind: str  # as in the recovery_done event
    seconds: Mapping[str, float]  # the daemon's own timing of each phase


@dataclass(frozen=True)
class GroupChange:
    """One completed change of the group. Times are monotonic."""

    kind: ChangeKind
    started_at: float  # the fault, the scale request, or the appearance of the new GPU
    regroups: tuple[Regroup, ...]
    startup_window: Window | None  # from the first process start until all new ranks are on standby
    scheduling_delay_s: float  # the worst of the benchmark process during the change

    @property
    def completed_at(self) -> float:
        return self.regroups[-1].window.until

    @property
    def window(self) -> Window:
        """The time during which clients can notice the change."""
        return Window(self.started_at, self.completed_at + MARGIN_AFTER_S)


def parse_change(
    kind: ChangeKind, started_at: float, events: Sequence[Event], offset_s: float, delays: Iterable[SchedulingDelay]
) -> GroupChange:
    """Build a completed change from its events. Raise ValueError if they contain no regroup.

    `offset_s` is monotonic time minus wall-clock time.
    """
    regroups, since = [], started_at
    for event in events:
        now = event["time"] + offset_s
        if event["event"] == "recovery_started":
            since = now
        elif event["event"] == "recovery_done":
            regroups.append(Regroup(Window(since, now), event["kind"], event["seconds"]))
    if not regroups:
        raise ValueError(f"{kind}: the group has not changed")
    starts = [event["time"] + offset_s for event in events if event["event"] == "rank_starting"]
    ready = [event["time"] + offset_s for event in events if event["event"] == "rank_standby"]
    startup = Window(min(starts), max(ready)) if starts and ready else None
    until = regroups[-1].window.until + MARGIN_AFTER_S
    overlapping = (delay.seconds for delay in delays if delay.at > started_at and delay.at - delay.seconds < until)
    return GroupChange(kind, started_at, tuple(regroups), startup, max(overlapping, default=0.0))


@dataclass(frozen=True)
class ClientImpact:
    """The effect of one change on clients. A pause is the longest wait of any client for a token."""

    kind: ChangeKind
    took_s: float
    join_pause_s: tuple[float, ...]  # around each regroup that added ranks
    loss_pause_s: tuple[float, ...]  # around each regroup that removed ranks
    other_pause_s: tuple[float, ...]
    whole_pause_s: float  # during the whole change
    delay_s: float
    share: float | None  # throughput while ranks started, relative to before the change
    phases: Mapping[str, float]


def measure_impact(change: GroupChange, timeline: TokenTimeline) -> ClientImpact:
    """Compute the client impact. With many changes, call this after the load stops, because it delays the clients."""

    def pauses(kind: str) -> tuple[float, ...]:
        windows = [regroup.window for regroup in change.regroups if regroup.kind == kind]
        return tuple(timeline.max_gap(Window(w.since - MARGIN_BEFORE_S, w.until + MARGIN_AFTER_S)) for w in windows)

    baseline = timeline.throughput(Window(change.started_at - BASELINE_S, change.started_at))
    share = timeline.throughput(change.startup_window) / baseline if change.startup_window and baseline else None
    return ClientImpact(
        kind=change.kind,
        took_s=change.completed_at - change.started_at,
        join_pause_s=pauses("grow"),
        loss_pause_s=pauses("shrink"),
        other_pause_s=pauses("regroup"),
        whole_pause_s=timeline.max_gap(change.window),
        delay_s=change.scheduling_delay_s,
        share=share,
        phases=phase_durations(change),
    )


def phase_durations(change: GroupChange) -> dict[str, float]:
    """Split a change that started ranks into the wait for the first process, loading and joining."""
    if change.startup_window is None:
        return {}
    waited = change.startup_window.since - change.started_at
    first = {"until a start": waited}
    if change.kind is ChangeKind.REPLACEMENT:
        first = {"until the GPU is known": waited - PROBATION_S, "probation": PROBATION_S}
    return first | {"loading": change.startup_window.seconds, "join": change.completed_at - change.startup_window.until}


def fault_timings(
    rank: int, change: GroupChange, events: Sequence[Event], offset_s: float, timeline: TokenTimeline
) -> dict[str, Any]:
    """Return the seconds from a fault of `rank` to each reaction of the daemon, or None if it did not occur.

    `first_token_s` ignores tokens that arrive before the group resumes, which were computed before the fault.
    """

    def first(name: str, **fields: Any) -> float | None:
        times = [event["time"] for event in events if event["event"] == name and fields.items() <= event.items()]
        return times[0] + offset_s - change.started_at if times else None

    verdicts = [event for event in events if event["event"] == "verdict" and event.get("act")]
    timings: dict[str, Any] = {
        "rank": rank,
        "named": [event.get("rank") for event in verdicts],
        "named_gpus": [event.get("gpu") for event in verdicts],
        "verdict_s": first("verdict", act=True),
        "detect_s": first("rank_excluded", rank=rank),
        "first_token_s": None,
        "excluded": sorted({event["rank"] for event in events if event["event"] == "rank_excluded"}),
    }
    if shrink := next((regroup for regroup in change.regroups if regroup.kind == "shrink"), None):
        index = bisect_right(timeline.ends, shrink.window.until - shrink.seconds.get("resume", 0.0))
        if index < len(timeline.ends):
            timings["first_token_s"] = timeline.ends[index] - change.started_at
        timings |= {f"{phase}_s": seconds for phase, seconds in shrink.seconds.items() if phase != "detect"}
    return timings


def _events_from(events: Sequence[Event], name: str, rank: int) -> list[Event]:
    return list(dropwhile(lambda event: event["event"] != name or event["rank"] != rank, events))


def rank_excluded(rank: int) -> Callable[[Sequence[Event]], bool]:
    """Return a predicate that holds once the group has recovered from the exclusion of `rank`."""
    return lambda events: any(e["event"] == "recovery_done" for e in _events_from(events, "rank_excluded", rank))


def rank_rejoined(rank: int) -> Callable[[Sequence[Event]], bool]:
    """Return a predicate that holds once a new incarnation of `rank` has joined the group."""

    def predicate(events: Sequence[Event]) -> bool:
        later = _events_from(events, "rank_standby", rank)
        # If it is the only rank, its return completes the recovery from its own loss, which is not a "grow".
        alone = any(event["event"] == "regrouping" and event.get("members") == [rank] for event in later)
        return any(event["event"] == "recovery_done" and (alone or event["kind"] == "grow") for event in later)

    return predicate
