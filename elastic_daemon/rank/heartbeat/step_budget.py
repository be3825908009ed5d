"""How long a healthy device may take for a step, so that nobody takes its rank for one that hangs.

Attention grows with the tokens of a step times their context. The first long prompt of a day may take a hundred times
as long as all steps that the watchdog has learnt from, on each rank that it comes to. So may the first step with
many rows of logits, each as long as the vocabulary, and the first after a loss, in which all requests are new to the
worker.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from vllm import envs
from vllm.config import ModelConfig, ParallelConfig, VllmConfig
from vllm.v1.core.sched.output import SchedulerOutput

from elastic_daemon.vllm_compat.rank_plan import get_rank_plan

MAX_LAYERS_BETWEEN_COLLECTIVES = 4
"""Layers of a model between two collectives, at most: some begin with three dense ones."""
MIN_DEVICE_FLOPS = {"cpu": 5e9, "cuda": 1e14}
"""A core that others want too, and a tenth of what an H100 can do in bfloat16."""
PER_LOGIT_S = {"cpu": 5e-7, "cuda": 2e-9}
"""To penalize, sort and rank one logit. A core that others wanted too took half of that; a GPU's is an estimate."""
PER_INPUT_TOKEN_S = 2e-6
"""For the host to hand a worker one token of a request that is new to it. A slow core took an eighth of that, and four
times as long with followers. To look the token up in the prefix cache takes as long as the former."""
PER_REQUEST_PAIR_S = 2e-6
"""For each pair of requests, when all are aborted one by one: vLLM makes its queue anew each time. With priorities a
slow core took a tenth of that."""
GC_PER_TOKEN_S = 5e-8
"""For Python to look for garbage among the tokens of requests, also of those that wait. A core took half of that."""
PER_LORA_WEIGHT_S = 3e-8
"""For the host to copy, convert and scale one weight of an adapter, on GPUs too. A slow core took a third of that."""
PER_MM_INPUT_S = 1.0
"""Counted in each layer for a picture or video, however small. Its encoder runs before the first."""
PATCHES_PER_MM_TOKEN = 4
"""Of a picture, for each of its tokens. In an encoder each attends to all others, and at once, however a prompt is cut
into steps."""
MAX_HEAD_SIZE = 256
"""vLLM names the latent vector as the head of latent attention, but prompts are computed with plain heads, unless
batches are to be invariant."""


def _layer_flops(model: ModelConfig, parallel: ParallelConfig) -> tuple[float, float]:
    """For a token, and for each that it attends to."""
    weights = 12 * model.get_hidden_size() ** 2 / parallel.tensor_parallel_size  # as in a dense layer
    head = model.get_head_size() if envs.VLLM_BATCH_INVARIANT else min(model.get_head_size(), MAX_HEAD_SIZE)
    return 2 * weights, 4 * model.get_num_attention_heads(parallel) * head


def _count_draft_layers(config: VllmConfig) -> float:
    """The model that drafts, in layers of the one that serves."""
    speculative = config.speculative_config
    if speculative is None or speculative.method == "ngram":
        return 0.0
    drafting = speculative.draft_model_config
    its = _layer_flops(drafting, speculative.draft_parallel_config)
    served = _layer_flops(config.model_config, config.parallel_config)
    return drafting.get_total_num_hidden_layers() * max(a / b for a, b in zip(its, served, strict=True) if b)


