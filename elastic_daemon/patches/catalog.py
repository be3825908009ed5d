"""Every patch that the daemon applies to a library. docs/patches.md summarizes them for users."""

import functools
from dataclasses import dataclass


@dataclass(frozen=True)
class Patch:
    id: str
    target: str | tuple[str, ...]
    """`module:attribute`, `module:Class.attribute`, or `module:Class().attribute` for one that only instances have.
    Several attributes of the same owner are separated by commas."""
    reason: str
    test: str
    """A file below tests/ that exercises the patch."""
    remove_when: str = ""
    """May be empty if `until` is set: the patch then goes with that vLLM version."""
    upstream: str = ""
    """The library's issue or pull request about the problem, if one is known. It may be closed without a full fix."""
    gpu_test: str = ""
    """For a GPU-only patch whose `test` uses stand-ins: a test that runs it on a GPU."""
    since: str | None = None
    until: str | None = None
    """The first and the last vLLM version that is patched, as `major.minor`."""
    device: str | None = None
    """`cpu` or `cuda` if the patch is applied only there."""
    after: tuple[str, ...] = ()
    """Patches of the same target that are applied first, and that this one therefore wraps."""
    optional: bool = False
    """If true, a missing target does not stop the daemon."""

    @functools.cached_property
    def targets(self) -> tuple[str, ...]:
        """The targets, one per attribute."""
        targets: list[str] = []
        for group in (self.target,) if isinstance(self.target, str) else self.target:
            first, *others = group.split(",")
            owner = first.removesuffix(_attribute(first))
            targets += [first, *(owner + name for name in others)]
        return tuple(targets)

    @functools.cached_property
    def attributes(self) -> dict[str, str]:
        """Maps each attribute name to its target."""
        return {_attribute(target): target for target in self.targets}

    def covers(self, vllm_version: str) -> bool:
        return _minor(self.since or vllm_version) <= _minor(vllm_version) <= _minor(self.until or vllm_version)


def _attribute(target: str) -> str:
    return target.replace(":", ".").rpartition(".")[2]


@functools.cache
def _minor(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split(".")[:2])


_LAYERS = "vllm.model_executor.layers"
_MOE = f"{_LAYERS}.fused_moe"
_EXPERTS = f"{_MOE}.routed_experts:RoutedExperts"
_MLA_BUILDER = f"{_LAYERS}.attention.mla_attention:MLACommonMetadataBuilder"
_ALLOCATE = "vllm.v1.core.kv_cache_manager:KVCacheManager.allocate_slots"
_GRAMMARS = "vllm.v1.structured_output:StructuredOutputManager"
_PROPOSER = "vllm.v1.spec_decode.llm_base_proposer:SpecDecodeBaseProposer"
_V2 = "vllm.v1.worker.gpu"
_SPECULATOR = f"{_V2}.spec_decode.speculator:DraftModelSpeculator"

_GITHUB = "https://github.com/vllm-project/vllm"

_FIXED = "vLLM fixes it"
_CPU_INVARIANCE = "vLLM has a batch-invariant mode on CPU"
_REPLAY_INVARIANCE = "vLLM's batch-invariant mode covers this case"
_MOVABLE = "vLLM's EPLB supports this format"
_LOADER_HOOK = "vLLM has a hook for weight loading"

