"""The headers that cross the gateway."""

from collections.abc import Iterable
from typing import Final

from aiohttp import web

from elastic_daemon.wire.tunnel import HEADER_PREFIX

PER_CONNECTION: Final = frozenset({
    "connection", "keep-alive", "proxy-authenticate", "proxy-authorization", "te", "trailer", "transfer-encoding",
    "upgrade", "expect",
})  # fmt: skip


def filter_headers(headers: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
    """Drop the headers of one connection, and those of the tunnel, which a client may neither forge nor see."""
    return [
        (name, value)
        for name, value in headers
        if (lower := name.lower()) not in PER_CONNECTION and not lower.startswith(HEADER_PREFIX)
    ]


def make_upstream_headers(request: web.BaseRequest) -> list[tuple[str, str]]:
    """The client's keys and `Host` stay. The daemon takes no request with `X-Forwarded-For` for a local caller's."""
    headers = [header for header in filter_headers(request.headers.items()) if header[0].lower() != "content-length"]
    return [*headers, ("X-Forwarded-For", request.remote or "unknown")]
