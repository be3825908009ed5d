"""vLLM's scheduler and offloading connector on the KV pool. `World` checks every KV cache entry that a step reads."""

import itertools
import os

import pytest
import torch
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import get_request_block_hasher
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.checkpoint.identity import ModelIdentity
from elastic_daemon.node.kv_pool.directory import segment_path
from elastic_daemon.node.kv_pool.segment import ENTRY, INDEX_OFFSET, Segment
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.rank.heartbeat import reporter
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from elastic_daemon.vllm_compat.kv_transfer import connectors, pool_config, pool_connector, pool_saver
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import NO_TRANSFERS
from elastic_daemon.vllm_compat.rank_plan import RankPlan, set_rank_plan
from tests.contract.rank.engine.moving_blocks import World
from tests.contract.rank.engine.pool_world import make_pool_worker
from tests.contract.rank.engine.scheduler_parts import attention, cache, page_bytes, sliding

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK, BLOCKS, MIN_TOKENS = 16, 17, 48
PROMPT = [index % 11 for index in range(100)]
SCHEDULERS = [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)]


class Rank(World):
    """One of several ranks on a node. `window` adds a sliding-window layer, and `options` are vLLM's."""

    block = BLOCK

    def __init__(
        self,
        directory,
        incarnation,
        kind=ElasticScheduler,
        seed=0,
        window=None,
        slots=60,
        digest="model",
        layout="LBHNC",
        **options,
    ):
        super().__init__(seed, [256, *([] if window is None else [window])])
        config, layers = self.config(kind, **options), attention(BLOCK)
        groups = [layers] if window is None else [layers, sliding(BLOCK, window)]
        config.cache_config.kv_cache_layout = layout
        connectors.install_kv_connector(config, "cpu")
        set_rank_plan(config, RankPlan(0, (0,), 1, str(directory), incarnation=incarnation))
        budget = INDEX_OFFSET + slots * (page_bytes(layers) * len(groups) + ENTRY.size + 8)
        pool_config.install_pool_connector(config, str(directory), budget, ModelIdentity(digest))
        blocks = config.cache_config.num_gpu_blocks = BLOCKS * len(groups)
        kv_cache = cache(blocks, *groups)
        self.scheduler = kind(config, kv_cache, StructuredOutputManager(config), BLOCK)
        self.worker, self.cache = make_pool_worker(config, kv_cache)
        self.path = segment_path(directory, incarnation)
        self.computed = 0

    def compute(self, step, parts, *, cut=False):
        kv_transfer_state._KV_CONNECTOR_AGENT = self.worker
        self.computed += 0 if cut else step.total_num_scheduled_tokens
        return super().compute(step, parts, cut=cut)

    def before_update(self):
        self.scheduler.connector.on_step_completed()

    def cut(self):
        kv_transfer_state._KV_CONNECTOR_AGENT = self.worker
        super().cut()

    def run(self, steps=1000):
        for _ in range(steps):
            if not self.scheduler.has_requests():
                break
            self.plan()
            self.complete()

    def take_over(self, other, name, more=1):
        """Add a request of another rank with its output so far, and return how many tokens it has to compute."""
        before = self.computed
        self.ask_for(f"{name}~1", list(other.requests[name].all_token_ids), more)
        self.run()
        assert list(self.requests[f"{name}~1"].all_token_ids) == self.truth[f"{name}~1"]
        return self.computed - before - (more - 1)

    def count_stored(self):
        with Segment.open(self.path) as segment:
            return int((segment.read_index()[:, -2] != 0).sum())  # the valid marks


@pytest.fixture
def rank(tmp_path, monkeypatch):
    """Return a function that starts another rank on the node."""
    monkeypatch.setattr(pool_connector, "MIN_TOKENS", MIN_TOKENS)
    monkeypatch.setattr(pool_connector, "affordable_bytes", lambda _, wanted: wanted)
    monkeypatch.setattr(kv_transfer_state, "_KV_CONNECTOR_AGENT", None)
    incarnations = itertools.count(1)
    return lambda **options: Rank(tmp_path, next(incarnations), **options)


@pytest.fixture
def lost(rank):
    """A rank whose request has 120 tokens, of which 112 fill blocks."""
    world = rank()
    world.ask_for("a", PROMPT, 100)
    world.run(21)
    assert world.requests["a"].num_tokens == 120
    return world


@pytest.mark.parametrize("window", [None, 40])
@pytest.mark.parametrize("caching", [True, False])
def test_prompt_and_output_survive_two_deaths(window, caching, rank):
    first, second, third = (rank(window=window, enable_prefix_caching=caching) for _ in range(3))
    first.ask_for("a", PROMPT, 100)
    first.run(21)
    assert second.take_over(first, "a", 20) == 120 % BLOCK
    first.path.unlink()
    assert third.take_over(second, "a~1") == 140 % BLOCK


