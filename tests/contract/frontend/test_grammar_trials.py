"""A grammar's trial refuses what would stall a rank, and runs once for all requests with that grammar."""

import asyncio
import contextvars
import copy
import itertools
import time
from types import SimpleNamespace

import pytest
import xgrammar
from vllm.engine.arg_utils import EngineArgs
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import StructuredOutputsParams
from vllm.tokenizers import cached_tokenizer_from_config
from vllm.v1.structured_output.backend_xgrammar import XgrammarBackend
from xgrammar.base import _core

from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.sandbox import grammar_trial
from elastic_daemon.frontend.sandbox.grammar_trial import AcceptedGrammar, try_grammar
from elastic_daemon.frontend.sandbox.grammars import ENTRY_BYTES, GrammarTrials
from elastic_daemon.frontend.sandbox.jobs import SandboxLimits
from elastic_daemon.frontend.sandbox.pool import JobTooExpensiveError, SandboxUnavailableError
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.requests.grammar_backends import get_grammar_backends

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

DIGITS = StructuredOutputsParams(regex="[0-9]+")
MEMORY = 1 << 20


@pytest.fixture(scope="module")
def state():
    config = EngineArgs(str(BUNDLED_MODEL), max_model_len=512).create_engine_config()
    renderer = SimpleNamespace(tokenizer=cached_tokenizer_from_config(config.model_config))
    return SimpleNamespace(vllm_config=config, online_renderer=SimpleNamespace(renderer=renderer))


def test_trial_returns_what_validation_changed(state):
    changes = try_grammar(state, StructuredOutputsParams(choice=["ab", "cd"])).changes
    assert (changes["_backend"], changes["choice"]) == ("xgrammar", None)
    assert '"ab"' in changes["grammar"]


def test_trial_measures_the_memory_of_a_matcher(state):
    assert try_grammar(state, copy.copy(DIGITS)).matcher_bytes > 0


def test_trial_uses_the_configured_backend(state, monkeypatch):
    monkeypatch.setattr(state.vllm_config.structured_outputs_config, "backend", "outlines")
    monkeypatch.setattr(grammar_trial, "_backends", {})
    assert try_grammar(state, copy.copy(DIGITS)).changes == {"_backend": "outlines"}


def test_failed_compilation_is_refused(state, monkeypatch):
    monkeypatch.setattr(XgrammarBackend, "compile_grammar", lambda *_: 1 / 0)
    with pytest.raises(VLLMValidationError, match="division by zero"):
        try_grammar(state, copy.copy(DIGITS))


@pytest.mark.parametrize("clock", ["thread_time", "clock_gettime"])
def test_slow_token_or_long_hold_of_the_gil_is_refused(state, monkeypatch, clock):
    ticks = itertools.count()
    monkeypatch.setattr(grammar_trial, "time", SimpleNamespace(**vars(time) | {clock: lambda *_: next(ticks) + 1}))
    with pytest.raises(VLLMValidationError, match="stall"):
        try_grammar(state, copy.copy(DIGITS))


def test_matcher_is_built_by_a_function_call_that_releases_the_gil(state, monkeypatch):
    compiled, seen = get_grammar_backends(state.vllm_config)["xgrammar"].compiler.compile_regex("a"), []
    construct = _core.GrammarMatcher.__init_handle_by_constructor__

    def spy(matcher, constructor, *args):
        construct(matcher, lambda *values: seen.append(constructor.release_gil) or constructor(*values), *args)

    monkeypatch.setattr(_core.GrammarMatcher, "__init_handle_by_constructor__", spy)
    assert xgrammar.GrammarMatcher(compiled).accept_string("a")
    assert seen == [True]


class Sandboxes:
    """Each job waits for a result from the test."""

    def __init__(self):
        self.limits, self.jobs = SandboxLimits(1, MEMORY), asyncio.Queue()

    async def run(self, *_, client):
        self.jobs.put_nowait(result := asyncio.get_running_loop().create_future())
        return await result

    async def accept(self, matcher_bytes=0):
        (await self.jobs.get()).set_result(AcceptedGrammar({"_backend": "xgrammar"}, matcher_bytes))

    async def fail(self, error):
        (await self.jobs.get()).set_exception(error)


async def test_concurrent_and_later_requests_share_one_trial():
    trials = GrammarTrials(sandboxes := Sandboxes())
    *results, _ = await asyncio.gather(*(trials.validate(copy.copy(DIGITS)) for _ in range(9)), sandboxes.accept())
    results.append(await trials.validate(DIGITS))
    assert {result._backend for result in results} == {"xgrammar"}
    assert (DIGITS._backend, sandboxes.jobs.qsize()) == (None, 0)


async def test_refusal_is_cached_until_the_limits_change_but_unavailability_is_not():
    trials = GrammarTrials(sandboxes := Sandboxes())
    with pytest.raises(NotServedError):
        await asyncio.gather(trials.validate(DIGITS), sandboxes.fail(SandboxUnavailableError("no process")))
    with pytest.raises(VLLMValidationError, match="too much"):
        await asyncio.gather(trials.validate(DIGITS), sandboxes.fail(JobTooExpensiveError("too much")))
    with pytest.raises(VLLMValidationError, match="too much"):
        await trials.validate(DIGITS)
    sandboxes.limits = SandboxLimits(2, MEMORY)
    assert (await asyncio.gather(trials.validate(DIGITS), sandboxes.accept()))[0]._backend == "xgrammar"


async def test_least_recently_used_outcome_is_evicted():
    trials = GrammarTrials(sandboxes := Sandboxes(), cache_bytes=3 * ENTRY_BYTES)
    first, second, third = (StructuredOutputsParams(regex=text) for text in "abc")
    for grammar, needs_trial in ((first, 1), (second, 1), (first, 0), (third, 1), (first, 0), (second, 1)):
        async with asyncio.timeout(30):
            await asyncio.gather(trials.validate(grammar), *(sandboxes.accept() for _ in range(needs_trial)))
    assert sandboxes.jobs.empty()


async def test_trial_is_cancelled_when_its_last_client_leaves():
    trials = GrammarTrials(sandboxes := Sandboxes())
    first, second = (asyncio.create_task(trials.validate(DIGITS)) for _ in range(2))
    job = await sandboxes.jobs.get()
    for client, is_last in ((first, False), (second, True)):
        client.cancel()
        await asyncio.wait([client])
        assert job.cancelled() == is_last
    assert (await asyncio.gather(trials.validate(DIGITS), sandboxes.accept()))[0]._backend == "xgrammar"


async def test_matchers_of_all_prompts_and_choices_share_the_memory_limit():
    trials = GrammarTrials(sandboxes := Sandboxes())
    await asyncio.gather(trials.validate(DIGITS), sandboxes.accept(MEMORY // 4))
    request, other = contextvars.Context(), contextvars.Context()
    for context in (request, request, other):
        context.run(trials.charge_matchers, DIGITS, 2)
    with pytest.raises(VLLMValidationError, match="--max-request-memory"):
        request.run(trials.charge_matchers, DIGITS, 1)
