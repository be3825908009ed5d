"""Which CUDA graphs a rank has that may get peers.

Graphs of what lies between two expert layers outlive a change of the group, and a rank captures them before it has one.
Graphs with expert layers in them hold the collectives of their group, and are captured in each epoch anew
(`rank/cuda_graphs/manager.py`).
"""

from __future__ import annotations

import os

import structlog
from vllm.config import CompilationConfig, CompilationMode, CUDAGraphMode, VllmConfig

from elastic_daemon.vllm_compat.breakable_graphs import BREAKABLE_CUDAGRAPH_ENV as BREAKABLE
from elastic_daemon.vllm_compat.by_version import VLLM

log = structlog.get_logger(__name__)

MOE_OPS = ("vllm::moe_forward", "vllm::moe_forward_shared")
"""What an expert layer is in a compiled model, dispatch and combine included."""


def ensure_piecewise_graphs(compilation: CompilationConfig) -> None:
    """Steps with prompts need them, and so does each step until its group has served for a while."""
    if (mode := compilation.cudagraph_mode) in (CUDAGraphMode.FULL, CUDAGraphMode.FULL_DECODE_ONLY):
        compilation.cudagraph_mode = CUDAGraphMode.FULL_AND_PIECEWISE
        log.warning(
            "flag_replaced",
            flag=f"--compilation-config cudagraph_mode {mode.name}",
            instead=compilation.cudagraph_mode.name,
            reason="a full graph holds the collectives of its group, and ends with it",
        )


def configure_tp_graphs(compilation: CompilationConfig) -> None:
    """Of a rank of several processes, which exchange something in each piece of a step. Whole steps are graphs, and
    pieces if they are asked for. These are captured where vLLM's code breaks a capture: nothing is compiled."""
    compilation.mode = CompilationMode.NONE
    if (mode := VLLM.get_user_cudagraph_mode(compilation)) is None or mode == CUDAGraphMode.FULL:
        compilation.cudagraph_mode = CUDAGraphMode.FULL_DECODE_ONLY
    elif mode.has_piecewise_cudagraphs():
        compilation.cudagraph_mode = CUDAGraphMode.FULL_AND_PIECEWISE
        os.environ[BREAKABLE] = "1"
    if mode is not None and mode != compilation.cudagraph_mode:
        log.warning(
            "flag_replaced",
            flag=f"--compilation-config cudagraph_mode {mode.name}",
            instead=compilation.cudagraph_mode.name,
            reason="the processes of a rank exchange something in each part of a step",
        )


def configure_cuda_graphs(config: VllmConfig, *, single_node: bool = True) -> None:
    """Have CUDA graphs hold no collective, unless a rank can capture single steps: then all of them may."""
    compilation = config.compilation_config
    if config.parallel_config.tensor_parallel_size > 1:
        if compilation.cudagraph_mode != CUDAGraphMode.NONE and (
            why := _full_graph_blocker(config, single_node=single_node)
        ):
            _enforce_eager(config, why)
        return
    if compilation.cudagraph_mode == CUDAGraphMode.FULL_AND_PIECEWISE:
        if _full_graph_blocker(config, single_node=single_node):
            compilation.cudagraph_mode = CUDAGraphMode.PIECEWISE
        elif compilation.splitting_ops and not VLLM.uses_breakable_cudagraphs(compilation):
            return
    split_graphs_at_moe(compilation)


def piecewise_graphs_have_collectives(config: VllmConfig) -> bool:
    """Whether graphs that are not whole steps have expert layers in them, or what processes of a rank exchange."""
    compilation = config.compilation_config
    if config.parallel_config.tensor_parallel_size > 1:
        return bool(compilation.cudagraph_mode.has_piecewise_cudagraphs())
    return (
        compilation.cudagraph_mode == CUDAGraphMode.FULL_AND_PIECEWISE
        and not VLLM.uses_breakable_cudagraphs(compilation)
        and not set(MOE_OPS) <= set(compilation.splitting_ops or ())
    )


def split_graphs_at_moe(compilation: CompilationConfig) -> None:
    """Have graphs of pieces end before each expert layer, or have none.

    Where vLLM splits graphs without a compiler, expert layers break the capture (`rank/cuda_graphs/static_outputs.py`).
    """
    if VLLM.uses_breakable_cudagraphs(compilation):
        return
    if compilation.splitting_ops:
        compilation.splitting_ops += [op for op in MOE_OPS if op not in compilation.splitting_ops]
    elif compilation.cudagraph_mode not in (None, CUDAGraphMode.NONE):
        log.warning(
            "flag_replaced",
            flag=f"--compilation-config cudagraph_mode {compilation.cudagraph_mode.name}",
            instead=CUDAGraphMode.NONE.name,
            reason="vLLM does not compile this model, or not with these settings, so that a graph would hold the "
            "collectives of its group, and end with it",
        )
        compilation.cudagraph_mode = CUDAGraphMode.NONE


def _enforce_eager(config: VllmConfig, reason: str) -> None:
    """As vLLM does it with the flag, after the rest of the configuration is made. Kernels are still warmed up."""
    log.warning(
        "flag_replaced",
        flag="--no-enforce-eager",
        instead="--enforce-eager",
        reason="the processes of a rank exchange something in each part of a step, and whole steps cannot be captured: "
        + reason,
    )
    compilation = config.compilation_config
    config.model_config.enforce_eager = True
    compilation.cudagraph_mode = CUDAGraphMode.NONE
    compilation.max_cudagraph_capture_size, compilation.cudagraph_capture_sizes = 0, []


def _full_graph_blocker(config: VllmConfig, *, single_node: bool) -> str:
    """Why a rank cannot capture single steps, or might run another one than its peers; empty if it can."""
    if not single_node:
        return "ranks are on several hosts"
    if config.lora_config is not None:
        return "adapters differ from rank to rank"
    if VLLM.uses_runner_v1(config):
        drafts = config.speculative_config is not None
        return f"vLLM's first model runner has none{', which --speculative-config needs' if drafts else ''}"
    return ""
