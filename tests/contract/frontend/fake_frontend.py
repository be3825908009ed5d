"""A stand-in for the parts of the front end that receive outputs and fail requests."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock

from vllm.config import VllmConfig
from vllm.sampling_params import RequestOutputKind, SamplingParams
from vllm.v1.engine.async_llm import AsyncLLM
from vllm.v1.engine.output_processor import OutputProcessor, RequestOutputCollector
from vllm.v1.engine.parallel_sampling import ParentRequest

from elastic_daemon.frontend.engine.failover_client import ElasticClient
from elastic_daemon.frontend.http_server import ApiServer
from elastic_daemon.frontend.process import Frontend
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.frontend_messages import FromFrontend, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend
from tests.contract.frontend.fake_engines import input_address, output_address, request

FROM_FRONTEND: Decoder[FromFrontend] = Decoder(FromFrontend)


class RequestState:
    """The request state of an `AsyncLLM`, without engines."""

    def __init__(self, directory: Path) -> None:
        self.processor = OutputProcessor(None, **{"log_stats" if VLLM.has_runner_v1 else "collect_stats": False})
        self.llm = cast(AsyncLLM, SimpleNamespace(output_processor=self.processor, logger_manager=None))
        self.client = ElasticClient(VllmConfig(), input_address(directory), output_address(directory), 1.0)

    def admit(self, request_id: str, n: int = 1, owner: int = 1) -> RequestOutputCollector:
        """Add a request with `n` choices, as `AsyncLLM` does."""
        params = SamplingParams(n=n, output_kind=RequestOutputKind.DELTA, detokenize=False)
        parent_request = request(request_id)
        parent_request.external_req_id, parent_request.sampling_params = f"external {request_id}", params
        queue = RequestOutputCollector(params.output_kind, request_id)
        if n == 1:
            self.processor.add_request(parent_request, None, None, 0, queue)
            self.client.ledger.admit(request_id, parent_request, owner)
            return queue
        parent = ParentRequest(parent_request)
        for index in range(n):
            child = request("")
            child.request_id, child.sampling_params = parent.get_child_info(index)
            child.external_req_id = parent_request.external_req_id
            self.processor.add_request(child, None, parent, index, queue)
            self.client.ledger.admit(child.request_id, child, owner)
        return queue

    @property
    def known(self) -> list[str]:
        processor = self.processor
        assert set(processor.request_states) == {rid for ids in processor.external_req_ids.values() for rid in ids}
        assert all(rid in self.client.ledger for rid in processor.request_states)
        assert len(self.client.ledger) == len(processor.request_states)
        return sorted([*processor.request_states, *processor.parent_requests])


class FakeFrontend(Frontend):
    """A front end without an HTTP server, which applies the memberships that a test gives it."""

    def __init__(self, state: RequestState, writer: asyncio.StreamWriter) -> None:
        super().__init__(cast(Deployment, None), cast(ForkFrontend, None), None)
        api = ApiServer(cast(Deployment, None), cast(ForkFrontend, None), state.client, None)
        api._llm, api._gates = state.llm, Mock(rejection_reason=lambda: None)
        api._drain_gate, api._server = Mock(close_reason=None), Mock(should_exit=False)
        api._proxy, api._has_served, api._llm.interrupt_unsent = AsyncMock(), True, Mock()
        self._client, self._api, self._writer = state.client, api, writer

    async def apply_membership(self, epoch: int, incarnation: int, draining: list[int]) -> None:
        ranks = {incarnation: 0, 2: 1}
        await self._on_membership(
            Membership(epoch, True, True, "", ranks, dict.fromkeys(ranks, ""), frozenset(draining))
        )
