"""Whether requests are served now, and for how long a new one waits for that."""

from __future__ import annotations

import asyncio
from http import HTTPStatus

from vllm.exceptions import GracefulHTTPError

from elastic_daemon.wire.frontend_messages import Membership


class NotServedError(GracefulHTTPError):
    """A request could not be served within the hold timeout, or was given up. vLLM's handlers make a 503 of it."""

    MESSAGE_PREFIX = "this request could not be served: "

    def __init__(self, reason: str) -> None:
        super().__init__(self.MESSAGE_PREFIX + reason, HTTPStatus.SERVICE_UNAVAILABLE)
        self.reason = reason


def describe_send_failure(error: Exception) -> str:
    """The reason for a client. The words of an unexpected error are for the log alone."""
    return f"the daemon could not hand the request to a rank ({type(error).__name__}): its log says more"


class Availability:
    """As the last `Membership` has it."""

    def __init__(self, hold_timeout_s: float) -> None:
        self.hold_timeout_s = hold_timeout_s
        """May be replaced while it serves."""
        self.num_held = 0
        self._serving = False
        self._hold_released = asyncio.Event()  # it serves, or holds no longer
        self._hold, self._reason = True, "starting"

    def on_membership(self, membership: Membership) -> None:
        """`begin` says when it serves."""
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
        """Hold a new request while the group regroups or lacks capacity, for at most the hold timeout.

        Raises:
            NotServed: the time is over, or the supervisor has given up holding.
        """
        if self.is_serving():
            return
        self.num_held += 1
        try:
            async with asyncio.timeout(self.hold_timeout_s):
                while not self._hold_released.is_set():  # again after each wait: it may have been cleared since
                    await self._hold_released.wait()
            if not self._serving:
                raise NotServedError(self._reason)
        except TimeoutError as error:
            raise NotServedError(self._reason) from error
        finally:
            self.num_held -= 1
