"""The configuration of one rank.

What all ranks must have alike, and does not follow from flags alone: mostly the sizes and types of collectives.

Each host configures vLLM by its own GPU, environment and installation. Ranks that differ in one of these would exchange
different things: on GPUs they hang, or compute rubbish.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
from typing import Any

from vllm import envs
from vllm.config import CUDAGraphMode, ParallelConfig, VllmConfig

from elastic_daemon import patches
from elastic_daemon.vllm_compat import multimodal as pictures
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.kv_transfer import connectors as kv_connectors
from elastic_daemon.vllm_compat.overrides import override_attrs
from elastic_daemon.vllm_compat.rank_plan import RankPlan, set_rank_plan
from elastic_daemon.vllm_compat.versions import get_vllm_version


def get_required_config(config: VllmConfig) -> tuple[tuple[str, str], ...]:
    """By the name under which an operator makes them equal, and their values."""
    scheduler, compilation = config.scheduler_config, config.compilation_config
    found: dict[str, object] = {
        "the version of vLLM": get_vllm_version(),
        "VLLM_BATCH_INVARIANT": int(envs.VLLM_BATCH_INVARIANT),
        "--dtype": str(config.model_config.dtype).removeprefix("torch."),
        "--max-model-len": config.model_config.max_model_len,
        "--max-num-batched-tokens": scheduler.max_num_batched_tokens,
        "--max-num-seqs": scheduler.max_num_seqs,
    }
    if config.speculative_config is not None:  # by default it is in the configuration of the model that drafts
        found["--speculative-config.num_speculative_tokens"] = config.speculative_config.num_speculative_tokens
    if (mark := config.watermark_config) is not None:  # it may come from a file. So few bits give no key away
        found["a digest of the key of --watermark-config"] = hashlib.sha256(b"%d" % mark.key).hexdigest()[:4]
    if config.device_config.device_type != "cpu":
        found["VLLM_USE_V2_MODEL_RUNNER"] = int(not VLLM.uses_runner_v1(config))
        found["--compilation-config.cudagraph_mode"] = compilation.cudagraph_mode.name
        if compilation.cudagraph_mode != CUDAGraphMode.NONE:  # each rank pads a step to the next of its own sizes
            found["--cudagraph-capture-sizes"] = " ".join(map(str, compilation.cudagraph_capture_sizes))
    return tuple((name, str(value)) for name, value in found.items())


TP_DRIVER_WORKER_CLASSES = {
    "cpu": "elastic_daemon.rank.worker.cpu.TPDriverCPUWorker",
    "cuda": "elastic_daemon.rank.worker.gpu.TPDriverGPUWorker",
}
"""Of the first process of a rank that has several."""


class RankConfig(VllmConfig):
    """Code of models makes copies of it, as for the language model within one that reads pictures. Each is validated
    again, and shares its parts with the original."""

    def __init__(self, **fields: Any) -> None:
        parallel, transfer = fields["parallel_config"], fields.get("kv_transfer_config")
        kernels = fields["kernel_config"]
        with contextlib.ExitStack() as meanwhile:
            # vLLM believes that neither a CPU nor a rank without peers can balance experts.
            meanwhile.enter_context(override_attrs(parallel, enable_eplb=False))
            meanwhile.enter_context(override_attrs(parallel.eplb_config, num_redundant_experts=0))
            # It would leave out the warm-up of an eager rank.
            meanwhile.enter_context(override_attrs(kernels, enable_jit_warmup=kernels.enable_jit_warmup))
            if transfer is not None:  # it would put its own connector in place of ours
                meanwhile.enter_context(override_attrs(transfer, kv_connector=transfer.kv_connector))
            super().__init__(**fields)


class RankParallelConfig(ParallelConfig):
    """The same of this part. vLLM 0.36 makes a copy of it to name the cache of FlashInfer's tuning."""

    def __init__(self, **fields: Any) -> None:
        with override_attrs(fields["eplb_config"], num_redundant_experts=0, communicator=None):
            super().__init__(**fields | {"enable_eplb": False})
        self.enable_eplb = fields["enable_eplb"]


def build_rank_config(config: VllmConfig, plan: RankPlan) -> VllmConfig:
    """Independent of that of all others."""
    own = copy.deepcopy(config)
    patches.apply("config.rank_classes", own, __class__=RankConfig)
    patches.apply("config.rank_classes", own.parallel_config, __class__=RankParallelConfig)
    set_rank_plan(own, plan)
    kv_connectors.assign_engine_id(own)
    pictures.disable_mm_processor_cache(own)
    pictures.keep_computed_mm_inputs(config)
    if plan.tp_worker_fds:
        own.parallel_config.worker_cls = TP_DRIVER_WORKER_CLASSES[own.device_config.device_type]
    own.parallel_config.tensor_parallel_size = own.parallel_config.world_size = plan.shards  # perhaps fewer than usual
    own.parallel_config.data_parallel_rank = plan.position
    own.parallel_config.data_parallel_index = plan.position
    own.parallel_config.data_parallel_rank_local = plan.device_index
    own.parallel_config.data_parallel_size = len(plan.members)
    physical = plan.slots * len(plan.members)
    own.parallel_config.eplb_config.num_redundant_experts = physical - own.model_config.get_num_experts()
    return own
