"""The door of the front end: requests for inference that would wait too long get 503 before they wait at all.

Parameters that a body has once, and that vLLM works on again for each of its prompts or choices. Pure.
"""

from __future__ import annotations

import time
from typing import Any

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import bad_request, too_large, unavailable
from elastic_daemon.frontend.middleware.json_body import PARSED_BODY_KEY, JsonLimits, JsonScanner, parse_json
from elastic_daemon.frontend.requests.admission import (
    AdmissionLimits,
    AdmissionQueue,
    count_engine_requests,
    count_prompts,
)

MAX_BAD_WORDS_CHARS = 1 << 20
"""vLLM makes tokens of bad words before it counts them, twice for each prompt, while all clients wait."""

MAX_PER_CHOICE_TOTAL = 1 << 25
"""Tokens and characters. Each choice takes its own copy of them to a rank."""

PER_CHOICE_PARAMS = ("allowed_token_ids", "logit_bias", "stop_token_ids", "stop", "bad_words")


def find_oversized_params(content: Any) -> str | None:
    """What there is too much of in the JSON of a request. None: it may be served."""
    if not isinstance(content, dict):
        return None
    if _param_size(content.get("bad_words")) * count_prompts(content) > MAX_BAD_WORDS_CHARS:
        return f"bad_words have more than {MAX_BAD_WORDS_CHARS} characters, counted once for each prompt"
    sizes = {name: size for name in PER_CHOICE_PARAMS if (size := _param_size(content.get(name)))}
    if sum(sizes.values()) * count_engine_requests(content) > MAX_PER_CHOICE_TOTAL:
        names = " and ".join(sizes)
        return (
            f"{names}: more than {MAX_PER_CHOICE_TOTAL} tokens or characters, counted once for each choice "
            "of each prompt"
        )
    return None


def _param_size(value: Any) -> int:
    if isinstance(value, list):
        return sum(len(one) if isinstance(one, str) else 1 for one in value)
    return len(value) if isinstance(value, str | dict) else 0


class AdmissionGate:
    """ASGI middleware that refuses requests for inference which would wait too long, before they wait at all."""

    def __init__(self, app: ASGIApp, queue: AdmissionQueue, limits: AdmissionLimits) -> None:
        self._app = app
        self._queue = queue
        self.limits = limits
        """May be replaced while it serves."""

    def rejection_reason(self) -> str | None:
        """Why a request for inference that came now would be refused here."""
        return self._queue.rejection_reason(self.limits, time.monotonic())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            return await self._app(scope, receive, send)
        seconds = self._queue.check_admission(self.limits, time.monotonic())
        if seconds is not None:
            message = f"{self._queue.total_waiting} requests wait already: come again in {seconds} s"
            return await unavailable(message, seconds)(scope, receive, send)
        over = self._queue.start_http_request(time.monotonic())
        try:
            await self._app(scope, receive, send)
        finally:
            over()


class BatchAdmissionGate:
    """ASGI middleware, within the gate, that refuses an HTTP request whose prompts and choices would not all find room.

    It reads the body, so it stands behind whatever holds requests back: what is held should not fill the memory. A body
    with more in it than `bounds` is refused while it comes in: to parse it would hold up all other clients.
    """

    def __init__(
        self, app: ASGIApp, queue: AdmissionQueue, limits: AdmissionLimits, json_limits: JsonLimits | None = None
    ) -> None:
        self._app = app
        self._queue = queue
        self.limits = limits
        """May be replaced while it serves."""
        self._json_limits = json_limits or JsonLimits()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["method"] != "POST":
            return await self._app(scope, receive, send)
        try:
            body = await _read_body(receive, self._json_limits.for_path(scope["path"]))
        except _BodyTooComplexError as error:
            message = f"the body takes too long to read: {error}; send several requests instead"
            return await too_large(message)(scope, receive, send)
        if body is None:
            return  # the client has left
        try:
            content = parse_json(body)
        except (ValueError, RecursionError):  # whoever answers says what is wrong with it
            content = None
        else:
            scope = {**scope, PARSED_BODY_KEY: content}
        requests = count_engine_requests(content)
        if requests > (most := self.limits.max_waiting):
            message = f"this makes {requests} requests, one for each choice of each prompt: at most {most} can wait"
            return await bad_request(message)(scope, receive, send)
        if (excess := find_oversized_params(content)) is not None:
            return await bad_request(f"{excess}: shorten them, or send several requests")(scope, receive, send)
        seconds = self._queue.reserve_batch(requests, self.limits, time.monotonic())
        if seconds is not None:
            others = self._queue.total_waiting - 1
            message = f"{others} requests wait already, and this makes {requests}: come again in {seconds} s"
            return await unavailable(message, seconds)(scope, receive, send)
        del content
        whole: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

        async def again() -> Message:
            return whole.pop() if whole else await receive()

        await self._app(scope, again, send)


class _BodyTooComplexError(Exception):
    """The message says of what."""


async def _read_body(receive: Receive, json_limits: JsonLimits) -> bytes | None:
    """All of a body; None if the connection ends first. Raises _TooMuch."""
    shape, pieces, more = JsonScanner(), [], True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            return None
        pieces.append(piece := bytes(message.get("body", b"")))
        shape.feed(piece)
        if (excess := shape.find_violation(json_limits)) is not None:
            raise _BodyTooComplexError(excess)
        more = message.get("more_body", False)
    return b"".join(pieces)
