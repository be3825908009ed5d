"""The location of the runtime directory that a daemon shares with its watchdog."""

import contextlib
import os
import tempfile
from pathlib import Path


def default_runtime_dir() -> Path:
    """Return systemd's `$RUNTIME_DIRECTORY`, or `$XDG_RUNTIME_DIR/elastic-daemon`, or a per-user temp directory."""
    if directory := os.environ.get("RUNTIME_DIRECTORY"):
        return Path(directory.split(":")[0])
    # A batch job inherits this variable from the node where it was submitted, so it may be unusable.
    if (directory := os.environ.get("XDG_RUNTIME_DIR")) and can_create_dir(Path(directory, "elastic-daemon")):
        return Path(directory, "elastic-daemon")
    return temp_dir_path(f"elastic-daemon-{os.getuid()}")


def configured_runtime_dir() -> Path | None:
    """Return the directory that the daemon's variable names, for the commands that look for a daemon."""
    return Path(os.path.expanduser(name)) if (name := os.environ.get("ELASTIC_RUNTIME_DIR")) else None


def can_create_dir(directory: Path) -> bool:
    """Return whether `directory` can be created, or exists and is writable."""
    existing = next(path for path in (directory, *directory.absolute().parents) if os.path.exists(path))
    return existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)


def temp_dir_path(name: str) -> Path:
    """Return the path of the temporary directory `name`, without creating it.

    `tempfile` skips a full temporary directory and raises if all are full, but a directory that was created there
    earlier must still be found.
    """
    parent = next(filter(None, map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))), "/tmp")
    preferred = os.path.join(os.path.abspath(parent), name)
    if not os.path.isdir(preferred):
        with contextlib.suppress(FileNotFoundError):
            return Path(tempfile.gettempdir(), name)
    return Path(preferred)
