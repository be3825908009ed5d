"""A rank's start parameters, and the executor that runs its engine core and worker in one process."""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch.distributed import DistStoreError
from vllm.config import VllmConfig
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat.checkpoint.pinning import CheckpointIdentity
from elastic_daemon.vllm_compat.lora import LoRAAdapter


@dataclass(frozen=True)
class RankPlan:
    """The start parameters of one process of a rank."""

    rank: int
    members: tuple[int, ...]
    slots: int
    scratch_dir: str
    device_index: int = 0
    """The index among the devices visible to this process; 0 on CPU."""
    checkpoint: CheckpointIdentity | None = None
    """The files that the rank must find; None for a Hub commit."""
    on_progress: Callable[[], None] = lambda: None
    """Called for each tensor and kernel during startup, and during expert loads."""
    adapters: tuple[LoRAAdapter, ...] = field(default=(), repr=False)
    adapters_dir: str | None = None
    """Where the adapters that are loaded later appear, if any can be."""
    shard: int = 0
    shards: int = 1
    """The TP size. Shard 0 runs the engine core."""
    tp_worker_fds: tuple[int, ...] = ()
    """The sockets over which shard 0 sends commands to the TP workers."""
    on_failure: Callable[[Any], None] = lambda failure: None
    """Called on a separate thread with the `Failure` of a TP worker."""
    incarnation: int = 1
    integrity_checks: bool = False
    is_light: bool = False
    """Read only a few experts, and leave the rest to a respread."""

    @property
    def slots_per_shard(self) -> int:
        return self.slots // self.shards

    @property
    def position(self) -> int:
        return self.members.index(self.rank)


def supports_light_start(config: VllmConfig) -> bool:
    """Quantization can derive a layer's state from its experts, and no light start with it has been tested."""
    models = config.model_config, getattr(config.speculative_config, "draft_model_config", None)
    return config.parallel_config.enable_eplb and all(model is None or model.quantization is None for model in models)


class AdditionalConfig(dict[str, Any]):
    """vLLM's `additional_config`, extended to carry the plan to every component of a rank.

    It must remain a dict, because layers look up flags such as `--gdn-prefill-backend` in it.
    """

    def __init__(self, plan: RankPlan, options: Mapping[str, Any]) -> None:
        super().__init__(options, elastic=True)  # Keeps the compile cache separate from stock vLLM's.
        self.plan = plan

    def compute_hash(self) -> str:
        """Return the compile cache key, which excludes the plan so that ranks share compiled code.

        Without this method, copying the config would turn this object into a plain dict.
        """
        return repr(sorted(self.items()))

    def compile_factors(self) -> str:
        """Return the compile cache key, under the name that vLLM 0.36 uses."""
        return self.compute_hash()


def set_rank_plan(config: VllmConfig, plan: RankPlan) -> None:
    config.additional_config = AdditionalConfig(plan, config.additional_config)


def get_rank_plan(config: VllmConfig) -> RankPlan:
    additional = config.additional_config
    assert isinstance(additional, AdditionalConfig)
    return additional.plan


class LocalExecutor(UniProcExecutor):
    """Runs the engine core and the worker in one process. Rendezvous uses a file, so no TCP port is opened."""

    before_step: Callable[[SchedulerOutput], None] | None = None

    def __init__(self, vllm_config: VllmConfig) -> None:
        try:
            super().__init__(vllm_config)
        except DistStoreError as error:  # Its message does not name the file.
            directory = os.path.realpath(get_rank_plan(vllm_config).scratch_dir)
            raise StartError(f"cannot write to {directory} in the runtime directory: {error}") from error

    def execute_model(self, scheduler_output: SchedulerOutput, non_block: bool = False) -> Any:
        if self.before_step is not None:
            self.before_step(scheduler_output)
        return super().execute_model(scheduler_output, non_block)

    def _distributed_args(self) -> tuple[str, int, int]:
        path = Path(get_rank_plan(self.vllm_config).scratch_dir, f"torch-{os.getpid()}")
        return f"file://{path}", 0, 0
