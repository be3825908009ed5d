"""What a rank's weights leave for requests, and the step size and context that fit. `plan` and `serve` both use it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from elastic_daemon.checkpoint.size.compressed_kv_cache import CompressedKvCacheSize, is_compressed
from elastic_daemon.checkpoint.size.kv_cache import KvCacheSize, estimate_kv_cache, stores_fp8_kv
from elastic_daemon.checkpoint.size.moe_workspace import (
    DEFAULT_BATCHED_TOKENS,
    MAX_WORKSPACE_FRACTION,
    MIN_BATCHED_TOKENS,
    MoeWorkspace,
)
from elastic_daemon.checkpoint.size.traits import WHOLE_MEDIA_TOKENS, attends_to_whole_media

GIB: Final = 1 << 30

RESERVED_BYTES, MAX_RESERVED_FRACTION = 3 * GIB, 0.05
"""Assumed per GPU for other activations, CUDA graphs and NCCL, whose groups take about 1 GiB each."""

MIN_MODEL_LEN: Final = 4096
"""The model's own length is not reduced further."""

USEFUL_MODEL_LEN: Final = 32768
"""Unless it is asked to, `plan` gives up no more context than this for redundancy. It is also the context of a model
whose KV cache has an unknown size."""

CONTEXT_HEADROOM: Final = 1.05
"""Requests that must fit if `plan` chooses the context. vLLM does not start with less than one, and this is an
estimate."""

LONG_MODEL_LEN: Final = 131072
"""A longer context is not worth steps below `USEFUL_STEP_TOKENS`, which slow the prefill of every request."""

USEFUL_STEP_TOKENS: Final = 2048
"""Steps are smaller only if the daemon would warn about their workspace, or for a context up to `LONG_MODEL_LEN`."""

MIN_GROUP_STEP_TOKENS: Final = 16384
"""No context is worth steps below `USEFUL_STEP_TOKENS` that have fewer tokens than this on all ranks together."""

WORKSPACE_FRACTION: Final = 0.25
"""Steps above `USEFUL_STEP_TOKENS` are halved while their workspace takes more of what the weights leave."""


@dataclass(frozen=True)
class Workload:
    """The sizes that requests depend on. None means unknown, or for `batched_tokens` that the plan chooses it."""

    workspace: MoeWorkspace | None
    kv_cache: KvCacheSize | CompressedKvCacheSize | None
    has_16_bit_kv: bool
    max_model_len: int | None
    batched_tokens: int | None
    min_batched_tokens: int
    steps_in_flight: int

    @classmethod
    def from_config(
        cls, config: dict[str, Any], ranks: int, shards: int, kv_value_bytes: int | None, max_model_len: int | None
    ) -> Workload:
        """`config` is normalized. Without `kv_value_bytes`, the checkpoint decides the type of the KV cache."""
        value_bytes = kv_value_bytes or (1 if stores_fp8_kv(config) else 2)
        return cls(
            workspace=MoeWorkspace.from_config(config, ranks),
            kv_cache=estimate_kv_cache(config, shards, value_bytes),
            has_16_bit_kv=value_bytes == 2 and not is_compressed(config),
            max_model_len=max_model_len,
            batched_tokens=None,
            min_batched_tokens=WHOLE_MEDIA_TOKENS if attends_to_whole_media(config) else MIN_BATCHED_TOKENS,
            steps_in_flight=2 if shards == 1 else 1,  # TP ranks schedule synchronously
        )


@dataclass(frozen=True)
class RankCapacity:
    """Bytes are per GPU. `requests` of `max_model_len` fit in a rank's KV cache, as in vLLM's own startup log."""

    batched_tokens: int
    is_batch_reduced: bool
    workspace_bytes: float
    kv_cache_bytes: float
    requests: float | None
    max_model_len: int | None

    @property
    def fits(self) -> bool:
        return self.kv_cache_bytes > 0 and (self.requests is None or self.requests >= 1)

    def count_tokens(self, ranks: int) -> int | None:
        return None if self.requests is None else ranks * int(self.requests * (self.max_model_len or 0))

    def count_requests(self, ranks: int) -> int | None:
        return None if self.requests is None else ranks * int(self.requests)  # a request cannot span ranks


