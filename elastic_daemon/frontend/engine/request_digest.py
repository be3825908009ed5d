"""Recognizes a request that a client sends again."""

import copy

import msgspec
import numpy as np
from vllm.v1.engine import EngineCoreRequest
from xxhash import xxh3_128

from elastic_daemon.node.expert_copies.files import as_bytes
from elastic_daemon.vllm_compat.requests.request_group import get_group

OWN_PREFIX = "elastic_"


def digest_request(request: EngineCoreRequest) -> bytes:
    """Return a digest of what a rank computes, without ids, times and the place of the request."""
    is_grouped = get_group(request.sampling_params) is not None  # the prompt may be innocent on its own
    if (params := copy.copy(request.sampling_params)) is not None:
        params.extra_args = {
            key: value for key, value in (params.extra_args or {}).items() if not key.startswith(OWN_PREFIX)
        }
        params.output_kind = None  # some clients repeat a failed stream without streaming
    media = [feature.identifier for feature in request.mm_features or ()]
    adapter = request.lora_request and request.lora_request.lora_path
    digest = xxh3_128(msgspec.msgpack.encode((params, media, adapter, is_grouped), enc_hook=repr, order="sorted"))
    if request.prompt_token_ids is not None:  # a list or an array
        digest.update(np.asarray(request.prompt_token_ids, np.int32).tobytes())
    if request.prompt_embeds is not None:
        digest.update(as_bytes(request.prompt_embeds).numpy().data)
    return digest.digest()
