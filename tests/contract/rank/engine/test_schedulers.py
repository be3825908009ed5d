"""Rollback of steps in flight, and scheduling of migrated requests, with vLLM's real schedulers but no model."""

from itertools import zip_longest
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from vllm.config import SpeculativeConfig, VllmConfig
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.engine.arg_utils import EngineArgs
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.platforms import current_platform
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.encoder_cache_manager import EncoderCacheManager
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine import EngineCoreEventType
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.controller.policy import MAX_BUSY_EXTENSION_S
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.rank.heartbeat import reporter
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage, StepTracker
from elastic_daemon.rank.heartbeat.step_budget import StepCostModel
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.requests.resume_request import (
    get_resume_tokens,
    make_resume_params,
    restore_output_tokens,
)
from elastic_daemon.vllm_compat.versions import V0_36
from elastic_daemon.wire.engine_ids import retry_attempt_id
from tests.contract.rank.engine.pool_world import make_pool_worker, pool_transfer_config
from tests.contract.rank.engine.scheduler_parts import attention, cache, page_bytes, recurrent, sampled
from tests.contract.rank.engine.small_scheduler import BLOCK, MODEL, make_scheduler
from tests.contract.rank.installed import has, needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

PROMPT = list(range(100, 100 + 3 * BLOCK + 1))


@pytest.fixture(scope="module", autouse=True)
def first_hash() -> None:
    init_none_hash(sha256)


@pytest.fixture(scope="module")
def plain_config() -> VllmConfig:
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, enforce_eager=True)
    return args.create_engine_config()


@pytest.fixture(params=["no connector", "KV pool"])
def config(request: pytest.FixtureRequest, plain_config: VllmConfig, monkeypatch, tmp_path) -> VllmConfig:
    """The pool is on by default, so it must change nothing about a rollback."""
    if request.param == "KV pool":
        add_pool(plain_config, monkeypatch, tmp_path)
    return plain_config


