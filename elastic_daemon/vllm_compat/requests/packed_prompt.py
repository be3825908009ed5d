"""Keeps a prompt in a form that another rank can take over without a Python object for each token.

The front end packs the tokens once, and keeps the block hashes that the request's first rank has computed. After a
loss, the new rank copies two byte strings, where it would otherwise decode and hash each long context under the GIL.
"""

import copy
from array import array
from collections.abc import Callable, Iterable
from typing import Any, Final, Self

import msgspec
import numpy as np
from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreRequest
from vllm.v1.request import Request

TOKENS_KEY: Final = "elastic_prompt_token_ids"
HASHES_KEY: Final = "elastic_block_hashes"

MIN_LONG_TOKENS: Final = 512
"""A shorter prompt costs less to decode and hash again than to pack and report."""

BlockHasher = Callable[[Request], list[bytes]]


def pack_prompt(request: EngineCoreRequest) -> EngineCoreRequest:
    """Return the request with a long prompt as an int32 array. vLLM's caller keeps its list."""
    if not isinstance(request.prompt_token_ids, list) or len(request.prompt_token_ids) < MIN_LONG_TOKENS:
        return request
    packed = copy.copy(request)
    packed.prompt_token_ids = np.frombuffer(array("i", request.prompt_token_ids), np.int32)
    return packed


def with_extra_bytes(params: SamplingParams, key: str, data: bytes) -> SamplingParams:
    extended = copy.copy(params)
    extended.extra_args = {**(params.extra_args or {}), key: data}
    return extended


def pop_extra_bytes(params: SamplingParams | None, key: str) -> bytes:
    """Clients can set any key of `extra_args`, but JSON has no bytes."""
    if params is None or not params.extra_args or not isinstance(params.extra_args.get(key), bytes):
        return b""
    data: bytes = params.extra_args.pop(key)
    params.extra_args = params.extra_args or None
    return data


def has_known_hashes(params: SamplingParams | None) -> bool:
    return params is not None and isinstance((params.extra_args or {}).get(HASHES_KEY), bytes)


def encode_hashes(request: Request) -> bytes:
    """Call it before the request has output, so that the hashes depend on nothing else than its prompt."""
    return msgspec.msgpack.encode(request.block_hashes)


def continue_known_hashes(hasher: BlockHasher) -> BlockHasher:
    """Return a hasher that starts after the hashes that came with a request."""

    def hash_blocks(request: Request) -> list[bytes]:
        if not request.block_hashes and (known := pop_extra_bytes(request.sampling_params, HASHES_KEY)):
            request.block_hashes += msgspec.msgpack.decode(known)
        return hasher(request)

    return hash_blocks


class TokenArray(array[int]):
    """Packed tokens where vLLM 0.32 expects a list. vLLM 0.36 has such a class itself."""

    __slots__ = ()

    def __getitem__(self, index: Any) -> Any:
        item = super().__getitem__(index)
        return item.tolist() if isinstance(item, array) else item

    def __eq__(self, other: object) -> bool:
        return self.tolist() == (other.tolist() if isinstance(other, array) else other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __add__(self, other: Iterable[int]) -> list[int]:  # type: ignore[override]
        return [*self, *other]

    def __radd__(self, other: Iterable[int]) -> list[int]:
        return [*other, *self]

    def __iadd__(self, other: Iterable[int]) -> Self:
        self.extend(other)
        return self

    def copy(self) -> Self:
        return type(self)("i", self)

    __hash__ = None