def _largest_step(left_bytes: float, gpu_bytes: float, workload: Workload) -> int:
    """Return the user's step size, or else the largest one about which the daemon does not warn."""
    default, workspace = default_batched_tokens(gpu_bytes), workload.workspace
    reduced = workspace.reduce_tokens_to_fit(default, MAX_WORKSPACE_FRACTION * left_bytes) if workspace else None
    return workload.batched_tokens or max(reduced or default, workload.min_batched_tokens)


def default_batched_tokens(gpu_bytes: float) -> int:
    return next(tokens for gib, tokens in DEFAULT_BATCHED_TOKENS.items() if gpu_bytes >= gib * GIB)


def estimate_capacity(
    left_bytes: float, gpu_bytes: float, workload: Workload, length: int | None, step_tokens: int
) -> RankCapacity:
    """`left_bytes` is what the weights leave on a GPU, and `length` is the context."""
    workspace_bytes = workload.workspace.bytes_for(step_tokens) if workload.workspace else 0
    cache_bytes = max(0.0, left_bytes - workspace_bytes - min(RESERVED_BYTES, MAX_RESERVED_FRACTION * gpu_bytes))
    in_flight = workload.steps_in_flight * step_tokens
    requests = cache_bytes / workload.kv_cache.bytes_for(length, in_flight) if workload.kv_cache and length else None
    is_reduced = workload.batched_tokens is None and step_tokens < default_batched_tokens(gpu_bytes)
    return RankCapacity(step_tokens, is_reduced, workspace_bytes, cache_bytes, requests, length)


def choose_capacity(
    left_bytes: float, gpu_bytes: float, workload: Workload, ranks: int, may_shorten: bool = False
) -> RankCapacity:
    """Choose the steps, and then the longest context that they allow. If none fits, neither does the result."""

    def first_that_fits(sizes: Iterator[tuple[int | None, int]]) -> RankCapacity:
        needed = CONTEXT_HEADROOM if may_shorten else 1
        for length, tokens in sizes:
            capacity = estimate_capacity(left_bytes, gpu_bytes, workload, length, tokens)
            if capacity.fits and (capacity.requests is None or capacity.requests >= needed):
                break
        return capacity

    def list_step_sizes(length: int | None) -> Iterator[int]:
        tokens = _largest_step(left_bytes, gpu_bytes, workload)
        lowest: float = USEFUL_STEP_TOKENS
        if not may_shorten or (length or 0) <= LONG_MODEL_LEN:
            lowest = min(lowest, MIN_GROUP_STEP_TOKENS / ranks)
        while workload.batched_tokens is None and tokens > max(lowest, workload.min_batched_tokens):
            workspace_bytes = workload.workspace.bytes_for(tokens) if workload.workspace else 0
            if tokens <= USEFUL_STEP_TOKENS or workspace_bytes <= WORKSPACE_FRACTION * left_bytes:
                yield tokens
            tokens //= 2
        yield tokens

    lengths = list(_list_lengths(workload, may_shorten))
    step = first_that_fits((length, tokens) for length in lengths for tokens in list_step_sizes(length)).batched_tokens
    return first_that_fits((length, step) for length in lengths)


def _list_lengths(workload: Workload, may_shorten: bool) -> Iterator[int | None]:
    length = workload.max_model_len
    if length and may_shorten and workload.kv_cache is None:
        length = min(length, USEFUL_MODEL_LEN)
    yield length
    while length and may_shorten and length > MIN_MODEL_LEN:
        yield (length := 2 ** ((length - 1).bit_length() - 1))
