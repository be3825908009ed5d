"""Which device a rank uses, and what the driver calls it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

VISIBLE = "CUDA_VISIBLE_DEVICES"
ORDER = "CUDA_DEVICE_ORDER"
CHANNELS = "NCCL_MAX_NCHANNELS"

SHARED_CHANNELS = 32
"""For all processes on one GPU. Each channel keeps a multiprocessor while it waits for peers, and NCCL takes up to 64:
under MPS those that come first would leave none for the last, and all would wait for ever."""


def choose_device(uuid: str | None, index: int, visible: str | None) -> tuple[int, dict[str, str]]:
    """The index of a fork's device, and the variables it needs before it first touches CUDA. Pure.

    Each process counts GPUs anew, so that an index means another GPU once one is gone: a rank sees its own GPU alone,
    by UUID. `index` serves where no UUID is known; `visible`: CUDA_VISIBLE_DEVICES as it is.
    """
    if uuid is not None:
        return 0, {VISIBLE: uuid}
    names = [name.strip() for name in (visible or "").split(",")]
    if index < len(names) and names[index].startswith(("GPU-", "MIG-")):
        return 0, {VISIBLE: names[index]}
    return index, {ORDER: "PCI_BUS_ID"}  # as NVML counts; CUDA's own default is the fastest first


def share_of_channels(processes: int) -> dict[str, str]:
    """The variables for each of so many on one GPU."""
    return {CHANNELS: str(max(1, SHARED_CHANNELS // processes))} if processes > 1 else {}


def uuid_of(device: torch.device) -> str | None:
    """As NVML calls the GPU, None on CPU. Initializes CUDA."""
    if device.type != "cuda":
        return None
    import torch

    uuid = getattr(torch.cuda.get_device_properties(device), "uuid", None)
    return f"GPU-{uuid}" if uuid is not None else None
