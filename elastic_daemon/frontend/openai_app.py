"""Builds vLLM's OpenAI application on our engine client, with an explicit list of routes."""

import asyncio
import contextlib
import copy
import importlib
import secrets
import threading
import time
from argparse import Namespace
from collections.abc import Iterable, Set
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, cast

from fastapi import FastAPI
from prometheus_client import REGISTRY
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Mount, Route
from vllm.config import VllmConfig
from vllm.entrypoints.generate.api_router import register_generate_api_routers
from vllm.entrypoints.launchers.api_server.app_state import init_app_state
from vllm.entrypoints.launchers.utils.server_utils import lifespan
from vllm.entrypoints.openai.models.api_router import attach_router as attach_models_router
from vllm.entrypoints.scale_out.render.api_router import router as render_router
from vllm.entrypoints.serve.exception_handling.register import init_exception_handler
from vllm.entrypoints.serve.instrumentator.basic import router as load_router
from vllm.entrypoints.serve.instrumentator.offline_docs import attach_router as attach_offline_docs
from vllm.entrypoints.serve.tokenize.api_router import attach_router as attach_tokenize_router
from vllm.usage.usage_lib import UsageContext
from vllm.v1.engine.async_llm import AsyncLLM
from vllm.v1.engine.core_client import EngineCoreClient

from elastic_daemon import patches
from elastic_daemon.api.no_source_reads import disable_source_lookup
from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.api.routes.app import ControlPlane, make_control_app
from elastic_daemon.api.routes.openapi import build_control_openapi, merge_openapi
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.journal.resumable_llm import ResumableAsyncLLM
from elastic_daemon.frontend.journal.stable_ids import install_stable_fingerprint
from elastic_daemon.frontend.load_metrics import CACHE_INFO_GAUGE
from elastic_daemon.frontend.outputs.large_responses import offload_large_responses
from elastic_daemon.frontend.request_errors import install_error_reporting
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.requests.validation import (
    install_request_checks,
    validate_runner_limits,
    validate_transfer_params,
)
from elastic_daemon.vllm_compat import request_logging
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config import multimodal
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor

DOCS_ROUTES = frozenset({"/openapi.json", "/docs", "/docs/oauth2-redirect"})
OFFLINE_DOCS_PATH = "/static"
SUPPORTED_TASKS = ("generate",)

PRELOADED_MODULES = (
    "vllm.entrypoints.anthropic.api_router",
    "vllm.entrypoints.cohere.api_router",
    "vllm.entrypoints.generate.generative_scoring.api_router",
    "vllm.entrypoints.generate.structured_decisions.api_router",
    "vllm.entrypoints.openai.chat_completion.api_router",
    "vllm.entrypoints.openai.completion.api_router",
    "vllm.entrypoints.openai.responses.api_router",
    "vllm.entrypoints.scale_out.derender.serving",
    "vllm.entrypoints.scale_out.factories",
    "vllm.entrypoints.scale_out.render.fingerprint",
    "vllm.entrypoints.scale_out.render.serving",
    "vllm.entrypoints.scale_out.token_in_token_out.serving",
    "vllm.entrypoints.serve.utils.fingerprint",
    "vllm.parser.mistral",
    "vllm.v1.structured_output.backend_lm_format_enforcer",
)
"""Modules that vLLM imports lazily: while building the application or, for the last one, on the first grammar."""


def preload_frontend_modules() -> None:
    """Import `PRELOADED_MODULES` in the zygote, because another vLLM version may be on disk by the time of a fork."""
    for name in PRELOADED_MODULES:
        with contextlib.suppress(ImportError):  # not every version has all; a front end reports what it misses
            importlib.import_module(name)


