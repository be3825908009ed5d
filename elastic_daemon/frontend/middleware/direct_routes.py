"""Calls vLLM's endpoints with the body that the gates have parsed, without FastAPI's dependency injection.

FastAPI would parse the body, the query and the cookies, and resolve the endpoint's parameters, for every request. That
takes longer than tokenizing a short prompt. It still selects the route, and its exception handlers still apply.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from fastapi.exceptions import RequestValidationError
from fastapi.routing import APIRoute, serialize_response
from pydantic import BaseModel
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import BaseRoute
from starlette.types import Receive, Scope, Send
from vllm.entrypoints.serve.utils.api_utils import validate_json_request

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.frontend.middleware.json_body import IS_LARGE_BODY, PARSED_BODY_KEY

LargeBodyValidator = Callable[[APIRoute, Request], Awaitable[Any]]


def call_endpoints_directly(routes: Iterable[BaseRoute], validate_large: LargeBodyValidator) -> None:
    """Patch the routes. Raise ConfigError if one takes a body that `validate_large` would not see."""
    for route in routes:
        if isinstance(route, APIRoute):
            if _is_plain(route):
                patches.apply("http.direct_routes", route, app=_DirectRoute(route, validate_large))
            elif route.body_field is not None:
                raise ConfigError(f"{route.path} has unknown parameters. Install the vLLM version that the daemon pins")


def _is_plain(route: APIRoute) -> bool:
    """Return whether the endpoint needs nothing but the request and a JSON body."""
    body = route.body_field
    known_parameters = {route.dependant.request_param_name, body and body.name}
    return (
        inspect.iscoroutinefunction(route.endpoint)
        and inspect.signature(route.endpoint).parameters.keys() <= known_parameters
        and [needed.call for needed in route.dependant.dependencies] == ([validate_json_request] if body else [])
    )


class _DirectRoute:
    def __init__(self, route: APIRoute, validate_large: LargeBodyValidator) -> None:
        self._route, self._validate_large = route, validate_large
        self._general_app = route.app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._route.body_field is not None and scope.get(PARSED_BODY_KEY) is None:
            return await self._general_app(scope, receive, send)  # it reports why there is no body
        response = await self._call_endpoint(Request(scope, receive, send))
        await response(scope, receive, send)

    async def _call_endpoint(self, request: Request) -> Response:
        route, body = self._route, None
        arguments: dict[str, Any] = {name: request} if (name := route.dependant.request_param_name) else {}
        if (field := route.body_field) is not None:
            await validate_json_request(request)
            body, errors = field.validate(await self._take_content(request), loc=("body",))
            if errors:
                raise RequestValidationError(errors)
            arguments[field.name] = body
        result = await route.endpoint(**arguments)
        if IS_LARGE_BODY.get() and isinstance(body, BaseModel) and body.model_extra:
            body.model_extra.clear()  # or the unknown fields would be kept until a stream ends
        if isinstance(result, Response):
            return result
        return JSONResponse(await serialize_response(field=route.response_field, response_content=result))

    async def _take_content(self, request: Request) -> Any:
        """Return the parsed body, or the model of a large one. The request keeps neither that nor the bytes."""
        if IS_LARGE_BODY.get():
            del request.scope[PARSED_BODY_KEY]
            return await self._validate_large(self._route, Request(request.scope, request.receive))
        await request.receive()
        return request.scope.pop(PARSED_BODY_KEY)
