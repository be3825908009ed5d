"""An engine core without a model, for measurements of what stands before one: it speaks vLLM's protocol over ZMQ.

Every request that it has gets a random token in each step, up to as many as it asked for. A front end that is behind
hands on several tokens of a request at once, which is less work for each. So a given number of steps follow each other
at once, and the next ones begin when the front end rests: it is as far behind on any machine, whatever else that does.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec
import zmq

from bench.steady.clients import FIRST_TOKEN_ID
from elastic_daemon.wire.engine_ids import encode_zmq_identity

MAX_MODEL_LEN = 2048
"""Tokens of a prompt and its completion together."""

POLL_INTERVAL_S = 0.001
IDLE_POLLS = 3
"""So often in a row a process is seen waiting before it counts as at rest."""

TOKEN_POOL_SIZE = 4096
"""So many random tokens are drawn beforehand."""


@dataclass(frozen=True)
class FakeEngineConfig:
    """`incarnation`: how the front end knows the engine. `steps`: that follow each other at once. `vocabulary`: tokens
    have ids below this. `ranks`: so many engines, with the incarnations from this one on, which step together."""

    input_address: str
    output_address: str
    incarnation: int
    steps_per_burst: int
    vocab_size: int
    ranks: int = 1


def run_fake_engines(pipe: Connection, _: Any, config: FakeEngineConfig) -> None:
    """Sends what the engine has to say of itself, is sent the pid of the front end, and serves until it is killed."""
    context, poller = zmq.Context(), zmq.Poller()
    engines = [
        _FakeEngine(replace(config, incarnation=config.incarnation + rank), context) for rank in range(config.ranks)
    ]
    pipe.send(engines[0].ready_response)
    by_input = {engine.input: engine for engine in engines}
    for engine in engines:
        engine.connect()
        poller.register(engine.input, zmq.POLLIN)
    front_end: _IdleDetector | None = None
    while True:
        while asked := poller.poll(0 if any(engine.has_requests for engine in engines) else None):
            for socket, _events in asked:
                by_input[socket].on_message(socket.recv_multipart())
        front_end = front_end or _IdleDetector(pipe.recv())
        front_end.wait()
        for engine in engines * config.steps_per_burst:
            if engine.has_requests:
                engine.step()


class _IdleDetector:
    """Tells when a process has done all that there was to do."""

    def __init__(self, pid: int) -> None:
        self._status = Path(f"/proc/{pid}/task/{pid}/status")

    def _read_state(self) -> tuple[bool, int]:
        """Whether its main thread waits, and how often it has begun to."""
        text = self._status.read_text()
        waits = text.partition("\nState:\t")[2][0] == "S"
        return waits, int(text.partition("\nvoluntary_ctxt_switches:\t")[2].partition("\n")[0])

    def wait(self) -> None:
        """It has been woken since the last call, and waits for longer than a moment."""
        last, quiet = self._read_state(), 0
        while quiet < IDLE_POLLS:
            time.sleep(POLL_INTERVAL_S)
            now = self._read_state()
            quiet = quiet + 1 if now == last and now[0] else 0
            last = now


class _FakeEngine:
    def __init__(self, config: FakeEngineConfig, context: zmq.Context[Any]) -> None:
        from vllm.v1.engine import EngineCoreReadyResponse, EngineCoreRequest
        from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

        self._config = config
        self._encoder, self._request_decoder, self._generic_decoder = (
            MsgpackEncoder(),
            MsgpackDecoder(EngineCoreRequest),
            MsgpackDecoder(),
        )
        self.input, self._output = context.socket(zmq.DEALER), context.socket(zmq.PUSH)
        self.input.identity = encode_zmq_identity(config.incarnation)
        for socket in (self.input, self._output):
            socket.set_hwm(0)
        self._tokens_left: dict[str, int] = {}  # tokens, of each request
        self._prompt_lengths: dict[str, int] = {}  # tokens, of each that has got none yet
        chosen = random.Random(config.incarnation)
        self._tokens = [[chosen.randrange(FIRST_TOKEN_ID, config.vocab_size)] for _ in range(TOKEN_POOL_SIZE)]
        ready = EngineCoreReadyResponse(
            max_model_len=MAX_MODEL_LEN,
            num_gpu_blocks=1 << 20,
            block_size=16,
            dp_stats_address=None,
            dtype="float32",
            vllm_version="",
            world_size=1,
            data_parallel_size=1,
            tensor_parallel_size=1,
            pipeline_parallel_size=1,
            decode_context_parallel_size=1,
            data_parallel_rank=config.incarnation,
            max_num_seqs=1024,
            max_num_batched_tokens=8192,
            instance_id="",
            supports_lora=False,
            max_loras=0,
        )
        self.ready_response: bytes = msgspec.msgpack.encode(ready)

    @property
    def has_requests(self) -> bool:
        return bool(self._tokens_left)

    def connect(self) -> None:
        self.input.connect(self._config.input_address)
        self._output.connect(self._config.output_address)
        self.input.send(self.ready_response)

    def on_message(self, frames: list[bytes]) -> None:
        from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequestType, UtilityOutput
        from vllm.v1.serial_utils import UtilityResult

        match EngineCoreRequestType(frames[0]):
            case EngineCoreRequestType.ADD:
                request = self._request_decoder.decode(frames[1:])
                self._tokens_left[request.request_id] = request.sampling_params.max_tokens
                self._prompt_lengths[request.request_id] = len(request.prompt_token_ids)
            case EngineCoreRequestType.ABORT:
                for request_id in self._generic_decoder.decode(frames[1:]):
                    self._tokens_left.pop(request_id, None)
                    self._prompt_lengths.pop(request_id, None)
            case EngineCoreRequestType.UTILITY:
                _, call_id, method, _ = self._generic_decoder.decode(frames[1:])
                result = UtilityResult(["generate"] if method == "get_supported_tasks" else None)
                self._send(EngineCoreOutputs(utility_output=UtilityOutput(call_id, result=result)))

    def step(self) -> None:
        """One token for each request."""
        from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason
        from vllm.v1.metrics.stats import SchedulerStats

        outputs, at = [], random.randrange(TOKEN_POOL_SIZE)
        for number, (request_id, left) in enumerate(self._tokens_left.items()):
            output = EngineCoreOutput(request_id, self._tokens[(at + number) % TOKEN_POOL_SIZE])
            if left == 1:
                output.finish_reason = FinishReason.LENGTH
            if self._prompt_lengths and request_id in self._prompt_lengths:
                self._add_prefill_stats(output, self._prompt_lengths.pop(request_id))
            outputs.append(output)
        self._tokens_left = {request_id: left - 1 for request_id, left in self._tokens_left.items() if left > 1}
        stats = SchedulerStats(num_running_reqs=len(self._tokens_left), kv_cache_usage=0.5)
        self._send(EngineCoreOutputs(outputs=outputs, scheduler_stats=stats, weight_version="default"))

    def _add_prefill_stats(self, output: Any, prompt: int) -> None:
        """What comes with a first token alone."""
        from vllm.v1.engine import EngineCoreEvent, EngineCoreEventType
        from vllm.v1.metrics.stats import PrefillStats

        kinds = EngineCoreEventType.QUEUED, EngineCoreEventType.SCHEDULED
        output.events = [EngineCoreEvent.new_event(kind) for kind in kinds]
        output.prefill_stats = PrefillStats(num_prompt_tokens=prompt, num_computed_tokens=prompt)

    def _send(self, outputs: Any) -> None:
        outputs.engine_index = self._config.incarnation
        self._output.send_multipart(self._encoder.encode(outputs), copy=False)
