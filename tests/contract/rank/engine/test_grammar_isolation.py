"""One client's grammar delays no other client's, while it compiles or in a step."""

import threading
from types import SimpleNamespace

import pytest
import torch
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams, StructuredOutputsParams
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.structured_output.backend_xgrammar import XgrammarBackend

from elastic_daemon.rank.engine import grammar_isolation
from elastic_daemon.rank.engine.structured_output import fast_forward_grammar
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.requests.grammar_backends import RANK_STALL_S
from elastic_daemon.vllm_compat.requests.request_group import set_group

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

SLOW, QUICK = "[a-c]{3}", "[0-9]{3}"
TIMEOUT_S = 60


@pytest.fixture(scope="module")
def config():
    return EngineArgs(str(BUNDLED_MODEL), max_model_len=512).create_engine_config()


@pytest.fixture
def rank(config, monkeypatch):
    """A manager in which SLOW compiles only after `release` is set."""
    manager, compile_grammar = StructuredOutputManager(config), XgrammarBackend.compile_grammar
    budget = grammar_isolation.isolate_grammars(manager)
    state = SimpleNamespace(manager=manager, budget=budget, compiled=[])
    state.started, state.release = threading.Event(), threading.Event()

    def compile_slowly(backend, kind, text, **options):
        state.compiled.append(text)
        if text == SLOW:
            state.started.set()
            assert state.release.wait(TIMEOUT_S)
        return compile_grammar(backend, kind, text, **options)

    monkeypatch.setattr(XgrammarBackend, "compile_grammar", compile_slowly)
    yield state
    state.release.set()
    manager.executor.shutdown(wait=True)


def admit(rank, name, regex, group=None):
    structured = StructuredOutputsParams(regex=regex)
    structured._backend = "xgrammar"
    params = SamplingParams(structured_outputs=structured)
    set_group(params, group)
    request = Request(name, [20, 21], params, None)
    rank.manager.grammar_init(request)
    return request


def future(request):
    return request.structured_output_request._grammar


def test_slow_compilation_takes_one_thread_and_delays_no_other_grammar(rank):
    slow = [admit(rank, f"slow-{index}", SLOW) for index in range(2 * grammar_isolation.MAX_CONCURRENT_GRAMMARS)]
    assert rank.started.wait(TIMEOUT_S)
    future(admit(rank, "quick", QUICK)).result(TIMEOUT_S)
    assert rank.compiled == [SLOW, QUICK]
    rank.release.set()
    assert len({id(future(request).result(TIMEOUT_S)) for request in slow}) == len(slow)


def test_replay_that_waits_for_its_grammar_delays_no_other_replay(rank):
    tokens = rank.manager.tokenizer.encode("12", add_special_tokens=False)
    for index in range(256):
        fast_forward_grammar(admit(rank, f"slow-{index}", SLOW), [], rank.manager)
    fast_forward_grammar(quick := admit(rank, "quick", QUICK), tokens, rank.manager)
    assert future(quick).result(TIMEOUT_S).validate_tokens(tokens) == tokens[:1]


def test_nothing_is_compiled_for_an_aborted_request(rank):
    first, aborted = admit(rank, "first", SLOW), admit(rank, "aborted", SLOW)
    aborted.status = RequestStatus.FINISHED_ABORTED
    rank.release.set()
    assert future(aborted).exception(TIMEOUT_S) is not None
    assert future(first).exception() is None
    assert rank.compiled == [SLOW]


def test_choices_share_a_step_budget_that_ends_only_their_request(rank, monkeypatch):
    requests = [admit(rank, f"choice-{index}", QUICK, "group") for index in range(3)] + [admit(rank, "other", QUICK)]
    grammars = [future(request).result(TIMEOUT_S) for request in requests]
    ticks = (0.6 * RANK_STALL_S * tick for tick in range(100))  # each call takes one tick
    monkeypatch.setattr(grammar_isolation, "time", SimpleNamespace(thread_time=lambda: next(ticks)))
    bitmask = torch.zeros((4, (grammars[0].inner.vocab_size + 31) // 32), dtype=torch.int32)

    for _ in range(2):
        grammars[0].fill_bitmask(bitmask, 0)
        assert rank.budget.end_step(requests) == []
    for index, grammar in enumerate(grammars):
        grammar.fill_bitmask(bitmask, index)
    assert (bitmask == -1).all(dim=1).tolist() == [False, False, True, False]
    assert rank.budget.end_step(requests) == ["choice-0", "choice-1", "choice-2"]
