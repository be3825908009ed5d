"""vLLM's schedulers, able to take back steps that never finished."""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Any

from vllm.config import VllmConfig
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.core.sched.output import GrammarOutput, SchedulerOutput
from vllm.v1.core.sched.request_queue import SchedulingPolicy
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.core.single_type_kv_cache_manager import (
    ChunkedLocalAttentionManager,
    FullAttentionManager,
    SlidingWindowManager,
)
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.request import Request, RequestStatus

from elastic_daemon import patches
from elastic_daemon.patches.scheduler import Scheduler032, blocking_adapter, during_construction, guard_allocation
from elastic_daemon.rank.engine.structured_output import (
    GrammarBackendSelector,
    fast_forward_grammar,
    get_grammar_backends,
    tolerate_thread_exhaustion,
)
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage, StepTracker
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.overrides import override_attrs
from elastic_daemon.vllm_compat.resume_request import (
    get_resume_tokens,
    restore_output_tokens,
    save_output_tokens,
    wants_prompt_logprobs,
)
from elastic_daemon.wire.engine_ids import is_retry_attempt

APPEND_ONLY_MANAGERS = (FullAttentionManager, SlidingWindowManager, ChunkedLocalAttentionManager)
"""Who has blocks that a step only adds to. They give up none that the last completed step still needs."""

_get_block_id = attrgetter("block_id")

_Base: Any = Scheduler032 if VLLM.needs_scheduler_fixes else Scheduler


def _has_output(request: Request) -> bool:
    """One that waits for its grammar has not got its output back yet."""
    return bool(request.num_output_tokens or get_resume_tokens(request.sampling_params))


