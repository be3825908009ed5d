"""Prompts that another server has prefilled: which of its blocks a request may have read.

That server gives blocks away once somebody has read them, or nobody has asked for them for a while, and tells nobody.
So only one attempt of one request may read them, and only soon. All others compute their prompts.
"""

from __future__ import annotations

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
from elastic_daemon.vllm_compat.resume_request import without_remote_blocks

log = structlog.get_logger(__name__)

CLAIM_TTL_S = 120.0
"""How long blocks that were to be read are known. Whoever asks for them again does so at once, as a rule."""

MIN_IMAGE_TOKENS = 4
"""So many placeholders in a row has the smallest picture. A text may well speak of one."""

ParallelSize = Annotated[int, msgspec.Meta(ge=1, le=1024)]


class KVTransferParams(msgspec.Struct, frozen=True):
    """What vLLM reads of `kv_transfer_params`. An engine that finds something else there ends."""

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
    """Judges each request before a rank gets it. `lease_s`: how long blocks are there for certain. `prefills`: whether
    other servers may read those of our ranks. `placeholders`: tokens that stand for a part of a picture."""

    def __init__(
        self, lease_s: float, *, is_producer: bool = False, placeholder_ids: frozenset[int] = frozenset()
    ) -> None:
        self._lease_s, self._is_producer, self._placeholder_ids = lease_s, is_producer, placeholder_ids
        self._claimed: dict[tuple[str, str], float] = {}

    def validate(self, request: EngineCoreRequest) -> None:
        """Raises BadTransfer."""
        transfer = _get_transfer_params(request)
        if transfer.get("do_remote_decode") and not self._is_producer:
            raise InvalidTransferParamsError(
                "do_remote_decode: this server has the role kv_consumer, and prefills for no other one"
            )
        if transfer.get("do_remote_prefill") and self._lacks_mm_inputs(request, transfer):
            raise InvalidTransferParamsError(
                "the prompt stands for pictures or sounds that this request does not have: send them to the server "
                "that decodes too, since it computes the prompt again after a fault"
            )
        if transfer.get("do_remote_prefill") and (reason := self._try_claim(transfer)):
            log.warning("remote_blocks_given_up", request=request.request_id, reason=reason)
            request.sampling_params = without_remote_blocks(request.sampling_params)

    def claim_for_release(self, request: EngineCoreRequest) -> bool:
        """Whether a request that was refused leaves blocks, which a rank can have freed."""
        try:
            return self._try_claim(_get_transfer_params(request)) is None
        except InvalidTransferParamsError:
            return False

    def _lacks_mm_inputs(self, request: EngineCoreRequest, transfer: Mapping[str, Any]) -> bool:
        if request.mm_features:
            return False
        if transfer.get("mrope_position_delta"):
            return True
        prompt = request.prompt_token_ids or ()
        if self._placeholder_ids.isdisjoint(prompt):
            return False
        return any(
            token in self._placeholder_ids and len(list(run)) >= MIN_IMAGE_TOKENS for token, run in groupby(prompt)
        )

    def _try_claim(self, transfer: Mapping[str, Any]) -> str | None:
        """Why these blocks must not be read. None: they may be, once."""
        if not transfer.get("remote_block_ids"):
            return "it names none"
        try:
            blocks = msgspec.convert(transfer, KVTransferParams)
        except msgspec.ValidationError as error:
            raise InvalidTransferParamsError(str(error)) from error
        now = time.monotonic()
        while self._claimed and (oldest := next(iter(self._claimed.items())))[1] < now - CLAIM_TTL_S:
            del self._claimed[oldest[0]]
        name = blocks.remote_engine_id, blocks.remote_request_id
        if now - ARRIVAL_TIME.get(now) > self._lease_s:
            return "it waited for too long"
        if name in self._claimed:
            return "another one has them"
        self._claimed[name] = now
        return None


def _get_transfer_params(request: EngineCoreRequest) -> Mapping[str, Any]:
    params = request.sampling_params
    transfer = ((params.extra_args if params is not None else None) or {}).get("kv_transfer_params") or {}
    if not isinstance(transfer, Mapping):
        raise InvalidTransferParamsError("it has to be an object")
    return transfer
