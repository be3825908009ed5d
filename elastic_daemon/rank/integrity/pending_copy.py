"""Reads a result of the device without making the host wait."""

import torch

from elastic_daemon.vllm_compat.devices import is_accelerator


class PendingCopy:
    """A copy of `tensor` to the host, queued on the current stream. A CPU tensor is not copied."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor.to("cpu", non_blocking=True)  # allocates pinned memory
        device = tensor.device
        self._copied = torch.cuda.current_stream(device).record_event() if is_accelerator(device) else None

    def poll(self) -> torch.Tensor | None:
        """Return the copy, or None if the device has not made it yet. Do not call this during an NCCL abort."""
        return self._tensor if self._copied is None or self._copied.query() else None
