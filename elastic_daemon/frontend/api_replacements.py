"""API servers that take the places of those that have ended, from their fork until they get connections."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import structlog
from tenacity import AsyncRetrying, RetryCallState, retry_if_exception_type, wait_exponential

from elastic_daemon.frontend.api_handle import ApiHandle
from elastic_daemon.frontend.api_messages import FROM_API, FromApi, Sync, Synced, ToApi, read
from elastic_daemon.frontend.api_zygote import Ends
from elastic_daemon.host.silence import HUNG_S

log = structlog.get_logger(__name__)

START_S = HUNG_S
"""For a new process to come to serve."""

RETRY_S = (1.0, 60.0)
"""Until the next one, if it has not: at first, and at most. It doubles."""


class Replacements:
    """`told`: what all processes have to know, as it is at any moment. `take`: for what a new one says meanwhile.
    `admit`: called with one that knows it all, before anything can change."""

    def __init__(
        self,
        fork: Callable[[int], Ends],
        told: Mapping[type, ToApi],
        take: Callable[[ApiHandle, FromApi], None],
        admit: Callable[[ApiHandle], None],
    ) -> None:
        self._fork, self._told, self._take, self._admit = fork, told, take, admit
        self._under_way: set[asyncio.Task[ApiHandle]] = set()

    async def replace(self, number: int) -> ApiHandle | None:
        """Tries until a new process is admitted. Returns None after `give_up`."""
        retrying = AsyncRetrying(
            retry=retry_if_exception_type((OSError, asyncio.IncompleteReadError)),
            wait=wait_exponential(multiplier=RETRY_S[0], max=RETRY_S[1]),
            before_sleep=_log_failure,
        )
        starting: asyncio.Task[ApiHandle] = asyncio.create_task(retrying(self._start, number))
        self._under_way.add(starting)
        await asyncio.wait([starting])
        self._under_way.remove(starting)
        return None if starting.cancelled() else starting.result()

    def give_up(self) -> None:
        """Those that are under way."""
        for starting in self._under_way:
            starting.cancel()

    async def _start(self, number: int) -> ApiHandle:
        """It gets no connection before it knows all that the others do: keys may have changed since the first start."""
        process, known = ApiHandle(number, self._fork(number)), None
        try:
            async with asyncio.timeout(START_S):
                await process.connect()
                while known != self._told:
                    known = dict(self._told)
                    for message in (*known.values(), Sync(0)):
                        process.tell(message)
                    while not isinstance(said := FROM_API.decode((await read(process.reader))[1][0]), Synced):
                        if said is not None:
                            self._take(process, said)
        except BaseException:
            process.close()
            raise
        self._admit(process)
        log.info("api_server_replaced", number=number, pid=process.pid)
        return process


def _log_failure(attempt: RetryCallState) -> None:
    assert attempt.outcome is not None
    (number,), error = attempt.args, attempt.outcome.exception()
    log.warning("api_server_not_started", number=number, error=type(error).__name__, again_s=attempt.upcoming_sleep)
