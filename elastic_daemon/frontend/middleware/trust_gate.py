"""ASGI middleware that withholds a finished response if corruption is found while it is being built."""

from collections.abc import Awaitable, Callable

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from elastic_daemon.api.error_responses import unavailable
from elastic_daemon.frontend.requests.regenerating_llm import CURRENT_RESPONSE, REASON, UnsentResponse


class TrustGate:
    def __init__(self, app: ASGIApp, get_generation: Callable[[], int]) -> None:
        self._app, self._get_generation = app, get_generation

    def __call__(self, scope: Scope, receive: Receive, send: Send) -> Awaitable[None]:
        CURRENT_RESPONSE.set(response := UnsentResponse())

        def send_if_trusted(message: Message) -> Awaitable[None]:
            # Not a coroutine, because this runs for every token of a stream.
            nonlocal send
            if message["type"] == "http.response.start" and response.is_distrusted(self._get_generation()):
                refusal, send = unavailable(REASON)(scope, receive, send), _discard
                return refusal
            return send(message)

        return self._app(scope, receive, send_if_trusted)


async def _discard(message: Message) -> None:
    pass
