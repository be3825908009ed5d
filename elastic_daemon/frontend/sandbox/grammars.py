"""Keeps grammar libraries out of the API server: a grammar reaches a rank only after a trial in a sandbox."""

import asyncio
import contextlib
import copy
import hashlib
import json
from collections.abc import AsyncGenerator, Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NoReturn

import xgrammar
from vllm.entrypoints.generate.base import protocol
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.utils.cache import LRUCache

from elastic_daemon import patches
from elastic_daemon.frontend.sandbox.grammar_trial import AcceptedGrammar, try_grammar
from elastic_daemon.frontend.sandbox.jobs import SandboxLimits
from elastic_daemon.frontend.sandbox.pool import SandboxPool
from elastic_daemon.frontend.sandbox.request_jobs import run_for_request
from elastic_daemon.vllm_compat.requests.grammar_backends import RANK_STALL_S
from elastic_daemon.wire.engine_ids import GRAMMAR_TOO_SLOW

CACHE_BYTES, ENTRY_BYTES = 32 << 20, 1024
MAX_REASON_CHARS = 2000
GRAMMAR_PARSERS = ("from_ebnf", "from_json_schema", "from_lark", "from_regex", "from_structural_tag")

_CAN_RETRY_IN_SANDBOX: ContextVar[bool] = ContextVar("CAN_RETRY_IN_SANDBOX", default=False)
_MATCHER_BYTES: ContextVar[int] = ContextVar("MATCHER_BYTES", default=0)
"""The total of the current request's prompts so far. Each request's handler has its own task."""


@dataclass(frozen=True)
class _Refusal:
    reason: str
    parameter: str | None


@dataclass
class _Trial:
    task: asyncio.Task[AcceptedGrammar | _Refusal]
    waiters: int = 0


_Key = tuple[bytes, SandboxLimits]


def _estimate_bytes(outcome: AcceptedGrammar | _Refusal) -> int:
    values = [outcome.reason] if isinstance(outcome, _Refusal) else outcome.changes.values()
    return ENTRY_BYTES + sum(len(str(value)) for value in values)


class GrammarTrials:
    """Tries each grammar once. It remembers refusals too, and concurrent requests share one trial."""

    def __init__(self, sandboxes: SandboxPool, cache_bytes: int = CACHE_BYTES) -> None:
        self._sandboxes = sandboxes
        self._outcomes: LRUCache[_Key, AcceptedGrammar | _Refusal] = LRUCache(cache_bytes, _estimate_bytes)
        self._running: dict[_Key, _Trial] = {}

    async def validate(self, structured: StructuredOutputsParams) -> StructuredOutputsParams:
        """Return a copy as vLLM's validation leaves it, or raise VLLMValidationError."""
        key = self._get_key(structured)
        outcome = self._outcomes.get(key) or await self._join_trial(key, structured)
        if isinstance(outcome, _Refusal):
            raise VLLMValidationError(outcome.reason, parameter=outcome.parameter)
        validated = copy.copy(structured)
        vars(validated).update(outcome.changes)
        return validated

    def charge_matchers(self, structured: StructuredOutputsParams, choices: int) -> None:
        """Raise VLLMValidationError if the current request's choices would take too much memory in the ranks."""
        if isinstance(outcome := self._outcomes.get(self._get_key(structured)), AcceptedGrammar):
            _MATCHER_BYTES.set(total := _MATCHER_BYTES.get() + choices * outcome.matcher_bytes)
            if total > (limit := self._sandboxes.limits.memory_bytes):
                raise VLLMValidationError(
                    f"the grammar takes {outcome.matcher_bytes >> 10} KiB for each choice of each prompt, and all "
                    f"together more than {limit >> 20} MiB (see --max-request-memory)",
                    parameter="n",
                )

    def _get_key(self, structured: StructuredOutputsParams) -> _Key:
        return hashlib.sha256(json.dumps(vars(structured)).encode()).digest(), self._sandboxes.limits

    async def _join_trial(self, key: _Key, structured: StructuredOutputsParams) -> AcceptedGrammar | _Refusal:
        if (trial := self._running.get(key)) is None:
            trial = self._running[key] = _Trial(asyncio.create_task(self._run_trial(key, structured)))
        trial.waiters += 1
        try:
            return await asyncio.shield(trial.task)
        finally:
            trial.waiters -= 1
            if not trial.waiters:
                del self._running[key]
                trial.task.cancel()

    async def _run_trial(self, key: _Key, structured: StructuredOutputsParams) -> AcceptedGrammar | _Refusal:
        outcome: AcceptedGrammar | _Refusal
        try:
            outcome = await run_for_request(self._sandboxes, "compiling the grammar", try_grammar, structured)
        except VLLMValidationError as error:
            outcome = _Refusal(str(error.args[0])[:MAX_REASON_CHARS], error.parameter)
        if _estimate_bytes(outcome) <= self._outcomes.maxsize:
            self._outcomes[key] = outcome
        return outcome


