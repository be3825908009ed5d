"""vLLM symbols that the daemon relies on: load balancing of experts."""

from tests.contract.vllm_symbols.relied_on import ReliedOn

_EPLB = "vllm.distributed.eplb"

LOAD_BALANCING = (
    ReliedOn(
        f"{_EPLB}.eplb_state.EplbState",
        "base of ElasticEplbState",
        attributes=(
            "device",
            "expert_load_window_size",
            "expert_load_window_step",
            "expert_rearrangement_step",
            "is_async",
            "model_states",
            "parallel_config",
        ),
    ),
    ReliedOn(f"{_EPLB}.eplb_state.EplbState.__init__", "called", ("self", "parallel_config", "device")),
    ReliedOn(f"{_EPLB}.eplb_state.EplbState.add_model", "called once", ("self", "model", "model_config", "model_name")),
    ReliedOn(f"{_EPLB}.eplb_state.EplbState.step", "overridden: not while a rank warms up"),
    ReliedOn(
        f"{_EPLB}.eplb_state.EplbState.rearrange",
        "overridden: layer by layer",
        ("self", "is_profile", "rank_mapping", "use_last_expert_load"),
    ),
    ReliedOn(
        f"{_EPLB}.eplb_state.EplbState.build_initial_global_physical_to_logical_map",
        "the first E physical ids equal the logical ids, by which weight loaders look up slots",
        ("num_routed_experts", "num_redundant_experts"),
    ),
    ReliedOn(
        f"{_EPLB}.eplb_state.EplbState._propagate_shared_tensors",
        "layers share the recording flag and token counts",
        ("self", "model", "num_unpadded_tokens_tensors"),
    ),
    ReliedOn(
        f"{_EPLB}.eplb_state.EplbState._update_layer_should_record", "sets the recording flag", ("self", "log_stats")
    ),
    ReliedOn(f"{_EPLB}.eplb_state.EplbState._allreduce_list", "sums loads over ranks", ("self", "tensor_list")),
    ReliedOn(
        f"{_EPLB}.eplb_state.EplbModelState",
        "maps and counters are replaced when the group is resized",
        attributes=(
            "communicator",
            "expert_buffer",
            "expert_load_pass",
            "expert_load_pass_buffer",
            "expert_load_window",
            "last_expert_load",
            "logical_replica_count",
            "logical_to_physical_map",
            "model",
            "num_unpadded_tokens_tensors",
            "physical_to_logical_map",
            "physical_to_logical_map_buffer",
        ),
    ),
)
