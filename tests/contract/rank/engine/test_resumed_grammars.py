"""The grammar of a resumed request continues at the right state, with vLLM's real schedulers and backends."""

import threading
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, ClassVar

import pytest
from structlog.testing import capture_logs
from vllm.config import VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import init_none_hash
from vllm.v1.engine import FinishReason
from vllm.v1.request import RequestStatus
from vllm.v1.structured_output.utils import choice_as_grammar

from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from tests.contract.rank.engine.grammar_bench import BLOCK, GRAMMAR, Bench

pytestmark = pytest.mark.contract

SCHEMA = {"json": {"type": "array", "items": {"type": "integer"}, "minItems": 9}}
CHOICE = {"choice": ["abcabd", "abcdab"]}
SHORT = {"regex": "[0-9]{2}"}

CASES = [
    ("xgrammar", GRAMMAR, "123;456"),
    ("xgrammar", GRAMMAR, "123;4"),
    ("xgrammar", SCHEMA, "[1,23,4"),
    ("xgrammar", {"grammar": choice_as_grammar(CHOICE["choice"])}, "abc"),  # as vLLM's front end converts it
    ("xgrammar", SHORT, "12<eos>ab"),
    ("outlines", GRAMMAR, "123;4"),
    ("outlines", SCHEMA, "[1,23,4"),
    ("outlines", CHOICE, "abc"),
    ("outlines", SHORT, "12<eos>ab"),
]
"""Of the other backends, one does not support the bundled model's tokenizer, and one does not support this vLLM."""

SCHEDULERS = [ElasticScheduler, ElasticAsyncScheduler]


@pytest.fixture(scope="module")
def config() -> VllmConfig:
    init_none_hash(sha256)
    args = EngineArgs(str(BUNDLED_MODEL), block_size=BLOCK, max_model_len=512, enforce_eager=True)
    return args.create_engine_config()


@pytest.mark.parametrize("scheduler_cls", SCHEDULERS)
@pytest.mark.parametrize(("backend", "grammar", "text"), CASES)
def test_resumed_grammar_has_the_same_mask(
    config: VllmConfig, scheduler_cls: type[ElasticScheduler], backend: str, grammar: dict[str, Any], text: str
) -> None:
    bench = Bench(config, scheduler_cls, backend)
    output = bench.tokens(text)
    generated = bench.generate(grammar, output)
    resumed = bench.admit(grammar, output, "resumed")
    assert resumed.num_output_tokens == 0, "the output is withheld until the grammar is ready"
    scheduled, _ = bench.step()
    assert "resumed" in scheduled.num_scheduled_tokens
    assert list(resumed.output_token_ids) == output
    assert resumed.num_preemptions == 1
    assert bench.mask(resumed) == bench.mask(generated)


def test_mask_reflects_the_resumed_position(config: VllmConfig) -> None:
    bench = Bench(config, ElasticScheduler)
    request = bench.admit(GRAMMAR, bench.tokens("123;456"))
    bench.step()
    assert bench.allows(request) == ";"