def test_a_request_is_stored_once_it_has_grown_long(rank):
    first = rank()
    first.ask_for("a", PROMPT[:20], 100)
    for _ in range(MIN_TOKENS - 20):
        first.plan()
        assert first.steps[0][0].kv_connector_metadata is NO_TRANSFERS
        first.complete()
    assert first.count_stored() == 0
    first.run(1)
    assert rank().take_over(first, "a") == 1


def test_only_moved_requests_load(lost, rank):
    other = rank()
    other.ask_for("b", PROMPT, 1)
    other.run()
    assert (other.loaded, other.computed) == (0, len(PROMPT))


def test_with_offloading_every_request_loads_what_finished_ones_left(rank):
    world = rank(kv_offloading_size=1e-6)
    for name, prompt in {"short": PROMPT[:40], "fills_the_cache": [5] * 250, "again": PROMPT[:40]}.items():
        world.ask_for(name, prompt, 1)
        world.run()
    assert (world.loaded, world.computed) == (1, 40 + 250 + 40 % BLOCK)


def test_an_aborted_step_stores_nothing_and_leaves_no_gap(rank):
    first = rank()
    first.ask_for("a", PROMPT, 100)
    first.run(1)
    first.plan()
    first.compute(*first.steps.pop(), cut=True)
    first.cut()
    assert first.count_stored() == 64 // BLOCK
    first.run(1)
    assert first.computed == len(PROMPT), "it kept its blocks"
    assert rank().take_over(first, "a") == 101 % BLOCK


def test_blocks_that_a_shard_did_not_write_are_stored_again(rank):
    first = rank()
    first.ask_for("a", PROMPT, 100)
    first.scheduler.connector.write_blocks = lambda copies: False
    first.run(1)
    assert first.count_stored() == 0
    first.scheduler.connector.write_blocks = pool_connector.store_blocks
    first.run(1)
    assert rank().take_over(first, "a") == 101 % BLOCK


def record_writes(world):
    """Return a list that receives the number of blocks in each write."""
    sizes = []
    world.scheduler.connector.write_blocks = lambda copies: (
        sizes.append(len(copies)) or pool_connector.store_blocks(copies)
    )
    return sizes


@pytest.mark.parametrize(("shared", "batch", "writes"), [(0, 64, [9]), (BLOCK, 64, [7]), (0, 2, [6, 3])])
def test_a_step_writes_the_blocks_of_all_requests_together(shared, batch, writes, rank, monkeypatch):
    """Three requests start in one step, and reach the minimum length in the same later one."""
    monkeypatch.setattr(pool_saver, "BLOCKS_PER_BATCH", batch)
    first = rank(enable_prefix_caching=False)
    sizes = record_writes(first)
    for number, name in enumerate("abc"):
        first.ask_for(name, [9] * shared + [number] * (20 - shared), 100)
    first.run(MIN_TOKENS - 20 + 1)
    assert sizes == writes
    first.run(BLOCK)
    assert sizes == [*writes, 3]
    survivor = rank(enable_prefix_caching=False)
    assert [survivor.take_over(first, name) for name in "abc"] == [1, 1, 1]


@pytest.mark.parametrize("window", [None, 40])
def test_a_context_from_a_cache_is_stored_over_several_steps(window, rank, monkeypatch):
    first, second, third = (rank(window=window) for _ in range(3))
    first.ask_for("a", PROMPT, 100)
    first.run(21)
    monkeypatch.setattr(pool_saver, "CATCH_UP_BLOCKS", 1)
    sizes = record_writes(second)
    second.ask_for("a~1", list(first.requests["a"].all_token_ids), 50)
    second.run(20)
    assert len(sizes) > 2 and max(sizes) <= 2 * len(second.scheduler.kv_cache_config.kv_cache_groups)
    first.path.unlink()
    assert third.take_over(second, "a~1") <= BLOCK


def test_large_copies_extend_the_allowance_of_the_watchdog(lost, rank, monkeypatch):
    monkeypatch.setattr(reporter, "MIN_KV_COPY_BYTES_PER_S", page_bytes(attention(BLOCK)))  # a block per second
    survivor, steps = rank(), reporter.StepTracker(reporter.NullHeartbeatPage())
    connector = survivor.scheduler.connector
    steps.count_kv_load_bytes = connector.count_load_bytes
    survivor.ask_for("a~1", PROMPT, 2)

    def launch():
        survivor.plan()
        steps.on_step_launched(survivor.steps[0][0])
        return steps._transfer_s

    assert launch() == len(PROMPT) // BLOCK
    survivor.complete()
    assert launch() == 0
    with steps.storing_kv(connector.count_store_bytes()):
        assert steps._extra_s == len(PROMPT) // BLOCK


