"""Where a daemon and its watchdog meet: the runtime directory."""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path


def default_runtime_dir() -> Path:
    """`$RUNTIME_DIRECTORY` of systemd, else `$XDG_RUNTIME_DIR/elastic-daemon`, else a private temporary directory."""
    if directory := os.environ.get("RUNTIME_DIRECTORY"):
        return Path(directory.split(":")[0])
    if directory := os.environ.get("XDG_RUNTIME_DIR"):
        return Path(directory, "elastic-daemon")
    return in_temporary_dir(f"elastic-daemon-{os.getuid()}")


def in_temporary_dir(name: str) -> Path:
    """Where the directory of this name is, or is to be made. Whoever cannot make it there will say so.

    Python passes over a temporary directory that is full, and raises an error if all are. But what was made there
    while it had room must still be found.
    """
    named = next(filter(None, map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))), "/tmp")
    usual = os.path.join(os.path.abspath(named), name)
    if not os.path.isdir(usual):
        with contextlib.suppress(FileNotFoundError):
            return Path(tempfile.gettempdir(), name)
    return Path(usual)
