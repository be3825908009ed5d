"""Finds damaged files in the Hugging Face cache, where a snapshot links to blobs that are named by their SHA-256."""

import contextlib
import hashlib
import os
import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import structlog

log = structlog.get_logger(__name__)

HASHING_THREADS: Final = 8


def hash_blob(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def mark_intact(link: Path, ctime_ns: int) -> None:
    """Give a link its blob's ctime, which every write changes. A read-only cache is read again at each start."""
    with contextlib.suppress(OSError):
        os.utime(link, ns=(ctime_ns, ctime_ns), follow_symlinks=False)


def remove_damaged_files(paths: Iterable[Path]) -> bool:
    """Return whether a blob was removed, so that it must be downloaded again. Call this in a fork. Raise OSError."""
    with ThreadPoolExecutor(HASHING_THREADS) as threads:
        return any(list(threads.map(_remove_if_damaged, paths)))


def _remove_if_damaged(link: Path) -> bool:
    if not (link.is_symlink() and link.exists() and re.fullmatch(r"[0-9a-f]{64}", name := link.readlink().name)):
        return False
    if (ctime_ns := link.stat().st_ctime_ns) == link.lstat().st_mtime_ns:
        return False
    if hash_blob(link) == name:
        mark_intact(link, ctime_ns)
        return False
    log.warning("model_file_damaged", file=str(link), hint="it is downloaded again")
    link.resolve().unlink()
    return True
