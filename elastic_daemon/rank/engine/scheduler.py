"""vLLM's schedulers, extended to roll back aborted steps and to resume migrated requests."""

import contextlib
import itertools
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, cast

from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.v1.core.kv_cache_utils import KVCacheBlock
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.core.sched.output import GrammarOutput, SchedulerOutput
from vllm.v1.core.sched.request_queue import SchedulingPolicy
from vllm.v1.core.single_type_kv_cache_manager import (
    ChunkedLocalAttentionManager,
    FullAttentionManager,
    SlidingWindowManager,
)
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.metrics.stats import PrefillStats, SchedulerStats
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus

from elastic_daemon import patches
from elastic_daemon.controller.integrity.doubted_steps import first_step
from elastic_daemon.controller.policy import MAX_BUSY_EXTENSION_S
from elastic_daemon.controller.protocol import StepSpans
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.patches.scheduler import blocking_adapter, during_construction, guard_allocation
from elastic_daemon.rank.engine.fair_scheduler import FairScheduler
from elastic_daemon.rank.engine.prefill_budget import (
    SHORT_PREFILL_TOKENS,
    Activity,
    PrefillBudget,
    fit_chunk,
    is_limited,
)
from elastic_daemon.rank.engine.stamped_blocks import StampedBlocks
from elastic_daemon.rank.engine.structured_output import (
    GrammarBackendSelector,
    fast_forward_grammar,
    tolerate_thread_exhaustion,
)
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage, StepTracker
from elastic_daemon.rank.integrity.logits_guard import get_non_finite_req_ids
from elastic_daemon.rank.integrity.tainted_blocks import TaintedBlocks
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.devices import is_accelerator
from elastic_daemon.vllm_compat.kv_transfer.offloading import ElasticOffloadingConnector
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import PoolConnector
from elastic_daemon.vllm_compat.kv_transfer.provenance import Provenance
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.vllm_compat.requests.grammar_backends import get_grammar_backends
from elastic_daemon.vllm_compat.requests.resume_request import (
    get_rank_hint,
    get_resume_tokens,
    has_output,
    restore_output_tokens,
    save_output_tokens,
    wants_prompt_logprobs,
)
from elastic_daemon.wire.engine_ids import NON_FINITE_LOGITS, is_retry_attempt

APPEND_ONLY_MANAGERS = (FullAttentionManager, SlidingWindowManager, ChunkedLocalAttentionManager)
"""Managers whose blocks a step only appends to. They never free a block that the last completed step still needs."""

_get_block_id = attrgetter("block_id")


def _needs_long_prefill(request: Request) -> bool:
    """Return True if much of a request is left to compute. A load counts as long, because it can fail."""
    loading = request.status == RequestStatus.WAITING_FOR_REMOTE_KVS
    return bool(request.num_tokens - (0 if loading else request.num_computed_tokens) > SHORT_PREFILL_TOKENS)


def _get_migration_stats(request: Request) -> PrefillStats | None:
    """Return the statistics that a migrated request's first output carries. vLLM fills them only for new requests."""
    stats: PrefillStats | None = request.prefill_stats
    is_migrated = is_retry_attempt(request.request_id) or get_rank_hint(request.sampling_params) is not None
    return stats if is_migrated else None


class _TimedStep(NamedTuple):
    scheduled_at: float
    prefill_tokens: int  # of long prompts
    limited: bool


