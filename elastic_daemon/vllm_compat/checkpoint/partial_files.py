"""Removes the partial files that killed downloads leave in the Hugging Face cache.

huggingface_hub gives each attempt a file of its own, so it neither resumes nor removes them.
"""

import contextlib
import glob
import os
import time
from pathlib import Path
from typing import Final

from filelock import FileLock

PARTIAL_FILES: Final = "blobs/*.incomplete"

GROWTH_CHECK_S: Final = 1.0
"""How long a file must stay unchanged. On some network file systems, locks do not reach other nodes."""


def remove_abandoned_files(repo_dir: Path) -> None:
    """Remove a repository's partial files, except those that are locked, open on this node, or growing."""
    if not (before := {path: _stamp(path) for path in repo_dir.glob(PARTIAL_FILES)}):
        return
    time.sleep(GROWTH_CHECK_S)
    open_names = _open_file_names()
    for path, stamp in before.items():
        etag = path.name.partition(".")[0]
        lock = FileLock(repo_dir.parent / ".locks" / repo_dir.name / f"{etag}.lock", timeout=0, mode=0o664)
        # OSError includes a held lock and a read-only cache. NotImplementedError: the file system has no locks.
        with contextlib.suppress(OSError, NotImplementedError), lock:
            if path.name not in open_names and _stamp(path) == stamp:
                path.unlink()


def _stamp(path: Path) -> tuple[int, int] | None:
    with contextlib.suppress(OSError):
        status = path.stat()
        return status.st_size, status.st_mtime_ns
    return None


def _open_file_names() -> set[str]:
    """Return the base names of all visible open files. Unlike `stat`, reading the links cannot block on a mount."""
    names = set()
    for link in glob.iglob("/proc/[0-9]*/fd/*"):
        with contextlib.suppress(OSError):
            names.add(os.path.basename(os.readlink(link)))
    return names
