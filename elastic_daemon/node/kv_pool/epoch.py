"""The pool's epoch: a random value that every valid mark covers, so that replacing it invalidates all blocks.

It is the target of a symbolic link, which is created atomically with its content, and needs no space on a full tmpfs.
"""

import contextlib
import os
import secrets
from pathlib import Path

NAME = "epoch"


def current_epoch(directory: Path) -> bytes:
    """Return the epoch. A missing one is replaced by a new one, because a default would bring old blocks back."""
    link, new = directory / NAME, secrets.token_hex(16)
    with contextlib.suppress(OSError):
        if not link.is_symlink():
            with contextlib.suppress(FileExistsError):
                link.symlink_to(new)
        return os.readlink(os.fsencode(link))
    return new.encode()


def invalidate_all(directory: Path) -> None:
    """Make every block on the node a miss, including those of dead ranks and those that are still being written."""
    (directory / NAME).unlink(missing_ok=True)
