"""Hashes the node's weight files while its ranks load them, and again after a file was written."""

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from elastic_daemon.checkpoint.identity import describe_changes, describe_read_error
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller.protocol import DRAFT_PREFIX, WeightFile
from elastic_daemon.node.weight_digests import DigestCache

MAX_THREADS: Final = min(len(os.sched_getaffinity(0)), 8)


class WeightHasher:
    """`served` has the digests that the files must have, by name: the group's, or else those that were found first."""

    def __init__(self, served: dict[str, str] | None = None) -> None:
        self.served = served or {}
        self._lock = asyncio.Lock()

    async def prepare(self, cache: DigestCache, paths: Sequence[Path], known: Sequence[WeightFile]) -> None:
        """Fill the cache for a rank that is starting. That rank reports any error, because it reads the files too."""
        by_name = {file.name: file for file in known if not file.name.startswith(DRAFT_PREFIX)}
        digests = await self._hash(cache, paths, by_name)
        found = {path.name: digest for path, digest in digests.items() if isinstance(digest, str)}
        self.served = {name: file.digest for name, file in by_name.items()} or found

    async def find_error(self, cache: DigestCache, directory: Path) -> str | None:
        """Describe what has become of the served files, or return None."""
        served, changes = self.served, []
        for path, digest in (await self._hash(cache, [directory / name for name in served], {})).items():
            if not isinstance(digest, str):
                return describe_read_error(str(path), digest)
            if digest != served[path.name]:
                changes.append(f"{path.name} has other contents")
        return describe_changes(str(directory), changes) if changes else None

    async def _hash(
        self, cache: DigestCache, paths: Sequence[Path], known: dict[str, WeightFile]
    ) -> dict[Path, str | OSError | ValueError]:
        digests: dict[Path, str | OSError | ValueError] = {}
        pending = iter(paths)

        def work() -> None:
            for path in pending:
                try:
                    if path.name in known:
                        cache.adopt(str(path), known[path.name])
                    digests[path] = cache.get(str(path)).digest
                except (OSError, ValueError) as error:
                    digests[path] = error

        async with self._lock:
            await asyncio.gather(*map(run_in_daemon_thread, [work] * min(MAX_THREADS, len(paths))))
        return dict(sorted(digests.items()))
