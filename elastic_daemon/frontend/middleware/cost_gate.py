"""ASGI middleware that rejects a request that is too expensive to copy or cannot be encoded, and budgets the others."""

from collections.abc import Awaitable
from http import HTTPStatus

from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import bad_request
from elastic_daemon.frontend.middleware.json_body import PARSED_BODY_KEY
from elastic_daemon.frontend.requests.admission import count_engine_requests, count_prompts
from elastic_daemon.frontend.requests.cost import (
    CURRENT_BUDGET,
    MODEL_LOGPROB_BYTES,
    RequestBudget,
    estimate_all_copies,
    find_excess_cost,
)


class CostGate:
    """Needs the parsed body in the scope. Without one, vLLM starts no generation."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not isinstance(scope.get(PARSED_BODY_KEY), dict):
            return await self._app(scope, receive, send)
        prompts = count_prompts(scope[PARSED_BODY_KEY])
        choices = count_engine_requests(scope[PARSED_BODY_KEY]) // prompts
        copies = estimate_all_copies(scope[PARSED_BODY_KEY], scope["headers"], prompts, choices)
        if (excess := find_excess_cost(scope[PARSED_BODY_KEY], scope["headers"], copies)) is not None:
            return await bad_request(excess)(scope, receive, send)
        budget = RequestBudget(prompts, choices)
        budget.charge(sum(size for _, size in copies))  # a response can repeat them too
        budget.keeps_streamed_outputs = scope["path"].endswith("/responses")
        if budget.keeps_streamed_outputs or ("/chat/" in scope["path"] and scope[PARSED_BODY_KEY].get("logprobs")):
            budget.output_logprob_bytes = MODEL_LOGPROB_BYTES
        CURRENT_BUDGET.set(budget)

        def send_response(message: Message) -> Awaitable[None]:
            return send(message) if budget.response_body is None else _send_encoded(budget, message, send)

        try:
            await self._app(scope, receive, send_response)
        finally:
            budget.close()


async def _send_encoded(budget: RequestBudget, message: Message, send: Send) -> None:
    """Send the route's message with the body that a thread has encoded."""
    assert budget.response_body is not None
    if message["type"] == "http.response.body":
        for chunk in budget.response_body:
            await budget.wait_for_time_slice()
            await send({**message, "body": chunk, "more_body": True})
        message = {**message, "body": b""}
    elif message["status"] == HTTPStatus.OK:
        MutableHeaders(scope=message)["content-length"] = str(sum(map(len, budget.response_body)))
    else:
        budget.response_body = None
    await send(message)
