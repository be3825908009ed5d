"""Request replay, sampling and speculative decoding in model runner V1. Import it only with vLLM 0.32."""

import contextlib
import inspect
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import torch
from vllm.compilation.backends import set_model_tag
from vllm.config import VllmConfig
from vllm.v1.outputs import LogprobsTensors
from vllm.v1.sample import rejection_sampler, thinking_budget_state
from vllm.v1.sample import sampler as sampler_module
from vllm.v1.sample.logits_processor.builtin import process_dict_updates
from vllm.v1.sample.logits_processor.interface import BatchUpdate
from vllm.v1.spec_decode.llm_base_proposer import SpecDecodeBaseProposer
from vllm.v1.spec_decode.utils import PADDING_SLOT_ID
from vllm.v1.worker import gpu_model_runner
from vllm.v1.worker.gpu_input_batch import CachedRequestState

from elastic_daemon import patches
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.vllm_compat.config.speculative import DraftModelLoader, build_draft_config
from elastic_daemon.vllm_compat.requests.resume_request import get_resume_tokens

EMBEDDING_PLACEHOLDER = 0
"""The token id that vLLM's scheduler uses in place of a prompt embedding."""


def install() -> None:
    """Call it before the model runner is built."""
    patches.apply("runner_v1.request_state", gpu_model_runner, CachedRequestState=ResumableRequestState)
    patches.apply("runner_v1.thinking_budget", thinking_budget_state, ThinkingBudgetStateHolder=ResumableThinkingBudget)
    patches.wrap("runner_v1.eager_token_ranks", sampler_module, batched_count_greater_than=inspect.unwrap)


class ResumableRequestState(CachedRequestState):
    """Worker-side request state that starts with the output of a replayed request."""

    prompt_token_ids: list[int] | None
    prompt_is_token_ids: list[bool] | None
    output_token_ids: list[int]

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.output_token_ids:
            self.output_token_ids = get_resume_tokens(self.sampling_params)
        if self.prompt_token_ids is None:
            self.prompt_token_ids = [EMBEDDING_PLACEHOLDER] * self.num_prompt_tokens
            self.prompt_is_token_ids = [False] * self.num_prompt_tokens
        elif self.prompt_is_token_ids is not None:
            prompt = zip(self.prompt_token_ids, self.prompt_is_token_ids, strict=True)
            self.prompt_token_ids = [token if is_token else EMBEDDING_PLACEHOLDER for token, is_token in prompt]


class ResumableThinkingBudget(thinking_budget_state.ThinkingBudgetStateHolder):
    def sync_batch(self, batch_update: BatchUpdate | None) -> None:
        """vLLM would pass the budget of a finished request to another request that moves into its row."""
        if batch_update is not None:
            super().sync_batch(replace(batch_update, moved=()))
            process_dict_updates(self._state, replace(batch_update, added=(), removed=()), lambda *_: None)

    def _update_think_state(self, state: dict[str, Any]) -> None:
        """Replay earlier output in stages. Given all of it at once, vLLM would count from the last start marker instead
        of the first, and would restart a partly emitted end marker."""
        if not state.get("caught_up"):
            output, drafts = state["output_tok_ids"], state["spec_token_ids"]
            for length in turning_points(output, self.think_start_token_ids, self.think_end_token_ids):
                state.update(output_tok_ids=output[:length], spec_token_ids=[], force_index=[])
                super()._update_think_state(state)
            state.update(caught_up=True, output_tok_ids=output, spec_token_ids=drafts, force_index=[])
        super()._update_think_state(state)


def turning_points(output: list[int], start_marker: list[int], end_marker: list[int]) -> list[int]:
    """Return the output lengths at which the thinking state changes by more than its token count.

    vLLM searches the output at each update, so replaying every length of a long output would take minutes.
    """
    lengths = {0, *range(len(output) - len(end_marker), len(output))}
    for marker in filter(None, (start_marker, end_marker)):
        for index, token in enumerate(output):
            if token == marker[0] and output[index : index + len(marker)] == marker:
                lengths.update(range(index, index + len(marker) + 1))
    return sorted(length for length in lengths if 0 <= length < len(output))


