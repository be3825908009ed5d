"""Failing requests in vLLM's output processor: their clients get the error, and no state is left behind."""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import MagicMock, Mock

import pytest
from vllm import envs
from vllm.entrypoints.openai.responses.serving import OpenAIServingResponses
from vllm.renderers.base import BaseRenderer
from vllm.utils.counter import AtomicCounter
from vllm.v1.engine import EngineCoreOutput, FinishReason
from vllm.v1.engine.async_llm import AsyncLLM
from vllm.v1.engine.input_processor import InputProcessor

from elastic_daemon.controller import protocol as p
from elastic_daemon.frontend import openai_app
from elastic_daemon.frontend.http_server import ApiServer, exit_on_output_handler_failure
from elastic_daemon.frontend.openai_app import fail_requests
from elastic_daemon.frontend.request_errors import _ErrorReportingResponses
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.frontend.requests.poison import MAX_DEATHS
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.vllm_compat.versions import V0_36
from elastic_daemon.wire.frontend_messages import FromFrontend, FrontendStats, Membership, RequestsLost, RequestsMoved
from elastic_daemon.wire.zygote_messages import ForkFrontend
from tests.contract.frontend.fake_engines import request
from tests.contract.frontend.fake_frontend import FROM_FRONTEND, FakeFrontend, RequestState
from tests.contract.rank.installed import has


@pytest.fixture
async def state(socket_dir: Path) -> AsyncIterator[RequestState]:
    state = RequestState(socket_dir)
    yield state
    state.client.shutdown()
    state.client.resources.ctx.destroy(linger=0)


async def test_only_named_requests_fail(state: RequestState) -> None:
    failed, other = state.admit("doomed"), state.admit("other")
    assert fail_requests(state.llm, state.client, ["doomed", "gone already"], "no luck") == 1
    with pytest.raises(NotServedError, match="no luck"):
        await failed.get()
    assert other.get_nowait() is None
    assert state.known == ["other"]


async def test_all_choices_fail_together(state: RequestState) -> None:
    choices, other = state.admit("several", n=3), state.admit("other", n=2)
    assert fail_requests(state.llm, state.client, ["1_several"], "no luck") == 3
    with pytest.raises(NotServedError, match="no luck"):
        await choices.get()
    assert other.get_nowait() is None
    assert state.known == ["0_other", "1_other", "other"]


async def test_failing_all_counts_each_once(state: RequestState) -> None:
    queues = [state.admit("one"), state.admit("several", n=2)]
    frames, api = set(), ApiServer(cast(Deployment, None), cast(ForkFrontend, None), state.client, None)
    api._llm = state.llm
    assert await api.fail_requests(None, "too late") == 3
    for queue in queues:
        with pytest.raises(NotServedError, match="too late") as raised:
            await queue.get()
        frames.add(len(raised.traceback))
    assert len(frames) == 1, "a shared exception's traceback would grow with each request"
    assert state.known == []
    assert await api.fail_requests(None, "too late") == 0, "no request is counted twice"


async def test_moves_and_losses_are_reported_to_supervisor(state: RequestState) -> None:
    frontend_end, supervisor_end = socket.socketpair()
    _, writer = await asyncio.open_connection(sock=frontend_end)
    reader, supervisor_writer = await asyncio.open_connection(sock=supervisor_end)

    async def receive() -> FromFrontend | None:
        message = FROM_FRONTEND.decode(await asyncio.wait_for(reader.readline(), 10.0))
        return await receive() if isinstance(message, FrontendStats) else message

    frontend, poison = FakeFrontend(state, writer), state.admit("poison")
    for epoch in range(1, MAX_DEATHS + 2):
        await frontend.apply_membership(epoch, 1 if epoch == 1 else 100 + epoch, draining=[2])
        if epoch > MAX_DEATHS:
            lost = await receive()
            assert isinstance(lost, RequestsLost) and lost.count == 1 and f"{MAX_DEATHS} ranks died" in lost.reason
        synced, moved = await receive(), await receive()
        assert isinstance(synced, p.FrontendSynced)
        assert (synced.epoch, synced.lost) == (epoch, int(epoch > MAX_DEATHS))
        assert moved == p.FrontendMoved(epoch, (2,))
    with pytest.raises(NotServedError, match=lost.reason):
        await poison.get()
    assert state.known == []

    await frontend.apply_membership(epoch, 100 + epoch, draining=[])
    state.admit("other", owner=100 + epoch)
    await frontend.apply_membership(epoch, 100 + epoch, draining=[100 + epoch])
    assert await receive() == RequestsMoved(0, 1), "and no `FrontendSynced` in between"
    assert await receive() == p.FrontendMoved(epoch, (100 + epoch,))
    writer.close()
    supervisor_writer.close()


