"""The worker of a CPU rank."""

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
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections
from elastic_daemon.rank.distributed.host_group import HostConnections
from elastic_daemon.rank.distributed.tp_groups import TPConnections, TPEpochGroups
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.tensor_parallel.driver import TPDriverWorker
from elastic_daemon.rank.worker.base import ElasticWorker, single_process_config
from elastic_daemon.rank.worker.runner_v1.cpu import ElasticCPUModelRunner
from elastic_daemon.vllm_compat.amx import enable_amx


class ElasticCPUWorker(ElasticWorker, CPUWorker):
    """vLLM's CPU worker with process groups that are rebound in each epoch."""

    def init_device(self) -> None:
        enable_amx(self.model_config.dtype)
        cpu.install()
        if envs.VLLM_BATCH_INVARIANT:
            batch_invariance.install_on_cpu(self.vllm_config)
        self.device = torch.device("cpu")
        os.environ["VLLM_DIST_IDENT"] = f"elastic-{os.getpid()}"
        with single_process_config(self.parallel_config):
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

    def verify_step(self) -> None:
        super().verify_step()
        self.verify_adapters(1)

    def connect(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        is_aborted: Callable[[], bool],
        page: HeartbeatPage,
    ) -> EpochConnections:
        if isinstance(self.groups, TPEpochGroups):
            return TPConnections(store, prefix, group_rank, group_size, self.groups.shard, is_aborted, page)
        return HostConnections(store, prefix, group_rank, group_size, is_aborted, page)


class TPDriverCPUWorker(TPDriverWorker, ElasticCPUWorker):
    """The first shard of a tensor-parallel CPU rank."""
