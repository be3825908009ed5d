"""The prefill budgets, during a recomputation and for groups, with vLLM's real schedulers."""

from types import SimpleNamespace

import pytest
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.engine import fair_scheduler
from elastic_daemon.rank.engine import scheduler as scheduler_module
from elastic_daemon.rank.engine.prefill_budget import GROUP_TARGET_S, MIN_TARGET_S, SHORT_PREFILL_TOKENS, Activity
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.vllm_compat.requests.request_group import set_group
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params, restore_output_tokens
from elastic_daemon.vllm_compat.versions import V0_36
from elastic_daemon.wire.engine_ids import retry_attempt_id
from tests.contract.rank.engine.moving_blocks import MODEL
from tests.contract.rank.engine.scheduler_parts import attention, cache, page_bytes, recurrent, sampled
from tests.contract.rank.installed import needs

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK, BLOCKS, STEP_TOKENS, LONG = 16, 512, 1024, 2000
TOKEN_S = MIN_TARGET_S / 200
MOVED = retry_attempt_id("moved", 1)


@pytest.fixture(scope="module")
def config():
    init_none_hash(sha256)
    args = EngineArgs(str(MODEL), block_size=BLOCK, max_num_batched_tokens=STEP_TOKENS, enforce_eager=True)
    config = args.create_engine_config()
    config.cache_config.num_gpu_blocks = BLOCKS
    return config


class Rank:
    """A scheduler on a device that takes `token_s` per token."""

    def __init__(self, config, monkeypatch, kind=ElasticScheduler, groups=None, token_s=TOKEN_S):
        self.now, self.prefills, self.token_s = 0.0, {}, token_s
        for module in (scheduler_module, fair_scheduler):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now))
        kv_cache = cache(BLOCKS, *(groups or [attention(BLOCK)]))
        self.scheduler = kind(config, kv_cache, StructuredOutputManager(config), BLOCK)

    def add(self, name, tokens, output=(), token=None, group=None):
        params = make_resume_params(SamplingParams(max_tokens=40, ignore_eos=True), output)
        set_group(params, group)
        prompt = [token or 5 + len(self.scheduler.requests)] * tokens
        request = Request(name, prompt, params, None, block_hasher=get_request_block_hasher(BLOCK, sha256))
        restore_output_tokens(request)
        self.scheduler.add_request(request)

    def step(self):
        step = self.scheduler.schedule()
        self.now += self.token_s * step.total_num_scheduled_tokens
        output, requests = sampled(step, []), self.scheduler.requests
        output.sampled_token_ids = [[] if requests[name].is_prefill_chunk else [1] for name in output.req_ids]
        for batch in self.scheduler.update_from_output(step, output).values():
            self.prefills |= {one.request_id: one.prefill_stats for one in batch.outputs if one.prefill_stats}
        return step.num_scheduled_tokens


@pytest.mark.parametrize("kind", [ElasticScheduler, ElasticAsyncScheduler])
def test_streams_get_a_token_per_target_time_until_the_request_has_caught_up(kind, config, monkeypatch):
    rank = Rank(config, monkeypatch, kind)
    rank.add("stream", 10)
    rank.step()
    rank.add(MOVED, LONG, output=[1, 2])
    rank.add("new", LONG)
    steps = []
    while rank.scheduler.get_activity().recomputing:
        steps.append(rank.step())
    assert steps[0] == {"stream": 1, MOVED: SHORT_PREFILL_TOKENS}
    assert all(step.keys() == {"stream", MOVED} and 190 < step[MOVED] <= 200 for step in steps[1:])
    assert sum(rank.step().values()) == STEP_TOKENS


def test_short_request_does_not_wait_for_a_long_one(config, monkeypatch):
    rank = Rank(config, monkeypatch)
    rank.scheduler.group_activity = Activity(streaming=True)
    rank.add(MOVED, LONG, output=[1])
    assert rank.step() == {MOVED: SHORT_PREFILL_TOKENS}
    rank.add(short := retry_attempt_id("short", 1), 200, output=[1])
    assert rank.step()[short] == 201


@pytest.mark.parametrize(
    ("name", "group", "tokens"),
    [
        (MOVED, Activity(recomputing=True), STEP_TOKENS),
        ("new", Activity(streaming=True), STEP_TOKENS),
        ("new", Activity(streaming=True, recomputing=True), SHORT_PREFILL_TOKENS),
    ],
)
def test_limit_follows_the_whole_group(name, group, tokens, config, monkeypatch):
    rank = Rank(config, monkeypatch)
    rank.scheduler.group_activity = group
    rank.add(name, LONG)
    assert rank.step() == {name: tokens}


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_limit_applies_on_every_device(device, config, monkeypatch):
    with override_attrs(config.device_config, device_type=device):
        rank = Rank(config, monkeypatch)
    rank.add("stream", 10)
    rank.step()
    rank.add(MOVED, LONG, output=[1])
    assert (rank.scheduler.get_activity(), rank.step()[MOVED]) == (Activity(True, True), SHORT_PREFILL_TOKENS)


