"""Has a fork of the zygote read and validate an adapter."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.errors import ConfigError, ElasticError, OperationUnavailable
from elastic_daemon.node.processes.launcher import ZygoteClient
from elastic_daemon.node.runtime.rank_files import try_unlink
from elastic_daemon.wire.codec import Decoder, InvalidMessage
from elastic_daemon.wire.zygote_messages import AdapterRead, ForkAdapterReader

READ_TIMEOUT_S: Final = 600.0
"""Enough for a download."""
FORK_TIMEOUT_S: Final = 15.0
MAX_READERS: Final = 4
SLOW_READ_S: Final = 2.0
"""A reader then no longer counts against `MAX_READERS`, because it probably waits for its storage."""
CLIENT_CHECK_INTERVAL_S: Final = 0.25
PREFIX: Final = "incoming-"

_RESULT: Final[Decoder[AdapterRead]] = Decoder(AdapterRead)


class AdapterReader:
    def __init__(self, zygote: ZygoteClient, tasks: BackgroundTasks) -> None:
        self._zygote, self._tasks = zygote, tasks
        self._readers = asyncio.Semaphore(MAX_READERS)

    @contextlib.asynccontextmanager
    async def read(
        self, name: str, path: str, directory: Path, is_abandoned: Callable[[], Awaitable[bool]]
    ) -> AsyncIterator[tuple[str, Path]]:
        """Yield the adapter's digest and a temporary copy. Raise ConfigError if it is at fault, else ElasticError."""
        output = directory / f"{PREFIX}{secrets.token_hex(8)}"
        request = ForkAdapterReader(name, path, str(output), str(output.with_suffix(".json")))
        forked, released = asyncio.Event(), asyncio.Event()
        result: asyncio.Future[AdapterRead] = asyncio.get_running_loop().create_future()

        async def wait(timeout_s: float) -> bool:
            deadline = time.monotonic() + timeout_s
            while not await is_abandoned():
                if result.done() or time.monotonic() > deadline:
                    return result.done()
                await asyncio.wait([result], timeout=CLIENT_CHECK_INTERVAL_S)
            raise OperationUnavailable("its client has left")

        try:
            async with self._readers:
                self._tasks.spawn(self._run(request, forked, released, result))
                await wait(SLOW_READ_S)
            if not await wait(FORK_TIMEOUT_S) and not forked.is_set():
                raise OperationUnavailable("the zygote does not respond")
            if not await wait(READ_TIMEOUT_S):
                raise OperationUnavailable(f"it could not be read within {READ_TIMEOUT_S:g} s")
            if (read := result.result()).error:
                raise (OperationUnavailable if read.is_temporary else ConfigError)(read.error)
            yield read.digest, output
        finally:
            released.set()

    async def _run(
        self,
        request: ForkAdapterReader,
        forked: asyncio.Event,
        released: asyncio.Event,
        result: asyncio.Future[AdapterRead],
    ) -> None:
        """This outlives the request, because a call to the zygote cannot be cancelled."""

        async def kill_when_released() -> None:
            await released.wait()
            child.kill()

        try:
            child = await self._zygote.fork(request, lambda _: None)
            forked.set()
            killing = asyncio.create_task(kill_when_released())
            await child.exited.wait()
            killing.cancel()
            result.set_result(_read_result(Path(request.result), await self._zygote.reap(child)))
        except ElasticError as error:
            result.set_result(AdapterRead(error=str(error), is_temporary=True))
        await released.wait()
        for path in (request.output, request.result):
            try_unlink(Path(path))


def _read_result(path: Path, status: str) -> AdapterRead:
    with contextlib.suppress(OSError, InvalidMessage):
        if (read := _RESULT.decode(path.read_bytes())) is not None:
            return read
    return AdapterRead(error=f"its reader ended ({status}), or the runtime directory is full", is_temporary=True)
