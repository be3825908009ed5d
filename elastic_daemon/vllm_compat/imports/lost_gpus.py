"""Lets vLLM and torch start on a node that has lost a GPU. Nothing changes while all GPUs respond."""

import contextlib
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from vllm.third_party import pynvml as nv

from elastic_daemon import patches
from elastic_daemon.vllm_compat.devices import VISIBLE_DEVICES_ENV, enumerate_gpus

BENIGN_ERRORS = (nv.NVML_ERROR_NOT_SUPPORTED, nv.NVML_ERROR_NO_PERMISSION)
"""Errors of a memory query on a healthy GPU: integrated GPUs have no memory, and MIG GPUs do not report it."""


def install() -> None:
    """Skip lost GPUs in this process and its forks, including GPUs that are lost later."""
    patches.wrap(
        "nvml.vllm_handles",
        nv,
        nvmlDeviceGetHandleByUUID=lambda original: partial(_handle_by_uuid, original),
        nvmlDeviceGetHandleByIndex=lambda original: partial(_handle_by_index, original),
    )
    patches.apply("nvml.torch_devices", torch.cuda, _raw_device_count_nvml=_count, _raw_device_uuid_nvml=_uuids)
    # torch counts the visible GPUs only up to the first one that is missing.
    uuids, names = _uuids() or (), _visible_devices()
    present = [name for name in names if any(uuid.startswith(name) for uuid in uuids)]
    if present and all(name.startswith("GPU-") for name in names):
        os.environ[VISIBLE_DEVICES_ENV] = ",".join(present)


def _visible_devices() -> list[str]:
    return [name.strip() for name in os.environ.get(VISIBLE_DEVICES_ENV, "").split(",")]


def _count() -> int:
    """Like torch, leave NVML initialized: without persistence mode, reopening a GPU is slow."""
    try:
        nv.nvmlInit()  # torch calls version 1 of this function, which opens every GPU
        return int(nv.nvmlDeviceGetCount())
    except nv.NVMLError:
        return -1


def _uuids() -> list[str] | None:
    if _count() < 0:
        return None
    with enumerate_gpus() as gpus:
        return [gpu.uuid if gpu else "" for gpu in gpus]


def _handle_by_index(original: Callable[[int], Any], index: int) -> Any:
    """Return the handle of this GPU, or of the next one that responds."""
    count = nv.nvmlDeviceGetCount()
    for other in (*range(index, count), *range(index)) if index < count else ():
        try:
            handle = original(other)
            nv.nvmlDeviceGetMemoryInfo(handle)
        except nv.NVMLError as error:
            if error.value in BENIGN_ERRORS:
                return original(other)
        else:
            return handle
    return original(index)


def _handle_by_uuid(original: Callable[[str], Any], uuid: str) -> Any:
    """Return the handle of this GPU, or of another visible one. NVML's own search stops at a lost GPU."""
    with contextlib.suppress(nv.NVMLError):
        return original(uuid)
    uuids = _uuids() or []
    index = next((uuids.index(name) for name in (uuid, *_visible_devices()) if name and name in uuids), None)
    return original(uuid) if index is None else nv.nvmlDeviceGetHandleByIndex(index)
