"""vLLM symbols that the daemon relies on: expert layers and the loading of their weights."""

from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_MOE = "vllm.model_executor.layers.fused_moe"
_LOADER = "vllm.model_executor.model_loader"
_INTERFACES = "vllm.model_executor.models.interfaces"
_OF_A_DISPATCH = (
    "moe",
    "quant_config",
    "routing_tables",
    "allow_new_interface",
    "use_monolithic",
    "all2all_manager",
    "input_dtype",
)

EXPERTS = (
    ReliedOn(
        f"{_MOE}.router.base_router.eplb_map_to_physical_and_record",
        "patched on CPU, where it is the identity",
        (
            "topk_ids",
            "expert_load_view",
            "logical_to_physical_map",
            "logical_replica_count",
            "record_enabled",
            "num_unpadded_tokens",
        ),
    ),
    ReliedOn(
        f"{_MOE}.router.base_router.BaseRouter._apply_eplb_mapping", "calls it by its global name", ("self", "topk_ids")
    ),
    ReliedOn(
        f"{_MOE}.experts.cpu_moe.CPUUnquantizedExperts.apply",
        "patched on CPU, where it ignores expert_map",
        (
            "self",
            "output",
            "hidden_states",
            "w1",
            "w2",
            "topk_weights",
            "topk_ids",
            "activation",
            "global_num_experts",
            "expert_map",
            "a1q_scale",
            "a2_scale",
            "workspace13",
            "workspace2",
            "expert_tokens_meta",
            "apply_router_weight_on_input",
        ),
    ),
    ReliedOn(
        f"{_MOE}.experts.triton_moe.TritonExperts.moe_sum",
        "patched for batch invariance, so that no rank rounds its partial sum",
        ("self", "input", "output", "topk_ids", "expert_map"),
    ),
    ReliedOn(
        f"{_MOE}.modular_kernel.FusedMoEKernelModularImpl._fused_experts",
        "wrapped in each layer and called by keyword: a kernel's only per-step view of its group",
        (
            *("self", "in_dtype", "a1q", "a1q_scale", "w1", "w2", "topk_weights", "topk_ids", "activation"),
            *("global_num_experts", "local_num_experts", "expert_map", "apply_router_weight_on_input"),
            *("expert_tokens_meta", "output_alias"),
        ),
    ),
    ReliedOn(
        "vllm.v1.worker.workspace.WorkspaceManager",
        "holds the kernels' workspace, which is replaced when the group grows",
        attributes=("_current_workspaces", "_persistent_resources", "is_locked", "lock", "unlock"),
    ),
    ReliedOn("vllm.v1.worker.workspace._manager", "the current workspace, which the audit replaces with its own"),
    ReliedOn(
        f"{_MOE}.moe_permute_unpermute.MoEPermuteScratch",
        "a resource that is replaced too: a dataclass created with no rows",
        attributes=("max_expanded_rows",),
    ),
    ReliedOn(
        f"{_MOE}.moe_permute_unpermute.MoEPermuteScratch.reserve", "allocates its rows", ("self", "expanded_rows")
    ),
    *(
        ReliedOn(
            f"{_MOE}.experts.{kernel}._get_permute_scratch",
            "marks a kernel that accepts only the expert count in its moe_config at this call",
            ("self",),
        )
        for kernel in (
            "cutlass_moe.CutlassExpertsFp8Base",
            "cutlass_moe.CutlassExpertsW4A8Fp8",
            "fused_humming_moe.HummingExpertsBase",
        )
    ),
    ReliedOn(
        f"{_MOE}.experts.fused_humming_moe.HummingIndexedExperts.prepare_humming_moe_kwargs",
        "marks the variant that accepts any expert count: it skips ids beyond its own",
    ),
    ReliedOn(
        f"{_MOE}.experts.trtllm_fp8_moe.TrtLlmFp8ExpertsModular",
        "receives a rounded expert count, which it passes to FlashInfer; it reads no expert map",
    ),
    ReliedOn(
        f"{_MOE}.experts.flashinfer_cutlass_moe.FlashInferExperts",
        "built for one rank and later given two; it passes that number to FlashInfer in each step",
        attributes=("ep_size",),
    ),
    ReliedOn(
        f"{_MOE}.experts.fallback.FallbackExperts",
        "may hold such a kernel",
        attributes=("experts", "fallback_experts"),
    ),
    *since_0_36(
        ReliedOn(
            f"{_MOE}.all2all_utils.maybe_make_prepare_finalize",
            "creates the dispatch of a rank that started alone",
            _OF_A_DISPATCH,
        ),
        parameters=(*_OF_A_DISPATCH, "expert_input_alignment"),
    ),
    ReliedOn(
        f"{_MOE}.modular_kernel.FusedMoEKernel",
        "its dispatch is replaced in that case",
        attributes=("fused_experts", "impl", "is_monolithic", "prepare_finalize"),
    ),
    ReliedOn(
        f"{_MOE}.routed_experts.RoutedExperts",
        "its slots are loaded one by one",
        attributes=(
            "expert_map_manager",
            "hidden_size",
            "intermediate_size_per_partition",
            "layer_name",
            "local_num_experts",
            "moe_config",
            "params_dtype",
            "quant_config",
            "quant_method",
        ),
    ),
    ReliedOn(
        f"{_MOE}.layer.FusedMoEFactory",
        "creates the MoE layers of all models; wrapped to enable EPLB for all",
    ),
    ReliedOn(
        f"{_MOE}.routed_experts.RoutedExperts.get_expert_weights",
        "lists the tensors that move with an expert",
        ("self",),
    ),
    ReliedOn(
        f"{_MOE}.routed_experts.RoutedExperts.forward_modular",
        "used to compare an expert's output across slots; wrapped to measure memory that grows with the group",
        ("self", "x", "topk_weights", "topk_ids", "shared_experts", "shared_experts_input"),
    ),
    ReliedOn(
        f"{_MOE}.routed_experts.RoutedExperts.weight_loader",
        "given to the parameters of a scratch layer",
        ("self", "param", "loaded_weight", "weight_name", "shard_id", "expert_id", "return_success"),
    ),
    ReliedOn(
        f"{_MOE}.routed_experts.RoutedExperts._map_global_expert_id_to_local_expert_id",
        "shadowed on the instance while loading: maps an expert to its slot",
        ("self", "expert_id"),
    ),
    ReliedOn(
        f"{_MOE}.routed_experts.RoutedExperts._get_quant_method",
        "the kernels of a scratch layer",
        ("self", "prefix", "quant_config", "moe_config"),
    ),
    ReliedOn(
        f"{_MOE}.fused_moe_method_base.FusedMoEMethodBase.create_weights",
        "the parameters of a scratch layer",
        (
            "self",
            "layer",
            "num_experts",
            "hidden_size",
            "intermediate_size_per_partition",
            "params_dtype",
            "extra_weight_attrs",
        ),
    ),
    ReliedOn(
        f"{_MOE}.expert_map_manager.ExpertMapManager",
        "has no expert map in a group of one, but its update needs one",
        attributes=("_expert_map",),
    ),
    ReliedOn(
        f"{_MOE}.runner.moe_runner.MoERunner",
        "what moe_layers holds",
        attributes=("layer_name", "moe_config", "routed_experts", "router"),
    ),
    ReliedOn(
        f"{_MOE}.moe_align_block_size.moe_align_block_size",
        "its row counts determine the warm-up steps",
        (
            "topk_ids",
            "block_size",
            "num_experts",
            "expert_map",
            "pad_sorted_ids",
            "ignore_invalid_experts",
            "return_scatter_idx",
        ),
    ),
    ReliedOn(
        f"{_MOE}.runner.moe_runner.MoERunner._set_moe_config", "the group size of an epoch", ("self", "new_moe_config")
    ),
    ReliedOn(f"{_MOE}.runner.moe_runner.MoERunner.update_expert_map", "the expert map for a new group", ("self",)),
    ReliedOn(
        f"{_MOE}.runner.moe_runner._moe_forward",
        "is vllm::moe_forward in a compiled model, which is split there: dispatch and combine are never captured",
    ),
    ReliedOn(f"{_MOE}.runner.moe_runner._moe_forward_shared", "is vllm::moe_forward_shared, likewise"),
    ReliedOn(
        f"{_MOE}.runner.moe_runner.MoERunner._forward_impl",
        "both ops look it up on the layer; its result is copied to where CUDA graphs read it",
    ),
    ReliedOn(
        f"{_MOE}.config.FusedMoEConfig",
        "replaced in every epoch; top-k determines the warm-up steps",
        attributes=(
            "elastic_ep_max_dp_size",
            "experts_per_token",
            "hidden_dim",
            "hidden_dim_unpadded",
            "intermediate_size_per_partition",
            "moe_parallel_config",
            "num_experts",
            "num_local_experts",
        ),
    ),
    ReliedOn(
        f"{_MOE}.config.FusedMoEParallelConfig.make",
        "the group size of an epoch",
        ("tp_size_", "pcp_size_", "dp_size_", "sp_size_", "vllm_parallel_config"),
    ),
    ReliedOn(
        f"{_INTERFACES}.MixtureOfExperts",
        "our only view of a model",
        attributes=(
            "expert_weights",
            "moe_layers",
            "num_expert_groups",
            "num_logical_experts",
            "num_moe_layers",
            "num_physical_experts",
        ),
    ),
    ReliedOn(
        f"{_INTERFACES}.MixtureOfExperts.set_eplb_state",
        "gives layers their expert maps",
        ("self", "expert_load_view", "logical_to_physical_map", "logical_replica_count"),
    ),
    ReliedOn(
        f"{_INTERFACES}.MixtureOfExperts.update_physical_experts_metadata",
        "if it is the protocol's default, the model does not support EPLB",
        ("self", "num_physical_experts", "num_local_physical_experts"),
    ),
    ReliedOn(f"{_INTERFACES}.get_mixture_of_experts_model", "finds the MoE part of a model", ("model",)),
    ReliedOn(
        f"{_LOADER}.base_loader.BaseModelLoader.load_model",
        "calls self.load_weights, which is shadowed on the instance",
        ("self", "vllm_config", "model_config", "prefix"),
    ),
    ReliedOn(
        f"{_LOADER}.default_loader.DefaultModelLoader.load_weights", "shadowed", ("self", "model", "model_config")
    ),
    ReliedOn(
        f"{_LOADER}.default_loader.DefaultModelLoader.get_all_weights",
        "shadowed: the last tensor that it yielded is the one being loaded",
        ("self", "model_config", "model"),
    ),
    ReliedOn(
        f"{_LOADER}.default_loader.DefaultModelLoader._prepare_weights",
        "finds the files of a checkpoint",
        ("self", "model_name_or_path", "subfolder", "revision", "fall_back_to_pt", "allow_patterns_overrides"),
    ),
)
