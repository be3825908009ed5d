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
    # A batch job has the variable of the host where it was submitted.
    if (directory := os.environ.get("XDG_RUNTIME_DIR")) and can_create_dir(Path(directory, "elastic-daemon")):
        return Path(directory, "elastic-daemon")
    return temp_dir_path(f"elastic-daemon-{os.getuid()}")


def can_create_dir(directory: Path) -> bool:
    """Or is there, and can be written to."""
    there = next(one for one in (directory, *directory.absolute().parents) if os.path.exists(one))
    return there.is_dir() and os.access(there, os.W_OK | os.X_OK)


def temp_dir_path(name: str) -> Path:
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
