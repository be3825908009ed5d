"""vLLM's ZMQ protocol to externally started engine cores, replacing vLLM's client, engine manager and DP coordinator.

ZMQ identities are incarnations, not ranks, so a dead process's buffered messages never pass for its replacement's.
"""

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Sequence
from typing import Any

import structlog
import zmq
import zmq.asyncio
from vllm.config import VllmConfig
from vllm.utils.network_utils import make_zmq_socket
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequestType
from vllm.v1.engine.core_client import _process_utility_output
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.frontend.engine.base_client import BaseEngineClient
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.wire.engine_ids import PROMPT_HASHES_CALL_ID, decode_zmq_identity, encode_zmq_identity, first_wave
from elastic_daemon.wire.frontend_messages import Membership
from elastic_daemon.wire.sockets import BACKLOG

log = structlog.get_logger(__name__)

NO_ENGINE_INDEX = -1
"""An engine index that matches no incarnation, so that START_DP_WAVE excludes no engine."""

CONNECT_TIMEOUT_S = 5.0
CONNECT_RETRY_S = 0.005
MORE_FRAMES = int(zmq.SNDMORE)


class ZmqEngineClient(BaseEngineClient):
    """Handles the sockets, DP waves and utility calls. Subclasses track the requests."""

    def __init__(self, config: VllmConfig, input_address: str, output_address: str, hold_timeout_s: float) -> None:
        context = zmq.Context(io_threads=2)
        super().__init__(config, hold_timeout_s, context)
        self.ctx = zmq.asyncio.Context(context)
        context.backlog = self.ctx.backlog = BACKLOG
        # Its queues have no limit, so a send never blocks. pyzmq's asyncio wrapper would triple the cost of each.
        self.input_socket = make_zmq_socket(context, input_address, zmq.ROUTER, bind=True)
        self.input_socket.setsockopt(zmq.ROUTER_MANDATORY, 1)
        self.input_socket.setsockopt(zmq.ROUTER_HANDOVER, 1)  # the old connection of a rank that was cut off may linger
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
        self._unsent: dict[int, deque[Sequence[Any]]] = {}  # by incarnation
        self._call_ids = itertools.count(1)
        self._background_tasks = BackgroundTasks(lambda _: None)
        self._engine_status: dict[Any, Any] = {}

    def _set_membership(self, membership: Membership) -> None:
        gone = self._membership.ranks.keys() - membership.ranks.keys()
        super()._set_membership(membership)
        while self.input_socket.poll(0):  # ZMQ keeps a dead rank's buffers until its first message has been read
            self.input_socket.recv_multipart()
        self.core_engines = [encode_zmq_identity(incarnation) for incarnation in membership.ranks]
        if self.core_engines:
            self.core_engine = self.core_engines[0]
        for incarnation in gone:  # a utility call to a dead engine would never return, so fail it here
            for call_id in self._pending_utility_calls.pop(incarnation, set()):
                if (future := self.utility_results.pop(call_id, None)) is not None and not future.done():
                    future.set_exception(NotServedError("the rank died during the call"))

    def _reset_waves(self, epoch: int) -> None:
        """Reset the wave state for a new epoch, which engines begin awake."""
        self.current_wave = first_wave(epoch)
        self.engines_running = True

    def _wake_engines(self, owner: int) -> None:
        """Wake sleeping engines after `owner` was sent a request."""
        if not self.engines_running:
            # The request itself wakes a single rank, and another message would only compete for its GIL.
            self._start_wave(owner if len(self._membership.ranks) == 1 else NO_ENGINE_INDEX)

    def _start_wave(self, exclude_engine: int) -> None:
        """Wake the engines, because all of them take part in every step."""
        self.engines_running = True
        for incarnation in self._membership.ranks:
            if incarnation != exclude_engine:
                self._send(EngineCoreRequestType.START_DP_WAVE, (self.current_wave, exclude_engine), incarnation)

    def _send(self, kind: EngineCoreRequestType, message: Any, incarnation: int) -> None:
        """Send a message to one engine. For a member that has not connected yet, it is queued."""
        frames = (encode_zmq_identity(incarnation), kind.value, *self.encoder.encode(message))
        if incarnation in self._unsent:
            self._unsent[incarnation].append(frames)
        elif not self._try_send(frames):
            self._unsent[incarnation] = deque([frames])
            self._background_tasks.spawn(self._send_when_connected(incarnation))

    def _try_send(self, frames: Sequence[Any]) -> bool:
        try:
            for frame in frames[:-1]:
                self.input_socket.send(frame, MORE_FRAMES, copy=False)
            self.input_socket.send(frames[-1], copy=False)
        except zmq.ZMQError as error:
            if error.errno != zmq.EHOSTUNREACH:  # which only the first frame raises
                raise
            return False
        return True

    async def _send_when_connected(self, incarnation: int) -> None:
        unsent, deadline = self._unsent[incarnation], time.monotonic() + CONNECT_TIMEOUT_S
        try:
            while unsent and incarnation in self._membership.ranks and time.monotonic() < deadline:
                await asyncio.sleep(CONNECT_RETRY_S)
                while unsent and self._try_send(unsent[0]):
                    unsent.popleft()
        finally:
            del self._unsent[incarnation]
        if unsent:  # its requests stay in the ledger, and the supervisor will see the rank die or hang
            log.warning("engine_unreachable", incarnation=incarnation, messages=len(unsent))

    def _abort_attempts(self, attempt_ids: list[str], incarnation: int) -> None:
        self._send(EngineCoreRequestType.ABORT, attempt_ids, incarnation)

    def _ensure_output_queue_task(self) -> None:
        if self.resources.output_queue_task is None:
            self.resources.output_queue_task = asyncio.create_task(self._receive_loop(), name="engine-outputs")

    async def _receive_loop(self) -> None:
        output_socket = self.resources.output_socket
        assert output_socket is not None
        try:
            while True:
                frames = await output_socket.recv_multipart(copy=False)
                self._on_engine_outputs(self.decoder.decode(frames))
        except Exception as error:  # AsyncLLM's output handler must see every error
            self.outputs_queue.put_nowait(error)

    def _on_engine_outputs(self, outputs: EngineCoreOutputs) -> None:
        incarnation = outputs.engine_index
        rank = self._membership.ranks.get(incarnation)
        if rank is None:
            return  # a late message from a dead or fenced process
        if outputs.utility_output is not None:
            if (call_id := outputs.utility_output.call_id) == PROMPT_HASHES_CALL_ID:
                return self._on_prompt_hashes(*outputs.utility_output.result.result)
            self._pending_utility_calls.get(incarnation, set()).discard(call_id)
            if call_id in self.utility_results:
                _process_utility_output(outputs.utility_output, self.utility_results)
            return
        if outputs.start_wave is not None and outputs.start_wave >= self.current_wave:
            self.current_wave = outputs.start_wave
            self._start_wave(incarnation)
        if outputs.wave_complete is not None and outputs.wave_complete >= self.current_wave:
            self.current_wave = outputs.wave_complete + 1
            self.engines_running = False
        self._on_step_outputs(outputs, incarnation, rank)

    def _on_step_outputs(self, outputs: EngineCoreOutputs, incarnation: int, rank: int) -> None:
        """Handle a member's tokens or scheduler stats."""
        raise NotImplementedError

    def _on_prompt_hashes(self, attempt_id: str, hashes: bytes) -> None:
        raise NotImplementedError

    async def call_utility_async(self, method: str, *args: Any) -> Any:
        """Call all engines and return the first one's result, as vLLM's load-balancing client does."""
        await self.availability.wait_until_serving()
        return (await self.call_utility_all_async(method, *args))[0]

    async def _call_utility_async(self, method: str, *args: Any, engine: bytes) -> Any:
        incarnation = decode_zmq_identity(engine)
        call_id = next(self._call_ids)
        future = self.utility_results[call_id] = asyncio.get_running_loop().create_future()
        self._pending_utility_calls.setdefault(incarnation, set()).add(call_id)
        self._send(EngineCoreRequestType.UTILITY, (self.client_index, call_id, method, args), incarnation)
        return await future
