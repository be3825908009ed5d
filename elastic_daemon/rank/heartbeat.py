"""What a rank says about itself on its heartbeat page, for the watchdog. `docs/heartbeat.md` describes the page.

All of it but NCCL's error comes from the main thread, the one that starts the collectives: an idle rank beats between
two looks into its queue, a waiting one between two looks at its collective, a parked one between two instructions.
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

from elastic_daemon.controller.policy import CHECKPOINT_PATIENCE_S, PATIENCE_S
from elastic_daemon.rank.held_tokens import HeldTokens
from elastic_daemon.rank.step_cost import GARBAGE_S, StepCost
from elastic_daemon.rank.stream_counters import StreamCounters
from watchdog.heartbeat.errors import PageNotCreated
from watchdog.heartbeat.layout import Collective, Granularity, Phase
from watchdog.heartbeat.page import HeartbeatWriter

log = structlog.get_logger(__name__)

BEAT_S = 0.1
"""How often a main thread that waits for work beats. The watchdog's limits are made for at most 0.2 s."""

TRANSFER_S = 5.0
"""For blocks from another server. Without RDMA, NIXL copies them in the thread that asks whether they have come."""
SLIGHT_S = 0.1
"""Decoding, or what a step does once, is not announced if it takes less: the watchdog's limits have room for it."""
BUSY_IN = {Phase.COMPILING: PATIENCE_S, Phase.LOADING: CHECKPOINT_PATIENCE_S}
"""Seconds, whatever the steps are."""
ROOM_S = 5.0
"""How long a rank that starts waits for room for its page. Nobody can give it one later."""
NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM)

T = TypeVar("T")


class Page(Protocol):
    """A rank's page, `watchdog.heartbeat.page.HeartbeatWriter` or `NoPage`; the former says when to call what."""

    granularity: Granularity

    @property
    def phase(self) -> Phase: ...
    def begin_epoch(self, epoch: int, phase: Phase = Phase.IDLE) -> None: ...
    def set_phase(self, phase: Phase) -> None: ...
    def beat(self) -> None: ...
    def start_step(self, step: int, phase: Phase) -> None: ...
    def allow(self, seconds: float) -> None: ...
    def enter(self, kind: int) -> None: ...
    def complete(self, kind: int) -> None: ...
    def add_times(self, worked: int, waited: int, starved: int, timed: int) -> None: ...
    def report_async_error(self, code: int) -> None: ...
    def name_followers(self, pids: Sequence[int]) -> None: ...
    def close(self) -> None: ...


class NoPage:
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

    def allow(self, seconds: float) -> None:
        pass

    def enter(self, kind: int) -> None:
        pass

    def complete(self, kind: int) -> None:
        pass

    def add_times(self, worked: int, waited: int, starved: int, timed: int) -> None:
        pass

    def report_async_error(self, code: int) -> None:
        pass

    def name_followers(self, pids: Sequence[int]) -> None:
        pass

    def close(self) -> None:
        pass


def open_page(
    directory: str, rank: int, incarnation: int, prepare: Callable[[mmap.mmap], Granularity] | None = None
) -> Page:
    """The page of this process, in `directory`.

    `prepare`: maps the page for a device, if collectives run on one, behind the host's back, and says what is counted.
    A page that cannot be made is no reason to serve with one rank less: a fence finds this one if it hangs. The
    supervisor sees that there is none, and says so in `/health`.
    """
    place = (Path(directory), rank, incarnation)
    retrying = Retrying(
        retry=retry_if_exception(_lacks_room), stop=stop_after_delay(ROOM_S), wait=wait_fixed(BEAT_S), reraise=True
    )
    try:
        return retrying(lambda: HeartbeatWriter(*place) if prepare is None else HeartbeatWriter(*place, prepare))
    except PageNotCreated as error:
        log.error("heartbeat_page_failed", error=str(error))
        return NoPage()


def _lacks_room(error: BaseException) -> bool:
    return isinstance(error.__cause__, OSError) and error.__cause__.errno in NO_ROOM


