"""A vLLM general plugin that lets stock vLLM 0.32 run expert parallelism on CPU or with ranks that share a GPU.

Stock vLLM rejects duplicate GPU ids. On CPU, `CpuCommunicator` lacks `all_gatherv` and `reduce_scatterv`, and
`CPUUnquantizedExperts.apply` ignores `expert_map`. vLLM loads general plugins in every process, so its server command
stays unchanged.

`python -m bench.lib.stock_plugin FLAGS` is the best case for a restart: it imports everything, prints `ready`, starts
the server when it reads a line, and forks its engines and workers. Benchmarks never inject faults into that server:
forked processes hold each other's pipes open, so the death of an engine would go unnoticed.
"""

from __future__ import annotations

import importlib
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch

READY_LINE = "ready"
PLUGIN_NAME = "stock_cpu_expert_parallelism"

RANKS_PER_GPU_ENV = "BENCH_RANKS_PER_GPU"

PREIMPORTED_MODULES = (
    "vllm.entrypoints.launchers.api_server.entry",
    "vllm.v1.engine.async_llm",
    "vllm.v1.engine.core",
    "vllm.v1.engine.coordinator",
    "vllm.v1.executor.multiproc_executor",
    "vllm.v1.worker.cpu_worker",
    "vllm.model_executor.models.qwen3_moe",
    "vllm.v1.attention.backends.cpu_attn",
    "vllm.model_executor.layers.fused_moe.experts.cpu_moe",
)


def write_plugin_dist_info(directory: Path) -> None:
    """Write package metadata that offers `register` to vLLM when `directory` is on PYTHONPATH."""
    info = directory / f"{PLUGIN_NAME}-0.dist-info"
    info.mkdir(parents=True, exist_ok=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {PLUGIN_NAME}\nVersion: 0\n")
    (info / "entry_points.txt").write_text(f"[vllm.general_plugins]\n{PLUGIN_NAME} = bench.lib.stock_plugin:register\n")


def register() -> None:
    """Install all replacements in this process. Idempotent."""
    if per_gpu := os.environ.get(RANKS_PER_GPU_ENV):
        share_gpus(int(per_gpu))
    else:
        enable_expert_parallelism_on_cpu()


def share_gpus(per_gpu: int) -> None:
    from vllm.engine.arg_utils import EngineArgs

    def device_ids(self: EngineArgs) -> list[int]:
        return [rank // per_gpu for rank in range(self.data_parallel_size)]

    EngineArgs._resolve_device_ids = device_ids


def enable_expert_parallelism_on_cpu() -> None:
    from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
    from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts

    from elastic_daemon import patches
    from elastic_daemon.patches.cpu import local_experts

    CpuCommunicator.all_gatherv = all_gatherv
    CpuCommunicator.reduce_scatterv = reduce_scatterv
    patches.wrap("cpu.local_experts", CPUUnquantizedExperts, apply=local_experts)  # the same work as the daemon


def all_gatherv(
    self: Any, input_: torch.Tensor | list[torch.Tensor], dim: int = 0, sizes: list[int] | None = None
) -> torch.Tensor | list[torch.Tensor]:
    """Concatenate the rows of all ranks. `sizes` has each rank's row count, or is None if they are equal."""
    assert dim == 0
    if isinstance(input_, list):
        return [_all_gatherv(self, tensor, sizes) for tensor in input_]
    return _all_gatherv(self, input_, sizes)


def _all_gatherv(self: Any, tensor: torch.Tensor, sizes: list[int] | None) -> torch.Tensor:
    import torch

    if sizes is None:
        sizes = [tensor.shape[0]] * self.world_size
    rows = max(sizes)
    padded = tensor.new_zeros((rows, *tensor.shape[1:]))
    padded[: tensor.shape[0]] = tensor
    gathered = tensor.new_empty((self.world_size * rows, *tensor.shape[1:]))
    torch.distributed.all_gather_into_tensor(gathered, padded, group=self.device_group)
    if all(size == rows for size in sizes):
        return gathered
    return torch.cat([gathered[n * rows : n * rows + size] for n, size in enumerate(sizes)])


def reduce_scatterv(self: Any, input_: torch.Tensor, dim: int = -1, sizes: list[int] | None = None) -> torch.Tensor:
    """Sum over ranks and return this rank's rows. gloo has no reduce_scatter, so all-reduce and slice."""
    import torch

    assert dim == 0
    summed = input_.contiguous().clone()
    torch.distributed.all_reduce(summed, group=self.device_group)
    if sizes is None:
        sizes = [summed.shape[0] // self.world_size] * self.world_size
    start = sum(sizes[: self.rank_in_group])
    return summed[start : start + sizes[self.rank_in_group]].contiguous()


def fork_all_children() -> None:
    """Make vLLM fork its workers. Its CPU platform selects spawn, which would import everything again."""
    from vllm.platforms.cpu import CpuPlatform

    original = CpuPlatform.check_and_update_config.__func__

    def check_and_update_config(cls: Any, vllm_config: Any) -> None:
        original(cls, vllm_config)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"

    CpuPlatform.check_and_update_config = classmethod(check_and_update_config)


def main() -> None:
    for name in PREIMPORTED_MODULES:
        importlib.import_module(name)
    register()
    fork_all_children()
    print(READY_LINE, flush=True)
    if not sys.stdin.readline():
        return  # the parent has exited
    from vllm.entrypoints.launchers.api_server.entry import main as serve

    serve()


if __name__ == "__main__":
    main()
