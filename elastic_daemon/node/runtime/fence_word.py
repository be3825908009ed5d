"""The fence word: the latest fence epoch in shared memory, so that a single store fences all ranks at once.

Fence messages reach the ranks one by one, and the first recipient aborts its connections. An aborted NCCL kernel still
forwards partial data, which a peer could mistake for the result of its collective. The word is written before any
message is sent, so no rank accepts a step that finishes after the first abort.

The same page holds the node's address for collectives, which a rank needs after each fence.
"""

import mmap
import os
from ipaddress import IPv4Address
from pathlib import Path


class FenceWord:
    """An epoch, initially 0, before which all steps are aborted. The supervisor writes it and ranks read it.

    The word is an aligned 8-byte value, so reads are never torn.
    """

    def __init__(self, path: Path, *, writer: bool = False) -> None:
        """Map the word, or raise OSError. A `writer` creates the file."""
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL if writer else os.O_RDONLY
        fd = os.open(path, flags | os.O_CLOEXEC, 0o600)
        try:
            if writer:
                os.posix_fallocate(fd, 0, mmap.PAGESIZE)
            page = mmap.mmap(fd, mmap.PAGESIZE, access=mmap.ACCESS_WRITE if writer else mmap.ACCESS_READ)
        finally:
            os.close(fd)
        self._words = memoryview(page).cast("Q")

    @property
    def epoch(self) -> int:
        return self._words[0]

    @property
    def address(self) -> str:
        """The IPv4 address on which this node's ranks connect to others, or "" if the daemon has only one node."""
        return str(IPv4Address(word)) if (word := self._words[1]) else ""

    @address.setter
    def address(self, address: str) -> None:
        self._words[1] = int(IPv4Address(address))

    def fence(self, epoch: int) -> None:
        """Invalidate all epochs before `epoch`. A late, older fence has no effect."""
        self._words[0] = max(self._words[0], epoch)

    def reset(self) -> None:
        """Reset the word for a new daemon, whose epochs start at 0. All earlier readers must have exited."""
        self._words[0] = 0
