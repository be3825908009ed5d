"""Ending requests with an error, in vLLM's output processor: their clients hear of it, and nothing of them is kept."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import MagicMock, Mock

import pytest
from vllm import envs
from vllm.config import VllmConfig
from vllm.entrypoints.openai.responses.serving import OpenAIServingResponses
from vllm.renderers.base import BaseRenderer
from vllm.sampling_params import RequestOutputKind, SamplingParams
from vllm.utils.counter import AtomicCounter
from vllm.v1.engine import EngineCoreOutput, FinishReason
from vllm.v1.engine.async_llm import AsyncLLM
from vllm.v1.engine.input_processor import InputProcessor
from vllm.v1.engine.output_processor import OutputProcessor, RequestOutputCollector
from vllm.v1.engine.parallel_sampling import ParentRequest

from elastic_daemon.controller import protocol as p
from elastic_daemon.frontend import openai_app
from elastic_daemon.frontend.engine.client import ElasticClient
from elastic_daemon.frontend.http_server import ApiServer, exit_on_output_handler_failure
from elastic_daemon.frontend.openai_app import fail_all_requests, fail_requests
from elastic_daemon.frontend.process import Frontend
from elastic_daemon.frontend.request_errors import _ErrorReportingResponses
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.requests.ledger import MAX_DEATHS
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.frontend_messages import FromFrontend, FrontendStats, Membership, RequestsLost, RequestsMoved
from elastic_daemon.wire.zygote_messages import ForkFrontend
from tests.contract.frontend.fake_engines import input_address, output_address, request

FROM_FRONTEND: Decoder[FromFrontend] = Decoder(FromFrontend)


class Front:
    """What `AsyncLLM` has of requests, without engines."""

    def __init__(self, directory: Path) -> None:
        self.processor = OutputProcessor(None, **{"log_stats" if VLLM.has_runner_v1 else "collect_stats": False})
        self.llm = cast(AsyncLLM, SimpleNamespace(output_processor=self.processor, logger_manager=None))
        self.client = ElasticClient(VllmConfig(), input_address(directory), output_address(directory), 1.0)

    def admit(self, request_id: str, n: int = 1, owner: int = 1) -> RequestOutputCollector:
        """A request with `n` choices, as AsyncLLM admits it."""
        params = SamplingParams(n=n, output_kind=RequestOutputKind.DELTA, detokenize=False)
        whole = request(request_id)
        whole.external_req_id, whole.sampling_params = f"external {request_id}", params
        queue = RequestOutputCollector(params.output_kind, request_id)
        if n == 1:
            self.processor.add_request(whole, None, None, 0, queue)
            self.client.ledger.admit(request_id, whole, owner)
            return queue
        parent = ParentRequest(whole)
        for index in range(n):
            child = request("")
            child.request_id, child.sampling_params = parent.get_child_info(index)
            child.external_req_id = whole.external_req_id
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


@pytest.fixture
async def front(socket_dir: Path) -> AsyncIterator[Front]:
    front = Front(socket_dir)
    yield front
    front.client.shutdown()
    front.client.resources.ctx.destroy(linger=0)


async def test_only_those_named_end(front: Front) -> None:
    doomed, other = front.admit("doomed"), front.admit("other")
    assert fail_requests(front.llm, front.client, ["doomed", "gone already"], "no luck") == 1
    with pytest.raises(NotServedError, match="no luck"):
        await doomed.get()
    assert other.get_nowait() is None
    assert front.known == ["other"]


async def test_all_choices_of_a_client_end_together(front: Front) -> None:
    choices, other = front.admit("several", n=3), front.admit("other", n=2)
    assert fail_requests(front.llm, front.client, ["1_several"], "no luck") == 3
    with pytest.raises(NotServedError, match="no luck"):
        await choices.get()
    assert other.get_nowait() is None
    assert front.known == ["0_other", "1_other", "other"]


async def test_all_in_flight_end_once(front: Front) -> None:
    queues = [front.admit("one"), front.admit("several", n=2)]
    frames = set()
    assert fail_all_requests(front.llm, front.client, "too late") == 3
    for queue in queues:
        with pytest.raises(NotServedError, match="too late") as raised:
            await queue.get()
        frames.add(len(raised.traceback))
    assert len(frames) == 1, "an error that all had in common would grow with each"
    assert front.known == []
    assert fail_all_requests(front.llm, front.client, "too late") == 0, "nobody is counted twice"


@pytest.mark.parametrize(("serving", "hold"), [(True, True), (False, True), (False, False)])
async def test_who_is_held_in_vain_counts_as_refused(front: Front, serving: bool, hold: bool) -> None:
    api = ApiServer(cast(Deployment, None), cast(ForkFrontend, None), front.client)
    api._admission_gate, front.client.availability.hold_timeout_s = Mock(), 0.0
    ranks = {1: 0} if serving else {}
    await front.client.apply_membership(Membership(1, serving, hold, "no ranks", ranks, dict.fromkeys(ranks, "")))
    assert (await api._wait_until_serving() is None) == serving
    assert api.admission_stats.rejected == (0 if serving else 1)


class Answering(Frontend):
    """A front end without a server, which follows what it is told."""

    def __init__(self, front: Front, writer: asyncio.StreamWriter) -> None:
        super().__init__(cast(Deployment, None), cast(ForkFrontend, None))
        api = ApiServer(cast(Deployment, None), cast(ForkFrontend, None), front.client)
        api._llm, api._admission_gate = front.llm, Mock(rejection_reason=lambda: None)
        self._client, self._api, self._writer = front.client, api, writer

    async def follow(self, epoch: int, incarnation: int, draining: list[int]) -> None:
        ranks = {incarnation: 0, 2: 1}
        await self._on_membership(
            Membership(epoch, True, True, "", ranks, dict.fromkeys(ranks, ""), frozenset(draining))
        )


async def test_the_supervisor_hears_what_was_moved_and_what_was_given_up(front: Front) -> None:
    ours, theirs = socket.socketpair()
    _, writer = await asyncio.open_connection(sock=ours)
    reader, their_writer = await asyncio.open_connection(sock=theirs)

    async def heard() -> FromFrontend | None:
        message = FROM_FRONTEND.decode(await asyncio.wait_for(reader.readline(), 10.0))
        return await heard() if isinstance(message, FrontendStats) else message

    answering, poison = Answering(front, writer), front.admit("poison")
    for epoch in range(1, MAX_DEATHS + 2):
        await answering.follow(epoch, 1 if epoch == 1 else 100 + epoch, draining=[2])
        if epoch > MAX_DEATHS:
            assert await heard() == RequestsLost(1, "given up after 5 ranks died computing it")
        synced, moved = await heard(), await heard()
        assert isinstance(synced, p.FrontendSynced)
        assert (synced.epoch, synced.lost) == (epoch, int(epoch > MAX_DEATHS))
        assert moved == p.FrontendMoved(epoch, (2,))
    with pytest.raises(NotServedError, match="given up after 5 ranks died computing it"):
        await poison.get()
    assert front.known == []

    await answering.follow(epoch, 100 + epoch, draining=[])
    front.admit("other", owner=100 + epoch)
    await answering.follow(epoch, 100 + epoch, draining=[100 + epoch])
    assert await heard() == RequestsMoved(0, 1), "and no `FrontendSynced` in between"
    assert await heard() == p.FrontendMoved(epoch, (100 + epoch,))
    writer.close()
    their_writer.close()


@pytest.mark.parametrize("after_a_loss", [False, True])
async def test_no_client_waits_for_a_request_that_could_not_be_sent(front, after_a_loss, monkeypatch):
    def encode(_):
        raise MemoryError

    answering = Answering(front, Mock(is_closing=lambda: True))
    ending = asyncio.create_task(answering._fail_unsent_loop())
    await answering.follow(1, 1, draining=[])
    doomed, other = front.admit("doomed"), front.admit("other", owner=2)
    monkeypatch.setattr(front.client.encoder, "encode", encode)
    if after_a_loss:
        await answering.follow(2, 3, draining=[])
    else:
        await front.client.add_request_async(front.client.ledger.remove("doomed").request)
    with pytest.raises(NotServedError, match=r"could not hand the request to a rank \(MemoryError\)"):
        await asyncio.wait_for(doomed.get(), 10.0)
    ending.cancel()
    assert other.get_nowait() is None
    assert front.known == ["other"]


def made(front, monkeypatch, **parts):
    """As `make_llm` leaves it."""
    monkeypatch.setattr(openai_app, "AsyncLLM", lambda **_: Mock(output_processor=front.processor, **parts))
    monkeypatch.setattr(VLLM, "uses_runner_v1", lambda _: True)
    return openai_app.make_llm(Mock(config=front.client.vllm_config), front.client)


async def test_no_two_servers_give_their_pictures_the_same_name(front, monkeypatch):
    """Without its caches vLLM counts pictures instead of hashing them. Ranks keep what they have encoded by name."""

    def first_name():
        renderer = MagicMock(api_process_rank=0, _mm_req_counter=AtomicCounter())
        made(front, monkeypatch, renderer=renderer)
        BaseRenderer._process_multimodal(renderer, [], {}, None, None)
        return renderer._process_mm_uuids.call_args.args[-1]

    assert first_name() != first_name()


async def test_no_two_requests_get_the_same_id_where_vllm_would_take_that_of_the_client(front, monkeypatch):
    """The second would be refused, and the first, if another API server has it, would never get its next token."""
    monkeypatch.setitem(vars(envs), "VLLM_DISABLE_REQUEST_ID_RANDOMIZATION", True)
    llm = made(front, monkeypatch, input_processor=Mock(assign_request_id=InputProcessor.assign_request_id))
    first, second = request("same"), request("same")
    for one in (first, second):
        one.external_req_id = None
        llm.input_processor.assign_request_id(one)
    assert first.request_id != second.request_id
    assert first.external_req_id == second.external_req_id == "same"


@pytest.mark.parametrize("end", [asyncio.CancelledError, NotServedError])
async def test_nothing_is_kept_of_a_request_that_ends_while_it_is_held(front, end, monkeypatch):
    """It would count against `--max-num-queued-reqs` for ever."""
    made(front, monkeypatch)
    front.admit("held")
    adding = asyncio.create_task(front.client.add_request_async(front.client.ledger.remove("held").request))
    await asyncio.sleep(0)
    assert front.client.num_held == 1
    if end is NotServedError:
        await front.client.apply_membership(Membership(1, False, False, "no ranks", {}, {}))
    else:
        adding.cancel()
    with pytest.raises(end):
        await adding
    assert front.known == []


async def test_a_request_ends_well_with_traces_and_without_statistics(front, monkeypatch):
    made(front, monkeypatch)
    front.processor.tracing_enabled = True
    queue = front.admit("r")
    front.processor.process_outputs([EngineCoreOutput("r", [7], finish_reason=FinishReason.LENGTH)])
    assert (await queue.get()).finished


@pytest.mark.parametrize("fails", [True, False])
async def test_the_process_ends_if_vllm_handles_no_outputs_any_more(front, fails, monkeypatch):
    """But not if it is shut down."""
    ends = []
    monkeypatch.setattr("os._exit", ends.append)
    llm = Mock(output_handler=None, engine_core=front.client, output_processor=front.processor)
    AsyncLLM._run_output_handler(llm)
    exit_on_output_handler_failure(llm)
    if fails:
        front.client.outputs_queue.put_nowait(ValueError("unreadable"))
    else:
        llm.output_handler.cancel()
    await asyncio.wait([llm.output_handler], timeout=10.0)
    assert ends == [1] * fails


async def test_the_stream_of_a_response_in_the_background_ends_when_it_is_cancelled(monkeypatch):
    async def endless(*_):
        yield SimpleNamespace(type="response.created")
        await asyncio.Event().wait()

    monkeypatch.setattr(OpenAIServingResponses, "responses_stream_generator", endless)
    responses = object.__new__(_ErrorReportingResponses)
    responses.response_store, responses.response_store_lock = {"r": Mock(status="queued")}, asyncio.Lock()
    responses.event_store = {}
    running = responses._run_background_request_stream(Mock(request_id="r"))
    responses.background_tasks = {"r": asyncio.create_task(running)}
    await asyncio.sleep(0)
    reader = responses.responses_background_stream_generator("r")
    assert (await anext(reader)).type == "response.created"
    assert (await responses.cancel_responses("r")).status == "cancelled"
    async with asyncio.timeout(10.0):
        (last,) = [event async for event in reader]
    assert (last.type, last.sequence_number, last.message) == ("error", 1, "this response has been cancelled")
