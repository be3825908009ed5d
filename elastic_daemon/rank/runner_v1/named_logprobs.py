"""Logprobs of the tokens that a request names (`logprob_token_ids`), beside other requests and with drafts.

If one request of a step names tokens, vLLM's model runner V1 gives all others padding in place of their most likely
ones. With drafts it fails, which ends the rank. So its samplers are asked for the most likely tokens of all requests,
and named ones take the place of these afterwards.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from vllm.v1.outputs import LogprobsTensors

from elastic_daemon.vllm_compat.changed import changed


@contextlib.contextmanager
def named_logprobs(sampler: Any, batch: Any) -> Iterator[None]:
    """While `sampler` draws the tokens of `batch`, or checks their drafts."""
    wanted = batch.sampling_metadata
    named: dict[int, list[int]] = wanted.logprob_token_ids
    if not named:
        yield
        return
    most_likely = sampler.gather_logprobs

    def gather(logprobs: torch.Tensor, count: int, token_ids: torch.Tensor) -> LogprobsTensors:
        found: LogprobsTensors = most_likely(logprobs, count, token_ids)
        each = len(logprobs) // batch.num_reqs  # with drafts there is a row for each token that a request may get
        for request, tokens in named.items():
            rows, columns = slice(request * each, (request + 1) * each), slice(1, 1 + len(tokens))
            ids = torch.tensor(tokens, dtype=torch.int64, device=logprobs.device)
            found.logprob_token_ids[rows, columns] = ids
            found.logprobs[rows, columns] = logprobs[rows].index_select(1, ids)
        return found

    count = max(wanted.max_num_logprobs or 0, *map(len, named.values()))
    with changed(wanted, logprob_token_ids=None, max_num_logprobs=count), changed(sampler, gather_logprobs=gather):
        yield
