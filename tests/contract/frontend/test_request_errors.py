"""A client's mistake logs no traceback, and a server error does."""

import asyncio
import logging.handlers
from http import HTTPStatus
from unittest.mock import AsyncMock, Mock

import httpx
import pytest
from jinja2 import TemplateError
from vllm.entrypoints.openai.chat_completion.serving import OpenAIServingChat
from vllm.entrypoints.openai.completion.serving import OpenAIServingCompletion
from vllm.entrypoints.openai.responses.serving import OpenAIServingResponses
from vllm.entrypoints.serve.exception_handling.error_response import create_error_response
from vllm.exceptions import GracefulHTTPError, QueueOverflowError, VLLMValidationError
from vllm.v1.engine.exceptions import EngineGenerateError

from elastic_daemon.frontend.request_errors import ERROR_STACK_LOGGER, MAX_MESSAGE_CHARS
from tests.contract.frontend.openai_app import make_app

pytestmark = pytest.mark.newer_vllm


@pytest.fixture
def records(monkeypatch):
    handler = logging.handlers.BufferingHandler(capacity=1000)
    for name in ("vllm", "uvicorn"):
        monkeypatch.setattr(logging.getLogger(name), "handlers", [handler])
    return handler.buffer


@pytest.mark.parametrize("path", ["/v1/messages", "/v1/messages/count_tokens"])
@pytest.mark.parametrize(
    ("error", "status"),
    [(VLLMValidationError("long"), 400), (ValueError("image"), 400), (TemplateError("role"), 400), (KeyError(), 500)],
)
async def test_messages_routes_log_only_server_errors(records, path, error, status):
    app, fail = await make_app(), AsyncMock(side_effect=error)
    app.state.anthropic_serving_messages = Mock(create_messages=fail, count_tokens=fail)
    body = {"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "a"}]}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
        assert (await client.post(path, json=body)).status_code == status
    assert [record.exc_info[1] for record in records if record.exc_info] == [error] * (status == 500)


@pytest.mark.parametrize(
    ("logger", "error", "is_logged"),
    [
        (OpenAIServingChat.__module__, VLLMValidationError("out of the vocabulary"), False),
        (OpenAIServingCompletion.__module__, QueueOverflowError(), False),
        (OpenAIServingCompletion.__module__, GracefulHTTPError("a defect", HTTPStatus.INTERNAL_SERVER_ERROR), True),
        (OpenAIServingCompletion.__module__, EngineGenerateError(), True),
        (OpenAIServingChat.__module__, TypeError("a defect"), True),
        (OpenAIServingResponses.__module__, asyncio.CancelledError(), False),
        ("uvicorn.error", TemplateError("roles must alternate"), False),
        ("uvicorn.error", KeyError("a defect"), True),
        (f"{ERROR_STACK_LOGGER}handlers.validation", VLLMValidationError("requested"), True),
    ],
)
async def test_streams_and_server_log_only_server_errors(records, logger, error, is_logged):
    await make_app()
    records.clear()
    logging.getLogger(logger).error("failed", exc_info=error)
    assert len(records) == is_logged


async def test_error_quotes_only_the_ends_of_a_long_value():
    await make_app()
    message = create_error_response(f"start {'r' * 2**20} end").error.message
    assert message.startswith("start") and message.endswith("end") and len(message) < 2 * MAX_MESSAGE_CHARS
