"""The outermost ASGI middleware: it serves requests from a gateway, as `wire/tunnel.py` describes."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

import msgspec
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from vllm import envs

from elastic_daemon.api.access_log import get_request_id
from elastic_daemon.api.edge import EDGE_OPTIONS
from elastic_daemon.api.error_responses import error_response
from elastic_daemon.api.route_policy import get_route_policy
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.journal.entries import CURRENT_JOURNAL, Journal, ResumeError
from elastic_daemon.frontend.journal.outbox import Outbox
from elastic_daemon.frontend.journal.stable_ids import CURRENT_IDS
from elastic_daemon.frontend.middleware.admission_gate import IS_RESUMED
from elastic_daemon.frontend.requests.origin import CURRENT_ORIGIN, Origin
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire import tunnel as wire
from elastic_daemon.wire.tunnel import Frame, Needs, Progress, ResponseHead, ServerState, ServerStatus, encode_frame

FROM_NODE: Final = "elastic_from_node"
"""A key in the ASGI state of connections that have presented the nodes' certificate, and so need no gateway key."""

_KEY_HEADER: Final = wire.KEY_HEADER.encode()
_JOURNAL_BYTES_HEADER: Final = wire.JOURNAL_BYTES_HEADER.encode()
_ADAPTER_HEADER: Final = wire.ADAPTER_HEADER.encode()
_HEADER_PREFIX: Final = wire.HEADER_PREFIX.encode()
_WEIGHTS: Final = wire.WEIGHTS_HEADER.encode()
_HEADERS: Final = (
    (b"content-type", wire.CONTENT_TYPE.encode()),
    (b"cache-control", b"no-store, no-transform"),  # for a proxy on the way
    (b"x-accel-buffering", b"no"),
)


def describe_capabilities(deployment: Deployment) -> ServerStatus:
    """Return the parts of the status that never change."""
    args = deployment.args
    return ServerStatus(
        ServerState.UNAVAILABLE,
        "",
        has_room=False,
        models=dict.fromkeys(args.served_model_name or [args.model], ""),
        max_model_len=deployment.config.model_config.max_model_len,
        stores_responses=envs.VLLM_ENABLE_RESPONSES_API_STORE,
        edge={name: getattr(args, name) for name in EDGE_OPTIONS},
    )


