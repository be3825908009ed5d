"""What can be served by ranks of several processes."""

from __future__ import annotations

from argparse import Namespace

import structlog
from vllm.config import PassConfig, VllmConfig

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.speculation import step_by_step

log = structlog.get_logger(__name__)

PROVEN = frozenset(
    {
        "AfmoeForCausalLM",
        "Cohere2MoeForCausalLM",
        "DeepseekV3ForCausalLM",
        "Ernie4_5_MoeForCausalLM",
        "ExaoneMoeForCausalLM",
        "Gemma4ForCausalLM",
        "Glm4MoeForCausalLM",
        "Glm4MoeLiteForCausalLM",
        "GptOssForCausalLM",
        "GraniteMoeForCausalLM",
        "GraniteMoeHybridForCausalLM",
        "HYV3ForCausalLM",
        "Lfm2MoeForCausalLM",
        "Llama4ForCausalLM",
        "MiMoV2FlashForCausalLM",
        "MixtralForCausalLM",
        "OlmoeForCausalLM",
        "Qwen2MoeForCausalLM",
        "Qwen3MoeForCausalLM",
        "Qwen3NextForCausalLM",
        "Step3p5ForCausalLM",
    }
)
"""Architectures that say the same with several processes a rank as with one: `tests/contract/test_sharded_ranks.py`
compares them."""
PROVEN_OF_TRANSFORMERS = frozenset({"Dots1ForCausalLM", "SolarOpenForCausalLM"})
"""Those that vLLM has no code for, and runs by that of transformers."""


def settle(args: Namespace, device: str) -> None:
    """Before vLLM makes its configuration: what the processes of a rank can do together."""
    if args.tensor_parallel_size == 1:
        return
    step_by_step(args, "processes of a rank compare their tokens after each step")
    if device != "cpu":  # or vLLM would count GPUs, which ranks may share; ours takes the place of this one
        args.distributed_executor_backend = "mp"
        _exchange_by_collectives(args)


def _exchange_by_collectives(args: Namespace) -> None:
    """Kernels of some models read the memory of the other processes, and wait for them there. No abort ends these, and
    a process is alone while its model is built. vLLM has plain collectives for where it cannot use them."""
    PassConfig.default_fi_allreduce_fusion_max_size_mb = staticmethod(dict)  # FlashInfer's, for no size of a group
    VLLM.shard_attention_by_heads(args)
    if args.enable_batch_sharded_sampling:
        args.enable_batch_sharded_sampling = False
        log.warning(
            "flag_replaced",
            flag="--enable-batch-sharded-sampling",
            instead="--no-enable-batch-sharded-sampling",
            reason="each process of a rank samples all tokens, and they compare them",
        )


def check(config: VllmConfig, *, experimental: bool) -> None:
    """Raises ConfigError for what is not proven to give the right tokens. `experimental`: on a GPU take all that vLLM
    can split."""
    size = config.parallel_config.tensor_parallel_size
    if size == 1:
        return
    flag = f"--tensor-parallel-size {size}"
    takes_all = experimental and config.device_config.device_type != "cpu"
    model = config.model_config
    of_transformers = model.using_transformers_backend()
    architecture = model.architectures[0] if of_transformers else model.architecture
    if architecture not in (PROVEN_OF_TRANSFORMERS if of_transformers else PROVEN) and not takes_all:
        code = " by the code of transformers" if of_transformers else ""
        raise ConfigError(f"{flag}: {architecture}{code} is not proven to give the same tokens as with 1")
