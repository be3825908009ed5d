"""Reports a rank's progress to the watchdog on its heartbeat page (see docs/heartbeat.md).

Except for NCCL errors, only the main thread writes the page, because it is the one that launches collectives. It also
beats while it waits for a request, a collective or an instruction.
"""

import contextlib
import errno
import mmap
import queue
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import structlog
from tenacity import Retrying, retry_if_exception, stop_after_delay, wait_fixed
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request

from elastic_daemon.controller.policy import CHECKPOINT_OUTAGE_TIMEOUT_S, MAX_BUSY_EXTENSION_S
from elastic_daemon.rank.heartbeat.step_budget import GC_PER_TOKEN_S, StepCostModel
from elastic_daemon.rank.heartbeat.stream_counters import StreamCounters
from elastic_daemon.rank.lora.versions import RankLoRARequest
from watchdog.heartbeat.layout import Collective, Granularity, PageNotCreated, Phase
from watchdog.heartbeat.writer import HeartbeatWriter

log = structlog.get_logger(__name__)

BEAT_INTERVAL_S = 0.1  # the watchdog's limits assume at most 0.2 s
IDLE_WORK_INTERVAL_S = 0.001  # not 0: the work may be waiting for the device, and other threads need the GIL
MIN_KV_COPY_BYTES_PER_S = 1e8  # to or from the KV pool, with checksums; a core read nearly twenty times as fast
KV_TRANSFER_ALLOWANCE_S = 5.0  # without RDMA, NIXL copies remote blocks in the thread that polls for them
MIN_ALLOWANCE_S = 0.1  # shorter work is not announced, because the watchdog's limits already cover it
PHASE_BUSY_S = {Phase.COMPILING: MAX_BUSY_EXTENSION_S, Phase.LOADING: CHECKPOINT_OUTAGE_TIMEOUT_S}
PAGE_CREATE_TIMEOUT_S = 5.0  # to wait for free space at startup; a page cannot be added later
NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM)
RECOUNT_REQUESTS_PER_STEP = 8  # amortized
MAX_DUMMY_STEPS_IN_FLIGHT = 1  # as with real steps, so that the other ranks do not wait for this rank's CPU


class NullHeartbeatPage:
    """A `HeartbeatWriter` that writes nothing, for a process without a page."""

    granularity = Granularity.COLLECTIVE
    phase = Phase.IDLE

    def begin_epoch(self, epoch: int, phase: Phase = Phase.IDLE) -> None: ...
    def set_phase(self, phase: Phase) -> None: ...
    def beat(self) -> None: ...
    def start_step(self, step: int, phase: Phase) -> None: ...
    def set_allowance(self, seconds: float) -> None: ...
    def enter(self, kind: int) -> None: ...
    def complete(self, kind: int) -> None: ...
    def add_times(self, compute_ns: int, wait_ns: int, starved_ns: int, num_layers: int) -> None: ...
    def report_async_error(self, code: int) -> None: ...
    def set_tp_worker_pids(self, pids: Sequence[int]) -> None: ...
    def close(self) -> None: ...


type HeartbeatPage = HeartbeatWriter | NullHeartbeatPage


def open_heartbeat_page(
    directory: str, rank: int, incarnation: int, prepare: Callable[[mmap.mmap], Granularity] | None = None
) -> HeartbeatPage:
    """Create this process's page. `prepare` maps it for a GPU, and returns the granularity of its counters.

    On failure the rank serves without a page, because a fence still finds it if it hangs. `/health` reports that.
    """
    args = (Path(directory), rank, incarnation)
    retrying = Retrying(
        retry=retry_if_exception(_is_out_of_space),
        stop=stop_after_delay(PAGE_CREATE_TIMEOUT_S),
        wait=wait_fixed(BEAT_INTERVAL_S),
        reraise=True,
    )
    try:
        return retrying(lambda: HeartbeatWriter(*args) if prepare is None else HeartbeatWriter(*args, prepare))
    except PageNotCreated as error:
        log.error("heartbeat_page_failed", error=str(error))
        return NullHeartbeatPage()