def get_beating(source: queue.Queue[T] | queue.SimpleQueue[T], beat: Callable[[], None]) -> T:
    """The next item of a queue, however long it takes; `beat` is called meanwhile.

    Also for each item: they may come for seconds without a pause, as while an idle rank copies experts to host memory.
    """
    while True:
        try:
            return source.get(timeout=BEAT_S)
        except queue.Empty:
            continue
        finally:
            beat()


class BeatingQueue(queue.Queue[T]):
    """A queue whose reader beats while it waits: vLLM's idle main loop blocks in a `get` without timeout."""

    def __init__(self, beat: Callable[[], None]) -> None:
        super().__init__()
        self._beat = beat

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        if block and timeout is None:
            return get_beating(self, self._beat)
        return super().get(block, timeout)


def sampled_rows(scheduled: SchedulerOutput) -> int:
    """Of logits: one for each request, and for each token that was drafted."""
    return len(scheduled.num_scheduled_tokens) + sum(map(len, scheduled.scheduled_spec_decode_tokens.values()))


def step_phase(scheduled: SchedulerOutput) -> Phase:
    """PREFILL if the step computes a prompt, or anew what a request has had; DECODE if each goes on by a token."""
    prefill = scheduled.scheduled_new_reqs or scheduled.total_num_scheduled_tokens > sampled_rows(scheduled)
    return Phase.PREFILL if prefill else Phase.DECODE


class _Work(NamedTuple):
    """What a step may take: in each layer, and once, for its new requests, adapters and logits."""

    layer_s: float = 0.0
    once_s: float = 0.0


