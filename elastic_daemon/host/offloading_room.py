"""Blocks of the KV cache in host memory and copies of experts, where both take their room from one file system."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

import structlog

from elastic_daemon.settings.settings import Device, Settings

log = structlog.get_logger(__name__)

SHARED_MEMORY: Final = Path("/dev/shm")
"""Where vLLM keeps blocks of GPUs."""

OFFLOADING: Final = re.compile(r"^--kv[-_]offloading[-_]size|Offload(ing)?Connector")


def warn_of_shared_room(settings: Settings, blocks: Path = SHARED_MEMORY) -> None:
    """When the runtime directory is there. Most copies are made after a loss, in the room that the rank has left. They
    give way when the file system is nearly full, but vLLM wants all room for a rank's blocks before it takes any."""
    offloads = settings.device is Device.CUDA and any(map(OFFLOADING.search, settings.vllm_flags))
    if offloads and settings.copies_experts and _on_one_file_system(settings.runtime_dir, blocks):
        log.warning(
            "rank_may_not_return",
            reason=f"the runtime directory is in {blocks}: while a rank is away, copies of experts may take the room "
            "of its KV cache in host memory",
            hint="give a --runtime-dir on another tmpfs, such as /run, or --host-expert-copies off",
        )


def _on_one_file_system(one: Path, other: Path) -> bool:
    try:
        return os.stat(one).st_dev == os.stat(other).st_dev
    except OSError:
        return False
