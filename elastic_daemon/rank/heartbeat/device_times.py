"""Samples how long a GPU computes between collectives and waits in them, for straggler detection.

CUDA events are recorded around collectives and read in a later step, so the host never waits for them. Compute time
only includes work that takes equally long on all healthy devices:

- The experts of a layer, from dispatch to combine, which see the tokens of all ranks. Attention and the rest of a layer
  depend on the rank's own load.
- The gap before a step's first dispatch, beyond `STEP_GAP_BASELINE_NS`. A GPU that other processes share loses its time
  slice while it is idle between steps. The gap is ignored if this rank has a prefill in either step.

Time in which the device waits for the host to launch the next kernel is reported separately, as starved.

Events cannot be part of a CUDA graph. With full graphs, `cuda_graphs/schedule.py` occasionally runs two steps without
one, and the first of them is timed.
"""

from collections.abc import Callable
from dataclasses import dataclass
from time import monotonic_ns
from typing import Any, NamedTuple, Protocol

from elastic_daemon.rank.distributed.interruptible import always_false
from watchdog.heartbeat.layout import Collective

TIMING_INTERVAL_STEPS = 16
"""An event costs the host 2 to 3 microseconds, so the 240 events of 60 MoE layers add about 1 ms to a timed step.
Spread over 16 steps, that is far below 0.5 %."""
STEP_GAP_BASELINE_NS = 1_000_000  # covers sampling and the first dense layers; a lost time slice is 2 ms by default
MAX_STEP_GAP_NS = 100_000_000  # over a longer gap, host and device clocks can differ by more than 1 ms


class TimingEvent(Protocol):
    """A `torch.cuda.Event` with timing."""

    def record(self) -> Any: ...
    def query(self) -> bool: ...
    def elapsed_time(self, end_event: Any) -> float: ...


class StepTimes(NamedTuple):
    """The times of one step. `num_layers` is the number of MoE layers in `compute_ns`."""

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
    start: TimingEvent
    end: TimingEvent
    host_ns: int = 0  # the host's time to launch the span's kernels; 0 if the device never caught up with it

    def elapsed_ns(self) -> int:
        return max(0, round(self.start.elapsed_time(self.end) * 1e6))


class DeviceTimer:
    """Times the collectives of one group, from a single thread. The events of an aborted group are never read."""

    def __init__(
        self,
        make_event: Callable[[], TimingEvent],
        clock: Callable[[], int] = monotonic_ns,
        is_freeing: Callable[[], bool] = always_false,
    ) -> None:
        """Nothing is timed while `is_freeing()`, that is, while an old group's memory is being freed.

        The driver may then block an event query until this group's kernels finish, and torch holds the GIL in it.
        """
        self._make_event = make_event
        self._clock = clock
        self._is_freeing = is_freeing
        self._free_events: list[TimingEvent] = []
        self._used_events: list[TimingEvent] = []
        self._timing = False
        self._complete = False
        self._prefill_flags = (False, False)  # of the previous and the current step
        self._enter_event: TimingEvent | None = None
        self._last_marker: _Marker | None = None
        self._output_ready_ns = 0
        self._expert_spans: list[_Span] = []
        self._wait_spans: list[_Span] = []
        self._step_gap_span: _Span | None = None

    def begin_step(self, number: int, is_prefill: bool = False) -> StepTimes | None:
        """Call this before launching a step. Return the times of an earlier step once they are known."""
        self._prefill_flags = (self._prefill_flags[1], is_prefill)
        if not self._used_events and self._is_freeing():
            return None
        times = self._collect_times()
        # The step after a timed one is not timed: its first collective ends the measurement.
        self._timing = not self._used_events and (self._timing or number % TIMING_INTERVAL_STEPS == 0)
        return times

    def skip_step(self) -> None:
        """Skip a step that is replayed from a graph, and so has no events."""
        if self._last_marker is not None:
            self._last_marker, self._complete = None, True

    def on_step_output(self, is_latest: bool) -> None:
        """Note that a step's output has reached the host. `is_latest` means that no later step has been launched.

        If one has, and the device has finished it too, the host was late and did not wait.
        """
        if self._last_marker is not None and (is_latest or not self._last_marker.event.query()):
            self._output_ready_ns = self._clock()

    def enter(self, kind: Collective) -> None:
        """Call this before enqueuing a collective."""
        last, self._last_marker = self._last_marker, None
        if not self._timing and last is None:
            return
        event = self._record_event()
        if last is not None:
            self._close_span(last, event, kind)
        self._complete = not self._timing
        self._enter_event = event if self._timing else None

    def complete(self, kind: Collective) -> None:
        """Call this once the stream waits for the last enqueued collective."""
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
        compute = starved = 0
        for span in self._expert_spans:
            elapsed = span.elapsed_ns()
            compute += elapsed
            starved += min(elapsed, span.host_ns)
        if (gap := self._step_gap_span) is not None and gap.host_ns <= MAX_STEP_GAP_NS:
            compute += max(0, gap.elapsed_ns() - gap.host_ns - STEP_GAP_BASELINE_NS)
        wait = sum(span.elapsed_ns() for span in self._wait_spans)
        times = StepTimes(compute, wait, starved, len(self._expert_spans))
        self._free_events += self._used_events
        self._used_events, self._expert_spans, self._wait_spans = [], [], []
        self._step_gap_span, self._complete = None, False
        return times
