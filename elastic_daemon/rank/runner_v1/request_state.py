"""The token ids of a request, in model runner V1. Model runner V2 takes all from the scheduler and needs nothing.

The runner would not know the output of a resumed request. And where a prompt has embeddings, penalties and drafts would
read what an earlier request has left in that row of the batch, or a mark that is no token of the model.
"""

from __future__ import annotations

from vllm.v1.worker import gpu_model_runner
from vllm.v1.worker.gpu_input_batch import CachedRequestState

from elastic_daemon.vllm_compat.resume import resumed_output

EMBEDDED = 0
"""The token that vLLM's scheduler has in the place of an embedding."""


class ResumableRequestState(CachedRequestState):
    """Worker-side request state that starts with the output tokens of its request."""

    prompt_token_ids: list[int] | None
    prompt_is_token_ids: list[bool] | None
    output_token_ids: list[int]

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.output_token_ids:
            self.output_token_ids = resumed_output(self.sampling_params)
        if self.prompt_token_ids is None:
            self.prompt_token_ids = [EMBEDDED] * self.num_prompt_tokens
            self.prompt_is_token_ids = [False] * self.num_prompt_tokens
        elif self.prompt_is_token_ids is not None:
            places = zip(self.prompt_token_ids, self.prompt_is_token_ids, strict=True)
            self.prompt_token_ids = [token if is_token else EMBEDDED for token, is_token in places]


def enable_resume() -> None:
    """Make the runner build `ResumableRequestState`. Idempotent."""
    gpu_model_runner.CachedRequestState = ResumableRequestState
