"""The memory budget that the request bodies in one process share, from their first bytes until they are processed."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator

from starlette.requests import ClientDisconnect
from starlette.types import Receive

from elastic_daemon.api.error_responses import RejectedError, unavailable

BUDGET_BYTES = 512 << 20
COPIES, BYTES_PER_VALUE = 3, 64
"""A body is charged for its bytes and two parsed copies as it arrives, so that parsing needs no further room."""

SMALL_BODY_BYTES = 64 << 10
"""This much of a body is always read, because uvicorn would buffer it anyway. Smaller bodies are not counted."""

MIN_UPLOAD_RATE, MAX_LAG_S = 1 << 20, 2.0
"""An upload that falls this far behind this many bytes per second gives up its room when another needs it."""

MAX_PAUSE_S = 60.0
POLL_INTERVAL_S = 0.02


def fits(cost: int, used: int, budget: int) -> bool:
    """Return whether a body may grow. It leaves as much free as it takes, so large bodies leave room for smaller."""
    return cost < budget - used


class BodyBudget:
    """Pauses the uploads that do not fit.

    One body at a time may grow outside the budget. Paused uploads therefore cannot deadlock, and any single body fits.
    """

    def __init__(self, limit: int | None = None, copies: int = COPIES) -> None:
        self.limit, self.copies, self.used = BUDGET_BYTES if limit is None else limit, copies, 0
        self._bodies: dict[Body, int] = {}
        self._paused: dict[Body, asyncio.Future[None]] = {}
        self._overdrawing: Body | None = None
        self._timer: asyncio.TimerHandle | None = None

    @contextlib.contextmanager
    def open(self, receive: Receive) -> Iterator[Body]:
        body = Body(self, receive)
        try:
            yield body
        finally:
            body.chunks.clear()  # an exception's traceback would keep them
            self.release(body)

    def charge(self, body: Body, cost: int) -> None:
        self.used += cost - self._bodies.get(body, 0)
        self._bodies[body] = cost

    def release(self, body: Body) -> None:
        self.used -= self._bodies.pop(body, 0)
        if self._overdrawing is body:
            self._overdrawing = None

    def has_room(self, body: Body) -> bool:
        overdraft = 0 if self._overdrawing is None else self._bodies.get(self._overdrawing, 0)
        return body is self._overdrawing or fits(self._bodies.get(body, 0), self.used - overdraft, self.limit)

    async def wait_for_room(self, body: Body) -> None:
        """Raise TimeoutError after `MAX_PAUSE_S`."""
        loop = asyncio.get_running_loop()
        resumed = self._paused[body] = loop.create_future()
        self._timer = self._timer or loop.call_later(0, self._make_room)
        try:
            async with asyncio.timeout(MAX_PAUSE_S):
                await resumed
        finally:
            del self._paused[body]

    def _make_room(self) -> None:
        """Poll while uploads are paused, because a client that stalls causes no event."""
        for body in tuple(self._bodies):
            body.count_poll()
            if body.is_processed():
                self.release(body)
        slow = sorted((body for body in self._bodies if body.is_slow), key=self._bodies.__getitem__)
        # The newest goes first, or it would wait for each upload of a stalled burst to be found slow.
        for body in sorted(self._paused, key=lambda body: -body.opened_at):
            if self._paused[body].done():
                continue
            while slow and self._overdrawing is not None and not self.has_room(body):
                self.release(victim := slow.pop())
                victim.interrupt()
            self._overdrawing = self._overdrawing or body
            if self.has_room(body):
                self._paused[body].set_result(None)
        self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._make_room) if self._paused else None


class Body:
    """One request's body. It counts until `release` is called or `is_processed`, which may be replaced, is true."""

    def __init__(self, budget: BodyBudget, receive: Receive) -> None:
        self.chunks: list[bytes] = []
        self.size = 0
        self.opened_at = time.monotonic()
        self.is_processed: Callable[[], bool] = lambda: False
        self._budget, self._receive = budget, receive
        self._lag_s = 0.0
        self._receiving: asyncio.Timeout | None = None

    @property
    def is_counted(self) -> bool:
        return self.size >= SMALL_BODY_BYTES

    async def read(
        self,
        count_values: Callable[[bytes], int] = lambda _: 0,
        before_pause: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Read all `chunks`, or raise RejectedError or ClientDisconnect.

        `count_values` gets each chunk, and returns the number of JSON values so far.
        """
        more = True
        while more:
            if self.is_counted:
                more = await self._read_within_budget(before_pause)
            else:
                more = await self._read_chunk()
            values = count_values(self.chunks[-1])
            if self.is_counted:
                self._budget.charge(self, self._budget.copies * self.size + BYTES_PER_VALUE * values)

    async def _read_within_budget(self, before_pause: Callable[[], Awaitable[None]] | None) -> bool:
        if before_pause is not None and not self._budget.has_room(self):
            await before_pause()
        try:
            if not self._budget.has_room(self):
                await self._budget.wait_for_room(self)
        except TimeoutError:
            raise _over_budget(self._budget.limit, f"this one found no room for {MAX_PAUSE_S:g} s") from None
        try:
            async with asyncio.timeout(None) as self._receiving:
                more = await self._read_chunk()
        except TimeoutError:
            raise _over_budget(
                self._budget.limit, f"this one arrived at less than {MIN_UPLOAD_RATE >> 20} MiB/s"
            ) from None
        finally:
            self._receiving = None
        self._lag_s = max(self._lag_s - len(self.chunks[-1]) / MIN_UPLOAD_RATE, 0.0)
        return more

    async def _read_chunk(self) -> bool:
        message = await self._receive()
        if message["type"] == "http.disconnect":
            raise ClientDisconnect
        self.chunks.append(bytes(message.get("body", b"")))
        self.size += len(self.chunks[-1])
        return bool(message.get("more_body"))

    def join(self) -> bytes:
        self.chunks[:] = [b"".join(self.chunks)]
        return self.chunks[0]

    def take(self) -> bytes:
        """Return the bytes, and keep no reference to them."""
        data = self.join()
        self.chunks.clear()
        return data

    def release(self) -> None:
        self._budget.release(self)

    def count_poll(self) -> None:
        """The wait for the client is counted in polls, so that a stall of this process does not count against it."""
        if self._receiving is not None:
            self._lag_s += POLL_INTERVAL_S

    @property
    def is_slow(self) -> bool:
        return self._receiving is not None and self._lag_s > MAX_LAG_S

    def interrupt(self) -> None:
        if self._receiving is not None and not self._receiving.expired():
            self._receiving.reschedule(0.0)


def _over_budget(limit: int, detail: str) -> RejectedError:
    response = unavailable(f"request bodies in transit have reached their limit of {limit >> 20} MiB: {detail}")
    response.headers["Connection"] = "close"
    return RejectedError(response)
