"""Derive one rank's `VllmConfig`, and list the values that must be equal on all ranks."""

import contextlib
import copy
import hashlib
from collections.abc import Iterator
from typing import Any

from vllm import envs
from vllm.config import CUDAGraphMode, ParallelConfig, VllmConfig

from elastic_daemon import patches
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.vllm_compat.config import multimodal
from elastic_daemon.vllm_compat.imports.gpuless import is_gpuless
from elastic_daemon.vllm_compat.kv_transfer import connectors
from elastic_daemon.vllm_compat.rank_plan import RankPlan, set_rank_plan
from elastic_daemon.vllm_compat.versions import get_vllm_version

TP_DRIVER_WORKER_CLASSES = {
    "cpu": "elastic_daemon.rank.worker.cpu.TPDriverCPUWorker",
    "cuda": "elastic_daemon.rank.worker.gpu.TPDriverGPUWorker",
}


def get_required_config(config: VllmConfig) -> tuple[tuple[str, str], ...]:
    """Return the values that all nodes must agree on, each under the name of the setting that controls it.

    Each node derives them from its own GPUs, environment and installation. They determine the sizes and types of
    collectives, so ranks that disagree would hang or compute garbage. A head without a GPU has no batch and graph
    sizes. It lists the rest, because its front end is built with them before any agent has joined.
    """
    scheduler, compilation = config.scheduler_config, config.compilation_config
    values: dict[str, object] = {
        "the version of vLLM": get_vllm_version(),
        "VLLM_BATCH_INVARIANT": int(envs.VLLM_BATCH_INVARIANT),
        "--dtype": str(config.model_config.dtype).removeprefix("torch."),
        "--max-model-len": config.model_config.max_model_len,
        "--enable-prefix-caching": config.cache_config.enable_prefix_caching,
        "--enable-chunked-prefill": scheduler.enable_chunked_prefill,
    }
    if config.speculative_config is not None:  # The default comes from the draft model's config.
        values["--speculative-config.num_speculative_tokens"] = config.speculative_config.num_speculative_tokens
    if (watermark := config.watermark_config) is not None:  # The key may come from a file. 16 bits do not leak it.
        values["a digest of the key of --watermark-config"] = hashlib.sha256(b"%d" % watermark.key).hexdigest()[:4]
    if not is_gpuless():
        values["--max-num-batched-tokens"] = scheduler.max_num_batched_tokens
        values["--max-num-seqs"] = scheduler.max_num_seqs
    if config.device_config.device_type != "cpu" and not is_gpuless():
        values["--compilation-config.cudagraph_mode"] = compilation.cudagraph_mode.name
        if compilation.cudagraph_mode != CUDAGraphMode.NONE:  # Each rank pads a step to its own next capture size.
            values["--cudagraph-capture-sizes"] = " ".join(map(str, compilation.cudagraph_capture_sizes))
    return tuple((name, str(value)) for name, value in values.items())


class RankConfig(VllmConfig):
    """A config whose copies pass vLLM's validation and keep the daemon's settings.

    Model code copies the config, for example for the language model inside a multimodal one. Each copy is validated
    again, and shares its sections with the original.
    """

    def __init__(self, **fields: Any) -> None:
        parallel, transfer = fields["parallel_config"], fields.get("kv_transfer_config")
        kernels = fields["kernel_config"]
        with contextlib.ExitStack() as stack:
            # Validation refuses EPLB on CPU and on a single rank.
            stack.enter_context(override_attrs(parallel, enable_eplb=False))
            stack.enter_context(override_attrs(parallel.eplb_config, num_redundant_experts=0))
            # It also disables the warm-up in eager mode and resets the connector, so these are restored on exit.
            stack.enter_context(override_attrs(kernels, enable_jit_warmup=kernels.enable_jit_warmup))
            if transfer is not None:
                stack.enter_context(override_attrs(transfer, kv_connector=transfer.kv_connector))
            super().__init__(**fields)


class RankParallelConfig(ParallelConfig):
    """Like `RankConfig`, for the parallel config, which vLLM 0.36 copies to name FlashInfer's autotuning cache."""

    def __init__(self, **fields: Any) -> None:
        with override_attrs(fields["eplb_config"], num_redundant_experts=0, communicator=None):
            super().__init__(**fields | {"enable_eplb": False})
        self.enable_eplb = fields["enable_eplb"]

    def compute_hash(self) -> Any:
        with self._without_group_size():
            return super().compute_hash()

    def compile_factors(self) -> Any:
        """The name of `compute_hash` in vLLM 0.36."""
        with self._without_group_size():
            return super().compile_factors()

    @contextlib.contextmanager
    def _without_group_size(self) -> Iterator[None]:
        """Keep the size out of the compile cache's key: a rank runs the same compiled code in groups of any size."""
        with override_attrs(self, data_parallel_size=0), override_attrs(self.eplb_config, num_redundant_experts=0):
            yield


def build_rank_config(config: VllmConfig, plan: RankPlan) -> VllmConfig:
    """Return an independent copy of the deployment's config for one rank."""
    rank_config = copy.deepcopy(config)
    parallel = rank_config.parallel_config
    patches.apply("config.rank_classes", rank_config, __class__=RankConfig)
    patches.apply("config.rank_classes", parallel, __class__=RankParallelConfig)
    set_rank_plan(rank_config, plan)
    connectors.assign_engine_id(rank_config)
    multimodal.disable_mm_processor_cache(rank_config)
    multimodal.keep_computed_mm_inputs()
    if plan.tp_worker_fds:
        parallel.worker_cls = TP_DRIVER_WORKER_CLASSES[rank_config.device_config.device_type]
    parallel.tensor_parallel_size = parallel.world_size = plan.shards  # May be smaller than configured.
    parallel.data_parallel_rank = parallel.data_parallel_index = plan.position
    parallel.data_parallel_rank_local = plan.device_index
    parallel.data_parallel_size = len(plan.members)
    physical_experts = plan.slots * len(plan.members)
    parallel.eplb_config.num_redundant_experts = physical_experts - rank_config.model_config.get_num_experts()
    return rank_config
