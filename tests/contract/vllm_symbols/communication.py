"""vLLM symbols that the daemon relies on: groups and collectives."""

from elastic_daemon.vllm_compat.versions import V0_32, V0_36
from tests.contract.vllm_symbols.relied_on import ReliedOn, since_0_36

_GROUPS = "vllm.distributed.parallel_state"
_TORCH = "torch._C._distributed_c10d"
_OF_A_LAYER = ("self", "positions", "hidden_states", "residual", "llama_4_scaling")

COMMUNICATION = (
    ReliedOn(
        f"{_GROUPS}._replace_active_groups",
        "installs our groups",
        ("world", "dp", "ep", "eplb", "node_count"),
    ),
    ReliedOn(f"{_GROUPS}.get_world_group", "stays local to the rank", ()),
    ReliedOn(f"{_GROUPS}.get_pcp_group", "of size one", ()),
    ReliedOn(f"{_GROUPS}.get_tp_group", "of size one, or ours", ()),
    ReliedOn(f"{_GROUPS}._TP", "replaced for TP ranks"),
    ReliedOn(f"{_GROUPS}.GroupCoordinator.all_gather", "forwards its arguments by position", ("self", "input_", "dim")),
    ReliedOn(
        f"{_GROUPS}.GroupCoordinator.all_reduce",
        "all-reduces if the group has more than one member",
        ("self", "input_"),
    ),
    ReliedOn(
        "vllm.config.ParallelConfig.use_sequence_parallel_moe",
        "models read it once to enable sequence parallelism, with both TP and DP",
    ),
    ReliedOn(
        "vllm.model_executor.models.deepseek_v2.DeepseekV2DecoderLayer",
        "mistakes its shard of a single token for the whole, so it is given the whole",
        attributes=("use_sequence_parallel_moe",),
        until=V0_32,
    ),
    *since_0_36(
        ReliedOn(
            "vllm.model_executor.models.deepseek_v2.DeepseekV2DecoderLayer.forward",
            "its positions identify a single-token step",
            _OF_A_LAYER,
        ),
        why="receives the sequence-parallel flag",
        parameters=(*_OF_A_LAYER, "input_is_sequence_parallel"),
    ),
    ReliedOn(
        "vllm.config.PassConfig.default_fi_allreduce_fusion_max_size_mb",
        "replaced: models query it before a peer-memory all-reduce",
        (),
    ),
    ReliedOn(
        "vllm.config.AttentionConfig", "disabled for the same reason", attributes=("sparse_mla_shard_q",), since=V0_36
    ),
    ReliedOn(f"{_GROUPS}.get_ep_group", "ours", ()),
    ReliedOn(
        f"{_GROUPS}.GroupCoordinator",
        "base of EpochGroup, which sets all of this itself",
        attributes=(
            "cpu_group",
            "device",
            "device_communicator",
            "device_group",
            "local_rank",
            "mq_broadcaster",
            "rank",
            "rank_in_group",
            "ranks",
            "unique_name",
            "use_cpu_custom_send_recv",
            "use_custom_op_call",
            "world_size",
        ),
    ),
    ReliedOn(
        f"{_GROUPS}.GroupCoordinator.graph_capture",
        "overridden: vLLM's needs its own communicator, and ours is never captured here",
        ("self", "graph_capture_context"),
    ),
    ReliedOn(f"{_GROUPS}.GroupCoordinator.destroy", "overridden: the epoch's group owns all resources", ("self",)),
    ReliedOn(
        f"{_GROUPS}.GroupCoordinator.dispatch",
        "forwards its arguments by position to EpochCommunicator.dispatch",
        ("self", "hidden_states", "topk_weights", "topk_ids", "is_sequence_parallel", "extra_tensors"),
    ),
    ReliedOn(
        f"{_GROUPS}.GroupCoordinator.combine",
        "forwards its arguments by position to EpochCommunicator.combine",
        ("self", "hidden_states", "is_sequence_parallel"),
    ),
    ReliedOn("vllm.forward_context.ForwardContext", "tokens of each rank", attributes=("dp_metadata",)),
    ReliedOn("vllm.forward_context.DPMetadata.get_chunk_sizes_across_dp_rank", "tokens of each rank", ("self",)),
    ReliedOn(f"{_TORCH}.ProcessGroup._allgather_base", "dispatch"),
    ReliedOn(f"{_TORCH}.ProcessGroup.allgather", "dispatch, with parts of different sizes"),
    ReliedOn(f"{_TORCH}.ProcessGroup.reduce_scatter", "combine, with parts of different sizes"),
    ReliedOn(f"{_TORCH}.ProcessGroup.alltoall_base", "moves experts"),
    ReliedOn("torch._foreach_copy_", "copies transferred experts into their slots and updates the maps"),
    ReliedOn(f"{_TORCH}.ProcessGroup.allreduce", "all_reduce"),
    ReliedOn("vllm.third_party.pynvml.nvmlDeviceGetHandleByIndex", "replaced: skips lost GPUs", ("index",)),
    ReliedOn("vllm.third_party.pynvml.nvmlDeviceGetHandleByUUID", "replaced: skips lost GPUs", ("uuid",)),
    ReliedOn("torch.cuda._raw_device_count_nvml", "replaced: skips lost GPUs", ()),
    ReliedOn("torch.cuda._raw_device_uuid_nvml", "replaced: skips lost GPUs", ()),
)
