"""Rejects requests that vLLM would accept, but that would crash an engine or harm other requests."""

import pickle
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
from elastic_daemon.frontend.middleware.key_isolation import get_cache_salt
from elastic_daemon.patches import sampling_params
from elastic_daemon.vllm_compat.requests.tensor_checks import find_invalid_value

MAX_ALLOWED_TOKEN_IDS, MAX_LOGIT_BIAS_TOKENS, MAX_STOP_TOKEN_IDS = 1024, 1024, 128
"""The per-request limits of model runner V2's tables. They are copied because their module imports kernels."""

MAX_PARAMS_BYTES = 512 << 10
"""The front end and a rank copy a request's sampling parameters, and consult some of them for every token."""

SEED_RANGE = 1 << 64

TRANSFER_PARAMS = ("kv_transfer_params", "ec_transfer_params")
"""Request fields that vLLM stores with `vllm_xargs`, through which a client can set them to any value."""


def validate_runner_limits(params: SamplingParams) -> None:
    """Raise VLLMValidationError for a parameter that exceeds model runner V2's tables.

    The runner would raise in the middle of a step, crashing the rank and then the one that replays the request.
    """
    stops = params.all_stop_token_ids if params.min_tokens else ()
    bad_tokens = sum(map(len, params.bad_words_token_ids or ()))
    for name, unit, count, limit in (
        ("allowed_token_ids", "tokens", len(params.allowed_token_ids or ()), MAX_ALLOWED_TOKEN_IDS),
        ("logit_bias", "tokens", len(params.logit_bias or ()), MAX_LOGIT_BIAS_TOKENS),
        ("stop_token_ids", "tokens including the model's, with min_tokens set", len(stops), MAX_STOP_TOKEN_IDS),
        ("bad_words", "tokens across all spellings", bad_tokens, envs.VLLM_MAX_BAD_WORDS_TOTAL_TOKENS),
    ):
        if count > limit:
            raise VLLMValidationError(f"{name} has {count} {unit}, but the limit is {limit}", parameter=name)


def validate_params_cost(params: SamplingParams, tokenizer: Any) -> None:
    """Raise VLLMValidationError if sampling parameters, apart from a grammar, are too large. Call this in a sandbox."""
    if tokenizer is not None:
        params.update_from_tokenizer(tokenizer)  # bad words count with their tokens
    fields = msgspec.structs.asdict(params) | {"structured_outputs": None}
    sizes = {name: len(pickle.dumps(value)) for name, value in fields.items()}
    if (size := sum(sizes.values())) > MAX_PARAMS_BYTES:
        largest = max(sizes, key=sizes.__getitem__).lstrip("_")
        raise VLLMValidationError(
            f"the sampling parameters, mostly {largest}, take {size >> 10} KiB, but the limit is "
            f"{MAX_PARAMS_BYTES >> 10} KiB"
        )


def wrap_seed(params: SamplingParams | None) -> None:
    """Wrap a seed into the runner's signed 64 bits. It can overflow when vLLM adds the choice index."""
    if params is not None and params.seed is not None:
        params.seed = (params.seed + SEED_RANGE // 2) % SEED_RANGE - SEED_RANGE // 2


def install_request_checks(processor: Any, checks: Sequence[Callable[[SamplingParams], None]]) -> None:
    """Validate requests in the input processor's `assign_request_id`, which sees each fully processed request."""
    original, dtype = processor.assign_request_id, processor.model_config.dtype
    checked = WeakIdKeyDictionary()

    def assign_request_id(request: EngineCoreRequest) -> None:
        validate_finite(request, dtype, checked)
        if request.sampling_params is not None:
            for check in checks:
                check(request.sampling_params)
        validate_encodable(request)
        request.cache_salt = get_cache_salt(request.cache_salt)
        original(request)
        if request.request_id == request.external_req_id:
            # VLLM_DISABLE_REQUEST_ID_RANDOMIZATION is set, but clients reuse ids and all API servers share one ledger.
            request.request_id += f"-{random_uuid():.8}"

    patches.apply("frontend.request_checks", processor, assign_request_id=assign_request_id)
    sampling_params.install()


def validate_transfer_params(params: SamplingParams) -> None:
    for name in TRANSFER_PARAMS:
        if not isinstance((params.extra_args or {}).get(name), Mapping | None):
            raise VLLMValidationError(f"{name} must be an object at the request's top level", parameter="vllm_xargs")


def validate_encodable(request: EngineCoreRequest) -> None:
    """Raise VLLMValidationError for values that JSON allows but msgpack cannot send to a rank."""
    stripped = msgspec.structs.replace(request, prompt_token_ids=None, prompt_is_token_ids=None, mm_features=None)
    try:
        msgspec.msgpack.encode(stripped, enc_hook=lambda _: None)
    except UnicodeEncodeError as error:
        surrogate = ascii(error.object[error.start])
        raise VLLMValidationError(f"a parameter contains {surrogate}, which is half of a surrogate pair") from error
    except OverflowError as error:
        raise VLLMValidationError("a parameter contains an integer of more than 64 bits") from error


def validate_finite(request: EngineCoreRequest, dtype: torch.dtype, checked: WeakIdKeyDictionary) -> None:
    """Raise VLLMValidationError for invalid values in prompt embeddings or processed multimodal inputs.

    `checked` remembers valid tensors, because vLLM's cache returns the same ones for every chat turn and beam.
    """
    if request.prompt_embeds is not None and (invalid := find_invalid_value(request.prompt_embeds, dtype)):
        raise VLLMValidationError(f"prompt_embeds contain {invalid}", parameter="prompt_embeds")
    for number, feature in enumerate(request.mm_features or (), start=1):
        for name, field in (feature.data or {}).items():
            for tensor in _iter_tensors(field.data):
                if tensor not in checked and (invalid := find_invalid_value(tensor, dtype)):
                    raise VLLMValidationError(
                        f"multimodal input {number} ({feature.modality}) produces {name} with {invalid}: "
                        "check the input and the request's mm_processor_kwargs"
                    )
                checked[tensor] = True


def _iter_tensors(nested: object) -> Iterator[torch.Tensor]:
    if isinstance(nested, torch.Tensor):
        yield nested
    elif isinstance(nested, list | tuple):
        for item in nested:
            yield from _iter_tensors(item)
