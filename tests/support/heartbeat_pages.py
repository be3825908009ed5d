"""Find heartbeat pages by scanning their directory. The real watchdog gets their paths from the daemon."""

import contextlib
import os
from pathlib import Path

from watchdog.heartbeat import layout
from watchdog.heartbeat.layout import HeartbeatError, PageMissing, PageSnapshot
from watchdog.heartbeat.reader import HeartbeatReader


class PageDirectory:
    """Tracks all heartbeat pages of a runtime directory as they are created and removed."""

    def __init__(self, runtime_dir: Path) -> None:
        self._directory = runtime_dir / layout.DIRECTORY_NAME
        self._readers: dict[Path, HeartbeatReader] = {}

    def read(self) -> tuple[list[PageSnapshot], list[HeartbeatError]]:
        """Return snapshots of all pages, sorted by rank and incarnation, and the errors of invalid files.

        A missing directory counts as empty.
        """
        snapshots: list[PageSnapshot] = []
        errors: list[HeartbeatError] = []
        names = self._names()
        for path in self._readers.keys() - names.keys():
            self._readers.pop(path).close()
        for path, inode in names.items():
            try:
                snapshots.append(self._reader(path, inode).read())
            except PageMissing:
                continue
            except HeartbeatError as error:
                errors.append(error)
                if path in self._readers:
                    self._readers.pop(path).close()
        return sorted(snapshots, key=lambda page: (page.rank, page.incarnation)), errors

    def close(self) -> None:
        for reader in self._readers.values():
            reader.close()
        self._readers = {}

    def _names(self) -> dict[Path, int]:
        found: dict[Path, int] = {}
        with contextlib.suppress(FileNotFoundError), os.scandir(self._directory) as entries:
            for entry in entries:
                if entry.name.startswith("rank-") and entry.name.endswith(".page"):
                    found[Path(entry.path)] = entry.inode()
        return found

    def _reader(self, path: Path, inode: int) -> HeartbeatReader:
        reader = self._readers.get(path)
        if reader is not None and os.fstat(reader._fd).st_ino != inode:
            self._readers.pop(path).close()
            reader = None
        if reader is None:
            reader = self._readers[path] = HeartbeatReader(path)
        return reader
