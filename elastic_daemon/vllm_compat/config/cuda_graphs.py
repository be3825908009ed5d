"""Choose the CUDA graph mode of a rank that may have peers.

Piecewise graphs that end before each MoE layer survive a regroup, and a rank captures them before it joins. Graphs that
include MoE layers contain the group's collectives, so they are captured again in every epoch
(`rank/cuda_graphs/manager.py`), and only in an epoch whose ranks share a node. The mode is fixed when a rank starts, so
it must suit every group that the rank may be part of.
"""

import os

from vllm.compilation.breakable_cudagraph import is_breakable_cudagraph_enabled
from vllm.config import CompilationConfig, CompilationMode, CUDAGraphMode, VllmConfig

from elastic_daemon.vllm_compat.config.flag_warnings import warn_replaced
from elastic_daemon.vllm_compat.imports.breakable_graphs import BREAKABLE_CUDAGRAPH_ENV

MOE_OPS = ("vllm::moe_forward", "vllm::moe_forward_shared")
"""The custom ops of an MoE layer in a compiled model, including dispatch and combine."""


def ensure_piecewise_graphs(compilation: CompilationConfig) -> None:
    """Keep piecewise graphs on. Prefill needs them, and so does decode until a new group has captured full graphs."""
    if compilation.cudagraph_mode in (CUDAGraphMode.FULL, CUDAGraphMode.FULL_DECODE_ONLY):
        reason = "a full graph contains its group's collectives, so a regroup invalidates it"
        _replace_mode(compilation, CUDAGraphMode.FULL_AND_PIECEWISE, reason)


def configure_tp_graphs(compilation: CompilationConfig) -> None:
    """Choose the mode of a TP rank, where every piece of a step contains a collective.

    Nothing is compiled. Decode uses full graphs, and piecewise graphs are breakable ones, used only on request.
    """
    compilation.mode = CompilationMode.NONE
    mode = compilation.cudagraph_mode if isinstance(compilation.cudagraph_mode, CUDAGraphMode) else None
    if mode is None or mode == CUDAGraphMode.FULL:
        compilation.cudagraph_mode = CUDAGraphMode.FULL_DECODE_ONLY
    elif mode.has_piecewise_cudagraphs():
        compilation.cudagraph_mode = CUDAGraphMode.FULL_AND_PIECEWISE
        os.environ[BREAKABLE_CUDAGRAPH_ENV] = "1"
    if mode is not None and mode != compilation.cudagraph_mode:
        reason = "every piece of a step contains a TP collective"
        warn_replaced(f"--compilation-config cudagraph_mode {mode.name}", compilation.cudagraph_mode.name, reason)


def configure_cuda_graphs(config: VllmConfig, *, single_node: bool = True) -> None:
    """Keep collectives out of CUDA graphs, unless the rank can capture graphs again while it serves.

    Unless `single_node` rules out worker nodes, any regroup may spread the ranks over several nodes or bring them back
    to one. Full graphs then stay enabled for the epochs on one node, and piecewise graphs end before each MoE layer,
    so that the other epochs have graphs too.
    """
    compilation = config.compilation_config
    has_adapters = config.lora_config is not None  # they differ between ranks, which capture full graphs together
    if config.parallel_config.tensor_parallel_size > 1:
        if compilation.cudagraph_mode != CUDAGraphMode.NONE and has_adapters:
            _enforce_eager(config)
        return
    if compilation.cudagraph_mode == CUDAGraphMode.FULL_AND_PIECEWISE:
        if has_adapters:
            compilation.cudagraph_mode = CUDAGraphMode.PIECEWISE
        elif single_node and compilation.splitting_ops and not is_breakable_cudagraph_enabled(compilation):
            return
    split_graphs_at_moe(compilation)


def piecewise_graphs_have_collectives(config: VllmConfig) -> bool:
    """Return True if piecewise graphs contain MoE layers or TP collectives."""
    compilation = config.compilation_config
    if config.parallel_config.tensor_parallel_size > 1:
        return bool(compilation.cudagraph_mode.has_piecewise_cudagraphs())
    return (
        compilation.cudagraph_mode == CUDAGraphMode.FULL_AND_PIECEWISE
        and not is_breakable_cudagraph_enabled(compilation)
        and not set(MOE_OPS) <= set(compilation.splitting_ops or ())
    )


def split_graphs_at_moe(compilation: CompilationConfig) -> None:
    """End piecewise graphs before each MoE layer, or disable graphs if that is impossible.

    With breakable graphs, the MoE layers break the capture themselves (`rank/cuda_graphs/static_outputs.py`).
    """
    if is_breakable_cudagraph_enabled(compilation):
        return
    if compilation.splitting_ops:
        compilation.splitting_ops += [op for op in MOE_OPS if op not in compilation.splitting_ops]
    elif compilation.cudagraph_mode not in (None, CUDAGraphMode.NONE):
        reason = (
            "vLLM does not compile this model with these settings, so a graph would contain the group's collectives"
        )
        _replace_mode(compilation, CUDAGraphMode.NONE, reason)


def _replace_mode(compilation: CompilationConfig, mode: CUDAGraphMode, reason: str) -> None:
    warn_replaced(f"--compilation-config cudagraph_mode {compilation.cudagraph_mode.name}", mode.name, reason)
    compilation.cudagraph_mode = mode


def _enforce_eager(config: VllmConfig) -> None:
    """Apply `--enforce-eager` to a finished config. Kernels are still warmed up."""
    reason = "every piece of a step contains a TP collective, and LoRA adapters rule out full graphs"
    warn_replaced("--no-enforce-eager", "--enforce-eager", reason)
    compilation = config.compilation_config
    config.model_config.enforce_eager = True
    compilation.cudagraph_mode = CUDAGraphMode.NONE
    compilation.max_cudagraph_capture_size, compilation.cudagraph_capture_sizes = 0, []
