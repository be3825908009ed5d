"""Requests that vLLM accepts, and that would end an engine or harm others, are refused before anything is kept.

Requests that vLLM accepts and its model runner V2 has no room for.

The runner finds that in the middle of a step, and raises. The request would end its rank, and then the one that takes
it over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch.utils.weak import WeakIdKeyDictionary
from vllm import envs
from vllm.exceptions import VLLMValidationError
from vllm.sampling_params import SamplingParams
from vllm.utils import random_uuid
from vllm.v1.engine import EngineCoreRequest

from elastic_daemon import patches
from elastic_daemon.vllm_compat.tensor_checks import find_invalid_value

MAX_ALLOWED_TOKEN_IDS, MAX_LOGIT_BIAS_TOKENS, MAX_STOP_TOKEN_IDS = 1024, 1024, 128
"""Of one request, in the runner's tables. The module that has these numbers imports its kernels."""

SEED_RANGE = 1 << 64


def validate_runner_limits(params: SamplingParams) -> None:
    """Raises VLLMValidationError, with the parameter that is too long."""
    stops = params.all_stop_token_ids if params.min_tokens else ()
    bad_tokens = sum(map(len, params.bad_words_token_ids or ()))
    for name, counted, tokens, most in (
        ("allowed_token_ids", "tokens", len(params.allowed_token_ids or ()), MAX_ALLOWED_TOKEN_IDS),
        ("logit_bias", "tokens", len(params.logit_bias or ()), MAX_LOGIT_BIAS_TOKENS),
        ("stop_token_ids", "tokens with those of the model, for min_tokens", len(stops), MAX_STOP_TOKEN_IDS),
        ("bad_words", "tokens in all their spellings", bad_tokens, envs.VLLM_MAX_BAD_WORDS_TOTAL_TOKENS),
    ):
        if tokens > most:
            raise VLLMValidationError(f"{name} has {tokens} {counted}, and at most {most} are served", parameter=name)


def wrap_seed(params: SamplingParams | None) -> None:
    """Of one choice. vLLM has added its number to the client's seed, and the runner keeps 64 bits with a sign."""
    if params is not None and params.seed is not None:
        params.seed = (params.seed + SEED_RANGE // 2) % SEED_RANGE - SEED_RANGE // 2


TRANSFER_PARAMS = ("kv_transfer_params", "ec_transfer_params")
"""Fields of a request that vLLM keeps among its `vllm_xargs`, where a client may write anything under these names."""


def install_request_checks(processor: Any, checks: Sequence[Callable[[SamplingParams], None]]) -> None:
    """vLLM's input processor gives a request its id when it has read all of it. `checks`: of its parameters."""
    give_id, dtype = processor.assign_request_id, processor.model_config.dtype
    checked = WeakIdKeyDictionary()

    def assign_request_id(request: EngineCoreRequest) -> None:
        validate_finite(request, dtype, checked)
        if request.sampling_params is not None:
            for check in checks:
                check(request.sampling_params)
        validate_encodable(request)
        give_id(request)
        if request.request_id == request.external_req_id:
            # By VLLM_DISABLE_REQUEST_ID_RANDOMIZATION. Clients repeat ids, and all API servers share one ledger.
            request.request_id += f"-{random_uuid():.8}"

    patches.apply("frontend.request_checks", processor, assign_request_id=assign_request_id)


def validate_transfer_params(params: SamplingParams) -> None:
    """Raises VLLMValidationError."""
    for name in TRANSFER_PARAMS:
        if not isinstance((params.extra_args or {}).get(name), Mapping | None):
            raise VLLMValidationError(f"{name} has to be an object, and a field of the request", parameter="vllm_xargs")


def validate_encodable(request: EngineCoreRequest) -> None:
    """JSON has room for more than a message to a rank. Raises VLLMValidationError."""
    written = msgspec.structs.replace(request, prompt_token_ids=None, prompt_is_token_ids=None, mm_features=None)
    try:
        msgspec.msgpack.encode(written, enc_hook=lambda _: None)
    except UnicodeEncodeError as error:
        half = ascii(error.object[error.start])
        raise VLLMValidationError(f"a parameter has {half}, half of a surrogate pair: send whole characters") from error
    except OverflowError as error:
        raise VLLMValidationError("a parameter has an integer of more than 64 bits") from error


def validate_finite(request: EngineCoreRequest, dtype: torch.dtype, checked: WeakIdKeyDictionary) -> None:
    """Of embeddings, and of what vLLM has made of pictures and sounds. Raises VLLMValidationError.

    `checked`: tensors that have passed. vLLM's cache brings the same ones with each turn of a chat, and each beam.
    """
    if request.prompt_embeds is not None and (flaw := find_invalid_value(request.prompt_embeds, dtype)):
        raise VLLMValidationError(f"prompt_embeds have {flaw}", parameter="prompt_embeds")
    for number, feature in enumerate(request.mm_features or (), start=1):
        for name, field in (feature.data or {}).items():
            for tensor in _iter_tensors(field.data):
                if tensor not in checked and (flaw := find_invalid_value(tensor, dtype)):
                    raise VLLMValidationError(
                        f"input {number} of the prompt ({feature.modality}) gives {name} with {flaw}: "
                        "check it, and the request's mm_processor_kwargs"
                    )
                checked[tensor] = True


def _iter_tensors(nested: object) -> Iterator[torch.Tensor]:
    if isinstance(nested, torch.Tensor):
        yield nested
    elif isinstance(nested, list | tuple):
        for one in nested:
            yield from _iter_tensors(one)
