"""Keeps the digests of the shards that were last served in the state directory, with a file for each model location."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog

from elastic_daemon.checkpoint.identity import digest_value
from elastic_daemon.checkpoint.versions import Shards
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.node.runtime.state_files import load_state, save_state

log = structlog.get_logger(__name__)

RETRY_INTERVAL_S: Final = 5.0


def load_shards(state_dir: Path, location: str) -> dict[str, str]:
    """Return an empty result if nothing is known."""
    path = _get_path(state_dir, location)
    return load_state(path, "served_weights", lambda body: msgspec.convert(body["shards"], dict[str, str])) or {}


def _get_path(state_dir: Path, location: str) -> Path:
    return state_dir / f"weights-{digest_value(location)[:16]}.json"


class ShardRecord:
    """The record of one location, which now has the `stored` shards."""

    def __init__(self, state_dir: Path, location: str, stored: Shards) -> None:
        self._path, self._location = _get_path(state_dir, location), location
        self._stored = self._wanted = stored
        self._lock = asyncio.Lock()

    async def store(self, shards: Shards, retry_interval_s: float = RETRY_INTERVAL_S) -> None:
        """Retry until the write succeeds. Serving does not wait for it."""
        self._wanted, is_logged = shards, False
        if self._lock.locked():
            return  # the running call writes them
        async with self._lock:
            while (shards := self._wanted) != self._stored:
                try:
                    await run_in_daemon_thread(partial(save_state, self._path, location=self._location, shards=shards))
                    self._stored = shards
                except OSError as error:
                    if not is_logged:
                        hint = "the next start cannot detect a partly replaced checkpoint"
                        log.warning("served_weights_not_stored", file=str(self._path), error=error.strerror, hint=hint)
                    is_logged = True
                    await asyncio.sleep(retry_interval_s)

    def close(self) -> None:
        """End the retries, which could overwrite a later daemon's record."""
        self._wanted = self._stored
