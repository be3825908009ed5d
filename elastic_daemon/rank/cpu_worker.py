"""The worker of a rank on CPU."""

from __future__ import annotations

import os
from collections.abc import Callable

import torch
from torch.distributed import Store
from vllm import envs
from vllm.platforms import current_platform
from vllm.utils.torch_utils import set_random_seed
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu_worker import init_worker_distributed_environment

from elastic_daemon.patches import batch_invariance, cpu
from elastic_daemon.rank.groups.epoch_groups import EpochConnections
from elastic_daemon.rank.groups.host_group import HostGroup
from elastic_daemon.rank.groups.sharded import ShardedConnections, ShardedGroups
from elastic_daemon.rank.heartbeat import Page
from elastic_daemon.rank.leading import LeadingWorker
from elastic_daemon.rank.runner_v1.cpu import ElasticCPUModelRunner
from elastic_daemon.rank.worker import ElasticWorker, alone
from elastic_daemon.vllm_compat.amx import ask_for_tiles


class ElasticCPUWorker(ElasticWorker, CPUWorker):
    """vLLM's CPU worker with groups that belong to an epoch."""

    def init_device(self) -> None:
        ask_for_tiles(self.model_config.dtype)
        cpu.install()
        if envs.VLLM_BATCH_INVARIANT:
            batch_invariance.install_on_cpu(self.vllm_config)
        self.device = torch.device("cpu")
        os.environ["VLLM_DIST_IDENT"] = f"elastic-{os.getpid()}"
        with alone(self.parallel_config):
            init_worker_distributed_environment(
                self.vllm_config,
                self.rank,
                self.distributed_init_method,
                self.local_rank,
                current_platform.dist_backend,
            )
        self.install_groups(self.device)
        set_random_seed(self.model_config.seed)
        self.model_runner = ElasticCPUModelRunner(self.vllm_config, self.device)

    def prove_step(self) -> None:
        super().prove_step()
        self.prove_adapters(1)

    def connect(
        self, store: Store, prefix: str, position: int, members: int, is_void: Callable[[], bool], page: Page
    ) -> EpochConnections:
        if isinstance(self.groups, ShardedGroups):
            return ShardedConnections(store, prefix, position, members, self.groups.shard, is_void, page)
        return HostGroup(store, prefix, position, members, is_void, page)


class LeadingCPUWorker(LeadingWorker, ElasticCPUWorker):
    """That of the core of a rank with several processes."""
