"""Sends one request to the front end and streams its response back.

This shares the control loop's thread, so it forwards whatever has arrived in one piece. An HTTP client library would
do work for every token.
"""

import asyncio
import contextlib
import socket

import httptools
from starlette.types import Scope, Send

from elastic_daemon.api.body_budget import Body
from elastic_daemon.api.error_responses import RejectedError, unavailable

READ_BYTES = 64 << 10
FRAMING_HEADERS = frozenset({b"connection", b"transfer-encoding"})
DROPPED_REQUEST_HEADERS = FRAMING_HEADERS | {b"content-length", b"expect", b"upgrade"}
DROPPED_RESPONSE_HEADERS = FRAMING_HEADERS | {b"date", b"server"}  # this server adds its own
CLOSE_HEADER = (b"connection", b"close")


def format_request_head(scope: Scope, body_bytes: int) -> bytes:
    """Keep the target and the headers as the client sent them, so that the front end makes its usual checks."""
    target = scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b"")
    headers = [header for header in scope["headers"] if header[0] not in DROPPED_REQUEST_HEADERS]
    headers.append((b"content-length", b"%d" % body_bytes))
    lines = (b"%s %s HTTP/1.1" % (scope["method"].encode(), target), *(b"%s: %s" % header for header in headers))
    return b"\r\n".join(lines) + b"\r\n\r\n"


class _Response:
    """The callbacks of httptools' parser."""

    def __init__(self, has_body: bool) -> None:
        self.headers = [CLOSE_HEADER]  # so that the client's next request goes to the front end itself
        self.chunks: list[bytes] = []
        self.has_head = self.is_complete = False
        self._has_body = has_body

    def on_header(self, name: bytes, value: bytes) -> None:
        if name.lower() not in DROPPED_RESPONSE_HEADERS:
            self.headers.append((name.lower(), value))

    def on_headers_complete(self) -> None:
        self.has_head, self.is_complete = True, not self._has_body

    def on_body(self, chunk: bytes) -> None:
        self.chunks.append(chunk)

    def on_message_complete(self) -> None:
        self.is_complete = True


async def relay_request(connection: socket.socket, scope: Scope, body: Body, send: Send) -> None:
    """Raise RejectedError if the front end exits before it responds. A later exit leaves the response unfinished.

    The request is never sent twice, because it may have caused that exit.
    """
    loop = asyncio.get_running_loop()
    with contextlib.suppress(ConnectionError):  # an early response may still be readable
        await loop.sock_sendall(connection, format_request_head(scope, body.size))
        while body.chunks:
            await loop.sock_sendall(connection, body.chunks.pop(0))
    body.chunks.clear()
    body.release()
    response, started = _Response(has_body=scope["method"] != "HEAD"), False
    parser = httptools.HttpResponseParser(response)
    while not response.is_complete and (data := await _read(connection)):
        parser.feed_data(data)
        if response.has_head and not started:
            started = True
            await send({"type": "http.response.start", "status": parser.get_status_code(), "headers": response.headers})
        if started:
            data, response.chunks = b"".join(response.chunks), []
            await send({"type": "http.response.body", "body": data, "more_body": not response.is_complete})
    if not started:
        raise RejectedError(unavailable("the front end exited before it responded"))


async def _read(connection: socket.socket) -> bytes:
    await asyncio.sleep(0)  # `sock_recv` does not yield while there is data
    try:
        return await asyncio.get_running_loop().sock_recv(connection, READ_BYTES)
    except ConnectionError:
        return b""
