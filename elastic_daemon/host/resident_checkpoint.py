"""Keeps a checkpoint in host memory for experts without a copy there: all clients wait while ranks read them.

A start leaves in the page cache what the ranks of this host hold, which is the least that they will need after a loss,
and it may be lost in the months until a GPU fails. So the disk is asked now and then for what is missing. Nothing is
locked: whoever needs the memory gets it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import structlog

from elastic_daemon.errors import ConfigError
from elastic_daemon.host.memory_limits import require_memory
from elastic_daemon.host.page_cache import is_dropped_at_open
from elastic_daemon.host.storage_trial import wait_until_it_answers
from elastic_daemon.loose_threads import in_loose_thread
from elastic_daemon.model_size.extents import Extent
from elastic_daemon.model_size.read_ahead import read_ahead
from elastic_daemon.model_size.reading import loaded_files
from elastic_daemon.settings.early_flags import early_value

log = structlog.get_logger(__name__)

EVERY_S = 600.0
LOOK_S = 1.0


def bring_back(directory: Path, vllm_flags: Sequence[str] = ()) -> None:
    """Raises ConfigError; and OSError, also where the weights would not stay: if not all fit, the last ones push the
    first ones out."""
    wait_until_it_answers(directory)
    files = [Extent(str(path), 0, path.stat().st_size) for path in loaded_files(directory, _load_format(vllm_flags))]
    require_memory(sum(file.size for file in files))
    if files and is_dropped_at_open(Path(files[0].path)):  # or all of it would be fetched each time, for nothing
        raise OSError(
            f"the mount of {directory} drops the page cache whenever a file is opened: mount it so that it keeps it "
            "(FUSE: kernel_cache), or serve a copy on a local disk"
        )
    read_ahead(files)


def _load_format(vllm_flags: Sequence[str]) -> str:
    """Of flags that vLLM has taken."""
    return (early_value(vllm_flags, "--load-format") or "auto").lower()


class ResidentCheckpoint:
    """On this host."""

    def __init__(self) -> None:
        self._kept: bool | None = None
        self._reading = False

    async def renew(self, directory: Path, vllm_flags: Sequence[str]) -> None:
        """Nothing while the disk is still at the last time."""
        if self._reading:
            return
        self._reading, began = True, time.monotonic()
        try:
            await in_loose_thread(partial(bring_back, directory, vllm_flags))
        except (OSError, ConfigError) as error:
            if self._kept is not False:
                log.warning("checkpoint_not_kept", reason=str(error), hint="after a loss it may come from the disk")
            self._kept = False
        else:
            if not self._kept:
                log.info("checkpoint_kept", seconds=round(time.monotonic() - began, 1))
            self._kept = True
        finally:
            self._reading = False


async def keep_resident(
    directory: Path,
    is_wanted: Callable[[], bool],
    elsewhere: Callable[[], None],
    every_s: float = EVERY_S,
    vllm_flags: Sequence[str] = (),
) -> None:
    """Until it is cancelled. `elsewhere`: has the other hosts do the same, once."""
    here = ResidentCheckpoint()
    while True:
        while not is_wanted():
            await asyncio.sleep(min(LOOK_S, every_s))
        elsewhere()
        await here.renew(directory, vllm_flags)
        await asyncio.sleep(every_s)
