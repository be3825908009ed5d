"""The engine client, connected to fake engines."""

import asyncio
import base64
from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path

import msgspec
import zmq.asyncio
from vllm.v1.engine import (
    EngineCoreReadyResponse,
)

from elastic_daemon.frontend.engine.failover_client import ElasticClient, MembershipResult
from elastic_daemon.wire.frontend_messages import Membership
from tests.contract.frontend.fake_engines import TIMEOUT_S, FakeEngine, request

A, B, C = 11, 12, 13
RANKS = {A: 0, B: 1}


@dataclass
class Harness:
    """An engine client and fake ranks."""

    directory: Path
    client: ElasticClient
    context: zmq.asyncio.Context
    epoch: int = 1
    engines: dict[int, FakeEngine] = field(default_factory=dict)

    def connect(self, *incarnations: int) -> None:
        for incarnation in incarnations:
            self.engines[incarnation] = FakeEngine(self.context, self.directory, incarnation)

    async def serve(self, ranks: dict[int, int], draining: frozenset[int] = frozenset()) -> MembershipResult:
        ready = dict.fromkeys(ranks, "")
        return await self.client.apply_membership(Membership(self.epoch, True, True, "", ranks, ready, draining))

    async def start_request(self, request_id: str, on: int, *tokens: int) -> None:
        """Add a request, assert that it goes to `on`, and deliver these tokens from there."""
        await self.client.add_request_async(request(request_id))
        assert (await self.engines[on].added()).request_id == request_id
        if tokens:
            await self.engines[on].send_tokens(request_id, *tokens)
            assert await self.delivered() == (request_id, list(tokens), False)

    async def delivered(self) -> tuple[str, list[int], bool]:
        """Return the next delivered output as (request id, tokens, finished)."""
        outputs = await asyncio.wait_for(self.client.get_output_async(), TIMEOUT_S)
        (output,) = outputs.outputs
        return output.request_id, output.new_token_ids, output.finished


def make_ready_response(size, **overrides):
    """Return an encoded ready response, with KV cache blocks of `size` unless it is None."""
    defaults = {int: 1, float: 1.0, str: "", bool: False}
    needed = (item for item in fields(EngineCoreReadyResponse) if item.default is item.default_factory is MISSING)
    response = {item.name: defaults.get(item.type) for item in needed}
    if size is not None:
        from vllm.v1.engine import KVCacheGroupMetadata

        response["kv_cache_groups"] = [KVCacheGroupMetadata(0, "mamba", size)]
    return base64.b64encode(msgspec.msgpack.encode(response | overrides)).decode()
