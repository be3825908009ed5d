"""Warns of a checkpoint that has changed or gone. Ranks that serve do not read it: else only a loss would tell.

A thread that waits for a FUSE server cannot be killed: its process does not end, and nobody takes over.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import structlog

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.model_size.file_identity import (
    FileIdentities,
    describe_mismatch,
    describe_read_error,
    identify_files,
    mtime_fix_commands,
)
from elastic_daemon.wire.zygote_messages import ModelInfo
from watchdog.system.threads import disable_blocking_vfork


def wait_for_storage(directory: str | Path) -> None:
    """Before a thread goes there: a child asks first, and to wait for that can be ended."""
    disable_blocking_vfork()
    nowhere = subprocess.DEVNULL
    with contextlib.suppress(OSError):  # no room for it, or no such program: storage hangs seldom
        subprocess.call(("ls", "-nL", "--", directory), stdin=nowhere, stdout=nowhere, stderr=nowhere)


log = structlog.get_logger(__name__)

CHECK_INTERVAL_S = 60.0
CHECK_TIMEOUT_S = 60.0


class CheckpointMonitor:
    """On this host. It asks for sizes and dates, and opens only files where these are new."""

    def __init__(self, model_info: ModelInfo) -> None:
        self.model_info = model_info
        self._last_files = model_info.files
        self._logged_error: str | None = None
        self._mtime_fixes: dict[str, str] = {}

    async def check(self, timeout_s: float = CHECK_TIMEOUT_S) -> None:
        """Waits for as long as the storage hangs, so that this takes one thread only."""
        directory, expected = self.model_info.directory, self.model_info.files
        hangs = f"the checkpoint cannot be read: {directory}: no answer for {timeout_s:g} s"
        late = asyncio.get_running_loop().call_later(timeout_s, self._log_status, hangs)
        try:
            self._last_files = await run_in_daemon_thread(self._scan_files)
        except OSError as error:
            return self._log_status(describe_read_error(directory, error))
        finally:
            late.cancel()
        self._log_status(describe_mismatch(directory, expected, self._last_files))
        before, self._mtime_fixes = self._mtime_fixes, mtime_fix_commands(directory, expected, self._last_files)
        for name in sorted(self._mtime_fixes.keys() - before.keys()):
            log.warning("checkpoint_date_changed", file=name, if_same_bytes=self._mtime_fixes[name])

    def _scan_files(self) -> FileIdentities:
        wait_for_storage(self.model_info.directory)
        if not self.model_info.files:  # of the hub: the directory is named after its commit, and only has to be there
            os.listdir(self.model_info.directory)
            return {}
        return identify_files(self.model_info.directory, known=self._last_files)

    def _log_status(self, error: str | None) -> None:
        if error is None and self._logged_error is not None:
            log.info("checkpoint_usable")
        elif error != self._logged_error:
            log.warning("checkpoint_unusable", reason=error, hint="a recovery or a rank that needs it would fail")
        self._logged_error = error


async def watch_checkpoint(
    get_model_info: Callable[[], ModelInfo | None], interval_s: float = CHECK_INTERVAL_S
) -> None:
    """Until it is cancelled. `served`: the model that this host has by now."""
    watch: CheckpointMonitor | None = None
    while True:
        await asyncio.sleep(interval_s)
        if (judged := get_model_info()) is not None and judged.directory:
            if watch is None or watch.model_info is not judged:
                watch = CheckpointMonitor(judged)
            await watch.check()