class ElasticScheduler(_Base):
    """Knows what the steps in flight are to compute: nothing of that is there if their group ends before them.

    Some of it belongs to no request. A request may give up its blocks while a step that fills them is in flight: it was
    aborted, or preempted. A step may put the state of a recurrent layer into a block of the cache alone. The cache goes
    on offering such blocks.
    """

    def __init__(
        self, vllm_config: VllmConfig, kv_cache_config: KVCacheConfig, *arguments: Any, **options: Any
    ) -> None:
        with during_construction(vllm_config, kv_cache_config):
            super().__init__(vllm_config, kv_cache_config, *arguments, **options)
        self._worker_req_ids: set[str] = set()
        """Requests that the worker knows."""
        self._in_flight_blocks: deque[set[int]] = deque()
        """For each step, the oldest first: blocks that hold nothing before it is complete, and belong to no request."""
        self._needs_block_sanitizing = (
            self.vllm_config.device_config.device_type != "cpu" and not self.needs_kv_cache_zeroing
        )
        """Whether nobody else cleans up behind void steps: on a CPU they fail before they write anything."""
        self._resuming_after_abort = False
        """The next step is the first after void ones."""
        self._needs_reorder = False
        """A request that has moved here stands at the end of the queue."""
        self._migrated_req_ids: set[str] = set()
        """Requests that have moved here, and have not been in a step since."""
        self._yielding_lora_id: int | None = None
        """The adapter that is to give up its slot, as far as the step that is being planned has got in the queue."""
        self._dirty_block_ids: set[int] = set()
        """Blocks where void steps may have left what is no number: to be cleaned until a step is complete."""
        self.steps = StepTracker(NullHeartbeatPage())
        """Reports slow scheduler work to the watchdog. The engine core replaces it when the rank starts to serve."""
        self.is_fenced: Callable[[], bool] = bool
        guard_allocation(self)
        manager = self.structured_output_manager
        tolerate_thread_exhaustion(manager)
        if VLLM.has_per_request_grammar_backend:
            manager.backends.update(get_grammar_backends(vllm_config))
        else:
            libraries = GrammarBackendSelector(manager, get_grammar_backends(vllm_config))
            patches.apply("grammar.backend_per_request", manager, grammar_init=libraries)

    def schedule(self, *arguments: Any, **options: Any) -> SchedulerOutput:
        with self.steps.scheduling(new_step=True):
            return self._schedule_step(*arguments, **options)

    def finish_requests(self, *arguments: Any, **options: Any) -> Any:
        with self.steps.scheduling():
            return super().finish_requests(*arguments, **options)

    def get_grammar_bitmask(self, step: SchedulerOutput) -> GrammarOutput | None:
        """Building the bitmask can take seconds while all ranks wait."""
        if not step.has_structured_output_requests:
            return None
        with self.steps.allow_bitmask_time():  # before the check: a fence that arrives from here on finds the rank busy
            if self.is_fenced():
                return None  # the step is aborted, so its tokens are discarded
            return super().get_grammar_bitmask(step)

    def _schedule_step(self, *arguments: Any, **options: Any) -> SchedulerOutput:
        self._in_flight_blocks.append(set())
        self._yielding_lora_id = None
        if self._needs_reorder:
            self._reorder_migrated_requests()
        with self._prioritize_kv_holders():
            planned = super().schedule(*arguments, **options)
        self._worker_req_ids.difference_update(planned.finished_req_ids)
        self._worker_req_ids.update(new.req_id for new in planned.scheduled_new_reqs)
        if self._migrated_req_ids:
            self._migrated_req_ids.difference_update(planned.num_scheduled_tokens, planned.finished_req_ids)
        self._in_flight_blocks[-1].update(copy.dst_block_id for copy in planned.kv_cache_block_copies or ())
        self._in_flight_blocks[-1].update(VLLM.get_state_checkpoint_blocks(planned))
        if self._dirty_block_ids:
            planned.new_block_ids_to_zero = sorted(self._dirty_block_ids - self._get_loading_block_ids())
        if not self.running and self.connector is None:
            self._break_kv_deadlock()
        return planned

    def _reorder_migrated_requests(self) -> None:
        """Requests that have moved here have waited elsewhere. Answers that have begun go first, as preempted ones
        do, and all others in the order in which they came to the server. A queue by priority keeps its own.

        Of the former, those of this rank lead: the prefix cache may have them, until others need its blocks. Those that
        have moved follow by the steps that they take.
        """

        def turn(request: Request) -> tuple[float, float]:
            if not _has_output(request):
                return math.inf, request.arrival_time
            steps = math.ceil(request.num_tokens / self.max_num_scheduled_tokens)
            return steps if request.request_id in self._migrated_req_ids else 0, request.arrival_time

        self._needs_reorder = False
        self._migrated_req_ids.intersection_update(self.requests)
        in_turn = sorted(self.waiting, key=turn)
        self.waiting.remove_requests(in_turn)
        for request in in_turn:
            self.waiting.add_request(request)

    def _reorder_waiting_by_cached_prefix(self) -> None:
        """vLLM lets nobody pass an answer that has begun, but knows only those that it has preempted."""
        if self.waiting and not _has_output(self.waiting.peek_request()):
            super()._reorder_waiting_by_cached_prefix()

    @contextlib.contextmanager
    def _prioritize_kv_holders(self) -> Iterator[None]:
        """Prompts that have moved here can take long, and all ranks wait for the slowest. The requests of most clients
        need one token only, and get it before.

        They were admitted once, and vLLM must not ask again for the room that it wants of a new request: the watermark,
        and blocks for all of the prompt. In a full cache they would stand still until others have ended.
        """
        resumes, self._resuming_after_abort = self._resuming_after_abort, False
        if not self.kv_holding_waiting:
            yield
            return
        with contextlib.ExitStack() as meanwhile:
            if alone := resumes and self.pause_state == PauseState.UNPAUSED:
                self.set_pause_state(PauseState.PAUSED_NEW)
                meanwhile.callback(self.set_pause_state, PauseState.UNPAUSED)
            if self.connector is None:  # else these are new ones, whose blocks were loaded
                meanwhile.enter_context(override_attrs(self.kv_cache_manager, watermark_blocks=0))
                if alone:
                    meanwhile.enter_context(override_attrs(self, scheduler_reserve_full_isl=False))
            yield

    def _break_kv_deadlock(self) -> None:
        """Nothing runs, so requests that kept their blocks wait for each other's. The last one gives its own up."""
        waiting = [request for request in self.kv_holding_waiting if request.status == RequestStatus.WAITING]
        if waiting:
            self.kv_holding_waiting.remove_request(waiting[-1])
            self._preempt_for_recompute(waiting[-1])
            self._reset_for_readmission(waiting[-1])

    def update_from_output(self, *arguments: Any, **options: Any) -> Any:
        self._in_flight_blocks.popleft()
        self._dirty_block_ids.clear()
        with self.steps.scheduling():
            return super().update_from_output(*arguments, **options)

    def _free_request_blocks(self, request: Request) -> None:
        if request.num_in_flight_tokens > 0 and self._in_flight_blocks:
            self._in_flight_blocks[-1].update(self._get_in_flight_block_ids(request))
        # By priority vLLM also preempts a request that it has just planned, and the cache offers what that was to
        # compute. Nobody computes it now.
        dropped = self.policy == SchedulingPolicy.PRIORITY and request.status == RequestStatus.RUNNING
        unwritten = self._get_in_flight_block_ids(request) if dropped else None
        super()._free_request_blocks(request)
        if unwritten:
            self.kv_cache_manager.evict_blocks(unwritten)

    @property
    def is_between_steps(self) -> bool:
        return not self._in_flight_blocks

    def roll_back_steps(self) -> int:
        """Return all requests to their last completed step. Returns how many there are.

        They keep their blocks if they can, and go on where they were. Others are computed again, as far as the prefix
        cache does not have them. Blocks that void steps registered when they were scheduled hold nothing and leave the
        cache, or a later request would read garbage.
        """
        unwritten, void = set().union(*self._in_flight_blocks), self._pop_aborted_block_ids()
        if self._needs_block_sanitizing:
            self._dirty_block_ids |= void
        self._worker_req_ids.clear()
        self._resuming_after_abort = True
        self._roll_back_kv_loads()
        while self.running:
            request = self.running.pop()
            if self._can_keep_blocks(request, unwritten, void):
                self._roll_back_request(request)
                continue
            self._preempt_for_recompute(request)
        # Only now: a request that gives up its blocks hands the cache the state that it began from, a void one too.
        self.kv_cache_manager.evict_blocks(void)
        for request in self.requests.values():
            self._reset_for_readmission(request)
        self.reset_encoder_cache()  # it names pictures that a void step was to encode
        VLLM.clear_previous_step(self)
        self.finished_req_ids.clear()
        self.reset_preempted_req_ids.clear()
        return len(self.requests)

    def _preempt_for_recompute(self, request: Request) -> None:
        """Its blocks are free, and the prefix cache may still have some."""
        request.status = RequestStatus.RUNNING
        # vLLM's count of preemptions tells of a lack of memory, and this is none.
        with override_attrs(self, **{VLLM.preemption_stats_attr: False}):
            self._preempt_request(request, time.monotonic(), drop_stale_output=True)

    def _can_keep_blocks(self, request: Request, unwritten: set[int], aborted: set[int]) -> bool:
        """Whether its blocks hold what the steps before have computed, and that is all that it needs to go on.

        A void step may have changed the state of a recurrent layer, or was to copy or to clear a block first. Scores of
        a prompt come with its last token, from a worker that forgets them. `unwritten`: blocks that void steps were to
        copy to, among others. `void`: all that they were to fill. The cache offers these to requests that begin in the
        same step or the next, as if they were computed.
        """
        return (
            request.num_computed_tokens > request.num_in_flight_tokens
            and not self.needs_kv_cache_zeroing
            and self.connector is None
            and self.aux_output_connector is None
            and (request.num_output_tokens > 0 or not wants_prompt_logprobs(request.sampling_params))
            and all(type(manager) in APPEND_ONLY_MANAGERS for manager in self._block_managers)
            and all(
                aborted.isdisjoint(map(_get_block_id, full)) and unwritten.isdisjoint(map(_get_block_id, rest))
                for full, rest in self._split_at_completed(request)
            )
        )

    def _roll_back_request(self, request: Request) -> None:
        """To the last completed step, with its blocks: as a request that has got them from another server."""
        computed = min(request.num_computed_tokens - request.num_in_flight_tokens, request.num_tokens - 1)
        request.num_computed_tokens = computed
        request.spec_token_ids = []
        request.status = RequestStatus.WAITING
        for manager in self._block_managers:  # they have left the cache, and may come back
            cached = manager.num_cached_block
            if request.request_id in cached:
                cached[request.request_id] = min(cached[request.request_id], computed // manager.block_size)
        self._inflight_prefills.discard(request)
        self.kv_holding_waiting.prepend_request(request)

    @property
    def _block_managers(self) -> Sequence[Any]:
        """One for each kind of attention in the model."""
        managers: Sequence[Any] = self.kv_cache_manager.coordinator.single_type_managers
        return managers

    def count_prompt_logprob_tokens(self, step: SchedulerOutput) -> int:
        """Of requests that want scores of their prompts."""
        planned = step.num_scheduled_tokens.items()
        return sum(
            count for name, count in planned if count > 1 and wants_prompt_logprobs(self.requests[name].sampling_params)
        )

    def get_mm_input_sizes(self, step: SchedulerOutput) -> list[int]:
        """The tokens of each that is encoded in a step."""
        planned = step.scheduled_encoder_inputs.items()
        return [self.requests[name].get_num_encoder_embeds(one) for name, inputs in planned for one in inputs]

    def has_remote_kv_loads(self) -> bool:
        """Whether a request waits for those of another server."""
        if self.connector is None or not self.connector.loads_survive_abort:
            return False
        return any(request.status == RequestStatus.WAITING_FOR_REMOTE_KVS for request in self.requests.values())

    def _get_loading_block_ids(self) -> set[int]:
        """They are written to beside the steps, as a whole: also those of a request that has been aborted since."""
        groups = (
            self.kv_cache_manager.get_block_ids(request.request_id)
            for request in self.requests.values()
            if request.status == RequestStatus.WAITING_FOR_REMOTE_KVS or request.is_finished()
        )
        return {block for blocks in groups for group in blocks for block in group}

    def _roll_back_kv_loads(self) -> None:
        """Requests that wait for offloaded blocks, or have them and did not run yet, start over as those that run.

        Those that wait for blocks of another server go on waiting: no step touches these.
        """
        if self.connector is None:
            return
        self.connector.on_steps_aborted()
        self.processed_step_seq = self.sched_step_seq  # no step writes to blocks any more
        self._drain_deferred_frees()
        if self.connector.loads_survive_abort:
            return
        VLLM.clear_pending_kv_loads(self)
        for request in tuple(self.requests.values()):
            if request.is_finished():  # it was aborted, and kept until its blocks are there
                self._free_blocks(request)
        holding = tuple(self.kv_holding_waiting)
        self.kv_holding_waiting.remove_requests(holding)
        for request in holding:
            self._set_kv_fetch_stage(request, None)
            request.status = RequestStatus.RUNNING
        self.running += holding

    def _pop_aborted_block_ids(self) -> set[int]:
        void = set().union(*map(self._get_in_flight_block_ids, self.running), *self._in_flight_blocks)
        self._in_flight_blocks.clear()
        return void

    def _get_in_flight_block_ids(self, request: Request) -> set[int]:
        """Blocks of a request that hold, in part at least, what steps in flight are to compute."""
        return {block.block_id for _, rest in self._split_at_completed(request) for block in rest}

    def _split_at_completed(self, request: Request) -> Iterator[tuple[Sequence[KVCacheBlock], Sequence[KVCacheBlock]]]:
        """Its blocks of each kind of attention: those that it counts as full of what completed steps have computed, and
        the rest."""
        # Below 0 where it has been preempted since: of such a request more is in flight than it counts as computed.
        computed = max(0, request.num_computed_tokens - request.num_in_flight_tokens)
        groups = self.kv_cache_manager.get_blocks(request.request_id).blocks
        for manager, blocks in zip(self._block_managers, groups, strict=True):
            full = computed // manager.block_size
            yield blocks[:full], blocks[full:]

    def _reset_for_readmission(self, request: Request) -> None:
        # The worker forgets all requests, so each is new to it: it comes back with its output as output.
        if request.status == RequestStatus.PREEMPTED:
            request.status = RequestStatus.WAITING
        save_output_tokens(request)
        request.num_in_flight_tokens = 0
        request.num_stale_output_tokens = 0
        VLLM.clear_output_placeholders(request)
        request.drop_stale_output = False

    def add_request(self, request: Request) -> None:
        output = get_resume_tokens(request.sampling_params)
        if output and request.use_structured_output:
            fast_forward_grammar(request, output, self.structured_output_manager)
        super().add_request(request)
        if is_retry_attempt(request.request_id):
            self._migrated_req_ids.add(request.request_id)
            self._needs_reorder = True
        self.steps.held_tokens.add(request)

    def _handle_blocked_waiting_request(self, request: Request) -> bool:
        """A request that came with output gets it as soon as its grammar has followed that, and never again.

        One that waited for offloaded blocks is new to the worker if it began before a void step, or elsewhere.
        """
        compiling = request.status == RequestStatus.WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR
        ready: bool = super()._handle_blocked_waiting_request(request)
        if ready and compiling:
            restore_output_tokens(request)
        if request.status == RequestStatus.PREEMPTED and request.request_id not in self._worker_req_ids:
            request.status = RequestStatus.WAITING
        return ready and not self._must_yield_lora_slot(request)

    def _must_yield_lora_slot(self, request: Request) -> bool:
        """vLLM lets requests pass one whose adapter has no slot. An answer that has moved here would stand still for as
        long as they keep coming, so the new ones of one adapter wait behind it."""
        if not request.lora_request or request.num_computed_tokens:
            return False
        if not _has_output(request):
            return bool(request.lora_request.lora_int_id == self._yielding_lora_id)
        if self._yielding_lora_id is None and request.request_id in self._migrated_req_ids:
            self._yielding_lora_id = blocking_adapter(self, request)
        return False


class ElasticAsyncScheduler(ElasticScheduler, AsyncScheduler):
    """Plans a step before the output of the one before is there: several may be in flight, and all are void then."""
