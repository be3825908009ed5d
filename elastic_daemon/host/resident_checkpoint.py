"""Keeps the checkpoint of a rank without peers in host memory: all clients wait while that rank reads it again.

The page cache has it after a start, and may lose it in the months until a GPU fails. So the disk is asked now and then
for what is missing. Nothing is locked: whoever needs the memory gets it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

import structlog

from elastic_daemon.host.loose_threads import in_loose_thread
from elastic_daemon.host.memory_limits import require_memory
from elastic_daemon.host.read_ahead import read_ahead
from elastic_daemon.model_size.extents import Extent

log = structlog.get_logger(__name__)

EVERY_S = 600.0


def bring_back(directory: Path) -> None:
    """Raises OSError, also where not all weights fit: the last ones would push the first ones out."""
    files = [Extent(str(path), 0, path.stat().st_size) for path in sorted(directory.glob("*.safetensors"))]
    require_memory(sum(file.size for file in files))
    read_ahead(files)


async def keep_resident(directory: Path, every_s: float = EVERY_S) -> None:
    """Until it is cancelled."""
    kept = True
    while True:
        await asyncio.sleep(every_s)
        try:
            await in_loose_thread(partial(bring_back, directory))
        except OSError as error:
            if kept:
                log.warning("checkpoint_not_kept", reason=str(error), hint="after a loss it may come from the disk")
            kept = False
        else:
            kept = True