def _is_out_of_space(error: BaseException) -> bool:
    return isinstance(error.__cause__, OSError) and error.__cause__.errno in NO_SPACE_ERRNOS


def get_with_heartbeat[T](
    source: queue.Queue[T] | queue.SimpleQueue[T], beat: Callable[[], None], run_idle: Callable[[], bool] = bool
) -> T:
    """Wait for the next item of a queue, calling `beat` regularly.

    It also beats for each item, because items can arrive for seconds without a gap, as during host copies. While the
    queue is empty, `run_idle` does a little other work before each wait, and returns True if it has more.
    """
    while True:
        has_more = source.empty() and run_idle()
        try:
            return source.get(timeout=IDLE_WORK_INTERVAL_S if has_more else BEAT_INTERVAL_S)
        except queue.Empty:
            continue
        finally:
            beat()


class HeartbeatQueue[T](queue.Queue[T]):
    """A queue that beats while its reader waits, because vLLM's idle loop blocks in `get` without a timeout."""

    def __init__(self, beat: Callable[[], None], run_idle: Callable[[], bool] = bool) -> None:
        super().__init__()
        self._beat, self._run_idle = beat, run_idle

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        if block and timeout is None:
            return get_with_heartbeat(self, self._beat, self._run_idle)
        return super().get(block, timeout)


def count_logit_rows(scheduled: SchedulerOutput) -> int:
    """Return a step's rows of logits: one for each request and each draft token."""
    return len(scheduled.num_scheduled_tokens) + sum(map(len, scheduled.scheduled_spec_decode_tokens.values()))


def get_step_phase(scheduled: SchedulerOutput) -> Phase:
    """Return PREFILL if the step computes or recomputes a prompt, and DECODE otherwise."""
    prefill = scheduled.scheduled_new_reqs or scheduled.total_num_scheduled_tokens > count_logit_rows(scheduled)
    return Phase.PREFILL if prefill else Phase.DECODE


class TokenCountEstimator:
    """Estimates the total tokens of a scheduler's requests. Counting 4,000 requests in each step would take 3 ms.

    New requests count immediately. Generated tokens and finished requests show at the next recount.
    """

    def __init__(self, requests: Mapping[str, Request]) -> None:
        self._requests = requests
        self._num_tokens = self._steps_since_recount = 0

    def add(self, request: Request) -> None:
        self._num_tokens += request.num_tokens

    def update(self) -> int:
        """Return the estimate. Call this once per step."""
        self._steps_since_recount += 1
        if self._steps_since_recount * RECOUNT_REQUESTS_PER_STEP >= len(self._requests):
            self._num_tokens = sum(request.num_tokens for request in self._requests.values())
            self._steps_since_recount = 0
        return self._num_tokens


class _StepAllowance(NamedTuple):
    per_layer_s: float = 0.0
    fixed_s: float = 0.0  # for new requests, adapters and logits


def _estimate_kv_copy_s(num_bytes: int) -> float:
    return seconds if (seconds := num_bytes / MIN_KV_COPY_BYTES_PER_S) >= MIN_ALLOWANCE_S else 0.0


