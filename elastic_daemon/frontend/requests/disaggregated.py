"""Disaggregated prefill: decides whether a request may read KV blocks from a prefill server.

The prefill server silently frees blocks once they were read or their lease has expired. So only one attempt of one
request may read them, and only within the lease. All others recompute the prompt.
"""

import time
from collections.abc import Mapping
from http import HTTPStatus
from itertools import groupby
from typing import Annotated, Any

import msgspec
import structlog
from vllm.exceptions import GracefulHTTPError
from vllm.v1.engine import EngineCoreRequest

from elastic_daemon.frontend.middleware.hold_gate import ARRIVAL_TIME
from elastic_daemon.vllm_compat.requests.resume_request import without_remote_blocks

log = structlog.get_logger(__name__)

CLAIM_TTL_S = 120.0
"""How long claimed blocks are remembered. A duplicate request normally follows at once."""

MIN_IMAGE_TOKENS = 4
"""The smallest image has this many consecutive placeholders. A single one can occur in plain text."""

ParallelSize = Annotated[int, msgspec.Meta(ge=1, le=1024)]


class KVTransferParams(msgspec.Struct, frozen=True):
    """The fields of `kv_transfer_params` that vLLM reads. Other values in them would crash an engine."""

    remote_engine_id: str
    remote_request_id: str
    remote_host: str
    remote_port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    remote_block_ids: list[list[Annotated[int, msgspec.Meta(ge=0)]]]
    tp_size: ParallelSize
    dcp_size: ParallelSize = 1
    pp_size: ParallelSize = 1
    remote_num_tokens: int | None = None
    remote_blocks_expiry_time: float | None = None
    remote_lease_extension: float | None = None
    remote_registration_generation: int = 0


class InvalidTransferParamsError(GracefulHTTPError):
    def __init__(self, reason: str) -> None:
        super().__init__(f"kv_transfer_params: {reason}", HTTPStatus.BAD_REQUEST)


class RemotePrefillGuard:
    """Validates each request's `kv_transfer_params` before a rank receives it.

    `lease_s` is how long remote blocks are guaranteed to exist. `is_producer` is whether other servers may read our
    blocks. `placeholder_ids` are the multimodal placeholder tokens.
    """

    def __init__(
        self, lease_s: float, *, is_producer: bool = False, placeholder_ids: frozenset[int] = frozenset()
    ) -> None:
        self._lease_s, self._is_producer, self._placeholder_ids = lease_s, is_producer, placeholder_ids
        self._claimed: dict[tuple[str, str], float] = {}

    def validate(self, request: EngineCoreRequest) -> None:
        """Raise InvalidTransferParamsError, or drop remote blocks that are unsafe to read."""
        transfer = _get_transfer_params(request)
        if transfer.get("do_remote_decode") and not self._is_producer:
            raise InvalidTransferParamsError("do_remote_decode is not supported by a server with the role kv_consumer")
        if transfer.get("do_remote_prefill") and self._lacks_mm_inputs(request, transfer):
            raise InvalidTransferParamsError(
                "the prompt has multimodal placeholders, but the request has no multimodal inputs. Send them to the "
                "decode server too, because it recomputes the prompt after a fault"
            )
        if transfer.get("do_remote_prefill") and (reason := self._try_claim(transfer)):
            log.warning("remote_blocks_abandoned", request=request.request_id, reason=reason)
            request.sampling_params = without_remote_blocks(request.sampling_params)

    def claim_for_release(self, request: EngineCoreRequest) -> bool:
        """Claim a rejected request's blocks, and return whether a rank should have them freed."""
        try:
            return self._try_claim(_get_transfer_params(request)) is None
        except InvalidTransferParamsError:
            return False

    def _lacks_mm_inputs(self, request: EngineCoreRequest, transfer: Mapping[str, Any]) -> bool:
        if request.mm_features:
            return False
        if transfer.get("mrope_position_delta"):
            return True
        prompt = () if request.prompt_token_ids is None else request.prompt_token_ids  # may be an array
        if self._placeholder_ids.isdisjoint(prompt):
            return False
        return any(
            token in self._placeholder_ids and len(list(run)) >= MIN_IMAGE_TOKENS for token, run in groupby(prompt)
        )

    def _try_claim(self, transfer: Mapping[str, Any]) -> str | None:
        """Claim the blocks for a single read. Return None on success, or why they must not be read."""
        if not transfer.get("remote_block_ids"):
            return "the request names no remote blocks"
        try:
            blocks = msgspec.convert(transfer, KVTransferParams)
        except msgspec.ValidationError as error:
            raise InvalidTransferParamsError(str(error)) from error
        now = time.monotonic()
        while self._claimed and (oldest := next(iter(self._claimed.items())))[1] < now - CLAIM_TTL_S:
            del self._claimed[oldest[0]]
        key = blocks.remote_engine_id, blocks.remote_request_id
        if now - ARRIVAL_TIME.get(now) > self._lease_s:
            return "the request waited longer than the lease"
        if key in self._claimed:
            return "another request has claimed the blocks"
        self._claimed[key] = now
        return None


def _get_transfer_params(request: EngineCoreRequest) -> Mapping[str, Any]:
    params = request.sampling_params
    transfer = ((params.extra_args if params is not None else None) or {}).get("kv_transfer_params") or {}
    if not isinstance(transfer, Mapping):
        raise InvalidTransferParamsError("the value must be an object")
    return transfer