def test_a_drained_request_leaves_its_blocks(lost, rank):
    lost.scheduler.finish_requests("a", RequestStatus.FINISHED_ABORTED)
    assert rank().take_over(lost, "a") == 120 % BLOCK


def test_a_full_segment_keeps_the_start_of_a_request(rank):
    first = rank(slots=3)
    first.ask_for("a", PROMPT, 100)
    first.run(21)
    assert rank().take_over(first, "a") == 120 - 3 * BLOCK


def test_a_rank_without_a_segment_still_loads(lost, rank):
    reader = rank(slots=0)
    assert not reader.path.exists()
    assert reader.take_over(lost, "a") == 120 % BLOCK


@pytest.mark.parametrize("block", [0, 4])
def test_a_damaged_block_is_recomputed_and_those_before_it_are_loaded(block, lost, rank):
    with Segment.open(lost.path) as segment, lost.path.open("r+b") as file:
        os.pwrite(file.fileno(), b"\x7f", INDEX_OFFSET + segment.slots * ENTRY.size + block * segment.layout.part_bytes)
    assert rank().take_over(lost, "a") == 120 - block * BLOCK


def test_a_segment_that_is_deleted_after_the_lookup_is_a_miss(lost, rank):
    survivor = rank()
    survivor.ask_for("a~1", PROMPT, 1)
    survivor.plan()
    lost.path.unlink()
    survivor.complete()
    survivor.run()
    assert (survivor.loaded, survivor.computed) == (1, len(PROMPT))
    assert list(survivor.requests["a~1"].all_token_ids) == survivor.truth["a~1"]


def test_a_reset_drops_all_blocks_and_running_requests_store_theirs_again(lost, rank):
    survivor = rank(slots=0, enable_prefix_caching=False)
    assert survivor.scheduler.reset_prefix_cache(reset_connector=True)
    assert survivor.take_over(lost, "a") == 120
    lost.run(10)
    assert survivor.take_over(lost, "a") == 130 % BLOCK


@pytest.mark.parametrize("difference", [{"digest": "other"}, {"window": 40}, {"layout": "LBNHC"}], ids=str)
def test_another_model_or_layout_is_a_miss(difference, lost, rank):
    assert rank(**difference).take_over(lost, "a") == 120


IMAGE = [MultiModalFeatureSpec(None, "image", "content", PlaceholderRange(offset=0, length=2))]


@pytest.mark.parametrize(
    ("fields", "matched"),
    [
        ({}, 96),
        ({"cache_salt": "other"}, 0),
        ({"lora_request": LoRARequest("adapter", 1, "path")}, 0),
        ({"mm_features": IMAGE}, 0),
        ({"prompt_embeds": torch.ones(len(PROMPT), 4)}, 0),
        ({"sampling_params": SamplingParams(prompt_logprobs=1)}, 0),
    ],
    ids=["same", "salt", "adapter", "image", "embeddings", "prompt_logprobs"],
)
def test_a_request_with_the_same_tokens_and_other_inputs_is_a_miss(fields, matched, lost, rank):
    fields = {"sampling_params": SamplingParams(), "pooling_params": None} | fields
    request = Request("b~1", PROMPT, block_hasher=get_request_block_hasher(BLOCK, sha256), **fields)
    assert rank().scheduler.connector.get_num_new_matched_tokens(request, 0)[0] == matched


@pytest.mark.parametrize(("kind", "in_flight"), SCHEDULERS)
@pytest.mark.parametrize("window", [None, 40])
@pytest.mark.parametrize("seed", range(2))
def test_loaded_blocks_are_correct_across_aborts(kind, in_flight, window, seed, rank):
    """Two ranks in turn, with segments that are too small, so that the second one also loads the first one's blocks."""
    for world in (rank(kind=kind, seed=seed, window=window, slots=30, kv_offloading_size=1e-6) for _ in range(2)):
        world.live(in_flight)
        assert world.loaded > 5


def config_with(*flags):
    return build_deployment(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu").config


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ((), ""),
        (("--kv-offloading-size", "0.1"), ""),
        (("--prefix-caching-hash-algo", "sha256_cbor"), ""),
        (("--prefix-caching-hash-algo", "xxhash"), "PYTHONHASHSEED"),
        (("--kv-offloading-size", "0.1", "--kv-events-config", '{"enable_kv_cache_events": true}'), "offloading"),
    ],
    ids=str,
)
def test_refusals(flags, reason, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    refusal = pool_config.find_pool_refusal(config_with(*flags))
    assert reason in refusal and bool(reason) == bool(refusal)