def add_pool(config: VllmConfig, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
    monkeypatch.setattr(config, "kv_transfer_config", pool_transfer_config(directory))
    worker, _ = make_pool_worker(config, cache(64, attention(BLOCK)))
    monkeypatch.setattr(kv_transfer_state, "_KV_CONNECTOR_AGENT", worker)


def request(name: str, **fields: Any) -> Request:
    hasher = get_request_block_hasher(BLOCK, sha256)
    params = SamplingParams(max_tokens=64, ignore_eos=True, **fields)
    return Request(name, PROMPT, params, None, block_hasher=hasher)


def complete(scheduler: ElasticScheduler, step: SchedulerOutput, token: int) -> None:
    """Complete a step with one token for each request."""
    scheduler.update_from_output(step, sampled(step, [token]))


def cached_tokens(scheduler: ElasticScheduler) -> int:
    """Return how many tokens of the prompt the prefix cache offers to a new request."""
    _, tokens, *_ = scheduler.kv_cache_manager.get_computed_blocks(request("probe"))
    return int(tokens)


@pytest.mark.parametrize(("scheduler_cls", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
def test_rollback_keeps_only_completed_output(
    scheduler_cls: type[ElasticScheduler], in_flight: int, config: VllmConfig
) -> None:
    scheduler = make_scheduler(scheduler_cls, config)
    scheduler.add_request(kept := request("kept"))
    for token in (1, 2):
        complete(scheduler, scheduler.schedule(), token)
    for _ in range(in_flight):
        assert scheduler.schedule().total_num_scheduled_tokens == 1
    assert kept.num_in_flight_tokens == in_flight

    assert scheduler.roll_back_steps() == 1
    assert list(kept.output_token_ids) == [1, 2]
    assert (kept.status, kept.num_computed_tokens) == (RequestStatus.WAITING, len(PROMPT) + 1)
    assert (kept.num_in_flight_tokens, kept.num_output_placeholders, kept.num_stale_output_tokens) == (0, 0, 0)

    again = scheduler.schedule()
    (admitted,) = again.scheduled_new_reqs
    assert get_resume_tokens(admitted.sampling_params) == [1, 2]
    assert again.num_scheduled_tokens == {"kept": 1}
    complete(scheduler, again, 3)
    assert list(kept.output_token_ids) == [1, 2, 3]


@pytest.mark.parametrize("scheduler_cls", [ElasticScheduler, ElasticAsyncScheduler])
def test_slow_scheduler_work_is_announced_while_it_runs(scheduler_cls, config, monkeypatch):
    scheduler, steps, busy = make_scheduler(scheduler_cls, config), StepTracker(NullHeartbeatPage()), []
    steps.track_requests(scheduler.requests)
    scheduler.steps = steps
    monkeypatch.setattr(StepCostModel, "estimate_scheduling_s", lambda _, requests, tokens: tokens / 10)
    monkeypatch.setattr(reporter, "RECOUNT_REQUESTS_PER_STEP", 0)  # never recount: only `add_request` adds tokens

    def observed(original):
        return lambda *args: busy.append(steps.busy_s) or original(*args)

    for name in ("schedule", "update_from_output", "finish_requests"):
        monkeypatch.setattr(Scheduler, name, observed(getattr(Scheduler, name)))
    scheduler.add_request(request("r"))
    complete(scheduler, scheduler.schedule(), 1)
    scheduler.finish_requests("r", RequestStatus.FINISHED_ABORTED)
    assert (busy, steps.busy_s) == ([len(PROMPT) / 10] * 3, 0)


def test_bitmasks_are_announced_and_skipped_after_a_fence(config, monkeypatch):
    scheduler, step = make_scheduler(ElasticScheduler, config), SimpleNamespace(has_structured_output_requests=True)
    monkeypatch.setattr(Scheduler, "get_grammar_bitmask", lambda self, _: self.steps.busy_s)
    assert scheduler.get_grammar_bitmask(step) == MAX_BUSY_EXTENSION_S
    scheduler.is_fenced = lambda: True
    assert (scheduler.get_grammar_bitmask(step), scheduler.steps.busy_s) == (None, 0)


def admission_sequence(policy, *arrivals):
    """Return the sequence in which one batch slot admits `arrivals`: (name, arrival time, output, priority)."""
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, max_num_seqs=1, scheduling_policy=policy)
    scheduler = make_scheduler(ElasticScheduler, args.create_engine_config())
    for name, arrival_time, output, priority in arrivals:
        req = request(name)
        req.arrival_time, req.priority = arrival_time, priority
        req.sampling_params = make_resume_params(req.sampling_params, output)
        restore_output_tokens(req)
        scheduler.add_request(req)
    admitted = []
    for _ in arrivals:
        step = scheduler.schedule()
        complete(scheduler, step, 1)
        admitted += step.num_scheduled_tokens
        scheduler.finish_requests(admitted[-1], RequestStatus.FINISHED_ABORTED)
    return admitted


def test_migrated_requests_are_sorted_into_the_queue():
    waited, begun, begun_later = (retry_attempt_id(name, 2) for name in ("waited", "begun", "begun later"))
    own = ("old", 1, [], 0), ("young", 3, [], 0)
    moved = (waited, 2, [], 0), (begun_later, 5, [7], 0), (begun, 4, [7, 8], 0)
    assert admission_sequence("fcfs", *own, *moved) == [begun, begun_later, "old", waited, "young"]


def test_own_streams_go_first_then_short_migrated_ones():
    long, short = (retry_attempt_id(name, 2) for name in ("long", "short"))
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, max_num_seqs=1, max_num_batched_tokens=64)
    scheduler = make_scheduler(ElasticScheduler, args.create_engine_config())
    for name, tokens in ((long, 30), (short, 2), ("own", 40)):
        req = request(name)
        req.sampling_params = make_resume_params(req.sampling_params, [7] * tokens)
        restore_output_tokens(req)
        scheduler.add_request(req)
    assert list(scheduler.schedule().num_scheduled_tokens) == ["own"]
    assert [req.request_id for req in scheduler.waiting] == [short, long]


@needs(V0_36)
def test_cached_prefix_does_not_overtake_a_migrated_stream():
    window = {"cache_aware_admission_window": 8, "cache_aware_admission_threshold": 0.0}
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, max_num_seqs=1, **window)
    scheduler = make_scheduler(ElasticScheduler, args.create_engine_config())
    params = SamplingParams(max_tokens=64)

    def uncached(name, first, own):
        req = Request(name, [first] * 40, own, None, block_hasher=get_request_block_hasher(BLOCK, sha256))
        restore_output_tokens(req)
        return req

    moved, admitted = retry_attempt_id("moved", 2), []
    others = uncached("plain", 5, params), request("cached"), uncached(moved, 6, make_resume_params(params, [7]))
    for arrivals in ([request("first")], others, (), ()):
        for req in arrivals:
            scheduler.add_request(req)
        complete(scheduler, step := scheduler.schedule(), 1)
        admitted += step.num_scheduled_tokens
        scheduler.finish_requests(admitted[-1], RequestStatus.FINISHED_ABORTED)
    assert admitted == ["first", moved, "cached", "plain"]


def test_queue_is_not_reordered_without_migrations():
    assert admission_sequence("fcfs", ("a~", 2, [], 0), ("3", 1, [], 0), ("c~2-ab", 0, [], 0)) == ["a~", "3", "c~2-ab"]


