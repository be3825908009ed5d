"""Steps without requests, which a rank takes to keep step with others that have some.

What a rank says about itself on its heartbeat page, for the watchdog. `docs/heartbeat.md` describes the page.

All of it but NCCL's error comes from the main thread, the one that starts the collectives: an idle rank beats between
two looks into its queue, a waiting one between two looks at its collective, a parked one between two instructions.

About how many tokens the requests of a scheduler have. To count 4000 requests in each step would take 3 ms.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import queue
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar

import structlog
from tenacity import Retrying, retry_if_exception, stop_after_delay, wait_fixed
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request

from elastic_daemon.controller.policy import CHECKPOINT_OUTAGE_TIMEOUT_S, MAX_BUSY_EXTENSION_S
from elastic_daemon.rank.heartbeat.step_budget import GC_PER_TOKEN_S, StepCostModel
from elastic_daemon.rank.heartbeat.stream_counters import StreamCounters
from watchdog.heartbeat.layout import Collective, Granularity, PageNotCreated, Phase
from watchdog.heartbeat.writer import HeartbeatWriter

RECOUNT_REQUESTS_PER_STEP = 8
"""All are counted anew so seldom that it comes to this many in each step."""


class TokenCountEstimator:
    """A new request counts at once. What has been said or has ended since shows at the next count."""

    def __init__(self, requests: Mapping[str, Request]) -> None:
        self._requests = requests
        self._num_tokens = self._steps_since_recount = 0

    def add(self, request: Request) -> None:
        self._num_tokens += request.num_tokens

    def update(self) -> int:
        """To be asked once in each."""
        self._steps_since_recount += 1
        if self._steps_since_recount * RECOUNT_REQUESTS_PER_STEP >= len(self._requests):
            self._num_tokens, self._steps_since_recount = (
                sum(request.num_tokens for request in self._requests.values()),
                0,
            )
        return self._num_tokens


log = structlog.get_logger(__name__)

BEAT_INTERVAL_S = 0.1
"""How often a main thread that waits for work beats. The watchdog's limits are made for at most 0.2 s."""

KV_TRANSFER_ALLOWANCE_S = 5.0
"""For blocks from another server. Without RDMA, NIXL copies them in the thread that asks whether they have come."""
MIN_ALLOWANCE_S = 0.1
"""Decoding, or what a step does once, is not announced if it takes less: the watchdog's limits have room for it."""
PHASE_BUSY_S = {Phase.COMPILING: MAX_BUSY_EXTENSION_S, Phase.LOADING: CHECKPOINT_OUTAGE_TIMEOUT_S}
"""Seconds, whatever the steps are."""
PAGE_CREATE_TIMEOUT_S = 5.0
"""How long a rank that starts waits for room for its page. Nobody can give it one later."""
NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM)

T = TypeVar("T")


class HeartbeatPage(Protocol):
    """A rank's page, `watchdog.heartbeat.writer.HeartbeatWriter` or `NullHeartbeatPage`; the former says when to call
    what."""

    granularity: Granularity

    @property
    def phase(self) -> Phase: ...
    def begin_epoch(self, epoch: int, phase: Phase = Phase.IDLE) -> None: ...
    def set_phase(self, phase: Phase) -> None: ...
    def beat(self) -> None: ...
    def start_step(self, step: int, phase: Phase) -> None: ...
    def set_allowance(self, seconds: float) -> None: ...
    def enter(self, kind: int) -> None: ...
    def complete(self, kind: int) -> None: ...
    def add_times(self, worked: int, waited: int, starved: int, timed: int) -> None: ...
    def report_async_error(self, code: int) -> None: ...
    def set_tp_worker_pids(self, pids: Sequence[int]) -> None: ...
    def close(self) -> None: ...


