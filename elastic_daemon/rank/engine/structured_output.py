"""Structured output support: a backend for each request, and grammar state for resumed requests.

A resumed request keeps the backend that the front end chose. Its output is replayed through the grammar in vLLM's
compilation threads, because thousands of tokens take seconds, during which the main thread would appear hung.
"""

import copy
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, cast

import structlog
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.structured_output.backend_types import StructuredOutputBackend
from vllm.v1.structured_output.request import StructuredOutputRequest

from elastic_daemon import patches
from elastic_daemon.rank.engine.grammar_isolation import BudgetedGrammar
from watchdog.system.threads import CallerRunsExecutor

log = structlog.get_logger(__name__)

REASONING_SCAN_TOKENS = 64  # scanned at once for the end of reasoning, because some parsers rescan all earlier tokens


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
    def _all_token_ids(self) -> list[int]:  # the name that vLLM 0.36 reads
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
        if request.is_finished():
            raise RuntimeError("the request has ended")
        grammar = compiled.result()
        # The step budget is for the main thread.
        replayed.structured_output_request.grammar = grammar.inner if isinstance(grammar, BudgetedGrammar) else grammar
        accepted = _accept_output_tokens(replayed, output, manager)
        if accepted < len(output):
            log.error("grammar_rejects_output", request=request.request_id, accepted=accepted)
            raise ValueError("the grammar rejects the output of the resumed request")
        structured.reasoning_ended = replayed.structured_output_request.reasoning_ended
        return grammar

    def finish(done: Future[Any]) -> None:
        if (error := done.exception()) is None:
            ready.set_result(done.result())
        else:
            ready.set_exception(error)

    structured.grammar = ready = Future[Any]()
    # Submitted only then, because a replay that waits for its grammar would take the thread of another one.
    compiled.add_done_callback(lambda _: manager.executor.submit(replay).add_done_callback(finish))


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
