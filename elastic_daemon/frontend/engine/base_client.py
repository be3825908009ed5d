"""What both of our clients of the engines have: vLLM's own, without its engines, which holds requests while nothing is
served."""

from __future__ import annotations

import asyncio
import base64
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import zmq
from vllm.config import VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest
from vllm.v1.engine.core_client import AsyncMPClient, BackgroundResources

from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.requests.admission import SharedRequestCounts
from elastic_daemon.frontend.requests.availability import Availability
from elastic_daemon.frontend.requests.observer import RequestObserver
from elastic_daemon.wire.frontend_messages import Membership

PER_RANK_CACHE_LABELS = ("block_size", "kv_cache_size_tokens", "kv_cache_max_concurrency")
"""What a rank says of its own KV cache, by the names of vLLM's labels."""


def decode_ready_response(ready: str) -> dict[str, Any]:
    """What a rank has said of itself, from its entry in `Membership.ready`."""
    said: dict[str, Any] = msgspec.msgpack.decode(base64.b64decode(ready))
    return said


class BaseEngineClient(AsyncMPClient):
    def __init__(
        self,
        config: VllmConfig,
        hold_timeout_s: float,
        context: zmq.Context[Any],
        shared_counts: SharedRequestCounts | None = None,
    ) -> None:
        """`waiting`: as `Queue` wants it."""
        # Not MPClient.__init__: it starts engines, waits for a fixed set of them and ends with the first that dies.
        self.vllm_config = config
        self._renderer = None
        self._effective_attention_block_sizes: set[int | None] = set()
        self._kv_event_sources: dict[Any, Any] = {}
        self._kv_cache_groups: list[Any] = []
        self.resources = BackgroundResources(ctx=context)
        self._finalizer = weakref.finalize(self, self.resources)
        self.engines_running = False
        self.engine_ranks_managed = list(range(config.parallel_config.elastic_ep_max_dp_size))
        self.outputs_queue: asyncio.Queue[EngineCoreOutputs | Exception] = asyncio.Queue()
        self.availability = Availability(hold_timeout_s)
        self.shared_counts = shared_counts
        self.observer = RequestObserver(shared_counts)
        self._membership = Membership(0, False, True, "starting", {}, {})
        self.on_add_failed: Callable[[str], None] = lambda request_id: None
        """Called when a request is rejected, or cancelled while it is held. AsyncLLM has registered it by then, and
        would otherwise count it against its limits forever."""

    @property
    def membership(self) -> Membership:
        return self._membership

    @property
    def num_held(self) -> int:
        """Requests that wait here, and on no rank."""
        return self.availability.num_held

    @property
    def load(self) -> GroupLoad:
        raise NotImplementedError

    def _set_membership(self, membership: Membership) -> None:
        """Go by it from now on, and by what its new ranks say of themselves."""
        for incarnation in membership.ranks.keys() - self._membership.ranks.keys():
            self._kv_cache_groups = []  # or vLLM 0.36 wants them alike: a rank on fewer GPUs may have other blocks
            self._apply_ready_response(base64.b64decode(membership.ready_responses[incarnation]))
        self._membership = membership
        self.availability.on_membership(membership)
        self.observer.queue.dequeue_rate.set_serving(membership.serving, time.monotonic())

    async def _queue_until_serving(self, request_id: str) -> None:
        """Raises NotServed."""
        self.observer.queue.add(request_id)
        try:
            await self.availability.wait_until_serving()
        except BaseException:
            self.observer.queue.remove([request_id])
            raise

    async def add_request_async(self, request: EngineCoreRequest) -> None:
        try:
            await self._add_request(request)
        except BaseException:
            self.on_add_failed(request.request_id)
            raise

    async def _add_request(self, request: EngineCoreRequest) -> None:
        raise NotImplementedError

    def abort_nowait(self, request_ids: list[str]) -> None:
        """Nobody waits for these any more."""
        raise NotImplementedError

    async def add_lora_async(self, lora_request: LoRARequest) -> bool:
        """Called as the application is made, which may be before there are ranks. Each has all adapters in memory."""
        return True

    def get_kv_event_sources(self) -> dict[int, Any]:
        """Of the members, by their numbers. vLLM goes by the places in which ranks have started, and forgets none."""
        members = self._membership
        sources = {
            rank: decode_ready_response(members.ready_responses[incarnation]).get("kv_events_config")
            for incarnation, rank in members.ranks.items()
        }
        return {rank: source for rank, source in sources.items() if source is not None}

    def cache_config_labels(self) -> Iterator[dict[str, str]]:
        """The members' KV caches, as labels. As in vLLM, `num_gpu_blocks` is of all together; its own sum has those of
        all ranks that there ever were."""
        members = self._membership
        said = {
            rank: decode_ready_response(members.ready_responses[incarnation])
            for incarnation, rank in members.ranks.items()
        }
        alike = self.vllm_config.cache_config.metrics_info()
        alike["num_gpu_blocks"] = str(sum(own["num_gpu_blocks"] for own in said.values()))
        for rank, own in sorted(said.items()):
            yield alike | {name: str(own.get(name)) for name in PER_RANK_CACHE_LABELS} | {"engine": str(rank)}

    async def get_supported_tasks_async(self) -> tuple[str, ...]:
        return ("generate",)
