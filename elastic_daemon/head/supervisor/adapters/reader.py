"""Has a fork of the zygote read and validate an adapter."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from elastic_daemon.errors import ConfigError, OperationUnavailable
from elastic_daemon.node.processes.launcher import ZygoteClient
from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.zygote_messages import AdapterRead, ForkAdapterReader

READ_TIMEOUT_S: Final = 600.0
"""Enough for a download."""
MAX_READERS: Final = 4
PREFIX: Final = "incoming-"

_RESULT: Final[Decoder[AdapterRead]] = Decoder(AdapterRead)


class AdapterReader:
    def __init__(self, zygote: ZygoteClient) -> None:
        self._zygote = zygote
        self._readers = asyncio.Semaphore(MAX_READERS)

    @contextlib.asynccontextmanager
    async def read(self, name: str, path: str, directory: Path) -> AsyncIterator[tuple[str, Path]]:
        """Yield the adapter's digest and a temporary copy. Raise ConfigError if it is at fault, else ElasticError."""
        output = directory / f"{PREFIX}{secrets.token_hex(8)}"
        result = output.with_suffix(".json")
        try:
            async with self._readers:
                status = await self._run(ForkAdapterReader(name, path, str(output), str(result)))
            if not result.exists() or (read := _RESULT.decode(result.read_bytes())) is None:
                raise OperationUnavailable(f"the process that reads it ended: {status}")
            if read.error:
                raise (OperationUnavailable if read.is_temporary else ConfigError)(read.error)
            yield read.digest, output
        finally:
            output.unlink(missing_ok=True)
            result.unlink(missing_ok=True)

    async def _run(self, request: ForkAdapterReader) -> str:
        child = await self._zygote.fork(request, lambda _: None)
        try:
            await asyncio.wait_for(child.exited.wait(), READ_TIMEOUT_S)
        except TimeoutError:
            raise OperationUnavailable(f"it could not be read within {READ_TIMEOUT_S:g} s") from None
        finally:
            child.kill()
        return await self._zygote.reap(child)
