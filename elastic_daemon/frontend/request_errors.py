"""Reports failed requests: to clients on routes where vLLM expects no failure, and to the log if the server failed."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable
from http import HTTPStatus
from typing import Any

import structlog
from jinja2 import TemplateError
from openai.types.responses import ResponseErrorEvent
from starlette.datastructures import State
from vllm.entrypoints.anthropic.serving import AnthropicServingMessages
from vllm.entrypoints.openai.responses.serving import OpenAIServingResponses
from vllm.entrypoints.serve.exception_handling import error_response
from vllm.exceptions import GracefulHTTPError, VLLMClientError

from elastic_daemon import patches
from elastic_daemon.frontend.requests.availability import NotServedError

log = structlog.get_logger(__name__)

MAX_MESSAGE_CHARS = 4096

INPUT_LOGGERS = ("vllm.entrypoints.anthropic.api_router", "vllm.renderers.")
"""These log errors from processing the input, where vLLM also raises plain ValueErrors for a client's mistakes. Once a
stream has started, such an error is a bug."""

RESPONSES_LOGGER = "vllm.entrypoints.openai.responses.serving"
ERROR_STACK_LOGGER = "vllm.entrypoints.serve.exception_handling."
"""Logs only with `--log-error-stack`, which requests the tracebacks of client errors too."""


class _ErrorReportingResponses(OpenAIServingResponses):
    async def responses_stream_generator(self, request: Any, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        events = 0
        try:
            async for event in super().responses_stream_generator(request, *args, **kwargs):
                events += 1
                yield event
        except Exception as error:
            yield _make_error_event(self._record_failure(request.request_id, error), events)
        except asyncio.CancelledError:
            stored = self.response_store.get(request.request_id)
            if stored is None or stored.status != "cancelled":
                raise
            # Cancelled through the API. Background readers would wait forever for a final event.
            yield _make_error_event(self.create_error_response("this response has been cancelled").error, events)

    async def responses_background_stream_generator(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async for event in super().responses_background_stream_generator(*args, **kwargs):
            yield event
            if isinstance(event, ResponseErrorEvent):
                return

    async def _run_background_request(self, request: Any, *args: Any, **kwargs: Any) -> None:
        try:
            await super()._run_background_request(request, *args, **kwargs)
        except Exception as error:
            self._record_failure(request.request_id, error)

    def _record_failure(self, response_id: str, error: Exception) -> Any:
        """Mark the response as failed, and return the error that a non-streaming client would get.

        This can be a client error, because vLLM validates some parameters this late.
        """
        if (stored := self.response_store.get(response_id)) is not None:
            stored.status = "failed"
        error_info = self.create_error_response(error).error
        if error_info.code == HTTPStatus.INTERNAL_SERVER_ERROR:
            log.error("response_failed", exc_info=error)
        return error_info


def _make_error_event(error: Any, sequence_number: int) -> ResponseErrorEvent:
    """Build an error event with an `error` field as in other streams. Without it, OpenAI's clients do not raise."""
    code = "server_error" if error.code >= HTTPStatus.INTERNAL_SERVER_ERROR else "invalid_request_error"
    fields = {"type": "error", "code": code, "message": error.message, "param": error.param}
    return ResponseErrorEvent.model_validate(
        {**fields, "sequence_number": sequence_number, "error": error.model_dump()}
    )


class _ErrorReportingMessages(AnthropicServingMessages):
    def message_stream_converter(self, generator: AsyncIterator[str]) -> Any:
        return super().message_stream_converter(_raise_on_error_chunk(generator))


async def _raise_on_error_chunk(chunks: AsyncIterator[str]) -> AsyncIterator[str]:
    async for chunk in chunks:
        if chunk.startswith('data: {"error"'):
            error = json.loads(chunk.removeprefix("data: "))["error"]
            raise GracefulHTTPError(error["message"], HTTPStatus(error["code"]))
        yield chunk


def _should_log(record: logging.LogRecord) -> bool:
    """Drop the tracebacks of errors that are not the server's fault. The client gets their message."""
    error = record.exc_info[1] if record.exc_info else None
    if error is None or record.name.startswith(ERROR_STACK_LOGGER):
        return True
    # vLLM rewraps this message in its own errors. An event counts these requests, and thousands may fail at once.
    if str(error).startswith(NotServedError.MESSAGE_PREFIX):
        return False
    if isinstance(error, asyncio.CancelledError):
        return record.name != RESPONSES_LOGGER  # a client cancelled its background response
    if isinstance(error, GracefulHTTPError):
        return error.http_status == HTTPStatus.INTERNAL_SERVER_ERROR
    if (info := getattr(error, "error_info", None)) is not None:  # vLLM 0.36 raises a stream's error chunk again
        return bool(info.code == HTTPStatus.INTERNAL_SERVER_ERROR)
    if record.name.startswith(INPUT_LOGGERS) and isinstance(error, Exception):
        return error_response.create_error_response(error).error.code == HTTPStatus.INTERNAL_SERVER_ERROR
    return not isinstance(error, VLLMClientError | TemplateError)


def _truncating(sanitize: Callable[[str], str]) -> Callable[[str], str]:
    """Keep both ends of a long message: it quotes a client's value, and the explanation can be on either side."""
    half = MAX_MESSAGE_CHARS // 2
    return lambda text: sanitize(text if len(text) <= MAX_MESSAGE_CHARS else f"{text[:half]} ... {text[-half:]}")


def install_error_reporting(state: State) -> None:
    """Patch the route handlers in the `state` of vLLM's application."""
    patches.apply("frontend.responses_errors", state.openai_serving_responses, __class__=_ErrorReportingResponses)
    patches.apply("frontend.messages_errors", state.anthropic_serving_messages, __class__=_ErrorReportingMessages)
    patches.wrap("frontend.short_errors", error_response, sanitize_message=_truncating)
    # On the loggers, because a user's logging configuration can put the handlers anywhere.
    for name in ("uvicorn.error", *(name for name in logging.root.manager.loggerDict if name.startswith("vllm."))):
        logging.getLogger(name).addFilter(_should_log)