def test_priorities_apply_to_migrated_requests():
    moved = retry_attempt_id("moved", 2)
    arrivals = ("low", 1, [], 2), ("high", 3, [], 0), (moved, 2, [7], 1)
    assert admission_sequence("priority", *arrivals) == ["high", moved, "low"]


@pytest.mark.parametrize("scheduler_cls", [ElasticScheduler, ElasticAsyncScheduler])
def test_blocks_of_a_request_preempted_by_priority_leave_the_cache(scheduler_cls):
    """The third chunk of a prompt gets the last two blocks, and the urgent request needs one in the same step."""
    flags = {"scheduling_policy": "priority", "long_prefill_token_threshold": 2 * BLOCK}
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, max_num_batched_tokens=4 * BLOCK, **flags)
    scheduler = make_scheduler(scheduler_cls, args.create_engine_config(), blocks=11)
    params, hasher = SamplingParams(max_tokens=8, ignore_eos=True), get_request_block_hasher(BLOCK, sha256)
    long = Request("long", list(range(9 * BLOCK)), params, None, priority=1, block_hasher=hasher)
    for req in (long, Request("urgent", [7] * 2 * BLOCK, params, None, block_hasher=hasher)):
        scheduler.add_request(req)
        step = scheduler.schedule()
        output = sampled(step, [])
        output.sampled_token_ids = [[1] if name == "urgent" else [] for name in output.req_ids]
        scheduler.update_from_output(step, output)
    assert scheduler.schedule().num_scheduled_tokens == {"urgent": 1}
    _, offered, *_ = scheduler.kv_cache_manager.get_computed_blocks(long)
    assert offered == 6 * BLOCK


def test_aborted_steps_do_not_count_toward_max_tokens(config: VllmConfig) -> None:
    """vLLM schedules no step after those that are certain to finish a request."""
    scheduler = make_scheduler(ElasticAsyncScheduler, config)
    scheduler.add_request(kept := request("kept"))
    complete(scheduler, scheduler.schedule(), 1)
    for _ in range(kept.max_tokens):
        assert [scheduler.schedule().total_num_scheduled_tokens for _ in range(2)] == [1, 1]
        scheduler.roll_back_steps()


@pytest.mark.parametrize("scheduler_cls", [ElasticScheduler, ElasticAsyncScheduler])
def test_aborted_prefill_leaves_the_cache(scheduler_cls: type[ElasticScheduler], config: VllmConfig) -> None:
    scheduler = make_scheduler(scheduler_cls, config)
    scheduler.add_request(request("prefill"))
    scheduler.schedule()
    assert cached_tokens(scheduler) == 3 * BLOCK, "vLLM offers blocks as soon as they are scheduled"
    scheduler.roll_back_steps()
    assert cached_tokens(scheduler) == 0


@pytest.mark.parametrize("completes", [False, True])
def test_blocks_of_a_request_aborted_in_flight_stay_only_if_computed(completes: bool, config: VllmConfig) -> None:
    scheduler = make_scheduler(ElasticAsyncScheduler, config)
    scheduler.add_request(request("aborted"))
    prefill = scheduler.schedule()
    scheduler.finish_requests("aborted", RequestStatus.FINISHED_ABORTED)
    assert cached_tokens(scheduler) == 3 * BLOCK, "freed blocks are still offered"
    if completes:
        complete(scheduler, prefill, 1)
    scheduler.roll_back_steps()
    assert cached_tokens(scheduler) == (3 * BLOCK if completes else 0)


def test_rollback_of_a_request_preempted_in_flight_and_readmitted(config: VllmConfig) -> None:
    """The request has more tokens in flight than it counts as computed."""
    scheduler = make_scheduler(ElasticAsyncScheduler, config)
    scheduler.add_request(kept := request("kept"))
    complete(scheduler, scheduler.schedule(), 1)
    scheduler.schedule()
    scheduler.reset_prefix_cache(reset_running_requests=True)
    scheduler.schedule()
    assert kept.num_in_flight_tokens > kept.num_computed_tokens
    scheduler.roll_back_steps()
    assert (list(kept.output_token_ids), kept.num_in_flight_tokens) == ([1], 0)
    assert cached_tokens(scheduler) == 0


