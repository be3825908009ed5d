"""vLLM symbols that the daemon relies on: the scheduler and its requests."""

from __future__ import annotations

from elastic_daemon.vllm_compat.versions import V0_32, V0_35, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_SCHED = "vllm.v1.core.sched"
_GRAMMARS = "vllm.v1.structured_output"

SCHEDULER = (
    ReliedOn(
        "vllm.config.SpeculativeConfig.max_num_new_slots_for_drafting",
        "the share of a step's token budget for draft tokens",
    ),
    ReliedOn(
        "vllm.v1.core.block_pool.BlockPool.unpin_blocks",
        "reports when a tainted block is allocated again",
        ("self", "blocks", "on_reuse"),
    ),
    ReliedOn("vllm.config.VllmConfig._set_compile_ranges", "called again for larger steps", ("self",)),
    ReliedOn(
        "vllm.v1.core.kv_cache_coordinator.partial_hash_hits_enabled",
        "changed during scheduler construction: partial hits need spare blocks",
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_utils.get_max_concurrency_for_kv_cache_config",
        "gives how many blocks the longest request takes",
        ("vllm_config", "kv_cache_config"),
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_utils.generate_block_hash_extra_keys",
        "gives the cache salt and the adapter, with which our block hashes begin",
        ("request", "start_token_idx", "end_token_idx", "start_mm_idx"),
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_utils.hash_block_tokens",
        "hashes them",
        ("hash_function", "parent_block_hash", "curr_block_token_ids", "extra_keys"),
    ),
    ReliedOn("vllm.utils.hashing.get_hash_fn_by_name", "with this function"),
    ReliedOn(
        f"{_SCHED}.output.SchedulerOutput",
        "lists cached blocks whose state no step has written yet",
        attributes=("mamba_prefill_checkpoints",),
        since=V0_36,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.EventPublisherFactory",
        "changed during scheduler construction: engines are identified by rank",
    ),
    ReliedOn("vllm.distributed.kv_events.EventPublisherFactory.create", "called instead"),
    ReliedOn(
        "vllm.v1.request.Request",
        "counts steps in flight that sample for it",
        attributes=("num_output_placeholder_steps",),
        since=V0_35,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "base of ElasticScheduler, which rolls back steps",
        attributes=(
            "block_size",
            "defer_block_free",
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
        "cleared after an aborted step",
        attributes=("prev_step_scheduled_req_ids",),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "whether steps and prefix hits align with the blocks of recurrent layers",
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
        "wrapped: an unchunkable image waits for budget, and no request stops one token before its end",
        ("self", "request", "num_computed_tokens", "num_new_tokens", "encoder_compute_budget", "shift_computed_tokens"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "the draft model's lookahead",
        attributes=("num_prefill_lookahead",),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._free_encoder_inputs",
        "wrapped: an image is freed after its last token",
        ("self", "request"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._allocate_encoder_inputs",
        "wrapped: the step being scheduled runs the encoder for this request",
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
        "wrapped: marks the step as scheduled",
        ("self", "scheduler_output"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._handle_blocked_waiting_request",
        "extended: promotes a request whose grammar is ready, and delays those that would block an adapter",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._reorder_waiting_by_cached_prefix",
        "extended: no request overtakes a replayed one",
        ("self",),
        since=V0_35,
    ),
    *since_0_36(
        ReliedOn(
            f"{_SCHED}.scheduler.Scheduler._reserve_prefill_lookahead",
            "extended: has the last word on the size of a chunk, so it applies the prefill budget",
            ("self", "request", "num_computed_tokens", "num_new_tokens"),
        ),
        symbol=f"{_SCHED}.scheduler.Scheduler._clip_prefill_chunk_end",
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "the prefill budget allows at least one aligned chunk",
        attributes=("prefill_chunk_alignment",),
        since=V0_36,
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._get_local_prefix_cache_hit",
        "extended: its second result, the tokens, goes into a migrated request's prefill statistics",
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._preempt_request",
        "queues a running request for recomputation",
        ("self", "request", "timestamp", "drop_stale_output"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler",
        "base of FairScheduler, which replaces the queue for a pass and preempts ahead of it",
        attributes=("deferred_frees", "kv_cache_config", "max_num_active_reqs", "requires_kv_delivery", "waiting"),
    ),
    ReliedOn(f"{_SCHED}.request_queue.create_request_queue", "creates the queue of such a pass"),
    ReliedOn(f"{_SCHED}.request_queue.PriorityRequestQueue", "sorted without its iterator", attributes=("_heap",)),
    ReliedOn(f"{_SCHED}.scheduler.Scheduler._free_request", "overridden: a request leaves its group"),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._request_remaining_blocks",
        "the blocks that a waiting request needs",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._inflight_prefill_reserved_blocks",
        "the blocks that running prefills still need",
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler._free_request_blocks",
        "overridden: frees a request's blocks, possibly while a step in flight fills them",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.set_pause_state",
        "while new requests are paused, only those that hold blocks are scheduled",
        ("self", "pause_state"),
    ),
    ReliedOn(f"{_SCHED}.scheduler.Scheduler.reset_encoder_cache", "forgets which images have been encoded", ("self",)),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.add_request",
        "extended: a request that comes with output gets it before it is scheduled",
        ("self", "request"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.schedule",
        "overridden: schedules a step; update_from_output is called once for each",
        ("self", "throttle_prefills"),
    ),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.update_from_output",
        "overridden: a step is complete",
        ("self", "scheduler_output", "model_runner_output"),
    ),
    ReliedOn(f"{_SCHED}.scheduler.Scheduler.finish_requests", "wrapped: the heartbeat reports its time budget"),
    ReliedOn(f"{_SCHED}.request_queue.SchedulingPolicy.PRIORITY", "preempts requests that are already scheduled"),
    ReliedOn(f"{_SCHED}.async_scheduler.AsyncScheduler", "base of ElasticAsyncScheduler"),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager",
        "reserves no blocks against requests that keep theirs",
        attributes=("watermark_blocks",),
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager.evict_blocks",
        "blocks that an aborted step cached are invalid",
        ("self", "block_ids"),
    ),
    ReliedOn("vllm.v1.core.kv_cache_manager.KVCacheManager.get_block_ids", "blocks that load", ("self", "request_id")),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager.get_blocks", "blocks of an aborted step", ("self", "request_id")
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_manager.KVCacheManager.allocate_slots",
        "wrapped: a request waits until its hit is written, or its adapter has a slot",
        until=V0_35,
    ),
    ReliedOn(
        "vllm.v1.core.kv_cache_coordinator.HybridKVCacheCoordinator",
        "indicates whether there are such hits",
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
        "identifies the short window of a convolution",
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
        "a restarted request may read the prefix cache if its new parameters allow it",
        attributes=("get_skip_reading_prefix_cache", "skip_reading_prefix_cache"),
        until=V0_32,
    ),
    ReliedOn(
        "vllm.v1.request.Request",
        "as above",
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
        "a request has this status only once, before its grammar is compiled",
    ),
    ReliedOn(f"{_GRAMMARS}.StructuredOutputManager", "has the threads that compile grammars", attributes=("executor",)),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager",
        "holds the grammar backend of the first request",
        attributes=("backend",),
        until=V0_32,
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager.grammar_init",
        "overridden: starts compiling a request's grammar with the backend that the front end chose",
        ("self", "request"),
        until=V0_32,
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager",
        "receives grammar backends that have already processed the vocabulary",
        attributes=("backends",),
        since=V0_35,
    ),
    ReliedOn(f"{_GRAMMARS}.backend_xgrammar.XgrammarBackend", "created before any request needs it"),
    ReliedOn(f"{_GRAMMARS}.backend_guidance.GuidanceBackend", "created before any request needs it"),
    ReliedOn(f"{_GRAMMARS}.backend_outlines.OutlinesBackend", "caches the processed vocabulary on the tokenizer"),
    ReliedOn(
        f"{_SCHED}.scheduler.Scheduler.get_grammar_bitmask",
        "wrapped: builds a step's bitmasks on the engine thread",
        ("self", "scheduler_output"),
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager._get_backend",
        "has one grammar backend per name that the front end chose, so nothing needs replacing",
        ("self", "backend_name"),
        since=V0_35,
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager._get_constraint_bounds",
        "indicates whether a reasoning section ends within some tokens",
        ("self", "request", "spec_tokens", "spec_tokens_committed"),
    ),
    ReliedOn(
        f"{_GRAMMARS}.StructuredOutputManager.accept_tokens",
        "advances a grammar over the output of a resumed request",
        ("self", "request", "new_token_ids"),
    ),
    ReliedOn(
        f"{_GRAMMARS}.request.StructuredOutputRequest",
        "its grammar may be a future",
        attributes=("_grammar", "grammar", "params", "reasoning_ended"),
    ),
    ReliedOn(
        "vllm.sampling_params.SamplingParams._validate_structured_outputs",
        "validates a grammar and chooses its backend in a sandbox, and does nothing without a configuration",
        ("self", "model_config", "structured_outputs_config", "tokenizer"),
    ),
    ReliedOn(f"{_GRAMMARS}.request.get_structured_output_key", "what a trial compiles", ("params",)),
    ReliedOn(
        "vllm.entrypoints.generate.base.protocol.validate_structural_tag_payload",
        "moved from the request models to a grammar's trial",
        ("payload", "parameter"),
    ),
    ReliedOn("vllm.sampling_params.StructuredOutputsParams", "names the grammar backend", attributes=("_backend",)),
    ReliedOn(
        "vllm.sampling_params.SamplingParams", "carries the output of a resumed request", attributes=("extra_args",)
    ),
    ReliedOn("vllm.sampling_params.SamplingParams.clone", "carries the output of a resumed request", ("self",)),
    ReliedOn(
        f"{_SCHED}.output.SchedulerOutput",
        "an empty one makes the worker drop its requests; distinguishes prefill from decode",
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
    ReliedOn(f"{_SCHED}.output.CachedRequestData", "as above", attributes=("num_computed_tokens", "req_ids")),
    ReliedOn(f"{_SCHED}.output.SchedulerOutput.make_empty", "makes the worker forget its requests", ("cls",)),
)