class _AdmissionCounters:
    """vLLM's `AdmissionCounterBuffer`, by which `--max-num-queued-reqs` applies to all API servers together.

    vLLM takes itself for the only API server, so it uses one slot: it writes its own count there, and reads the total.
    """

    def __init__(self, counts: SharedRequestCounts) -> None:
        self._counts = counts

    def __setitem__(self, _slot: int, requests: int) -> None:
        self._counts.set_unfinished(requests)

    def __getitem__(self, _slot: int) -> int:
        return self._counts.total_unfinished()


def make_llm(deployment: Deployment, client: BaseEngineClient) -> ResumableAsyncLLM:
    """Create vLLM's `AsyncLLM` with `client` in place of its own engine client."""
    # vLLM creates no stats logger unless info logging is enabled.
    request_logging.enable_info_logging(request_logging.get_requested_loggers(deployment.config))
    make_client = staticmethod(lambda **_: client)
    counts = client.shared_counts
    with (
        patches.applied("frontend.engine_client", EngineCoreClient, make_async_mp_client=make_client),
        multimodal.processor_only_mm_cache(),
    ):
        llm = ResumableAsyncLLM(
            vllm_config=deployment.config,
            executor_class=LocalExecutor,
            log_stats=not deployment.args.disable_log_stats,
            usage_context=UsageContext.OPENAI_API_SERVER,
            log_requests=deployment.args.enable_log_requests,
            client_addresses=None if counts is None else {"mp_admission_counters": _AdmissionCounters(counts)},
        )
    # Without its caches, vLLM identifies an image by this value and a counter. Ranks cache encoder outputs by that id
    # across all past and present API servers, so a collision would answer about another client's image.
    llm.renderer.api_process_rank = secrets.randbits(64)
    llm.input_processor.vllm_config = _config_with_max_ranks(deployment.config)
    runner_checks = () if VLLM.has_runner_v1 else (validate_runner_limits,)
    install_request_checks(llm.input_processor, (validate_transfer_params, *runner_checks))
    client.on_add_failed = lambda request_id: client.abort_nowait(
        llm.output_processor.abort_requests([request_id], internal=True)
    )
    client.on_rank_added = partial(_adopt_limits, llm)
    VLLM.disable_tracing_without_stats(llm.output_processor)
    return llm


def _adopt_limits(llm: AsyncLLM, ready: dict[str, Any]) -> None:
    """Take the limits that depend on the GPU type from a rank, because this node may have no GPU."""
    scheduler, processor = llm.vllm_config.scheduler_config, llm.input_processor
    scheduler.max_num_seqs, scheduler.max_num_batched_tokens = ready["max_num_seqs"], ready["max_num_batched_tokens"]
    # A rank would never schedule an image that is larger than its encoder cache.
    processor.mm_encoder_cache_size = ready.get("encoder_cache_size", processor.mm_encoder_cache_size)


def _config_with_max_ranks(config: VllmConfig) -> VllmConfig:
    """Return a copy with the maximum DP size: vLLM rejects requests for higher ranks, and the group may grow."""
    max_config = copy.copy(config)
    parallel = max_config.parallel_config = copy.copy(config.parallel_config)
    parallel.data_parallel_size = parallel.elastic_ep_max_dp_size
    return max_config


def refresh_cache_info(llm: AsyncLLM) -> None:
    """Report the KV cache to vLLM's stat loggers and plugins again, because they were created before any rank."""
    if llm.logger_manager is None:
        return
    for metric in tuple(REGISTRY._collector_to_names):
        if getattr(metric, "_name", None) == CACHE_INFO_GAUGE:
            REGISTRY.unregister(metric)
    llm.logger_manager.log_engine_initialized()
    for logger in llm.logger_manager.stat_loggers:
        if hasattr(logger, "gauge_lora_info"):
            logger.gauge_lora_info = None  # `set_lora_info` fills it


