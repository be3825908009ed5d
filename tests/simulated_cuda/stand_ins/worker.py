"""Replaces `elastic_daemon/rank/worker/cpu.py`: the daemon's GPU worker, on top of vLLM's CPU worker."""

import ctypes
import json
import os
from types import SimpleNamespace

import torch
from vllm.platforms import current_platform
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu_worker import init_worker_distributed_environment

from elastic_daemon.patches import cpu
from elastic_daemon.rank.distributed import nccl_bindings
from elastic_daemon.rank.distributed.epoch_groups import NO_EXPERT, EpochCommunicator
from elastic_daemon.rank.experts import kernel_view
from elastic_daemon.rank.heartbeat import stream_counters
from elastic_daemon.rank.integrity import references
from elastic_daemon.rank.tensor_parallel.driver import TPDriverWorker
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from tests.simulated_cuda.protocol import SELF_TEST_FAULTS_VARIABLE
from tests.simulated_cuda.stand_ins import nccl, runtime


def _load_instead(module, library) -> None:
    """Make `ctypes.CDLL` return `library`, only in `module`."""
    module.ctypes = SimpleNamespace(**{**vars(ctypes), "CDLL": lambda *_, **__: library})


def _checking_expert_ids(dispatch):
    """CPU kernels ignore an invalid id or raise an error. On a GPU, it would destroy the CUDA context."""

    def checked(self, *args, **options):
        result = dispatch(self, *args, **options)
        ids, limit = result[2], self._group.num_physical_experts
        if limit is not None and ((ids < NO_EXPERT) | (ids >= limit)).any():
            nccl.report_misuse("an expert id out of range reached the kernels")
        return result

    return checked


def _break_checksums(plan) -> None:
    fault = json.loads(os.environ.get(SELF_TEST_FAULTS_VARIABLE, "{}")).get(f"{plan.rank}.{plan.shard}")

    def broken(function):
        def compute(tensor):
            if fault == "raising":
                raise RuntimeError("no kernel for this data type")
            return torch.ones_like(function(tensor))

        return compute

    if fault is not None:
        references.checksum, references.checksum_words = map(broken, (references.checksum, references.checksum_words))


runtime.install()
kernel_view.get_max_kernel_rows = lambda _: 32  # so that steps with prompts are split, and others are not
EpochCommunicator.dispatch = _checking_expert_ids(EpochCommunicator.dispatch)
torch.distributed.ProcessGroupNCCL = nccl.ProcessGroupNCCL
_load_instead(nccl_bindings, nccl.LIBRARY)
_load_instead(stream_counters, runtime.LIBRARY)

from elastic_daemon.rank.worker.gpu import ElasticGPUWorker  # noqa: E402  # it imports what was replaced above


class HostWorker(CPUWorker):
    """Comes between the daemon's GPU worker and vLLM's, and builds the model runner through the same hook as that."""

    def init_device(self) -> None:
        cpu.install()
        _break_checksums(get_rank_plan(self.vllm_config))
        self.device = torch.device("cpu")
        os.environ["VLLM_DIST_IDENT"] = f"elastic-{os.getpid()}"
        init_worker_distributed_environment(
            self.vllm_config, self.rank, self.distributed_init_method, self.local_rank, current_platform.dist_backend
        )
        self._init_workspace_and_model_runner()


class ElasticCPUWorker(ElasticGPUWorker, HostWorker):
    pass


class TPDriverCPUWorker(TPDriverWorker, ElasticCPUWorker):
    pass
