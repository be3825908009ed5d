"""ASGI middleware that ends keep-alive connections, so that clients reconnect to the server that takes over."""

from collections.abc import Awaitable, Callable

from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send


class CloseConnections:
    """Adds `Connection: close` to each response that starts while `is_enabled`. Unlike closing an idle connection, this
    cannot cross a request that the client is sending."""

    def __init__(self, app: ASGIApp, is_enabled: Callable[[], bool]) -> None:
        self._app, self._is_enabled = app, is_enabled

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        def send_with_header(message: Message) -> Awaitable[None]:  # not a coroutine, because it runs for every token
            if message["type"] == "http.response.start" and self._is_enabled():
                message = {"headers": [], **message}  # some responses are reused
                MutableHeaders(scope=message)["Connection"] = "close"
            return send(message)

        await self._app(scope, receive, send_with_header)
