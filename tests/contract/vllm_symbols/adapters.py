"""vLLM symbols that the daemon relies on: LoRA adapters."""

from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_LORA = "vllm.lora"
_RUNNER = "vllm.v1.worker.lora_model_runner_mixin.LoRAModelRunnerMixin"
_OF_TENSORS = (
    "cls",
    "lora_model_id",
    "tensors",
    "peft_helper",
    "device",
    "dtype",
    "model_vocab_size",
    "weights_mapper",
    "skip_prefixes",
)

ADAPTERS = (
    ReliedOn(
        f"{_LORA}.dp_manager.resolve_dp_lora_mode",
        "replaced: ranks need not hold the same adapters",
        ("lora_config", "parallel_config"),
        since=V0_36,
    ),
    ReliedOn(
        "vllm.config.LoRAConfig.enable_embedding_modules",
        "set if an adapter changes the embedding or the LM head",
        since=V0_36,
    ),
    ReliedOn(
        "vllm.config.LoRAConfig.validate_prompt_logprobs",
        "replaced in that case, so that prompt logprobs use the adapter",
        ("self", "params"),
        since=V0_36,
    ),
    ReliedOn(
        f"{_LORA}.peft_helper.PEFTHelper.from_local_dir",
        "reads the configuration of an adapter",
        ("cls", "lora_path", "max_position_embeddings"),
    ),
    ReliedOn(
        f"{_LORA}.peft_helper.PEFTHelper.validate_legal",
        "rejects adapter features that vLLM does not support",
        ("self", "lora_config"),
    ),
    *since_0_36(
        ReliedOn(
            f"{_LORA}.lora_model.LoRAModel.from_lora_tensors", "builds an adapter from tensors in memory", _OF_TENSORS
        ),
        parameters=(*_OF_TENSORS, "expected_lora_modules", "unsupported_lora_modules", "moe_ep_spec"),
    ),
    ReliedOn(
        f"{_LORA}.lora_model.LoRAModel._should_skip_module",
        "identifies checkpoint tensors that vLLM does not load",
        ("module_name", "skip_prefixes"),
    ),
    ReliedOn(
        f"{_LORA}.worker_manager.LRUCacheWorkerLoRAManager",
        "base of RankAdapters",
        attributes=("_adapter_manager", "lora_config", "vocab_size"),
    ),
    ReliedOn(f"{_LORA}.worker_manager.LRUCacheWorkerLoRAManager._manager_cls", "replaced: excludes experts"),
    ReliedOn(
        f"{_LORA}.worker_manager.LRUCacheWorkerLoRAManager.create_lora_manager",
        "extended: validates all adapters",
        ("self", "model", "vllm_config"),
    ),
    ReliedOn(
        f"{_LORA}.worker_manager.WorkerLoRAManager._load_adapter",
        "overridden: adapters come from memory",
        ("self", "lora_request"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LRUCacheLoRAModelManager",
        "base of DenseLayers",
        attributes=("device", "model", "supported_lora_modules"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager._create_lora_modules",
        "extended: excludes experts, and adds a slot on CPU",
        ("self",),
    ),
    ReliedOn(f"{_LORA}.model_manager.LoRAModelManager.lora_slots", "the number of adapter slots per layer"),
    ReliedOn(
        "vllm.model_executor.layers.attention.mla_attention.MLAAttention",
        "bypasses the adapters when it reads a layer's weights",
        attributes=("kv_b_proj",),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager._set_adapter_mapping",
        "extended: also maps adapters for a TP worker's own shard of the tokens",
        ("self", "mapping"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager",
        "holds the arguments of the LoRA kernels",
        attributes=("lora_index_to_id", "max_num_batched_tokens", "max_num_seqs", "modules", "vocab_size"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager",
        "names the parts of a packed layer; a part may repeat",
        attributes=("packed_modules",),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LRUCacheLoRAModelManager.activate_adapter",
        "extended: writes the LoRA slots, so it updates their checksums",
        ("self", "lora_id"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager._create_merged_loras_inplace",
        "packs an adapter that is tried, without evicting another",
        ("self", "lora_model"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager._get_lora_layer_weights",
        "finds a layer's part of an adapter that is tried",
        ("self", "lora_model", "module_name"),
    ),
    ReliedOn(
        "vllm.entrypoints.openai.models.serving.OpenAIServingModels",
        "its adapters are replaced by the catalog's",
        attributes=("lora_requests",),
    ),
    ReliedOn(f"{_LORA}.model_manager.LoRAModelManager.get_adapter", "finds an adapter by id", ("self", "adapter_id")),
    ReliedOn(
        f"{_LORA}.layers.base_linear.BaseLinearLayerWithLoRA",
        "holds the LoRA slots",
        attributes=("lora_a_stacked", "lora_b_stacked"),
    ),
    ReliedOn(f"{_LORA}.lora_model.LoRAModel", "holds an adapter's weights by layer", attributes=("loras",)),
    ReliedOn(
        "vllm.model_executor.models.utils.WeightsMapper",
        "identifies weights that load into several parts of a layer",
        attributes=("orig_to_new_stacked",),
    ),
    ReliedOn(
        "vllm.model_executor.models.utils.WeightsMapper.apply_list",
        "maps a checkpoint tensor to its layer",
        ("self", "values"),
    ),
    ReliedOn(
        "vllm.model_executor.models.llama4.Llama4ForCausalLM.permute_qk_weight_for_rotary",
        "reorders an adapter's rows to match the base weight",
        ("self", "name", "loaded_weight"),
    ),
    ReliedOn(
        f"{_LORA}.layers.base_linear.BaseLinearLayerWithLoRA.set_mapping",
        "sets a layer's LoRA kernels, which ours replace",
        ("self", "punica_wrapper"),
    ),
    ReliedOn(
        f"{_LORA}.layers.base_linear.BaseLinearLayerWithLoRA",
        "traced for one step: code that reads the weight must also apply its adapters",
        attributes=("lora_b_stacked",),
    ),
    ReliedOn(f"{_LORA}.layers.base_linear.BaseLinearLayerWithLoRA.weight", "as above"),
    ReliedOn(
        f"{_LORA}.layers.LoRAMapping",
        "maps each token to its adapter",
        ("index_mapping", "prompt_mapping", "is_prefill", "type"),
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.token_lora_indices",
        "the maximum number of tokens for the LoRA kernels",
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.add_lora_linear",
        "extended: uses the number of tokens that the layer receives",
        ("self", "y", "x", "lora_a_stacked", "lora_b_stacked", "scale", "output_slices", "buffer", "kwargs"),
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.update_metadata",
        "passes the adapter mapping to the kernels",
        ("self", "mapping", "lora_index_to_id", "max_loras", "vocab_size", "kwargs"),
    ),
    ReliedOn(
        f"{_LORA}.layers.LogitsProcessorWithLoRA",
        "the LM head with adapters, which uses other kernels for prompts",
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.add_lora_logits",
        "replaced for the tokens of prompts",
        ("self", "y", "x", "lora_a_stacked", "lora_b_stacked", "scale", "buffer", "kwargs"),
    ),
    ReliedOn(
        "vllm.model_executor.models.utils.sequence_parallel_chunk_impl",
        "shards tokens before an MoE layer into equal, padded parts",
        ("x",),
    ),
    ReliedOn(
        "vllm.model_executor.layers.linear.QKVParallelLinear",
        "counts replicated KV heads",
        attributes=("head_size", "total_num_heads", "total_num_kv_heads", "v_head_size"),
    ),
    ReliedOn(f"{_LORA}.utils._all_lora_classes", "the layer types that support LoRA"),
    ReliedOn(
        f"{_LORA}.utils.is_supported_lora_module",
        "as vLLM chooses the layers",
        ("module_name", "module", "supported_lora_modules"),
    ),
    ReliedOn(
        f"{_LORA}.utils.is_in_target_modules",
        "as vLLM reads --lora-target-modules",
        ("module_name", "target_modules", "packed_modules_mapping"),
    ),
    ReliedOn(f"{_LORA}.utils.parse_fine_tuned_lora_name", "which layer a tensor is for", ("name", "weights_mapper")),
    ReliedOn(
        f"{_RUNNER}.load_lora_model",
        "overridden: accepts in-memory adapters",
        ("self", "model", "vllm_config", "device"),
    ),
    ReliedOn(
        f"{_RUNNER}.maybe_dummy_run_with_lora",
        "extended: an empty step evicts no adapter",
        (
            "self",
            "lora_config",
            "num_scheduled_tokens",
            "num_sampled_tokens",
            "remove_lora",
            "num_active_loras",
            "mapping_type",
        ),
    ),
    ReliedOn(
        f"{_RUNNER}.maybe_select_dummy_loras",
        "called instead",
        (
            "self",
            "lora_config",
            "num_scheduled_tokens",
            "mapping_type",
            "num_sampled_tokens",
            "num_active_loras",
        ),
    ),
    ReliedOn(
        "vllm.v1.engine.core_client.AsyncMPClient.add_lora_async",
        "overridden: ranks have all adapters",
        ("self", "lora_request"),
    ),
)
