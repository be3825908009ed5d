"""One adapter class per supported vLLM version. All version-dependent behavior lives here or in a patch.

`VLLM` is the adapter for the installed version. `versions.py` lists the supported versions.
"""

import copy
import importlib
from argparse import Namespace
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar

import numpy as np
import torch
import vllm
from vllm.compilation.breakable_cudagraph import is_breakable_cudagraph_enabled
from vllm.config import CompilationConfig, CUDAGraphMode, LoRAConfig, ParallelConfig, VllmConfig
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, EngineCoreRequest
from vllm.v1.request import Request

from elastic_daemon import patches
from elastic_daemon.vllm_compat.versions import V0_32, V0_35, V0_36, base_version

DEFAULT_GPU_MEMORY_UTILIZATION = 0.92
"""vLLM's own default when the KV cache is sized before the warm-up."""

OPTIONS_SINCE_0_35 = {
    "draft_enable_eplb": True,
    "draft_num_redundant_experts": None,
    "monokernel": False,
    "peer_group_size": 0,
}
OPTIONS_SINCE_0_36 = {"initial_placement": None, "rebalance": True}
"""Nested options that the daemon checks, each with the value that describes how earlier versions behave."""


class Vllm032:
    """vLLM 0.32: the last version with model runner V1 and a CPU build."""

    cli_args_module = "vllm.entrypoints.launchers.cli_args"
    has_runner_v1 = True
    has_per_request_grammar_backend = False
    """If false, the first structured-output request selects the backend for all others."""
    full_graph_capture_mode = CUDAGraphMode.NONE
    """The mode that a model sees during a full-graph capture. Sparse attention takes shortcuts in other modes."""
    preemption_stats_attr = "log_stats"
    """The scheduler attribute that enables preemption statistics."""
    prefill_chunk_method = "_reserve_prefill_lookahead"
    """The scheduler method that has the last word on the size of a chunk."""
    batch_variant_layers = "routers and quantized layers"
    """Layers whose GPU kernels depend on the batch size even with batch invariance on."""
    needs_scheduler_fixes = True
    """True if the scheduler has the bugs that `patches.scheduler.Scheduler032` fixes."""
    lora_bypassing_layers: tuple[str, ...] = ("wo_a", "fused_wkv_wgate")
    """DeepSeek-V4 passes the weights of these layers directly to kernels that ignore LoRA."""
    scaled_down_models_tested = False
    """True if the scaled-down models passed the GPU tests of TP, remote KV blocks and DeepSeek-V4's weight format."""
    missing_options: ClassVar[Mapping[str, object]] = {**OPTIONS_SINCE_0_35, **OPTIONS_SINCE_0_36}

    def __init__(self) -> None:
        cli_args = importlib.import_module(self.cli_args_module)
        self.make_arg_parser = cli_args.make_arg_parser
        self.validate_parsed_serve_args = cli_args.validate_parsed_serve_args

    def get_option(self, section: object, name: str) -> Any:
        """Return an option of a config section, even if only later versions have it.

        Unlike `getattr` with a default, this fails if vLLM renames the option, which would otherwise go unchecked.
        """
        return self.missing_options[name] if name in self.missing_options else getattr(section, name)

    def set_memory_defaults(self, args: Namespace) -> None:
        """Size the KV cache before the warm-up, because later process groups need the remaining memory."""

    def get_user_cudagraph_mode(self, compilation: CompilationConfig) -> CUDAGraphMode | None:
        """Return the mode that the user set, before vLLM picks a default."""
        return compilation.cudagraph_mode

    def allow_per_rank_loras(self) -> None:
        """Let each rank load only the adapters of its own requests. This is safe because no adapter changes experts."""

    def shard_attention_by_heads(self, args: Namespace) -> None:
        """Make a TP rank shard attention by heads, even for long prompts."""

    def on_expert_parallel_enabled(self, parallel: ParallelConfig) -> None:
        """Update the settings that vLLM derived before the daemon enabled expert parallelism."""

    def uses_breakable_cudagraphs(self, _: CompilationConfig) -> bool:
        """Return True if graphs are split at marked layers instead of by the compiler."""
        return bool(is_breakable_cudagraph_enabled())

    def uses_runner_v1(self, config: VllmConfig) -> bool:
        """Return True if a GPU rank uses model runner V1."""
        return not config.use_v2_model_runner

    def enable_lora_embeddings(self, _: LoRAConfig) -> None:
        """Let adapters change the embedding and the LM head, as 0.32 always does."""

    def sort_caches_for_block_copy(self, caches: list[torch.Tensor]) -> None:
        """Sort the largest cache first, so that a partial prefix hit (`--prefix-match-unit`) copies a whole block.

        Among caches that share an address vLLM copies only the first, and a recurrent layer's covers part of a block.
        """
        caches.sort(key=lambda cache: cache.nbytes, reverse=True)

    def prepare_capture(self, prepare: Any, step: Any, *, warmup: bool) -> Any:
        """Prepare a dummy step for capture with the model runner's `prepare` function."""
        return prepare(step, warmup=warmup)

    def to_wire_request(self, request: EngineCoreRequest) -> EngineCoreRequest:
        """Convert a request to the form that the engine core decodes."""
        return request

    def output_subset_fields(self, subset: Sequence[EngineCoreOutput], step: EngineCoreOutputs) -> dict[str, Any]:
        """Return the extra fields for a message that carries an ordered `subset` of the outputs of `step`."""
        return {}

    def get_state_checkpoint_blocks(self, step: SchedulerOutput) -> list[int]:
        """Return the blocks, owned by no request, to which this step writes mid-prompt recurrent states."""
        return []

    def get_prefill_chunk_alignment(self, scheduler: Scheduler) -> int:
        """Return the multiple of tokens to which vLLM rounds down the end of a chunk within a prompt."""
        return 1

    def clear_previous_step(self, scheduler: Scheduler) -> None:
        """Make the scheduler treat no request as continuing from the previous step."""
        scheduler.prev_step_scheduled_req_ids.clear()

    def clear_output_placeholders(self, request: Request) -> None:
        """Record that no step in flight samples a token for this request."""
        request.num_output_placeholders = 0

    def refresh_prefix_cache_limit(self, request: Request) -> None:
        """Recompute how much of the prefix cache a request may read after its sampling parameters changed."""
        request.skip_reading_prefix_cache = request.get_skip_reading_prefix_cache()

    def single_worker_offload_config(self, parallel: Any) -> Any:
        """Return the offloading connector's parallel config as if the rank had a single worker."""
        return replace(parallel, world_size=1)

    def get_offload_jobs(self, connector_scheduler: Any) -> dict[int, Any]:
        """Return the transfers in flight by job id."""
        return connector_scheduler._jobs

    def get_offload_context(self, state: Any) -> Any:
        """Return the request context that the offloading manager expects."""
        return state.req_context

    def fail_offload_store(self, manager: Any, job: Any, context: Any) -> None:
        """Record that this job's blocks will never reach host memory."""
        manager.complete_store(job.keys, context, success=False)

    def free_offloaded_chunk(self, manager: Any, key: bytes, chunk: Any) -> None:
        """Make a chunk's memory available again, after its key was removed from the eviction policy."""
        manager._free_chunk(chunk)

    def allow_kv_load_retry(self, request: Request) -> None:
        """Let a request load blocks although an earlier load has failed."""

    def clear_pending_kv_loads(self, scheduler: Scheduler) -> None:
        """Record that no request waits for offloaded blocks any more."""
        scheduler.finished_recving_kv_req_ids.clear()
        scheduler.failed_recving_kv_req_ids.clear()

    def clear_failed_kv_loads(self, connector_worker: Any) -> None:
        """Make the offloading connector's worker forget the failed loads that it has not reported yet."""


