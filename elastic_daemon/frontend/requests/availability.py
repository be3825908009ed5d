"""Tracks whether the group is serving, and holds new requests while it is not."""

import asyncio
import contextlib
from http import HTTPStatus

from vllm.exceptions import GracefulHTTPError

from elastic_daemon.frontend.requests.admission import DISPLACED_REASON, HttpRequest, get_current_request
from elastic_daemon.frontend.requests.origin import CURRENT_ORIGIN, Origin
from elastic_daemon.wire.frontend_messages import Membership


class NotServedError(GracefulHTTPError):
    """A request timed out while held, or was given up. vLLM's exception handlers respond with `status`."""

    MESSAGE_PREFIX = "this request could not be served: "

    def __init__(self, reason: str, status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE) -> None:
        super().__init__(self.MESSAGE_PREFIX + reason, status)
        self.reason = reason


def describe_send_failure(error: Exception) -> str:
    """Return the reason that a client gets. An unexpected error's message goes only to the log."""
    return f"the request could not be sent to a rank ({type(error).__name__}); see the daemon's log"


class Availability:
    """The serving state according to the latest `Membership`. `hold_timeout_s` may be replaced."""

    def __init__(self, hold_timeout_s: float) -> None:
        self.hold_timeout_s = hold_timeout_s
        self.num_held = 0
        self.num_held_relayed = 0  # the part of them that came through a gateway
        self._serving = False
        self._hold_released = asyncio.Event()  # set while serving, or when requests are no longer held
        self._hold, self._reason = True, "starting"

    def on_membership(self, membership: Membership) -> None:
        """Apply a membership. Serving begins only with `start_serving`."""
        self._hold, self._reason = membership.hold, membership.reason
        self._serving = self._serving and membership.serving
        if self._serving or not (self._hold or membership.serving):
            self._hold_released.set()
        else:
            self._hold_released.clear()

    def start_serving(self) -> None:
        self._serving = True
        self._hold_released.set()

    def is_serving(self) -> bool:
        return self._serving

    async def wait_until_serving(self) -> None:
        """Wait until the group serves.

        Raise NotServedError on timeout, if the supervisor lifts the hold, or if the current request is displaced.
        """
        request = get_current_request()
        if not self.is_serving() and not request.is_displaced:
            await self._hold_request(request)
        if request.is_displaced:
            raise NotServedError(DISPLACED_REASON)
        if not self.is_serving():
            raise NotServedError(self._reason)

    async def _hold_request(self, request: HttpRequest) -> None:
        timeout = asyncio.timeout(self.hold_timeout_s)
        self.num_held += 1
        self.num_held_relayed += (is_relayed := CURRENT_ORIGIN.get() is not Origin.CLIENT)
        request.holds.add(timeout)
        try:
            with contextlib.suppress(TimeoutError):
                async with timeout:
                    while not self._hold_released.is_set():  # it may be cleared again before this task wakes
                        await self._hold_released.wait()
        finally:
            request.holds.remove(timeout)
            self.num_held -= 1
            self.num_held_relayed -= is_relayed