@pytest.mark.parametrize(("scheduler_cls", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
def test_prompt_logprobs_are_recomputed_until_delivered(
    scheduler_cls: type[ElasticScheduler], in_flight: int, config: VllmConfig
) -> None:
    scheduler = make_scheduler(scheduler_cls, config)
    scheduler.add_request(request("cached"))
    complete(scheduler, scheduler.schedule(), 1)
    scheduler.finish_requests("cached", RequestStatus.FINISHED_ABORTED)
    scheduler.add_request(scored := request("scored", prompt_logprobs=1))

    def readmit() -> tuple[int | None, int]:
        """Return the `prompt_logprobs` and the computed tokens with which the worker gets the request again."""
        (new,) = scheduler.schedule().scheduled_new_reqs
        assert new.sampling_params is not None
        return new.sampling_params.prompt_logprobs, new.num_computed_tokens

    assert readmit() == (1, 0), "the prefix cache has no logprobs"
    scheduler.roll_back_steps()
    step = scheduler.schedule()
    assert [new.num_computed_tokens for new in step.scheduled_new_reqs] == [0]
    complete(scheduler, step, 1)
    for _ in range(in_flight):
        scheduler.schedule()
    scheduler.roll_back_steps()
    assert readmit() == (None, len(PROMPT))
    assert list(scored.output_token_ids) == [1]


@pytest.mark.parametrize("caches", [True, False])
@pytest.mark.parametrize("scheduler_cls", [ElasticScheduler, ElasticAsyncScheduler])
def test_aborted_step_keeps_kv_blocks(scheduler_cls: type[ElasticScheduler], caches: bool, config: VllmConfig) -> None:
    """Nothing is recomputed, and the requests get the first step to themselves, in their previous sequence."""
    with override_attrs(config.cache_config, enable_prefix_caching=caches):
        scheduler = make_scheduler(scheduler_cls, config)
    names = ["first", "second"]
    for name in names:
        scheduler.add_request(request(name))
    complete(scheduler, scheduler.schedule(), 1)
    complete(scheduler, scheduler.schedule(), 2)
    scheduler.schedule()
    blocks = [scheduler.kv_cache_manager.get_block_ids(name) for name in names]
    free = scheduler.kv_cache_manager.block_pool.get_num_free_blocks()
    scheduler.roll_back_steps()
    scheduler.add_request(request("new"))
    step, later = scheduler.schedule(), scheduler.schedule()
    assert [new.req_id for new in step.scheduled_new_reqs] == names, "they get a token before any new prompt runs"
    assert [new.req_id for new in later.scheduled_new_reqs] == ["new"]
    assert [new.block_ids for new in step.scheduled_new_reqs] == blocks
    assert [step.num_scheduled_tokens[name] for name in names] == [1, 1]
    scheduler.finish_requests("new", RequestStatus.FINISHED_ABORTED)
    if not caches:
        assert scheduler.kv_cache_manager.block_pool.get_num_free_blocks() == free


@pytest.mark.parametrize("in_one_step", [True, False])
def test_request_that_shared_unwritten_blocks_starts_over(in_one_step: bool, config: VllmConfig) -> None:
    """The cache offers the first request's uncomputed blocks to the second, in the same step or the next."""
    scheduler = make_scheduler(ElasticAsyncScheduler, config)
    scheduler.add_request(request("first"))
    if not in_one_step:
        scheduler.schedule()
    scheduler.add_request(request("second"))
    assert scheduler.schedule().num_scheduled_tokens["second"] == 1
    scheduler.roll_back_steps()
    step = scheduler.schedule()
    assert [new.num_computed_tokens for new in step.scheduled_new_reqs] == [0, 3 * BLOCK]
    first, second = (new.block_ids[0][:3] for new in step.scheduled_new_reqs)
    assert first == second, "the first request now computes the shared blocks"


def test_blocks_written_by_aborted_steps_are_sanitized(config: VllmConfig) -> None:
    """On a GPU, an aborted step continues with whatever the collective returned."""
    scheduler = make_scheduler(ElasticAsyncScheduler, config)
    scheduler.add_request(request("kept"))
    complete(scheduler, scheduler.schedule(), 1)
    scheduler.schedule()
    assert not scheduler._needs_block_sanitizing, "on CPU, an aborted step fails instead"
    scheduler._needs_block_sanitizing = True
    scheduler.roll_back_steps()
    (blocks,) = scheduler.kv_cache_manager.get_block_ids("kept")
    steps = [scheduler.schedule() for _ in range(2)]
    complete(scheduler, steps[0], 2)
    assert [step.new_block_ids_to_zero for step in (*steps, scheduler.schedule())] == [blocks[3:], blocks[3:], None]


def test_blocks_being_loaded_are_not_sanitized(config: VllmConfig) -> None:
    scheduler = make_scheduler(ElasticAsyncScheduler, config)
    scheduler._needs_block_sanitizing = True
    scheduler.add_request(req := request("loading"))
    complete(scheduler, scheduler.schedule(), 1)
    scheduler.schedule()
    scheduler.roll_back_steps()
    req.status = RequestStatus.WAITING_FOR_REMOTE_KVS
    assert scheduler.schedule().new_block_ids_to_zero == []


def test_requests_that_hold_all_blocks_do_not_deadlock(config: VllmConfig) -> None:
    """Each request needs one more block, and none is running that could be preempted."""
    scheduler = make_scheduler(ElasticScheduler, config, blocks=6)  # one is vLLM's null block, and three are shared
    for name in ("first", "second"):
        scheduler.add_request(req := request(name))
        req.max_tokens = 20  # fits for one of them
    for token in range(1, BLOCK + 1):
        complete(scheduler, scheduler.schedule(), token)
    assert scheduler.kv_cache_manager.block_pool.get_num_free_blocks() == 0
    scheduler.roll_back_steps()
    kept = list(scheduler.requests.values())
    for token in range(BLOCK + 1, 60):
        step = scheduler.schedule()
        if step.total_num_scheduled_tokens:
            complete(scheduler, step, token)
    assert [req.num_output_tokens for req in kept] == [20, 20]


@pytest.mark.parametrize("scheduler_cls", [ElasticScheduler, ElasticAsyncScheduler])
def test_resumed_requests_ignore_the_watermark(scheduler_cls: type[ElasticScheduler], config: VllmConfig) -> None:
    """The watermark is meant for new requests, and would stall these until the first one finishes."""
    with override_attrs(config.scheduler_config, watermark=0.2):
        scheduler = make_scheduler(scheduler_cls, config, blocks=11)
    assert scheduler.kv_cache_manager.watermark_blocks
    names = ["first", "second", "third"]
    for name in names:
        scheduler.add_request(request(name))
    for token in range(BLOCK + 1):
        complete(scheduler, scheduler.schedule(), token)
    assert scheduler.kv_cache_manager.block_pool.get_num_free_blocks() == 1
    scheduler.roll_back_steps()
    scheduler.add_request(request("new"))
    for _ in range(2):
        complete(scheduler, step := scheduler.schedule(), 1)
        assert list(step.num_scheduled_tokens) == names


def test_prompt_that_no_longer_fits_does_not_block_later_requests(config: VllmConfig, monkeypatch) -> None:
    """A later request has taken some of the blocks that the full prompt needs."""
    monkeypatch.setattr(config.scheduler_config, "long_prefill_token_threshold", 4 * BLOCK)
    scheduler = make_scheduler(ElasticScheduler, config, blocks=27)
    hasher = get_request_block_hasher(BLOCK, sha256)
    long = Request("long", [7] * 22 * BLOCK, SamplingParams(), None, block_hasher=hasher)
    for req in (request("first"), long, request("last")):
        scheduler.add_request(req)
    step = scheduler.schedule()
    output = sampled(step, [1])
    output.sampled_token_ids[1].clear()
    scheduler.update_from_output(step, output)
    aborted = scheduler.schedule()
    assert len(aborted.num_scheduled_tokens) == 3
    scheduler.roll_back_steps()
    assert scheduler.schedule().num_scheduled_tokens == aborted.num_scheduled_tokens


def test_request_with_an_aborted_block_copy_starts_over(config: VllmConfig) -> None:
    """vLLM copies partial blocks when attention types with different block sizes share a prompt."""
    scheduler = make_scheduler(ElasticScheduler, config)
    scheduler.add_request(request("kept"))
    complete(scheduler, scheduler.schedule(), 1)
    step = scheduler.schedule()
    assert step.kv_cache_block_copies is None
    scheduler._in_flight_blocks[-1].add(scheduler.kv_cache_manager.get_block_ids("kept")[0][0])
    scheduler.roll_back_steps()
    assert scheduler.schedule().num_scheduled_tokens == {"kept": len(PROMPT) + 1}


def test_block_of_an_aborted_step_is_cached_again_once_full(config: VllmConfig) -> None:
    scheduler = make_scheduler(ElasticScheduler, config)
    scheduler.add_request(request("kept"))
    complete(scheduler, scheduler.schedule(), 1)
    for token in range(2, BLOCK):
        complete(scheduler, scheduler.schedule(), token)
    scheduler.schedule()  # the last token of a block
    scheduler.roll_back_steps()
    longer = Request(
        "longer",
        [*PROMPT, *range(1, BLOCK), 7],
        SamplingParams(max_tokens=1),
        None,
        block_hasher=get_request_block_hasher(BLOCK, sha256),
    )
    assert scheduler.kv_cache_manager.get_computed_blocks(longer)[1] == 3 * BLOCK
    complete(scheduler, scheduler.schedule(), BLOCK)
    assert scheduler.kv_cache_manager.get_computed_blocks(longer)[1] == 4 * BLOCK


def test_rollback_does_not_count_as_preemption(config: VllmConfig) -> None:
    scheduler = make_scheduler(ElasticScheduler, config)
    scheduler.log_stats = scheduler.collect_stats = True  # the names in vLLM 0.32 and 0.36
    scheduler.add_request(kept := request("kept"))
    scheduler.schedule()
    before = [event.type for event in kept.events]
    scheduler.roll_back_steps()
    assert (
        [event.type for event in kept.events] == before == [EngineCoreEventType.QUEUED, EngineCoreEventType.SCHEDULED]
    )
    assert not getattr(scheduler, "_num_preempted_reqs", 0)  # vLLM 0.36's counter


@pytest.mark.parametrize("scheduler_cls", [ElasticScheduler, ElasticAsyncScheduler])
def test_image_of_an_aborted_step_is_encoded_again(scheduler_cls: type[ElasticScheduler], config: VllmConfig) -> None:
    scheduler = make_scheduler(scheduler_cls, config)
    scheduler.encoder_cache_manager = EncoderCacheManager(100)
    scheduler.max_num_encoder_input_tokens = 100
    multimodal = request("image")
    multimodal.mm_features = [MultiModalFeatureSpec(None, "image", "hash", PlaceholderRange(2, 20))]
    scheduler.add_request(multimodal)
    assert scheduler.schedule().scheduled_encoder_inputs == {"image": [0]}
    scheduler.roll_back_steps()
    assert scheduler.schedule().scheduled_encoder_inputs == {"image": [0]}


def image_chunk_ends(*lengths, encoded=512, adapters=(), **flags):
    """Return where the prefill chunks end for simultaneous prompts of 4 text tokens, an image, and 4 more."""
    flags |= {"max_num_batched_tokens": 64, "max_num_seqs": 8, "enable_prefix_caching": False}
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, **flags)
    scheduler = make_scheduler(ElasticScheduler, args.create_engine_config())
    scheduler.encoder_cache_manager, scheduler.max_num_encoder_input_tokens = EncoderCacheManager(encoded), encoded
    ends = {str(number): [] for number in range(len(lengths))}
    for name, length, adapter in zip_longest(ends, lengths, adapters):
        images = [MultiModalFeatureSpec(None, "image", name, PlaceholderRange(4, length))] if length else []
        params, lora = SamplingParams(max_tokens=3), adapter and LoRARequest(str(adapter), adapter, "/none")
        scheduler.add_request(Request(name, [7] * (length + 8), params, None, mm_features=images, lora_request=lora))
    while scheduler.requests:
        step = scheduler.schedule()
        assert step.num_scheduled_tokens
        output = sampled(step, [1])
        for name, tokens in zip(output.req_ids, output.sampled_token_ids, strict=True):
            req = scheduler.requests[name]
            if not req.num_output_tokens:
                ends[name].append(req.num_computed_tokens)
            if req.is_prefill_chunk:
                tokens.clear()
        scheduler.update_from_output(step, output)
    return list(ends.values())


def test_simultaneous_images_are_not_chunked():
    assert image_chunk_ends(40, 40, 40, disable_chunked_mm_input=True) == [[48], [4, 48], [4, 48]]


@pytest.mark.skipif(not VLLM.needs_scheduler_fixes, reason="later vLLM versions never schedule such an image")
def test_image_larger_than_a_step_is_chunked():
    assert image_chunk_ends(70, disable_chunked_mm_input=True) == [[4, 68, 78]]
    parts = image_chunk_ends(40, 40, disable_chunked_mm_input=True, long_prefill_token_threshold=30)
    assert parts == [[4, 34, 48]] * 2


def test_prompt_that_skips_a_step_keeps_its_lora_slot():
    """The encoder takes one image per step, so the third prompt waits although there is capacity for the text."""
    steps = image_chunk_ends(30, 30, 30, 0, encoded=32, adapters=(1, 1, 2, 3), enable_lora=True, max_loras=2)
    assert [ends[-1] for ends in steps] == [38, 38, 38, 8]


@pytest.mark.parametrize(("priority", "waits"), [(0, 3), (1, 20)])
def test_migrated_stream_gets_a_lora_slot_under_load(priority, waits):
    """Unless the other requests have a higher priority. Only the adapter with fewer requests yields."""
    flags = {"enable_lora": True, "max_loras": 2, "scheduling_policy": "priority" if priority else "fcfs"}
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, **flags)
    scheduler, moved, steps = (
        make_scheduler(ElasticScheduler, args.create_engine_config()),
        retry_attempt_id("moved", 2),
        [],
    )

    def add(name, adapter, tokens, output=(), priority=0):
        params = make_resume_params(SamplingParams(max_tokens=tokens), output)
        lora = LoRARequest(name, adapter, "/none")
        restore_output_tokens(req := Request(name, [7] * 4, params, None, lora_request=lora, priority=priority))
        scheduler.add_request(req)

    for number in range(28):
        add(f"busy{number}", 1, 6)
        add(f"calm{number}", 2, 4)
        if number == 8:
            add(moved, 3, 4, [5], priority)
        complete(scheduler, step := scheduler.schedule(), 1)
        assert f"busy{number}" in step.num_scheduled_tokens
        steps.append(step.num_scheduled_tokens)
    assert [*(moved in step for step in steps[8:]), True].index(True) == waits
    assert "calm27" in steps[-1]