def test_resume_works_without_new_threads(config: VllmConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    bench = Bench(config, ElasticScheduler)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    request = bench.admit({"grammar": choice_as_grammar(CHOICE["choice"])}, bench.tokens("abc"))
    bench.step()
    assert bench.allows(request) == "ad"


@pytest.mark.parametrize("scheduler_cls", SCHEDULERS)
def test_rollback_does_not_feed_the_grammar_again(config: VllmConfig, scheduler_cls: type[ElasticScheduler]) -> None:
    bench = Bench(config, scheduler_cls)
    request = bench.admit(GRAMMAR, bench.tokens("12"))
    bench.step(bench.tokens("3")[0])
    for _ in range(2):
        bench.step()
        bench.scheduler.roll_back_steps()
    scheduled, _ = bench.step()
    assert [item.req_id for item in scheduled.scheduled_new_reqs] == ["request"]
    assert list(request.output_token_ids) == bench.tokens("123")
    assert bench.allows(request) == ";"


@pytest.mark.parametrize("scheduler_cls", SCHEDULERS)
def test_rollback_while_the_grammar_compiles(config: VllmConfig, scheduler_cls: type[ElasticScheduler]) -> None:
    bench = Bench(config, scheduler_cls)
    request = bench.admit(GRAMMAR, bench.tokens("123"))
    structured = request.structured_output_request
    assert structured is not None
    compiled, compiling = structured.grammar, Future[Any]()
    structured.grammar = compiling
    assert not bench.step()[0].num_scheduled_tokens
    bench.scheduler.roll_back_steps()
    assert not bench.step()[0].num_scheduled_tokens
    compiling.set_result(compiled)
    assert bench.step()[0].num_scheduled_tokens
    assert list(request.output_token_ids) == bench.tokens("123")
    assert bench.allows(request) == ";"


@pytest.mark.parametrize("scheduler_cls", SCHEDULERS)
def test_rejected_output_fails_only_that_request(config: VllmConfig, scheduler_cls: type[ElasticScheduler]) -> None:
    bench = Bench(config, scheduler_cls)
    other = bench.admit(GRAMMAR, name="other")
    with capture_logs() as logs:
        request = bench.admit(GRAMMAR, bench.tokens("12a4"))
        bench.step()  # an async scheduler can schedule another step before this one's output
        if scheduler_cls is ElasticScheduler:
            bench.scheduler.roll_back_steps()
        _, outputs = bench.step(bench.tokens("5")[0])
    expected = {"event": "grammar_rejects_output", "log_level": "error", "request": "request", "accepted": 2}
    assert logs == [expected], "the output is only fed once"
    ended = [item for item in outputs[0].outputs if item.finish_reason is not None]
    assert [(item.request_id, item.finish_reason) for item in ended] == [("request", FinishReason.ERROR)]
    assert request.status == RequestStatus.FINISHED_ERROR
    assert list(bench.scheduler.requests) == ["other"]
    assert list(other.output_token_ids) == bench.tokens("5")


class Reasoner:
    """A reasoning parser whose section ends at the first `~`."""

    def __init__(self, tokenizer: Any, **_: Any) -> None:
        (self._end,) = tokenizer.encode("~", add_special_tokens=False)

    implicit_reasoning_end_token_ids: frozenset[int] = frozenset()

    def find_reasoning_end(self, _: Sequence[int]) -> None:
        """Decline to find the end by token id alone."""

    def is_reasoning_end(self, token_ids: Sequence[int]) -> bool:
        return self._end in token_ids

    def is_reasoning_end_streaming(self, token_ids: Sequence[int], delta: Sequence[int]) -> bool:
        return self.is_reasoning_end(token_ids)


@pytest.mark.parametrize(("text", "ended"), [("abc", False), ("abc~", True), ("abc~123;4", True)])
def test_reasoning_is_not_fed_to_the_grammar(config: VllmConfig, text: str, ended: bool) -> None:
    bench = Bench(config, ElasticScheduler)
    bench.manager.reasoner_cls = Reasoner
    output = bench.tokens(text)
    generated = bench.generate(GRAMMAR, output)
    resumed = bench.admit(GRAMMAR, output, "resumed")
    bench.step()
    assert bench.mask(resumed) == bench.mask(generated)
    assert (len(bench.allows(resumed)) == 10) is ended


@pytest.mark.parametrize("ended", [False, True])
def test_long_reasoning_is_scanned_in_the_background(config: VllmConfig, ended: bool) -> None:
    """The parser rereads all earlier tokens on each call."""
    bench = Bench(config, ElasticScheduler)
    bench.manager.reasoner_cls = RecordingReasoner
    calls = RecordingReasoner.calls = []
    output = bench.tokens("ab" * 4000 + ("~123;4" if ended else ""))
    resumed = bench.admit(GRAMMAR, output)
    assert all(thread is not threading.main_thread() for thread, _ in calls)
    if VLLM.has_runner_v1:  # vLLM 0.36 calls such parsers for each token, even if it gets a chunk
        assert sum(read for _, read in calls) < 200 * len(output)
    bench.step()
    assert list(resumed.output_token_ids) == output
    assert (len(bench.allows(resumed)) == 10) is ended


class LastMarkerReasoner(Reasoner):
    """Only considers the last marker, like Kimi K3's parser. The unknown token begins a section."""

    BEGIN = 2

    def is_reasoning_end_streaming(self, _, delta):
        return [token for token in delta if token in (self._end, self.BEGIN)][-1:] == [self._end]


def test_first_end_of_reasoning_counts_even_if_more_follows(config):
    bench = Bench(config, ElasticScheduler)
    bench.manager.reasoner_cls = LastMarkerReasoner
    grammar, output = {"regex": "1[^;]*;"}, [*bench.tokens("ab~1"), LastMarkerReasoner.BEGIN]
    generated = bench.generate(grammar, output)
    resumed = bench.admit(grammar, output, "resumed")
    bench.step()
    assert resumed.structured_output_request.reasoning_ended
    assert bench.mask(resumed) == bench.mask(generated)


class RecordingReasoner(Reasoner):
    calls: ClassVar[list[tuple[threading.Thread, int]]] = []

    def is_reasoning_end(self, token_ids: Sequence[int]) -> bool:
        self.calls.append((threading.current_thread(), len(token_ids)))
        return super().is_reasoning_end(token_ids)


def test_each_request_uses_its_own_backend(config: VllmConfig) -> None:
    """The result must not depend on which backend a rank saw first."""
    bench = Bench(config, ElasticScheduler, "outlines")
    output = bench.tokens("[1,2")
    generated = bench.generate(SCHEMA, output)
    bench.scheduler.finish_requests("generated", RequestStatus.FINISHED_ABORTED)
    bench._backend = "xgrammar"
    other = bench.generate(SCHEMA, output, "other")
    grammar_types = [type(item.structured_output_request.grammar).__name__ for item in (generated, other)]  # type: ignore[union-attr]
    assert grammar_types == ["OutlinesGrammar", "XgrammarGrammar"]
    alone = Bench(config, ElasticScheduler, "xgrammar")
    assert bench.mask(other) == alone.mask(alone.generate(SCHEMA, output))
