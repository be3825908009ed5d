"""What the processes of a rank make in the runtime directory, and cannot remove when they are killed."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import DIRECTORY_NAME
from watchdog.heartbeat.writer import page_path, temp_page_path


def try_unlink(path: Path) -> None:
    """If it can be removed. A directory that has turned read-only is not worth the end of whoever tidies up."""
    with contextlib.suppress(OSError):
        path.unlink()


def remove_rank_files(request: ForkRank, pids: Sequence[int]) -> None:
    """Once all these processes of the rank have ended, and before another rank can get one of their pids."""
    scratch, page = Path(request.scratch_dir), page_path(Path(request.heartbeat_dir), request.incarnation)
    files = [page, scratch / f"lifeline-{request.incarnation}"]
    for shard, pid in enumerate(pids, 1):  # without the first process, if that could not be forked
        files += (
            scratch / f"lifeline-{request.incarnation}-{shard}",
            scratch / f"torch-{pid}",
            temp_page_path(page, pid),
        )
    for path in files:
        try_unlink(path)


def remove_heartbeat_pages(runtime_dir: Path) -> None:
    """All heartbeat pages, while no rank lives: the next daemon counts incarnations from the start."""
    folder = runtime_dir / DIRECTORY_NAME
    for page in folder.glob("rank-*.page"):
        try_unlink(page)
    with contextlib.suppress(OSError):
        folder.rmdir()
