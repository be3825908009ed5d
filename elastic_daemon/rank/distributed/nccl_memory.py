"""Memory of a GPU for the next communicator, which NCCL takes beside torch's."""

from __future__ import annotations

import time
from collections.abc import Callable

import structlog
import torch

from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort

log = structlog.get_logger(__name__)

COMMUNICATOR_BYTES = 2 << 30
"""Bytes that have to be free for a communicator to be made while another still holds its memory."""
PER_PEER_BYTES = 8 * 12 << 20
"""Eight connections over NVLink, which may reach all of a rack. The former has room for ten such peers."""
ABORT_WAIT_TIMEOUT_S = 1.5
"""How long a group waits for memory of those before it: less than a regroup may take. An abort took 0.9 s at most."""


def get_free_gpu_bytes(device: torch.device) -> int:
    """Of the GPU's memory, whoever uses it: others that share the GPU change it at the same time."""
    return int(torch.cuda.mem_get_info(device)[0])


def wait_for_gpu_memory(device: torch.device, group_size: int, is_aborted: Callable[[], bool]) -> None:
    """Where a group would find too little memory beside those that are taken down, wait for these.

    If that is not enough, torch gives back what it keeps for later steps. By itself it does so only for its own
    sake, and not for NCCL's.
    """
    room = max(COMMUNICATOR_BYTES, COMMUNICATOR_BYTES // 2 + (group_size - 1) * PER_PEER_BYTES)
    deadline = time.monotonic() + ABORT_WAIT_TIMEOUT_S
    while (running := NcclAbort.in_progress()) and get_free_gpu_bytes(device) < room and not is_aborted():
        if time.monotonic() > deadline:
            log.warning("nccl_abort_slow", seconds=ABORT_WAIT_TIMEOUT_S, free_mib=get_free_gpu_bytes(device) >> 20)
            return  # to free memory would wait for that abort
        running[0].wait(0.05)
    if not running and get_free_gpu_bytes(device) < room:
        torch.cuda.empty_cache()
