"""The engine client of an API server process. It forwards requests to the front end, which has the ledger."""

import time
from collections.abc import Callable, Sequence
from typing import Any

import zmq
from vllm.config import VllmConfig
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.frontend.api_servers.messages import (
    ADD_REQUEST_BY_ORIGIN,
    STATUS_INTERVAL_S,
    AbortRequests,
    Frame,
    encode_control,
    encode_packet,
)
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.requests.origin import CURRENT_ORIGIN
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.wire.frontend_messages import Membership


class ApiServerEngineClient(BaseEngineClient):
    def __init__(
        self,
        config: VllmConfig,
        hold_timeout_s: float,
        shared_counts: SharedRequestCounts,
        send: Callable[[bytes], None],
    ) -> None:
        """`send` writes a packet to the front end."""
        super().__init__(config, hold_timeout_s, zmq.Context(), shared_counts)
        self._send = send
        self._load, self._load_at = GroupLoad(), time.monotonic()
        self._encoder, self._decoder = MsgpackEncoder(), MsgpackDecoder(list[EngineCoreOutputs])

    @property
    def load(self) -> GroupLoad:
        return self._load

    @property
    def stalled_s(self) -> float:
        """A front end that has fallen silent is a stall too."""
        age_s = time.monotonic() - self._load_at
        is_stalled = max(self._load.stalled_s, age_s - STATUS_INTERVAL_S) > STATUS_INTERVAL_S
        return self._load.stalled_s + age_s * is_stalled

    def on_load(self, load: GroupLoad) -> None:
        self._load, self._load_at = load, time.monotonic()

    def on_membership(self, membership: Membership) -> None:
        self._set_membership(membership)
        if membership.serving:
            self.availability.start_serving()

    def on_outputs(self, frames: Sequence[Frame]) -> None:
        queue, now = self.observer.queue, time.monotonic()
        for step in self._decoder.decode(frames):
            for output in step.outputs if queue.is_awaiting_first_token else ():  # even a request's final output
                queue.on_first_token(output.request_id, now)
            self.outputs_queue.put_nowait(step)

    def _ensure_output_queue_task(self) -> None:
        """Do nothing: outputs arrive through `on_outputs`."""

    async def _add_request(self, request: EngineCoreRequest) -> None:
        if request.abort_immediately:
            return
        await self._queue_until_serving(request.request_id)
        frames = self._encoder.encode(VLLM.to_wire_request(request))
        self._send(encode_packet(ADD_REQUEST_BY_ORIGIN[CURRENT_ORIGIN.get()], frames))

    async def abort_requests_async(self, request_ids: list[str]) -> None:
        self.abort_nowait(request_ids)

    def abort_nowait(self, request_ids: list[str]) -> None:
        if request_ids:
            self.observer.queue.remove(request_ids)
            self._send(encode_control(AbortRequests(tuple(request_ids))))

    async def call_utility_async(self, method: str, *args: Any) -> Any:
        """Reject utility calls, which no mounted route makes."""
        raise NotServedError(f"{method} requires --api-server-count 1")
