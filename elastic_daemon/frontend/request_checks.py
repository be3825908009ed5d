"""Requests that vLLM accepts, and an engine would end on, are refused before anything is kept of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreRequest

OBJECTS = ("kv_transfer_params", "ec_transfer_params")
"""Fields of a request that vLLM keeps among its `vllm_xargs`, where a client may write anything under these names."""


def check_requests(processor: Any, checks: Sequence[Callable[[SamplingParams], None]]) -> None:
    """vLLM's input processor gives a request its id when it has read all of it."""
    give_id = processor.assign_request_id

    def assign_request_id(request: EngineCoreRequest) -> None:
        if request.sampling_params is not None:
            for check in checks:
                check(request.sampling_params)
        give_id(request)

    processor.assign_request_id = assign_request_id


def require_objects(params: SamplingParams) -> None:
    """Raises VLLMValidationError."""
    for name in OBJECTS:
        if not isinstance((params.extra_args or {}).get(name), Mapping | None):
            raise VLLMValidationError(f"{name} has to be an object, and a field of the request", parameter="vllm_xargs")