@dataclass(frozen=True)
class StepCostModel:
    """In one of the `layers`: `token_s` for each token, and `attention_pair_s` for each that it attends to. Behind
    them: `logit_row_s` for each row of logits. Before them: `lora_load_s` to load an adapter, by its name.

    `stretch`: the most layers between two collectives. Both counts have all of a model that drafts, which may be dense.
    """

    num_layers: float = 0
    token_s: float = 0.0
    attention_pair_s: float = 0.0
    logit_row_s: float = 0.0
    lora_load_s: Mapping[str, float] = field(default_factory=dict)
    layers_between_collectives: float = MAX_LAYERS_BETWEEN_COLLECTIVES

    @classmethod
    def from_config(cls, config: VllmConfig) -> StepCostModel:
        model, device = config.model_config, config.device_config.device_type
        flops = MIN_DEVICE_FLOPS[device]
        token_s, pair_s = (one / flops for one in _layer_flops(model, config.parallel_config))
        row_s = model.get_vocab_size() * (2 * model.get_hidden_size() / flops + PER_LOGIT_S[device])
        adapters = get_rank_plan(config).adapters if config.lora_config else ()
        adapter_s = {
            one.name: PER_LORA_WEIGHT_S * sum(tensor.numel() for tensor in one.tensors.values()) for one in adapters
        }
        drafting = _count_draft_layers(config)
        layers = model.get_total_num_hidden_layers() + drafting
        return cls(layers, token_s, pair_s, row_s, adapter_s, MAX_LAYERS_BETWEEN_COLLECTIVES + drafting)

    @staticmethod
    def estimate_input_prep_s(step: SchedulerOutput) -> float:
        """Of what is computed already: a step has room for few requests of which nothing is. And of the tokens that
        requests list, which may be all of the vocabulary with runner V1."""
        sampling = filter(None, (new.sampling_params for new in step.scheduled_new_reqs))
        listed = sum(len(one.allowed_token_ids or ()) + len(one.logit_bias or ()) for one in sampling)
        return PER_INPUT_TOKEN_S * (listed + sum(new.num_computed_tokens for new in step.scheduled_new_reqs))

    @staticmethod
    def estimate_scheduling_s(num_requests: int, num_tokens: int) -> float:
        """For the scheduler to admit, preempt or end all that it has. Requests that share a prefix each go through all
        blocks of it, so that neither a step's budget of tokens nor the size of the KV cache bounds this."""
        return PER_INPUT_TOKEN_S * num_tokens + PER_REQUEST_PAIR_S * num_requests**2

    def estimate_decode_layer_s(self, step: SchedulerOutput) -> float:
        """A layer of a step without prompts. Requests that share a prefix each attend to all of it, so that the size
        of the KV cache does not bound this. Asked in each step, and therefore cheaper than `estimate_layer_s`."""
        context = sum(step.scheduled_cached_reqs.num_computed_tokens) / len(step.num_scheduled_tokens)
        return step.total_num_scheduled_tokens * (self.token_s + context * self.attention_pair_s)

    def estimate_encoder_layer_s(self, sizes: Iterable[int]) -> float:
        """Attention in pictures of so many tokens, in a layer. The model's layers stand in for the encoder's."""
        return sum((PATCHES_PER_MM_TOKEN * tokens) ** 2 for tokens in sizes) * self.attention_pair_s

    def estimate_layer_s(self, step: SchedulerOutput) -> float:
        cached = step.scheduled_cached_reqs
        contexts = dict(zip(cached.req_ids, cached.num_computed_tokens, strict=True))
        contexts.update((new.req_id, new.num_computed_tokens) for new in step.scheduled_new_reqs)
        pairs = sum(count * (contexts.get(name, 0) + count / 2) for name, count in step.num_scheduled_tokens.items())
        pictures = sum(map(len, step.scheduled_encoder_inputs.values()))
        return (
            step.total_num_scheduled_tokens * self.token_s + pairs * self.attention_pair_s + pictures * PER_MM_INPUT_S
        )

    def estimate_step_s(self, step: SchedulerOutput) -> float:
        """All of a step, for a follower. Only the core knows which prompts are scored, and how large pictures are."""
        if step.scheduled_encoder_inputs:
            return math.inf
        return (
            self.num_layers * self.estimate_layer_s(step)
            + self.estimate_input_prep_s(step)
            + step.total_num_scheduled_tokens * self.logit_row_s
        )
