"""The front end's HTTP client for the supervisor's Unix socket. It uses aiohttp, which takes less CPU than httpx."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import aiohttp

_DEFAULT_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")
"""aiohttp would add these to a client's request."""


@dataclass(frozen=True)
class ControlRequest:
    method: str
    path: str
    query: bytes = b""
    headers: Sequence[tuple[bytes, bytes]] = ()
    body: bytes = b""


@dataclass(frozen=True)
class ControlResponse:
    """A response without a length has a `stream` in place of the `body`, and the receiver must close that."""

    status: int
    headers: Sequence[tuple[bytes, bytes]]
    body: bytes = b""
    stream: aiohttp.ClientResponse | None = None


class SupervisorClient:
    def __init__(self, socket_path: str, keep_alive_s: float, max_connections: int = 0) -> None:
        """`max_connections` of 0 means no limit."""
        self._socket_path, self._keep_alive_s, self._max_connections = socket_path, keep_alive_s, max_connections

    @cached_property
    def _session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(
                self._socket_path, keepalive_timeout=self._keep_alive_s, limit=self._max_connections
            ),
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=_DEFAULT_HEADERS,
            auto_decompress=False,
        )

    async def send(self, request: ControlRequest, *, may_stream: bool = False) -> ControlResponse:
        """Raise aiohttp.ClientError, which is a ClientConnectorError if no connection could be opened."""
        query = f"?{request.query.decode('latin-1')}" if request.query else ""
        response = await self._session.request(
            request.method,
            f"http://supervisor{request.path}{query}",
            headers=[(name.decode(), value.decode(errors="replace")) for name, value in request.headers],
            data=request.body or None,
            allow_redirects=False,
        )
        if may_stream and response.content_length is None:
            return ControlResponse(response.status, response.raw_headers, stream=response)
        return ControlResponse(response.status, response.raw_headers, await response.read())

    async def aclose(self) -> None:
        await self._session.close()
