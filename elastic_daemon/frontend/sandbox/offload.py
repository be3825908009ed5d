"""Moves the validation and rendering of large requests into sandboxes.

Rendering is everything between a validated body and token ids: chat templates, tokenization, and fetching and decoding
media. A small text request stays in the API server, because its size bounds its cost, and it would only get slower.
"""

import asyncio
import copy
import os
import secrets
import socket
from argparse import Namespace
from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from typing import Any

from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute
from pydantic import BaseModel, TypeAdapter, ValidationError
from starlette.datastructures import State
from starlette.requests import Request
from vllm.config import VllmConfig
from vllm.entrypoints.launchers.render.app_state import init_render_app_state
from vllm.entrypoints.serve.engine.protocol import ErrorResponse
from vllm.sampling_params import StructuredOutputsParams

from elastic_daemon import patches
from elastic_daemon.frontend.journal.stable_ids import CURRENT_IDS, StableIds, install_stable_ids
from elastic_daemon.frontend.media_urls import restrict_media_urls
from elastic_daemon.frontend.middleware.json_body import IS_LARGE_BODY, parse_json
from elastic_daemon.frontend.requests.validation import validate_params_cost
from elastic_daemon.frontend.sandbox.grammars import (
    GrammarTrials,
    defer_structural_tag_validation,
    forbid_grammar_parsing,
    require_trials,
    suppress_for_sandbox,
)
from elastic_daemon.frontend.sandbox.jobs import SandboxLimits
from elastic_daemon.frontend.sandbox.long_text import prepare_text_for_tokenizing
from elastic_daemon.frontend.sandbox.pool import MAX_SANDBOXES, SandboxPool
from elastic_daemon.frontend.sandbox.request_jobs import run_for_request
from elastic_daemon.frontend.sandbox.zygote import run_zygote
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.config import multimodal
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.frontend_messages import FrontendSettings

RENDER_METHODS = ("render_chat", "render_completion", "render_responses", "preprocess_chat", "preprocess_completion")
"""The methods of vLLM's `OnlineRenderer` that routes call. Each takes the request first, and may modify it."""

DEFAULT_MEMORY_BYTES = 640 << 20
MEMORY_PER_CONTEXT_TOKEN = 1280
"""A prompt that fits must be served. Tokenizing English text takes about 600 bytes per token."""

MAX_VALIDATION_ERRORS = 100

_OWN_PARSER = "the parser of the sandbox's renderer"

SHORT_PROMPT_LENGTH = 2048
"""Up to this many characters or tokens are converted in the event loop, since a thread would cost about as much."""


def get_sandbox_limits(settings: FrontendSettings, config: VllmConfig) -> SandboxLimits:
    default = max(DEFAULT_MEMORY_BYTES, MEMORY_PER_CONTEXT_TOKEN * config.model_config.max_model_len)
    return SandboxLimits(settings.max_request_cpu_s, settings.max_request_memory_bytes or default)


def patch_request_handling(deployment: Deployment, settings: FrontendSettings) -> None:
    """Apply the patches that an API server and its sandboxes both need."""
    defer_structural_tag_validation()
    prepare_text_for_tokenizing()
    if settings.serves_gateways:
        install_stable_ids()
    restrict_media_urls(deployment.config.model_config.allowed_media_domains or ())
    multimodal.ignore_media_uuids()


def run_sandbox_zygote(deployment: Deployment, settings: FrontendSettings, requests: socket.socket) -> None:
    """Run a sandbox zygote in a fresh fork of the node's zygote."""
    configure_logging(settings.log_level)
    patch_request_handling(deployment, settings)
    mm_config = deployment.config.model_config.multimodal_config
    cache_gib = mm_config.mm_processor_cache_gb / MAX_SANDBOXES if mm_config is not None else 0
    run_zygote(requests, partial(_make_state, deployment, cache_gib), int(cache_gib * 2**30))


def _make_state(deployment: Deployment, cache_gib: float) -> State:
    """Build the state of vLLM's render server, which needs no engine."""
    os.environ["TOKENIZERS_PARALLELISM"] = "false"  # forks would lose the threads
    if (mm_config := deployment.config.model_config.multimodal_config) is not None:
        mm_config.mm_processor_cache_gb, mm_config.mm_ipc_gpu_memory_gb = cache_gib, 0
    state, args = State(), Namespace(**vars(deployment.args) | {"tool_server": None})
    with multimodal.processor_only_mm_cache():
        asyncio.run(init_render_app_state(deployment.config, state, args))
    # vLLM 0.36 has already used this pool. A fork would wait forever for its idle thread.
    executor = state.online_renderer.renderer._executor
    executor.shutdown()
    executor.replace_inner()
    return state


