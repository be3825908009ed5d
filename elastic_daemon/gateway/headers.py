"""The headers that cross the gateway."""

from collections.abc import Iterable
from typing import Final

from starlette.types import Scope

from elastic_daemon.gateway.connection import Headers
from elastic_daemon.wire.tunnel import FORWARDED_FOR, HEADER_PREFIX

PER_CONNECTION: Final = frozenset({
    b"connection", b"keep-alive", b"proxy-authenticate", b"proxy-authorization", b"proxy-connection", b"te",
    b"trailer", b"transfer-encoding", b"upgrade", b"expect",
})  # fmt: skip
_PREFIX: Final = HEADER_PREFIX.encode()


def filter_headers(headers: Headers, *dropped: bytes) -> Headers:
    """Drop the headers of one connection, and those of the tunnel, which a client may neither forge nor see."""
    named = [one.strip() for name, value in headers if name == b"connection" for one in value.lower().split(b",")]
    unwanted = PER_CONNECTION.union(dropped, (name for name in named if name != b"host"))
    return [header for header in headers if header[0] not in unwanted and not header[0].startswith(_PREFIX)]


def make_upstream_headers(scope: Scope) -> Headers:
    """The client's keys and `Host` stay. The daemon takes no request with `X-Forwarded-For` for a local caller's.

    A daemon compresses nothing, but a proxy on the way to it would compress the tunnel.
    """
    address = scope["client"][0] if scope.get("client") else "unknown"
    return [*filter_headers(scope["headers"], b"content-length", b"accept-encoding"), (FORWARDED_FOR, address.encode())]


def encode_head(method: str, target: bytes, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """The parser of the client's request has rejected any line breaks."""
    return b"%b %b HTTP/1.1\r\n%b\r\n\r\n" % (method.encode(), target, b"\r\n".join(map(b": ".join, headers)))
