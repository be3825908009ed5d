"""Recurrent states in the prefix cache under aborted steps, with vLLM's scheduler and checksums in place of a model.

A state is a checksum of all tokens so far, so the state that a request starts from can be checked.
"""

import zlib
from types import SimpleNamespace

import pytest
import torch
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1.core.kv_cache_utils import KVCacheBlockCopy, get_request_block_hasher
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager
from vllm.v1.worker import utils

from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.rank.worker.base import ElasticWorker
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params, restore_output_tokens
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.engine.moving_blocks import World, continue_tokens
from tests.contract.rank.engine.scheduler_parts import attention, cache, page_bytes, recurrent, sliding
from tests.contract.rank.installed import has

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK, BLOCKS = 16, 90
INVALID = -1


def state_of(tokens):
    return zlib.crc32(bytes(tokens))


class RecurrentWorld(World):
    block = BLOCK

    def __init__(self, kind, seed, within_steps, unit=BLOCK):
        """`within_steps` lets the layer checkpoint its state inside a prompt. `unit` is the prefix match unit."""
        super().__init__(seed, [])
        self.within_steps, self.unit = within_steps, unit
        config = self.config(kind)
        config.cache_config.num_gpu_blocks, config.cache_config.mamba_cache_mode = BLOCKS, "align"
        layers = attention(BLOCK)
        checkpoints = {"num_prefill_checkpoint_blocks": 1, "prefill_checkpoint_alignment": 1} if within_steps else {}
        kv_config = cache(BLOCKS, layers, recurrent(BLOCK, page_bytes(layers), **checkpoints))
        kv_config.prefix_cache_retention_interval = config.cache_config.prefix_cache_retention_interval
        self.scheduler = kind(config, kv_config, StructuredOutputManager(config), BLOCK, hash_block_size=unit)
        self.cache = torch.full((BLOCKS,), INVALID)
        self.keys = torch.full((BLOCKS, BLOCK), INVALID)  # the attention layer's cache, which holds the token ids

    def ask(self, name):
        """Add requests in pairs from one conversation, for the same turn or the next. Some are resumed."""
        if len(self.requests) % 2 == 0:
            self.conversation = continue_tokens([self.random.randrange(100) for _ in range(10)], 120)
            self.known = self.random.randrange(20, 90)
        delivered = self.known + self.random.randrange(4)
        prompt = self.random.choice((delivered, self.random.randrange(10, delivered)))
        self.admit(name, self.conversation[: delivered + self.random.randrange(1, 30)], prompt, delivered)

    def admit(self, name, truth, prompt, delivered):
        """Add a request whose prompt is `truth[:prompt]`, and whose client has everything up to `delivered`."""
        self.truth[name] = truth
        params = SamplingParams(max_tokens=len(truth) - prompt, ignore_eos=True)
        params = make_resume_params(params, truth[prompt:delivered])
        hasher = get_request_block_hasher(self.unit, sha256)
        request = self.requests[name] = Request(name, truth[:prompt], params, None, block_hasher=hasher)
        restore_output_tokens(request)
        self.scheduler.add_request(request)

    def compute(self, step, parts, *, cut=False):
        def write(block, tokens):
            self.cache[block] = INVALID if cut else state_of(tokens)

        copies = step.kv_cache_block_copies or ()
        sources, targets = [copy.src_block_id for copy in copies], [copy.dst_block_id for copy in copies]
        self.cache[targets], self.keys[targets] = self.cache[sources], self.keys[sources]  # all at once
        for part in parts.values():
            keys = self.keys[part.blocks[0]].flatten()
            keys[part.start : part.end] = INVALID if cut else torch.tensor(part.tokens[part.start : part.end])
            self.keys[part.blocks[0]] = keys.view(-1, BLOCK)
        for part in parts.values():
            if part.start and not cut:
                assert self.keys[part.blocks[0]].flatten()[: part.start].tolist() == part.tokens[: part.start]
                result = self.cache[part.blocks[1][(part.start - 1) // self.block]]
                assert result == state_of(part.tokens[: part.start]), f"the state after {part.start} tokens"
        within = self.states_within(step, parts) if self.within_steps else {}
        for name, part in parts.items():
            write(part.blocks[1][(part.end - 1) // self.block], part.tokens[: part.end])
            if name in within:
                offset, block = within[name]
                write(block, part.tokens[: part.start + offset])

    def states_within(self, step, parts):
        """Return, by request, the offset in the step and the block of its state checkpoint."""
        if has(V0_36):
            return (step.mamba_prefill_checkpoints or {}).get(1, {})
        from vllm.model_executor.layers.mamba.checkpoint import compute_mamba_prefill_checkpoints

        result, last = {}, (self.unit, 0) if has(V0_36) else (False, self.unit)
        for name, part in parts.items():
            lengths = [part.end], [part.end - part.start]
            (offset,), (index,) = compute_mamba_prefill_checkpoints(*lengths, self.unit, self.block, 1, *last)
            if offset:
                result[name] = offset, part.blocks[1][index]
        return result


@pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
@pytest.mark.parametrize("within_steps", [False, True])
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.slow
def test_requests_start_from_the_right_state_after_aborts(kind, in_flight, within_steps, seed):
    RecurrentWorld(kind, seed, within_steps).live(in_flight)


@pytest.mark.parametrize("keys_evicted", [False, True])
def test_partial_hit_waits_until_the_block_is_written(keys_evicted):
    """Two requests with a cached prompt migrate here at once.

    The first copies or recomputes the prompt's last block, which the cache then offers to the second.
    """
    world, truth = RecurrentWorld(ElasticScheduler, 0, False, unit=4), continue_tokens(list(range(38)), 20)

    def finish():
        while world.scheduler.requests:
            world.plan()
            world.complete()

    world.admit("earlier", truth[:39], 38, 38)
    finish()
    if keys_evicted:
        result, _, _ = world.scheduler.kv_cache_manager.get_computed_blocks(world.requests["earlier"])
        world.scheduler.kv_cache_manager.evict_blocks({result.blocks[0][-1].block_id})
        world.keys[result.blocks[0][-1].block_id] = INVALID
    for name in ("first", "second"):
        world.admit(name, truth, 38, 50)
    finish()
    assert [list(world.requests[name].all_token_ids) for name in ("first", "second")] == [truth, truth]


def test_migrated_request_on_a_partial_hit_caches_no_wrong_state():
    """The hit ends at 20, the prompt just after 32, and the first step could reach 53."""
    world, truth = RecurrentWorld(ElasticScheduler, 0, True, unit=4), continue_tokens(list(range(10)), 46)
    for name, prompt, delivered in (("earlier", 22, 22), ("moved", 33, 53), ("later", 33, 33)):
        world.admit(name, truth[: delivered + 3], prompt, delivered)
        while world.scheduler.requests:
            world.plan()
            world.complete()
    assert list(world.requests["later"].all_token_ids) == truth[:36]


@pytest.mark.parametrize(("window", "together"), [(4, False), (2 * BLOCK, True)])
def test_hit_on_convolution_inputs_waits_until_they_are_written(window, together):
    """Inkling caches them as a short window. Attention need not wait, because it reads after all writes."""
    if has(V0_36):
        pytest.skip("since vLLM 0.36, a layer requests this wait itself")
    world = RecurrentWorld(ElasticScheduler, 0, False)
    config = world.config(ElasticScheduler)
    config.cache_config.num_gpu_blocks = BLOCKS
    kv_config = cache(BLOCKS, attention(BLOCK), sliding(BLOCK, window))
    world.scheduler = ElasticScheduler(config, kv_config, StructuredOutputManager(config), BLOCK)
    for name in ("first", "second"):
        world.admit(name, continue_tokens(list(range(38)), 5), 38, 38)
    world.plan()
    assert ("second" in world.steps[0][1]) == together
    if not together:
        world.plan()
    assert world.steps[-1][1]["second"].start == 2 * BLOCK, "the request still gets the hit"


def test_block_copy_covers_the_whole_block(monkeypatch):
    """A recurrent state is smaller than the keys and values that share its memory."""
    memory = torch.arange(2 * 4 * 8.0).view(2, 4, 8)  # layers, blocks, elements

    class WithCaches:
        def initialize_from_config(self, _):
            self.model_runner = SimpleNamespace(kv_caches=[memory[0, :, :3], memory[0], memory[1]])

    class Worker(ElasticWorker, WithCaches):
        pass

    worker = Worker()
    worker.initialize_from_config(None)
    monkeypatch.setattr(utils, "async_tensor_h2d", torch.as_tensor)
    utils.copy_kv_cache_blocks_inplace(worker.model_runner.kv_caches, 4, [KVCacheBlockCopy(1, 2)])
    assert torch.equal(memory[:, 2], memory[:, 1])
