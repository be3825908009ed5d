"""A simulation of vLLM's scheduler and a KV connector under aborted steps, with checksums in place of a model.

A token's cache entry is a function of all tokens up to it, so every read can be checked, whether the entry was
computed, shared or loaded.
"""

import random
import time
import zlib
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine import EngineCoreOutputs
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request, RequestStatus

from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.vllm_compat.requests.resume_request import note_lease_start, with_lease_age
from tests.contract.rank.engine.scheduler_parts import sampled
from tests.support.documents import ROOT

MODEL = ROOT / "elastic_daemon" / "models" / "tiny_moe"

HALF_DONE = 0x55  # what an aborted step leaves in the cache


def cache_entry(tokens: list[int]) -> int:
    """Return the cache entry of the last of these tokens."""
    return zlib.crc32(bytes(tokens)) % 80


def continue_tokens(prompt: list[int], more: int) -> list[int]:
    tokens = list(prompt)
    for _ in range(more):
        tokens.append(100 + cache_entry(tokens))
    return tokens


@dataclass(frozen=True)
class Part:
    """A request's share of a step: `tokens[start:end]`, written to `blocks` for each type of layer."""

    start: int
    end: int
    blocks: tuple[list[int], ...]
    tokens: list[int]
    samples: bool


class World:
    """Subclasses create `scheduler`, `worker` (the connector's worker side) and `cache`, as [blocks, tokens].

    `block` is the block size, and `reach` the attention window of each type of layer.
    """

    scheduler: ElasticScheduler
    worker: Any
    cache: torch.Tensor
    block: int
    late_s: float = 0.0  # how long ago new requests arrived at the front end

    def __init__(self, seed: int, reach: list[int]) -> None:
        self.random = random.Random(seed)
        self.reach = reach
        self.truth: dict[str, list[int]] = {}
        self.requests: dict[str, Request] = {}
        self.steps: deque[tuple[SchedulerOutput, dict[str, Part]]] = deque()
        self.loaded = 0

    def config(self, kind: type[ElasticScheduler], **kwargs: Any) -> VllmConfig:
        init_none_hash(sha256)
        config = EngineArgs(
            str(MODEL),
            block_size=self.block,
            max_model_len=256,
            max_num_batched_tokens=64,
            max_num_seqs=4,
            enforce_eager=True,
            **kwargs,
        ).create_engine_config()
        config.scheduler_config.async_scheduling = kind is ElasticAsyncScheduler
        return config

    def read_clock(self) -> float:
        return time.monotonic()

    def ask(self, name: str) -> None:
        """Add a random request. Many requests share a prefix."""
        begin = [5 + self.random.randrange(7)] * self.random.choice((40, 70))
        prompt = [*begin, *(self.random.randrange(4) for _ in range(self.random.randrange(1, 20)))]
        self.ask_for(name, prompt, self.random.randrange(1, 30))

    def ask_for(self, name: str, prompt: list[int], more: int) -> None:
        hasher = get_request_block_hasher(self.block, sha256)
        params = SamplingParams(max_tokens=more, ignore_eos=True, extra_args=self.extra(prompt))
        params = with_lease_age(params, float(self.late_s))
        note_lease_start(params, self.read_clock())
        request = Request(name, prompt, params, None, block_hasher=hasher)
        self.truth[name], self.requests[name] = continue_tokens(prompt, more), request
        self.scheduler.add_request(request)

    def extra(self, prompt: list[int]) -> dict[str, Any] | None:
        """Return the `extra_args` for a request with this prompt."""
        return None

    def plan(self) -> None:
        step, parts = self.scheduler.schedule(), {}
        for name, tokens in step.num_scheduled_tokens.items():
            request = self.requests[name]
            end = request.num_computed_tokens
            blocks = tuple(map(list, self.scheduler.kv_cache_manager.get_block_ids(name)))
            parts[name] = Part(end - tokens, end, blocks, self.truth[name], not request.is_prefill_chunk)
        self.steps.append((step, parts))

    def compute(self, step: SchedulerOutput, parts: dict[str, Part], *, cut: bool = False) -> KVConnectorOutput:
        """Run a step like vLLM's runners, which call the connector even if the step is aborted (`cut`)."""
        meta: Any = step.kv_connector_metadata
        self.worker.handle_preemptions(meta)
        self.worker.bind_connector_metadata(meta)
        for part in parts.values():
            for blocks, reach in zip(part.blocks, self.reach, strict=True):
                for at in range(max(0, part.start - reach + 1), part.end):
                    slot = blocks[at // self.block], at % self.block
                    expected = cache_entry(part.tokens[: at + 1])
                    if at >= part.start:
                        self.cache[slot] = HALF_DONE if cut else expected
                    elif not cut:
                        assert self.cache[slot] == expected, f"token {at} of {part.start} computed ones"
        self.worker.start_load_kv(None)  # type: ignore[arg-type]  # unused
        self.worker.wait_for_save()
        done = self.worker.get_transfer_results(step.finished_req_ids)
        self.loaded += len(done.finished_recving)
        output = KVConnectorOutput(done.finished_sending, done.finished_recving, failed_recving=done.failed_recving)
        output.invalid_block_ids = self.worker.get_block_ids_with_load_errors()
        output.kv_connector_worker_meta = self.worker.build_connector_worker_meta()
        self.worker.clear_connector_metadata()
        return output

    def complete(self) -> None:
        """Complete the oldest step."""
        step, parts = self.steps.popleft()
        moved = self.compute(step, parts)
        output = sampled(step, [])
        output.sampled_token_ids = [
            [part.tokens[part.end]] if part.samples and part.end < len(part.tokens) else [] for part in parts.values()
        ]
        output.kv_connector_output = moved
        self.before_update()
        self.on_outputs(self.scheduler.update_from_output(step, output))

    def step(self, count: int = 1) -> None:
        for _ in range(count):
            self.plan()
            self.complete()

    def before_update(self) -> None:
        """Do what the engine core does with a step that was not aborted."""

    def on_outputs(self, outputs: Mapping[int, EngineCoreOutputs]) -> None:
        """Receive the outputs that the front end would get."""

    def cut(self) -> None:
        """Abort all steps in flight, after running some of them."""
        for step, parts in list(self.steps)[: self.random.randrange(len(self.steps) + 1)]:
            self.compute(step, parts, cut=True)
        self.steps.clear()
        self.scheduler.roll_back_steps()

    def live(self, in_flight: int) -> None:
        """Add, abort and finish requests at random while steps run and abort, and check every read."""
        num_added = 0
        for _ in range(1200):
            chance = self.random.random()
            if chance < 0.15 and len(self.scheduler.requests) < 7 and num_added < 60:
                self.ask(f"r{num_added}")
                num_added += 1
            elif chance < 0.18 and self.scheduler.requests:
                name = self.random.choice(list(self.scheduler.requests))
                self.scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)
            elif chance < 0.25:
                self.cut()
            elif len(self.steps) < in_flight:
                self.plan()
            else:
                self.complete()
        for _ in range(600):
            if not self.scheduler.has_requests() and not self.steps:
                break
            self.plan()
            self.complete()
        assert not self.scheduler.requests, "a request waits for blocks that never arrive"
        for name, request in self.requests.items():
            if request.status != RequestStatus.FINISHED_ABORTED:
                assert list(request.all_token_ids) == self.truth[name]
        pool = self.scheduler.kv_cache_manager.block_pool
        assert pool.get_num_free_blocks() == len(self.cache) - 1, "all but the null block are free"
