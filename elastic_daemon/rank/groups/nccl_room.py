"""Memory of a GPU for the next communicator, which NCCL takes beside torch's."""

from __future__ import annotations

import time
from collections.abc import Callable

import structlog
import torch

from elastic_daemon.rank.groups.nccl_abort import NcclAbort

log = structlog.get_logger(__name__)

ROOM_FOR_A_GROUP = 2 << 30
"""Bytes that have to be free for a communicator to be made while another still holds its memory."""
ROOM_FOR_A_PEER = 8 * 12 << 20
"""Eight connections over NVLink, which may reach all of a rack. The former has room for ten such peers."""
ABORT_PATIENCE_S = 1.5
"""How long a group waits for memory of those before it: less than a regroup may take. An abort took 0.9 s at most."""


def free_bytes(device: torch.device) -> int:
    """Of the GPU's memory, whoever uses it: others that share the GPU change it at the same time."""
    return int(torch.cuda.mem_get_info(device)[0])


def wait_for_room(device: torch.device, members: int, is_void: Callable[[], bool]) -> None:
    """Where a group would find too little memory beside those that are taken down, wait for these.

    If that is not enough, torch gives back what it keeps for later steps. By itself it does so only for its own
    sake, and not for NCCL's.
    """
    room = max(ROOM_FOR_A_GROUP, ROOM_FOR_A_GROUP // 2 + (members - 1) * ROOM_FOR_A_PEER)
    deadline = time.monotonic() + ABORT_PATIENCE_S
    while (running := NcclAbort.running()) and free_bytes(device) < room and not is_void():
        if time.monotonic() > deadline:
            log.warning("nccl_abort_slow", seconds=ABORT_PATIENCE_S, free_mib=free_bytes(device) >> 20)
            return  # to free memory would wait for that abort
        running[0].wait(0.05)
    if not running and free_bytes(device) < room:
        torch.cuda.empty_cache()
