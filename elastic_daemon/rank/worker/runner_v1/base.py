"""What is the same for all model runners of vLLM's first generation, on any device."""

from __future__ import annotations

from typing import Any

import torch
from vllm.config import VllmConfig
from vllm.v1.core.sched.output import GrammarOutput, SchedulerOutput

from elastic_daemon.patches import runner_v1
from elastic_daemon.rank.worker.base import ElasticModelRunner
from elastic_daemon.rank.worker.runner_v1 import seeds


class ElasticRunnerV1(ElasticModelRunner):
    drafter: Any
    """Where speculative decoding is on."""
    requests: dict[str, Any]
    input_batch: Any
    sampler: Any
    discard_request_mask: Any
    enable_prompt_embeds: bool
    is_token_ids: Any
    inputs_embeds: Any
    mamba_state_idx: dict[str, int]
    """By request: in which of its blocks the running state of recurrent layers is."""

    def __init__(self, config: VllmConfig, device: torch.device) -> None:
        runner_v1.install()
        super().__init__(config, device)  # type: ignore[call-arg]  # of vLLM's GPUModelRunner

    def load_elastic_model(self) -> torch.nn.Module:
        model = super().load_elastic_model()
        if hasattr(self, "drafter"):
            runner_v1.patch_drafter(self.drafter, self.vllm_config, self._load_draft_model)
        return model

    def init_expert_state(self) -> None:
        super().init_expert_state()
        if hasattr(self, "drafter"):
            self.drafter.eplb_state = self.eplb_state

    def set_dp_rank(self, group_rank: int) -> None:
        if hasattr(self, "drafter"):
            self.drafter.dp_rank = group_rank

    def _update_states(self, scheduler_output: SchedulerOutput) -> Any:
        """A request that is new here, with output, gets its generator where it was after that."""
        new = [one.req_id for one in scheduler_output.scheduled_new_reqs if one.req_id not in self.requests]
        corrections = super()._update_states(scheduler_output)  # type: ignore[misc]  # of vLLM's GPUModelRunner
        config = self.model_config
        for state in map(self.requests.__getitem__, new):
            if state.generator is not None:
                tokens = len(state.output_token_ids)
                seeds.advance_generator(state.generator, tokens, config.get_vocab_size(), config.use_fp64_gumbel)
        return corrections

    def _preprocess(self, scheduler_output: SchedulerOutput, *arguments: Any, **options: Any) -> Any:
        """vLLM looks up only those places of a step that have no embedding yet, and adapters of the embedding count
        all places. So all are looked up, and those that had one get it back."""
        prepare = super()._preprocess  # type: ignore[misc]  # of vLLM's GPUModelRunner
        if not self.enable_prompt_embeds or self.vllm_config.lora_config is None:
            return prepare(scheduler_output, *arguments, **options)
        is_token = self.is_token_ids.np[: scheduler_output.total_num_scheduled_tokens]
        places = (~is_token).nonzero()[0].tolist()
        given = self.inputs_embeds.gpu[places]
        is_token[:] = True
        prepared = prepare(scheduler_output, *arguments, **options)
        self.inputs_embeds.gpu[places] = given
        return prepared

    def sample_tokens(self, grammar_output: GrammarOutput | None) -> Any:
        """vLLM samples after each part of a long prefill too, throws the token away, and turns the generator back:
        generators on CPU cannot be turned back, and raise. So none is drawn from for a token that nobody gets."""
        mask = self.discard_request_mask.np[: self.input_batch.num_reqs]
        with seeds.detach_generators(self.input_batch.generators, mask.nonzero()[0].tolist()):
            return super().sample_tokens(grammar_output)

    def _sample(self, logits: torch.Tensor | None, spec_decode_metadata: Any) -> Any:
        with runner_v1.requested_logprobs(self.sampler, self.input_batch):
            return super()._sample(logits, spec_decode_metadata)  # type: ignore[misc]  # of vLLM's GPUModelRunner

    def _clear_request_state(self) -> None:
        self.execute_model_state = self.kv_connector_output = None
        gone = SchedulerOutput.make_empty()
        gone.finished_req_ids = set(self.requests)
        self._update_states(gone)
        self.mamba_state_idx.clear()  # a request comes back under its old id, and with other blocks
        # What a step in flight was to sample, on the device and on its way to the host.
        batch = self.input_batch
        batch.prev_sampled_token_ids = batch.prev_req_id_to_index = None
        batch.sampled_token_ids_cpu = batch.async_copy_ready_event = None
        self._draft_token_ids = self._draft_token_req_ids = self._draft_probs = self._draft_prob_req_ids = None