def require_trials(llm: Any, trials: GrammarTrials) -> None:
    """Replace vLLM's validation of grammars with `trials`, at the one call that all routes generate through."""

    def with_trial(generate: Callable[..., AsyncGenerator[Any]]) -> Callable[..., AsyncGenerator[Any]]:
        def generate_with_trial(prompt: Any, sampling_params: SamplingParams, *args: Any, **kwargs: Any) -> Any:
            if sampling_params.structured_outputs is None:
                return generate(prompt, sampling_params, *args, **kwargs)
            trials.charge_matchers(sampling_params.structured_outputs, sampling_params.n)
            params = copy.copy(sampling_params)
            return _generate_after_trial(trials, params, generate(prompt, params, *args, **kwargs))

        return generate_with_trial

    patches.wrap("frontend.grammar_trials", llm, generate=with_trial)
    patches.apply("frontend.grammar_trials", llm.input_processor, structured_outputs_config=None)


async def _generate_after_trial(
    trials: GrammarTrials, params: SamplingParams, outputs: AsyncGenerator[Any]
) -> AsyncGenerator[Any]:
    """`outputs` reads `params` when it starts."""
    async with contextlib.aclosing(outputs):
        params.structured_outputs = await trials.validate(params.structured_outputs)
        async for output in outputs:
            if any(one.finish_reason == "error" and one.stop_reason == GRAMMAR_TOO_SLOW for one in output.outputs):
                raise VLLMValidationError(
                    f"the grammar took more than {RANK_STALL_S} s for one token of the request's choices, which stalls "
                    "all other requests. It is probably ambiguous"
                )
            yield output


def defer_structural_tag_validation() -> None:
    """Stop vLLM's request models from parsing structural tags. The trial does, and its outcome is cached."""
    patches.apply("frontend.deferred_tags", protocol, validate_structural_tag_payload=lambda payload, parameter: None)


class SandboxRequired(BaseException):
    """A tool parser is about to parse a grammar. Parsers catch `Exception`, and take it for an invalid grammar."""


@contextlib.contextmanager
def suppress_for_sandbox() -> Iterator[None]:
    """Leave the block as soon as it would parse a grammar. The caller then repeats its work in a sandbox."""
    token = _CAN_RETRY_IN_SANDBOX.set(True)
    try:
        with contextlib.suppress(SandboxRequired):
            yield
    finally:
        _CAN_RETRY_IN_SANDBOX.reset(token)


def forbid_grammar_parsing() -> None:
    """Call this in an API server."""

    def refuse(*_: Any, **__: Any) -> NoReturn:
        if _CAN_RETRY_IN_SANDBOX.get():
            raise SandboxRequired
        raise VLLMValidationError("this route cannot combine this grammar with the model's parser")

    patches.apply("frontend.no_grammars", xgrammar.Grammar, **dict.fromkeys(GRAMMAR_PARSERS, staticmethod(refuse)))
