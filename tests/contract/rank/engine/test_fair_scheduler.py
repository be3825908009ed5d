"""The sequences of one HTTP request yield to other requests, with vLLM's real schedulers but no model."""

import itertools
import random
from collections import deque

import pytest
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher, init_none_hash
from vllm.v1.request import Request, RequestStatus

from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.vllm_compat.requests.request_group import get_group, set_group
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params
from tests.contract.rank.engine.scheduler_parts import sampled
from tests.contract.rank.engine.small_scheduler import BLOCK, MODEL, make_scheduler

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]

SLOTS, BUDGET = 8, 128


class Engine:
    """Each sampled token is its own position, so a lost or repeated one shows."""

    def __init__(self, scheduler_cls, config, blocks):
        self.scheduler = make_scheduler(scheduler_cls, config, blocks)
        self.depth, self.in_flight = 2 if scheduler_cls is ElasticAsyncScheduler else 1, deque()
        self.requests, self.tokens = [], itertools.count()

    def add(self, name, count=1, prompt=BLOCK - 1, output=100, priority=0):
        for index in range(count):
            params = SamplingParams(max_tokens=output, ignore_eos=True)
            set_group(params, name if count > 1 else None)
            hasher, tokens = get_request_block_hasher(BLOCK, sha256), [next(self.tokens)] * prompt
            request = Request(f"{name}.{index}", tokens, params, None, priority=priority, block_hasher=hasher)
            self.requests.append(request)
            self.scheduler.add_request(request)
        return request

    def run(self, steps):
        for _ in range(steps):
            step = self.scheduler.schedule()
            output, scheduled = sampled(step, []), map(self.scheduler.requests.get, step.num_scheduled_tokens)
            output.sampled_token_ids = [[] if one.is_prefill_chunk else [one.num_computed_tokens] for one in scheduled]
            self.in_flight.append((step, output))
            if len(self.in_flight) == self.depth:
                self.scheduler.update_from_output(*self.in_flight.popleft())

    def recover(self):
        self.in_flight.clear()
        self.scheduler.roll_back_steps()


@pytest.fixture(scope="module", params=["fcfs", "priority"])
def config(request):
    init_none_hash(sha256)
    limits = {"max_model_len": 512, "max_num_seqs": SLOTS, "max_num_batched_tokens": BUDGET}
    return EngineArgs(str(MODEL), block_size=BLOCK, scheduling_policy=request.param, **limits).create_engine_config()


@pytest.fixture(params=[ElasticScheduler, ElasticAsyncScheduler])
def make_engine(request, config):
    return lambda blocks=256: Engine(request.param, config, blocks)


@pytest.mark.parametrize("recover", [False, True])
@pytest.mark.parametrize(
    ("blocks", "prompt", "output"),
    [(256, 15, 100), (33, 112, 100), (256, BUDGET, 1)],
    ids=["slots", "KV cache", "token budget"],
)
def test_request_overtakes_a_batch_that_exhausts_a_resource(make_engine, blocks, prompt, output, recover):
    engine = make_engine(blocks)
    engine.add("batch", 50, prompt, output)
    engine.run(10)
    if recover:
        engine.recover()
    single = engine.add("single", prompt=60)
    engine.run(engine.depth + recover)
    assert single.num_output_tokens


def test_lone_batch_takes_every_slot_and_yields_only_what_is_needed(make_engine):
    engine = make_engine()
    engine.add("batch", 50)
    engine.run(3)
    assert len(engine.scheduler.running) == SLOTS
    engine.add("single")
    engine.run(10)
    assert sum(request.num_preemptions for request in engine.requests) == 1
    assert engine.scheduler.get_request_counts() == (SLOTS, 51 - SLOTS)


def test_full_cache_preempts_surplus_before_a_newer_request(make_engine):
    engine = make_engine(blocks=25)
    engine.add("batch", SLOTS - 1)
    engine.run(2)
    single = engine.add("single")
    engine.run(102)
    assert single.is_finished() and not single.num_preemptions
    assert any(request.num_preemptions for request in engine.requests)


def test_request_that_cannot_start_preempts_nothing(make_engine):
    engine = make_engine()
    engine.add("batch", 50)
    engine.run(3)
    engine.add("single").status = RequestStatus.WAITING_FOR_STRUCTURED_OUTPUT_GRAMMAR
    engine.run(5)
    assert not any(request.num_preemptions for request in engine.requests)


def test_priorities_count_only_under_their_policy(make_engine, config):
    engine = make_engine()
    engine.add("batch", 50)
    engine.run(3)
    single = engine.add("single", priority=1)
    engine.run(5)
    assert bool(single.num_output_tokens) == (config.scheduler_config.policy == "fcfs")


@pytest.mark.parametrize("seed", range(5))
def test_every_request_gets_each_token_once(make_engine, seed):
    rng, engine = random.Random(seed), make_engine(blocks=40)
    for index in range(40):
        engine.add(f"r{index}", rng.choice([1, 1, 1, 2, 12]), rng.randint(1, 200), rng.randint(1, 40), rng.randrange(2))
        engine.run(rng.randrange(6))
        if rng.random() < 0.1:
            engine.recover()
        if rng.random() < 0.2:
            engine.scheduler.finish_requests(rng.choice(engine.requests).request_id, RequestStatus.FINISHED_ABORTED)
    for _ in range(1000):
        engine.run(10 * bool(engine.scheduler.requests))
    assert engine.scheduler.get_request_counts() == (0, 0)
    assert engine.scheduler.kv_cache_manager.usage == 0
    for request in engine.requests:
        assert list(request.output_token_ids) == list(range(request.num_prompt_tokens, request.num_tokens))


def test_group_survives_a_migration_and_is_not_the_clients_choice():
    set_group(params := SamplingParams(extra_args={"own": 1}), "batch")
    assert get_group(make_resume_params(params, [7])) == "batch"
    set_group(params, None)
    assert params.extra_args == {"own": 1}
