"""The rank side of vLLM's ZMQ protocol, for tests of the engine client."""

import asyncio
from itertools import accumulate, chain
from pathlib import Path
from typing import Any

import numpy as np
import zmq
import zmq.asyncio
from vllm.sampling_params import SamplingParams
from vllm.v1.engine import (
    EngineCoreOutput,
    EngineCoreOutputs,
    EngineCoreRequest,
    EngineCoreRequestType,
    FinishReason,
)
from vllm.v1.metrics.stats import SchedulerStats
from vllm.v1.outputs import LogprobsLists
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.versions import V0_36
from elastic_daemon.wire.engine_ids import encode_zmq_identity
from tests.contract.rank.installed import has

TIMEOUT_S = 10.0


class FakeEngine:
    """A rank's sockets, without any computation."""

    def __init__(self, context: zmq.asyncio.Context, directory: Path, incarnation: int) -> None:
        self.incarnation = incarnation
        self._input = context.socket(zmq.DEALER)
        self._input.setsockopt(zmq.IDENTITY, encode_zmq_identity(incarnation))
        self._input.connect(input_address(directory))
        self._output = context.socket(zmq.PUSH)
        self._output.connect(output_address(directory))
        self._requests, self._messages = MsgpackDecoder(EngineCoreRequest), MsgpackDecoder()

    async def send_ready(self) -> None:
        """Send the message that vLLM's engines send on connecting."""
        await self._input.send(b"ready")

    async def report_usage(self, usage: float) -> None:
        await self.report_stats(SchedulerStats(kv_cache_usage=usage))

    async def report_stats(self, stats: SchedulerStats) -> None:
        await self._send_step(scheduler_stats=stats)

    async def next(self) -> tuple[EngineCoreRequestType, Any]:
        kind, *frames = await asyncio.wait_for(self._input.recv_multipart(copy=False), TIMEOUT_S)
        type_ = EngineCoreRequestType(bytes(kind.buffer))
        if type_ is EngineCoreRequestType.ADD:
            return type_, VLLM.from_wire_request(self._requests.decode(frames))
        return type_, self._messages.decode(frames)

    async def added(self) -> EngineCoreRequest:
        kind, request = await self.next()
        assert kind is EngineCoreRequestType.ADD, f"{kind.name} {request}"
        assert isinstance(request, EngineCoreRequest)
        return request

    async def aborted(self) -> list[str]:
        kind, attempts = await self.next()
        assert kind is EngineCoreRequestType.ABORT, f"{kind.name} {attempts}"
        assert isinstance(attempts, list)
        return attempts

    async def send_tokens(self, attempt_id: str, *tokens: int, finished: bool = False) -> None:
        await self.send(
            EngineCoreOutput(attempt_id, list(tokens), finish_reason=FinishReason.STOP if finished else None)
        )

    async def send(self, output: EngineCoreOutput) -> None:
        await self._send_step(outputs=[output])

    async def send_with_logprobs(self, **tokens: list[int]) -> None:
        """Send one step for these attempts. Each token's logprob is its negated id."""
        outputs = [EngineCoreOutput(attempt_id, token_ids) for attempt_id, token_ids in tokens.items()]
        if has(V0_36):
            *starts, _ = accumulate(map(len, tokens.values()), initial=0)
            await self._send_step(outputs=outputs, packed_logprobs=_logprobs([*chain(*tokens.values())], starts))
            return
        for output in outputs:
            output.new_logprobs = _logprobs(output.new_token_ids)
        await self._send_step(outputs=outputs)

    async def _send_step(self, **fields: Any) -> None:
        outputs = EngineCoreOutputs(engine_index=self.incarnation, **fields)
        await self._output.send_multipart(MsgpackEncoder().encode(outputs))


def _logprobs(tokens: list[int], starts: list[int] | None = None) -> LogprobsLists:
    ids = np.array(tokens)[:, None]
    return LogprobsLists(ids, -ids.astype(np.float32), np.ones(len(tokens), dtype=np.int32), starts)


def input_address(directory: Path) -> str:
    return f"ipc://{directory}/input.sock"


def output_address(directory: Path) -> str:
    return f"ipc://{directory}/output.sock"


def request(request_id: str) -> EngineCoreRequest:
    params = SamplingParams(extra_args={"of": "the user"})
    return EngineCoreRequest(request_id, [1, 2, 3], None, params, None, 0.0, None, None, None)
