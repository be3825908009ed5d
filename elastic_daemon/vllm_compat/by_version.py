"""All that the daemon does otherwise with one version of vLLM than with another. Nothing else looks at the version.

`VLLM` is the one that is installed. `versions.py` says which there are.
"""

from __future__ import annotations

import copy
import importlib
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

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
"""Of the memory of a GPU, where the KV cache is sized before the warm-up: vLLM's own default."""


class Vllm032:
    """The last one that has model runner V1, and a build for CPUs."""

    cli_args_module = "vllm.entrypoints.launchers.cli_args"
    """The module of vLLM that has the flags of its server."""
    has_runner_v1 = True
    has_per_request_grammar_backend = False
    """Else by the one that the first request of all asked for."""
    full_graph_capture_mode = CUDAGraphMode.NONE
    """What a model is told while a whole step is captured. Sparse attention takes shortcuts in other steps."""
    preemption_stats_attr = "log_stats"
    """The attribute of the scheduler that says whether it does."""
    batch_variant_layers = "routers and quantized layers"
    """Whose kernels on a GPU go by the size of a step, also where batches are to be invariant."""
    needs_scheduler_fixes = True
    """True if the scheduler has the bugs that `patches.scheduler.Scheduler032` fixes."""
    lora_bypassing_layers: tuple[str, ...] = ("wo_a", "fused_wkv_wgate")
    """Whose weights DeepSeek-V4 hands to kernels itself, which know no adapters."""
    scaled_down_models_tested = False
    """Whether the twins of published models have survived on a GPU. They prove tensor parallelism there, blocks from
    other servers, and DeepSeek-V4's format."""

    def __init__(self) -> None:
        found = importlib.import_module(self.cli_args_module)
        self.make_arg_parser = found.make_arg_parser
        self.validate_parsed_serve_args = found.validate_parsed_serve_args

    def set_memory_defaults(self, args: Namespace) -> None:
        """Have the KV cache sized before a rank warms up: later groups need what it leaves."""

    def get_user_cudagraph_mode(self, compilation: CompilationConfig) -> CUDAGraphMode | None:
        """By the user, before vLLM chooses one."""
        return compilation.cudagraph_mode

    def allow_per_rank_loras(self) -> None:
        """Each has those on its device that its own requests name. Ranks need not agree: no adapter changes experts."""

    def shard_attention_by_heads(self, args: Namespace) -> None:
        """Among the processes of a rank, also for long prompts."""

    def on_expert_parallel_enabled(self, parallel: ParallelConfig) -> None:
        """It is switched on after vLLM has derived other settings from it."""

    def uses_breakable_cudagraphs(self, _: CompilationConfig) -> bool:
        """Whether graphs are split at places in vLLM's code, and not by its compiler."""
        return bool(is_breakable_cudagraph_enabled())

    def uses_runner_v1(self, config: VllmConfig) -> bool:
        """On a GPU."""
        return not config.use_v2_model_runner

    def enable_lora_embeddings(self, _: LoRAConfig) -> None:
        """Let adapters change the embedding and the head, as this version always does."""

    def sort_caches_for_block_copy(self, caches: list[torch.Tensor]) -> None:
        """Put a runner's caches in order. For a hit within a block (`--prefix-match-unit`) vLLM copies that block, but
        of caches at one address only in the first. That of a recurrent layer has only the beginning of each block."""
        caches.sort(key=lambda cache: cache.nbytes, reverse=True)

    def prepare_capture(self, prepare: Any, step: Any, *, warmup: bool) -> Any:
        """A step of this size that is ready to be captured, as vLLM's runner prepares it."""
        return prepare(step, warmup=warmup)

    def to_wire_request(self, request: EngineCoreRequest) -> EngineCoreRequest:
        """A request as an engine can read it."""
        return request

    def output_subset_fields(self, subset: Sequence[EngineCoreOutput], step: EngineCoreOutputs) -> dict[str, Any]:
        """The fields that a message needs beside `some` of the outputs of `step`, which keep their order."""
        return {}

    def get_state_checkpoint_blocks(self, step: SchedulerOutput) -> list[int]:
        """Blocks of no request, to which this step writes states of recurrent layers from within a prompt."""
        return []

    def clear_previous_step(self, scheduler: Scheduler) -> None:
        """No request goes on from it."""
        scheduler.prev_step_scheduled_req_ids.clear()

    def clear_output_placeholders(self, request: Request) -> None:
        """No step in flight samples for it."""
        request.num_output_placeholders = 0

    def refresh_prefix_cache_limit(self, request: Request) -> None:
        """They have changed, and with them how much of the prefix cache it may read."""
        request.skip_reading_prefix_cache = request.get_skip_reading_prefix_cache()

    def single_worker_offload_config(self, parallel: Any) -> Any:
        """What the connector that offloads blocks knows of the processes of a rank, as if there were one."""
        return replace(parallel, world_size=1)

    def get_offload_jobs(self, connector_scheduler: Any) -> dict[int, Any]:
        """Its moves that are under way, by number."""
        return connector_scheduler._jobs

    def get_offload_context(self, state: Any) -> Any:
        """What its manager is told of a request, from what it has noted of that."""
        return state.req_context

    def fail_offload_store(self, manager: Any, job: Any, context: Any) -> None:
        """The blocks of this move will never be in host memory."""
        manager.complete_store(job.keys, context, success=False)

    def clear_pending_kv_loads(self, scheduler: Scheduler) -> None:
        """No request waits for blocks from host memory any more."""
        scheduler.finished_recving_kv_req_ids.clear()
        scheduler.failed_recving_kv_req_ids.clear()

    def clear_failed_kv_loads(self, connector_worker: Any) -> None:
        """Of the worker's half of the connector that offloads blocks: it tells of none that it has met so far."""