def image_request(name, length, *images, priority=0):
    """Each of `images` is (offset, tokens)."""
    features = [MultiModalFeatureSpec(None, "image", f"{name}{at}", PlaceholderRange(at, n)) for at, n in images]
    return Request(name, [7] * length, SamplingParams(max_tokens=3), None, mm_features=features, priority=priority)


def step_with_images(scheduler, encoded):
    """Run a step, and check that `encoded`, the worker's encoder cache, has every image that it reads."""
    step = scheduler.schedule()
    encoded.difference_update(step.free_encoder_mm_hashes)
    output = sampled(step, [1])
    for (name, count), tokens in zip(step.num_scheduled_tokens.items(), output.sampled_token_ids, strict=True):
        req = scheduler.requests[name]
        encoded.update(req.mm_features[number].identifier for number in step.scheduled_encoder_inputs.get(name, ()))
        for image in req.mm_features:
            if 0 < req.num_computed_tokens - image.mm_position.offset < image.mm_position.length + count:
                assert image.identifier in encoded
        if req.is_prefill_chunk:
            tokens.clear()
    scheduler.update_from_output(step, output)


def image_scheduler(blocks, **flags):
    """Return a scheduler whose encoder cache holds 64 tokens."""
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, enable_prefix_caching=False, **flags)
    scheduler = make_scheduler(ElasticScheduler, args.create_engine_config(), blocks)
    scheduler.encoder_cache_manager, scheduler.max_num_encoder_input_tokens = EncoderCacheManager(64), 64
    return scheduler


