"""Finds the requests of a step whose logits are NaN or infinite. The scheduler ends them."""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from vllm.lora.layers import LogitsProcessorWithLoRA
from vllm.model_executor.layers.logits_processor import LogitsProcessor
from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput

from elastic_daemon import patches
from elastic_daemon.vllm_compat.devices import is_accelerator


class NonFiniteLogits(dict[str, int]):
    """An output's `num_nans_in_logits` when the guard has set it. vLLM's own counts only serve a metric."""


def get_non_finite_req_ids(output: ModelRunnerOutput) -> Collection[str]:
    """Return the requests with non-finite logits in a step, including those that sampled no token."""
    return output.num_nans_in_logits if isinstance(output.num_nans_in_logits, NonFiniteLogits) else ()


class LogitsGuard:
    """Sums each row of logits, because the sum is finite only if all of the row is.

    It reads the output of the model's `LogitsProcessor`, before the model or the sampler masks tokens with minus
    infinity. Draft models are not checked: the target model verifies their tokens.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self.non_finite_req_ids: Collection[str] = ()
        """Of the last step whose output was read."""
        self._in_step = self._has_logits = False
        self._sums: torch.Tensor | None = None  # by row; on CPU, only if their total is not finite
        for module in model.modules():
            is_processor = isinstance(module, LogitsProcessor | LogitsProcessorWithLoRA)
            if is_processor and patches.claim("integrity.logits_guard", module):
                module.register_forward_hook(self._on_logits)

    def begin_step(self) -> None:
        """Treat the next logits as those to sample from, and any later ones as those of prompt logprobs."""
        self._in_step, self._has_logits, self._sums = True, False, None

    def _on_logits(self, _module: torch.nn.Module, _args: Any, logits: torch.Tensor) -> None:
        if not self._in_step:
            return
        dtype = torch.float32 if logits.dtype is torch.float16 else None  # a sum in float16 would overflow
        if self._has_logits:
            logits += logits.sum(-1, keepdim=True, dtype=dtype) * 0  # a bad row becomes NaN, and so do its logprobs
        elif is_accelerator(logits.device):
            # On the step's stream, the copy arrives before the tokens. The runner clamps ids that come from NaN.
            self._sums = logits.sum(-1, dtype=dtype).to("cpu", non_blocking=True)
        elif not math.isfinite(logits.sum(dtype=dtype).item()):
            self._sums = logits.sum(-1, dtype=dtype)
            logits.nan_to_num_(0, 0, 0)  # for the sampler
        self._has_logits = True

    def end_step(self, output: Any, num_draft_tokens: Sequence[int] | None) -> Any:
        """Add the result to a runner's output, once that is ready. Each request has a row, and one per draft token."""
        sums, self._in_step = self._sums, False
        if isinstance(output, ModelRunnerOutput):
            return self._check(output, sums, num_draft_tokens)
        return _CheckedOutput(output, lambda ready: self._check(ready, sums, num_draft_tokens))

    def _check(
        self, output: ModelRunnerOutput, sums: torch.Tensor | None, num_draft_tokens: Sequence[int] | None
    ) -> ModelRunnerOutput:
        found: list[str] = []
        if sums is not None and not math.isfinite(sum(rows := sums.tolist())):
            owners = np.repeat(output.req_ids, 1 if num_draft_tokens is None else np.add(num_draft_tokens, 1)).tolist()
            found += (req_id for req_id, row in zip(owners, rows, strict=True) if not math.isfinite(row))
        if output.prompt_logprobs_dict or output.prompt_token_id_logprobs_dict:
            found += (req_id for req_id, logprobs in _iter_prompt_logprobs(output) if logprobs.isnan().any())
        self.non_finite_req_ids = found
        if found:
            output.num_nans_in_logits = NonFiniteLogits.fromkeys(found, 1)
        return output


def _iter_prompt_logprobs(output: ModelRunnerOutput) -> Iterator[tuple[str, torch.Tensor]]:
    yield from ((req_id, top.logprobs) for req_id, top in output.prompt_logprobs_dict.items() if top is not None)
    yield from output.prompt_token_id_logprobs_dict.items()


class _CheckedOutput(AsyncModelRunnerOutput):
    def __init__(self, output: AsyncModelRunnerOutput, check: Callable[[ModelRunnerOutput], ModelRunnerOutput]) -> None:
        self._output, self._check = output, check

    def get_output(self) -> ModelRunnerOutput:
        return self._check(self._output.get_output())

    def get_kv_connector_output(self) -> Any:
        return self._output.get_kv_connector_output()