async def validate_in_sandbox(sandboxes: SandboxPool, route: APIRoute, request: Request) -> Any:
    """Return the body as the route's model, which FastAPI then accepts without validating it again."""
    assert route.body_field is not None
    annotation = route.body_field.field_info.annotation
    job = _validate, annotation, await request.body(), (ids := CURRENT_IDS.get()) and ids.fork()
    return await run_for_request(sandboxes, "validating the request", *job)


def _validate(_: State, annotation: Any, body: bytes, ids: StableIds | None) -> Any:
    CURRENT_IDS.set(ids)
    try:
        return _get_adapter(annotation).validate_python(parse_json(body), from_attributes=True)
    except ValidationError as error:
        errors = error.errors(include_url=False, include_input=False)[:MAX_VALIDATION_ERRORS]
    finally:
        CURRENT_IDS.set(None)  # the next job is another request's
    raise RequestValidationError([{**error, "loc": ("body", *error["loc"])} for error in errors])


_get_adapter = cache(TypeAdapter)


def offload_rendering(state: State, sandboxes: SandboxPool) -> None:
    """Patch the renderers and the engine client in the `state` of vLLM's application."""
    config, online, trials = state.vllm_config, state.online_renderer, GrammarTrials(sandboxes)
    require_trials(state.engine_client, trials)
    forbid_grammar_parsing()
    can_offload = not multimodal.decodes_video_on_gpu(config)  # CUDA cannot run under a sandbox's memory limit
    # A few bytes can describe a huge image or tensor.
    takes_media = config.model_config.supports_multimodal_inputs or config.model_config.enable_prompt_embeds

    def offload(name: str, inline: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def render(request: BaseModel, *args: Any, **kwargs: Any) -> Any:
            unadjusted = request
            if not (can_offload and (takes_media or IS_LARGE_BODY.get())):
                unadjusted = request if online.parser is None else copy.copy(request)
                with suppress_for_sandbox():
                    return await inline(request, *args, **kwargs)
            if kwargs.get("parser") is not None:  # a local class, which pickle cannot name
                kwargs["parser"] = _OWN_PARSER
            job = (_render, config.model_config.max_model_len, name, unadjusted, args, kwargs)
            result, adjusted = await run_for_request(sandboxes, "processing the prompt", *job)
            request.__setstate__(adjusted.__getstate__())
            return result

        async def render_and_try_grammar(request: BaseModel, *args: Any, **kwargs: Any) -> Any:
            """The trial is the last step that can refuse a streaming request before its response starts."""
            result = await render(request, *args, **kwargs)
            if not isinstance(result, ErrorResponse) and (structured := _get_grammar(request)) is not None:
                await trials.validate(structured)
            return result

        return render_and_try_grammar

    def offload_tokens(inline: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def process(prompt: Mapping[str, Any], params: Any) -> Any:
            if can_offload and IS_LARGE_BODY.get():
                return await run_for_request(sandboxes, "detokenizing", _process_tokens, prompt, params)
            if len(prompt.get("prompt_token_ids") or prompt.get("prompt") or ()) <= SHORT_PROMPT_LENGTH:
                return online.renderer.tokenize_prompt(prompt, params)
            return await inline(prompt, params)

        return process

    patches.wrap("frontend.sandboxed_rendering", online, **{name: partial(offload, name) for name in RENDER_METHODS})
    patches.wrap("frontend.sandboxed_rendering", online.renderer, tokenize_prompt_async=offload_tokens)


def _get_grammar(request: Any) -> StructuredOutputsParams | None:
    """Return the grammar of a rendered request. Beam search ignores it."""
    if not hasattr(request, "extract_structured_outputs") or getattr(request, "use_beam_search", False):
        return None
    return request.extract_structured_outputs()


async def _render(
    state: State, max_model_len: int, name: str, request: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[Any, BaseModel]:
    online = state.online_renderer
    online.model_config.max_model_len = max_model_len  # ranks may have lowered it
    online.renderer.api_process_rank = secrets.randbits(64)  # as in `make_llm`
    if kwargs.get("parser") == _OWN_PARSER:
        kwargs["parser"] = online.parser
    result = await getattr(online, name)(request, *args, **kwargs)
    if hasattr(request, "to_sampling_params") and not getattr(request, "use_beam_search", False):
        validate_params_cost(request.to_sampling_params(1, {}), online.renderer.tokenizer)
    return result, request


async def _process_tokens(state: State, *args: Any) -> Any:
    return await state.online_renderer.renderer.tokenize_prompt_async(*args)