def test_image_of_a_request_preempted_by_priority_is_encoded():
    """The third step reaches the image, and leaves no block for the urgent request."""
    scheduler, encoded = image_scheduler(5, scheduling_policy="priority", long_prefill_token_threshold=16), set()
    scheduler.add_request(preempted := image_request("preempted", 60, (34, 20), priority=1))
    scheduler.add_request(image_request("last", 64, priority=2))  # a single prompt would not be chunked
    step_with_images(scheduler, encoded)
    scheduler.finish_requests("last", RequestStatus.FINISHED_ABORTED)
    scheduler.add_request(image_request("urgent", 16))
    for _ in range(12):
        step_with_images(scheduler, encoded)
    assert preempted.num_preemptions and not scheduler.requests


@pytest.mark.parametrize("between", [0, 1])
def test_adjacent_images_do_not_deadlock_with_speculative_decoding(between, monkeypatch):
    """The encoder cache holds both images of one request, but is filled by the first image of each."""
    monkeypatch.setattr(VllmConfig, "num_prefill_lookahead_tokens", 1)
    scheduler, encoded = image_scheduler(64, long_prefill_token_threshold=16), set()
    for name in "ab":
        scheduler.add_request(image_request(name, 70, (4, 30), (34 + between, 30)))
    for _ in range(20):
        step_with_images(scheduler, encoded)
    assert not scheduler.requests