class TunnelMiddleware:
    """Passes requests without a gateway's key on unchanged. That key replaces no API key."""

    def __init__(
        self,
        app: ASGIApp,
        key: str | None,
        client: BaseEngineClient,
        get_state: Callable[[], ServerState],
        get_status: Callable[[ServerState], ServerStatus],
        fingerprint: str | None,
        keep_adapters: Callable[[list[str]], None],
    ) -> None:
        self._keep_adapters = keep_adapters
        self._app, self._key, self._client = app, None if key is None else key.encode(), client
        self._get_state, self._get_status, self._fingerprint = get_state, get_status, fingerprint
        self._root_path = get_status(ServerState.UNAVAILABLE).edge["root_path"]
        self._tunnels: set[_Tunnel] = set()
        self._tasks = BackgroundTasks(lambda _: None)
        self._burst: list[Outbox] = []
        self._is_ticking = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        CURRENT_JOURNAL.set(None)  # a request can inherit the context of the previous one on its connection
        CURRENT_IDS.set(None)
        IS_RESUMED.set(False)
        CURRENT_ORIGIN.set(Origin.CLIENT)
        headers = dict(scope["headers"]) if scope["type"] == "http" else {}
        from_node = FROM_NODE in scope.get("state", ())
        if (key := headers.get(_KEY_HEADER)) is None or (self._key is None and not from_node):
            return await self._app(scope, receive, send)
        get_state = self._get_state_for_node if from_node else self._get_state
        if not from_node and not hmac.compare_digest(key, self._key or b""):
            response: Response = error_response(403, "ForbiddenError", "this daemon has another gateway key")
        elif wire.is_status_poll(scope):
            if adapters := headers.get(_ADAPTER_HEADER):
                self._keep_adapters(adapters.decode("latin-1").split(","))
            response = Response(msgspec.json.encode(self._get_status(get_state())), media_type=wire.CONTENT_TYPE)
        else:
            CURRENT_ORIGIN.set(Origin.NODE if from_node else Origin.GATEWAY)
            needs_rank = get_route_policy(scope["method"], scope["path"], self._root_path).needs_rank
            tunnel = _Tunnel(
                scope, Outbox(send, self._burst), self._client, get_state if needs_rank else lambda: ServerState.READY
            )
            return await self._serve(scope, receive, send, tunnel, headers)
        await response(scope, receive, send)

    def _get_state_for_node(self) -> ServerState:
        """A worker node has no other daemon to turn to, so its clients get this one's own refusals."""
        return state if (state := self._get_state()) is ServerState.HANDING_OVER else ServerState.READY

    async def _serve(
        self, scope: Scope, receive: Receive, send: Send, tunnel: _Tunnel, headers: dict[bytes, bytes]
    ) -> None:
        journal_bytes = int(headers.get(_JOURNAL_BYTES_HEADER, 0))
        # This tells the gateway that the request has arrived, and so may be to blame if this server dies.
        weights = self._client.membership.weights
        await send({"type": "http.response.start", "status": 200, "headers": [*_HEADERS, (_WEIGHTS, weights.encode())]})
        if (state := tunnel.get_state()) is not ServerState.READY:
            return await tunnel.end(Frame.RETRY, f"it is {state.label}")
        self._tunnels.add(tunnel)
        if not self._is_ticking:
            self._is_ticking = True
            self._tasks.spawn(self._send_states())
        try:
            recorded, receive = await _read_journal(receive, journal_bytes)
            adapter = headers.get(_ADAPTER_HEADER, b"").decode("latin-1")
            tunnel.journal = journal = Journal(weights, recorded, adapter, self._fingerprint)
            journal.on_adapter_selected = lambda: self._tasks.spawn(tunnel.send_adapter(journal))
            CURRENT_JOURNAL.set(journal)
            CURRENT_IDS.set(journal.ids)
            IS_RESUMED.set(bool(recorded))
            await self._app(_hide_tunnel(scope, journal_bytes), receive, tunnel)
        except ResumeError as error:
            await tunnel.end(Frame.FAILED, str(error))
        except ClientDisconnect:
            pass
        finally:
            self._tunnels.discard(tunnel)
            tunnel.is_ended = True

    async def _send_states(self) -> None:
        """Show idle tunnels that this server lives, and all tunnels that it is stopping or distrusts them."""
        while self._tunnels:
            await asyncio.sleep(wire.STATE_INTERVAL_S / 2)
            stalled_s = self._client.stalled_s
            for tunnel in self._tunnels:
                progress = Progress(tunnel.get_state(), stalled_s, tunnel.is_distrusted)
                must_report = progress.state is not ServerState.READY or progress.is_distrusted != tunnel.was_distrusted
                if (tunnel.is_idle or must_report) and not tunnel.is_sending_state:
                    tunnel.is_sending_state, tunnel.was_distrusted = True, progress.is_distrusted
                    self._tasks.spawn(tunnel.send_progress(progress))  # it blocks while that client does not read
                tunnel.is_idle = True
        self._is_ticking = False


