"""Structured output support: preloaded grammar backends, and grammar state for resumed requests.

vLLM lets a backend read the vocabulary on its first request. With 130,000 tokens that holds the GIL for seconds, so all
ranks would wait, even during a recovery, and the watchdog would exclude this one. Backends are therefore built early.

A resumed request keeps the backend that the front end chose. Its output is replayed through the grammar in vLLM's
compilation threads, because thousands of tokens take seconds, during which the main thread would appear hung.
"""

from __future__ import annotations

import copy
import os
import pkgutil
import signal
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import structlog
import torch
from vllm.config import VllmConfig
from vllm.tokenizers import cached_tokenizer_from_config
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.structured_output.backend_types import StructuredOutputBackend
from vllm.v1.structured_output.request import StructuredOutputRequest

from elastic_daemon import patches
from elastic_daemon.vllm_compat.run_in_fork import run_in_fork
from watchdog.system.threads import CallerRunsExecutor

log = structlog.get_logger(__name__)

GRAMMAR_BACKENDS = {
    "xgrammar": "backend_xgrammar:XgrammarBackend",
    "guidance": "backend_guidance:GuidanceBackend",
    "outlines": "backend_outlines:OutlinesBackend",
}
"""The front end chooses one of these for each request, unless a flag selects one."""
FORK_UNSAFE_BACKEND = "outlines"
"""Forks cannot share its database, so it is only built for the vocabulary that it caches on the tokenizer."""
TOKENIZER_CHECK_TIMEOUT_S = 60  # a slower tokenizer is left to the ranks, whose startup has its own timeout
REASONING_SCAN_TOKENS = 64  # scanned at once for the end of reasoning, because some parsers rescan all earlier tokens

_preloaded_backends: dict[str, StructuredOutputBackend] | None = None


def get_grammar_backends(config: VllmConfig) -> dict[str, StructuredOutputBackend]:
    """Return the usable backends by name, building them unless the zygote already has."""
    return dict(_build_grammar_backends(config) if _preloaded_backends is None else _preloaded_backends)


def preload_grammar_backends(config: VllmConfig) -> None:
    """Load the tokenizer and backends once in the zygote, which saves each rank and front end seconds at startup.

    A tokenizer can run arbitrary code, and forks lose its threads, so this is skipped unless a trial fork succeeds.
    """
    global _preloaded_backends
    try:
        run_in_fork(partial(_check_tokenizer_fork_safe, config), "tries the tokenizer")
    except (RuntimeError, OSError) as error:
        log.debug("tokenizer_not_shared", reason=str(error))
    else:
        _preloaded_backends = dict(_build_grammar_backends(config))


def _check_tokenizer_fork_safe(config: VllmConfig) -> None:
    signal.alarm(TOKENIZER_CHECK_TIMEOUT_S)
    cached_tokenizer_from_config(config.model_config)
    if len(os.listdir("/proc/self/task")) > 1 or torch.cuda.is_initialized():
        raise RuntimeError("loading the tokenizer starts threads or initializes CUDA")


def _build_grammar_backends(config: VllmConfig) -> Iterator[tuple[str, StructuredOutputBackend]]:
    if (tokenizer := cached_tokenizer_from_config(config.model_config)) is None:
        return
    for name, path in GRAMMAR_BACKENDS.items():
        if config.structured_outputs_config.backend not in ("auto", name):
            continue
        try:
            backend_cls = pkgutil.resolve_name(f"vllm.v1.structured_output.{path}")
            backend = backend_cls(config, tokenizer=tokenizer, vocab_size=config.model_config.get_vocab_size())
        except Exception as error:  # an unsupported tokenizer can raise anything; requests for this backend then fail
            log.debug("grammar_library_not_ready", library=name, reason=str(error))
            continue
        if name != FORK_UNSAFE_BACKEND:
            yield name, backend


