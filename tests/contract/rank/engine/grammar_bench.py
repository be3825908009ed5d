"""Steps a scheduler through requests with grammars."""

import time
from collections.abc import Sequence
from typing import Any

import numpy as np
from vllm.config import VllmConfig
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params, restore_output_tokens
from tests.contract.rank.engine.scheduler_parts import attention, cache, sampled

BLOCK = 16
PROMPT = list(range(20, 20 + 2 * BLOCK))
GRAMMAR = {"regex": "([0-9]{3};){40}"}


class Bench:
    """A scheduler with helpers for structured output requests."""

    def __init__(self, config: VllmConfig, scheduler_cls: type[ElasticScheduler], backend: str = "xgrammar") -> None:
        config.cache_config.num_gpu_blocks = 64
        self.manager = StructuredOutputManager(config)
        self.scheduler = scheduler_cls(config, cache(64, attention(BLOCK)), self.manager, BLOCK)
        self._backend = backend

    def tokens(self, text: str) -> list[int]:
        return list(self.manager.tokenizer.encode(text, add_special_tokens=False))

    def admit(self, grammar: dict[str, Any], output: Sequence[int] = (), name: str = "request") -> Request:
        """Add a request as the engine core does, and wait for its grammar."""
        structured = StructuredOutputsParams(**grammar)
        structured._backend = self._backend
        params = SamplingParams(max_tokens=64, ignore_eos=True, structured_outputs=structured)
        hasher = get_request_block_hasher(BLOCK, sha256)
        request = Request(
            name, PROMPT, make_resume_params(params, output) if output else params, None, block_hasher=hasher
        )
        self.manager.grammar_init(request)
        restore_output_tokens(request)
        self.scheduler.add_request(request)
        assert request.structured_output_request is not None
        while not request.structured_output_request.is_grammar_ready:
            time.sleep(0.001)
        return request

    def step(self, token: int | None = None) -> tuple[SchedulerOutput, Any]:
        """Schedule a step, and complete it with `token` for each request unless that is None."""
        scheduled = self.scheduler.schedule()
        if token is None:
            return scheduled, None
        return scheduled, self.scheduler.update_from_output(scheduled, sampled(scheduled, [token]))

    def generate(self, grammar: dict[str, Any], output: Sequence[int], name: str = "generated") -> Request:
        """Return a request that has generated `output` here, token by token."""
        request = self.admit(grammar, name=name)
        for token in output:
            self.step(token)
        assert list(request.output_token_ids) == list(output)
        return request

    def mask(self, request: Request) -> list[int]:
        """Return the bitmask for a request's next token."""
        bitmask = self.manager.grammar_bitmask({request.request_id: request}, [request.request_id], {})
        assert bitmask is not None
        return [int(word) for word in np.asarray(bitmask)[0]]

    def allows(self, request: Request) -> str:
        words = self.mask(request)
        vocabulary = self.manager.tokenizer.get_vocab()
        return "".join(sorted(token for token, n in vocabulary.items() if words[n // 32] >> (n % 32) & 1))
