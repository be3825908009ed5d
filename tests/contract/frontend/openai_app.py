"""Builds the front end's application without an engine."""

from typing import Any
from unittest import mock

from fastapi import FastAPI
from vllm.entrypoints.anthropic.serving import AnthropicServingMessages
from vllm.entrypoints.openai.responses.serving import OpenAIServingResponses

from elastic_daemon.frontend import openai_app
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags


async def bare_handlers(_llm, state, *_):
    state.openai_serving_completion, state.openai_serving_chat = mock.Mock(), mock.Mock()
    state.openai_serving_chat_batch = mock.Mock()
    state.openai_serving_responses = object.__new__(OpenAIServingResponses)
    state.anthropic_serving_messages = object.__new__(AnthropicServingMessages)


async def make_app(*flags: str) -> FastAPI:
    """Build the application without an engine."""
    deployment: Any = mock.Mock(args=parse_vllm_flags(flags))
    with mock.patch.object(openai_app, "init_app_state", bare_handlers):
        return await openai_app.make_app(deployment, mock.Mock())
