"""ASGI middleware that rejects a request that is too expensive to copy or cannot be encoded, and budgets the others."""

from __future__ import annotations

from starlette.types import ASGIApp, Receive, Scope, Send

from elastic_daemon.api.error_responses import bad_request
from elastic_daemon.frontend.middleware.json_body import PARSED_BODY_KEY, find_lone_surrogate
from elastic_daemon.frontend.requests.admission import count_engine_requests, count_prompts
from elastic_daemon.frontend.requests.cost import CURRENT_BUDGET, RequestBudget, find_excess_cost


class CostGate:
    """Needs the parsed body in the scope. Without one, vLLM starts no generation."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not isinstance(scope.get(PARSED_BODY_KEY), dict):
            return await self._app(scope, receive, send)
        prompts = count_prompts(scope[PARSED_BODY_KEY])
        choices = count_engine_requests(scope[PARSED_BODY_KEY]) // prompts
        excess = find_excess_cost(scope[PARSED_BODY_KEY], scope["headers"], prompts, choices)
        if (problem := excess or find_lone_surrogate(scope[PARSED_BODY_KEY])) is not None:
            return await bad_request(problem)(scope, receive, send)
        CURRENT_BUDGET.set(RequestBudget(prompts, choices) if prompts * choices > 1 else None)
        await self._app(scope, receive, send)
