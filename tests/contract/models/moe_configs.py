"""A `FusedMoEConfig` for testing expert kernels without a model."""

import torch
from vllm.model_executor.layers.fused_moe import config as moe
from vllm.model_executor.layers.fused_moe.activation import MoEActivation

CHOSEN = 2


def made_for(position, members, slots, width, inner):
    """Return the config of the rank at `position`, with hidden size `width` and intermediate size `inner`."""
    parallel = moe.FusedMoEParallelConfig.make_no_parallel()
    parallel.dp_size = parallel.ep_size = members
    parallel.dp_rank = parallel.ep_rank = position
    return moe.FusedMoEConfig(
        num_experts=members * slots,
        experts_per_token=CHOSEN,
        hidden_dim=width,
        intermediate_size=inner,
        num_local_experts=slots,
        num_logical_experts=slots,
        activation=MoEActivation.SILU,
        device="cpu",
        routing_method=moe.RoutingMethodType.Default,
        moe_parallel_config=parallel,
        in_dtype=torch.bfloat16,
    )
