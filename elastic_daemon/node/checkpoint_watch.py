"""Reports when the checkpoint changes or disappears. Serving ranks do not read it, so only a recovery would notice."""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import structlog

from elastic_daemon.checkpoint.identity import (
    FileIdentities,
    describe_mismatch,
    describe_read_error,
    identify_files,
)
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.wire.node_messages import CheckpointStatus
from elastic_daemon.wire.zygote_messages import ModelInfo

log = structlog.get_logger(__name__)

CHECK_INTERVAL_S = 15.0
CHECK_TIMEOUT_S = 60.0

WeightsCheck = Callable[[Path], Awaitable[str | None]]


def wait_for_storage(directory: str | Path) -> None:
    """Block until a child process can list `directory`. Call this before a thread accesses it.

    A thread that waits for a FUSE server cannot be killed, so its process would never exit and no failover would
    start. A thread that waits for a child process can be killed.
    """
    devnull = subprocess.DEVNULL
    with contextlib.suppress(OSError):  # cannot fork, or no `ls`: continue, since storage rarely hangs
        subprocess.call(("ls", "-nL", "--", directory), stdin=devnull, stdout=devnull, stderr=devnull)


class CheckpointMonitor:
    """Checks the checkpoint on this node. It opens only files that were written, and so does `check_weights`."""

    def __init__(
        self, model_info: ModelInfo, report: Callable[[CheckpointStatus], None], check_weights: WeightsCheck
    ) -> None:
        self._check_weights = check_weights
        self.model_info = model_info
        self._report = report
        self._last_files = model_info.files
        self._logged_error: str | None = None

    async def check(self, timeout_s: float = CHECK_TIMEOUT_S) -> None:
        """Check once. Hung storage is reported after `timeout_s` but still awaited, so it blocks only one thread."""
        directory, expected = self.model_info.directory, self.model_info.files
        timeout_error = f"the checkpoint cannot be read: {directory}: no response for {timeout_s:g} s"
        timer = asyncio.get_running_loop().call_later(timeout_s, self._report_status, timeout_error)
        try:
            self._last_files = await run_in_daemon_thread(self._scan_files)
        except OSError as error:
            return self._report_status(describe_read_error(directory, error))
        finally:
            timer.cancel()
        mismatch = describe_mismatch(directory, expected, self._last_files)
        self._report_status(mismatch or await self._check_weights(Path(directory)))

    def _scan_files(self) -> FileIdentities:
        wait_for_storage(self.model_info.directory)
        if not self.model_info.files:  # a Hub snapshot
            os.listdir(self.model_info.directory)
            return {}
        return identify_files(self.model_info.directory, known={**self.model_info.files, **self._last_files})

    def _report_status(self, error: str | None) -> None:
        if error is None and self._logged_error is not None:
            log.info("checkpoint_usable")
        elif error != self._logged_error:
            log.warning("checkpoint_unusable", reason=error, hint="a recovery or rank start that reads it would fail")
        self._logged_error = error
        self._report(CheckpointStatus(error))  # every time, because the supervisor may be a new one


async def watch_checkpoint(
    get_model_info: Callable[[], ModelInfo | None],
    report: Callable[[CheckpointStatus], None],
    check_weights: WeightsCheck,
    interval_s: float = CHECK_INTERVAL_S,
) -> None:
    """Periodically check this node's current checkpoint, until cancelled."""
    monitor: CheckpointMonitor | None = None
    while True:
        if (model_info := get_model_info()) is not None and model_info.directory:
            if monitor is None or monitor.model_info is not model_info:
                monitor = CheckpointMonitor(model_info, report, check_weights)
            await monitor.check()
        await asyncio.sleep(interval_s)