class GrammarBackendSelector:
    """Replaces the manager's `grammar_init` so that each request uses the backend that the front end chose."""

    def __init__(self, manager: StructuredOutputManager, backends: Mapping[str, StructuredOutputBackend]) -> None:
        self._manager, self._backends = manager, backends
        self._managers_by_backend: dict[str | None, StructuredOutputManager] = {}

    def __call__(self, request: Request) -> None:
        if request.structured_output_request is None:
            return
        name = request.structured_output_request.params._backend
        manager = self._managers_by_backend.get(name)
        if manager is None:
            # The first backend goes to the original manager, which allocates the bitmasks for all of them.
            manager = copy.copy(self._manager) if self._managers_by_backend else self._manager
            manager.backend = self._backends.get(name or "")
        StructuredOutputManager.grammar_init(manager, request)
        if name not in self._managers_by_backend:
            self._check_bitmask_shape(manager)
            self._managers_by_backend[name] = manager

    def _check_bitmask_shape(self, manager: StructuredOutputManager) -> None:
        assert manager.backend is not None and self._manager.backend is not None
        expected, actual = (m.backend.allocate_token_bitmask(1).shape for m in (self._manager, manager))
        if actual != expected:
            raise ValueError(f"structured output backends differ in bitmask shape: {tuple(expected)}, {tuple(actual)}")


def tolerate_thread_exhaustion(manager: StructuredOutputManager) -> None:
    """Make the manager's thread pools run a task in the caller if they cannot start a thread, instead of raising."""
    for name, pool in vars(manager).items():
        if isinstance(pool, ThreadPoolExecutor):
            patches.apply("grammar.executors", manager, **{name: CallerRunsExecutor(pool._max_workers, "grammars")})


@dataclass
class _ReplayedRequest:
    """The fields of a request that the manager reads, at some point of its output."""

    request_id: str
    prompt_token_ids: list[int]
    all_token_ids: list[int]
    structured_output_request: StructuredOutputRequest
    use_structured_output: bool = field(default=True, init=False)

    @property
    def _all_token_ids(self) -> list[int]:  # the name that vLLM 0.35 reads
        return self.all_token_ids


def fast_forward_grammar(request: Request, output: Sequence[int], manager: StructuredOutputManager) -> None:
    """Delay a resumed request's grammar until it has consumed `output`."""
    structured = request.structured_output_request
    assert structured is not None
    replayed = _ReplayedRequest(
        request.request_id, request.prompt_token_ids or [], list(request.all_token_ids), copy.copy(structured)
    )
    compiled = structured._grammar
    assert isinstance(compiled, Future)

    def replay() -> Any:
        # No deadlock: the compilation was submitted to the same pool earlier, so it is running or done.
        replayed.structured_output_request.grammar = grammar = compiled.result()
        accepted = _accept_output_tokens(replayed, output, manager)
        if accepted < len(output):
            log.error("grammar_rejects_output", request=request.request_id, accepted=accepted)
            raise ValueError("the grammar rejects the output of the resumed request")
        structured.reasoning_ended = replayed.structured_output_request.reasoning_ended
        return grammar

    structured.grammar = manager.executor.submit(replay)


def _accept_output_tokens(replayed: _ReplayedRequest, output: Sequence[int], manager: StructuredOutputManager) -> int:
    """Feed `output` to the grammar, and return how many tokens it accepted.

    Each token is appended before it is fed, as during generation: the end of reasoning, and tokens after the end of the
    grammar, depend on that. A chunk inside a reasoning section is skipped as a whole, but only if it has no special
    token, because some parsers miss the end of a section when another one begins after it.
    """
    request, done = cast(Request, replayed), 0
    special = set(manager.tokenizer.get_added_vocab().values()) if manager.reasoner_cls is not None else set()
    while done < len(output):
        chunk = list(output[done : done + REASONING_SCAN_TOKENS])
        replayed.all_token_ids += chunk
        bounds = manager._get_constraint_bounds(request, chunk, spec_tokens_committed=True)
        if bounds.grammar_start <= len(chunk) or not special.isdisjoint(chunk):
            del replayed.all_token_ids[-len(chunk) :]
            for accepted, token in enumerate(chunk):
                replayed.all_token_ids.append(token)
                if not manager.accept_tokens(request, [token]):
                    return done + accepted
        done += len(chunk)
    return done