@pytest.mark.parametrize("scheduler_cls", [ElasticScheduler, ElasticAsyncScheduler])
@pytest.mark.parametrize("spare", [0, 2])
def test_longest_requests_finish_in_the_smallest_cache_with_partial_hits(scheduler_cls, spare):
    wide = 4 * BLOCK
    config = EngineArgs(str(MODEL), block_size=wide, max_model_len=4 * wide).create_engine_config()
    config.cache_config.num_gpu_blocks = blocks = 1 + 4 + 2 + spare  # the null block, attention, and two states
    config.cache_config.mamba_cache_mode = "align"
    layers = attention(wide)
    kept = cache(blocks, layers, recurrent(wide, page_bytes(layers)))
    scheduler = scheduler_cls(config, kept, StructuredOutputManager(config), wide, hash_block_size=BLOCK)
    params, hasher = SamplingParams(max_tokens=4, ignore_eos=True), get_request_block_hasher(BLOCK, sha256)
    for name in ("first", "alike"):
        scheduler.add_request(req := Request(name, list(range(250)), params, None, block_hasher=hasher))
        in_flight = []
        for _ in range(20):
            step = scheduler.schedule()
            in_flight.append((step, sampled(step, [] if req.is_prefill_chunk else [1])))
            if len(in_flight) > (scheduler_cls is ElasticAsyncScheduler):
                scheduler.update_from_output(*in_flight.pop(0))
        assert req.is_finished()
        for step, output in in_flight:
            scheduler.update_from_output(step, output)
    assert scheduler.kv_cache_manager.coordinator.enable_partial_hash_hits == bool(spare)


