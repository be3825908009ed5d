"""The embedding of a rank of several processes on CPU, without a compiler.

vLLM has torch compile the few comparisons that tell which tokens a process has. That takes as long as all the rest of a
small model's start, each time that a rank comes back.
"""

from __future__ import annotations

import inspect

from vllm.model_executor.layers import vocab_parallel_embedding as embedding


def mask_tokens_eagerly() -> None:
    """In this process. Idempotent."""
    embedding.get_masked_input_and_mask = inspect.unwrap(embedding.get_masked_input_and_mask)
