"""The base of both engine clients: vLLM's `AsyncMPClient` without engine management, and with request holding."""

import asyncio
import base64
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
import zmq
from vllm.config import VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.engine import EngineCoreOutputs, EngineCoreRequest
from vllm.v1.engine.core_client import AsyncMPClient, BackgroundResources

from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.requests.admission import SharedRequestCounts, get_current_request, is_in_http_request
from elastic_daemon.frontend.requests.availability import Availability
from elastic_daemon.frontend.requests.cost import wait_for_time_slice
from elastic_daemon.frontend.requests.observer import RequestObserver
from elastic_daemon.vllm_compat.requests.request_group import set_group
from elastic_daemon.wire.frontend_messages import Membership

PER_RANK_CACHE_LABELS = ("block_size", "kv_cache_size_tokens", "kv_cache_max_concurrency")
"""The labels of vLLM's cache gauge that can differ between ranks."""


def decode_ready_response(ready: str) -> dict[str, Any]:
    """Decode a rank's entry in `Membership.ready_responses`."""
    return msgspec.msgpack.decode(base64.b64decode(ready), type=dict)


@dataclass(slots=True)
class LastRank:
    """The rank that has sent a request's latest output, or -1."""

    rank: int = -1


class BaseEngineClient(AsyncMPClient):
    def __init__(
        self,
        config: VllmConfig,
        hold_timeout_s: float,
        context: zmq.Context[Any],
        shared_counts: SharedRequestCounts | None = None,
    ) -> None:
        # Skip MPClient.__init__: it starts a fixed set of engines, waits for them, and fails when the first one dies.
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
        self.last_ranks: dict[str, LastRank] = {}
        """Kept up to date for the requests that their owners add here."""
        self.finished_choices: set[str] = set()
        """vLLM submits all choices of a resumed request. These had finished before, and are dropped."""
        self.on_add_failed: Callable[[str], None] = lambda request_id: None
        """Called when a request is rejected, or cancelled while it is held. AsyncLLM has registered it by then, and
        would otherwise count it against its limits forever."""
        self.on_rank_added: Callable[[dict[str, Any]], None] = lambda ready: None
        """Called with the ready response of each new rank, before that rank gets requests."""

    @property
    def membership(self) -> Membership:
        return self._membership

    @property
    def num_held(self) -> int:
        """The number of requests that wait here without a rank."""
        return self.availability.num_held

    @property
    def load(self) -> GroupLoad:
        raise NotImplementedError

    @property
    def stalled_s(self) -> float:
        """As in `GroupLoad`, but current and cheap."""
        raise NotImplementedError

    def _set_membership(self, membership: Membership) -> None:
        for incarnation in membership.ranks.keys() - self._membership.ranks.keys():
            self._kv_cache_groups = []  # vLLM 0.36 requires equal groups, but a rank on fewer GPUs may differ
            self._apply_ready_response(base64.b64decode(ready := membership.ready_responses[incarnation]))
            if ready:
                self.on_rank_added(decode_ready_response(ready))
        self._membership = membership
        self.availability.on_membership(membership)
        self.observer.queue.dequeue_rate.set_serving(membership.serving, time.monotonic())

    async def _queue_until_serving(self, request_id: str) -> None:
        """Queue a request and wait until the group serves. Raise NotServedError if it does not."""
        self.observer.queue.add(request_id)
        try:
            await self.availability.wait_until_serving()
        except BaseException:
            self.observer.queue.remove([request_id])
            raise

    async def add_request_async(self, request: EngineCoreRequest) -> None:
        if request.request_id in self.finished_choices:
            self.finished_choices.remove(request.request_id)
            return self.observer.queue.skip(1)
        if is_in_http_request():  # otherwise, an API server has set the group
            set_group(request.sampling_params, get_current_request().group)
        try:
            await wait_for_time_slice()
            await self._add_request(request)
        except BaseException:
            self.on_add_failed(request.request_id)
            raise

    async def get_output_async(self) -> EngineCoreOutputs:
        step = await super().get_output_async()
        if last_ranks := self.last_ranks:
            for output in step.outputs:
                if (last := last_ranks.get(output.request_id)) is not None:
                    last.rank = step.engine_index
        return step

    async def _add_request(self, request: EngineCoreRequest) -> None:
        raise NotImplementedError

    def abort_nowait(self, request_ids: list[str]) -> None:
        """Abort requests without waiting for the engines."""
        raise NotImplementedError

    async def add_lora_async(self, lora_request: LoRARequest) -> bool:
        """Do nothing: ranks load adapters when requests need them. vLLM calls this at startup, before any rank."""
        return True

    def get_kv_event_sources(self) -> dict[int, Any]:
        """Return the current ranks' KV event configs. vLLM keys them by startup position, and never removes any."""
        sources = {rank: ready.get("kv_events_config") for rank, ready in self._decode_ready_responses().items()}
        return {rank: source for rank, source in sources.items() if source is not None}

    def cache_config_labels(self) -> Iterator[dict[str, str]]:
        """Yield the cache gauge's labels for each current rank.

        As in vLLM, `num_gpu_blocks` is the total of all ranks, but vLLM's own sum includes ranks that have died. The
        ranks' values take precedence, because some defaults depend on the GPU.
        """
        responses = self._decode_ready_responses()
        common = self.vllm_config.cache_config.metrics_info()
        total = sum(ready["num_gpu_blocks"] for ready in responses.values())
        for rank, ready in sorted(responses.items()):
            labels = common | (ready.get("cache_config_info") or {})
            labels |= {name: str(ready.get(name)) for name in PER_RANK_CACHE_LABELS}
            yield labels | {"num_gpu_blocks": str(total), "engine": str(rank)}

    def _decode_ready_responses(self) -> dict[int, dict[str, Any]]:
        ranks, responses = self._membership.ranks, self._membership.ready_responses
        return {rank: decode_ready_response(responses[incarnation]) for incarnation, rank in ranks.items()}

    async def get_supported_tasks_async(self) -> tuple[str, ...]:
        return ("generate",)