class ElasticScheduler(FairScheduler):
    """A scheduler that tracks which KV blocks the steps in flight write, so that an abort can invalidate them.

    The prefix cache also offers such blocks when no request owns them: a request can be aborted or preempted while its
    step is in flight, and a step can checkpoint a recurrent layer's state into a block that only the cache holds.
    """

    def __init__(self, vllm_config: VllmConfig, kv_cache_config: KVCacheConfig, *args: Any, **kwargs: Any) -> None:
        with during_construction(vllm_config, kv_cache_config, lambda: get_rank_plan(vllm_config).rank):
            super().__init__(vllm_config, kv_cache_config, *args, **kwargs)
        self._worker_req_ids: set[str] = set()  # requests that the worker has state for
        self._in_flight_blocks: deque[set[int]] = deque()  # per step, oldest first: ownerless blocks that it writes
        on_gpu = is_accelerator(self.vllm_config.device_config.device_type)
        # An aborted NCCL collective returns garbage, but a socket raises before the step writes anything.
        self._needs_block_sanitizing = on_gpu and not self.needs_kv_cache_zeroing
        self._dirty_block_ids: set[int] = set()  # may hold NaN from aborted steps; sanitized until a step completes
        self._tainted_blocks = TaintedBlocks(self.kv_cache_manager.block_pool)
        self._cache_generation: int | None = None  # until the first regroup
        self._resuming_after_abort = False
        self._needs_reorder = False
        self._migrated_req_ids: set[str] = set()  # migrated to this rank and not scheduled yet
        self._yielding_lora_id: int | None = None  # the adapter whose new requests wait in this scheduling pass
        connector = self.connector
        self.provenance = Provenance()  # the engine core counts its steps
        self._stamped_blocks = StampedBlocks(self.kv_cache_manager.block_pool, self.provenance)
        if isinstance(connector, ElasticOffloadingConnector):
            connector.bind_provenance(self.provenance)
        self._keeps_blocks = connector is None or getattr(connector, "requests_keep_blocks", False)  # through an abort
        if self._keeps_blocks:
            # The pool loads on the steps' own stream, so no load can overtake a step that still writes a freed block.
            # Deferring would stall a full cache instead of preempting, and make a reset of the prefix cache fail.
            self.defer_block_free = False
        self._prefill_budget = PrefillBudget()
        self._recomputing_req_ids: set[str] = set()  # migrated, or restarted after an abort, and not caught up yet
        self._is_limited = False  # the prefill budget applies to this scheduling pass
        self._prefill_chunks: dict[str, int] = {}  # the tokens offered to long prompts in this scheduling pass
        self._timed_steps: deque[_TimedStep] = deque()
        self._last_output_at = 0.0
        self.group_activity = Activity()  # the engine core updates this at each data-parallel sync
        self.steps = StepTracker(NullHeartbeatPage())  # the engine core replaces this when the rank starts to serve
        self.is_fenced: Callable[[], bool] = bool
        guard_allocation(self)
        manager = self.structured_output_manager
        tolerate_thread_exhaustion(manager)
        if VLLM.has_per_request_grammar_backend:
            manager.backends.update(get_grammar_backends(vllm_config))
        else:
            selector = GrammarBackendSelector(manager, get_grammar_backends(vllm_config))
            patches.apply("grammar.backend_per_request", manager, grammar_init=selector)

    def schedule(self, *args: Any, **kwargs: Any) -> SchedulerOutput:
        with self.steps.scheduling(new_step=True):
            return self._schedule_step(*args, **kwargs)

    def finish_requests(self, *args: Any, **kwargs: Any) -> Any:
        with self.steps.scheduling():
            return super().finish_requests(*args, **kwargs)

    def get_grammar_bitmask(self, step: SchedulerOutput) -> GrammarOutput | None:
        """Build the bitmask under the maximum allowance, because it can take microseconds or scan the vocabulary."""
        if not step.has_structured_output_requests:
            return None
        with self.steps.allow_extra_time(MAX_BUSY_EXTENSION_S):  # before the check: a later fence finds the rank busy
            if self.is_fenced():
                return None  # the step is aborted, so its tokens are discarded
            return super().get_grammar_bitmask(step)

    def _schedule_step(self, *args: Any, **kwargs: Any) -> SchedulerOutput:
        self._in_flight_blocks.append(set())
        self._yielding_lora_id = None
        if self._needs_reorder:
            self._reorder_migrated_requests()
        self._prefill_chunks.clear()
        self._is_limited = is_limited(self.get_activity(), self.group_activity)
        with self._prioritize_kv_holders():
            step = super().schedule(*args, **kwargs)
        prefill_tokens = sum(step.num_scheduled_tokens.get(req_id, 0) for req_id in self._prefill_chunks)
        self._timed_steps.append(_TimedStep(time.monotonic(), prefill_tokens, self._is_limited))
        self._worker_req_ids.difference_update(step.finished_req_ids)
        self._worker_req_ids.update(new.req_id for new in step.scheduled_new_reqs)
        if self._migrated_req_ids:
            self._migrated_req_ids.difference_update(step.num_scheduled_tokens, step.finished_req_ids)
        self._in_flight_blocks[-1].update(copy.dst_block_id for copy in step.kv_cache_block_copies or ())
        self._in_flight_blocks[-1].update(VLLM.get_state_checkpoint_blocks(step))
        if self._dirty_block_ids:
            step.new_block_ids_to_zero = sorted(self._dirty_block_ids - self._get_loading_block_ids())
        self._in_flight_blocks[-1].update(self._tainted_blocks.on_step_scheduled(step, self._get_loading_block_ids))
        if not self.running and self._keeps_blocks:
            self._break_kv_deadlock()
        return step

    def get_activity(self) -> Activity:
        """Return whether this rank has streams to protect from long prefill steps, and requests to recompute."""
        if not self.scheduler_config.enable_chunked_prefill:
            return Activity()
        self._recomputing_req_ids = {
            req_id
            for req_id in self._recomputing_req_ids
            if req_id in self.requests and _needs_long_prefill(self.requests[req_id])
        }
        admitted = itertools.chain(self.running, self.kv_holding_waiting)
        streaming = any(request.num_output_tokens and not _needs_long_prefill(request) for request in admitted)
        return Activity(streaming, bool(self._recomputing_req_ids))

    def _clip_prefill_chunk_end(self, request: Request, computed: int, num_tokens: int) -> int:
        """vLLM calls this last when it sizes a chunk, for running and waiting requests."""
        num_tokens = self._apply_prefill_budget(request, computed, num_tokens)
        return int(getattr(super(), VLLM.prefill_chunk_method)(request, computed, num_tokens))

    _reserve_prefill_lookahead = _clip_prefill_chunk_end  # its name in vLLM 0.32

    def _apply_prefill_budget(self, request: Request, computed: int, num_tokens: int) -> int:
        """Return how many of a chunk's tokens fit in the budget.

        New prompts share the budget, because they would lengthen the same steps. A smaller token budget for the whole
        step would not do: a long prompt would use it up, and short or loaded requests would wait until it is done.
        """
        is_long = request.num_tokens - computed > SHORT_PREFILL_TOKENS
        group = self._get_limited_group(request, computed)
        left = num_tokens if group is None else self._group_budget.count_left(group)
        if is_long and self._is_limited:
            left = min(left, self._prefill_budget.tokens - sum(self._prefill_chunks.values()))
        if left < num_tokens and not (request.has_encoder_inputs and self.scheduler_config.disable_chunked_mm_input):
            state_interval = self.block_size if self.kv_cache_config.has_mamba_layers else 1
            alignment = math.lcm(state_interval, VLLM.get_prefill_chunk_alignment(self))
            num_tokens = fit_chunk(computed, num_tokens, left, alignment)
        if group is not None:
            self._group_budget.charge(group, num_tokens)
        if is_long:
            self._prefill_chunks[request.request_id] = num_tokens
        return num_tokens

    def _reorder_migrated_requests(self) -> None:
        """Sort the waiting queue, because migrated requests have already waited on another rank.

        Requests with output go first, like preempted ones: this rank's own, which may still be in the prefix cache,
        then migrated ones by their number of prefill steps. The rest follow by arrival time. A priority queue keeps its
        own order.
        """

        def sort_key(request: Request) -> tuple[float, float]:
            if not has_output(request):
                return math.inf, request.arrival_time
            steps = math.ceil(request.num_tokens / self.max_num_scheduled_tokens)
            return steps if request.request_id in self._migrated_req_ids else 0, request.arrival_time

        self._needs_reorder = False
        self._migrated_req_ids.intersection_update(self.requests)
        ordered = sorted(self.waiting, key=sort_key)
        self.waiting.remove_requests(ordered)
        for request in ordered:
            self.waiting.add_request(request)

    def _reorder_waiting_by_cached_prefix(self) -> None:
        """Let nothing overtake a request with output. vLLM only protects the requests that it preempted itself."""
        if self.waiting and not has_output(self.waiting.peek_request()):
            super()._reorder_waiting_by_cached_prefix()

    @contextlib.contextmanager
    def _prioritize_kv_holders(self) -> Iterator[None]:
        """Schedule requests that kept their KV blocks through an abort ahead of new ones.

        They get the first step to themselves: most need a single token, while migrated prompts can take long and all
        ranks wait for the slowest. They were already admitted, so they also skip vLLM's admission checks (the watermark
        and blocks for the full prompt), which in a full cache would stall them until other requests finish.
        """
        resuming, self._resuming_after_abort = self._resuming_after_abort, False
        if not self.kv_holding_waiting:
            yield
            return
        with contextlib.ExitStack() as stack:
            if exclusive := resuming and self.pause_state == PauseState.UNPAUSED:
                self.set_pause_state(PauseState.PAUSED_NEW)
                stack.callback(self.set_pause_state, PauseState.UNPAUSED)
            # Otherwise the holders are new requests whose blocks are being loaded, or were.
            if self._keeps_blocks and any(map(self._is_ready_holder, self.kv_holding_waiting)):
                stack.enter_context(override_attrs(self.kv_cache_manager, watermark_blocks=0))
                if exclusive:
                    stack.enter_context(override_attrs(self, scheduler_reserve_full_isl=False))
            yield

    def _is_ready_holder(self, request: Request) -> bool:
        loading = request.status == RequestStatus.WAITING_FOR_REMOTE_KVS
        return not loading or request.request_id in self.finished_recving_kv_req_ids

    def _break_kv_deadlock(self) -> None:
        """Preempt the last waiting block holder. With nothing running, the holders would wait for each other."""
        ready = (RequestStatus.WAITING, RequestStatus.PREEMPTED)  # the latter if it was loaded after a preemption
        waiting = [request for request in self.kv_holding_waiting if request.status in ready]
        if waiting:
            self.kv_holding_waiting.remove_request(last := waiting[-1])
            self._preempt_for_recompute(last)
            # The worker is not running it, and the connector allows no load in the step that reports a preemption.
            self.reset_preempted_req_ids.discard(last.request_id)
            if last.request_id not in self._worker_req_ids:
                self._reset_for_readmission(last)

    def update_from_output(self, step: SchedulerOutput, output: ModelRunnerOutput) -> dict[int, EngineCoreOutputs]:
        ownerless = self._in_flight_blocks.popleft()
        self._tainted_blocks.on_step_completed(step)
        self._dirty_block_ids.clear()
        timed, now = self._timed_steps.popleft(), time.monotonic()
        if step.total_num_scheduled_tokens:
            seconds = now - max(timed.scheduled_at, self._last_output_at)  # it may have queued behind another step
            self._prefill_budget.on_step(seconds, timed.prefill_tokens, limited=timed.limited)
        self._last_output_at = now
        with self.steps.scheduling():
            non_finite = get_non_finite_req_ids(output)
            ended = self._end_non_finite_requests(non_finite, output, ownerless) if non_finite else ()
            outputs: dict[int, EngineCoreOutputs] = super().update_from_output(step, output)
        for request in ended:
            error = EngineCoreOutput(
                request.request_id,
                [],
                finish_reason=FinishReason.ERROR,
                stop_reason=NON_FINITE_LOGITS,
                events=request.take_events(),
                trace_headers=request.trace_headers,
            )
            outputs.setdefault(request.client_index, EngineCoreOutputs()).outputs.append(error)
        return outputs

    def _end_non_finite_requests(
        self, req_ids: Collection[str], output: ModelRunnerOutput, ownerless: set[int]
    ) -> list[Request]:
        """Taint the blocks of requests with non-finite logits, and end those that sampled from them.

        A prompt's earlier chunks sample nothing. If their NaN has reached the KV cache, the last chunk shows it again.
        """
        tainted = ownerless.union(*self._in_flight_blocks)  # a request may have been aborted or preempted meanwhile
        for req_id in self.requests.keys() & req_ids:
            tainted.update(*self.kv_cache_manager.get_block_ids(req_id))
        sampled = zip(output.req_ids, output.sampled_token_ids, strict=True)
        failed = [req_id for req_id, tokens in sampled if tokens and req_id in req_ids]
        ended: list[Request] = super().finish_requests(failed, RequestStatus.FINISHED_ERROR)
        self._tainted_blocks.add(tainted)  # last: freeing a request can put its recurrent state into the cache
        return ended

    def _free_request_blocks(self, request: Request) -> None:
        if request.num_in_flight_tokens > 0 and self._in_flight_blocks:
            self._in_flight_blocks[-1].update(self._get_in_flight_block_ids(request))
        # The priority policy can preempt a request that it has just scheduled. Its new blocks are then in the prefix
        # cache, but will never be computed.
        dropped = self.policy == SchedulingPolicy.PRIORITY and request.status == RequestStatus.RUNNING
        unwritten = self._get_in_flight_block_ids(request) if dropped else None
        super()._free_request_blocks(request)
        if unwritten:
            self.kv_cache_manager.evict_blocks(unwritten)

    @property
    def is_between_steps(self) -> bool:
        return not self._in_flight_blocks

    def roll_back_steps(self) -> int:
        """Roll all requests back to their last completed step, and return their number.

        Requests keep their blocks if possible, and are otherwise recomputed from the prefix cache. Blocks that aborted
        steps registered in the prefix cache are evicted, or a later request would read invalid data.
        """
        unwritten = set().union(*self._in_flight_blocks)
        aborted = unwritten.union(*map(self._get_in_flight_block_ids, self.running))
        self._in_flight_blocks.clear()
        self._timed_steps.clear()
        if self._needs_block_sanitizing:
            self._dirty_block_ids |= aborted
        self._worker_req_ids.clear()
        self._resuming_after_abort = True
        self._roll_back_kv_loads()
        self._discard_remote_loads(aborted)
        blocks = self.kv_cache_manager.block_pool.blocks
        shared = unwritten | {block_id for block_id in aborted if blocks[block_id].ref_cnt > 1}
        while self.running:
            request = self.running.pop()
            if self._can_keep_blocks(request, unwritten, shared):
                self._roll_back_request(request)
            else:
                self._preempt_for_recompute(request)
        # Evict last: a preempted request puts its initial recurrent state into the cache, even an invalid one.
        self.kv_cache_manager.evict_blocks(aborted)
        self._tainted_blocks.on_steps_aborted()
        for request in self.requests.values():
            self._reset_for_readmission(request)
        self.reset_encoder_cache()  # it lists inputs that an aborted step should have encoded
        VLLM.clear_previous_step(self)
        self.finished_req_ids.clear()
        self.reset_preempted_req_ids.clear()
        return len(self.requests)

    def begin_epoch(self, epoch: int, doubted_steps: StepSpans) -> None:
        """Number the steps of an epoch, and keep the blocks of doubted steps from requests that have not started."""
        self.provenance.step, self.provenance.doubted = first_step(epoch), doubted_steps
        for request in self.waiting:
            if not (request.num_computed_tokens or request.num_preemptions):
                self.provenance.admit(request)

    def set_cache_generation(self, generation: int) -> bool:
        """Drop everything that was computed in another generation, because corrupted weights may have computed it.

        Call it while parked. Return True if the worker must now drop its requests, which recompute from their tokens.
        Blocks that are lent to another server stay as they are: a reader cannot be told, and would accept any content.
        """
        previous, self._cache_generation = self._cache_generation, generation
        if isinstance(self.connector, PoolConnector):
            self.connector.set_cache_generation(generation)
        if previous in (None, generation):
            return False
        self.roll_back_steps()
        all_blocks = set(range(self.kv_cache_config.num_blocks))
        self._discard_remote_loads(all_blocks)
        for request in reversed(tuple(self.kv_holding_waiting)):
            if request.status != RequestStatus.WAITING_FOR_REMOTE_KVS:
                self.kv_holding_waiting.remove_request(request)
                self._preempt_for_recompute(request)
                self._reset_for_readmission(request)
        self.reset_preempted_req_ids.clear()
        self.reset_prefix_cache()  # fails while a transfer holds blocks, which are then evicted one by one below
        if isinstance(self.connector, OffloadingConnector) and not isinstance(self.connector, PoolConnector):
            self.reset_connector_cache()
        self._tainted_blocks.add(all_blocks)
        return True

    def _preempt_for_recompute(self, request: Request) -> None:
        request.status = RequestStatus.RUNNING
        self._mark_recomputing(request)
        # Keep this out of vLLM's preemption count, which signals a lack of memory.
        with override_attrs(self, **{VLLM.preemption_stats_attr: False}):
            self._preempt_request(request, time.monotonic(), drop_stale_output=True)

    def _mark_recomputing(self, request: Request) -> None:
        if self.scheduler_config.enable_chunked_prefill:
            self._recomputing_req_ids.add(request.request_id)

    def _can_keep_blocks(self, request: Request, unwritten: set[int], shared: set[int]) -> bool:
        """Return True if a request's blocks are valid up to its last completed step, and suffice to continue it.

        They do not if an aborted step may have changed a recurrent state, or should have copied or zeroed a block
        (`unwritten`), or if the request's prompt logprobs are still in the worker, which drops them. `shared` has the
        blocks that aborted steps write for one request and another may hold: the prefix cache offers those as computed
        to requests that start in the same or the next step. Usually there is none, and no context is scanned.
        """
        return (
            request.num_computed_tokens > request.num_in_flight_tokens
            and not self.needs_kv_cache_zeroing
            and self._keeps_blocks
            and self.aux_output_connector is None
            and (request.num_output_tokens > 0 or not wants_prompt_logprobs(request.sampling_params))
            and all(type(manager) in APPEND_ONLY_MANAGERS for manager in self._block_managers)
            and all(
                (not shared or shared.isdisjoint(map(_get_block_id, full)))
                and unwritten.isdisjoint(map(_get_block_id, rest))
                for full, rest in self._split_at_completed(request)
            )
        )

    def _roll_back_request(self, request: Request) -> None:
        """Roll a request back with its blocks, and queue it like one whose KV cache came from another server."""
        computed = min(request.num_computed_tokens - request.num_in_flight_tokens, request.num_tokens - 1)
        request.num_computed_tokens = computed
        request.spec_token_ids = []
        request.status = RequestStatus.WAITING
        for manager in self._block_managers:  # evicted blocks must be cached again once they are recomputed
            cached = manager.num_cached_block
            if request.request_id in cached:
                cached[request.request_id] = min(cached[request.request_id], computed // manager.block_size)
        self._inflight_prefills.discard(request)
        self.kv_holding_waiting.prepend_request(request)

    @property
    def _block_managers(self) -> Sequence[Any]:
        """One manager for each type of attention in the model."""
        return cast("Sequence[Any]", self.kv_cache_manager.coordinator.single_type_managers)

    def count_prompt_logprob_tokens(self, step: SchedulerOutput) -> int:
        """Return how many prompt tokens of a step need logprobs."""
        return sum(
            count
            for req_id, count in step.num_scheduled_tokens.items()
            if count > 1 and wants_prompt_logprobs(self.requests[req_id].sampling_params)
        )

    def get_mm_input_sizes(self, step: SchedulerOutput) -> list[int]:
        """Return the size in tokens of each multimodal input that a step encodes."""
        inputs = step.scheduled_encoder_inputs.items()
        return [self.requests[req_id].get_num_encoder_embeds(index) for req_id, indices in inputs for index in indices]

    def has_remote_kv_loads(self) -> bool:
        """Return True if a request is waiting for KV blocks from another server."""
        if self.connector is None or not self.connector.loads_survive_abort:
            return False
        return any(request.status == RequestStatus.WAITING_FOR_REMOTE_KVS for request in self.requests.values())

    def _get_loading_block_ids(self) -> set[int]:
        """Return the blocks that a connector is overwriting outside of steps, even for since aborted requests."""
        groups = (
            self.kv_cache_manager.get_block_ids(request.request_id)
            for request in self.requests.values()
            if request.status == RequestStatus.WAITING_FOR_REMOTE_KVS or request.is_finished()
        )
        return {block for blocks in groups for group in blocks for block in group}

    def _roll_back_kv_loads(self) -> None:
        """Treat requests that are loading offloaded blocks, or have loaded them, as running, to roll them back too.

        A cancelled load starts over. Loads from another server continue, because no step touches their blocks.
        """
        if self.connector is None:
            return
        self.connector.on_steps_aborted()
        self.processed_step_seq = self.sched_step_seq  # no step writes to blocks any more
        self._drain_deferred_frees()
        if self.connector.loads_survive_abort:
            return
        holding = tuple(self.kv_holding_waiting)
        if self._keeps_blocks:
            for request in holding:
                if self._is_ready_holder(request):
                    self._handle_blocked_waiting_request(request)  # takes the result of a finished load into account
                else:
                    request.num_computed_tokens = 0
        VLLM.clear_pending_kv_loads(self)
        for request in tuple(self.requests.values()):
            if request.is_finished():  # aborted, but kept until its load completes
                self._free_blocks(request)
        self.kv_holding_waiting.remove_requests(holding)
        for request in holding:
            self._set_kv_fetch_stage(request, None)
            request.status = RequestStatus.RUNNING
        self.running += holding

    def _discard_remote_loads(self, invalid: set[int]) -> None:
        """Mark loads from another server as failed if they extend a local prefix with invalid blocks.

        A read cannot be cancelled. When it ends, vLLM frees the request's blocks and computes the prompt here.
        """
        for request in self.kv_holding_waiting:
            if request.status == RequestStatus.WAITING_FOR_REMOTE_KVS and not all(
                map(invalid.isdisjoint, self.kv_cache_manager.get_block_ids(request.request_id))
            ):
                self.failed_recving_kv_req_ids.add(request.request_id)
                request.num_computed_tokens = 0

    def _get_in_flight_block_ids(self, request: Request) -> set[int]:
        """Return the blocks of a request that steps in flight write to."""
        return {block.block_id for _, rest in self._split_at_completed(request) for block in rest}

    def _split_at_completed(self, request: Request) -> Iterator[tuple[Sequence[KVCacheBlock], Sequence[KVCacheBlock]]]:
        """Yield, for each type of attention, the request's blocks that completed steps have filled, and the rest."""
        # The difference is negative if the request was preempted while its step is in flight.
        computed = max(0, request.num_computed_tokens - request.num_in_flight_tokens)
        groups = self.kv_cache_manager.get_blocks(request.request_id).blocks
        for manager, blocks in zip(self._block_managers, groups, strict=True):
            full = computed // manager.block_size
            yield blocks[:full], blocks[full:]

    def _reset_for_readmission(self, request: Request) -> None:
        # The worker drops all requests, so each must be sent as a new one that carries its output.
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
        self.provenance.admit(request)
        super().add_request(request)
        if is_retry_attempt(request.request_id):
            self._migrated_req_ids.add(request.request_id)
            self._needs_reorder = True
            self._mark_recomputing(request)
        self.steps.held_tokens.add(request)

    def _get_local_prefix_cache_hit(self, request: Request, *args: Any, **kwargs: Any) -> Any:
        self._stamped_blocks.reader = request
        hit = super()._get_local_prefix_cache_hit(request, *args, **kwargs)
        self._stamped_blocks.reader = None
        if stats := _get_migration_stats(request):
            stats.set(request.num_tokens, hit[1], 0)
        return hit

    def make_stats(self, *args: Any, **kwargs: Any) -> SchedulerStats | None:
        stats: SchedulerStats | None = super().make_stats(*args, **kwargs)
        if stats is not None and getattr(self.connector, "is_transparent", False):
            stats.connector_prefix_cache_stats = None  # the KV pool is no prefix cache, so it has no hit rate
        return stats

    def _handle_blocked_waiting_request(self, request: Request) -> bool:
        """Restore a resumed request's output once, as soon as its grammar has been fast-forwarded through it.

        A request that waited for offloaded blocks is new to the worker if it started before an abort or elsewhere.
        """
        compiling = request.status == RequestStatus.WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR
        loading = request.status == RequestStatus.WAITING_FOR_REMOTE_KVS
        ready: bool = super()._handle_blocked_waiting_request(request)
        if ready and loading and (stats := _get_migration_stats(request)):
            local = min(stats.num_local_cached_tokens, request.num_computed_tokens)
            stats.set(request.num_tokens, local, request.num_computed_tokens - local)  # less if the load failed
        if ready and compiling:
            restore_output_tokens(request)
        if request.status == RequestStatus.PREEMPTED and request.request_id not in self._worker_req_ids:
            request.status = RequestStatus.WAITING
        return ready and not self._must_yield_lora_slot(request)

    def _must_yield_lora_slot(self, request: Request) -> bool:
        """Return True if a new request must wait so that its adapter's slot becomes free for a migrated request.

        vLLM lets requests overtake one whose adapter has no slot, which could starve a stream that has already begun.
        """
        if not request.lora_request or request.num_computed_tokens:
            return False
        if not has_output(request):
            return bool(request.lora_request.lora_int_id == self._yielding_lora_id)
        if self._yielding_lora_id is None and request.request_id in self._migrated_req_ids:
            self._yielding_lora_id = blocking_adapter(self, request)
        return False


class ElasticAsyncScheduler(ElasticScheduler, AsyncScheduler):
    """Schedules a step before the previous one has finished, so an abort can discard several steps."""