class Steps:
    """Steps of the current epoch on a page. All members of an epoch step together, so all count alike."""

    def __init__(self, page: Page, counters: StreamCounters | None = None, cost: StepCost | None = None) -> None:
        """Where the page counts steps, each is one collective, which ends when its output has come back to the host.

        `counters`: what collectives are counted and timed with, if that is done on a device.
        """
        self._page = page
        self._counters = counters
        self._per_step = page.granularity is Granularity.STEP
        self._count, self._alone = 0, False
        self._cost = cost or StepCost()
        self._in_flight: deque[_Work | None] = deque()
        """None for one that does not count."""
        self._layer_s = self._once_s = self._transfer_s = self._beside_s = self._garbage_s = 0.0
        self._requests: Mapping[str, Request] = {}
        self.held_tokens, self._scheduling_s = HeldTokens(self._requests), 0.0
        self._adapters: set[str] = set()
        """Those of the last step: only they are sure to be loaded."""
        self.reads_blocks: Callable[[], bool] = bool
        """Whether some are on their way from another server."""
        self.scored_tokens: Callable[[SchedulerOutput], int] = lambda scheduled: 0
        """How many tokens of prompts get logits in a step."""
        self.picture_sizes: Callable[[SchedulerOutput], list[int]] = lambda scheduled: []

    @property
    def busy_s(self) -> float:
        """How long this rank may go on with work that no fence ends. For any thread."""
        return BUSY_IN.get(self._page.phase) or self._time_for(self._cost.layers)

    def _time_for(self, layers: float) -> float:
        once_s = self._once_s + self._transfer_s + self._beside_s + self._garbage_s
        return min(PATIENCE_S, self._layer_s * layers + once_s)

    def _allow(self) -> None:
        self._layer_s = sum(work.layer_s for work in self._in_flight if work)
        self._once_s = sum(work.once_s for work in self._in_flight if work)
        self._page.allow(self._time_for(self._cost.layers if self._per_step or self._alone else self._cost.stretch))

    def making_masks(self) -> contextlib.AbstractContextManager[None]:
        """Of grammars. Nobody knows beforehand whether one takes microseconds, or a look at each token there is."""
        return self.taking(PATIENCE_S)

    @contextlib.contextmanager
    def taking(self, seconds: float) -> Iterator[None]:
        """For work beside that of the steps."""
        outer_s, self._beside_s = self._beside_s, max(self._beside_s, seconds)
        self._allow()
        try:
            yield
        finally:
            self._beside_s = outer_s
            self._allow()

    def track_requests(self, requests: Mapping[str, Request]) -> None:
        """Estimate work from the scheduler's live mapping of requests."""
        self._requests, self.held_tokens = requests, HeldTokens(requests)

    def scheduling(self, new_step: bool = False) -> contextlib.AbstractContextManager[None]:
        """Allow for a call into the scheduler, which takes seconds with many or long requests.

        The allowance lasts only for the call, so it does not delay the detection of a hung device.
        """
        if new_step:  # estimate once per step: aborts can arrive by the thousand
            tokens = self.held_tokens.in_step()
            self._scheduling_s = self._cost.scheduling_s(len(self._requests), tokens)
            self._hold(tokens)
        return contextlib.nullcontext() if self._scheduling_s < SLIGHT_S else self.taking(self._scheduling_s)

    def _hold(self, tokens: int) -> None:
        """Any thread may look for garbage at any time, and keeps the GIL meanwhile: so this time stays asked for."""
        garbage_s = GARBAGE_S * tokens // SLIGHT_S * SLIGHT_S  # nothing is learnt while an allowance shrinks
        if garbage_s != self._garbage_s:
            self._garbage_s = garbage_s
            self._allow()

    def _loading_s(self, scheduled: SchedulerOutput) -> float:
        """For the adapters of a step. One that is loaded may push out another that the step needs, so all count."""
        asked = (self._requests[name].lora_request for name in scheduled.num_scheduled_tokens)
        before, self._adapters = self._adapters, {one.lora_name for one in asked if one is not None}
        return 0.0 if self._adapters <= before else sum(self._cost.adapter_s[name] for name in self._adapters)

    def forget(self) -> None:
        """The device is through with the steps of an epoch that is over."""
        self._in_flight.clear()
        self._adapters.clear()
        self._garbage_s = 0.0
        self._allow()

    def begin_epoch(self, epoch: int, alone: bool = False) -> None:
        """`alone`: no collective shows how far a step has come."""
        self._count, self._alone = 0, alone
        self.forget()
        self._page.begin_epoch(epoch)

    def begin(self, phase: Phase) -> None:
        """A step begins whose end the host waits for."""
        self._count += 1
        self._page.start_step(self._count, phase)
        prompt = phase is Phase.PREFILL
        if self._counters is not None and (times := self._counters.begin_step(self._count, prompt)) is not None:
            self._page.add_times(*times)
        if self._per_step:
            self._page.enter(Collective.STEP)

    def end(self) -> None:
        """The step that began last is complete."""
        if self._counters is not None:
            self._counters.landed(newest=not self._in_flight)
        if self._per_step:
            self._page.complete(Collective.STEP)

    def launch(self, scheduled: SchedulerOutput) -> None:
        """A step begins whose output is asked for later, when others may have been launched behind it.

        One with nothing to compute has no collectives, and does not count.
        """
        if (transfer_s := TRANSFER_S * self.reads_blocks()) != self._transfer_s:
            self._transfer_s = transfer_s
            self._allow()
        if not scheduled.total_num_scheduled_tokens:
            self._in_flight.append(None)
            return
        phase, rows, layer_s, once_s = step_phase(scheduled), sampled_rows(scheduled), 0.0, 0.0
        if phase is Phase.PREFILL:
            rows, layer_s = rows + self.scored_tokens(scheduled), self._cost.layer_s(scheduled)
            layer_s += self._cost.encoder_s(self.picture_sizes(scheduled))
            once_s = self._cost.intake_s(scheduled)
        elif (decode_s := self._cost.decode_s(scheduled)) * self._cost.layers >= SLIGHT_S:
            layer_s = decode_s
        once_s += rows * self._cost.row_s
        if self._cost.adapter_s:
            once_s += self._loading_s(scheduled)
        self._in_flight.append(work := _Work(layer_s, once_s if once_s >= SLIGHT_S else 0.0))
        if any(work):
            self._allow()
        self.begin(phase)

    def launch_idle(self) -> None:
        """The same of one without requests."""
        self._in_flight.append(_Work())
        self._adapters.clear()
        self.begin(Phase.DECODE)

    def land(self) -> None:
        """The output of the oldest step in flight is there. Nothing if the epoch that launched it is over."""
        if self._in_flight and (work := self._in_flight.popleft()) is not None:
            self.end()
            if any(work):
                self._allow()
