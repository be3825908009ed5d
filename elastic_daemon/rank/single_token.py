"""A step of one token, in layers that keep the tokens of a rank shared out among its processes.

Those of DeepSeek-V3 and its kin tell a part of a step from the whole by the number of rows. A single token has one row
either way, which in all processes but the first is a filling. These would then compute their heads of attention for the
filling, and the text would be wrong (https://github.com/vllm-project/vllm/issues/50154). So after each such layer all
processes get the token.
"""

from __future__ import annotations

from typing import Any

import torch
from vllm.distributed.communication_op import tensor_model_parallel_all_gather


def keep_whole(model: torch.nn.Module) -> None:
    """Of a model that is built for several processes."""
    from vllm.model_executor.models.deepseek_v2 import DeepseekV2DecoderLayer  # other ranks can do without it

    for layer in model.modules():
        if isinstance(layer, DeepseekV2DecoderLayer) and layer.use_sequence_parallel_moe:
            layer.register_forward_hook(_gather, with_kwargs=True)


def _gather(
    _: torch.nn.Module, arguments: tuple[Any, ...], options: dict[str, Any], outputs: tuple[torch.Tensor, ...]
) -> tuple[torch.Tensor, ...]:
    positions = arguments[0] if arguments else options["positions"]
    if len(positions) != 1:
        return outputs
    return tensor_model_parallel_all_gather(torch.cat(outputs), 0).split(1)[: len(outputs)]