class NullHeartbeatPage:
    """For a rank that nobody watches."""

    granularity = Granularity.COLLECTIVE
    phase = Phase.IDLE

    def begin_epoch(self, epoch: int, phase: Phase = Phase.IDLE) -> None:
        pass

    def set_phase(self, phase: Phase) -> None:
        pass

    def beat(self) -> None:
        pass

    def start_step(self, step: int, phase: Phase) -> None:
        pass

    def set_allowance(self, seconds: float) -> None:
        pass

    def enter(self, kind: int) -> None:
        pass

    def complete(self, kind: int) -> None:
        pass

    def add_times(self, worked: int, waited: int, starved: int, timed: int) -> None:
        pass

    def report_async_error(self, code: int) -> None:
        pass

    def set_tp_worker_pids(self, pids: Sequence[int]) -> None:
        pass

    def close(self) -> None:
        pass


def open_heartbeat_page(
    directory: str, rank: int, incarnation: int, prepare: Callable[[mmap.mmap], Granularity] | None = None
) -> HeartbeatPage:
    """The page of this process, in `directory`.

    `prepare`: maps the page for a device, if collectives run on one, behind the host's back, and says what is counted.
    A page that cannot be made is no reason to serve with one rank less: a fence finds this one if it hangs. The
    supervisor sees that there is none, and says so in `/health`.
    """
    place = (Path(directory), rank, incarnation)
    retrying = Retrying(
        retry=retry_if_exception(_is_out_of_space),
        stop=stop_after_delay(PAGE_CREATE_TIMEOUT_S),
        wait=wait_fixed(BEAT_INTERVAL_S),
        reraise=True,
    )
    try:
        return retrying(lambda: HeartbeatWriter(*place) if prepare is None else HeartbeatWriter(*place, prepare))
    except PageNotCreated as error:
        log.error("heartbeat_page_failed", error=str(error))
        return NullHeartbeatPage()


def _is_out_of_space(error: BaseException) -> bool:
    return isinstance(error.__cause__, OSError) and error.__cause__.errno in NO_SPACE_ERRNOS


def get_with_heartbeat(source: queue.Queue[T] | queue.SimpleQueue[T], beat: Callable[[], None]) -> T:
    """The next item of a queue, however long it takes; `beat` is called meanwhile.

    Also for each item: they may come for seconds without a pause, as while an idle rank copies experts to host memory.
    """
    while True:
        try:
            return source.get(timeout=BEAT_INTERVAL_S)
        except queue.Empty:
            continue
        finally:
            beat()


class HeartbeatQueue(queue.Queue[T]):
    """A queue whose reader beats while it waits: vLLM's idle main loop blocks in a `get` without timeout."""

    def __init__(self, beat: Callable[[], None]) -> None:
        super().__init__()
        self._beat = beat

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        if block and timeout is None:
            return get_with_heartbeat(self, self._beat)
        return super().get(block, timeout)


def count_logit_rows(scheduled: SchedulerOutput) -> int:
    """Of logits: one for each request, and for each token that was drafted."""
    return len(scheduled.num_scheduled_tokens) + sum(map(len, scheduled.scheduled_spec_decode_tokens.values()))


def get_step_phase(scheduled: SchedulerOutput) -> Phase:
    """PREFILL if the step computes a prompt, or anew what a request has had; DECODE if each goes on by a token."""
    prefill = scheduled.scheduled_new_reqs or scheduled.total_num_scheduled_tokens > count_logit_rows(scheduled)
    return Phase.PREFILL if prefill else Phase.DECODE


class _StepAllowance(NamedTuple):
    """What a step may take: in each layer, and once, for its new requests, adapters and logits."""

    per_layer_s: float = 0.0
    fixed_s: float = 0.0


