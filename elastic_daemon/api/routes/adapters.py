"""vLLM's routes that load and unload LoRA adapters, with its bodies and statuses."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from fastapi import APIRouter, Request, Response
from fastapi.responses import PlainTextResponse

from elastic_daemon.api.error_responses import bad_request, not_found, unavailable
from elastic_daemon.api.no_source_reads import NoSourceLookupRoute
from elastic_daemon.api.paths import LOAD_ADAPTER_PATH, UNLOAD_ADAPTER_PATH
from elastic_daemon.api.routes.request_bodies import LoadAdapterBody, UnloadAdapterBody, read_body
from elastic_daemon.errors import ConfigError, ElasticError

DISABLED_REASON = "start the daemon with --enable-lora and VLLM_ALLOW_RUNTIME_LORA_UPDATING=1 to change adapters"


class Adapters(Protocol):
    async def load(
        self, name: str, path: str, *, may_replace: bool, is_abandoned: Callable[[], Awaitable[bool]]
    ) -> None: ...
    async def unload(self, name: str) -> None: ...


class AdapterPlane(Protocol):
    @property
    def adapters(self) -> Adapters | None:
        """None unless they may be changed."""


def make_adapter_router(plane: AdapterPlane) -> APIRouter:
    router = APIRouter(route_class=NoSourceLookupRoute)

    @router.post(LOAD_ADAPTER_PATH, response_class=PlainTextResponse)
    async def load_lora_adapter(request: Request) -> Response:
        """Load or replace an adapter on all ranks. Responds once requests can use it."""
        if plane.adapters is None:
            return not_found(DISABLED_REASON)
        body = await read_body(request, LoadAdapterBody)
        change = plane.adapters.load(
            body.lora_name, body.lora_path, may_replace=body.load_inplace, is_abandoned=request.is_disconnected
        )
        return await _respond(change, body.lora_name, "added")

    @router.post(UNLOAD_ADAPTER_PATH, response_class=PlainTextResponse)
    async def unload_lora_adapter(request: Request) -> Response:
        """Unload an adapter. Running requests keep it."""
        if plane.adapters is None:
            return not_found(DISABLED_REASON)
        body = await read_body(request, UnloadAdapterBody)
        return await _respond(plane.adapters.unload(body.lora_name), body.lora_name, "removed")

    return router


async def _respond(change: Coroutine[Any, Any, None], name: str, done: str) -> Response:
    try:
        await asyncio.shield(change)
    except LookupError as error:
        return not_found(str(error))
    except (ElasticError, OSError) as error:
        respond = bad_request if isinstance(error, ConfigError) else unavailable
        return respond(f"LoRA adapter '{name}' was not {done}: {error}")
    return PlainTextResponse(f"Success: LoRA adapter '{name}' {done} successfully.")