# fmt: off
_PATCHES = (
    Patch("cpu.eplb_mapping", f"{_MOE}.router.base_router:eplb_map_to_physical_and_record",
          "Without Triton the function is the identity, so logical expert ids would be used as physical ones.",
          test="contract/patches/test_cpu_ep.py", remove_when="vLLM supports EPLB on CPU", device="cpu"),
    Patch("cpu.local_experts", f"{_MOE}.experts.cpu_moe:CPUUnquantizedExperts.apply",
          "The kernel ignores `expert_map`, so ids of remote experts would index past the local weights.",
          test="contract/patches/test_cpu_ep.py", remove_when="vLLM supports expert parallelism on CPU", device="cpu",
          upstream=f"{_GITHUB}/issues/57837"),
    Patch("cpu.rotary", f"{_LAYERS}.rotary_embedding.base:RotaryEmbedding.forward_cpu",
          "For queries shaped [tokens, heads, size], as in MLA and LFM2, the kernel rotates only the first rows, and "
          "by the positions of other tokens.",
          test="contract/patches/test_cpu_rotary.py", remove_when=_FIXED, device="cpu"),
    Patch("cpu.contiguous_gemm", f"{_LAYERS}.utils:cpu_unquantized_gemm",
          "The kernel raises on transposed input, which a batch of one can produce (Llama 4 with a one-tile image). "
          "The request would crash every rank that takes it.",
          test="contract/patches/test_cpu_linear.py", remove_when=_FIXED, device="cpu"),
    Patch("cpu.eager_embedding_mask", f"{_LAYERS}.vocab_parallel_embedding:get_masked_input_and_mask",
          "Compiling these few comparisons doubles the time that a TP rank of a small model takes to start or rejoin.",
          test="contract/patches/test_cpu_embedding.py", remove_when="vLLM no longer compiles the function on CPU",
          device="cpu"),
    Patch("cpu.mamba_cache_spec", f"{_LAYERS}.mamba.mamba_mixer2:MambaMixer2.get_kv_cache_spec",
          "Mamba-2 layers offer state checkpoints inside a step, which their CPU kernel cannot produce: a prompt "
          "longer than a block would crash the rank. Without the offer, vLLM ends the step at the block.",
          test="contract/patches/test_cpu_mamba.py", until="0.32", device="cpu"),
    Patch("cpu.register_kernels_once", "vllm.platforms.interface:Platform.register_triton_kernel_overrides",
          "The function scans all modules. The zygote runs it once, so that ranks do not repeat it after their fork.",
          test="contract/rank/test_single_rank.py", remove_when="vLLM skips repeated calls", device="cpu"),

    Patch("moe.factory", f"{_MOE}:FusedMoEFactory",
          "Many models never pass the EPLB options, although their layers support them. Every layer is built with an "
          "EPLB router and redundant slots. Modules that have already imported the factory are patched too.",
          test="contract/models/test_families.py",
          remove_when="vLLM's factory takes the EPLB options from the configuration"),
    Patch("moe.quant_method",
          (f"{_EXPERTS}._get_quant_method",
           f"{_MOE}.fused_moe_method_base:FusedMoEMethodBase.supports_eplb"),
          "vLLM allows EPLB only for a list of kernels, whereas each rank here verifies its own. A rank that starts "
          "alone must also select the same kernel as the ranks that join it.",
          test="contract/rank/experts/kernels/test_kernel_view.py",
          remove_when="vLLM selects kernels for the largest elastic group and allows EPLB for all of them"),
    Patch("moe.kernel_view", f"{_MOE}.modular_kernel:FusedMoEKernelModularImpl._fused_experts",
          "Many kernels fix their range of expert ids at construction, so the ids are translated after a regroup. "
          "Their workspace grows with the tokens of all ranks, so large steps are split into chunks.",
          test="contract/rank/experts/kernels/test_kernel_view.py",
          remove_when="all MoE kernels follow a change of the group, and bound their workspace"),
    Patch("moe.single_token", "vllm.model_executor.models.deepseek_v2:DeepseekV2DecoderLayer.forward",
          "Under sequence parallelism the layer tells a shard from a full batch by its row count. With one token these "
          "are equal, so other TP ranks attend to padding. A forward hook gathers the token.",
          test="contract/rank/tensor_parallel/test_tp_ranks.py", until="0.32",
          upstream=f"{_GITHUB}/issues/50154"),

    Patch("quantization.no_oai_triton",
          (f"{_MOE}.experts.gpt_oss_triton_kernels_moe:OAITritonExperts._supports_parallel_config",
           f"{_MOE}.experts.gpt_oss_triton_kernels_moe:OAITritonMxfp4ExpertsMonolithic._supports_parallel_config"),
          "These kernels keep weights outside the layer's parameters, where they cannot be moved or verified.",
          test="contract/patches/test_quantization.py", remove_when=_MOVABLE),
    Patch("quantization.nvfp4_per_expert", f"{_MOE}.oracle.nvfp4:prepare_nvfp4_moe_layer_for_marlin",
          "Marlin rescales all experts of a rank by one factor, so an expert's weights would depend on its neighbors.",
          test="contract/patches/test_quantization.py", remove_when=_MOVABLE),
    Patch("quantization.fp8_per_token", f"{_LAYERS}.quantization.fp8:make_fp8_moe_quant_config",
          "Ranks cannot exchange tokens that were quantized with one dynamic scale per rank. Each token gets its own.",
          test="contract/patches/test_quantization.py", remove_when=_MOVABLE),

    Patch("loading.observe_experts", f"{_EXPERTS}.weight_loader",
          "While experts load, the loaders of their parameters are observed: for the activation scales of all experts, "
          "and for the calls that can later reload one expert without the model's code.",
          test="contract/rank/experts/test_loader_calls.py", remove_when=_LOADER_HOOK),
    Patch("loading.expert_slots", f"{_EXPERTS}._map_global_expert_id_to_local_expert_id,weight_loader",
          "vLLM loads only its own initial placement. While experts load, any expert can go to any slot of any layer.",
          test="contract/models/test_families.py", remove_when="vLLM can load an arbitrary placement",
          after=("loading.observe_experts",)),

    Patch("invariance.cpu_gemm", f"{_LAYERS}.utils:cpu_unquantized_gemm",
          "oneDNN chooses its summation order by the number of rows. It gets blocks of a fixed size.",
          test="contract/patches/test_batch_invariance.py", remove_when=_CPU_INVARIANCE, device="cpu",
          after=("cpu.contiguous_gemm",)),
    Patch("invariance.cpu_attention",
          ("vllm.v1.attention.backends.cpu_attn:CPUAttentionMetadataBuilder.build",
           f"{_MLA_BUILDER}.build"),
          "Attention tiles depend on the number of queries, and MLA has a separate prefill formula. Each token is "
          "computed as a decode request of its own.",
          test="contract/patches/test_batch_invariance.py", remove_when=_CPU_INVARIANCE, device="cpu"),
    Patch("invariance.cpu_operators", ("torch:ops.aten.sigmoid", "torch:ops.aten.bmm.out"),
          "`sigmoid` rounds the tail of a tensor differently, which in a router is the last tokens. `bmm`, which MLA "
          "uses, rounds by the number of rows.",
          test="contract/patches/test_batch_invariance.py", remove_when=_CPU_INVARIANCE, device="cpu"),
    Patch("invariance.exact_moe_sum", f"{_MOE}.experts.triton_moe:TritonExperts.moe_sum",
          "Each rank rounds the sum of its own experts, so results change with the placement. Sums stay in float64.",
          test="gpu/test_exact_sums.py", remove_when=_REPLAY_INVARIANCE, device="cuda",
          upstream=f"{_GITHUB}/issues/30321"),
    Patch("invariance.nccl_channels", "vllm.model_executor.determinism.batch_invariant:pin_nccl_env",
          "vLLM limits NCCL to one channel to fix the summation order, at a large cost in bandwidth. Exact sums do not "
          "depend on the order.",
          test="contract/patches/test_gpu_invariance.py", gpu_test="gpu/test_invariant_models.py",
          remove_when="vLLM makes the limit optional", device="cuda"),
    Patch("invariance.mla_prefill", f"{_MLA_BUILDER}.reorder_batch_threshold",
          "MLA's prefill and decode formulas round differently. Prefill uses the decode formula if the kernel can.",
          test="contract/patches/test_gpu_invariance.py", gpu_test="gpu/test_invariant_models.py",
          remove_when=_REPLAY_INVARIANCE, device="cuda"),
    Patch("invariance.min_latency_gemm",
          "vllm.model_executor.models.deepseek_v2:DeepSeekV2FusedQkvAProjLinear()._use_min_latency_gemm",
          "DeepSeek models use a different kernel for batches of up to 16 tokens.",
          test="contract/patches/test_gpu_invariance.py", remove_when=_REPLAY_INVARIANCE, device="cuda"),
    Patch("invariance.encoder",
          (f"{_V2}.mm.encoder_runner:EncoderRunner.execute_mm_encoder",
           "vllm.multimodal.utils:_can_batch_mm_items"),
          "Multimodal encoders pad their batches and use convolutions, which have no batch-invariant kernels.",
          test="contract/patches/test_invariant_encoders.py", remove_when=_REPLAY_INVARIANCE,
          upstream=f"{_GITHUB}/issues/27059"),
    Patch("invariance.encoder_v1", "vllm.v1.worker.gpu_model_runner:GPUModelRunner._execute_mm_encoder",
          "As `invariance.encoder`, for model runner V1.",
          test="chaos/features/test_multimodal.py", until="0.32"),

    Patch("scheduler.event_ports", "vllm.v1.core.sched.scheduler:EventPublisherFactory",
          "vLLM derives the port for KV and encoder cache events from a rank's position in its group. Two ranks can "
          "start at the same position, and routers identify a rank by its number.",
          test="e2e/api/test_kv_events.py", remove_when="vLLM lets an engine choose its event port"),
    Patch("scheduler.partial_hit_capacity", "vllm.v1.core.kv_cache_coordinator:partial_hash_hits_enabled",
          "vLLM accepts a KV cache without spare blocks for the copies that `--prefix-match-unit` needs. A request of "
          "the maximum length would block the queue forever.",
          test="contract/rank/engine/test_schedulers.py", remove_when=_FIXED),
    Patch("scheduler.unwritten_blocks", _ALLOCATE,
          "A partial prefix hit can copy a block that the same step has yet to write, and a short convolution window "
          "(as in Inkling) can read one. The request would attend to garbage.",
          test="contract/rank/engine/test_recurrent_states.py", until="0.32"),
    Patch("scheduler.lora_slots", _ALLOCATE,
          "`--max-loras` counts only the requests of the current step. A running request that skips a step loses its "
          "adapter slot, and the next step crashes the rank.",
          test="contract/rank/engine/test_schedulers.py", until="0.32", after=("scheduler.unwritten_blocks",)),

    Patch("faults.wrong_arithmetic",
          (f"{_MOE}.modular_kernel:FusedMoEExpertsModular.apply",
           f"{_MOE}.experts.cpu_moe:CPUUnquantizedExperts.apply"),
          "Only on a request to `ELASTIC_FAULT_CORRUPT`: the MoE kernel returns wrong results, as on a faulty GPU.",
          test="chaos/integrity/test_wrong_arithmetic.py", remove_when="the arithmetic audit is removed",
          after=("cpu.local_experts",)),
    Patch("integrity.stamped_blocks",
          "vllm.v1.core.block_pool:BlockPool.cache_full_blocks,cache_partial_block,move_block_hashes,get_cached_block",
          "The prefix cache does not record when a block was computed, so it would offer new requests the blocks that "
          "a lost rank may have corrupted.",
          test="contract/rank/integrity/test_doubted_blocks.py", remove_when="vLLM can filter prefix cache hits"),
    Patch("integrity.stamped_offloads", "vllm.v1.kv_offload.cpu.manager:CPUOffloadingManager.lookup,prepare_store",
          "As `integrity.stamped_blocks`, for offloaded blocks.",
          test="contract/rank/integrity/test_doubted_blocks.py", remove_when="vLLM can filter offloading hits"),
    Patch("integrity.logits_guard", f"{_LAYERS}.logits_processor:LogitsProcessor.forward",
          "A forward hook finds non-finite logits before any mask. vLLM's own count misses infinity, and looks at "
          "logits that are already masked.",
          test="contract/rank/integrity/test_logits_guard.py", remove_when="vLLM reports non-finite raw logits"),

    Patch("grammar.backend_per_request", f"{_GRAMMARS}.grammar_init",
          "vLLM uses the first request's grammar backend for all requests, so ranks could allow different tokens.",
          test="contract/rank/engine/test_resumed_grammars.py", until="0.32"),
    Patch("grammar.executors", f"{_GRAMMARS}().executor,executor_for_fillmask",
          "The pools start threads on demand, and a rank would crash if it cannot. The caller then does the work "
          "itself.",
          test="contract/rank/engine/test_resumed_grammars.py",
          remove_when="vLLM lets the caller supply the executors"),
    Patch("grammar.isolation", f"{_GRAMMARS}().executor",
          "All grammars wait for one small pool, even those of aborted requests, and a grammar's steps have no limit.",
          test="contract/rank/engine/test_grammar_isolation.py", after=("grammar.executors",),
          remove_when="vLLM limits the cost of a request's grammar",
          upstream=f"{_GITHUB}/issues/54003"),
    Patch("grammar.compile_threads", "xgrammar:GrammarCompiler",
          "vLLM compiles each grammar with 8 threads, which on a small node take the CPUs from the ranks' steps.",
          test="contract/rank/engine/test_vocabulary.py", remove_when="vLLM has a setting for it",
          upstream=f"{_GITHUB}/pull/17737"),
    Patch("grammar.matcher_gil", "xgrammar.tvm_ffi_binding._ffi_api:GrammarMatcher.__init_handle_by_constructor__",
          "xgrammar holds the GIL while it builds a matcher. With thousands of tools, the rank would appear hung.",
          test="contract/frontend/test_grammar_trials.py", remove_when="xgrammar's constructors release the GIL"),

    Patch("runner_v1.request_state", "vllm.v1.worker.gpu_model_runner:CachedRequestState",
          "The runner does not know the earlier output of a replayed request. With prompt embeddings, penalties and "
          "drafters would also read stale or invalid token ids.",
          test="contract/rank/worker/test_runner_v1.py", until="0.32"),
    Patch("runner_v1.thinking_budget", "vllm.v1.sample.thinking_budget_state:ThinkingBudgetStateHolder",
          "`thinking_token_budget` is tracked wrongly for replayed requests and when rows of the batch move.",
          test="contract/rank/worker/test_resumed_thinking.py", until="0.32"),
    Patch("runner_v1.eager_token_ranks", "vllm.v1.sample.sampler:batched_count_greater_than",
          "The function is compiled at the first request for logprobs. That stalls all ranks for seconds and looks "
          "like a hang to the watchdog.",
          test="contract/rank/worker/test_sampling.py", until="0.32"),
    Patch("runner_v1.requested_logprobs", "vllm.v1.sample.sampler:Sampler.gather_logprobs",
          "If one request sets `logprob_token_ids`, the others in its batch get padding instead of their top logprobs. "
          "With speculative decoding the rank crashes.",
          test="contract/rank/engine/test_cut_requests.py", until="0.32"),
    Patch("runner_v1.keep_mm_data", "vllm.v1.core.sched.output:strip_covered_mm_data",
          "vLLM drops images whose tokens are already computed, as most are after a regroup. The runner receives a "
          "request only once, and would crash if it had to encode them after a preemption.",
          test="contract/vllm_compat/config/test_rank_config.py", until="0.32"),
    Patch("runner_v1.drafter_loader", f"{_PROPOSER}._get_model",
          "The draft model must be loaded like the target model, so that its experts can move and be reloaded.",
          test="chaos/features/test_speculative_decoding.py", until="0.32"),
    Patch("runner_v1.drafter_dummy_run", f"{_PROPOSER}.dummy_run,_get_slot_mapping",
          "An idle rank's dummy run writes to the KV slots of its last request, which spoils drafts for that prefix.",
          test="contract/patches/test_spec_decode.py", until="0.32"),
    Patch("runner_v1.cpu_rejection_sampler",
          "vllm.v1.sample.rejection_sampler:expand_batch_to_tokens,apply_top_k_top_p,rejection_sample,"
          "generate_uniform_probs",
          "The CPU kernels leave the sampling parameters of draft tokens uninitialized, which corrupts the whole "
          "batch; crash with `top_k` if a step has no draft tokens; and can accept the placeholder token -1.",
          test="contract/rank/worker/test_cpu_drafts.py", until="0.32", device="cpu"),

    Patch("spec_decode.loader",
          (f"{_SPECULATOR}.load_draft_model",
           f"{_V2}.spec_decode.eagle.utils:get_model",
           "vllm.config.speculative:SpeculativeConfig.apply_draft_overrides"),
          "As `runner_v1.drafter_loader`, for model runner V2.",
          test="contract/patches/test_spec_decode.py", remove_when=_LOADER_HOOK),
    Patch("spec_decode.no_cuda_graphs", f"{_SPECULATOR}.init_cudagraph_manager,capture",
          "The speculator's graphs would be captured at startup, without the group's collectives, and assume that the "
          "preceding step was a graph too.",
          test="contract/patches/test_spec_decode.py",
          remove_when="the daemon captures the speculator's graphs in each epoch"),
    Patch("spec_decode.clamp_draft_tokens", f"{_SPECULATOR}.sample_draft",
          "An aborted step can sample an id outside the vocabulary, and embedding it would destroy the CUDA context. "
          "vLLM guards only its default, greedy drafting against NaN.",
          test="contract/patches/test_spec_decode.py", remove_when="vLLM samples valid ids from NaN logits"),

    Patch("cuda_graphs.manager", f"{_V2}.model_runner:ModelCudaGraphManager,dispatch_cg_and_sync_dp",
          "Graphs that contain collectives are valid for one epoch. All ranks must capture them together, on demand.",
          test="contract/rank/cuda_graphs/test_manager.py", gpu_test="gpu/test_gpu_drill.py",
          remove_when="vLLM lets a model runner supply its graph manager", device="cuda"),
    Patch("cuda_graphs.capture_while_serving", "torch.cuda:CUDAGraph,graph,empty_cache",
          "For each piece of a graph, torch would synchronize the device and free cached memory while clients wait, "
          "and other threads could invalidate the capture.",
          test="contract/rank/cuda_graphs/test_graph_disposal.py", gpu_test="gpu/test_graph_disposal.py",
          remove_when="vLLM's graph wrappers accept capture options", device="cuda"),
    Patch("cuda_graphs.static_moe_outputs", f"{_MOE}.runner.moe_runner:MoERunner._forward_impl",
          "An MoE layer that runs eagerly between graphs returns new memory, but the next graph reads a fixed address.",
          test="contract/rank/cuda_graphs/test_graph_outputs.py", remove_when="vLLM can split graphs at MoE layers",
          device="cuda"),

    Patch("cuda.measure_moe_memory", f"{_EXPERTS}.forward_modular",
          "One warm-up step measures the peak memory inside MoE layers, which grows with the group.",
          test="contract/rank/worker/test_workspace.py",
          remove_when="vLLM profiles memory for the largest elastic group",
          device="cuda"),
    Patch("cuda.device_capability", "torch.cuda:get_device_capability",
          "FlashInfer calls it on import, which initializes CUDA in the zygote and breaks its forks. NVML answers "
          "instead.",
          test="contract/vllm_compat/test_devices.py", gpu_test="gpu/test_gpu_drill.py",
          remove_when="no library initializes CUDA on import", device="cuda",
          upstream="https://github.com/flashinfer-ai/flashinfer/issues/4889"),

    Patch("gil.empty_cache", "torch.accelerator:empty_cache",
          "It holds the GIL while it waits for the GPU, and vLLM calls it right after a dispatch when its workspace "
          "grows. `torch.cuda.empty_cache` frees the same memory.",
          test="contract/patches/test_gil.py", gpu_test="gpu/test_gpu_drill.py",
          remove_when="torch releases the GIL there",
          device="cuda"),
    Patch("gil.copy_stream", f"{_V2}.model_runner:GPUModelRunner().output_copy_stream",
          "`torch.Stream` holds the GIL in `wait_stream`, which runs in every step. `torch.cuda.Stream` does not.",
          test="gpu/test_gpu_drill.py",
          remove_when="torch releases the GIL there",
          device="cuda"),

    Patch("nvml.vllm_handles", "vllm.third_party.pynvml:nvmlDeviceGetHandleByUUID,nvmlDeviceGetHandleByIndex",
          "vLLM opens GPUs that the process does not use, and fails if one is lost. A responding GPU stands in for it.",
          test="contract/patches/test_lost_gpus.py", remove_when="vLLM opens only its own GPUs", device="cuda",
          upstream=f"{_GITHUB}/pull/37210"),
    Patch("nvml.torch_devices", "torch.cuda:_raw_device_count_nvml,_raw_device_uuid_nvml",
          "With a lost GPU these fail, and torch falls back to CUDA, which the zygote's forks could then no longer "
          "use.",
          test="contract/patches/test_lost_gpus.py", remove_when="torch tolerates lost GPUs", device="cuda"),
    Patch("nvml.nccl_gpu_table",
          "libnvidia-ml.so.1:nvmlDeviceGetCount_v2,nvmlDeviceGetHandleByIndex,nvmlDeviceGetCudaComputeCapability,"
          "nvmlDeviceGetP2PStatus",
          "NCCL fails if any GPU of the node is lost, and its GPU indices shift when one is added or removed. On such "
          "a node these ELF symbols are redirected while the first communicator is created.",
          test="contract/patches/test_lost_gpus.py", gpu_test="gpu/test_nccl_gpus.py",
          remove_when="NCCL tolerates lost and replaced GPUs", device="cuda", optional=True),

    Patch("tensor_parallel.group", "vllm.distributed.parallel_state:_TP",
          "The TP group must be abortable and rebuilt in each epoch, but vLLM can swap only its other groups.",
          test="contract/rank/distributed/test_partial_sums.py",
          remove_when="vLLM's `_replace_active_groups` accepts a TP group"),
    Patch("tensor_parallel.no_fused_allreduce", "vllm.config:PassConfig.default_fi_allreduce_fusion_max_size_mb",
          "FlashInfer's fused all-reduce waits on peer memory, where no abort can interrupt it.",
          test="contract/patches/test_config.py", gpu_test="gpu/test_sharded_families.py",
          remove_when="the kernel can be aborted, or one option disables it for all models", device="cuda"),

    Patch("lora.prompt_logprobs",
          ("vllm.model_executor.models.interfaces_base:VllmModelForTextGeneration.compute_logits",
           "vllm.lora.layers.base:BaseLayerWithLoRA().punica_wrapper"),
          "The LM head's LoRA kernels know only the adapters of sampled tokens. For prompt logprobs they crash on CPU "
          "and use other requests' adapters on GPUs.",
          test="chaos/features/test_lora.py", remove_when=_FIXED,
          upstream=f"{_GITHUB}/issues/51594"),
    Patch("lora.allow_prompt_logprobs", "vllm.config:LoRAConfig.validate_prompt_logprobs",
          "vLLM rejects prompt logprobs once the LM head has adapters. `lora.prompt_logprobs` makes them work.",
          test="contract/patches/test_config.py", remove_when="`lora.prompt_logprobs` is removed", since="0.36"),
    Patch("lora.adapters_per_rank", "vllm.lora.dp_manager:resolve_dp_lora_mode",
          "vLLM would pin the same adapters on all ranks and allow at most `--max-loras`. Ranks need not agree here, "
          "because no adapter changes experts.",
          test="contract/vllm_compat/config/test_rank_config.py", remove_when="vLLM has an option for it",
          since="0.36"),
    Patch("lora.observe_loading", "vllm.model_executor.parameter:BasevLLMParameter.weight_loader",
          "Detects base weights that vLLM transforms on load without transforming their adapters; these are rejected.",
          test="contract/rank/lora/test_merged_adapters.py", remove_when=_LOADER_HOOK),
    Patch("lora.observe_reads", "vllm.lora.layers.base_linear:BaseLinearLayerWithLoRA.__getattribute__",
          "During one warm-up step, detects model code that reads a base weight but not its adapters.",
          test="contract/rank/lora/test_merged_adapters.py",
          remove_when="all of vLLM's models apply the adapters of every adapted layer"),

    Patch("kv_transfer.engine_id_per_process",
          "vllm.distributed.kv_transfer.kv_transfer_state:_sync_engine_id_across_tp",
          "The engine id names the offloading buffer, and each TP worker has its own.",
          test="contract/patches/test_config.py", remove_when="TP workers share one offloading buffer"),
    Patch("kv_transfer.keep_offloaded_blocks", "vllm.v1.kv_offload.base:OffloadingManager.reset_cache",
          "After an aborted step the connector's bookkeeping is reset, but completely offloaded blocks stay valid.",
          test="contract/vllm_compat/test_offloading.py",
          remove_when="vLLM's connector can cancel its pending transfers"),
    Patch("kv_transfer.no_nixl_progress_thread",
          "vllm.distributed.kv_transfer.kv_connector.v1.nixl.base_worker:nixl_agent_config",
          "NIXL's progress thread would occupy a CPU core for the life of the rank.",
          test="contract/vllm_compat/test_nixl.py", remove_when="vLLM has an option for it", device="cpu"),

    Patch("config.rank_classes", ("vllm.config:VllmConfig.__class__", "vllm.config:ParallelConfig.__class__"),
          "vLLM validates every copy of a configuration, and would reject or undo the daemon's settings in it.",
          test="contract/vllm_compat/config/test_rank_config.py",
          remove_when="vLLM accepts EPLB on CPU and for a single rank, and validation no longer changes shared parts"),
    Patch("config.inspect_in_fork", "vllm.model_executor.models.registry:_run_in_subprocess",
          "vLLM inspects each new model class in a fresh interpreter, which takes ten seconds or more. A fork is "
          "enough.",
          test="contract/vllm_compat/config/test_inspection.py", remove_when="vLLM can inspect a model in a fork"),
    Patch("config.gpuless_platform", "vllm.platforms:_current_platform",
          "A head without ranks has no driver, so vLLM would detect no platform and refuse to build a config. It gets "
          "one without kernels. A platform plugin would not do, because vLLM still calls NVML before it selects one.",
          test="contract/frontend/test_standby.py",
          remove_when="vLLM can build a front end's config for the GPUs of another node", device="cuda"),
    Patch("config.hub_outage",
          ("huggingface_hub.constants:HF_HUB_OFFLINE",
           "vllm.transformers_utils.repo_utils:_hf_api"),
          "If the model hub is down, vLLM fails or hangs. The daemon switches to offline mode and lists cached files.",
          test="e2e/model_support/test_hub_models.py", remove_when="vLLM falls back to the cache by itself"),

    Patch("frontend.engine_client", "vllm.v1.engine.core_client:EngineCoreClient.make_async_mp_client",
          "`AsyncLLM` creates its own engine client, and must use the daemon's.",
          test="contract/frontend/test_start.py", remove_when="`AsyncLLM` accepts a client"),
    Patch("frontend.processor_only_cache", "vllm.renderers.base:processor_cache_from_config",
          "With one engine, vLLM sends an image once and afterwards only its hash. A rank that joins would lack it.",
          test="chaos/features/test_multimodal.py", remove_when="vLLM has an option for it"),
    Patch("frontend.request_checks", "vllm.v1.engine.input_processor:InputProcessor.assign_request_id",
          "Rejects requests that would crash a rank before any state is kept for them, and keeps request ids unique.",
          test="contract/frontend/test_failing_requests.py", remove_when="vLLM has a hook for request validation"),
    Patch("frontend.sandboxed_rendering",
          ("vllm.renderers.online_renderer:OnlineRenderer.render_chat,render_completion,render_responses,"
           "preprocess_chat,preprocess_completion",
           "vllm.renderers.base:BaseRenderer.tokenize_prompt_async"),
          "vLLM renders all prompts in one thread of the API server, without a limit on time or memory.",
          test="e2e/api/test_large_requests.py", remove_when="vLLM renders in separate processes"),
    Patch("frontend.grammar_trials",
          ("vllm.v1.engine.async_llm:AsyncLLM.generate",
           "vllm.v1.engine.input_processor:InputProcessor().structured_outputs_config"),
          "vLLM validates a grammar in the API server, once per prompt. A schema can stall or crash it.",
          test="e2e/api/test_grammars.py", remove_when="vLLM validates grammars in separate processes",
          upstream=f"{_GITHUB}/issues/14151"),
    Patch("frontend.deferred_tags", "vllm.entrypoints.generate.base.protocol:validate_structural_tag_payload",
          "vLLM's request models parse a structural tag with xgrammar, in the API server and without a cache.",
          test="e2e/api/test_grammars.py", remove_when="vLLM validates grammars in separate processes"),
    Patch("frontend.no_grammars",
          "xgrammar:Grammar.from_ebnf,from_json_schema,from_lark,from_regex,from_structural_tag",
          "Some tool parsers parse a client's grammar. In an API server, such a call moves the rendering to a sandbox.",
          test="e2e/api/test_grammars.py", remove_when="vLLM renders in separate processes"),
    Patch("frontend.ignored_uuids", "vllm.renderers.base:BaseRenderer._process_mm_uuids",
          "vLLM keys its caches by a client's `uuid` alone, so a reused one gives a client another's image.",
          test="chaos/features/test_multimodal.py", remove_when="vLLM has an option for it",
          upstream=f"{_GITHUB}/issues/55547"),
    Patch("frontend.public_media_urls", "vllm.connections:HTTPConnection.get_async_client",
          "vLLM downloads media from any address, including internal services, and follows redirects to them.",
          test="contract/frontend/test_media_urls.py", remove_when="vLLM refuses non-public addresses",
          upstream=f"{_GITHUB}/issues/57157"),
    Patch("frontend.cut_long_text", "vllm.renderers.params:TokenizeParams._text_len_check",
          "vLLM tokenizes megabytes of text that it then truncates or rejects, and fails on half a surrogate pair.",
          test="contract/frontend/test_long_text.py", remove_when=_FIXED),
    Patch("frontend.metered_outputs", "vllm.v1.engine.output_processor:OutputProcessor.add_request",
          "Nothing limits the outputs that a request holds, and the output handler, which serves all clients, converts "
          "a prompt's logprobs in one step.",
          test="contract/frontend/test_large_outputs.py", remove_when=_FIXED),
    Patch("frontend.journald_choices", "vllm.v1.engine.output_processor:OutputProcessor.add_request",
          "A request cannot begin with output that its client has already received from another server.",
          test="e2e/gateway/test_resume.py", remove_when=_FIXED, after=("frontend.metered_outputs",)),
    Patch("frontend.stable_ids",
          ("vllm.utils:uuid", "vllm.entrypoints.anthropic.serving:uuid,time",
           "vllm.entrypoints.openai.chat_completion.serving:time", "vllm.entrypoints.openai.completion.serving:time",
           "vllm.entrypoints.openai.responses.serving:time", "vllm.parser.mistral:choices"),
          "Responses take their ids and timestamps from global sources, so a replayed stream would get other ones.",
          test="e2e/gateway/test_resume.py", remove_when=_FIXED),
    Patch("frontend.stable_fingerprint",
          ("vllm.entrypoints.openai.chat_completion.serving:OpenAIServingChat.__class__",
           "vllm.entrypoints.openai.completion.serving:OpenAIServingCompletion.__class__"),
          "A finished choice has the server's `system_fingerprint`, so its stream could not be replayed on another.",
          test="e2e/gateway/test_fleet.py", remove_when=_FIXED),
    Patch("frontend.large_responses",
          ("vllm.entrypoints.openai.completion.serving:OpenAIServingCompletion._create_completion",
           "vllm.entrypoints.openai.completion.serving:OpenAIServingCompletion.request_output_to_completion_response",
           "vllm.entrypoints.openai.completion.serving:OpenAIServingCompletion.completion_stream_generator",
           "vllm.entrypoints.openai.chat_completion.serving:OpenAIServingChat.chat_completion_full_generator",
           "vllm.entrypoints.openai.chat_completion.serving:OpenAIServingChat.chat_completion_stream_generator",
           "vllm.entrypoints.openai.chat_completion.batch_serving:OpenAIServingChatBatch."
           "chat_completion_full_generator_batch",
           "vllm.entrypoints.openai.responses.serving:OpenAIServingResponses.responses_full_generator",
           "vllm.entrypoints.openai.responses.serving:OpenAIServingResponses.responses_stream_generator"),
          "A response or chunk is built and encoded in one step of the event loop, which takes seconds with many "
          "logprobs.",
          test="contract/frontend/test_large_outputs.py", remove_when=_FIXED),
    Patch("frontend.sliced_prompt_lists",
          ("vllm.entrypoints.openai.completion.serving:OpenAIServingCompletion._get_trace_headers",
           "vllm.entrypoints.openai.chat_completion.batch_serving:OpenAIServingChatBatch._get_trace_headers"),
          "A route builds the sampling parameters of all prompts of a list in one step of the event loop.",
          test="contract/frontend/test_large_outputs.py", remove_when=_FIXED),
    Patch("scheduler.extra_args_check", "vllm.sampling_params:SamplingParams._verify_extra_args",
          "A rank's input thread walks `vllm_xargs` in Python for each choice, and other requests queue behind that.",
          test="contract/patches/test_sampling_params.py", remove_when=_FIXED),
    Patch("frontend.short_errors", "vllm.entrypoints.serve.exception_handling.error_response:sanitize_message",
          "An error message can quote a client's whole body, and cleaning it then stalls all clients for seconds.",
          test="contract/frontend/test_request_errors.py", remove_when=_FIXED,
          upstream=f"{_GITHUB}/pull/52120"),
    Patch("frontend.responses_errors", "vllm.entrypoints.openai.responses.serving:OpenAIServingResponses.__class__",
          "When a request fails, a /v1/responses stream ends silently and a background response never completes.",
          test="chaos/ranks/test_hold_timeout.py", remove_when=_FIXED,
          upstream=f"{_GITHUB}/pull/49721"),
    Patch("frontend.messages_errors", "vllm.entrypoints.anthropic.serving:AnthropicServingMessages.__class__",
          "An error in a /v1/messages stream reaches the client as a parse failure.",
          test="chaos/ranks/test_hold_timeout.py", until="0.32"),

    Patch("http.direct_routes", "fastapi.routing:APIRoute().app",
          "vLLM's routes would parse the JSON body again, and resolve their parameters for every request.",
          test="contract/frontend/test_direct_routes.py", remove_when="vLLM lets us choose the class of its routes"),
    Patch("http.no_source_lookup", "fastapi.dependencies.models:Dependant().call",
          "FastAPI reads a route's source file at its first call, so hung storage would block the event loop.",
          test="contract/frontend/test_openai_app.py", remove_when="FastAPI reads the source only to report an error"),

    Patch("process.single_member_groups", "torch.distributed:init_process_group,new_group",
          "vLLM creates Gloo groups that contain only the worker itself. Each would listen on a TCP port, and leak a "
          "descriptor for every connection. They get a backend without sockets.",
          test="contract/patches/test_local_groups.py", remove_when="Gloo opens no port for a group of one"),
    Patch("process.no_ray", "sys:modules",
          "vLLM imports Ray wherever it is installed. That takes a second, and no rank uses it.",
          test="contract/patches/test_zygote.py", remove_when="vLLM imports Ray only when it is used"),
    Patch("process.hide_broken_packages", "sys:modules",
          "transformers and vLLM import torchvision, torchaudio and torchcodec wherever they are installed, and fail "
          "if pip selected builds that do not fit torch. Such a package counts as absent.",
          after=("process.no_ray",),
          test="unit/node/zygote/test_broken_packages.py", remove_when="both libraries tolerate a failing import"),
    Patch("process.lean_httpx", "sys:modules",
          "httpx imports its own command line and HTTP/2 wherever their packages are installed. That takes a quarter "
          "of the time of `elastic-daemon status`, so the client commands hide both.",
          after=("process.no_ray", "process.hide_broken_packages"),
          test="unit/cli/test_client_imports.py", remove_when="httpx imports them only when they are used"),
    Patch("process.report_compilation",
          ("triton.runtime.jit:JITFunction._do_compile",
           "cutlass.base_dsl.compiler:CompileCallable._compile",
           "flashinfer.jit.core:JitSpec.build_and_load",
           "flashinfer.jit.cubin_loader:download_file",
           "humming.jit.runtime:KernelRuntime.prepare,compile_many",
           "tilelang.jit.kernel:JITKernel._compile_and_create_adapter",
           "torch._dynamo.convert_frame:_compile"),
          "A rank reports on its heartbeat page that it is compiling a kernel, so that it is not treated as hung. Each "
          "target builds, downloads or waits for a kernel that the process does not have yet.",
          test="contract/rank/heartbeat/test_compilation.py",
          remove_when="the compilers have callbacks for the start and end of a compilation", optional=True),

    Patch("logging.file_errors", "logging:FileHandler.handle,handleError,_open",
          "A failure to reopen a rotated log file would crash a rank or a request. /dev/stdout and /dev/stderr are "
          "sockets here and cannot be opened by name.",
          test="unit/telemetry/test_log_files.py", remove_when="Python's handlers catch errors when they open a file"),
    Patch("logging.bounded_wait", "logging:Handler.handle",
          "A handler from the user's logging configuration can block, which would stall a rank or the front end.",
          test="unit/telemetry/test_log_handlers.py",
          remove_when="the daemon no longer accepts vLLM's logging configuration"),
)
# fmt: on

CATALOG = {patch.id: patch for patch in _PATCHES}
