"""Model runner V1 on CPU."""

import contextlib
from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.v1.core.sched.output import GrammarOutput, SchedulerOutput
from vllm.v1.worker.cpu_model_runner import CPUModelRunner

from elastic_daemon.rank.integrity.logits_guard import LogitsGuard
from elastic_daemon.rank.integrity.tainted_blocks import get_tainted_block_ids, zero_blocks
from elastic_daemon.rank.worker.base import ElasticModelRunner
from elastic_daemon.rank.worker.runner_v1 import replacements, seeds
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import NoTransfers


class ElasticCPUModelRunner(ElasticModelRunner, CPUModelRunner):
    logits_guard: LogitsGuard

    def __init__(self, config: VllmConfig, device: torch.device) -> None:
        replacements.fix_cpu_rejection_sampler()
        replacements.install()
        super().__init__(config, device)

    def load_model(self, load_dummy_weights: bool = False) -> None:
        self.model = self.load_elastic_model()
        if self.lora_config is not None:
            self.model = self.load_lora_model(self.model, self.vllm_config, self.device)
        if hasattr(self, "drafter"):  # only with speculative decoding
            replacements.patch_drafter(self.drafter, self.vllm_config, self._load_draft_model)
            self.drafter.load_model(self.model)
        self._setup_eagle3_aux_hidden_state_outputs()
        self.init_expert_state()
        self.logits_guard = LogitsGuard(self._loaded_models.models[0])
        if hasattr(self, "drafter"):
            self.drafter.eplb_state = self.eplb_state

    def set_dp_rank(self, group_rank: int) -> None:
        if hasattr(self, "drafter"):
            self.drafter.dp_rank = group_rank

    def _update_states(self, scheduler_output: SchedulerOutput) -> Any:
        """Also advance the generator of a resumed request with a seed past its existing output."""
        if tainted := get_tainted_block_ids(scheduler_output):
            zero_blocks(self.kv_caches, self.kv_cache_config.num_blocks, tainted)
        new = [request.req_id for request in scheduler_output.scheduled_new_reqs if request.req_id not in self.requests]
        corrections = super()._update_states(scheduler_output)
        config = self.model_config
        for state in map(self.requests.__getitem__, new):
            if state.generator is not None:
                tokens = len(state.output_token_ids)
                seeds.advance_generator(state.generator, tokens, config.get_vocab_size(), config.use_fp64_gumbel)
        return corrections

    def execute_model(self, scheduler_output: SchedulerOutput, *args: Any, **kwargs: Any) -> Any:
        if scheduler_output.total_num_scheduled_tokens:
            self.logits_guard.begin_step()
        return super().execute_model(scheduler_output, *args, **kwargs)

    def maybe_get_kv_connector_output(self, scheduler_output: SchedulerOutput, *args: Any, **kwargs: Any) -> Any:
        """Skip the connector in the steps that load nothing from the KV pool, which are nearly all."""
        if isinstance(scheduler_output.kv_connector_metadata, NoTransfers):
            return contextlib.nullcontext()
        return super().maybe_get_kv_connector_output(scheduler_output, *args, **kwargs)

    def _preprocess(self, scheduler_output: SchedulerOutput, *args: Any, **kwargs: Any) -> Any:
        """With LoRA and prompt embeddings, embed all positions and then restore the given embeddings.

        vLLM only embeds the positions that have token ids, but embedding adapters index over all positions.
        """
        preprocess = super()._preprocess
        if not self.enable_prompt_embeds or self.vllm_config.lora_config is None:
            return preprocess(scheduler_output, *args, **kwargs)
        is_token = self.is_token_ids.np[: scheduler_output.total_num_scheduled_tokens]
        positions = (~is_token).nonzero()[0].tolist()
        embeddings = self.inputs_embeds.gpu[positions]
        is_token[:] = True
        inputs = preprocess(scheduler_output, *args, **kwargs)
        self.inputs_embeds.gpu[positions] = embeddings
        return inputs

    def sample_tokens(self, grammar_output: GrammarOutput | None) -> Any:
        """Sample without advancing the generators of requests whose token is discarded.

        vLLM also samples after each prefill chunk and then rewinds the generator, which raises on CPU.
        """
        step, mask = self.execute_model_state, self.discard_request_mask.np[: self.input_batch.num_reqs]
        with seeds.detach_generators(self.input_batch.generators, mask.nonzero()[0].tolist()):
            output = super().sample_tokens(grammar_output)
        if step is None:
            return output
        drafts = step.spec_decode_metadata
        return self.logits_guard.end_step(output, None if drafts is None else drafts.num_draft_tokens)

    def _sample(self, logits: torch.Tensor | None, spec_decode_metadata: Any) -> Any:
        with replacements.requested_logprobs(self.sampler, self.input_batch):
            return super()._sample(logits, spec_decode_metadata)

    def _clear_request_state(self) -> None:
        self.execute_model_state = self.kv_connector_output = None
        step = SchedulerOutput.make_empty()
        step.finished_req_ids = set(self.requests)
        self._update_states(step)
        self.mamba_state_idx.clear()  # a request returns with the same id but other blocks
        # Drop the sampled and draft tokens of the steps in flight.
        batch = self.input_batch
        batch.prev_sampled_token_ids = batch.prev_req_id_to_index = None
        batch.sampled_token_ids_cpu = batch.async_copy_ready_event = None
        self._draft_token_ids = self._draft_token_req_ids = self._draft_probs = self._draft_prob_req_ids = None
