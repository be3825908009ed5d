"""A node's copies of the LoRA adapters that were loaded while serving. Each file is named by its digest.

Ranks read only these, so they depend on neither the original files nor another node.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final, assert_never

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.errors import StartError
from elastic_daemon.node.resources import file_system_capacity, require_memory
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.wire import node_messages as m

CHUNK_BYTES: Final = 512 << 10
"""One chunk at a time shares an agent's connection with the fences, and must not delay them."""
STALL_TIMEOUT_S: Final = 30.0


def require_space(directory: Path, size: int) -> None:
    """Raise OSError if a file of this size would take what ranks need. The directory is usually in memory."""
    file_system_capacity(directory).require(size, "runtime directory")
    require_memory(size)


class AdapterFiles:
    def __init__(
        self,
        runtime: RuntimePaths,
        report: Callable[[m.AdapterFileReply], None],
        check_runtime_dir: Callable[[], Awaitable[None]],
    ) -> None:
        self._runtime, self._report, self._check_runtime_dir = runtime, report, check_runtime_dir
        self._listed: frozenset[str] = frozenset()
        self._lock = asyncio.Lock()  # commands run in order
        self._kept: frozenset[str] = frozenset()
        self._written_at = 0.0
        self._error = ""

    async def handle(self, command: m.AdapterFileCommand) -> None:
        if isinstance(command, m.KeepAdapterFiles):
            self._kept = command.digests
        async with self._lock:
            if (listed := self._runtime.list_adapters()) != self._listed:
                self._listed = listed
                await self._check_runtime_dir()  # which keeps new files open, and restores deleted ones
            try:
                reply = await run_in_daemon_thread(partial(self._execute, command))
            except OSError as error:
                self._error = error.strerror or str(error)
                reply = m.AdapterFileReply(command.call, error=self._error)
        self._report(reply)

    async def wait_until_complete(self) -> None:
        """Wait for the supervisor to copy the missing adapters. Raise StartError if that makes no progress."""
        self._written_at, self._error = time.monotonic(), ""
        while missing := self._kept - self._runtime.list_adapters():
            if time.monotonic() - self._written_at > STALL_TIMEOUT_S:
                raise StartError(f"this node lacks {len(missing)} LoRA adapters: {self._error or 'none arrives'}")
            await asyncio.sleep(0.05)

    def _execute(self, command: m.AdapterFileCommand) -> m.AdapterFileReply:
        directory = self._runtime.adapters_dir
        match command:
            case m.KeepAdapterFiles(call, digests):
                for digest in self._runtime.list_adapters() - digests:
                    (directory / digest).unlink(missing_ok=True)
                for part in directory.glob("*.part"):
                    if part.stem not in digests:
                        part.unlink(missing_ok=True)
                return m.AdapterFileReply(call, self._runtime.list_adapters())
            case m.ReadAdapterFile(call, digest, offset):
                with (directory / digest).open("rb") as file:
                    file.seek(offset)
                    return m.AdapterFileReply(call, data=file.read(CHUNK_BYTES), size=file.seek(0, 2))
            case m.WriteAdapterFile():
                self._write(command, directory / f"{command.digest}.part")
                return m.AdapterFileReply(command.call)
            case _:
                assert_never(command)

    def _write(self, chunk: m.WriteAdapterFile, part: Path) -> None:
        try:
            if not chunk.offset:
                require_space(part.parent, chunk.size)
            with part.open("r+b" if chunk.offset else "wb") as file:
                file.seek(chunk.offset)
                file.write(chunk.data)
            if chunk.offset + len(chunk.data) == chunk.size:
                part.rename(part.with_suffix(""))
            self._written_at = time.monotonic()
        except OSError:
            with contextlib.suppress(OSError):
                part.unlink()
            raise
