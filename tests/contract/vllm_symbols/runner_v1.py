"""vLLM symbols that the daemon relies on: model runner V1, which CPU ranks use too."""

from tests.contract.vllm_symbols.relied_on import ReliedOn

_WORKER = "vllm.v1.worker"

RUNNER_V1 = (
    ReliedOn(
        "vllm.platforms.cpu.CpuPlatform.register_triton_kernel_overrides",
        "called once before ranks are forked, and replaced: a rank would do it again",
        ("cls",),
    ),
    ReliedOn(
        f"{_WORKER}.gpu_model_runner.CachedRequestState",
        "patched: a resumed request starts with its output, and embeddings have a token",
        attributes=("generator", "output_token_ids", "sampling_params", "prompt_token_ids", "prompt_is_token_ids"),
    ),
    ReliedOn(
        f"{_WORKER}.gpu_model_runner.GPUModelRunner._execute_mm_encoder",
        "wrapped for batch invariance: encodes each image by itself",
    ),
    ReliedOn("vllm.v1.core.sched.output.strip_covered_mm_data", "replaced: the worker gets all images of a request"),
    ReliedOn(f"{_WORKER}.gpu_input_batch.CachedRequestState.__post_init__", "extended", ("self",)),
    ReliedOn(
        f"{_WORKER}.gpu_model_runner.GPUModelRunner._update_states",
        "called to forget all requests; extended: builds CachedRequestState, with a fresh generator",
        ("self", "scheduler_output"),
    ),
    ReliedOn(
        f"{_WORKER}.gpu_model_runner.GPUModelRunner._preprocess",
        "extended: with adapters it embeds all positions by `is_token_ids`, and writes to `inputs_embeds`",
        ("self", "scheduler_output", "num_input_tokens", "intermediate_tensors"),
    ),
    ReliedOn(
        f"{_WORKER}.kv_connector_model_runner_mixin.KVConnectorModelRunnerMixin.maybe_get_kv_connector_output",
        "extended: skipped in steps that load nothing from the KV pool",
        ("scheduler_output", "defer_finalize"),
    ),
    ReliedOn(
        f"{_WORKER}.gpu_model_runner.GPUModelRunner.sample_tokens",
        "extended: draws from the generators of the batch",
        ("self", "grammar_output"),
    ),
    ReliedOn(
        f"{_WORKER}.gpu_model_runner.GPUModelRunner._sample",
        "extended: requested token ids get their logprobs separately",
        ("self", "logits", "spec_decode_metadata"),
    ),
    ReliedOn(
        "vllm.v1.sample.sampler.Sampler.gather_logprobs",
        "extended: requested token ids replace the top tokens, after the sampled one",
        ("logprobs", "num_logprobs", "token_ids"),
    ),
    ReliedOn(
        f"{_WORKER}.gpu_model_runner.GPUModelRunner",
        "reports the tokens to discard; drops its draft tokens",
        attributes=(
            "_draft_prob_req_ids",
            "_draft_probs",
            "_draft_token_ids",
            "_draft_token_req_ids",
            "discard_request_mask",
            "drafter",
        ),
    ),
    ReliedOn(
        f"{_WORKER}.gpu_input_batch.InputBatch",
        "drops the sampling state of a step in flight; holds each row's generator",
        attributes=(
            "async_copy_ready_event",
            "generators",
            "num_reqs",
            "prev_req_id_to_index",
            "prev_sampled_token_ids",
            "sampled_token_ids_cpu",
            "sampling_metadata",
        ),
    ),
    ReliedOn(
        f"{_WORKER}.cpu_model_runner.CPUModelRunner",
        "base of ElasticCPUModelRunner",
        attributes=(
            "device",
            "eplb_state",
            "execute_model_state",
            "input_batch",
            "model",
            "model_config",
            "parallel_config",
            "requests",
        ),
    ),
    ReliedOn(
        f"{_WORKER}.cpu_model_runner.CPUModelRunner.load_model",
        "overridden: loads the planned experts and enables EPLB",
        ("self", "load_dummy_weights"),
    ),
    ReliedOn(
        f"{_WORKER}.cpu_worker.CPUWorker",
        "base of ElasticCPUWorker",
        attributes=("distributed_init_method", "local_rank", "model_config", "model_runner", "parallel_config", "rank"),
    ),
    ReliedOn(f"{_WORKER}.cpu_worker.CPUWorker.init_device", "overridden: groups of this rank alone", ("self",)),
    ReliedOn(
        "vllm.v1.sample.sampler.batched_count_greater_than",
        "replaced by its compiled version, so that nothing compiles within a step",
        ("x", "values"),
    ),
    ReliedOn(
        "vllm.v1.sample.thinking_budget_state.ThinkingBudgetStateHolder._update_think_state",
        "extended in a replacement class: replays a resumed request's output",
        ("self", "state"),
    ),
    ReliedOn(
        "vllm.v1.sample.thinking_budget_state.ThinkingBudgetStateHolder.sync_batch",
        "extended: rows of `_state` move by process_dict_updates",
        ("self", "batch_update"),
    ),
    ReliedOn(
        "vllm.v1.sample.logits_processor.builtin.process_dict_updates",
        "called to move rows",
        ("req_entries", "batch_update", "new_state"),
    ),
    ReliedOn(
        "vllm.v1.sample.logits_processor.interface.BatchUpdate", "split", attributes=("added", "moved", "removed")
    ),
    ReliedOn(
        "vllm.v1.sample.rejection_sampler.expand_batch_to_tokens",
        "replaced on CPU, where its kernel writes to a copy",
        ("x", "cu_num_tokens", "num_tokens", "replace_from", "replace_to"),
    ),
    ReliedOn(
        "vllm.v1.sample.rejection_sampler.apply_top_k_top_p",
        "replaced on CPU, where it fails in a step without drafts",
        ("logits", "k", "p"),
    ),
    ReliedOn("vllm.v1.sample.rejection_sampler.rejection_sample", "wrapped on CPU, where it may accept a draft of -1"),
    ReliedOn(
        "vllm.v1.sample.rejection_sampler.generate_uniform_probs",
        "temporarily changed: no random number is drawn for it",
    ),
    ReliedOn(
        "vllm.v1.sample.ops.topk_topp_sampler.TopKTopPSampler.forward_cpu",
        "takes one integer from a generator for a token, or noise in float64",
        ("self", "logits", "generators", "k", "p"),
    ),
    ReliedOn(
        "vllm.v1.sample.ops.topk_topp_sampler.random_sample",
        "takes exponential noise from a generator, one value for each entry of the vocabulary",
        ("probs", "generators", "use_fp64_gumbel"),
    ),
    ReliedOn(
        "vllm.config.ModelConfig", "the random draw for one token", attributes=("get_vocab_size", "use_fp64_gumbel")
    ),
)
