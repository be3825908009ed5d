"""Writes the tokens that are ready together in one burst.

A step has a token for each of many streams. Written between the work on each, every one would wake the gateway, which
costs it more than forwarding the token does. Nothing waits for longer than the event loop's current iteration.
"""

import asyncio
from collections.abc import Awaitable

from starlette.types import Send

from elastic_daemon.api.http_protocol import get_cycle, try_write_chunk


class Outbox:
    """The unsent bytes of one chunked response. `burst` is shared by all outboxes of the process."""

    def __init__(self, send: Send, burst: list["Outbox"]) -> None:
        self._send, self._cycle, self._burst = send, get_cycle(send), burst
        self._unsent = b""

    def try_defer(self, data: bytes) -> bool:
        """Return False if the caller must `send`, which waits for a peer that does not read."""
        if self._cycle.flow.write_paused:
            return False
        if not self._unsent:
            if not self._burst:
                asyncio.get_running_loop().call_soon(_write_burst, self._burst)
            self._burst.append(self)
        self._unsent += data
        return True

    def send(self, data: bytes, more: bool) -> Awaitable[None]:
        data, self._unsent = self._unsent + data, b""
        return self._send({"type": "http.response.body", "body": data, "more_body": more})

    def write(self) -> None:
        if self._unsent and try_write_chunk(self._cycle, self._unsent):
            self._unsent = b""


def _write_burst(burst: list[Outbox]) -> None:
    for outbox in burst:
        outbox.write()
    burst.clear()
