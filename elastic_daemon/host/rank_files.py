"""What the processes of a rank make in the runtime directory, and cannot remove when they are killed."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import DIRECTORY_NAME
from watchdog.heartbeat.page import page_path, unfinished_path


def discard(path: Path) -> None:
    """If it can be removed. A directory that has turned read-only is not worth the end of whoever tidies up."""
    with contextlib.suppress(OSError):
        path.unlink()


def remove_files_of(order: ForkRank, pids: Sequence[int]) -> None:
    """Once all these processes of the rank have ended, and before another rank can get one of their pids."""
    scratch, page = Path(order.scratch_dir), page_path(Path(order.heartbeat_dir), order.incarnation)
    files = [page, scratch / f"lifeline-{order.incarnation}"]
    for shard, pid in enumerate(pids, 1):  # without the first process, if that could not be forked
        files += scratch / f"lifeline-{order.incarnation}-{shard}", scratch / f"torch-{pid}", unfinished_path(page, pid)
    for path in files:
        discard(path)


def remove_pages(runtime_dir: Path) -> None:
    """All heartbeat pages, while no rank lives: the next daemon counts incarnations from the start."""
    folder = runtime_dir / DIRECTORY_NAME
    for page in folder.glob("rank-*.page"):
        discard(page)
    with contextlib.suppress(OSError):
        folder.rmdir()
