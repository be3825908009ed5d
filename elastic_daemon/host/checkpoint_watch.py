"""Warns of a checkpoint that has changed or gone. Ranks that serve do not read it: else only a loss would tell."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

import structlog

from elastic_daemon.host.storage_trial import wait_until_it_answers
from elastic_daemon.loose_threads import in_loose_thread
from elastic_daemon.model_size.file_identity import Files, date_repairs, difference, files_in, unreadable
from elastic_daemon.wire.zygote_messages import Judged

log = structlog.get_logger(__name__)

EVERY_S = 60.0
PATIENCE_S = 60.0


class CheckpointWatch:
    """On this host. It asks for sizes and dates, and opens only files where these are new."""

    def __init__(self, judged: Judged) -> None:
        self.judged = judged
        self._found = judged.files
        self._said: str | None = None
        self._repairs: dict[str, str] = {}

    async def look(self, patience_s: float = PATIENCE_S) -> None:
        """Waits for as long as the storage hangs, so that this takes one thread only."""
        directory, expected = self.judged.directory, self.judged.files
        hangs = f"the checkpoint cannot be read: {directory}: no answer for {patience_s:g} s"
        late = asyncio.get_running_loop().call_later(patience_s, self._say, hangs)
        try:
            self._found = await in_loose_thread(self._files)
        except OSError as error:
            return self._say(unreadable(directory, error))
        finally:
            late.cancel()
        self._say(difference(directory, expected, self._found))
        before, self._repairs = self._repairs, date_repairs(directory, expected, self._found)
        for name in sorted(self._repairs.keys() - before.keys()):
            log.warning("checkpoint_date_changed", file=name, if_same_bytes=self._repairs[name])

    def _files(self) -> Files:
        wait_until_it_answers(self.judged.directory)
        if not self.judged.files:  # of the hub: the directory is named after its commit, and only has to be there
            os.listdir(self.judged.directory)
            return {}
        return files_in(self.judged.directory, known=self._found)

    def _say(self, trouble: str | None) -> None:
        if trouble is None and self._said is not None:
            log.info("checkpoint_usable")
        elif trouble != self._said:
            log.warning("checkpoint_unusable", reason=trouble, hint="a recovery or a rank that needs it would fail")
        self._said = trouble


async def watch_checkpoint(served: Callable[[], Judged | None], every_s: float = EVERY_S) -> None:
    """Until it is cancelled. `served`: the model that this host has by now."""
    watch: CheckpointWatch | None = None
    while True:
        await asyncio.sleep(every_s)
        if (judged := served()) is not None and judged.directory:
            if watch is None or watch.judged is not judged:
                watch = CheckpointWatch(judged)
            await watch.look()
