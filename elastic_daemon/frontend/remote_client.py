"""What vLLM's server takes for the client of the engines, in a process that only speaks with clients.

The front end's process has the real one, and the ledger of requests: it is sent requests, and sends tokens.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

import zmq
from vllm.config import VllmConfig
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.frontend.admission import Waiting
from elastic_daemon.frontend.api_messages import Abort, Frame, Kind, packed, word
from elastic_daemon.frontend.holding_client import HoldingClient
from elastic_daemon.frontend.load_header import Load
from elastic_daemon.frontend.service import NotServed
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.wire.frontend_messages import Membership


class RemoteClient(HoldingClient):
    def __init__(
        self, config: VllmConfig, hold_timeout_s: float, waiting: Waiting, send: Callable[[bytes], None]
    ) -> None:
        """`waiting`: of all processes like this one. `send`: to the front end's."""
        super().__init__(config, hold_timeout_s, zmq.Context(), waiting)
        self._send = send
        self.told_load = Load()
        self._encoder, self._decoder = MsgpackEncoder(), MsgpackDecoder(list[EngineCoreOutputs])

    @property
    def load(self) -> Load:
        return self.told_load

    def follow(self, membership: Membership) -> None:
        self._meet(membership)
        if membership.serving:
            self.service.begin()

    def take(self, frames: Sequence[Frame]) -> None:
        """Outputs of steps."""
        queue, now = self.watch.queue, time.monotonic()
        for step in self._decoder.decode(frames):
            for output in step.outputs if queue.has_unstarted else ():  # the first may be the last
                queue.begin(output.request_id, now)
            self.outputs_queue.put_nowait(step)

    def _ensure_output_queue_task(self) -> None:
        """`take` is called for what comes."""

    async def _add_request(self, request: EngineCoreRequest) -> None:
        if request.abort_immediately:
            return
        await self._queue_until_serving(request.request_id)
        self._send(packed(Kind.ADD, self._encoder.encode(VLLM.as_sent(request))))

    async def abort_requests_async(self, request_ids: list[str]) -> None:
        self.give_up(request_ids)

    def give_up(self, request_ids: list[str]) -> None:
        if request_ids:
            self.watch.queue.leave(request_ids)
            self._send(word(Abort(tuple(request_ids))))

    async def call_utility_async(self, method: str, *args: Any) -> Any:
        """No route that is served does this."""
        raise NotServed(f"{method}: give --api-server-count 1")
