"""How long a device computes between collectives and waits in them, measured in one step of a few.

CUDA events are put on the stream around collectives, and read in a later step, when they have passed: the host never
waits for them. What counts as work is what a healthy device does as fast as its peers do:

- The experts of a layer, from the end of its dispatch to its combine: they see the tokens of all ranks. The rest of a
  layer, attention above all, takes longer the more its rank has to do, and says nothing about the device.
- What a device that other processes share lets its host wait for when a step begins: it lost its turn while it had
  nothing to do. Sampling of the step before and all layers up to the first experts are in there too, up to
  `STEP_GAP_BASELINE_NS`. With a prompt they take far longer, so this is left out if the rank has one in either step.

Between two kernels the device may wait for its host, which launches them one by one. That time is told apart
("starved"): it is none at all if the last kernel was on the stream before the device came to the first.

Events are never part of a CUDA graph. Where whole steps are graphs, now and then two of them run in pieces
(`step_graphs.py`), and the first of these is timed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic_ns
from typing import Any, NamedTuple, Protocol

from elastic_daemon.rank.distributed.interruptible import always_false
from watchdog.heartbeat.layout import Collective

TIMING_INTERVAL_STEPS = 16
"""One step in so many is timed. An event costs its host 2 to 3 microseconds, so that a step with 60 expert layers, with
240 of them, takes a millisecond more: spread over 16 steps, far below 0.5 %."""

STEP_GAP_BASELINE_NS = 1_000_000
"""A turn that is lost to another process is a time slice, of 2 ms by default."""

MAX_STEP_GAP_NS = 100_000_000
"""Between two steps. After a longer one, clocks of host and device do not compare to a millisecond any more."""


class TimingEvent(Protocol):
    """A `torch.cuda.Event` with timing."""

    def record(self) -> Any: ...
    def query(self) -> bool: ...
    def elapsed_time(self, end_event: Any) -> float: ...


class StepTimes(NamedTuple):
    """In ns, as on the heartbeat page. `timed`: expert layers that `worked` is the sum of."""

    compute_ns: int
    wait_ns: int
    starved_ns: int
    num_layers: int


class _Marker(NamedTuple):
    event: TimingEvent
    host_ns: int
    kind: Collective


@dataclass(frozen=True, slots=True)
class _Span:
    """`host_ns`: how long the host took to launch what is in it; 0 if the device was never ahead of that."""

    start: TimingEvent
    end: TimingEvent
    host_ns: int = 0

    def elapsed_ns(self) -> int:
        return max(0, round(self.start.elapsed_time(self.end) * 1e6))


class DeviceTimer:
    """Of the collectives of one group, all from one thread. Events of a group that was aborted go with it, unread."""

    def __init__(
        self,
        make_event: Callable[[], TimingEvent],
        clock: Callable[[], int] = monotonic_ns,
        is_freeing: Callable[[], bool] = always_false,
    ) -> None:
        """`is_freeing`: whether memory of an older group is being freed. The driver may then not answer a query before
        the kernels of this one have ended, and torch asks with the GIL held: nothing is timed meanwhile."""
        self._make_event = make_event
        self._clock = clock
        self._is_freeing = is_freeing
        self._free_events: list[TimingEvent] = []
        self._used_events: list[TimingEvent] = []
        self._timing = False
        self._complete = False
        self._prefill_flags = (False, False)
        """Whether the step before had one, and whether this one has."""
        self._enter_event: TimingEvent | None = None
        self._last_marker: _Marker | None = None
        self._output_ready_ns = 0
        self._expert_spans: list[_Span] = []
        self._wait_spans: list[_Span] = []
        self._step_gap_span: _Span | None = None

    def begin_step(self, number: int, is_prefill: bool = False) -> StepTimes | None:
        """A step is about to be launched. Returns what an earlier one took, once that is known.

        `prompt`: this rank computes tokens of one in it.
        """
        self._prefill_flags = (self._prefill_flags[1], is_prefill)
        if not self._used_events and self._is_freeing():
            return None
        times = self._collect_times()
        # The step after a timed one is not timed: its first collective ends what is measured.
        self._timing = not self._used_events and (self._timing or number % TIMING_INTERVAL_STEPS == 0)
        return times

    def skip_step(self) -> None:
        """The step that is launched now is a graph, which tells nothing."""
        if self._last_marker is not None:
            self._last_marker, self._complete = None, True

    def on_step_output(self, is_latest: bool) -> None:
        """The host has waited for the output of a step, and goes on. `newest`: it has launched none behind that.

        If it has, and the device is through with that as well, the host did not wait: it came late.
        """
        if self._last_marker is not None and (is_latest or not self._last_marker.event.query()):
            self._output_ready_ns = self._clock()

    def enter(self, kind: Collective) -> None:
        """A collective is about to be put on the stream."""
        last, self._last_marker = self._last_marker, None
        if not self._timing and last is None:
            return
        event = self._record_event()
        if last is not None:
            self._close_span(last, event, kind)
        self._complete = not self._timing
        self._enter_event = event if self._timing else None

    def complete(self, kind: Collective) -> None:
        """The stream waits for the collective that was put on it last."""
        if self._enter_event is None:
            return
        now = self._clock()
        event = self._record_event()
        self._wait_spans.append(_Span(self._enter_event, event))
        self._last_marker, self._enter_event = _Marker(event, now, kind), None

    def _close_span(self, last: _Marker, event: TimingEvent, kind: Collective) -> None:
        launched_before = not last.event.query()
        host_ns = 0 if launched_before else self._clock() - max(last.host_ns, self._output_ready_ns)
        span = _Span(last.event, event, host_ns)
        kinds = (last.kind, kind)
        if self._timing and kinds == (Collective.DISPATCH, Collective.COMBINE):
            self._expert_spans.append(span)
        elif not self._timing and kinds == (Collective.COMBINE, Collective.DISPATCH) and not any(self._prefill_flags):
            self._step_gap_span = span

    def _record_event(self) -> TimingEvent:
        event = self._free_events.pop() if self._free_events else self._make_event()
        event.record()
        self._used_events.append(event)
        return event

    def _collect_times(self) -> StepTimes | None:
        if not self._complete or not self._used_events[-1].query():
            return None
        worked = starved = 0
        for span in self._expert_spans:
            took = span.elapsed_ns()
            worked += took
            starved += min(took, span.host_ns)
        if self._step_gap_span is not None and self._step_gap_span.host_ns <= MAX_STEP_GAP_NS:
            worked += max(0, self._step_gap_span.elapsed_ns() - self._step_gap_span.host_ns - STEP_GAP_BASELINE_NS)
        times = StepTimes(worked, sum(span.elapsed_ns() for span in self._wait_spans), starved, len(self._expert_spans))
        self._free_events += self._used_events
        self._used_events, self._expert_spans, self._wait_spans, self._step_gap_span, self._complete = (
            [],
            [],
            [],
            None,
            False,
        )
        return times
