"""Keeps a rank's main thread from waiting for its GPU while it holds the GIL.

When a peer dies, the GPU blocks in an NCCL kernel until the control thread aborts it, and that thread needs the GIL.
The main thread runs on until the driver blocks it: in a launch when the queue is full, or when it frees memory. Most of
torch releases the GIL there; this module avoids the calls that do not.

The others that are avoided are torch's `_group_end` (`nccl_bindings.py`), and event queries in step timing and
integrity checks. As of vLLM 0.35 and torch 2.14, these calls still hold the GIL. The cases are untested:

- `record` and `wait` on a `torch.Event`, and `wait_stream` on other `torch.Stream`s, if the queue is full at that call.
  vLLM makes a few per step, and some in each sparse MLA layer.
- An event's `query` with KV offloading or `log_balancedness`, if a second peer dies while the old group is being freed.
- An allocation in compiled code, if memory is so short that torch frees its cache.
- FlashInfer's opt-in prefill kernel for Kimi linear attention, if the queue is full at that launch.
- FlashInfer and TileLang with `TVM_FFI_RELEASE_GIL_BY_DEFAULT=0`.
"""

import os
from typing import Any

import structlog
import torch
from torch._inductor import config as inductor

from elastic_daemon import patches

log = structlog.get_logger(__name__)

STATIC_LAUNCHER_VARIABLE = "TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER"
STATIC_LAUNCHER_OPTIONS = ("use_static_cuda_launcher", "use_static_triton_launcher")
"""Two names of the same Inductor option."""


def install(inductor_options: dict[str, Any]) -> None:
    """Prepare a rank that may have peers. `inductor_options` are the options that vLLM compiles with.

    Call it before the model is loaded, in the thread that compiles: torch keeps its settings per thread.
    """
    requested = [f"--compilation-config {name}" for name in STATIC_LAUNCHER_OPTIONS if inductor_options.pop(name, None)]
    if os.environ.get(STATIC_LAUNCHER_VARIABLE) == "1":
        requested.append(STATIC_LAUNCHER_VARIABLE)
    for flag in requested:
        reason = "the static launcher holds the GIL while it waits for the GPU, so the rank could hang if a peer dies"
        log.warning("flag_without_effect", flag=flag, reason=reason)
    # This also disables the fast launcher, which builds on the static one, and applies to cached kernels too.
    inductor.use_static_cuda_launcher = False
    patches.apply("gil.empty_cache", torch.accelerator, empty_cache=torch.cuda.empty_cache)


def convert_copy_stream(runner: Any) -> None:
    """Make the output copy stream of model runner V2 a `torch.cuda.Stream` for the same CUDA stream."""
    patches.wrap("gil.copy_stream", runner, output_copy_stream=_as_cuda_stream)


def _as_cuda_stream(stream: torch.Stream) -> torch.cuda.Stream:
    return torch.cuda.Stream(
        stream_id=stream.stream_id, device_index=stream.device_index, device_type=stream.device_type
    )
