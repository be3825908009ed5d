"""Waits until a GPU has enough free memory for a new NCCL communicator, which allocates outside torch's cache."""

import time
from collections.abc import Callable

import structlog
import torch

from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort

log = structlog.get_logger(__name__)

ABORT_WAIT_TIMEOUT_S = 1.5  # shorter than the regroup timeout; the slowest measured abort took 0.9 s
COMMUNICATOR_BYTES = 2 << 30  # free GPU memory needed for a new communicator, enough for ten NVLink peers
PER_PEER_BYTES = 8 * 12 << 20  # eight NVLink connections; an NVLink domain may span a whole rack


def get_free_gpu_bytes(device: torch.device) -> int:
    """Return the GPU's free memory, which other processes on the same GPU also change."""
    return int(torch.cuda.mem_get_info(device)[0])


def wait_for_gpu_memory(device: torch.device, group_size: int, is_aborted: Callable[[], bool]) -> None:
    """Wait for running aborts if a new communicator would not fit beside theirs.

    If memory is still short, empty torch's cache, which torch does by itself only for its own allocations.
    """
    needed = max(COMMUNICATOR_BYTES, COMMUNICATOR_BYTES // 2 + (group_size - 1) * PER_PEER_BYTES)
    deadline = time.monotonic() + ABORT_WAIT_TIMEOUT_S
    while (aborts := NcclAbort.in_progress()) and get_free_gpu_bytes(device) < needed and not is_aborted():
        if time.monotonic() > deadline:
            log.warning("nccl_abort_slow", seconds=ABORT_WAIT_TIMEOUT_S, free_mib=get_free_gpu_bytes(device) >> 20)
            return  # emptying the cache would block on that abort
        aborts[0].wait(0.05)
    if not aborts and get_free_gpu_bytes(device) < needed:
        torch.cuda.empty_cache()