async def make_app(deployment: Deployment, llm: AsyncLLM) -> FastAPI:
    """Build vLLM's application with the routes of `ROUTE_POLICIES` that are enabled."""
    args = deployment.args
    app = _App(title="elastic-daemon", lifespan=lifespan, **_docs_options(args))
    app.state.args = args
    app.state.server = SimpleNamespace()  # vLLM reads it after an unexpected error, to stop it if the engine is dead
    app.root_path = args.root_path
    attach_models_router(app)
    register_generate_api_routers(app)
    attach_tokenize_router(app)
    app.include_router(load_router)
    app.include_router(render_router)
    attach_offline_docs(app)
    served = {path for path, route in ROUTE_POLICIES.items() if not route.enabled_by or getattr(args, route.enabled_by)}
    app.router.routes[:] = [
        _build_schema_in_thread(app, route) for route in app.router.routes if _is_served(route, served)
    ]
    disable_source_lookup(app.routes)
    init_exception_handler(app)
    app.add_middleware(
        CORSMiddleware,
        allow_origins=args.allowed_origins,
        allow_credentials=args.allow_credentials,
        allow_methods=args.allowed_methods,
        allow_headers=args.allowed_headers,
    )
    if args.enable_log_requests:
        request_logging.enable_info_logging(request_logging.REQUEST_LOGGERS)
    await init_app_state(llm, app.state, args, SUPPORTED_TASKS)
    install_error_reporting(app.state)
    install_stable_fingerprint(app.state)
    offload_large_responses(app.state)
    return app


def _docs_options(args: Namespace) -> dict[str, Any]:
    if args.disable_fastapi_docs:
        return {"openapi_url": None, "docs_url": None, "redoc_url": None}
    return {"docs_url": None, "redoc_url": None} if args.enable_offline_docs else {}


class _App(FastAPI):
    """An application whose OpenAPI document also describes the control routes that it proxies."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self._document: dict[str, Any] = {}
        self._document_lock = threading.Lock()

    def openapi(self) -> dict[str, Any]:
        if not self._document:
            with self._document_lock:
                if not self._document:
                    routes = make_control_app(cast(ControlPlane, None))  # only described, never called
                    self._document = merge_openapi(super().openapi(), build_control_openapi(routes))
        return self._document


def _build_schema_in_thread(app: FastAPI, route: BaseRoute) -> BaseRoute:
    """Build the OpenAPI document in a thread on first use. It takes seconds, which would stall all streams."""
    if not isinstance(route, Route) or route.path != app.openapi_url:
        return route

    async def document(request: Request) -> Response:
        await asyncio.to_thread(app.openapi)
        response: Response = await route.endpoint(request)
        return response

    return Route(route.path, document, include_in_schema=False)


def _is_served(route: BaseRoute, served: Set[str]) -> bool:
    if isinstance(route, Mount):
        return route.path == OFFLINE_DOCS_PATH
    return isinstance(route, Route) and (route.path in served or route.path in DOCS_ROUTES)


def fail_requests(
    llm: AsyncLLM,
    client: BaseEngineClient,
    request_ids: Iterable[str],
    reason: str,
    status: HTTPStatus = HTTPStatus.SERVICE_UNAVAILABLE,
) -> int:
    """Fail these requests and their sibling choices with `NotServedError`, abort them, and return how many."""
    processor = llm.output_processor
    parent_ids = set()
    for request_id in request_ids:
        if (state := processor.request_states.get(request_id)) is not None:
            if state.queue is not None:
                # Use a new exception each time: a shared one would keep the frames of everyone who raised it.
                state.queue.put(NotServedError(reason, status))
            if status != HTTPStatus.SERVICE_UNAVAILABLE:
                # It has had its turn. A queue of such requests would otherwise seem stuck, and reject all others.
                client.observer.queue.on_first_token(request_id, time.monotonic())
            parent_ids.add(state.parent_req.request_id if state.parent_req is not None else request_id)
    # AsyncLLM treats this error as a rejection and does not abort, so the request's state would leak.
    aborted = processor.abort_requests(parent_ids, internal=True)
    client.abort_nowait(aborted)
    return len(aborted)