def test_own_request_with_recurrent_layers_is_recomputed_in_whole_blocks(config, monkeypatch):
    """It cannot keep its state through an abort."""
    layers = attention(BLOCK)
    monkeypatch.setattr(config.cache_config, "mamba_cache_mode", "align", raising=False)  # implied since vLLM 0.36
    rank = Rank(config, monkeypatch, ElasticAsyncScheduler, [layers, recurrent(BLOCK, page_bytes(layers))])
    rank.add("own", LONG)
    rank.scheduler.schedule()
    rank.scheduler.roll_back_steps()
    rank.scheduler.group_activity = Activity(streaming=True)
    assert [rank.step()["own"] for _ in range(3)] == [SHORT_PREFILL_TOKENS, 192, 192]


def test_migrated_request_reports_what_it_recomputed(config, monkeypatch):
    rank = Rank(config, monkeypatch)
    rank.add("same prefix", 2 * BLOCK + 1, token=7)
    rank.step()
    rank.add(MOVED, 100, output=[1, 2], token=7)
    rank.step()
    stats = rank.prefills[MOVED]
    assert (stats.num_local_cached_tokens, stats.num_external_cached_tokens, stats.num_computed_tokens) == (32, 0, 70)


@needs(V0_36)
def test_small_budget_still_allows_one_chunk_of_the_size_that_the_kernels_need(config, monkeypatch):
    rank = Rank(config, monkeypatch)
    rank.scheduler.prefill_chunk_alignment = 512
    rank.scheduler.group_activity = Activity(streaming=True)
    rank.add(MOVED, LONG, output=[1])
    assert rank.step() == {MOVED: 512}


def add_group(rank, group, sequences, tokens):
    for index in range(sequences):
        rank.add(f"{group}{index}", tokens, token=ord(group[0]) - 64 + index, group=group)


def count_prompt_tokens(step, group):
    return sum(tokens for name, tokens in step.items() if name.startswith(group) and tokens > 1)


@pytest.mark.parametrize("kind", [ElasticScheduler, ElasticAsyncScheduler])
@pytest.mark.parametrize(("sequences", "tokens"), [(3, LONG), (50, 90)])
def test_prompts_of_one_request_fill_steps_only_to_the_target_time(sequences, tokens, kind, config, monkeypatch):
    rank = Rank(config, monkeypatch, kind)
    add_group(rank, "list", sequences, tokens)
    steps = [count_prompt_tokens(rank.step(), "list") for _ in range(8)]
    assert steps[0] == SHORT_PREFILL_TOKENS
    assert all(0.85 < count * TOKEN_S / GROUP_TARGET_S <= 1 for count in steps[1:])


def test_group_gets_whole_steps_on_a_fast_device_and_the_next_group_starts_small(config, monkeypatch):
    rank = Rank(config, monkeypatch, token_s=TOKEN_S / 100)
    add_group(rank, "first", 2, LONG)
    assert [sum(rank.step().values()) for _ in range(4)] == [256, 512, STEP_TOKENS, STEP_TOKENS]
    while rank.step():
        pass
    add_group(rank, "second", 2, LONG)
    assert sum(rank.step().values()) == SHORT_PREFILL_TOKENS


def test_each_group_keeps_its_share_of_slow_steps(config, monkeypatch):
    rank = Rank(config, monkeypatch, token_s=100 * TOKEN_S)
    add_group(rank, "a", 2, LONG)
    add_group(rank, "d", 2, LONG)
    assert [rank.step() for _ in range(3)] == [{"a0": SHORT_PREFILL_TOKENS, "d0": SHORT_PREFILL_TOKENS}] * 3


def test_new_requests_pass_a_group_that_has_used_its_tokens(config, monkeypatch):
    rank = Rank(config, monkeypatch)
    add_group(rank, "list", 3, LONG)
    for name in "abcdef":
        rank.add(name, 10)
        step = rank.step()
        assert step[name] == 10 and count_prompt_tokens(step, "list")


def test_streams_of_a_group_do_not_wait_for_its_prompts(config, monkeypatch):
    rank = Rank(config, monkeypatch)
    add_group(rank, "list", 1, LONG)
    rank.add(MOVED, 100, output=[1], group="list")
    assert rank.step() == {MOVED: 101, "list0": SHORT_PREFILL_TOKENS}


def test_group_budget_adapts_after_an_aborted_step(config, monkeypatch):
    rank = Rank(config, monkeypatch, ElasticAsyncScheduler)
    add_group(rank, "list", 2, LONG)
    rank.scheduler.schedule()
    rank.scheduler.roll_back_steps()
    rank.now += 10
    steps = [count_prompt_tokens(rank.step(), "list") for _ in range(3)]
    assert steps[-1] == pytest.approx(GROUP_TARGET_S / TOKEN_S, abs=2)
