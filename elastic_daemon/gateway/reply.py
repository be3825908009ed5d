"""The client's side of a request. It has each byte of a response once, and an end that tells the truth."""

from collections import deque
from http import HTTPStatus
from typing import Final

from starlette.types import Message, Send
from uvicorn.protocols.http.httptools_impl import RequestResponseCycle
from xxhash import xxh3_128

from elastic_daemon.api.error_responses import EVENT_STREAM, format_error_event
from elastic_daemon.api.http_protocol import try_write_chunk
from elastic_daemon.api.route_policy import ErrorFormat
from elastic_daemon.gateway.connection import Headers
from elastic_daemon.wire.tunnel import KEEP_ALIVE_COMMENT

STREAM_HEADERS: Final = [(b"content-type", f"{EVENT_STREAM}; charset=utf-8".encode())]


def is_event_stream(headers: Headers) -> bool:
    return any(name == b"content-type" and value.startswith(EVENT_STREAM.encode()) for name, value in headers)


class Reply:
    """Its methods do not block. What cannot be written at once is left to `run_once`, in the request's task.

    The tokens of a stream bypass `send` and go to uvicorn's transport, because waking a task would double their cost.
    """

    def __init__(self, cycle: RequestResponseCycle, send: Send, error_format: ErrorFormat) -> None:
        self._cycle, self._send, self._error_format = cycle, send, error_format
        self._messages: deque[Message] = deque()
        self.status = 0  # once the response has started
        self.is_stream = self.is_ended = False
        self.sent_bytes = 0
        self.digest = xxh3_128()  # of these bytes
        self._last_data = b"\n\n"

    @property
    def is_blocked(self) -> bool:
        """Whether the client reads more slowly than the daemon writes."""
        return bool(self._messages) and self._cycle.flow.write_paused

    def start(self, status: int, headers: Headers) -> None:
        self.status, self.is_stream = status, is_event_stream(headers)
        self._add({"type": "http.response.start", "status": status, "headers": headers})

    def write(self, data: bytes) -> None:
        self.digest.update(data)
        self.sent_bytes += len(data)
        self._last_data = data
        if self._messages or not try_write_chunk(self._cycle, data):
            self._add({"type": "http.response.body", "body": data, "more_body": True})

    def keep_alive(self) -> None:
        """Keep the connection of a stream from looking idle. This starts the stream if no daemon has."""
        if not self.status:
            self.start(HTTPStatus.OK, STREAM_HEADERS)
        if self.is_stream and self._last_data.endswith(b"\n\n") and not self.is_blocked:
            self._add({"type": "http.response.body", "body": KEEP_ALIVE_COMMENT, "more_body": True})

    def end(self, data: bytes = b"") -> None:
        self.is_ended = True
        self._add({"type": "http.response.body", "body": data})

    def fail(self, status: int, headers: Headers, body: bytes) -> None:
        """Send an error response, or end a response that has started in a way that no client takes for success."""
        if not self.status:
            self.start(status, headers)
            self.end(body)
        elif self.is_stream:
            separator = b"" if self._last_data.endswith(b"\n\n") else b"\n\n"
            self.end(separator + format_error_event(self._error_format, status, body))
        else:
            self.is_ended = self._cycle.disconnected = True
            self._cycle.transport.close()
            self._cycle.message_event.set()

    async def run_once(self) -> bool:
        """Wait for something to send, and send it. Return False once the response has ended or the client is gone."""
        cycle = self._cycle
        if not self._messages and not cycle.disconnected:
            if not cycle.more_body:  # uvicorn would buffer an unread body
                cycle.flow.resume_reading()  # to notice a disconnect
            await cycle.message_event.wait()
        cycle.message_event.clear()
        while self._messages:
            await self._send(self._messages[0])
            self._messages.popleft()
        return not (self.is_ended or cycle.disconnected)

    def _add(self, message: Message) -> None:
        self._messages.append(message)
        self._cycle.message_event.set()