class Vllm035(Vllm032):
    """vLLM 0.35, supported on GPUs only."""

    cli_args_module = "vllm.entrypoints.common.cli_args"
    has_runner_v1 = False
    has_per_request_grammar_backend = True
    full_graph_capture_mode = CUDAGraphMode.FULL
    preemption_stats_attr = "collect_stats"
    batch_variant_layers = ""
    needs_scheduler_fixes = False
    lora_bypassing_layers = ()
    missing_options: ClassVar[Mapping[str, object]] = OPTIONS_SINCE_0_36
    scaled_down_models_tested = True

    def set_memory_defaults(self, args: Namespace) -> None:
        # By default vLLM takes all memory that is free after the warm-up, except 0.5 GB.
        args.enable_extensible_kv_cache = False
        if args.gpu_memory_utilization is None:
            args.gpu_memory_utilization = DEFAULT_GPU_MEMORY_UTILIZATION

    def shard_attention_by_heads(self, args: Namespace) -> None:
        args.attention_config.sparse_mla_shard_q = False

    def on_expert_parallel_enabled(self, parallel: ParallelConfig) -> None:
        parallel.dbo_schedule = "dispatch-combine-overlap"  # Unused, but the default fails validation in a copy.

    def uses_breakable_cudagraphs(self, compilation: CompilationConfig) -> bool:
        return bool(is_breakable_cudagraph_enabled(compilation))

    def uses_runner_v1(self, _: VllmConfig) -> bool:
        return False

    def enable_lora_embeddings(self, lora_config: LoRAConfig) -> None:
        lora_config.enable_embedding_modules = True  # Otherwise vLLM silently drops these parts of an adapter.
        patches.apply("lora.allow_prompt_logprobs", LoRAConfig, validate_prompt_logprobs=lambda *_: None)

    def sort_caches_for_block_copy(self, _: list[torch.Tensor]) -> None:
        pass

    def prepare_capture(self, prepare: Any, step: Any, *, warmup: bool) -> Any:
        return prepare(step)

    def to_wire_request(self, request: EngineCoreRequest) -> EngineCoreRequest:
        if request.prompt_token_ids is None:
            return request
        sent = copy.copy(request)
        sent.prompt_token_ids = np.asarray(request.prompt_token_ids, dtype=np.int32)
        return sent

    def clear_previous_step(self, _: Scheduler) -> None:
        pass

    def clear_output_placeholders(self, request: Request) -> None:
        request.num_output_placeholders = request.num_output_placeholder_steps = 0

    def refresh_prefix_cache_limit(self, request: Request) -> None:
        request.prefix_cache_hit_limit = request.get_prefix_cache_hit_limit()

    def single_worker_offload_config(self, parallel: Any) -> Any:
        return replace(parallel, world_size=1, local_world_size=1)

    def get_offload_jobs(self, connector_scheduler: Any) -> dict[int, Any]:
        return connector_scheduler._job_statuses

    def fail_offload_store(self, manager: Any, job: Any, context: Any) -> None:
        manager.complete_store(job.keys, context, trigger=job.trigger, success=False)

    def clear_pending_kv_loads(self, scheduler: Scheduler) -> None:
        super().clear_pending_kv_loads(scheduler)
        scheduler._aborted_kv_loads.clear()
        scheduler._kv_transfer_req_ids.clear()
        for request in tuple(scheduler._parked_reservations):
            scheduler._unreserve_parked(request)

    def clear_failed_kv_loads(self, connector_worker: Any) -> None:
        connector_worker._failed_recving.clear()


