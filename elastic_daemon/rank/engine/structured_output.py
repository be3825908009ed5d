"""Grammars of requests that go on elsewhere: judged by the same library, and led to where they were.

vLLM compiles a grammar in the background. What the request came with is fed to it there, too: thousands of tokens take
seconds, in which the main thread would look hung.

The tokenizer, and what grammar libraries make of its vocabulary: there before any request needs them.

vLLM lets a library read the vocabulary when the first request for it comes. With 130,000 tokens that takes seconds, in
which the library holds the GIL: all ranks would wait, also in a recovery, and the watchdog would exclude this one.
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
"""Where vLLM has each. The front end chooses among them for each request, unless a flag names one."""
FORK_UNSAFE_BACKEND = "outlines"
"""It may have a database, which forks cannot share. What it has read stays with the tokenizer."""
TOKENIZER_CHECK_TIMEOUT_S = 60
"""A tokenizer that takes longer to load is left to the ranks, whose starts have a deadline."""

_preloaded_backends: dict[str, StructuredOutputBackend] | None = None


def get_grammar_backends(config: VllmConfig) -> dict[str, StructuredOutputBackend]:
    """By name, those that are ready for a rank's requests."""
    return dict(_build_grammar_backends(config) if _preloaded_backends is None else _preloaded_backends)


def preload_grammar_backends(config: VllmConfig) -> None:
    """Once, in the zygote, which saves each rank and front end seconds of its start. They do it by themselves where the
    tokenizer cannot be loaded here: it may be any code, and forks lack the threads that it starts."""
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
        raise RuntimeError("it starts threads, or uses a GPU")


def _build_grammar_backends(config: VllmConfig) -> Iterator[tuple[str, StructuredOutputBackend]]:
    if (tokenizer := cached_tokenizer_from_config(config.model_config)) is None:
        return
    for name, place in GRAMMAR_BACKENDS.items():
        if config.structured_outputs_config.backend not in ("auto", name):
            continue
        try:
            kind = pkgutil.resolve_name(f"vllm.v1.structured_output.{place}")
            library = kind(config, tokenizer=tokenizer, vocab_size=config.model_config.get_vocab_size())
        except Exception as error:  # of any kind, if it does not know such a tokenizer: a request for it is told so
            log.debug("grammar_library_not_ready", library=name, reason=str(error))
            continue
        if name != FORK_UNSAFE_BACKEND:
            yield name, library


REASONING_SCAN_TOKENS = 64
"""Tokens that are searched at once for the end of a reasoning section. Some parsers read all that came before."""


class GrammarBackendSelector:
    """In place of `grammar_init` of a rank's manager: takes the library that the front end chose for a request."""

    def __init__(self, manager: StructuredOutputManager, backends: Mapping[str, StructuredOutputBackend]) -> None:
        self._manager, self._backends = manager, backends
        self._managers_by_backend: dict[str | None, StructuredOutputManager] = {}

    def __call__(self, request: Request) -> None:
        if request.structured_output_request is None:
            return
        name = request.structured_output_request.params._backend
        manager = self._managers_by_backend.get(name)
        if manager is None:
            # The first is the manager itself: its masks are used for all.
            manager = copy.copy(self._manager) if self._managers_by_backend else self._manager
            manager.backend = self._backends.get(name or "")
        StructuredOutputManager.grammar_init(manager, request)
        if name not in self._managers_by_backend:
            self._check_bitmask_shape(manager)
            self._managers_by_backend[name] = manager

    def _check_bitmask_shape(self, manager: StructuredOutputManager) -> None:
        assert manager.backend is not None and self._manager.backend is not None
        ours, theirs = (one.backend.allocate_token_bitmask(1).shape for one in (self._manager, manager))
        if ours != theirs:
            raise ValueError(f"masks of the structured output libraries differ: {tuple(ours)} and {tuple(theirs)}")


def tolerate_thread_exhaustion(manager: StructuredOutputManager) -> None:
    """Its pools start threads on demand, also for the rank's main thread, which must not end if there is none."""
    for name, pool in vars(manager).items():
        if isinstance(pool, ThreadPoolExecutor):
            patches.apply("grammar.executors", manager, **{name: CallerRunsExecutor(pool._max_workers, "grammars")})


@dataclass
class _ReplayedRequest:
    """A request as it was after some of its tokens, as far as the manager looks at it."""

    request_id: str
    prompt_token_ids: list[int]
    all_token_ids: list[int]
    structured_output_request: StructuredOutputRequest
    use_structured_output: bool = field(default=True, init=False)

    @property
    def _all_token_ids(self) -> list[int]:
        """Under this name vLLM 0.35 looks for them."""
        return self.all_token_ids


def fast_forward_grammar(request: Request, output: Sequence[int], manager: StructuredOutputManager) -> None:
    """Have the grammar of a request that comes with `output` ready only when it has been led through that."""
    wanted = request.structured_output_request
    assert wanted is not None
    past = _ReplayedRequest(
        request.request_id, request.prompt_token_ids or [], list(request.all_token_ids), copy.copy(wanted)
    )
    compiled = wanted._grammar
    assert isinstance(compiled, Future)

    def lead() -> Any:
        # Compiling began before, so that a thread is at it or has done it: this one does not wait in vain.
        past.structured_output_request.grammar = grammar = compiled.result()
        accepted = _accept_output_tokens(past, output, manager)
        if accepted < len(output):
            log.error("grammar_rejects_output", request=request.request_id, accepted=accepted)
            raise ValueError("the grammar rejects the output that the request came with")
        wanted.reasoning_ended = past.structured_output_request.reasoning_ended
        return grammar

    wanted.grammar = manager.executor.submit(lead)


def _accept_output_tokens(replayed: _ReplayedRequest, output: Sequence[int], manager: StructuredOutputManager) -> int:
    """Returns how many tokens were accepted.

    Each is fed after it became output, as it was when it came: what ends a reasoning section, and what comes after the
    end of a grammar, depends on that. Only where no section ends many are passed over at once. Some parsers see no end
    where another section begins behind it, so none of the many may be a token that marks such a thing.
    """
    request, done = cast(Request, replayed), 0
    marks = set(manager.tokenizer.get_added_vocab().values()) if manager.reasoner_cls is not None else set()
    while done < len(output):
        stride = list(output[done : done + REASONING_SCAN_TOKENS])
        replayed.all_token_ids += stride
        bounds = manager._get_constraint_bounds(request, stride, spec_tokens_committed=True)
        if bounds.grammar_start <= len(stride) or not marks.isdisjoint(stride):
            del replayed.all_token_ids[-len(stride) :]
            for accepted, token in enumerate(stride):
                replayed.all_token_ids.append(token)
                if not manager.accept_tokens(request, [token]):
                    return done + accepted
        done += len(stride)
    return done
