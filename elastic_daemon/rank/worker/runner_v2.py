"""vLLM's model runner V2 with a changing group and expert placement. It requires Triton."""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.sample.ops.topk_topp_sampler import register_top_k_top_p_warmups
from vllm.v1.worker.gpu.model_runner import GPUModelRunner
from vllm.v1.worker.gpu.spec_decode.speculator import DraftModelSpeculator

from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.cuda_graphs.manager import ElasticCudaGraphManager
from elastic_daemon.rank.integrity.logits_guard import LogitsGuard
from elastic_daemon.rank.integrity.tainted_blocks import get_tainted_block_ids, zero_blocks
from elastic_daemon.rank.worker.base import ElasticModelRunner
from elastic_daemon.rank.worker.speculators import patch_speculator


class ElasticRunnerV2(ElasticModelRunner, GPUModelRunner):
    logits_guard: LogitsGuard

    @property
    def _has_draft_model(self) -> bool:
        return isinstance(self.speculator, DraftModelSpeculator)

    def load_model(
        self, *_: Any, weights_allocation_context: AbstractContextManager[Any] | None = None, **__: Any
    ) -> None:
        """Load the models. The runner must enter the allocation context for weights itself."""
        with weights_allocation_context or nullcontext():
            self._load_models()

    def _load_models(self) -> None:
        with self.jit_warmup_registry.activate():
            model = self.load_elastic_model()
            if self.parallel_config.enable_eplb and self.device.type == "cuda":
                register_top_k_top_p_warmups()  # these kernels are specialized on the batch size, which a loss changes
        if self._has_draft_model:
            patch_speculator(self.speculator, self.vllm_config, self._load_draft_model)
        with override_attrs(self.parallel_config, enable_eplb=False):  # ElasticEplbState replaces vLLM's EPLB
            super().load_model(model=model)
        self.init_expert_state()
        self.logits_guard = LogitsGuard(model)
        self.eplb._has_registered_models = True
        if self._has_draft_model:
            self.speculator.set_eplb_state(self.eplb_state)

    def capture_model(self, **kwargs: Any) -> int:
        if isinstance(self.cudagraph_manager, ElasticCudaGraphManager):
            self.cudagraph_manager.drop_step_state = self._step_state.reset
        return int(super().capture_model(**kwargs))

    def update_requests(self, step: SchedulerOutput) -> None:
        """Zero tainted blocks, once their pending offloads are done."""
        if tainted := get_tainted_block_ids(step):
            if has_kv_transfer_group():
                get_kv_transfer_group().handle_preemptions(step.kv_connector_metadata)
            zero_blocks(self.kv_caches, self.kv_cache_config.num_blocks, tainted)
        super().update_requests(step)

    def sample_tokens(self, grammar_output: Any) -> Any:
        """Delay the output until drafting is done, which vLLM does not wait for.

        Drafting has collectives and writes to the same blocks, so the step can still be aborted until then.
        """
        step, guard = self.execute_model_state, self.logits_guard
        guard.begin_step()
        output = super().sample_tokens(grammar_output)
        if output is not None and self._has_draft_model and self.parallel_config.enable_eplb:
            self.output_copy_stream.wait_stream(self.main_stream)
            output.copy_event.record(self.output_copy_stream)
        if step is None:
            return output
        return guard.end_step(output, step.input_batch.num_draft_tokens_per_req)

    def sample(self, *args: Any, **kwargs: Any) -> Any:
        """Clamp sampled ids to the vocabulary, because an already queued step may look them up.

        NaN logits can yield an invalid id, which would destroy the CUDA context. They come from aborted steps, or
        from the model itself.
        """
        sampled = super().sample(*args, **kwargs)
        sampled[0].sampled_token_ids.clamp_(0, self.vocab_size - 1)
        return sampled

    def set_dp_rank(self, group_rank: int) -> None:
        self.release_group_resources()  # restart the capture schedule, which must match that of the new peers
        if self._has_draft_model:
            self.speculator.dp_size, self.speculator.dp_rank = self.parallel_config.data_parallel_size, group_rank

    def release_group_resources(self) -> None:
        if isinstance(self.cudagraph_manager, ElasticCudaGraphManager):
            self.cudagraph_manager.release_epoch_graphs()

    def _clear_request_state(self) -> None:
        self.execute_model_state = None
        self.kv_connector.set_disabled(False)  # an aborted dummy step leaves it disabled
        for request in list(self.req_states.req_id_to_index):
            self._remove_request(request)