@pytest.mark.parametrize("after_a_loss", [False, True])
async def test_request_fails_if_it_cannot_be_sent(state, after_a_loss, monkeypatch):
    def encode(_):
        raise MemoryError

    frontend = FakeFrontend(state, Mock(is_closing=lambda: True))
    fail_loop = asyncio.create_task(frontend._failure_loop())
    await frontend.apply_membership(1, 1, draining=[])
    failed, other = state.admit("doomed"), state.admit("other", owner=2)
    monkeypatch.setattr(state.client.encoder, "encode", encode)
    if after_a_loss:
        await frontend.apply_membership(2, 3, draining=[])
    else:
        await state.client.add_request_async(state.client.ledger.remove("doomed").request)
    with pytest.raises(NotServedError, match="MemoryError"):
        await asyncio.wait_for(failed.get(), 10.0)
    fail_loop.cancel()
    assert other.get_nowait() is None
    assert state.known == ["other"]


def make_llm(state, monkeypatch, **attributes):
    """Call `make_llm` with a mock `AsyncLLM` around the test's output processor."""
    llm = Mock(output_processor=state.processor, **attributes)
    monkeypatch.setattr(openai_app, "ResumableAsyncLLM", lambda **_: llm)
    monkeypatch.setattr(VLLM, "has_runner_v1", True)
    return openai_app.make_llm(Mock(config=state.client.vllm_config), state.client)


async def test_image_ids_differ_between_servers(state, monkeypatch):
    """Without its caches, vLLM numbers images instead of hashing them, and ranks cache encoder outputs by that id."""

    def first_name():
        renderer = MagicMock(api_process_rank=0, _mm_req_counter=AtomicCounter())
        make_llm(state, monkeypatch, renderer=renderer)
        BaseRenderer._process_multimodal(renderer, [], {}, None, None)
        return renderer._process_mm_uuids.call_args.args[-1]

    assert first_name() != first_name()


async def test_request_ids_stay_unique_without_randomization(state, monkeypatch):
    """The second would be rejected, and the first, if on another API server, would never get its next token."""
    monkeypatch.setitem(vars(envs), "VLLM_DISABLE_REQUEST_ID_RANDOMIZATION", True)
    llm = make_llm(state, monkeypatch, input_processor=Mock(assign_request_id=InputProcessor.assign_request_id))
    first, second = request("same"), request("same")
    for duplicate in (first, second):
        duplicate.external_req_id = None
        llm.input_processor.assign_request_id(duplicate)
    assert first.request_id != second.request_id
    assert first.external_req_id == second.external_req_id == "same"


@pytest.mark.parametrize("error", [asyncio.CancelledError, NotServedError])
async def test_held_request_leaves_no_state(state, error, monkeypatch):
    """Otherwise it would count against `--max-num-queued-reqs` forever."""
    make_llm(state, monkeypatch)
    state.admit("held")
    adding = asyncio.create_task(state.client.add_request_async(state.client.ledger.remove("held").request))
    await asyncio.sleep(0)
    assert state.client.num_held == 1
    if error is NotServedError:
        await state.client.apply_membership(Membership(1, False, False, "no ranks", {}, {}))
    else:
        adding.cancel()
    with pytest.raises(error):
        await adding
    assert state.known == []


@pytest.mark.skipif(has(V0_36), reason="tracing turns the statistics on")
async def test_tracing_works_without_stats(state, monkeypatch):
    state.processor.tracing_enabled = True
    make_llm(state, monkeypatch)
    queue = state.admit("r")
    state.processor.process_outputs([EngineCoreOutput("r", [7], finish_reason=FinishReason.LENGTH)])
    assert (await queue.get()).finished


@pytest.mark.parametrize("fails", [True, False])
async def test_process_exits_if_output_handler_fails(state, fails, monkeypatch):
    """A normal shutdown of the handler does not exit the process."""
    exits = []
    monkeypatch.setattr("os._exit", exits.append)
    llm = Mock(output_handler=None, engine_core=state.client, output_processor=state.processor)
    AsyncLLM._run_output_handler(llm)
    exit_on_output_handler_failure(llm)
    if fails:
        state.client.outputs_queue.put_nowait(ValueError("unreadable"))
    else:
        llm.output_handler.cancel()
    await asyncio.wait([llm.output_handler], timeout=10.0)
    assert exits == [1] * fails


async def test_cancelled_background_response_ends_its_stream(monkeypatch):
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
    assert (last.type, last.sequence_number, "cancelled" in last.message) == ("error", 1, True)
