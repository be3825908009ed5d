"""What a rank is told before it exists, and how core and worker of a rank share one process."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torch.distributed import DistStoreError
from vllm.config import VllmConfig, get_current_vllm_config
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat.checkpoint.identity import CheckpointIdentity
from elastic_daemon.vllm_compat.lora import LoRAAdapter


@dataclass(frozen=True)
class RankPlan:
    """Where a rank will be, and which expert slots it fills at its start.

    `gpu`: index of its device among those that its process sees, 0 on CPU. `checkpoint`: what it has to find where the
    model is; None where that is a commit of the hub. `on_progress`: called for each tensor and kernel of its start,
    and as loads of experts get on.
    `adapters`: those that it serves beside the model. `shard`: which of the rank's `shards` processes this is.
    `followers`: descriptors by which the first of them, which has the engine core, tells the others what to do.
    `on_failure`: called with the `Failure` of one of these, in a thread of its own. `incarnation`: the number of
    this start among those of all ranks, from 1.
    """

    rank: int
    members: tuple[int, ...]
    slots: int
    scratch_dir: str
    device_index: int = 0
    checkpoint: CheckpointIdentity | None = None
    on_progress: Callable[[], None] = lambda: None
    adapters: tuple[LoRAAdapter, ...] = field(default=(), repr=False)
    shard: int = 0
    shards: int = 1
    tp_worker_fds: tuple[int, ...] = ()
    on_failure: Callable[[Any], None] = lambda failure: None
    incarnation: int = 1

    @property
    def slots_per_shard(self) -> int:
        """Of the rank's slots, those of this process."""
        return self.slots // self.shards

    @property
    def position(self) -> int:
        return self.members.index(self.rank)


class AdditionalConfig(dict[str, Any]):
    """vLLM's `additional_config`, by which a plan reaches all parts of a rank. Flags such as `--gdn-prefill-backend`
    travel in it too, and layers look for them only in a dictionary."""

    def __init__(self, plan: RankPlan, options: Mapping[str, Any]) -> None:
        super().__init__(options, elastic=True)  # so that ranks share no compiled code with stock vLLM
        self.plan = plan

    def compute_hash(self) -> str:
        """For vLLM's cache of compiled code, which ranks share. The planned size is in its key by other fields.

        Without this method a copy of the configuration would get a plain dictionary.
        """
        return repr(sorted(self.items()))

    def compile_factors(self) -> str:
        """What vLLM 0.35 asks for in its place."""
        return self.compute_hash()


def set_rank_plan(config: VllmConfig, plan: RankPlan) -> None:
    config.additional_config = AdditionalConfig(plan, config.additional_config)


def get_rank_plan(config: VllmConfig) -> RankPlan:
    additional = config.additional_config
    assert isinstance(additional, AdditionalConfig)
    return additional.plan


def verify_checkpoint_file(path: str) -> None:
    """Raises CheckpointChanged when a file of the checkpoint is not the one that this rank has loaded.

    That of a model which only drafts tokens may be any.

    To be called before and after it is read. Needs the current vLLM config to be set.
    """
    additional = get_current_vllm_config().additional_config
    known = additional.plan.checkpoint if isinstance(additional, AdditionalConfig) else None
    if known is not None and os.path.dirname(path) == known.directory:
        known.verify_file(path)


class LocalExecutor(UniProcExecutor):
    """Core and worker in one process. The rank's own torch group meets in a file: nothing listens on TCP.

    `before_step`: called with what a step is to compute, before it does.
    """

    before_step: Callable[[SchedulerOutput], None] | None = None

    def __init__(self, vllm_config: VllmConfig) -> None:
        try:
            super().__init__(vllm_config)
        except DistStoreError as error:  # it names no file
            directory = os.path.realpath(get_rank_plan(vllm_config).scratch_dir)
            raise StartError(f"cannot write to {directory} in the runtime directory: {error}") from error

    def execute_model(self, scheduler_output: SchedulerOutput, non_block: bool = False) -> Any:
        if self.before_step is not None:
            self.before_step(scheduler_output)
        return super().execute_model(scheduler_output, non_block)

    def _distributed_args(self) -> tuple[str, int, int]:
        path = Path(get_rank_plan(self.vllm_config).scratch_dir, f"torch-{os.getpid()}")
        return f"file://{path}", 0, 0
