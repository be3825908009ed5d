"""An engine core without a model that speaks vLLM's ZMQ protocol and gives each request a random token per step.

A front end that lags behind sends several tokens of a request in one chunk, which is cheaper per token. To make that
lag the same on every machine, the engine runs a fixed burst of steps and then waits until the front end is idle.
"""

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
POLL_INTERVAL_S = 0.001
IDLE_POLLS = 3
"""A process counts as idle after this many consecutive polls in which it slept."""
TOKEN_POOL_SIZE = 4096


@dataclass(frozen=True)
class FakeEngineConfig:
    input_address: str
    output_address: str
    incarnation: int  # of the first engine; the others count up from it
    steps_per_burst: int
    vocab_size: int
    ranks: int = 1  # the number of engines, which step together


def run_fake_engines(pipe: Connection, _: Any, config: FakeEngineConfig) -> None:
    """Send the ready response through `pipe`, receive the front end's pid from it, and serve until killed."""
    context, poller = zmq.Context(), zmq.Poller()
    incarnations = range(config.incarnation, config.incarnation + config.ranks)
    engines = [_FakeEngine(replace(config, incarnation=incarnation), context) for incarnation in incarnations]
    pipe.send(engines[0].ready_response)
    by_input = {engine.input: engine for engine in engines}
    for engine in engines:
        engine.connect()
        poller.register(engine.input, zmq.POLLIN)
    front_end: _IdleDetector | None = None
    while True:
        while readable := poller.poll(0 if any(engine.has_requests for engine in engines) else None):
            for socket, _events in readable:
                by_input[socket].on_message(socket.recv_multipart())
        front_end = front_end or _IdleDetector(pipe.recv())
        front_end.wait()
        for engine in engines * config.steps_per_burst:
            if engine.has_requests:
                engine.step()


def make_ready_response(rank: int) -> bytes:
    from vllm.v1.engine import EngineCoreReadyResponse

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
        data_parallel_rank=rank,
        max_num_seqs=1024,
        max_num_batched_tokens=8192,
        instance_id="",
        supports_lora=False,
        max_loras=0,
    )
    return msgspec.msgpack.encode(ready)


class _IdleDetector:
    def __init__(self, pid: int) -> None:
        self._status = Path(f"/proc/{pid}/task/{pid}/status")

    def _read_state(self) -> tuple[bool, int]:
        """Return whether the main thread is sleeping, and its number of voluntary context switches."""
        text = self._status.read_text()
        sleeping = text.partition("\nState:\t")[2][0] == "S"
        return sleeping, int(text.partition("\nvoluntary_ctxt_switches:\t")[2].partition("\n")[0])

    def wait(self) -> None:
        """Block until the main thread has slept through `IDLE_POLLS` polls."""
        previous, idle_polls = self._read_state(), 0
        while idle_polls < IDLE_POLLS:
            time.sleep(POLL_INTERVAL_S)
            state = self._read_state()
            idle_polls = idle_polls + 1 if state == previous and state[0] else 0
            previous = state


class _FakeEngine:
    def __init__(self, config: FakeEngineConfig, context: zmq.Context[Any]) -> None:
        from vllm.v1.engine import EngineCoreRequest
        from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

        from elastic_daemon.vllm_compat.by_version import VLLM

        self._config = config
        self._encoder = MsgpackEncoder()
        self._from_wire = VLLM.from_wire_request
        self._request_decoder, self._generic_decoder = MsgpackDecoder(EngineCoreRequest), MsgpackDecoder()
        self.input, self._output = context.socket(zmq.DEALER), context.socket(zmq.PUSH)
        self.input.identity = encode_zmq_identity(config.incarnation)
        for socket in (self.input, self._output):
            socket.set_hwm(0)
        self._tokens_left: dict[str, int] = {}
        self._prompt_lengths: dict[str, int] = {}  # of requests that have no token yet
        rng = random.Random(config.incarnation)
        self._tokens = [[rng.randrange(FIRST_TOKEN_ID, config.vocab_size)] for _ in range(TOKEN_POOL_SIZE)]
        self.ready_response = make_ready_response(config.incarnation)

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
                request = self._from_wire(self._request_decoder.decode(frames[1:]))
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
        from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason
        from vllm.v1.metrics.stats import SchedulerStats

        outputs = []
        for index, (request_id, left) in enumerate(self._tokens_left.items(), random.randrange(TOKEN_POOL_SIZE)):
            output = EngineCoreOutput(request_id, self._tokens[index % TOKEN_POOL_SIZE])
            if left == 1:
                output.finish_reason = FinishReason.LENGTH
            if self._prompt_lengths and request_id in self._prompt_lengths:
                self._add_prefill_stats(output, self._prompt_lengths.pop(request_id))
            outputs.append(output)
        self._tokens_left = {request_id: left - 1 for request_id, left in self._tokens_left.items() if left > 1}
        stats = SchedulerStats(num_running_reqs=len(self._tokens_left), kv_cache_usage=0.5)
        self._send(EngineCoreOutputs(outputs=outputs, scheduler_stats=stats, weight_version="default"))

    def _add_prefill_stats(self, output: Any, prompt_tokens: int) -> None:
        from vllm.v1.engine import EngineCoreEvent, EngineCoreEventType
        from vllm.v1.metrics.stats import PrefillStats

        kinds = EngineCoreEventType.QUEUED, EngineCoreEventType.SCHEDULED
        output.events = [EngineCoreEvent.new_event(kind) for kind in kinds]
        output.prefill_stats = PrefillStats(num_prompt_tokens=prompt_tokens, num_computed_tokens=prompt_tokens)

    def _send(self, outputs: Any) -> None:
        outputs.engine_index = self._config.incarnation
        self._output.send_multipart(self._encoder.encode(outputs), copy=False)
