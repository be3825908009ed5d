"""Upper bounds for the duration of a step on a healthy device, so that a slow step is not taken for a hang.

Attention grows with a step's tokens times their context, so the first long prompt can take 100 times as long as any
step that the watchdog has seen, on every rank that it reaches. So can the first step with many rows of logits, and the
first step after a loss, in which all requests are new to the worker.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from vllm import envs
from vllm.config import ModelConfig, ParallelConfig, VllmConfig
from vllm.v1.core.sched.output import SchedulerOutput

MAX_LAYERS_BETWEEN_COLLECTIVES = 4  # some models begin with three dense layers
MIN_DEVICE_FLOPS = {"cpu": 5e9, "cuda": 1e14}  # a contended core; a tenth of an H100 in bfloat16
PER_LOGIT_S = {"cpu": 5e-7, "cuda": 2e-9}
"""Penalizing, sorting and ranking one logit. A contended core took half of this. The GPU value is an estimate."""
PER_INPUT_TOKEN_S = 2e-6
"""Passing one token of a new request to the worker, or looking it up in the prefix cache. A slow core took an eighth of
this for either, and half of it for the former with TP workers."""
PER_REQUEST_PAIR_S = 2e-6
"""Aborting requests one by one is quadratic, because vLLM rebuilds its queue each time. With the priority policy, a
slow core took a tenth of this."""
GC_PER_TOKEN_S = 5e-8  # garbage collection, for each token of a running or waiting request; a core took half of this
PER_LORA_WEIGHT_S = 3e-8  # copying, converting and scaling one weight on the CPU; a slow core took a third of this
PER_MM_INPUT_S = 1.0  # per layer for each image or video, however small; its encoder runs before the first layer
PATCHES_PER_MM_TOKEN = 4  # all patches of an image attend to each other in one pass, regardless of chunked prefill
MAX_HEAD_SIZE = 256
"""For MLA, vLLM reports the latent size as the head size, but prefill uses plain heads unless it is batch invariant."""


def _layer_flops(model: ModelConfig, parallel: ParallelConfig) -> tuple[float, float]:
    """Return the FLOPs of one layer per token, and per pair of a token and a context token."""
    weights = 12 * model.get_hidden_size() ** 2 / parallel.tensor_parallel_size  # as in a dense layer
    head = model.get_head_size() if envs.VLLM_BATCH_INVARIANT else min(model.get_head_size(), MAX_HEAD_SIZE)
    return 2 * weights, 4 * model.get_num_attention_heads(parallel) * head


def _count_draft_layers(config: VllmConfig) -> float:
    """Return the cost of the draft model, in layers of the target model."""
    speculative = config.speculative_config
    if speculative is None or speculative.method == "ngram":
        return 0.0
    draft = _layer_flops(speculative.draft_model_config, speculative.draft_parallel_config)
    target = _layer_flops(config.model_config, config.parallel_config)
    ratio = max(a / b for a, b in zip(draft, target, strict=True) if b)
    return speculative.draft_model_config.get_total_num_hidden_layers() * ratio


@dataclass(frozen=True)
class StepCostModel:
    """The unit costs of a model's steps. Both layer counts include the whole draft model, which may be dense."""

    num_layers: float = 0
    token_s: float = 0.0  # per layer
    attention_pair_s: float = 0.0  # per layer, for each pair of a token and a context token
    logit_row_s: float = 0.0
    lora_weight_s: float = 0.0
    layers_between_collectives: float = MAX_LAYERS_BETWEEN_COLLECTIVES

    @classmethod
    def from_config(cls, config: VllmConfig) -> StepCostModel:
        model, device = config.model_config, config.device_config.device_type
        flops = MIN_DEVICE_FLOPS[device]
        token_s, pair_s = (count / flops for count in _layer_flops(model, config.parallel_config))
        row_s = model.get_vocab_size() * (2 * model.get_hidden_size() / flops + PER_LOGIT_S[device])
        lora_s = PER_LORA_WEIGHT_S if config.lora_config else 0.0
        draft_layers = _count_draft_layers(config)
        layers = model.get_total_num_hidden_layers() + draft_layers
        return cls(layers, token_s, pair_s, row_s, lora_s, MAX_LAYERS_BETWEEN_COLLECTIVES + draft_layers)

    @staticmethod
    def estimate_input_prep_s(step: SchedulerOutput) -> float:
        """Estimate the time to add a step's new requests to the worker.

        Only computed tokens count, because a step fits few requests without any. So do the token ids in sampling
        parameters, which with runner V1 can span the vocabulary.
        """
        sampling = filter(None, (new.sampling_params for new in step.scheduled_new_reqs))
        listed = sum(len(params.allowed_token_ids or ()) + len(params.logit_bias or ()) for params in sampling)
        return PER_INPUT_TOKEN_S * (listed + sum(new.num_computed_tokens for new in step.scheduled_new_reqs))

    @staticmethod
    def estimate_scheduling_s(num_requests: int, num_tokens: int) -> float:
        """Estimate the time to admit, preempt or finish all requests.

        Neither the token budget nor the KV cache size bounds this, because each request walks a shared prefix again.
        """
        return PER_INPUT_TOKEN_S * num_tokens + PER_REQUEST_PAIR_S * num_requests**2

    def estimate_decode_layer_s(self, step: SchedulerOutput) -> float:
        """Estimate one layer of a decode step, more cheaply than `estimate_layer_s` because it runs in every step.

        The KV cache size does not bound this, because each request attends to all of a shared prefix.
        """
        context = sum(step.scheduled_cached_reqs.num_computed_tokens) / len(step.num_scheduled_tokens)
        return step.total_num_scheduled_tokens * (self.token_s + context * self.attention_pair_s)

    def estimate_encoder_layer_s(self, sizes: Iterable[int]) -> float:
        """Estimate one layer of attention over multimodal inputs. The model's layers stand in for the encoder's."""
        return sum((PATCHES_PER_MM_TOKEN * tokens) ** 2 for tokens in sizes) * self.attention_pair_s

    def estimate_layer_s(self, step: SchedulerOutput) -> float:
        cached = step.scheduled_cached_reqs
        contexts = dict(zip(cached.req_ids, cached.num_computed_tokens, strict=True))
        contexts.update((new.req_id, new.num_computed_tokens) for new in step.scheduled_new_reqs)
        pairs = sum(n * (contexts.get(req_id, 0) + n / 2) for req_id, n in step.num_scheduled_tokens.items())
        encoder_s = PER_MM_INPUT_S * sum(map(len, step.scheduled_encoder_inputs.values()))
        return step.total_num_scheduled_tokens * self.token_s + pairs * self.attention_pair_s + encoder_s

    def estimate_step_s(self, step: SchedulerOutput) -> float:
        """Estimate a whole step for a TP worker, which knows neither image sizes nor which prompts need logprobs."""
        if step.scheduled_encoder_inputs:
            return math.inf
        return (
            self.num_layers * self.estimate_layer_s(step)
            + self.estimate_input_prep_s(step)
            + step.total_num_scheduled_tokens * self.logit_row_s
        )