@contextlib.contextmanager
def requested_logprobs(sampler: Any, batch: Any) -> Iterator[None]:
    """While `batch` is sampled, gather the top logprobs for all requests, then fill in `logprob_token_ids`."""
    metadata = batch.sampling_metadata
    requested: dict[int, list[int]] = metadata.logprob_token_ids
    if not requested:
        yield
        return
    original = sampler.gather_logprobs

    def gather_logprobs(logprobs: torch.Tensor, count: int, token_ids: torch.Tensor) -> LogprobsTensors:
        result: LogprobsTensors = original(logprobs, count, token_ids)
        stride = len(logprobs) // batch.num_reqs  # with draft tokens, a request has a row per candidate
        for request, tokens in requested.items():
            rows, columns = slice(request * stride, (request + 1) * stride), slice(1, 1 + len(tokens))
            ids = torch.tensor(tokens, dtype=torch.int64, device=logprobs.device)
            result.logprob_token_ids[rows, columns] = ids
            result.logprobs[rows, columns] = logprobs[rows].index_select(1, ids)
        return result

    count = max(metadata.max_num_logprobs or 0, *map(len, requested.values()))
    with (
        override_attrs(metadata, logprob_token_ids=None, max_num_logprobs=count),
        patches.applied("runner_v1.requested_logprobs", sampler, gather_logprobs=gather_logprobs),
    ):
        yield


def patch_drafter(drafter: Any, config: VllmConfig, load: DraftModelLoader) -> None:
    """If the drafter has a model, make it load the model with `load` and keep its dummy runs out of the KV cache."""
    if not isinstance(drafter, SpecDecodeBaseProposer):
        return
    parallel = config.parallel_config
    enable_eplb = parallel.enable_eplb
    prefix = "draft_model" if drafter.speculative_config.uses_draft_model() else ""
    original_dummy_run, original_slot_mapping = drafter.dummy_run, drafter._get_slot_mapping

    def get_model() -> torch.nn.Module:
        # EPLB is switched off while vLLM's runner loads. The tag is vLLM's key into its compile cache.
        with override_attrs(parallel, enable_eplb=enable_eplb), set_model_tag(prefix or "eagle_head"):
            draft_config = build_draft_config(config, drafter.speculative_config.attention_backend)
            return load(draft_config, drafter.draft_model_config, prefix)

    def padding_slots(*args: Any, **kwargs: Any) -> dict[str, torch.Tensor]:
        slots = original_slot_mapping(*args, **kwargs)
        for layer in slots.values():
            layer.fill_(PADDING_SLOT_ID)
        return slots

    def dummy_run(*args: Any, **kwargs: Any) -> None:
        with patches.applied("runner_v1.drafter_dummy_run", drafter, _get_slot_mapping=padding_slots):
            original_dummy_run(*args, **kwargs)

    patches.apply("runner_v1.drafter_loader", drafter, _get_model=get_model)
    patches.apply("runner_v1.drafter_dummy_run", drafter, dummy_run=dummy_run)


def fix_cpu_rejection_sampler() -> None:
    patches.apply("runner_v1.cpu_rejection_sampler", rejection_sampler, expand_batch_to_tokens=_expand_to_draft_tokens)
    patches.wrap(
        "runner_v1.cpu_rejection_sampler",
        rejection_sampler,
        apply_top_k_top_p=lambda original: lambda logits, k, p: original(logits, k, p) if len(logits) else logits,
        rejection_sample=_rejecting_placeholders,
    )


def _expand_to_draft_tokens(
    x: torch.Tensor, cu_num_tokens: torch.Tensor, num_tokens: int, replace_from: int = 0, replace_to: int = 0
) -> torch.Tensor:
    """Repeat each request's value in `x` once per draft token. `cu_num_tokens` holds the cumulative counts."""
    counts = cu_num_tokens.diff(prepend=cu_num_tokens.new_zeros(1))
    return x.masked_fill(x == replace_from, replace_to).repeat_interleave(counts, output_size=num_tokens)


def _rejecting_placeholders(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    def rejection_sample(draft_token_ids: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        generate = rejection_sampler.generate_uniform_probs

        def uniform_probs(*sizes: Any) -> torch.Tensor:  # a draft token is accepted if its sample is low enough
            return generate(*sizes).masked_fill_(draft_token_ids < 0, torch.inf)

        with patches.applied(
            "runner_v1.cpu_rejection_sampler", rejection_sampler, generate_uniform_probs=uniform_probs
        ):
            return original(draft_token_ids, *args, **kwargs)

    return rejection_sample
