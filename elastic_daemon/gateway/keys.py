"""Keeps clients without a valid key from taking memory. Only daemons know the keys, so this remembers their answers."""

import asyncio
import contextlib
import hashlib
import time
from collections.abc import AsyncIterator, Callable
from http import HTTPStatus
from typing import Final

from cachetools import LRUCache

from elastic_daemon.api.body_budget import SMALL_BODY_BYTES
from elastic_daemon.api.error_responses import RejectedError, unavailable
from elastic_daemon.gateway.connection import Headers

CHECKED_HEADERS: Final = frozenset({b"authorization", b"x-api-key", b"host", b"origin"})
MAX_KEYS: Final = 1 << 14
FRESH_S: Final = 5.0
"""A revoked key can begin large uploads for this long."""
STRANGER_BYTES: Final = 3 * SMALL_BODY_BYTES // 2
MIN_STRANGERS: Final = 16


def digest_credentials(headers: Headers) -> bytes:
    return hashlib.sha256(repr([header for header in headers if header[0] in CHECKED_HEADERS]).encode()).digest()


class KnownKeys:
    def __init__(self, memory_bytes: int) -> None:
        self._accepted_at = LRUCache[bytes, float](MAX_KEYS)
        self._strangers: dict[asyncio.Timeout, None] = {}
        self._max_strangers = max(memory_bytes // STRANGER_BYTES, MIN_STRANGERS)

    def is_known(self, credentials: bytes) -> bool:
        return credentials in self._accepted_at

    def is_fresh(self, credentials: bytes) -> bool:
        return time.monotonic() - self._accepted_at.get(credentials, -FRESH_S) < FRESH_S

    def on_response(self, credentials: bytes, status: int) -> None:
        """Call this only for routes that need a key."""
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            self._accepted_at.pop(credentials, None)
        elif status == HTTPStatus.OK:
            self._accepted_at[credentials] = time.monotonic()

    @contextlib.asynccontextmanager
    async def admit_stranger(self) -> AsyncIterator[Callable[[], object]]:
        """Yield what to call once a daemon has the request. Raise RejectedError if too many others come before then.

        The oldest gives way, because a client with a valid key needs only milliseconds.
        """
        if len(self._strangers) >= self._max_strangers:
            del self._strangers[oldest := next(iter(self._strangers))]
            oldest.reschedule(0.0)
        try:
            async with asyncio.timeout(None) as timeout:
                self._strangers[timeout] = None
                yield lambda: self._strangers.pop(timeout, None)
        except TimeoutError:
            raise RejectedError(unavailable("too many requests wait for a daemon to check their key")) from None
        finally:
            self._strangers.pop(timeout, None)
