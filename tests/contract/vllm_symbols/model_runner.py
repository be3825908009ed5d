"""vLLM symbols that the daemon relies on: workers and model runners."""

from elastic_daemon.vllm_compat.versions import V0_32, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_WORKER = "vllm.v1.worker"
_RUNNER = f"{_WORKER}.gpu"
_MAMBA_2 = "vllm.model_executor.layers.mamba.mamba_mixer2.MambaMixer2"
_MASKS = "vllm.v1.sample.ops.topk_topp_triton"
_LATENT = "vllm.model_executor.layers.attention.mla_attention"

MODEL_RUNNER = (
    ReliedOn(
        "vllm.v1.worker.gpu.model_runner.GPUModelRunner.load_model",
        "overridden: ours enters the context for weights itself",
        (
            "self",
            "load_dummy_weights",
            "args",
            "model",
            "weights_allocation_context",
            "runtime_allocation_context",
            "kwargs",
        ),
        since=V0_36,
    ),
    ReliedOn(
        f"{_WORKER}.gpu_worker.init_worker_distributed_environment",
        "builds vLLM's own groups, for this rank alone",
        ("vllm_config", "rank", "distributed_init_method", "local_rank", "backend"),
    ),
    ReliedOn("vllm.utils.torch_utils.set_random_seed", "as in vLLM's worker", ("seed", "data_parallel_index")),
    ReliedOn("vllm.utils.torch_utils.set_default_torch_dtype", "as in vLLM's loader", ("dtype",)),
    ReliedOn(
        "vllm.compilation.breakable_cudagraph.eager_break_during_capture",
        "makes MoE layers break a CUDA graph; reads VLLM_USE_BREAKABLE_CUDAGRAPH when it decorates",
        ("fn",),
    ),
    *since_0_36(
        ReliedOn(
            "vllm.compilation.breakable_cudagraph.is_breakable_cudagraph_enabled",
            "whether graphs are split without a compiler",
            (),
        ),
        parameters=("compilation_config",),
    ),
    ReliedOn(
        "vllm.config.ModelConfig.using_transformers_backend",
        "selects the vLLM or transformers implementation",
        ("self",),
    ),
    ReliedOn(
        "vllm.config.ParallelConfig",
        "rewritten with every epoch",
        attributes=(
            "data_parallel_index",
            "data_parallel_rank",
            "data_parallel_rank_local",
            "data_parallel_size",
            "elastic_ep_max_dp_size",
            "enable_eplb",
            "enable_expert_parallel",
            "eplb_config",
            "numa_bind",
        ),
    ),
    ReliedOn(
        f"{_RUNNER}.model_runner.GPUModelRunner",
        "base of ElasticRunnerV2, which forgets all requests",
        attributes=(
            "device",
            "encoder_cache",
            "eplb",
            "execute_model_state",
            "jit_warmup_registry",
            "kv_block_zeroer",
            "req_states",
            "vocab_size",
        ),
    ),
    ReliedOn(
        "vllm.model_executor.layers.vocab_parallel_embedding.get_masked_input_and_mask",
        "patched on CPU: the same function, which torch does not compile",
    ),
    ReliedOn(
        "vllm.model_executor.layers.rotary_embedding.base.RotaryEmbedding.forward_cpu",
        "patched on CPU, where its kernel rotates only some heads of a 3-D query",
        ("self", "positions", "query", "key"),
    ),
    ReliedOn(
        "vllm.model_executor.layers.rotary_embedding.base.RotaryEmbedding.forward_native",
        "replaces it there",
        ("self", "positions", "query", "key"),
    ),
    ReliedOn(f"{_MAMBA_2}.get_kv_cache_spec", "patched on CPU, whose kernel saves no mid-step states", until=V0_32),
    ReliedOn(
        "vllm.model_executor.layers.utils.cpu_unquantized_gemm",
        "patched on CPU: for transposed inputs, and for batch invariance",
        ("layer", "x", "weight", "bias"),
    ),
    ReliedOn("torch.cpu._is_amx_tile_supported", "by which vLLM chooses its kernels on CPU", ()),
    ReliedOn("torch.cpu._init_amx", "requests AMX from Linux, which those kernels do not", ()),
    ReliedOn(
        "vllm.v1.attention.backends.cpu_attn.CPUAttentionMetadataBuilder.build",
        "patched on CPU, for batch invariance",
        ("self", "common_prefix_len", "common_attn_metadata", "fast_build"),
    ),
    ReliedOn(
        f"{_LATENT}.MLACommonMetadataBuilder.build",
        "the same for MLA",
        ("self", "common_prefix_len", "common_attn_metadata", "fast_build"),
    ),
    ReliedOn(
        f"{_LATENT}.MLACommonMetadataBuilder.reorder_batch_threshold",
        "raised on GPUs, so that all requests count as decodes",
    ),
    ReliedOn(f"{_LATENT}.MLACommonMetadataBuilder.query_len_support", "whether the decode kernel supports that"),
    ReliedOn(f"{_LATENT}.MLAAttention", "has the kernels that were chosen", attributes=("attn_backend",)),
    ReliedOn(
        "vllm.model_executor.models.deepseek_v2.DeepSeekV2FusedQkvAProjLinear",
        "has a kernel for small steps, which is switched off for batch invariance",
        attributes=("_use_min_latency_gemm",),
    ),
    ReliedOn("vllm.model_executor.layers.mamba.abstract.MambaBase.mamba_type", "names the kernels of recurrent layers"),
    ReliedOn("vllm.multimodal.utils._can_batch_mm_items", "changed for batch invariance: no backend qualifies"),
    ReliedOn(
        f"{_RUNNER}.mm.encoder_runner.EncoderRunner.execute_mm_encoder", "wrapped: the change applies while it runs"
    ),
    ReliedOn(f"{_RUNNER}.model_runner.GPUModelRunner._remove_request", "forgets a request", ("self", "req_id")),
    ReliedOn(
        f"{_RUNNER}.model_runner.GPUModelRunner.update_requests",
        "extended: blocks are offloaded before it zeroes them",
        ("self", "scheduler_output"),
    ),
    ReliedOn(f"{_RUNNER}.model_runner.GPUModelRunner._dummy_run", "a step without requests"),
    ReliedOn(f"{_RUNNER}.model_runner.GPUModelRunner.capture_model", "extended", ("self", "profile_only")),
    ReliedOn(
        f"{_RUNNER}.model_runner.GPUModelRunner.sample",
        "extended: the next step's input tokens stay within the vocabulary",
        ("self", "hidden_states", "input_batch", "grammar_output"),
    ),
    ReliedOn(f"{_RUNNER}.sample.output.SamplerOutput", "what a step has sampled", attributes=("sampled_token_ids",)),
    ReliedOn(
        f"{_RUNNER}.model_runner.dispatch_cg_and_sync_dp",
        "replaced: ranks agree on the graph of a step",
        (
            "cudagraph_manager",
            "num_reqs",
            "num_tokens",
            "uniform_token_count",
            "dp_size",
            "dp_rank",
            "max_query_len",
            "need_eager",
            "num_active_loras",
            "parallel_config",
            "allow_ubatching",
            "uniform_decode",
            "allow_skip_drafts",
            "dp_sync_state",
        ),
        since=V0_36,
    ),
    ReliedOn(f"{_RUNNER}.model_runner.ModelCudaGraphManager", "replaced by StepGraphs, which derives from it"),
    ReliedOn(
        f"{_RUNNER}.cudagraph_utils.CudaGraphManager",
        "overridden to capture single steps",
        attributes=("_capture_descs", "_max_full_descs_to_capture", "device", "graphs", "pool"),
    ),
    ReliedOn(
        f"{_RUNNER}.cudagraph_utils.CudaGraphManager.capture",
        "provides the function that prepares a step for capture",
        ("self", "create_forward_fn", "progress_bar_desc", "stream"),
        since=V0_36,
    ),
    ReliedOn(
        f"{_RUNNER}.cudagraph_utils.CudaGraphManager.dispatch",
        "finds the piecewise graph for a step",
        (
            "self",
            "num_reqs",
            "num_tokens",
            "uniform_token_count",
            "num_active_loras",
            "max_query_len",
            "num_ubatches",
        ),
    ),
    ReliedOn(f"{_RUNNER}.cudagraph_utils.CudaGraphManager.run_fullgraph", "overridden", ("self", "desc")),
    ReliedOn(
        f"{_RUNNER}.cudagraph_utils.CudaGraphManager.run_pw_graph",
        "overridden",
        ("self", "model", "model_inputs"),
    ),
    ReliedOn(
        "vllm.compilation.cuda_graph.CUDAGraphWrapper",
        "its graphs are dropped with their group",
        attributes=("concrete_cudagraph_entries",),
    ),
    ReliedOn("vllm.compilation.cuda_graph.CUDAGraphWrapper._all_instances", "finds them"),
    ReliedOn("vllm.compilation.cuda_graph.CUDAGraphEntry", "its graph is destroyed", attributes=("cudagraph",)),
    ReliedOn(
        "vllm.compilation.breakable_cudagraph.BreakableCUDAGraphCapture",
        "its graphs are destroyed",
        attributes=("segments",),
    ),
    ReliedOn("vllm.compilation.breakable_cudagraph.BreakableCUDAGraphCapture._tls", "cleared after a failure"),
    ReliedOn(f"{_RUNNER}.states.RequestState", "names the requests", attributes=("req_id_to_index",)),
    ReliedOn(
        f"{_RUNNER}.eplb_utils.EPLBController",
        "runs EPLB once a model is registered",
        attributes=("_has_registered_models",),
    ),
    ReliedOn("vllm.v1.worker.gpu_worker.Worker._make_model_runner", "overridden: creates our EPLB state", ("self",)),
    ReliedOn(
        "vllm.v1.worker.gpu_worker.Worker.initialize_from_config",
        "extended: runs after the caches exist",
        ("self", "kv_cache_config"),
    ),
    ReliedOn(f"{_WORKER}.utils.KVBlockZeroer.zero_block_ids", "FiniteBlocks replaces it", ("self", "block_ids")),
    ReliedOn(f"{_WORKER}.utils.KVBlockZeroer.warmup", "FiniteBlocks replaces it", ("self", "num_kv_blocks")),
    ReliedOn(
        "vllm.v1.core.sched.output.SchedulerOutput",
        "lists the blocks that a model runner zeroes before the step",
        attributes=("new_block_ids_to_zero",),
    ),
    ReliedOn(
        "vllm.v1.kv_cache_interface.KVCacheConfig",
        "indicates whether vLLM clears blocks itself",
        attributes=("needs_kv_cache_zeroing",),
    ),
    ReliedOn(
        "vllm.model_executor.layers.attention.attention.Attention",
        "holds a layer's cache, its dtype, and the values by which FlashAttention selects tiles",
        attributes=("head_size", "impl", "kv_cache", "kv_cache_dtype", "sliding_window"),
    ),
    ReliedOn(
        "vllm.v1.attention.backends.flash_attn.FlashAttentionImpl",
        "a layer's FlashAttention version",
        attributes=("vllm_flash_attn_version",),
    ),
    ReliedOn(
        "vllm.model_executor.determinism.batch_invariant.pin_nccl_env",
        "a no-op while a GPU worker enters batch-invariant mode",
        ("pins",),
    ),
)