class _Tunnel:
    """An ASGI `send` that turns a response into frames."""

    def __init__(
        self, scope: Scope, outbox: Outbox, client: BaseEngineClient, get_state: Callable[[], ServerState]
    ) -> None:
        self._scope, self._outbox, self._client, self.get_state = scope, outbox, client, get_state
        self._head = b""  # it goes out with the next frame
        self._needs: Needs | None = None
        self._generation = client.membership.cache_generation
        self.journal: Journal | None = None
        self.is_idle = self.is_sending_state = self.is_ended = self.was_distrusted = False

    @property
    def is_distrusted(self) -> bool:
        """After corruption, a stream gets its next token only once the earlier ones are confirmed."""
        return self._generation != self._client.membership.cache_generation

    def __call__(self, message: Message) -> Awaitable[None]:
        # Not a coroutine, because this runs for every token of a stream.
        journal = self.journal
        assert journal is not None
        if self.is_ended:
            return _do_nothing()
        if journal.failure is not None:
            return self.end(Frame.FAILED, journal.failure)
        is_refused = journal.is_interrupted or message.get("status") == HTTPStatus.SERVICE_UNAVAILABLE
        # A ready server refuses a request because its queue is full, which the gateway must see.
        if is_refused and (state := self.get_state()) is not ServerState.READY:
            return self.end(Frame.RETRY, f"it is {state.label}")
        if message["type"] == "http.response.start":
            headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in message["headers"]]
            head = ResponseHead(message["status"], headers, get_request_id(self._scope) or "")
            self._head = encode_frame(Frame.HEAD, msgspec.msgpack.encode(head))
            if any(name == "content-length" for name, _ in headers):
                return _do_nothing()
            frames, self._head = self._head, b""  # a stream's first token may take long
            return self._outbox.send(frames, more=True)
        body, more = message.get("body", b""), message.get("more_body", False)
        frames = encode_frame(Frame.COMMENT if body == wire.KEEP_ALIVE_COMMENT else Frame.DATA, body)
        is_first = self._needs is None
        if entries := journal.take_unsent():
            frames = encode_frame(Frame.JOURNAL, entries) + frames
            if (membership := self._client.membership).serving:
                self._generation = membership.cache_generation
            if journal.needs is not self._needs:
                self._needs = journal.needs
                frames = encode_frame(Frame.NEEDS, msgspec.msgpack.encode(self._needs)) + frames
        if self._head:
            frames, self._head = self._head + frames, b""
        self.is_idle, self.is_ended = False, not more
        if more and not is_first and self._outbox.try_defer(frames):
            return _do_nothing()
        return self._outbox.send(frames if more else frames + encode_frame(Frame.END), more)

    async def end(self, kind: Frame, reason: str) -> None:
        if not self.is_ended:
            self.is_ended = True
            await self._outbox.send(encode_frame(kind, reason.encode()), more=False)

    async def send_adapter(self, journal: Journal) -> None:
        """A response that is not streamed has no other frame until it is complete."""
        with contextlib.suppress(RuntimeError):  # the response ended while this waited for the socket
            if not self.is_ended:
                await self._outbox.send(encode_frame(Frame.NEEDS, msgspec.msgpack.encode(journal.needs)), more=True)

    async def send_progress(self, progress: Progress) -> None:
        with contextlib.suppress(RuntimeError):  # the response ended while this waited for the socket
            if not self.is_ended:
                frames, self._head = self._head + encode_frame(Frame.STATE, progress.encode()), b""
                await self._outbox.send(frames, more=True)
        self.is_sending_state = False


async def _do_nothing() -> None:
    pass


async def _read_journal(receive: Receive, size: int) -> tuple[bytes, Receive]:
    """Return the first `size` bytes of the body, and a `receive` for the rest. Raise ClientDisconnect."""
    if not size:
        return b"", receive
    if size > wire.MAX_JOURNAL_BYTES:
        raise ResumeError(f"the journal exceeds {wire.MAX_JOURNAL_BYTES} bytes")
    data, more = bytearray(), True
    while len(data) < size and more:
        if (message := await receive())["type"] != "http.request":
            raise ClientDisconnect
        data += message.get("body", b"")
        more = message.get("more_body", False)
    rest: list[Message] = [{"type": "http.request", "body": bytes(data[size:]), "more_body": more}]

    async def receive_rest() -> Message:
        return rest.pop() if rest else await receive()

    return bytes(data[:size]), receive_rest


def _hide_tunnel(scope: Scope, journal_bytes: int) -> Scope:
    """Return the scope of the request as the client has sent it. Without a port, it is never a local caller's."""
    headers = [
        (name, str(int(value) - journal_bytes).encode() if name == b"content-length" else value)
        for name, value in scope["headers"]
        if not name.startswith(_HEADER_PREFIX)
    ]
    forwarded = [index for index, (name, _) in enumerate(headers) if name == wire.FORWARDED_FOR]
    address = headers.pop(forwarded[-1])[1].partition(b",")[0].decode("latin-1") if forwarded else "unknown"
    return {**scope, "headers": headers, "client": (address, 0)}
