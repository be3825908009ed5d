"""Keeps one client's grammar from delaying other clients, both while it compiles and in each step.

Every grammar here has passed a trial in the front end, which bounds its compilation and its first steps.
"""

import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

import torch
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.structured_output.backend_types import StructuredOutputGrammar

from elastic_daemon import patches
from elastic_daemon.vllm_compat.requests.grammar_backends import RANK_STACK_BYTES, RANK_STALL_S, thread_stack_size
from elastic_daemon.vllm_compat.requests.request_group import get_group
from watchdog.system.threads import CallerRunsExecutor

MAX_CONCURRENT_GRAMMARS = 16


def _get_owner(request: Request) -> str:
    """Identify the HTTP request, whose prompts and choices share one budget."""
    return get_group(request.sampling_params) or request.request_id


class GrammarStepBudget:
    """The CPU time that the grammars of each client request have taken in the current step."""

    def __init__(self) -> None:
        self._spent_s: defaultdict[str, float] = defaultdict(float)

    def is_exhausted(self, owner: str) -> bool:
        return self._spent_s.get(owner, 0.0) > RANK_STALL_S

    def run[T](self, owner: str, function: Callable[..., T], *args: Any) -> T:
        started = time.thread_time()
        result = function(*args)
        self._spent_s[owner] += time.thread_time() - started
        return result

    def end_step(self, requests: Iterable[Request]) -> list[str]:
        """Return the requests that must end before the step's output is used, because their masks were skipped."""
        exhausted = set(filter(self.is_exhausted, self._spent_s))
        self._spent_s.clear()
        if not exhausted:
            return []
        return [one.request_id for one in requests if one.use_structured_output and _get_owner(one) in exhausted]


class BudgetedGrammar(StructuredOutputGrammar):
    """Does no more work once its request has exhausted the budget, and then allows any token."""

    def __init__(self, inner: StructuredOutputGrammar, budget: GrammarStepBudget, owner: str) -> None:
        self.inner = inner
        self._run, self._is_exhausted = partial(budget.run, owner), partial(budget.is_exhausted, owner)

    def accept_tokens(self, request_id: str, tokens: list[int]) -> bool:
        return self._is_exhausted() or self._run(self.inner.accept_tokens, request_id, tokens)

    def validate_tokens(self, tokens: list[int]) -> list[int]:
        return [] if self._is_exhausted() else self._run(self.inner.validate_tokens, tokens)

    def rollback(self, num_tokens: int) -> None:
        if not self._is_exhausted():
            self._run(self.inner.rollback, num_tokens)

    def fill_bitmask(self, bitmask: torch.Tensor, batch_index: int) -> None:
        if self._is_exhausted():
            bitmask[batch_index].fill_(-1)
        else:
            self._run(self.inner.fill_bitmask, bitmask, batch_index)

    def is_terminated(self) -> bool:
        return bool(self.inner.is_terminated())

    def reset(self) -> None:
        self.inner.reset()


class GrammarExecutor:
    """Replaces the manager's thread pool with one queue and thread for each distinct grammar.

    The first request in a queue compiles the grammar, and the others find it in the backend's cache. A request that has
    ended by its turn is skipped. A native compilation that has begun cannot be stopped.
    """

    def __init__(self, replays: Executor, budget: GrammarStepBudget) -> None:
        self._replays, self._budget = replays, budget
        self._threads = CallerRunsExecutor(MAX_CONCURRENT_GRAMMARS, "grammars")
        self._queues: dict[Hashable, deque[Callable[[], None]]] = {}
        self._lock = threading.Lock()

    def submit(self, function: Callable[..., Any], request: Request | None = None, *args: Any) -> Future[Any]:
        """vLLM submits a compilation with its request. Other work, which replays an output, goes to vLLM's pool."""
        if request is None:
            return self._replays.submit(function)
        future: Future[Any] = Future()
        key = request.structured_output_request.structured_output_key
        with self._lock:
            is_new = key not in self._queues
            self._queues.setdefault(key, deque()).append(partial(self._compile, future, function, request, *args))
        if is_new:
            with thread_stack_size(RANK_STACK_BYTES):
                self._threads.submit(self._drain, key)
        return future

    def shutdown(self, **options: bool) -> None:
        self._threads.shutdown(**options)
        self._replays.shutdown(**options)

    def _drain(self, key: Hashable) -> None:
        while True:
            with self._lock:
                if not self._queues[key]:
                    del self._queues[key]
                    return
                job = self._queues[key].popleft()
            job()

    def _compile(self, future: Future[Any], create: Callable[..., Any], request: Request, *args: Any) -> None:
        if request.is_finished():
            future.set_exception(RuntimeError("the request has ended"))
            return
        try:
            grammar = BudgetedGrammar(create(request, *args), self._budget, _get_owner(request))
        except BaseException as error:  # Rust's panics are no `Exception`, and vLLM would not catch them
            future.set_exception(RuntimeError(str(error)))
        else:
            future.set_result(grammar)


def isolate_grammars(manager: StructuredOutputManager) -> GrammarStepBudget:
    """The caller must call the result's `end_step` before it uses each step's output."""
    budget = GrammarStepBudget()
    if hasattr(manager, "executor"):  # there is none without a tokenizer
        patches.wrap("grammar.isolation", manager, executor=partial(GrammarExecutor, budget=budget))
    return budget
