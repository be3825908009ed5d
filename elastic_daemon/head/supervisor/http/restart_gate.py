"""Holds the inference requests that reach the supervisor while the front end restarts."""

import asyncio
import contextlib
import resource
import socket
from collections.abc import Callable
from enum import Enum, auto

from starlette.requests import ClientDisconnect
from starlette.types import ASGIApp, Receive, Scope, Send

from elastic_daemon.api.body_budget import Body, BodyBudget
from elastic_daemon.api.error_responses import RejectedError, unavailable
from elastic_daemon.api.paths import is_control_path
from elastic_daemon.head.supervisor.http.relay import relay_request
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.tunnel import STARTING_HEADER, is_status_poll

CONNECT_RETRY_S = 0.05
FDS_PER_REQUEST = 4
"""A relayed request takes two file descriptors, and half of all must remain for ranks and probes."""


class GateState(Enum):
    REFUSE = auto()
    HOLD = auto()
    RELAY = auto()


def choose_gate_state(*, has_served: bool, stopping: bool, frontend_ready: bool) -> GateState:
    if stopping or not has_served:
        return GateState.REFUSE
    return GateState.RELAY if frontend_ready else GateState.HOLD


class RestartGate:
    """Relays each held request to the next front end, since a TLS connection cannot move to another process."""

    def __init__(self, get_settings: Callable[[], Settings], is_starting: Callable[[], bool] = bool) -> None:
        self._is_starting = is_starting
        self.num_requests = 0  # held or being relayed
        self._get_settings = get_settings
        self._state = GateState.REFUSE
        self._released = asyncio.Event()
        self._budget = BodyBudget()

    def set_state(self, state: GateState) -> None:
        self._state = state
        if state is GateState.HOLD:
            self._released.clear()
        else:
            self._released.set()

    def wrap_app(self, app: ASGIApp, relay_socket: str) -> ASGIApp:
        """`app` serves the control routes, and refuses other requests."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            if is_status_poll(scope):  # an answer without a status would mean that the daemon has no gateway key
                response = unavailable("not serving: there is no front end")
                response.headers.update({STARTING_HEADER: "1"} if self._is_starting() else {})
                return await response(scope, receive, send)
            if scope["type"] != "http" or is_control_path(scope["path"]) or self._state is GateState.REFUSE:
                return await app(scope, receive, send)
            try:
                await self._serve(relay_socket, scope, receive, send)
            except RejectedError as error:
                await error.response(scope, receive, send)
            except ClientDisconnect:
                pass

        return serve

    async def _serve(self, relay_socket: str, scope: Scope, receive: Receive, send: Send) -> None:
        settings = self._get_settings()
        max_fds = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if self.num_requests >= min(settings.max_waiting, max_fds // FDS_PER_REQUEST):
            raise RejectedError(unavailable(f"{self.num_requests} requests are already waiting for the front end"))
        deadline = asyncio.get_running_loop().time() + settings.hold_timeout
        self.num_requests += 1
        try:
            with self._budget.open(receive) as body:
                await body.read()
                relaying, disconnect = tasks = (
                    asyncio.ensure_future(self._hold_and_relay(relay_socket, deadline, scope, body, send)),
                    asyncio.ensure_future(receive()),
                )
                try:
                    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                    if relaying.done():
                        relaying.result()
                finally:
                    relaying.cancel()
                    disconnect.cancel()
        finally:
            self.num_requests -= 1

    async def _hold_and_relay(self, path: str, deadline: float, scope: Scope, body: Body, send: Send) -> None:
        try:
            async with asyncio.timeout_at(deadline):
                connection = await self._connect(path)
        except TimeoutError:
            raise RejectedError(unavailable("not serving: the front end is starting")) from None
        with connection:
            await relay_request(connection, scope, body, send)

    async def _connect(self, path: str) -> socket.socket:
        while self._state is not GateState.REFUSE:
            if self._state is GateState.HOLD:
                await self._released.wait()
            elif (connection := _try_connect(path)) is not None:
                return connection
            else:  # its backlog is full, or its exit is not yet known
                await asyncio.sleep(CONNECT_RETRY_S)
        raise RejectedError(unavailable("not serving: the daemon is stopping"))


def _try_connect(path: str) -> socket.socket | None:
    """A Unix socket connects at once or not at all. asyncio would take a full backlog for a pending connection."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
        connection = on_failure.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        connection.setblocking(False)
        connection.connect(path)
        on_failure.pop_all()
        return connection
    return None