@pytest.mark.parametrize(("scheduled", "drafts"), [(100, 0), (512, 3)])
def test_longest_request_fits_in_a_step_without_chunked_prefill(monkeypatch, scheduled, drafts):
    monkeypatch.setattr(SpeculativeConfig, "max_num_new_slots_for_drafting", drafts)  # as with parallel drafting
    flags = ["--model", str(MODEL), "--max-model-len", "512", "--max-num-batched-tokens", "512"]
    flags += ["--block-size", str(BLOCK), "--no-enable-chunked-prefill", "--max-num-scheduled-tokens", str(scheduled)]
    flags += ["--speculative-config", '{"method": "ngram", "num_speculative_tokens": 3}']
    if has(V0_36):  # vLLM checks this itself
        with pytest.raises(ConfigError, match=f"one step fits only {scheduled - drafts} prompt tokens"):
            build_deployment(flags, 1, 0, current_platform.device_type)
        return
    config = build_deployment(flags, 1, 0, current_platform.device_type).config
    scheduler = make_scheduler(ElasticScheduler, config)
    hasher = get_request_block_hasher(BLOCK, sha256)
    scheduler.add_request(Request("longest", [7] * 511, SamplingParams(), None, block_hasher=hasher))
    assert scheduler.schedule().num_scheduled_tokens == {"longest": 511}
    assert config.compilation_config.compile_ranges_endpoints[-1] == config.scheduler_config.max_num_batched_tokens


def test_state_copy_of_an_aborted_step_leaves_the_cache() -> None:
    """vLLM keeps a recurrent layer's state at the end of a prompt in a block that no request owns."""
    wide, fine = 4 * BLOCK, BLOCK
    args = EngineArgs(str(MODEL), block_size=wide, max_model_len=512, max_num_batched_tokens=wide, max_num_seqs=4)
    config = args.create_engine_config()
    config.cache_config.num_gpu_blocks = 64
    config.cache_config.mamba_cache_mode = "align"
    layers = attention(wide)
    kept = cache(64, layers, recurrent(wide, page_bytes(layers)))
    scheduler = ElasticAsyncScheduler(config, kept, StructuredOutputManager(config), wide, hash_block_size=fine)

    def long(name: str) -> Request:
        params = SamplingParams(max_tokens=9, ignore_eos=True)
        return Request(name, list(range(100, 200)), params, None, block_hasher=get_request_block_hasher(fine, sha256))

    def offered() -> int:
        return int(scheduler.kv_cache_manager.get_computed_blocks(long("probe"))[1])

    scheduler.add_request(long("aborted"))
    first = scheduler.schedule()
    assert first.num_scheduled_tokens == {"aborted": wide}
    scheduler.update_from_output(first, sampled(first, []))
    scheduler.schedule()
    (copy,) = scheduler.schedule().kv_cache_block_copies or ()
    assert offered() == 96
    assert copy.dst_block_id not in scheduler._get_in_flight_block_ids(scheduler.requests["aborted"])
    scheduler.roll_back_steps()
    assert offered() == wide


@needs(V0_36)
@pytest.mark.parametrize("completes", [False, True])
def test_state_checkpoint_of_an_aborted_step_leaves_the_cache(completes):
    """Otherwise it would become a hit once the prompt's attention blocks have been recomputed."""
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_model_len=512, max_num_seqs=4)
    config = args.create_engine_config()
    config.cache_config.num_gpu_blocks = 64
    layers = attention(BLOCK)
    states = recurrent(BLOCK, page_bytes(layers), num_prefill_checkpoint_blocks=1, prefill_checkpoint_alignment=BLOCK)
    scheduler = ElasticAsyncScheduler(config, cache(64, layers, states), StructuredOutputManager(config), BLOCK)
    scheduler.add_request(request("first"))
    step = scheduler.schedule()
    ((_, number),) = step.mamba_prefill_checkpoints[1].values()
    block = scheduler.kv_cache_manager.block_pool.blocks[number]
    assert block.block_hash is not None, "vLLM offers the block as soon as it is scheduled"
    assert number not in scheduler.kv_cache_manager.get_block_ids("first")[1]
    if completes:
        complete(scheduler, step, 1)
    scheduler.roll_back_steps()
    assert (block.block_hash is not None) == completes


def test_count_prompt_logprob_tokens(config: VllmConfig) -> None:
    scheduler = make_scheduler(ElasticScheduler, config)
    scheduler.add_request(request("plain"))
    scheduler.add_request(request("scored", prompt_logprobs=1))
    assert scheduler.count_prompt_logprob_tokens(scheduler.schedule()) == len(PROMPT)
