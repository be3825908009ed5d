"""Grammars of requests that go on elsewhere: judged by the same library, and led to where they were.

vLLM compiles a grammar in the background. What the request came with is fed to it there, too: thousands of tokens take
seconds, in which the main thread would look hung.
"""

from __future__ import annotations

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
from watchdog.threads import ThreadsOrCaller

log = structlog.get_logger(__name__)

THINKING_STRIDE = 64
"""Tokens that are searched at once for the end of a reasoning section. Some parsers read all that came before."""


class GrammarLibraries:
    """In place of `grammar_init` of a rank's manager: takes the library that the front end chose for a request."""

    def __init__(self, manager: StructuredOutputManager, ready: Mapping[str, StructuredOutputBackend]) -> None:
        self._manager, self._ready = manager, ready
        self._by_name: dict[str | None, StructuredOutputManager] = {}

    def __call__(self, request: Request) -> None:
        if request.structured_output_request is None:
            return
        name = request.structured_output_request.params._backend
        manager = self._by_name.get(name)
        if manager is None:
            # The first is the manager itself: its masks are used for all.
            manager = copy.copy(self._manager) if self._by_name else self._manager
            manager.backend = self._ready.get(name or "")
        StructuredOutputManager.grammar_init(manager, request)
        if name not in self._by_name:
            self._check_masks(manager)
            self._by_name[name] = manager

    def _check_masks(self, manager: StructuredOutputManager) -> None:
        assert manager.backend is not None and self._manager.backend is not None
        ours, theirs = (one.backend.allocate_token_bitmask(1).shape for one in (self._manager, manager))
        if ours != theirs:
            raise ValueError(f"masks of the structured output libraries differ: {tuple(ours)} and {tuple(theirs)}")


def outlast_lack_of_threads(manager: StructuredOutputManager) -> None:
    """Its pools start threads on demand, also for the rank's main thread, which must not end if there is none."""
    for name, pool in vars(manager).items():
        if isinstance(pool, ThreadPoolExecutor):
            patches.apply("grammar.executors", manager, **{name: ThreadsOrCaller(pool._max_workers, "grammars")})


@dataclass
class _Past:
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


def lead_grammar(request: Request, output: Sequence[int], manager: StructuredOutputManager) -> None:
    """Have the grammar of a request that comes with `output` ready only when it has been led through that."""
    wanted = request.structured_output_request
    assert wanted is not None
    past = _Past(request.request_id, request.prompt_token_ids or [], list(request.all_token_ids), copy.copy(wanted))
    compiled = wanted._grammar
    assert isinstance(compiled, Future)

    def lead() -> Any:
        # Compiling began before, so that a thread is at it or has done it: this one does not wait in vain.
        past.structured_output_request.grammar = grammar = compiled.result()
        accepted = _feed(past, output, manager)
        if accepted < len(output):
            log.error("grammar_rejects_output", request=request.request_id, accepted=accepted)
            raise ValueError("the grammar rejects the output that the request came with")
        wanted.reasoning_ended = past.structured_output_request.reasoning_ended
        return grammar

    wanted.grammar = manager.executor.submit(lead)


def _feed(past: _Past, output: Sequence[int], manager: StructuredOutputManager) -> int:
    """Returns how many tokens were accepted.

    Each is fed after it became output, as it was when it came: what ends a reasoning section, and what comes after the
    end of a grammar, depends on that. Only where no section ends many are passed over at once. Some parsers see no end
    where another section begins behind it, so none of the many may be a token that marks such a thing.
    """
    request, done = cast(Request, past), 0
    marks = set(manager.tokenizer.get_added_vocab().values()) if manager.reasoner_cls is not None else set()
    while done < len(output):
        stride = list(output[done : done + THINKING_STRIDE])
        past.all_token_ids += stride
        bounds = manager._get_constraint_bounds(request, stride, spec_tokens_committed=True)
        if bounds.grammar_start <= len(stride) or not marks.isdisjoint(stride):
            del past.all_token_ids[-len(stride) :]
            for accepted, token in enumerate(stride):
                past.all_token_ids.append(token)
                if not manager.accept_tokens(request, [token]):
                    return done + accepted
        done += len(stride)
    return done
