"""The simulated ranks' side of vLLM's ZMQ protocol. They step only when told to, so that nothing else is measured."""

import asyncio
import base64
from collections.abc import Iterable

import msgspec
import zmq
import zmq.asyncio
from vllm.v1.engine import (
    EngineCoreOutput,
    EngineCoreOutputs,
    EngineCoreRequestType,
    FinishReason,
    UtilityOutput,
)
from vllm.v1.metrics.stats import SchedulerStats
from vllm.v1.serial_utils import MsgpackEncoder, UtilityResult

from bench.front_end.fake_engine import make_ready_response
from bench.steady.clients import FIRST_TOKEN_ID
from elastic_daemon.wire.engine_ids import encode_zmq_identity

UNKNOWN_REQUEST = "unknown"
KV_CACHE_USAGE = 0.5


class _RequestId(msgspec.Struct, array_like=True):
    """The first field of vLLM's request."""

    request_id: str


class Engines:
    """`requests` has the request ids of each incarnation."""

    def __init__(self, input_address: str, output_address: str) -> None:
        self.requests: dict[int, list[str]] = {}
        self.handshake = base64.b64encode(make_ready_response(0)).decode()
        self._context, self._input_address = zmq.asyncio.Context(), input_address
        # One socket for all ranks keeps their outputs in order.
        self._output: zmq.Socket[bytes] = zmq.Context.shadow(self._context).socket(zmq.PUSH)
        self._output.set_hwm(0)
        self._output.connect(output_address)
        self._encoder = MsgpackEncoder()
        self._unknown_aborted = asyncio.Event()

    @property
    def num_requests(self) -> int:
        return sum(map(len, self.requests.values()))

    async def serve(self, incarnation: int) -> None:
        """Receive one rank's input until cancelled."""
        requests = self.requests[incarnation] = []
        socket = self._context.socket(zmq.DEALER)
        socket.identity = encode_zmq_identity(incarnation)
        socket.connect(self._input_address)
        try:
            while True:
                kind, body, *_ = await socket.recv_multipart()
                match EngineCoreRequestType(kind):
                    case EngineCoreRequestType.ADD:
                        requests.append(msgspec.msgpack.decode(body, type=_RequestId).request_id)
                    case EngineCoreRequestType.ABORT if msgspec.msgpack.decode(body) == [UNKNOWN_REQUEST]:
                        self._unknown_aborted.set()
                    case EngineCoreRequestType.UTILITY:
                        _, call_id, method, _ = msgspec.msgpack.decode(body)
                        result = UtilityResult(["generate"] if method == "get_supported_tasks" else None)
                        self._send(incarnation, utility_output=UtilityOutput(call_id, result=result))
        finally:
            socket.close(0)
            del self.requests[incarnation]

    async def step(self, finishing: Iterable[str] = ()) -> None:
        """Give each request a token, and return once the front end has handled all of them."""
        reasons = dict.fromkeys(finishing, FinishReason.LENGTH)
        for incarnation, requests in self.requests.items():
            outputs = [EngineCoreOutput(one, [FIRST_TOKEN_ID], finish_reason=reasons.get(one)) for one in requests]
            requests[:] = (one for one in requests if one not in reasons)
            stats = SchedulerStats(num_running_reqs=len(requests), kv_cache_usage=KV_CACHE_USAGE)
            self._send(incarnation, outputs=outputs, scheduler_stats=stats)
        # The front end aborts a request that it does not know, which shows that it has got this far.
        self._unknown_aborted.clear()
        self._send(next(iter(self.requests)), outputs=[EngineCoreOutput(UNKNOWN_REQUEST, [FIRST_TOKEN_ID])])
        await self._unknown_aborted.wait()

    def _send(self, incarnation: int, **fields: object) -> None:
        self._output.send_multipart(self._encoder.encode(EngineCoreOutputs(engine_index=incarnation, **fields)))

    def close(self) -> None:
        self._output.close(0)
        self._context.destroy(0)
