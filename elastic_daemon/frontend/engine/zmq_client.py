"""Speaks vLLM's ZMQ protocol to engine cores that others start, in place of vLLM's client, engine manager and
coordinator.

Identities are incarnations, not ranks: what a dead process still has in a socket buffer is never taken for its
replacement's.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import structlog
import zmq
import zmq.asyncio
from tenacity import AsyncRetrying, retry_if_exception, stop_after_delay, wait_fixed
from vllm.config import VllmConfig
from vllm.utils.network_utils import make_zmq_socket
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequestType
from vllm.v1.engine.core_client import _process_utility_output
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.wire.engine_ids import decode_zmq_identity, encode_zmq_identity, first_wave
from elastic_daemon.wire.frontend_messages import Membership

log = structlog.get_logger(__name__)

NO_ENGINE_INDEX = -1
"""An engine index that no incarnation has: START_DP_WAVE then excludes nobody."""

CONNECT_TIMEOUT_S = 5.0


class ZmqEngineClient(BaseEngineClient):
    """Has the sockets, the waves and the calls to engines. It knows nothing of requests."""

    def __init__(self, config: VllmConfig, input_address: str, output_address: str, hold_timeout_s: float) -> None:
        context = zmq.Context(io_threads=2)
        super().__init__(config, hold_timeout_s, context)
        self.ctx = zmq.asyncio.Context(context)
        self.input_socket = make_zmq_socket(self.ctx, input_address, zmq.ROUTER, bind=True)
        self.input_socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.resources.input_socket = self.input_socket
        self.resources.output_socket = make_zmq_socket(self.ctx, output_address, zmq.PULL)
        self.encoder, self.decoder = MsgpackEncoder(), MsgpackDecoder(EngineCoreOutputs)
        self.client_count, self.client_index = 1, 0
        self.input_address, self.output_address = input_address, output_address
        self.stats_update_address = self.coordinator_input_address = self.coordinator_output_address = None
        self.current_wave = 0
        self.core_engines: list[bytes] = []
        self.utility_results: dict[int, Any] = {}
        self._pending_utility_calls: dict[int, set[int]] = {}
        self._call_ids = itertools.count(1)
        self._background_tasks = BackgroundTasks(lambda _: None)
        """A send that may have to wait for its receiver must not hold up everybody's outputs."""
        self._engine_status: dict[Any, Any] = {}

    def _set_membership(self, membership: Membership) -> None:
        gone = self._membership.ranks.keys() - membership.ranks.keys()
        super()._set_membership(membership)
        self.core_engines = [encode_zmq_identity(incarnation) for incarnation in membership.ranks]
        if self.core_engines:
            self.core_engine = self.core_engines[0]
        for incarnation in gone:
            for call_id in self._pending_utility_calls.pop(incarnation, set()):
                if (future := self.utility_results.pop(call_id, None)) is not None and not future.done():
                    future.set_exception(NotServedError("the rank that was asked has died"))

    def _reset_waves(self, epoch: int) -> None:
        """Engines begin an epoch awake."""
        self.current_wave = first_wave(epoch)
        self.engines_running = True

    async def _wake_engines(self, owner: int) -> None:
        """It has been sent a request."""
        if not self.engines_running:
            # The request wakes a lone rank, whose first step would only share the GIL with one more message.
            await self._start_wave(owner if len(self._membership.ranks) == 1 else NO_ENGINE_INDEX)

    async def _start_wave(self, exclude_engine: int) -> None:
        """Wake sleeping engines: all take part in each step of the one that has work."""
        self.engines_running = True
        for incarnation in tuple(self._membership.ranks):
            if incarnation != exclude_engine:
                await self._send_to_engine(
                    EngineCoreRequestType.START_DP_WAVE, (self.current_wave, exclude_engine), incarnation
                )

    async def _send_to_engine(
        self,
        kind: EngineCoreRequestType,
        message: Any,
        incarnation: int,
        is_still_needed: Callable[[], bool] = lambda: True,
    ) -> None:
        """Send to one engine. One that cannot be reached and is no member any more is none of our business.

        `wanted` is asked before each try: an ADD that had to wait must not follow its own ABORT.
        """
        parts = (encode_zmq_identity(incarnation), kind.value, *self.encoder.encode(message))
        try:  # as a rule it is there, and what tries again is dear
            if is_still_needed():
                await self.input_socket.send_multipart(parts, copy=False)
            return
        except zmq.ZMQError as error:
            if not self._is_unreachable(error):
                raise
        try:
            async for attempt in AsyncRetrying(
                retry=retry_if_exception(
                    lambda error: self._is_unreachable(error) and incarnation in self._membership.ranks
                ),
                stop=stop_after_delay(CONNECT_TIMEOUT_S),
                wait=wait_fixed(0.005),
                reraise=True,
            ):
                with attempt:
                    if not is_still_needed():
                        return
                    await self.input_socket.send_multipart(parts, copy=False)
        except zmq.ZMQError as error:
            if not self._is_unreachable(error):
                raise
            # Its requests stay in the ledger: the supervisor sees a process without connection die or hang.
            log.warning("engine_unreachable", incarnation=incarnation, message=kind.name)

    @staticmethod
    def _is_unreachable(error: BaseException) -> bool:
        return isinstance(error, zmq.ZMQError) and error.errno == zmq.EHOSTUNREACH

    def _abort_in_background(self, attempt_ids: list[str], incarnation: int) -> None:
        self._background_tasks.spawn(self._send_to_engine(EngineCoreRequestType.ABORT, attempt_ids, incarnation))

    def _ensure_output_queue_task(self) -> None:
        if self.resources.output_queue_task is None:
            self.resources.output_queue_task = asyncio.create_task(self._receive_loop(), name="engine-outputs")
            self._background_tasks.spawn(self._discard_ready_messages())

    async def _discard_ready_messages(self) -> None:
        """Each rank sends one as it connects. ZMQ keeps the buffers of a dead one until that is read."""
        while not self.input_socket.closed:
            await self.input_socket.recv_multipart()

    async def _receive_loop(self) -> None:
        output_socket = self.resources.output_socket
        assert output_socket is not None
        try:
            while True:
                frames = await output_socket.recv_multipart(copy=False)
                self._on_engine_outputs(self.decoder.decode(frames))
        except Exception as error:  # whatever it is, AsyncLLM's handler of outputs must hear of it
            self.outputs_queue.put_nowait(error)

    def _on_engine_outputs(self, outputs: EngineCoreOutputs) -> None:
        incarnation = outputs.engine_index
        rank = self._membership.ranks.get(incarnation)
        if rank is None:
            return  # a message of a dead or fenced process, late
        if outputs.utility_output is not None:
            call_id = outputs.utility_output.call_id
            self._pending_utility_calls.get(incarnation, set()).discard(call_id)
            if call_id in self.utility_results:
                _process_utility_output(outputs.utility_output, self.utility_results)
            return
        if outputs.start_wave is not None and outputs.start_wave >= self.current_wave:
            self.current_wave = outputs.start_wave
            self._background_tasks.spawn(self._start_wave(incarnation))
        if outputs.wave_complete is not None and outputs.wave_complete >= self.current_wave:
            self.current_wave = outputs.wave_complete + 1
            self.engines_running = False
        self._on_step_outputs(outputs, incarnation, rank)

    def _on_step_outputs(self, outputs: EngineCoreOutputs, incarnation: int, rank: int) -> None:
        """A member has sent tokens, or how it is."""
        raise NotImplementedError

    async def call_utility_async(self, method: str, *args: Any) -> Any:
        """Ask all engines; the first answer counts, as in vLLM's load-balancing client."""
        await self.availability.wait_until_serving()
        return (await self.call_utility_all_async(method, *args))[0]

    async def _call_utility_async(self, method: str, *args: Any, engine: bytes) -> Any:
        incarnation = decode_zmq_identity(engine)
        call_id = next(self._call_ids)
        future = self.utility_results[call_id] = asyncio.get_running_loop().create_future()
        self._pending_utility_calls.setdefault(incarnation, set()).add(call_id)
        await self._send_to_engine(
            EngineCoreRequestType.UTILITY, (self.client_index, call_id, method, args), incarnation
        )
        return await future