class StepTracker:
    """Publishes the steps of the current epoch and their time allowances. All ranks of a group count steps alike.

    With `Granularity.STEP`, each step counts as one collective, which completes when its output reaches the host.
    """

    def __init__(
        self, page: HeartbeatPage, counters: StreamCounters | None = None, cost: StepCostModel | None = None
    ) -> None:
        self._page = page
        self._counters = counters
        self._per_step = page.granularity is Granularity.STEP
        self._step_count, self._single_rank = 0, False
        self._cost = cost or StepCostModel()
        self._in_flight: deque[_StepAllowance | None] = deque()  # None for an empty step, which is not counted
        self._per_layer_s = self._fixed_s = self._transfer_s = self._extra_s = self._gc_s = 0.0
        self._requests: Mapping[str, Request] = {}
        self.held_tokens, self._scheduling_s = TokenCountEstimator(self._requests), 0.0
        self._loaded_adapters: set[RankLoRARequest] = set()  # only those of the last step are known to be loaded
        self.has_remote_kv_loads: Callable[[], bool] = bool
        self.count_kv_load_bytes: Callable[[], int] = int
        self.count_prompt_logprob_tokens: Callable[[SchedulerOutput], int] = lambda scheduled: 0
        self.get_mm_input_sizes: Callable[[SchedulerOutput], list[int]] = lambda scheduled: []

    @property
    def busy_s(self) -> float:
        """How long this rank may continue with work that a fence cannot interrupt. Thread-safe."""
        return PHASE_BUSY_S.get(self._page.phase) or self._compute_allowance_s(self._cost.num_layers)

    def _compute_allowance_s(self, layers: float) -> float:
        fixed_s = self._fixed_s + self._transfer_s + self._extra_s + self._gc_s
        return min(MAX_BUSY_EXTENSION_S, self._per_layer_s * layers + fixed_s)

    def _publish_allowance(self) -> None:
        self._per_layer_s = sum(work.per_layer_s for work in self._in_flight if work)
        self._fixed_s = sum(work.fixed_s for work in self._in_flight if work)
        layers = self._cost.num_layers if self._per_step or self._single_rank else self._cost.layers_between_collectives
        self._page.set_allowance(self._compute_allowance_s(layers))

    @contextlib.contextmanager
    def allow_extra_time(self, seconds: float) -> Iterator[None]:
        """Allow `seconds` for work outside of steps, for the duration of the block."""
        outer_s, self._extra_s = self._extra_s, max(self._extra_s, seconds)
        self._publish_allowance()
        try:
            yield
        finally:
            self._extra_s = outer_s
            self._publish_allowance()

    def track_requests(self, requests: Mapping[str, Request]) -> None:
        """Estimate work from the scheduler's live mapping of requests."""
        self._requests, self.held_tokens = requests, TokenCountEstimator(requests)

    def scheduling(self, new_step: bool = False) -> contextlib.AbstractContextManager[None]:
        """Allow for a call into the scheduler, which takes seconds with many or long requests.

        The allowance lasts only for the call, so it does not delay the detection of a hung device.
        """
        if new_step:  # estimate once per step: aborts can arrive by the thousand
            tokens = self.held_tokens.update()
            self._scheduling_s = self._cost.estimate_scheduling_s(len(self._requests), tokens)
            self._update_gc_allowance(tokens)
        if self._scheduling_s < MIN_ALLOWANCE_S:
            return contextlib.nullcontext()
        return self.allow_extra_time(self._scheduling_s)

    def storing_kv(self, num_bytes: int) -> contextlib.AbstractContextManager[None]:
        """Allow for a copy to the KV pool, which can be a request's whole context."""
        seconds = _estimate_kv_copy_s(num_bytes)
        return self.allow_extra_time(seconds) if seconds else contextlib.nullcontext()

    def _update_gc_allowance(self, num_tokens: int) -> None:
        """Keep a standing allowance for garbage collection, which any thread can start and which holds the GIL."""
        # Rounded so that it rarely changes: the watchdog learns no step times while an allowance shrinks.
        gc_s = GC_PER_TOKEN_S * num_tokens // MIN_ALLOWANCE_S * MIN_ALLOWANCE_S
        if gc_s != self._gc_s:
            self._gc_s = gc_s
            self._publish_allowance()

    def _estimate_lora_load_s(self, scheduled: SchedulerOutput) -> float:
        """Estimate the time to load a step's adapters. If one is new, all count, because it may evict the others."""
        loras = (self._requests[req_id].lora_request for req_id in scheduled.num_scheduled_tokens)
        adapters = {lora for lora in loras if lora is not None}
        previous, self._loaded_adapters = self._loaded_adapters, adapters
        return 0.0 if adapters <= previous else self._cost.lora_weight_s * sum(one.num_weights for one in adapters)

    def reset(self) -> None:
        """Forget the steps of an ended epoch, once the device has finished them."""
        self._in_flight.clear()
        self._loaded_adapters.clear()
        self._gc_s = 0.0
        self._publish_allowance()

    def begin_epoch(self, epoch: int, single_rank: bool = False) -> None:
        """Start counting. A `single_rank` has no collectives that would show progress within a step."""
        self._step_count, self._single_rank = 0, single_rank
        self.reset()
        self._page.begin_epoch(epoch)

    def begin_step(self, phase: Phase) -> None:
        self._step_count += 1
        self._page.start_step(self._step_count, phase)
        timer = self._counters and self._counters.timer
        if timer and (times := timer.begin_step(self._step_count, phase is Phase.PREFILL)):
            self._page.add_times(*times)
        if self._per_step:
            self._page.enter(Collective.STEP)

    def end_step(self) -> None:
        if timer := self._counters and self._counters.timer:
            timer.on_step_output(is_latest=not self._in_flight)
        if self._per_step:
            self._page.complete(Collective.STEP)

    def on_step_launched(self, scheduled: SchedulerOutput) -> None:
        """Record a step whose output is collected later. An empty step has no collectives and is not counted."""
        load_s = _estimate_kv_copy_s(self.count_kv_load_bytes())
        if (transfer_s := load_s + KV_TRANSFER_ALLOWANCE_S * self.has_remote_kv_loads()) != self._transfer_s:
            self._transfer_s = transfer_s
            self._publish_allowance()
        if not scheduled.total_num_scheduled_tokens:
            self._in_flight.append(None)
            return
        phase, rows, layer_s, fixed_s = get_step_phase(scheduled), count_logit_rows(scheduled), 0.0, 0.0
        if phase is Phase.PREFILL:
            rows, layer_s = rows + self.count_prompt_logprob_tokens(scheduled), self._cost.estimate_layer_s(scheduled)
            layer_s += self._cost.estimate_encoder_layer_s(self.get_mm_input_sizes(scheduled))
            fixed_s = self._cost.estimate_input_prep_s(scheduled)
        elif (decode_s := self._cost.estimate_decode_layer_s(scheduled)) * self._cost.num_layers >= MIN_ALLOWANCE_S:
            layer_s = decode_s
        fixed_s += rows * self._cost.logit_row_s
        if self._cost.lora_weight_s:
            fixed_s += self._estimate_lora_load_s(scheduled)
        self._in_flight.append(work := _StepAllowance(layer_s, fixed_s if fixed_s >= MIN_ALLOWANCE_S else 0.0))
        if any(work):
            self._publish_allowance()
        self.begin_step(phase)

    def on_dummy_step_launched(self) -> None:
        self._in_flight.append(_StepAllowance())
        self._loaded_adapters.clear()
        self.begin_step(Phase.DECODE)

    def on_step_output(self) -> None:
        """Complete the oldest step in flight, unless its epoch has ended."""
        if self._in_flight and (work := self._in_flight.popleft()) is not None:
            self.end_step()
            if any(work):
                self._publish_allowance()


class DummyStepTracker:
    """Tracks the dummy steps that an idle rank runs for its peers. They complete when their collectives do."""

    def __init__(self, steps: StepTracker) -> None:
        self._steps = steps
        self._in_flight: deque[Callable[[], None]] = deque()

    def on_launched(self, wait_done: Callable[[], None] | None) -> None:
        """Record a launched step. `wait_done` waits for it, or is None if it is complete. Raises PeerLost."""
        if wait_done is None:
            self._steps.on_step_output()
            return
        self._in_flight.append(wait_done)
        self._drain(MAX_DUMMY_STEPS_IN_FLIGHT)

    def wait_all(self) -> None:
        """Wait for all dummy steps. Raises PeerLost."""
        self._drain(0)

    def reset(self) -> None:
        self._in_flight.clear()

    def _drain(self, keep: int) -> None:
        while len(self._in_flight) > keep:
            self._in_flight.popleft()()
            self._steps.on_step_output()
