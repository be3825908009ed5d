"""Simulated ranks with the logits guard, one for each cache that can hold KV blocks."""

import pytest
from vllm.v1.engine import FinishReason

from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.rank.integrity.logits_guard import NonFiniteLogits
from elastic_daemon.rank.integrity.tainted_blocks import get_tainted_block_ids
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.wire.engine_ids import NON_FINITE_LOGITS
from tests.contract.rank.engine.moving_blocks import HALF_DONE
from tests.contract.rank.engine.pool_world import PoolWorld
from tests.contract.vllm_compat.offloading_world import OffloadingWorld

SCHEDULERS = pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
PROMPT = [5 + index % 7 for index in range(60)]
ZEROED = 0x56  # no valid entry, unlike 0


class Guarded:
    """Adds a worker's part to a `World`: it zeroes blocks, and reports the requests in `non_finite`."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.non_finite, self.ended, self.zeroed, self.computed = set(), [], set(), 0
        self.generation = 0
        self.scheduler.set_cache_generation(0)
        update = self.scheduler.update_from_output

        def update_from_output(step, output):
            output.num_nans_in_logits = NonFiniteLogits.fromkeys(self.non_finite & set(output.req_ids), 1)
            return update(step, output)

        self.scheduler.update_from_output = update_from_output

    def compute(self, step, parts, *, cut=False):
        self.worker.handle_preemptions(step.kv_connector_metadata)
        self.cache[list(get_tainted_block_ids(step))] = ZEROED
        self.zeroed.update(get_tainted_block_ids(step))
        self.computed += step.total_num_scheduled_tokens
        return super().compute(step, parts, cut=cut)

    def on_outputs(self, outputs):
        super().on_outputs(outputs)
        for output in (output for message in outputs.values() for output in message.outputs):
            if output.stop_reason == NON_FINITE_LOGITS:
                assert (output.finish_reason, output.new_token_ids) == (FinishReason.ERROR, [])
                name = output.request_id
                self.ended.append(name)
                del self.truth[name][self.requests[name].num_tokens :]

    def change_generation(self):
        self.cut()
        self.generation += 1
        assert self.scheduler.set_cache_generation(self.generation)
        self.spoil()

    def spoil(self):
        self.cache.fill_(HALF_DONE)

    def count_computed(self, name, *, skip_caches=False):
        """Run `PROMPT` for one token, and return how many of its tokens were not loaded or cached."""
        before = self.computed
        self.ask_for(name, PROMPT, 1)
        self.requests[name].sampling_params.skip_reading_prefix_cache = skip_caches
        VLLM.refresh_prefix_cache_limit(self.requests[name])
        while self.scheduler.has_requests():
            self.step()
        return self.computed - before


class Pooled(Guarded, PoolWorld):
    def before_update(self):
        self.scheduler.connector.on_step_completed(self.non_finite)


class Offloading(Guarded, OffloadingWorld):
    pass