class Vllm035(Vllm032):
    """For GPUs only."""

    cli_args_module = "vllm.entrypoints.common.cli_args"
    has_runner_v1 = False
    has_per_request_grammar_backend = True
    full_graph_capture_mode = CUDAGraphMode.FULL
    preemption_stats_attr = "collect_stats"
    batch_variant_layers = ""
    needs_scheduler_fixes = False
    lora_bypassing_layers = ()
    scaled_down_models_tested = True

    def set_memory_defaults(self, args: Namespace) -> None:
        # By default it would take what is free after the warm-up, but for half a gigabyte.
        args.enable_extensible_kv_cache = False
        if args.gpu_memory_utilization is None:
            args.gpu_memory_utilization = DEFAULT_GPU_MEMORY_UTILIZATION

    def shard_attention_by_heads(self, args: Namespace) -> None:
        args.attention_config.sparse_mla_shard_q = False

    def on_expert_parallel_enabled(self, parallel: ParallelConfig) -> None:
        parallel.dbo_schedule = "dispatch-combine-overlap"  # not used, but a copy of the other one would be invalid

    def uses_breakable_cudagraphs(self, compilation: CompilationConfig) -> bool:
        return bool(is_breakable_cudagraph_enabled(compilation))

    def uses_runner_v1(self, _: VllmConfig) -> bool:
        return False

    def enable_lora_embeddings(self, lora_config: LoRAConfig) -> None:
        lora_config.enable_embedding_modules = True  # or it serves an adapter without these parts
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
    """For GPUs only."""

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
        # The logprobs of all outputs lie in one table, and an output finds its rows by its place in the message.
        table = step.packed_logprobs
        if table is not None and len(subset) != len(step.outputs):
            places = {id(output): place for place, output in enumerate(step.outputs)}
            rows = np.diff([*table.cu_num_generated_tokens, len(table.logprobs)]).tolist()
            kept = (places[id(output)] for output in subset)
            table = table.gather_requests([(new, old, rows[old]) for new, old in enumerate(kept)], len(subset))
        return {"packed_logprobs": table}

    def get_state_checkpoint_blocks(self, step: SchedulerOutput) -> list[int]:
        groups = (step.mamba_prefill_checkpoints or {}).values()
        return [block for by_request in groups for _, block in by_request.values()]

    def get_offload_context(self, state: Any) -> Any:
        return state.make_req_context()

    def clear_failed_kv_loads(self, connector_worker: Any) -> None:
        super().clear_failed_kv_loads(connector_worker)
        connector_worker._rejected_loads.clear()


VLLM: Vllm032 = {V0_32: Vllm032, V0_35: Vllm035, V0_36: Vllm036}[base_version(vllm.__version__)]()