class Vllm036(Vllm035):
    """vLLM 0.36, supported on GPUs only."""

    missing_options: ClassVar[Mapping[str, object]] = {}
    prefill_chunk_method = "_clip_prefill_chunk_end"
    scaled_down_models_tested = False

    def get_user_cudagraph_mode(self, compilation: CompilationConfig) -> CUDAGraphMode | None:
        mode = compilation.cudagraph_mode
        return mode if isinstance(mode, CUDAGraphMode) else None

    def allow_per_rank_loras(self) -> None:
        from vllm.lora import dp_manager

        patches.apply(
            "lora.adapters_per_rank", dp_manager, resolve_dp_lora_mode=lambda lora_config, parallel_config: None
        )

    def output_subset_fields(self, subset: Sequence[EngineCoreOutput], step: EngineCoreOutputs) -> dict[str, Any]:
        # All logprobs are packed in one table, and an output finds its rows by its index in the message.
        table = step.packed_logprobs
        if table is not None and len(subset) != len(step.outputs):
            indices = {id(output): index for index, output in enumerate(step.outputs)}
            rows = np.diff([*table.cu_num_generated_tokens, len(table.logprobs)]).tolist()
            kept = (indices[id(output)] for output in subset)
            table = table.gather_requests([(new, old, rows[old]) for new, old in enumerate(kept)], len(subset))
        return {"packed_logprobs": table}

    def get_state_checkpoint_blocks(self, step: SchedulerOutput) -> list[int]:
        groups = (step.mamba_prefill_checkpoints or {}).values()
        return [block for by_request in groups for _, block in by_request.values()]

    def get_prefill_chunk_alignment(self, scheduler: Scheduler) -> int:
        return int(scheduler.prefill_chunk_alignment)

    def get_offload_context(self, state: Any) -> Any:
        return state.make_req_context()

    def free_offloaded_chunk(self, manager: Any, key: bytes, chunk: Any) -> None:
        manager._free_chunk(key, chunk)

    def allow_kv_load_retry(self, request: Request) -> None:
        request.has_failed_kv_load = False

    def clear_failed_kv_loads(self, connector_worker: Any) -> None:
        super().clear_failed_kv_loads(connector_worker)
        connector_worker._rejected_loads.clear()


VLLM: Vllm032 = {V0_32: Vllm032, V0_35: Vllm035, V0_36: Vllm036}[base_version(vllm.__version__)]()
