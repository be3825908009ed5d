"""What is relied on of the scheduler and its requests."""

from __future__ import annotations

from elastic_daemon.vllm_compat.versions import V0_32, V0_35, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn

_SCHED = "vllm.v1.core.sched"
_GRAMMARS = "vllm.v1.structured_output"

SCHEDULER = (
    ReliedOn("vllm.config.SpeculativeConfig.max_num_new_slots_for_drafting", "what drafts take of a step's tokens"),
    ReliedOn("vllm.config.VllmConfig._set_compile_ranges", "called again for larger steps", ("self",)),
    ReliedOn(
        "vllm.v1.core.kv_cache_coordinator.partial_hash_hits_enabled",
        "changed while a scheduler is made: such hits need spare blocks",
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_utils.get_max_concurrency_for_kv_cache_config",
        "tells how many blocks the longest request takes",
        ("vllm_config", "kv_cache_config"),
    ),
    ReliedOn(
        f"{_SCHED}.output.SchedulerOutput",
        "names blocks that the cache offers before a step has written a state to them",
        attributes=("mamba_prefill_checkpoints",),
        since=V0_36,
    ),
    ReliedOn(f"{_SCHED}.scheduler.EventPublisherFactory", "changed while a scheduler is made: ranks go by number"),
    ReliedOn("vllm.distributed.kv_events.EventPublisherFactory.create", "called in its place"),
    ReliedOn(
        "vllm.v1.request.Request",
        "counts steps in flight that sample for it",
        attributes=("num_output_placeholder_steps",),
        since=V0_35,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "base of ElasticScheduler, which takes back steps",
        attributes=(
            "block_size",
            "finished_req_ids",
            "kv_cache_manager",
            "lora_config",
            "max_num_scheduled_tokens",
            "policy",
            "requests",
            "reset_preempted_req_ids",
            "running",
            "scheduler_reserve_full_isl",
            "structured_output_manager",
        ),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "forgets who was in a void step",
        attributes=("prev_step_scheduled_req_ids",),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "says whether steps end with blocks of recurrent layers, and whether hits do",
        attributes=("mamba_partial_cache_hit", "need_mamba_block_aligned_split"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._mamba_block_aligned_split",
        "wrapped: a step that begins within a block ends with it",
        ("self", "request", "num_new_tokens", "num_new_local_computed_tokens", "num_external_computed_tokens"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._try_schedule_encoder_inputs",
        "wrapped: a picture that is read whole waits for room, and none waits a token before its end",
        ("self", "request", "num_computed_tokens", "num_new_tokens", "encoder_compute_budget", "shift_computed_tokens"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "says how far a model that drafts reads ahead",
        attributes=("num_prefill_lookahead",),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._free_encoder_inputs",
        "wrapped: a picture is given up with its last token",
        ("self", "request"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._allocate_encoder_inputs",
        "wrapped: the step that is being planned encodes for this request",
        ("self", "request", "input_ids", "duplicate_input_ids"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._request_blocks_can_be_freed",
        "wrapped: such a request is not preempted",
        ("self", "request"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._update_after_schedule",
        "wrapped: the step is planned",
        ("self", "scheduler_output"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._handle_blocked_waiting_request",
        "extended: promotes a request whose grammar is ready, and holds back those of an adapter in the way",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._reorder_waiting_by_cached_prefix",
        "extended: nobody passes an answer that has moved",
        ("self",),
        since=V0_35,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._preempt_request",
        "queues a running request for recomputation",
        ("self", "request", "timestamp", "drop_stale_output"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._free_request_blocks",
        "overridden: a request gives up its blocks, maybe while a step in flight fills them",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.set_pause_state",
        "while new requests pause, those that hold blocks are scheduled alone",
        ("self", "pause_state"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.reset_encoder_cache", "forgets which pictures have been encoded", ("self",)
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.add_request",
        "extended: a request that comes with output gets it before it is scheduled",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.schedule",
        "overridden: plans a step, and update_from_output is called once for each",
        ("self", "throttle_prefills"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.update_from_output",
        "overridden: a step is complete",
        ("self", "scheduler_output", "model_runner_output"),
    ),
    ReliedOn(f"{_SCHED}.scheduler.Scheduler.finish_requests", "wrapped: the heartbeat says how long it may take"),
    ReliedOn(f"{_SCHED}.request_queue.SchedulingPolicy.PRIORITY", "preempts requests that are planned already"),
    ReliedOn(f"{_SCHED}.async_scheduler.AsyncScheduler", "base of ElasticAsyncScheduler"),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager",
        "keeps no room from requests that go on with their blocks",
        attributes=("watermark_blocks",),
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager.evict_blocks",
        "blocks that a void step registered hold nothing",
        ("self", "block_ids"),
    ),
    ReliedOn("vllm.v1.core.kv_cache_manager.KVCacheManager.get_block_ids", "blocks that load", ("self", "request_id")),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager.get_blocks", "blocks of a void step", ("self", "request_id")
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager.allocate_slots",
        "wrapped: a request waits until its hit is written, or its adapter has a slot",
        until=V0_35,
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_coordinator.HybridKVCacheCoordinator",
        "says whether there are such hits",
        attributes=("enable_partial_hash_hits",),
        until=V0_35,
    ),
    ReliedOn(
        "vllm.v1.core.single_type_kv_cache_manager.SingleTypeKVCacheManager",
        "knows the blocks that the next step is to write",
        attributes=("_pending_cow_copies", "block_size", "req_to_blocks"),
        until=V0_35,
    ),
    ReliedOn(
        "vllm.v1.core.single_type_kv_cache_manager.SlidingWindowManager.get_num_skipped_tokens",
        "tells the short window of a convolution",
        ("self", "num_computed_tokens"),
        until=V0_35,
    ),
    ReliedOn("vllm.v1.core.kv_cache_utils.KVCacheBlock", "one of them", attributes=("block_id",)),
    ReliedOn(
        "vllm.v1.request.Request",
        "its counters go back to the last completed step",
        attributes=(
            "drop_stale_output",
            "events",
            "num_computed_tokens",
            "num_in_flight_tokens",
            "num_output_placeholders",
            "num_output_tokens",
            "num_preemptions",
            "num_stale_output_tokens",
            "output_token_ids",
            "prefill_stats",
            "request_id",
            "sampling_params",
            "status",
            "structured_output_request",
            "use_structured_output",
        ),
    ),
    ReliedOn(
        "vllm.v1.request.Request",
        "what starts over may read the cache where its new parameters let it",
        attributes=("get_skip_reading_prefix_cache", "skip_reading_prefix_cache"),
        until=V0_32,
    ),
    ReliedOn(
        "vllm.v1.request.Request",
        "the same",
        attributes=("get_prefix_cache_hit_limit", "prefix_cache_hit_limit"),
        since=V0_35,
    ),
    ReliedOn(
        "vllm.v1.request.Request.append_output_token_ids",
        "admits a request with the output it already has",
        ("self", "token_ids"),
    ),
    ReliedOn("vllm.v1.request.RequestStatus.PREEMPTED", "comes back as WAITING"),
    ReliedOn("vllm.v1.request.RequestStatus.WAITING", "comes back as WAITING"),
    ReliedOn(
        "vllm.v1.request.RequestStatus.WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR",
        "the status of a request once only: before its grammar is compiled",
    ),
    ReliedOn(f"{_GRAMMARS}.StructuredOutputManager", "has the threads that compile grammars", attributes=("executor",)),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager",
        "has the grammar library of the first request",
        attributes=("backend",),
        until=V0_32,
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager.grammar_init",
        "overridden: begins to compile the grammar of a request, in the library that the front end chose",
        ("self", "request"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager",
        "is given grammar libraries that have read the vocabulary",
        attributes=("backends",),
        since=V0_35,
    ),
    ReliedOn(f"{_GRAMMARS}.backend_xgrammar.XgrammarBackend", "made before any request needs it"),
    ReliedOn(f"{_GRAMMARS}.backend_guidance.GuidanceBackend", "made before any request needs it"),
    ReliedOn(f"{_GRAMMARS}.backend_outlines.OutlinesBackend", "leaves what it has read with the tokenizer"),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.get_grammar_bitmask",
        "wrapped: makes the masks of a step, in the thread that steps",
        ("self", "scheduler_output"),
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager._get_backend",
        "has a grammar library for each name that the front end chose: nothing is to be replaced",
        ("self", "backend_name"),
        since=V0_35,
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager._get_constraint_bounds",
        "tells whether a reasoning section ends within some tokens",
        ("self", "request", "spec_tokens", "spec_tokens_committed"),
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager.accept_tokens",
        "leads a grammar through the output of a resumed request",
        ("self", "request", "new_token_ids"),
    ),
    ReliedOn(
        f"{_GRAMMARS}.request.StructuredOutputRequest",
        "its grammar may be a future",
        attributes=("_grammar", "grammar", "params", "reasoning_ended"),
    ),
    ReliedOn("vllm.sampling_params.StructuredOutputsParams", "names the grammar library", attributes=("_backend",)),
    ReliedOn(
        "vllm.sampling_params.SamplingParams", "carries the output of a resumed request", attributes=("extra_args",)
    ),
    ReliedOn("vllm.sampling_params.SamplingParams.clone", "carries the output of a resumed request", ("self",)),
    ReliedOn(
        f"{_SCHED}.output.SchedulerOutput",
        "an empty one makes the worker forget its requests; tells prefill from decode",
        attributes=(
            "finished_req_ids",
            "kv_cache_block_copies",
            "num_scheduled_tokens",
            "scheduled_cached_reqs",
            "scheduled_encoder_inputs",
            "scheduled_new_reqs",
            "scheduled_spec_decode_tokens",
            "total_num_scheduled_tokens",
        ),
    ),
    ReliedOn(f"{_SCHED}.output.NewRequestData", "the cost of a step", attributes=("num_computed_tokens", "req_id")),
    ReliedOn(f"{_SCHED}.output.CachedRequestData", "the same", attributes=("num_computed_tokens", "req_ids")),
    ReliedOn(f"{_SCHED}.output.SchedulerOutput.make_empty", "makes the worker forget its requests", ("cls",)),
)
