"""The front end with fake ranks that report non-finite logits: what ranks, the supervisor and clients get."""

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import zmq.asyncio
from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreOutput, FinishReason

from elastic_daemon.controller import protocol as p
from elastic_daemon.frontend.requests.availability import NotServedError
from elastic_daemon.vllm_compat.requests.resume_request import RESUME_KEY, has_remote_blocks
from elastic_daemon.wire.engine_ids import NON_FINITE_LOGITS
from elastic_daemon.wire.frontend_messages import Membership, RequestsLost
from tests.contract.frontend.fake_engines import TIMEOUT_S, FakeEngine, request
from tests.contract.frontend.fake_frontend import FROM_FRONTEND, FakeFrontend, RequestState
from tests.support.clock import STEPS_S, step_clock

pytestmark = pytest.mark.newer_vllm

A, B = 11, 12
SERVING = Membership(1, True, True, "", {A: 0, B: 1}, {A: "", B: ""})


class Harness:
    def __init__(self, directory: Path, context: zmq.asyncio.Context) -> None:
        self.state = RequestState(directory)
        self.client = self.state.client
        self.client.availability.hold_timeout_s = 600.0
        self.engines = {incarnation: FakeEngine(context, directory, incarnation) for incarnation in (A, B)}
        self._sent: list[bytes] = []
        self.frontend = FakeFrontend(self.state, Mock(is_closing=bool, write=self._sent.append))

    async def publish(self, **changes: Any) -> None:
        await self.frontend._on_membership(replace(SERVING, **changes))

    def pop_sent(self, kind: type) -> list[Any]:
        messages = [FROM_FRONTEND.decode(line) for line in self._sent]
        self._sent.clear()
        return [message for message in messages if isinstance(message, kind)]

    async def flag(self, attempt_id: str, on: int) -> None:
        """End an attempt with non-finite logits, and assert that nothing of it is delivered."""
        ended = EngineCoreOutput(attempt_id, [], finish_reason=FinishReason.ERROR, stop_reason=NON_FINITE_LOGITS)
        await self.engines[on].send(ended)
        await self.engines[on].report_usage(0.0)
        assert await self.delivered() == []

    async def delivered(self) -> list[EngineCoreOutput]:
        return (await asyncio.wait_for(self.client.get_output_async(), TIMEOUT_S)).outputs

    async def requested_checks(self) -> list[int]:
        await self.frontend._poll_suspended()
        return [message.serial for message in self.pop_sent(p.CheckRequested)]

    async def finish_check(self) -> None:
        (serial,) = await self.requested_checks()
        await self.frontend._on_check_finished(serial)


@pytest.fixture
async def harness(socket_dir: Path) -> AsyncIterator[Harness]:
    context = zmq.asyncio.Context()
    harness = Harness(socket_dir, context)
    await harness.publish()
    yield harness
    harness.client.shutdown()
    harness.client.resources.ctx.destroy(linger=0)
    context.destroy(linger=0)


async def test_overflow_fails_all_choices_and_nothing_else(harness: Harness) -> None:
    choices, other = harness.state.admit("r", n=2, owner=A), harness.state.admit("other", owner=B)
    await harness.flag("0_r", A)
    await harness.finish_check()
    await harness.flag((await harness.engines[B].added()).request_id, B)
    assert choices.get_nowait() is None
    await harness.finish_check()
    with pytest.raises(NotServedError) as raised:
        await choices.get()
    assert raised.value.http_status == HTTPStatus.UNPROCESSABLE_ENTITY
    assert await harness.engines[A].aborted() == ["1_r"]
    assert other.get_nowait() is None and harness.state.known == ["other"]
    assert harness.pop_sent(RequestsLost) == []
    assert harness.client.non_finite.pop_outcomes() == {"retried": 1, "failed": 1}


async def test_retry_leaves_the_requested_rank_and_reads_no_blocks(harness: Harness) -> None:
    first = request("r")
    first.data_parallel_rank = 0
    transfer = {"kv_transfer_params": {"do_remote_prefill": True}}
    first.sampling_params = SamplingParams(seed=3, prompt_logprobs=1, extra_args=transfer)
    harness.state.admit("busy", n=4, owner=B)
    await harness.client.add_request_async(first)
    await harness.engines[A].added()
    await harness.engines[A].send_tokens("r", 7, 8)
    await harness.delivered()
    await harness.flag("r", A)
    await harness.finish_check()
    params = (await harness.engines[B].added()).sampling_params
    assert params is not None and params.extra_args is not None
    assert params.skip_reading_prefix_cache and not has_remote_blocks(params)
    assert (params.seed, params.extra_args[RESUME_KEY]) == (3, [7, 8])

    await harness.publish(epoch=2, ranks={A: 0})
    params = (await harness.engines[A].added()).sampling_params
    assert params is not None and params.skip_reading_prefix_cache, "also after a rank loss"


