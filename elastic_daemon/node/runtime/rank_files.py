"""Removes the files that killed ranks leave in the runtime directory."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import DIRECTORY_NAME
from watchdog.heartbeat.writer import page_path, temp_page_path


def try_unlink(path: Path) -> None:
    """Remove a file if possible. A directory that became read-only must not crash the caller."""
    with contextlib.suppress(OSError):
        path.unlink()


def remove_rank_files(request: ForkRank, pids: Sequence[int]) -> None:
    """Remove a rank's files. Call this after its processes have exited and before another rank can reuse a pid."""
    scratch, page = Path(request.scratch_dir), page_path(Path(request.heartbeat_dir), request.incarnation)
    files = [page, scratch / f"lifeline-{request.incarnation}"]
    for shard, pid in enumerate(pids, 1):  # `pids` lacks the engine core if its fork failed
        files += (
            scratch / f"lifeline-{request.incarnation}-{shard}",
            scratch / f"torch-{pid}",
            temp_page_path(page, pid),
        )
    for path in files:
        try_unlink(path)


def remove_heartbeat_pages(runtime_dir: Path) -> None:
    """Remove all heartbeat pages while no rank is running, because the next daemon reuses incarnation numbers."""
    directory = runtime_dir / DIRECTORY_NAME
    for page in directory.glob("rank-*.*"):  # includes the temporary files of killed writers
        try_unlink(page)
    with contextlib.suppress(OSError):
        directory.rmdir()
