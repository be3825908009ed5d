"""Heartbeats and allowances from vLLM's idle loop, from steps, and from collectives of real processes."""

import errno
import inspect
import os
import queue
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from vllm.sampling_params import SamplingParams
from vllm.v1.core.sched.output import CachedRequestData, SchedulerOutput
from vllm.v1.engine import EngineCoreRequestType
from vllm.v1.engine.core import EngineCore, EngineCoreProc

from elastic_daemon.errors import PeerLost
from elastic_daemon.rank.distributed.socket_mesh import POLL_INTERVAL_S
from elastic_daemon.rank.engine.core import ElasticEngineCore
from elastic_daemon.rank.heartbeat.reporter import (
    BEAT_INTERVAL_S,
    KV_TRANSFER_ALLOWANCE_S,
    MAX_BUSY_EXTENSION_S,
    RECOUNT_REQUESTS_PER_STEP,
    DummyStepTracker,
    HeartbeatQueue,
    NullHeartbeatPage,
    StepTracker,
    TokenCountEstimator,
    get_step_phase,
    open_heartbeat_page,
)
from elastic_daemon.rank.heartbeat.step_budget import MAX_LAYERS_BETWEEN_COLLECTIVES, StepCostModel
from elastic_daemon.rank.lora.versions import RankLoRARequest
from tests.contract.rank.distributed.group_ranks import Ranks, all_do, build, checked, running
from tests.e2e.service_manager import wait_until
from tests.support.heartbeat_pages import PageDirectory
from watchdog.heartbeat.layout import Collective, Granularity, PageSnapshot, Phase
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.heartbeat.writer import HeartbeatWriter

pytestmark = [pytest.mark.contract, pytest.mark.long]


def test_vllm_creates_the_input_queue_before_the_dp_hook_and_uses_it_after() -> None:
    """`_init_data_parallel` replaces vLLM's queue with a `HeartbeatQueue`."""
    source = inspect.getsource(EngineCoreProc.__init__)
    created, group, filled = (
        source.index(text) for text in ("self.input_queue = ", "self._init_data_parallel(", "input_thread.start()")
    )
    assert created < group < filled
    assert source.count("self.input_queue = ") == 1