async def test_repair_resumes_requests_and_drops_prefixes(harness: Harness) -> None:
    cached = request("cached")
    cached.prompt_token_ids, cached.data_parallel_rank = list(range(200)), 1
    await harness.client.add_request_async(cached)
    await harness.engines[B].added()
    await harness.engines[B].send_tokens("cached", 7, finished=True)
    await harness.delivered()
    assert harness.client.ledger.loads[B].prefixes.keys
    harness.state.admit("r", owner=A)
    await harness.flag("r", A)
    await harness.finish_check()
    await harness.flag((await harness.engines[B].added()).request_id, B)
    (serial,) = await harness.requested_checks()

    await harness.publish(serving=False, cache_generation=1)
    assert not harness.client.ledger.loads[B].prefixes.keys
    await harness.publish(epoch=2, cache_generation=1)
    params = (await harness.engines[A].added()).sampling_params
    assert params is not None and not params.skip_reading_prefix_cache
    await harness.frontend._on_check_finished(serial)
    assert harness.state.known == ["r"] and await harness.requested_checks() == []


@pytest.mark.parametrize("step_s", STEPS_S)
async def test_repair_generates_the_unverified_tokens_again_after_a_clock_step(harness, monkeypatch, step_s) -> None:
    await harness.client.add_request_async(request("r"))
    owner = harness.client.ledger.get("r").owner
    await harness.engines[owner].added()
    since = 0.0
    for token in (7, 8):
        since = time.monotonic()
        await harness.engines[owner].send_tokens("r", token)
        await harness.delivered()
        harness.client.mark_progress()
        step_clock(monkeypatch, step_s)
    await harness.publish(serving=False, cache_generation=1, distrusted_since=since)
    entry = harness.client.ledger.get("r")
    assert (list(entry.output_token_ids), list(entry.trust.unconfirmed)) == ([7], [8])
    assert 0 <= time.monotonic() - entry.request.arrival_time < 30


async def test_request_waits_through_a_drain_and_a_new_supervisor(harness: Harness) -> None:
    harness.state.admit("r", owner=A)
    await harness.flag("r", A)
    serials = await harness.requested_checks()
    assert await harness.requested_checks() == []
    await harness.publish(draining=frozenset({A}))
    assert harness.pop_sent(p.FrontendMoved), "a suspended request does not delay the drain"
    await harness.publish(epoch=2, ranks={B: 1}, serving=False)
    assert await harness.requested_checks() == serials
    await harness.frontend._on_check_finished(*serials)
    assert not harness.client.ledger.attempts and harness.client.in_flight == 1
    await harness.publish(epoch=2, ranks={B: 1})
    assert (await harness.engines[B].added()).request_id.startswith("r")


async def test_aborted_request_is_not_retried(harness: Harness) -> None:
    harness.state.admit("r", owner=A)
    await harness.flag("r", A)
    await harness.client.abort_requests_async(["r"])
    await harness.finish_check()
    assert harness.client.in_flight == 0
    assert harness.client.non_finite.pop_outcomes() == {"aborted": 1}


@pytest.mark.parametrize("cause", ["no answer", "hold lifted", "shutdown"])
async def test_wait_ends_with_503(harness: Harness, cause: str) -> None:
    queue = harness.state.admit("r", owner=A)
    await harness.flag("r", A)
    if cause == "no answer":
        harness.client.availability.hold_timeout_s = 0.0
        await harness.frontend._poll_suspended()
    elif cause == "hold lifted":
        await harness.publish(serving=False, hold=False)
    else:
        harness.frontend._stop_accepting = Mock()  # type: ignore[method-assign]
        await harness.frontend._stop_within(0.0)
    with pytest.raises(NotServedError) as raised:
        await queue.get()
    assert raised.value.http_status == HTTPStatus.SERVICE_UNAVAILABLE
    assert [lost.count for lost in harness.pop_sent(RequestsLost)] == [1]
    assert harness.state.known == [] and harness.client.in_flight == 0


async def test_stop_string_is_no_flag(harness: Harness) -> None:
    harness.state.admit("r", owner=A)
    stopped = EngineCoreOutput("r", [7], finish_reason=FinishReason.STOP, stop_reason=NON_FINITE_LOGITS)
    await harness.engines[A].send(stopped)
    assert [output.finished for output in await harness.delivered()] == [True]
