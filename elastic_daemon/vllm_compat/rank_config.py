"""The configuration of one rank."""

from __future__ import annotations

import contextlib
import copy
from typing import Any

from vllm.config import ParallelConfig, VllmConfig

from elastic_daemon import patches
from elastic_daemon.vllm_compat import kv_connectors, pictures
from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.rank_plan import RankPlan, give_plan

LEADING_WORKERS = {
    "cpu": "elastic_daemon.rank.cpu_worker.LeadingCPUWorker",
    "cuda": "elastic_daemon.rank.gpu_worker.LeadingGPUWorker",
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
            meanwhile.enter_context(changed(parallel, enable_eplb=False))
            meanwhile.enter_context(changed(parallel.eplb_config, num_redundant_experts=0))
            # It would leave out the warm-up of an eager rank.
            meanwhile.enter_context(changed(kernels, enable_jit_warmup=kernels.enable_jit_warmup))
            if transfer is not None:  # it would put its own connector in place of ours
                meanwhile.enter_context(changed(transfer, kv_connector=transfer.kv_connector))
            super().__init__(**fields)


class RankParallelConfig(ParallelConfig):
    """The same of this part. vLLM 0.36 makes a copy of it to name the cache of FlashInfer's tuning."""

    def __init__(self, **fields: Any) -> None:
        with changed(fields["eplb_config"], num_redundant_experts=0, communicator=None):
            super().__init__(**fields | {"enable_eplb": False})
        self.enable_eplb = fields["enable_eplb"]


def for_rank(config: VllmConfig, plan: RankPlan) -> VllmConfig:
    """Independent of that of all others."""
    own = copy.deepcopy(config)
    patches.apply("config.rank_classes", own, __class__=RankConfig)
    patches.apply("config.rank_classes", own.parallel_config, __class__=RankParallelConfig)
    give_plan(own, plan)
    kv_connectors.for_one_rank(own)
    pictures.keep_none(own)
    pictures.give_worker_all(config)
    if plan.followers:
        own.parallel_config.worker_cls = LEADING_WORKERS[own.device_config.device_type]
    own.parallel_config.tensor_parallel_size = own.parallel_config.world_size = plan.shards  # perhaps fewer than usual
    own.parallel_config.data_parallel_rank = plan.position
    own.parallel_config.data_parallel_index = plan.position
    own.parallel_config.data_parallel_rank_local = plan.gpu
    own.parallel_config.data_parallel_size = len(plan.members)
    physical = plan.slots * len(plan.members)
    own.parallel_config.eplb_config.num_redundant_experts = physical - own.model_config.get_num_experts()
    return own