class StepTracker:
    """Steps of the current epoch on a page. All members of an epoch step together, so all count alike."""

    def __init__(
        self, page: HeartbeatPage, counters: StreamCounters | None = None, cost: StepCostModel | None = None
    ) -> None:
        """Where the page counts steps, each is one collective, which ends when its output has come back to the host.

        `counters`: what collectives are counted and timed with, if that is done on a device.
        """
        self._page = page
        self._counters = counters
        self._per_step = page.granularity is Granularity.STEP
        self._step_count, self._single_rank = 0, False
        self._cost = cost or StepCostModel()
        self._in_flight: deque[_StepAllowance | None] = deque()
        """None for one that does not count."""
        self._per_layer_s = self._fixed_s = self._transfer_s = self._extra_s = self._gc_s = 0.0
        self._requests: Mapping[str, Request] = {}
        self.held_tokens, self._scheduling_s = TokenCountEstimator(self._requests), 0.0
        self._loaded_adapters: set[str] = set()
        """Those of the last step: only they are sure to be loaded."""
        self.has_remote_kv_loads: Callable[[], bool] = bool
        """Whether some are on their way from another server."""
        self.count_prompt_logprob_tokens: Callable[[SchedulerOutput], int] = lambda scheduled: 0
        """How many tokens of prompts get logits in a step."""
        self.get_mm_input_sizes: Callable[[SchedulerOutput], list[int]] = lambda scheduled: []

    @property
    def busy_s(self) -> float:
        """How long this rank may go on with work that no fence ends. For any thread."""
        return PHASE_BUSY_S.get(self._page.phase) or self._compute_allowance_s(self._cost.num_layers)

    def _compute_allowance_s(self, layers: float) -> float:
        once_s = self._fixed_s + self._transfer_s + self._extra_s + self._gc_s
        return min(MAX_BUSY_EXTENSION_S, self._per_layer_s * layers + once_s)

    def _publish_allowance(self) -> None:
        self._per_layer_s = sum(work.per_layer_s for work in self._in_flight if work)
        self._fixed_s = sum(work.fixed_s for work in self._in_flight if work)
        self._page.set_allowance(
            self._compute_allowance_s(
                self._cost.num_layers if self._per_step or self._single_rank else self._cost.layers_between_collectives
            )
        )

    def allow_bitmask_time(self) -> contextlib.AbstractContextManager[None]:
        """Of grammars. Nobody knows beforehand whether one takes microseconds, or a look at each token there is."""
        return self.allow_extra_time(MAX_BUSY_EXTENSION_S)

    @contextlib.contextmanager
    def allow_extra_time(self, seconds: float) -> Iterator[None]:
        """For work beside that of the steps."""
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
        return (
            contextlib.nullcontext()
            if self._scheduling_s < MIN_ALLOWANCE_S
            else self.allow_extra_time(self._scheduling_s)
        )

    def _update_gc_allowance(self, num_tokens: int) -> None:
        """Any thread may look for garbage at any time, and keeps the GIL meanwhile: so this time stays asked for."""
        garbage_s = (
            GC_PER_TOKEN_S * num_tokens // MIN_ALLOWANCE_S * MIN_ALLOWANCE_S
        )  # nothing is learnt while an allowance shrinks
        if garbage_s != self._gc_s:
            self._gc_s = garbage_s
            self._publish_allowance()

    def _estimate_lora_load_s(self, scheduled: SchedulerOutput) -> float:
        """For the adapters of a step. One that is loaded may push out another that the step needs, so all count."""
        asked = (self._requests[name].lora_request for name in scheduled.num_scheduled_tokens)
        before, self._loaded_adapters = self._loaded_adapters, {one.lora_name for one in asked if one is not None}
        return (
            0.0
            if self._loaded_adapters <= before
            else sum(self._cost.lora_load_s[name] for name in self._loaded_adapters)
        )

    def reset(self) -> None:
        """The device is through with the steps of an epoch that is over."""
        self._in_flight.clear()
        self._loaded_adapters.clear()
        self._gc_s = 0.0
        self._publish_allowance()

    def begin_epoch(self, epoch: int, single_rank: bool = False) -> None:
        """`alone`: no collective shows how far a step has come."""
        self._step_count, self._single_rank = 0, single_rank
        self.reset()
        self._page.begin_epoch(epoch)

    def begin_step(self, phase: Phase) -> None:
        """A step begins whose end the host waits for."""
        self._step_count += 1
        self._page.start_step(self._step_count, phase)
        prompt = phase is Phase.PREFILL
        if self._counters is not None and (times := self._counters.begin_step(self._step_count, prompt)) is not None:
            self._page.add_times(*times)
        if self._per_step:
            self._page.enter(Collective.STEP)

    def end_step(self) -> None:
        """The step that began last is complete."""
        if self._counters is not None:
            self._counters.on_step_output(is_latest=not self._in_flight)
        if self._per_step:
            self._page.complete(Collective.STEP)

    def on_step_launched(self, scheduled: SchedulerOutput) -> None:
        """A step begins whose output is asked for later, when others may have been launched behind it.

        One with nothing to compute has no collectives, and does not count.
        """
        if (transfer_s := KV_TRANSFER_ALLOWANCE_S * self.has_remote_kv_loads()) != self._transfer_s:
            self._transfer_s = transfer_s
            self._publish_allowance()
        if not scheduled.total_num_scheduled_tokens:
            self._in_flight.append(None)
            return
        phase, rows, layer_s, once_s = get_step_phase(scheduled), count_logit_rows(scheduled), 0.0, 0.0
        if phase is Phase.PREFILL:
            rows, layer_s = rows + self.count_prompt_logprob_tokens(scheduled), self._cost.estimate_layer_s(scheduled)
            layer_s += self._cost.estimate_encoder_layer_s(self.get_mm_input_sizes(scheduled))
            once_s = self._cost.estimate_input_prep_s(scheduled)
        elif (decode_s := self._cost.estimate_decode_layer_s(scheduled)) * self._cost.num_layers >= MIN_ALLOWANCE_S:
            layer_s = decode_s
        once_s += rows * self._cost.logit_row_s
        if self._cost.lora_load_s:
            once_s += self._estimate_lora_load_s(scheduled)
        self._in_flight.append(work := _StepAllowance(layer_s, once_s if once_s >= MIN_ALLOWANCE_S else 0.0))
        if any(work):
            self._publish_allowance()
        self.begin_step(phase)

    def on_dummy_step_launched(self) -> None:
        """The same of one without requests."""
        self._in_flight.append(_StepAllowance())
        self._loaded_adapters.clear()
        self.begin_step(Phase.DECODE)

    def on_step_output(self) -> None:
        """The output of the oldest step in flight is there. Nothing if the epoch that launched it is over."""
        if self._in_flight and (work := self._in_flight.popleft()) is not None:
            self.end_step()
            if any(work):
                self._publish_allowance()


MAX_DUMMY_STEPS_IN_FLIGHT = 1
"""Steps that may be under way while the host prepares the next, as with requests: else all ranks wait for this host."""


class DummyStepTracker:
    """Of one rank. They count as done when their collectives are."""

    def __init__(self, steps: StepTracker) -> None:
        self._steps = steps
        self._in_flight: deque[Callable[[], None]] = deque()

    def begin(self) -> None:
        self._steps.on_dummy_step_launched()

    def on_launched(self, wait_done: Callable[[], None] | None) -> None:
        """`done`: waits until the step that began last is complete; None: it is. Raises PeerLost."""
        if wait_done is None:
            self._steps.on_step_output()
            return
        self._in_flight.append(wait_done)
        self._drain(MAX_DUMMY_STEPS_IN_FLIGHT)

    def wait_all(self) -> None:
        """Wait for all. Raises PeerLost."""
        self._drain(0)

    def reset(self) -> None:
        """Their epoch is over."""
        self._in_flight.clear()

    def _drain(self, keep: int) -> None:
        while len(self._in_flight) > keep:
            self._in_flight.popleft()()
            self._steps.on_step_output()
