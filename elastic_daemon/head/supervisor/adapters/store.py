"""Keeps the adapters in the state directory, through stops, crashes and reboots.

A daemon's directory has `catalog.json`, and a file `DIGEST.SHA256` for each version that was loaded while serving. The
files are written first, so a catalog never names one that a crash has cut short.
"""

import asyncio
import contextlib
import hashlib
import secrets
from collections.abc import Collection
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog

from elastic_daemon.checkpoint.identity import digest_value
from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.controller.adapters import Adapter, AdapterCatalog
from elastic_daemon.errors import OperationUnavailable, StartError
from elastic_daemon.head.supervisor.adapters.reader import PREFIX
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.node.runtime.history_files import name_daemon
from elastic_daemon.node.runtime.state_files import STATE_VERSION, save_state
from elastic_daemon.settings.schema import Settings
from watchdog.policy.state import write_atomically

log = structlog.get_logger(__name__)

CATALOG_FILE: Final = "catalog.json"
STORAGE_TIMEOUT_S: Final = 120.0


@dataclass(frozen=True)
class StoredAdapters:
    """`initial` is `--lora-modules` at that time, and `term` that of the elected head, or 0."""

    catalog: AdapterCatalog
    initial: tuple[Adapter, ...]
    term: int


class AdapterStore:
    def __init__(self, settings: Settings, runtime: RuntimePaths) -> None:
        self._directory = settings.effective_state_dir / f"adapters-{name_daemon(settings)}"
        self._runtime = runtime
        self._owner = digest_value([str(settings.runtime_dir.absolute()), settings.model, settings.engine_flags])
        self._on_disk: StoredAdapters | None = None
        self._writing: asyncio.Future[None] | None = None
        self._error = ""

    @property
    def is_busy(self) -> bool:
        return self._writing is not None and not self._writing.done()

    async def load(self) -> StoredAdapters | None:
        """Raise StartError, because a daemon that went on without its catalog could serve replaced weights."""
        try:
            return await asyncio.wait_for(run_in_daemon_thread(self._read), STORAGE_TIMEOUT_S)
        except (OSError, ValueError) as error:
            raise StartError(
                f"the adapters in {self._directory} cannot be read: {str(error) or 'no response'}. Restore that "
                "directory, or delete it to serve only --lora-modules"
            ) from error

    async def save(self, adapters: StoredAdapters) -> None:
        """Raise OperationUnavailable. The disk may have either catalog then, until the next call."""
        try:
            if self.is_busy:
                raise TimeoutError
            if adapters != self._on_disk:
                self._on_disk = None
                self._writing = asyncio.create_task(run_in_daemon_thread(partial(self._write, adapters)))
                await asyncio.wait_for(asyncio.shield(self._writing), STORAGE_TIMEOUT_S)
            self._on_disk, self._error = adapters, ""
        except OSError as error:
            if self._error != (reason := error.strerror or "it does not respond"):
                log.warning("adapters_not_saved", error=reason, file=str(self._directory))
            self._error = reason
            raise OperationUnavailable(f"it cannot be stored in {self._directory}: {reason}") from error

    async def copy_back(self, digests: Collection[str]) -> None:
        """Put those that are intact into the runtime directory. Raise OperationUnavailable."""
        try:
            await run_in_daemon_thread(partial(self._copy_back, digests))
        except OSError as error:
            raise OperationUnavailable(f"the adapters in {self._directory} cannot be copied: {error}") from error

    def _read(self) -> StoredAdapters | None:
        if not self._directory.exists():
            self._find_by_owner()
        with contextlib.suppress(FileNotFoundError):
            body = msgspec.json.decode((self._directory / CATALOG_FILE).read_bytes(), type=dict)
            if body.get("version") != STATE_VERSION:
                raise ValueError(f"its format is {body.get('version')!r} instead of {STATE_VERSION}")
            return msgspec.convert(body, StoredAdapters)
        return None

    def _find_by_owner(self) -> None:
        """A daemon keeps its adapters if only its port is new, and not its runtime directory, model or flags."""
        for catalog in self._directory.parent.glob(f"{self._directory.name.rpartition('-')[0]}-*/{CATALOG_FILE}"):
            with contextlib.suppress(OSError, ValueError):
                if msgspec.json.decode(catalog.read_bytes(), type=dict).get("owner") == self._owner:
                    catalog.parent.rename(self._directory)

    def _write(self, adapters: StoredAdapters) -> None:
        for level in (self._directory.parent, self._directory):
            level.mkdir(mode=0o700, parents=True, exist_ok=True)
        files, digests = self._list_files(), {one.digest for one in adapters.catalog.adapters if one.weights}
        for digest in (digests - files.keys()) & self._runtime.list_adapters():
            contents = (self._runtime.adapters_dir / digest).read_bytes()
            write_atomically(self._directory / f"{digest}.{hashlib.sha256(contents).hexdigest()}", contents)
        save_state(self._directory / CATALOG_FILE, **asdict(adapters), owner=self._owner)
        for digest in files.keys() - digests:
            files[digest].unlink()

    def _copy_back(self, digests: Collection[str]) -> None:
        for digest, file in self._list_files().items():
            if digest in digests:
                if hashlib.sha256(contents := file.read_bytes()).hexdigest() == file.suffix[1:]:
                    copy = self._runtime.adapters_dir / f"{PREFIX}{secrets.token_hex(8)}"
                    try:
                        copy.write_bytes(contents)
                        copy.rename(copy.with_name(digest))
                    finally:
                        copy.unlink(missing_ok=True)
                else:
                    file.unlink()  # or loading the same version again would not replace it

    def _list_files(self) -> dict[str, Path]:
        return {file.stem: file for file in self._directory.glob(f"{'?' * 32}.{'?' * 64}")}
