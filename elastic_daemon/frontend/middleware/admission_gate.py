"""ASGI middleware that rejects inference requests that would wait too long, or are too expensive to process."""

from __future__ import annotations

import time

from starlette.types import ASGIApp, Receive, Scope, Send

from elastic_daemon.api.error_responses import bad_request, too_large, unavailable
from elastic_daemon.frontend.middleware.hold_gate import replay_messages
from elastic_daemon.frontend.middleware.json_body import PARSED_BODY_KEY, JsonLimits, JsonScanner, parse_json
from elastic_daemon.frontend.requests.admission import AdmissionLimits, AdmissionQueue, count_engine_requests


class AdmissionGate:
    """Rejects an inference request with a 503 up front if it would wait too long. `limits` may be replaced."""

    def __init__(self, app: ASGIApp, queue: AdmissionQueue, limits: AdmissionLimits) -> None:
        self._app = app
        self._queue = queue
        self.limits = limits

    def rejection_reason(self) -> str | None:
        return self._queue.rejection_reason(self.limits, time.monotonic())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            return await self._app(scope, receive, send)
        if (retry_s := self._queue.check_admission(self.limits, time.monotonic())) is not None:
            message = f"{self._queue.total_waiting} requests are already waiting: retry in {retry_s} s"
            return await unavailable(message, retry_s)(scope, receive, send)
        finish = self._queue.start_http_request(time.monotonic())
        try:
            await self._app(scope, receive, send)
        finally:
            finish()


class BatchAdmissionGate:
    """Rejects a request unless all its prompts and choices fit in the queue. `limits` may be replaced.

    It reads the body, so it comes after the hold gate: held requests must not fill the memory. A body that exceeds
    `json_limits` is rejected while it arrives, because parsing it would stall all other clients.
    """

    def __init__(
        self, app: ASGIApp, queue: AdmissionQueue, limits: AdmissionLimits, json_limits: JsonLimits | None = None
    ) -> None:
        self._app = app
        self._queue = queue
        self.limits = limits
        self._json_limits = json_limits or JsonLimits()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            return await self._app(scope, receive, send)
        try:
            body = await _read_body(receive, self._json_limits.for_path(scope["path"]))
        except _BodyTooComplexError as error:
            message = f"the request body is too expensive to parse: {error}; split it into several requests"
            return await too_large(message)(scope, receive, send)
        if body is None:
            return  # the client has disconnected
        try:
            content = parse_json(body)
        except (ValueError, RecursionError):  # the route reports the error
            content = None
        else:
            scope = {**scope, PARSED_BODY_KEY: content}
        count = count_engine_requests(content)
        if count > (limit := self.limits.max_waiting):
            message = f"the prompts and choices add up to {count} requests, but at most {limit} can wait"
            return await bad_request(message)(scope, receive, send)
        if (retry_s := self._queue.reserve_batch(count, self.limits, time.monotonic())) is not None:
            others = self._queue.total_waiting - 1
            message = f"{others} requests are already waiting, and this one adds {count}: retry in {retry_s} s"
            return await unavailable(message, retry_s)(scope, receive, send)
        del content
        await self._app(
            scope, replay_messages([{"type": "http.request", "body": body, "more_body": False}], receive), send
        )


class _BodyTooComplexError(Exception):
    """A request body exceeds the `JsonLimits`."""


async def _read_body(receive: Receive, json_limits: JsonLimits) -> bytes | None:
    """Return the whole body, or None if the client disconnects. Raise _BodyTooComplexError at the first violation."""
    scanner, chunks, more = JsonScanner(), [], True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            return None
        chunks.append(chunk := bytes(message.get("body", b"")))
        scanner.feed(chunk)
        if (violation := scanner.find_violation(json_limits)) is not None:
            raise _BodyTooComplexError(violation)
        more = message.get("more_body", False)
    return b"".join(chunks)