def test_kv_cache_initialization_is_reported_as_compiling(monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM compiles while it sizes the cache, which must not look like a hang."""
    phases: list[Phase] = []
    during: list[Phase] = []
    monkeypatch.setattr(EngineCore, "_initialize_kv_caches", lambda *_: during.extend(phases) or "a cache")
    core = object.__new__(ElasticEngineCore)
    core._page = SimpleNamespace(set_phase=phases.append)  # type: ignore[assignment]
    core._start_seconds, core._phase_started_at = {}, 0.0
    assert core._initialize_kv_caches(None) == "a cache"  # type: ignore[arg-type]
    assert (during, phases) == ([Phase.COMPILING], [Phase.COMPILING, Phase.LOADING])


def test_vllm_idle_loop_beats_until_work_arrives() -> None:
    beats: list[float] = []
    source: HeartbeatQueue[Any] = HeartbeatQueue(lambda: beats.append(time.monotonic()))
    handled: list[Any] = []

    def handle(kind: EngineCoreRequestType, request: Any) -> None:
        handled.append((kind, request))

    core = SimpleNamespace(
        has_work=lambda: bool(handled),
        is_running=lambda: True,
        _notify_idle_state_callbacks=lambda: None,
        input_queue=source,
        _deferred_inputs=[],
        _report_idle=lambda _: None,
        _reported_idle=False,
        aborts_queue=queue.Queue(),
        process_input_queue_block=True,
        _handle_client_request=handle,
    )
    started = time.monotonic()
    threading.Timer(1.0, source.put, [(EngineCoreRequestType.WAKEUP, None)]).start()
    EngineCoreProc._process_input_queue(core)
    elapsed = time.monotonic() - started
    assert handled == [(EngineCoreRequestType.WAKEUP, None)]
    beats.pop()  # the beat for the item itself
    assert 5 <= len(beats) <= elapsed / (BEAT_INTERVAL_S * 0.9)
    gaps = [after - before for before, after in zip([started, *beats], beats, strict=False)]
    assert min(gaps) >= BEAT_INTERVAL_S * 0.9


def test_nonblocking_reads_do_not_beat() -> None:
    source: HeartbeatQueue[int] = HeartbeatQueue(lambda: pytest.fail("a beat without a wait"))
    with pytest.raises(queue.Empty):
        source.get_nowait()
    with pytest.raises(queue.Empty):
        source.get(timeout=0.01)
    source.put(1)
    assert source.get_nowait() == 1


def test_queue_beats_for_each_item():
    """Copying thousands of experts to host memory wakes the idle loop without a pause."""
    beats = []
    source = HeartbeatQueue(lambda: beats.append(None))
    for number in range(3):
        source.put(number)
        assert (source.get(), len(beats)) == (number, number + 1)


def new_request(name: str, computed: int = 0, sampling: SamplingParams | None = None) -> Any:
    return SimpleNamespace(req_id=name, num_computed_tokens=computed, sampling_params=sampling)


def scheduled(tokens: dict[str, int], new: int = 0, drafts: dict[str, list[int]] | None = None) -> SchedulerOutput:
    output = SchedulerOutput.make_empty()
    output.scheduled_new_reqs = [new_request(str(index)) for index in range(new)]
    output.scheduled_cached_reqs = CachedRequestData.make_empty()
    output.num_scheduled_tokens = tokens
    output.total_num_scheduled_tokens = sum(tokens.values())
    output.scheduled_spec_decode_tokens = drafts or {}
    return output


@pytest.mark.parametrize(
    ("output", "phase"),
    [
        (scheduled({"a": 1, "b": 1}), Phase.DECODE),
        (scheduled({"a": 7}, new=1), Phase.PREFILL),
        (scheduled({"a": 1}, new=1), Phase.PREFILL),  # all but one token was in the prefix cache
        (scheduled({"a": 1, "b": 16}), Phase.PREFILL),  # a chunk of a long prompt, or after a preemption
        (scheduled({"a": 4}, drafts={"a": [1, 2, 3]}), Phase.DECODE),
    ],
)
def test_step_phase(output: SchedulerOutput, phase: Phase) -> None:
    assert get_step_phase(output) is phase


def read(directory: Path) -> PageSnapshot:
    pages = PageDirectory(directory)
    (snapshot,), errors = pages.read()
    assert not errors
    pages.close()
    return snapshot


@pytest.mark.parametrize("per_step", [False, True])
def test_steps_appear_on_the_page(tmp_path: Path, per_step: bool) -> None:
    granularity = Granularity.STEP if per_step else Granularity.COLLECTIVE
    page = open_heartbeat_page(str(tmp_path), 2, 7, lambda page: granularity)
    steps = StepTracker(page)
    steps.begin_epoch(3)
    steps.on_step_launched(scheduled({"a": 7}, new=1))
    inside = read(tmp_path)
    steps.on_step_output()
    steps.on_step_output()
    steps.begin_step(Phase.DECODE)
    steps.end_step()
    after = read(tmp_path)
    assert (inside.rank, inside.incarnation, inside.epoch, inside.step) == (2, 7, 3, 1)
    assert (inside.phase, after.phase, after.step) == (Phase.PREFILL, Phase.DECODE, 2)
    assert inside.granularity is granularity
    assert inside.collective is (Collective.STEP if per_step else None)
    assert after.entered == after.completed == (0, 0, 0, 2 if per_step else 0)
    steps.on_step_launched(scheduled({"a": 1}))  # never completes, as after the loss of a peer
    steps.begin_epoch(4)
    steps.on_step_output()
    restarted = read(tmp_path)
    assert (restarted.epoch, restarted.step, restarted.entered, restarted.completed) == (4, 0, (0,) * 4, (0,) * 4)
    page.close()


def test_steps_in_flight_complete_in_order(tmp_path: Path) -> None:
    """Asynchronous scheduling launches steps back to back, and some of them are empty."""
    page = open_heartbeat_page(str(tmp_path), 0, 1, lambda page: Granularity.STEP)
    steps = StepTracker(page)
    steps.begin_epoch(1)
    counts = []
    for scheduled_tokens in ({"a": 1}, {}, {"a": 1}):
        steps.on_step_launched(scheduled(scheduled_tokens))
    for _ in range(3):
        steps.on_step_output()
        counts.append((read(tmp_path).entered[Collective.STEP], read(tmp_path).completed[Collective.STEP]))
    assert counts == [(2, 1), (2, 1), (2, 2)]
    page.close()


def test_idle_rank_stays_one_dummy_step_ahead(tmp_path: Path) -> None:
    page = open_heartbeat_page(str(tmp_path), 0, 1, lambda page: Granularity.STEP)
    steps = StepTracker(page)
    steps.begin_epoch(1)
    dummy_steps, waited = DummyStepTracker(steps), []

    def step(number: int) -> tuple[int, int]:
        steps.on_dummy_step_launched()
        dummy_steps.on_launched(lambda: waited.append(number))
        return read(tmp_path).entered[Collective.STEP], read(tmp_path).completed[Collective.STEP]

    assert [step(number) for number in range(3)] == [(1, 0), (2, 1), (3, 2)]
    assert waited == [0, 1]
    dummy_steps.wait_all()
    assert waited == [0, 1, 2]
    assert read(tmp_path).completed[Collective.STEP] == 3

    def lost() -> None:
        raise PeerLost("the group was aborted")

    steps.on_dummy_step_launched()
    dummy_steps.on_launched(lost)
    with pytest.raises(PeerLost):
        dummy_steps.wait_all()
    step(4)
    dummy_steps.reset()
    dummy_steps.wait_all()
    assert waited == [0, 1, 2]
    page.close()


def test_page_creation_failure_is_not_fatal(tmp_path: Path) -> None:
    (tmp_path / "heartbeats").write_text("a file where a directory should be")
    page = open_heartbeat_page(str(tmp_path), 0, 1)
    page.begin_epoch(1)
    page.start_step(1, Phase.DECODE)


def test_page_creation_retries_on_a_full_disk_until_a_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    full = OSError(errno.ENOSPC, "No space left on device")
    allocate, errors = os.posix_fallocate, [full, full]

    def flaky_allocate(*args: int) -> None:
        if errors:
            raise errors.pop()
        allocate(*args)

    monkeypatch.setattr(os, "posix_fallocate", flaky_allocate)
    page = open_heartbeat_page(str(tmp_path), 2, 7)
    assert read(tmp_path).incarnation == 7
    page.close()
    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=full))
    monkeypatch.setattr("elastic_daemon.rank.heartbeat.reporter.PAGE_CREATE_TIMEOUT_S", 0.05)
    assert isinstance(open_heartbeat_page(str(tmp_path), 2, 8), NullHeartbeatPage)


def test_null_page_has_the_signatures_of_the_writer() -> None:
    for name, method in vars(NullHeartbeatPage).items():
        if callable(method) and not name.startswith("_"):
            assert inspect.signature(method) == inspect.signature(getattr(HeartbeatWriter, name))


@pytest.fixture
def ranks() -> Iterator[Ranks]:
    with running() as started:
        yield started


def test_real_collectives_are_counted_beat_and_stay_incomplete_if_aborted(ranks: Ranks, tmp_path: Path) -> None:
    members = ranks.spawn(3)
    for index, rank in enumerate(members):
        rank.start("watch", str(tmp_path), index)
        checked(rank.answer())
    build(members, "epoch/1")
    all_do(members, "gather")
    all_do(members, "reduce", 1.0)
    pages = PageDirectory(tmp_path)

    def counts() -> list[tuple[tuple[int, ...], tuple[int, ...]]]:
        return [(page.entered, page.completed) for page in pages.read()[0]]

    assert counts() == [((1, 0, 1, 0), (1, 0, 1, 0))] * 3

    for rank in members[:2]:
        rank.start("gather")
    wait_until(lambda: [entered[0] for entered, _ in counts()] == [2, 2, 1], 30, "two ranks in the collective")
    began, before = time.monotonic(), pages.read()[0]
    time.sleep(0.5)
    after, elapsed = pages.read()[0], time.monotonic() - began
    assert counts() == [((2, 0, 1, 0), (1, 0, 1, 0))] * 2 + [((1, 0, 1, 0), (1, 0, 1, 0))]
    for waiting in (0, 1):
        beats = (after[waiting].sequence - before[waiting].sequence) / 2
        assert 3 <= beats <= elapsed / POLL_INTERVAL_S + 1, "a waiting rank beats every 50 ms"
    assert after[2].sequence == before[2].sequence

    for rank in members[:2]:
        checked(rank.ask_meanwhile("abort"))
        assert rank.answer().peer_fault
    assert counts()[:2] == [((2, 0, 1, 0), (1, 0, 1, 0))] * 2
    pages.close()


def test_allowance_for_a_long_prompt_lasts_until_its_output(tmp_path):
    def step(tokens, context):
        output = SchedulerOutput.make_empty()
        output.num_scheduled_tokens, output.total_num_scheduled_tokens = {"a": tokens}, tokens
        output.scheduled_cached_reqs = SimpleNamespace(req_ids=["a"], num_computed_tokens=[context])
        return output

    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page, cost=StepCostModel(num_layers=10, token_s=1e-3, attention_pair_s=1e-7))
    with HeartbeatReader(page.path) as reader:
        steps.on_step_launched(step(1000, 9500))
        steps.on_step_launched(step(1, 10500))  # while the device still runs the previous step
        assert (reader.read().allowance_ns / 1e9, steps.busy_s) == pytest.approx(
            (MAX_LAYERS_BETWEEN_COLLECTIVES * 2.0, 20.0)
        )
        steps.on_step_output()
        assert (reader.read().allowance_ns, steps.busy_s) == (0, 0)
        steps.on_step_launched(step(10**4, 10**6))
        assert reader.read().allowance_ns / 1e9 == steps.busy_s == MAX_BUSY_EXTENSION_S
        steps.reset()
        assert (reader.read().allowance_ns, steps.busy_s) == (0, 0)
    page.set_phase(Phase.COMPILING)
    assert steps.busy_s == MAX_BUSY_EXTENSION_S
    page.set_phase(Phase.LOADING)
    assert steps.busy_s == 20.0, "the rank may be waiting for the checkpoint"


@pytest.mark.parametrize(("requests", "drafts", "layer_s"), [(1, 0, 0.0), (200, 0, 1.0), (200, 2, 3.0)])
def test_allowance_for_many_decodes_of_a_long_context(tmp_path, requests, drafts, layer_s):
    names = list(map(str, range(requests)))
    output = scheduled(dict.fromkeys(names, 1 + drafts), drafts={name: [7] * drafts for name in names})
    output.scheduled_cached_reqs = SimpleNamespace(req_ids=names, num_computed_tokens=[50_000] * requests)
    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page, cost=StepCostModel(num_layers=10, attention_pair_s=1e-7))
    with HeartbeatReader(page.path) as reader:
        steps.on_step_launched(output)
        assert reader.read().phase is Phase.DECODE
        assert (reader.read().allowance_ns / 1e9, steps.busy_s) == pytest.approx(
            (MAX_LAYERS_BETWEEN_COLLECTIVES * layer_s, 10 * layer_s)
        )
        steps.on_step_output()
        assert (reader.read().allowance_ns, steps.busy_s) == (0, 0)


def test_allowance_for_a_deep_draft_model(tmp_path):
    names = list(map(str, range(200)))
    output = scheduled(dict.fromkeys(names, 3), drafts={name: [7, 7] for name in names})
    output.scheduled_cached_reqs = SimpleNamespace(req_ids=names, num_computed_tokens=[2] * 200)
    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page, cost=StepCostModel(num_layers=110, token_s=1e-4, layers_between_collectives=104))
    with HeartbeatReader(page.path) as reader:
        steps.on_step_launched(output)
        assert (reader.read().allowance_ns / 1e9, steps.busy_s) == pytest.approx((104 * 0.06, 110 * 0.06))


def test_allowance_for_a_large_image_in_a_small_step(tmp_path):
    output = SchedulerOutput.make_empty()
    output.num_scheduled_tokens, output.total_num_scheduled_tokens = {"a": 2}, 2
    page = HeartbeatWriter(tmp_path, 0, 1)
    output.scheduled_encoder_inputs = {"a": [0]}
    cost = StepCostModel(num_layers=10, attention_pair_s=1e-9)
    steps = StepTracker(page, cost=cost)
    steps.get_mm_input_sizes = lambda _: [10_000]
    steps.on_step_launched(output)
    assert steps.busy_s == pytest.approx(26.0)
    assert cost.estimate_step_s(output) >= steps.busy_s


def test_allowance_for_logit_rows_and_bitmasks(tmp_path):
    def step(requests, tokens):
        output = SchedulerOutput.make_empty()
        output.num_scheduled_tokens = dict.fromkeys(map(str, range(requests)), tokens)
        output.total_num_scheduled_tokens = requests * tokens
        return output

    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page, cost=StepCostModel(logit_row_s=0.01))
    steps.count_prompt_logprob_tokens = lambda output: output.total_num_scheduled_tokens
    with HeartbeatReader(page.path) as reader:
        for output, expected_s in ((step(5, 1), 0), (step(200, 1), 2), (step(1, 999), 10)):
            steps.on_step_launched(output)
            with steps.allow_extra_time(MAX_BUSY_EXTENSION_S):
                assert reader.read().allowance_ns / 1e9 == steps.busy_s == MAX_BUSY_EXTENSION_S
            assert reader.read().allowance_ns / 1e9 == steps.busy_s == expected_s
            steps.on_step_output()
            assert (reader.read().allowance_ns, steps.busy_s) == (0, 0)


def test_allowance_for_contexts_resent_after_a_loss(tmp_path):
    """Each request computes one token. If the rank were taken for hung, the fence would make it start over."""
    output = SchedulerOutput.make_empty()
    output.num_scheduled_tokens, output.total_num_scheduled_tokens = dict.fromkeys(map(str, range(50)), 1), 50
    output.scheduled_new_reqs = [new_request(name, 200_000) for name in output.num_scheduled_tokens]
    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page)
    with HeartbeatReader(page.path) as reader:
        steps.on_step_launched(output)
        assert (reader.read().allowance_ns / 1e9, steps.busy_s) == pytest.approx((20, 20))
        steps.on_step_output()
        assert (reader.read().allowance_ns, steps.busy_s) == (0, 0)


@pytest.mark.parametrize("listed", [{"allowed_token_ids": [7] * 5000}, {"logit_bias": dict.fromkeys(range(5000), 1.0)}])
def test_allowance_for_token_ids_in_sampling_params(listed):
    output = scheduled(dict.fromkeys(map(str, range(100)), 1))
    output.scheduled_new_reqs = [new_request(name, 0, SamplingParams(**listed)) for name in output.num_scheduled_tokens]
    steps = StepTracker(NullHeartbeatPage())
    steps.on_step_launched(output)
    assert steps.busy_s == pytest.approx(1.0)


def test_allowance_for_loading_adapters():
    versions = RankLoRARequest("sql", 1, "a", num_weights=4), RankLoRARequest("sql", 2, "b", num_weights=6)
    adapters = {"a": versions[0], "b": versions[1], "-": None}
    steps = StepTracker(NullHeartbeatPage(), cost=StepCostModel(lora_weight_s=0.5))
    steps.track_requests({name: SimpleNamespace(lora_request=adapter) for name, adapter in adapters.items()})

    def allowance(names):
        steps.on_step_launched(scheduled(dict.fromkeys(names, 1)))
        seconds = steps.busy_s
        steps.on_step_output()
        return seconds

    assert [allowance(names) for names in ("-", "a-", "a", "ab", "b", "a")] == [0, 2, 0, 5, 0, 2]
    steps.reset()
    assert allowance("a") == 2, "the step may have been aborted before it loaded the adapter"


def add_requests(estimator, queue, requests, tokens):
    for number in range(requests):
        queue[number] = SimpleNamespace(num_tokens=tokens)
        estimator.add(queue[number])


def test_long_queue_is_recounted_periodically():
    estimator = TokenCountEstimator(queue := {})
    add_requests(estimator, queue, 4 * RECOUNT_REQUESTS_PER_STEP, 10)
    queue[0].num_tokens += 5
    assert [estimator.update() - 40 * RECOUNT_REQUESTS_PER_STEP for _ in range(5)] == [0, 0, 0, 5, 5]


@pytest.mark.parametrize(
    ("requests", "tokens", "expected_s"),
    [(20, 1000, 0.0), (10, 100_000, 2.0002), (4000, 5, 32.04)],
    ids=["few", "shared long prompt", "long queue"],
)
def test_allowance_for_scheduling_lasts_only_for_the_call(tmp_path, requests, tokens, expected_s):
    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page)
    with HeartbeatReader(page.path) as reader:

        def allowance():
            return reader.read().allowance_ns / 1e9, steps.busy_s

        steps.track_requests(queue := {})
        add_requests(steps.held_tokens, queue, requests, tokens)
        for new_step in (True, False):
            with steps.scheduling(new_step):
                with steps.scheduling():  # as when vLLM finishes a failed request during its update
                    pass
                assert allowance() == pytest.approx((expected_s, expected_s))
            assert allowance() == (0, 0)


def test_allowance_for_garbage_collection_follows_the_queued_tokens(tmp_path):
    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page)
    steps.track_requests(queue := {})
    with HeartbeatReader(page.path) as reader:
        for requests, expected_s in ((2020, 3.0), (0, 0.0), (700, 1.0)):
            queue.clear()
            add_requests(steps.held_tokens, queue, requests, 30_000)
            with steps.scheduling(new_step=True):
                pass
            assert (reader.read().allowance_ns / 1e9, steps.busy_s) == pytest.approx((expected_s, expected_s))
        steps.reset()
        assert (reader.read().allowance_ns, steps.busy_s) == (0, 0)


def test_allowance_for_remote_kv_loads_also_in_empty_steps(tmp_path):
    page = HeartbeatWriter(tmp_path, 0, 1)
    steps = StepTracker(page)
    steps.has_remote_kv_loads = iter([True, False]).__next__
    with HeartbeatReader(page.path) as reader:
        for expected_s in (KV_TRANSFER_ALLOWANCE_S, 0):
            steps.on_step_launched(SchedulerOutput.make_empty())
            steps.on_step_output()
            assert reader.read().allowance_ns / 1e9 == steps.busy_s == expected_s


def test_single_rank_allowance_covers_all_layers(tmp_path):
    page = open_heartbeat_page(str(tmp_path), 0, 1)
    steps, allowance = StepTracker(page, cost=StepCostModel(num_layers=40, token_s=1e-3)), []
    for single_rank in (False, True):
        steps.begin_epoch(1, single_rank)
        steps.on_step_launched(scheduled({"a": 500}, new=1))
        allowance.append(read(tmp_path).allowance_ns / 1e9)
    assert allowance == pytest.approx([2.0, 20.0])
    page.close()
