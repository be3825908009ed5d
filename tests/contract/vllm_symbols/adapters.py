"""What is relied on of LoRA adapters."""

from __future__ import annotations

from elastic_daemon.vllm_compat.versions import V0_35, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_35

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
        "is set where an adapter changes the embedding or the head",
        since=V0_35,
    ),
    ReliedOn(
        "vllm.config.LoRAConfig.validate_prompt_logprobs",
        "replaced then: prompts are scored with their adapters",
        ("self", "params"),
        since=V0_35,
    ),
    ReliedOn(
        f"{_LORA}.peft_helper.PEFTHelper.from_local_dir",
        "reads the configuration of an adapter",
        ("cls", "lora_path", "max_position_embeddings"),
    ),
    ReliedOn(
        f"{_LORA}.peft_helper.PEFTHelper.validate_legal", "says what vLLM cannot do of it", ("self", "lora_config")
    ),
    *since_0_35(
        ReliedOn(
            f"{_LORA}.lora_model.LoRAModel.from_lora_tensors", "makes an adapter of tensors in memory", _OF_TENSORS
        ),
        parameters=(*_OF_TENSORS, "expected_lora_modules", "unsupported_lora_modules", "moe_ep_spec"),
    ),
    ReliedOn(
        f"{_LORA}.lora_model.LoRAModel._should_skip_module",
        "tells parts of a checkpoint that vLLM does not load",
        ("module_name", "skip_prefixes"),
    ),
    ReliedOn(
        f"{_LORA}.worker_manager.LRUCacheWorkerLoRAManager",
        "base of RankAdapters",
        attributes=("_adapter_manager", "lora_config", "vocab_size"),
    ),
    ReliedOn(f"{_LORA}.worker_manager.LRUCacheWorkerLoRAManager._manager_cls", "replaced: leaves experts alone"),
    ReliedOn(
        f"{_LORA}.worker_manager.LRUCacheWorkerLoRAManager.create_lora_manager",
        "extended: tries all adapters",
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
        "extended: experts are left out of what it goes by, and layers on CPU get a slot more",
        ("self",),
    ),
    ReliedOn(f"{_LORA}.model_manager.LoRAModelManager.lora_slots", "says how many slots it gives to layers"),
    ReliedOn(
        "vllm.model_executor.layers.attention.mla_attention.MLAAttention",
        "takes the weights of a layer past its adapters",
        attributes=("kv_b_proj",),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager._set_adapter_mapping",
        "extended: tells the adapters of a process's own part of the tokens, too",
        ("self", "mapping"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager",
        "has what these kernels are made and told with",
        attributes=("lora_index_to_id", "max_num_batched_tokens", "max_num_seqs", "modules", "vocab_size"),
    ),
    ReliedOn(
        f"{_LORA}.model_manager.LoRAModelManager",
        "names the parts of a layer that is made of several; a part may come twice",
        attributes=("packed_modules",),
    ),
    ReliedOn(f"{_LORA}.lora_model.LoRAModel", "has what an adapter changes, by layer", attributes=("loras",)),
    ReliedOn(
        "vllm.model_executor.models.utils.WeightsMapper",
        "tells weights that are loaded into several parts of a layer",
        attributes=("orig_to_new_stacked",),
    ),
    ReliedOn(
        "vllm.model_executor.models.utils.WeightsMapper.apply_list",
        "tells the layer that a tensor of the checkpoint is for",
        ("self", "values"),
    ),
    ReliedOn(
        "vllm.model_executor.models.llama4.Llama4ForCausalLM.permute_qk_weight_for_rotary",
        "puts the rows of an adapter in the order of those of the weight",
        ("self", "name", "loaded_weight"),
    ),
    ReliedOn(
        f"{_LORA}.layers.base_linear.BaseLinearLayerWithLoRA.set_mapping",
        "gives a layer its kernels for adapters, whose place ours take",
        ("self", "punica_wrapper"),
    ),
    ReliedOn(
        f"{_LORA}.layers.base_linear.BaseLinearLayerWithLoRA",
        "watched for a step: who takes its weight has to take its adapters too",
        attributes=("lora_b_stacked",),
    ),
    ReliedOn(f"{_LORA}.layers.base_linear.BaseLinearLayerWithLoRA.weight", "the same"),
    ReliedOn(
        f"{_LORA}.layers.LoRAMapping",
        "says which adapter each token has",
        ("index_mapping", "prompt_mapping", "is_prefill", "type"),
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.token_lora_indices",
        "says for how many tokens these kernels know adapters",
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.add_lora_linear",
        "extended: goes by the tokens that a layer gets",
        ("self", "y", "x", "lora_a_stacked", "lora_b_stacked", "scale", "output_slices", "buffer", "kwargs"),
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.update_metadata",
        "tells them the adapters",
        ("self", "mapping", "lora_index_to_id", "max_loras", "vocab_size", "kwargs"),
    ),
    ReliedOn(
        f"{_LORA}.layers.LogitsProcessorWithLoRA",
        "the adapted head, which gets other kernels for prompts",
    ),
    ReliedOn(
        f"{_LORA}.punica_wrapper.punica_base.PunicaWrapperBase.add_lora_logits",
        "replaced for the tokens of prompts",
        ("self", "y", "x", "lora_a_stacked", "lora_b_stacked", "scale", "buffer", "kwargs"),
    ),
    ReliedOn(
        "vllm.model_executor.models.utils.sequence_parallel_chunk_impl",
        "shares tokens out before an expert layer: equal parts, the last ones filled up",
        ("x",),
    ),
    ReliedOn(
        "vllm.model_executor.layers.linear.QKVParallelLinear",
        "counts keys and values for each process that has them",
        attributes=("head_size", "total_num_heads", "total_num_kv_heads", "v_head_size"),
    ),
    ReliedOn(f"{_LORA}.utils._all_lora_classes", "know which layers can be adapted"),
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
        f"{_RUNNER}.load_lora_model", "overridden: takes our adapters", ("self", "model", "vllm_config", "device")
    ),
    ReliedOn(
        f"{_RUNNER}.maybe_dummy_run_with_lora",
        "extended: a step without requests drops no adapter",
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
        "called in its place",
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
