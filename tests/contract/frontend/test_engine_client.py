"""The client of the engines over real sockets: what each rank is sent, and what of its answers gets through."""

from __future__ import annotations

import asyncio
import base64
import time
from collections.abc import AsyncIterator
from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch
import zmq.asyncio
from vllm.config import VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.engine import (
    EngineCoreEvent,
    EngineCoreEventType,
    EngineCoreOutput,
    EngineCoreReadyResponse,
    EngineCoreRequest,
)
from vllm.v1.metrics.stats import (
    KV_FETCH_COMPLETED_WAITING,
    KV_FETCH_IN_PROGRESS,
    KV_FETCH_WAITING_TO_START,
    PrefillStats,
    SchedulerStats,
)
from vllm.v1.outputs import LogprobsTensors

from elastic_daemon.frontend.engine.client import ElasticClient, MembershipResult
from elastic_daemon.frontend.requests.ledger import MAX_DEATHS, MigrationSummary
from elastic_daemon.frontend.requests.rebalance import MAX_MOVES_PER_PASS
from elastic_daemon.vllm_compat.resume_request import RESUME_KEY
from elastic_daemon.vllm_compat.versions import V0_36
from elastic_daemon.wire.frontend_messages import Membership
from tests.contract.frontend.fake_engines import TIMEOUT_S, EngineEnd, input_address, output_address, request
from tests.contract.rank.installed import needs

pytestmark = pytest.mark.newer_vllm

A, B, C = 11, 12, 13
RANKS = {A: 0, B: 1}


@dataclass
class World:
    """A client, and the ends of ranks."""

    directory: Path
    client: ElasticClient
    context: zmq.asyncio.Context
    epoch: int = 1
    ends: dict[int, EngineEnd] = field(default_factory=dict)

    def connect(self, *incarnations: int) -> None:
        for incarnation in incarnations:
            self.ends[incarnation] = EngineEnd(self.context, self.directory, incarnation)

    async def serve(self, ranks: dict[int, int], draining: frozenset[int] = frozenset()) -> MembershipResult:
        ready = dict.fromkeys(ranks, "")
        return await self.client.apply_membership(Membership(self.epoch, True, True, "", ranks, ready, draining))

    async def begin(self, request_id: str, on: int, *tokens: int) -> None:
        """A new request, which goes to `on` and gets these tokens there."""
        await self.client.add_request_async(request(request_id))
        assert (await self.ends[on].added()).request_id == request_id
        if tokens:
            await self.ends[on].say(request_id, *tokens)
            assert await self.delivered() == (request_id, list(tokens), False)

    async def delivered(self) -> tuple[str, list[int], bool]:
        """The next output that gets through: request, tokens, whether it is the last."""
        outputs = await asyncio.wait_for(self.client.get_output_async(), TIMEOUT_S)
        (output,) = outputs.outputs
        return output.request_id, output.new_token_ids, output.finished


def ready_with_blocks_of(size, **more):
    """What a rank says of itself."""
    nothing = {int: 1, float: 1.0, str: "", bool: False}
    needed = (one for one in fields(EngineCoreReadyResponse) if one.default is one.default_factory is MISSING)
    said = {one.name: nothing.get(one.type) for one in needed}
    if size is not None:
        from vllm.v1.engine import KVCacheGroupMetadata

        said["kv_cache_groups"] = [KVCacheGroupMetadata(0, "mamba", size)]
    return base64.b64encode(msgspec.msgpack.encode(said | more)).decode()


def prompt_of(request: EngineCoreRequest) -> list[int]:
    """vLLM 0.35 sends it as an array."""
    assert request.prompt_token_ids is not None
    return list(request.prompt_token_ids)


@pytest.fixture
async def world(socket_dir: Path) -> AsyncIterator[World]:
    client = ElasticClient(VllmConfig(), input_address(socket_dir), output_address(socket_dir), TIMEOUT_S)
    context = zmq.asyncio.Context()
    yield World(socket_dir, client, context)
    client.shutdown()
    client.resources.ctx.destroy(linger=0)
    context.destroy(linger=0)


async def test_sources_of_kv_events_are_those_of_the_members_by_their_numbers(world):
    """Both have started in the same place of the group."""
    world.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)

    async def sources(epoch, ranks):
        said = {one: {"endpoint": f"inproc://{rank}"} for one, rank in ranks.items()}
        ready = {one: ready_with_blocks_of(None, kv_events_config=said[one]) for one in ranks}
        await world.client.apply_membership(Membership(epoch, True, True, "", ranks, ready))
        return world.client.get_kv_event_sources()

    assert await sources(1, {A: 0, B: 2}) == {0: {"endpoint": "inproc://0"}, 2: {"endpoint": "inproc://2"}}
    assert await sources(2, {B: 2}) == {2: {"endpoint": "inproc://2"}}
    await world.client.apply_membership(Membership(3, True, True, "", {B: 2}, {B: ready_with_blocks_of(None)}))
    assert world.client.get_kv_event_sources() == {}, "it publishes none"


async def test_requests_of_a_draining_rank_go_on_elsewhere_at_once(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A, 7, 8)
    assert await world.serve(RANKS, frozenset({A})) == MembershipResult(None, {0: 1})
    assert await world.ends[A].aborted() == ["r"]
    moved = await world.ends[B].added()
    assert moved.sampling_params is not None
    assert moved.sampling_params.extra_args == {"of": "the user", RESUME_KEY: [7, 8]}
    assert prompt_of(moved) == [1, 2, 3], "what was generated is not part of the prompt"
    await world.ends[A].say("r", 9, end=True)  # it had computed this before it heard
    await world.ends[A].say(moved.request_id, 9, end=True)
    await world.ends[B].say(moved.request_id, 10)
    assert await world.delivered() == ("r", [10], False)
    await world.ends[B].say(moved.request_id, 11, end=True)
    assert await world.delivered() == ("r", [11], True)
    assert world.client.in_flight == 0


async def test_a_request_goes_to_the_rank_that_it_names_while_that_takes_requests(world: World) -> None:
    async def owner(request_id: str, rank: int) -> int:
        named = request(request_id)
        named.data_parallel_rank = rank
        await world.client.add_request_async(named)
        return world.client.ledger.get(request_id).owner

    world.connect(A, B, C)
    await world.serve({A: 0, C: 2})
    assert [await owner(name, 2) for name in "rst"] == [C, C, C], "by its number, not by its place in the group"
    assert await owner("lost", 1) == A
    await world.serve({A: 0, B: 1, C: 2}, frozenset({B}))
    assert await owner("draining", 1) == A
    world.client.ignore_rank_header = True
    assert await owner("ignored", 2) == A


async def test_a_request_goes_past_a_rank_that_says_its_cache_is_full(world):
    world.connect(A, B)
    world.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    said = ready_with_blocks_of(None, max_num_seqs=8, max_num_batched_tokens=64, kv_cache_size_tokens=1000)
    await world.client.apply_membership(Membership(1, True, True, "", RANKS, dict.fromkeys(RANKS, said)))
    await world.begin("r", A, 7)
    await world.begin("s", B, 7)
    await world.ends[A].uses(0.99)
    await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)
    await world.begin("t", B)


@pytest.mark.parametrize(
    ("stage", "owner"), [(KV_FETCH_WAITING_TO_START, B), (KV_FETCH_IN_PROGRESS, A), (KV_FETCH_COMPLETED_WAITING, A)]
)
async def test_a_request_that_has_blocks_to_load_into_stays_though_they_fill_the_cache(world, stage, owner):
    world.connect(A, B)
    world.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    said = ready_with_blocks_of(None, max_num_seqs=8, max_num_batched_tokens=64, kv_cache_size_tokens=1000)
    await world.client.apply_membership(Membership(1, True, True, "", RANKS, dict.fromkeys(RANKS, said)))
    await world.begin("r", A)
    stats = SchedulerStats(kv_cache_usage=1.0, num_kv_fetch_reqs_by_stage={stage: 1})
    await world.ends[A]._send_step(scheduler_stats=stats)
    await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)
    world.client.rebalance()
    assert world.client.ledger.get("r").owner == owner


async def with_eight_seats(world):
    world.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    said = ready_with_blocks_of(None, max_num_seqs=8, max_num_batched_tokens=64, max_loras=1)
    await world.client.apply_membership(Membership(1, True, True, "", RANKS, dict.fromkeys(RANKS, said)))


async def test_a_request_goes_past_a_rank_whose_slots_other_adapters_hold(world):
    world.connect(A, B)
    await with_eight_seats(world)
    for name, adapter in (("r", 1), ("s", 2), ("t", 2)):
        adapted = request(name)
        adapted.lora_request = LoRARequest(f"adapter{adapter}", adapter, "nowhere")
        await world.client.add_request_async(adapted)
    assert [entry.owner for entry in world.client.ledger.entries] == [A, B, B]


async def test_a_rank_has_only_as_many_seats_as_may_be_active(world):
    world.connect(A, B)
    world.client.vllm_config.scheduler_config.max_num_active_seqs = 1
    await with_eight_seats(world)
    for name, rank in (("r", A), ("s", B), ("waits", A)):
        await world.begin(name, rank)
    await world.client.abort_requests_async(["s"])
    world.client.rebalance()
    assert world.client.ledger.get("waits").owner == B


async def with_one_seat(world, ranks, draining=(), patience_s=0):
    world.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    ready = dict.fromkeys(ranks, ready_with_blocks_of(None, max_num_seqs=1, max_num_batched_tokens=64))
    return await world.client.apply_membership(
        Membership(1, True, True, "", ranks, ready, frozenset(draining), patience_s)
    )


async def test_a_request_that_waits_changes_to_a_rank_that_has_got_room(world):
    world.connect(A, B)
    await with_one_seat(world, RANKS)
    for name, rank in (("r", A), ("s", B)):
        await world.begin(name, rank, 7)
    await world.begin("waits", A)
    await world.client.abort_requests_async(["s"])
    assert await world.ends[B].aborted() == ["s"]
    assert world.client.rebalance() == MembershipResult()
    assert await world.ends[A].aborted() == ["waits"]
    await world.ends[A].say("waits", 8)
    await world.ends[B].say((await world.ends[B].added()).request_id, 9)
    assert await world.delivered() == ("waits", [9], False)


@pytest.mark.parametrize("drains", [False, True])
async def test_hundreds_of_requests_move_in_several_looks(world, drains):
    world.connect(A, B)
    world.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    seats = MAX_MOVES_PER_PASS + 10
    ready = dict.fromkeys(RANKS, ready_with_blocks_of(None, max_num_seqs=seats, max_num_batched_tokens=64))
    await world.client.apply_membership(Membership(1, True, True, "", RANKS, ready))
    ledger = world.client.ledger
    for name in map(str, range(seats if drains else 2 * seats)):
        ledger.admit(name, request(name), A, 3)
        if drains:
            ledger.record_tokens(name, A, [7], False)
    if drains:
        assert (
            await world.client.apply_membership(Membership(1, True, True, "", RANKS, ready, frozenset({A}), 600))
            == MembershipResult()
        )
    else:
        assert world.client.rebalance() == MembershipResult(has_more_moves=True)
    assert ledger.count_owned(B) == MAX_MOVES_PER_PASS
    assert world.client.rebalance() == MembershipResult(drained_by_rank={0: seats} if drains else None)
    assert ledger.count_owned(B) == seats


@pytest.mark.parametrize("end", ["room", "its last token", "no patience"])
async def test_an_answer_goes_on_where_it_is_while_a_drain_finds_no_room_for_it(world, end):
    world.connect(A, B)
    await with_one_seat(world, RANKS)
    for name, rank in (("r", A), ("s", B)):
        await world.begin(name, rank, 7)
    await world.begin("waits", A)
    assert await with_one_seat(world, RANKS, {A}, 600) == MembershipResult()
    assert await world.ends[A].aborted() == ["waits"]
    await world.ends[A].say("r", 8, end=end == "its last token")
    assert (await world.delivered())[:2] == ("r", [8])
    if end == "no patience":
        assert world.client.rebalance() == MembershipResult()
        assert await with_one_seat(world, RANKS, {A}, 0) == MembershipResult(drained_by_rank={0: 2})
    else:
        await world.client.abort_requests_async(["s", "waits"])
        assert world.client.rebalance() == MembershipResult(drained_by_rank={0: 2 if end == "room" else 1})
    assert world.client.in_flight_by_rank()[0] == 0
    assert world.client.rebalance() == MembershipResult(), "it is said once"


async def test_requests_of_a_lost_rank_count_as_held_until_they_have_another(world):
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A, 7)
    await world.begin("s", B, 7)
    await world.client.apply_membership(Membership(1, False, True, "", {B: 1}, {B: ""}))
    new = asyncio.ensure_future(world.client.add_request_async(request("new")))
    await asyncio.sleep(0)
    assert world.client.num_held == 2
    world.epoch = 2
    await world.serve({B: 1})
    await new
    assert world.client.num_held == 0


async def test_ranks_are_reached_after_more_starts_than_two_bytes_count(world):
    last, next_one = 0xFFFF, 0x10000
    world.connect(last, next_one)
    await world.serve({last: 0, next_one: 1})
    world.client.engines_running = False
    await world.begin("r", last, 7)
    for end in world.ends.values():
        assert (await end.next())[0].name == "START_DP_WAVE"
    await world.begin("s", next_one, 7)


async def test_greetings_of_ranks_are_read(world):
    """ZMQ would keep the buffers of each rank that has ever connected, and its name."""
    world.connect(A)
    await world.serve({A: 0})
    await world.ends[A].greet()
    await world.begin("r", A, 7)
    async with asyncio.timeout(TIMEOUT_S):
        while world.client.input_socket.get(zmq.EVENTS) & zmq.POLLIN:
            await world.ends[A].say("r", 7)
            await world.delivered()


async def test_each_token_of_a_steady_stream_goes_on_with_its_request(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A, 7)
    for token in (8, 9):
        await world.ends[A].say("r", token)
        assert await world.delivered() == ("r", [token], False)
    await world.serve(RANKS, frozenset({A}))
    moved = await world.ends[B].added()
    assert moved.sampling_params is not None and moved.sampling_params.extra_args is not None
    assert moved.sampling_params.extra_args[RESUME_KEY] == [7, 8, 9]
    await world.ends[A].say("r", 10)
    for token in (11, 12, 13):
        await world.ends[B].say(moved.request_id, token)
        assert await world.delivered() == ("r", [token], False)
    assert world.client.ledger.num_delivered_tokens == 6
    await world.client.abort_requests_async(["r"])
    assert world.client.ledger.num_delivered_tokens == 6, "also of requests that have ended"


async def test_times_of_a_rank_on_another_host_come_by_this_clock(world):
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A)
    before = time.monotonic()
    there = before + 86400
    output = EngineCoreOutput("r", [7], events=[EngineCoreEvent(EngineCoreEventType.QUEUED, there - 2)])
    await world.ends[A]._send_step(outputs=[output], timestamp=there)
    step = await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)
    assert before <= step.timestamp <= time.monotonic()
    assert step.timestamp - step.outputs[0].events[0].timestamp == pytest.approx(2)


async def test_a_client_cannot_pass_off_tokens_as_output(world: World) -> None:
    world.connect(A)
    await world.serve({A: 0})
    claimed = request("r")
    assert claimed.sampling_params is not None
    claimed.sampling_params.extra_args = {"of": "the user", RESUME_KEY: ["no token"]}
    await world.client.add_request_async(claimed)
    added = await world.ends[A].added()
    assert added.sampling_params is not None
    assert added.sampling_params.extra_args == {"of": "the user"}


async def test_a_draining_rank_gets_no_new_requests(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS, frozenset({A}))
    for number in range(3):
        await world.begin(f"r{number}", B)
    assert world.client.in_flight_by_rank() == {0: 0, 1: 3}
    await world.serve(RANKS)
    await world.begin("r3", A)


async def test_with_all_draining_nobody_drains(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A)
    assert await world.serve(RANKS, frozenset(RANKS)) == MembershipResult(None, None)
    await world.begin("s", B)
    await world.begin("t", A)
    assert world.client.in_flight_by_rank() == {0: 2, 1: 1}


async def test_a_request_that_has_ended_is_not_moved(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A)
    await world.ends[A].say("r", 7, end=True)
    assert await world.delivered() == ("r", [7], True)
    assert await world.serve(RANKS, frozenset({A})) == MembershipResult(None, {0: 0})
    await world.begin("s", B)  # the first that B hears of


async def test_a_request_comes_back_to_a_rank_that_still_computes_it(world: World) -> None:
    """Draining is cancelled, and the other rank drains. Nothing of the first attempt may count for the third."""
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A, 7)
    await world.serve(RANKS, frozenset({A}))
    second = (await world.ends[B].added()).request_id
    assert await world.serve(RANKS) == MembershipResult(None, None)
    assert await world.serve(RANKS, frozenset({B})) == MembershipResult(None, {1: 1})
    assert await world.ends[B].aborted() == [second]
    assert await world.ends[A].aborted() == ["r"]
    third = await world.ends[A].added()
    assert len({"r", second, third.request_id}) == 3, "vLLM tells requests by their ids, and so does an ABORT"
    await world.ends[A].say("r", 8, end=True)
    await world.ends[A].say(third.request_id, 9, end=True)
    assert await world.delivered() == ("r", [9], True)


async def test_what_a_client_aborts_after_a_move_ends_where_it_is_now(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A)
    await world.serve(RANKS, frozenset({A}))
    moved = (await world.ends[B].added()).request_id
    await world.client.abort_requests_async(["r"])
    assert await world.ends[B].aborted() == [moved]
    assert world.client.in_flight == 0


async def test_a_request_that_waits_for_a_rank_to_connect_is_not_sent_after_it_has_moved(world: World) -> None:
    world.connect(B)
    await world.serve(RANKS)
    waiting = asyncio.ensure_future(world.client.add_request_async(request("r")))
    while world.client.ledger.count_owned(A) == 0:
        await asyncio.sleep(0)
    await world.serve(RANKS, frozenset({A}))
    assert prompt_of(await world.ends[B].added()) == [1, 2, 3]
    world.connect(A)
    await asyncio.wait_for(waiting, TIMEOUT_S)
    assert await world.ends[A].aborted() == ["r"]
    await world.serve(RANKS)
    await world.begin("s", A)  # and nothing before it


async def test_an_epoch_is_answered_once_whoever_drains(world: World) -> None:
    world.connect(A, B, C)
    assert await world.serve({**RANKS, C: 2}) == MembershipResult(MigrationSummary(0, (), ()))
    await world.begin("r", A, 7)
    await world.begin("s", B, 7)
    assert await world.serve({**RANKS, C: 2}, frozenset({B})) == MembershipResult(None, {1: 1})
    world.epoch += 1
    survivors = {B: 1, C: 2}
    assert await world.serve(survivors, frozenset({B})) == MembershipResult(MigrationSummary(1, ("r",), ()), {1: 0})
    assert world.client.in_flight_by_rank() == {1: 0, 2: 2}
    assert await world.serve(survivors) == MembershipResult()
    world.epoch -= 1
    assert await world.serve({**RANKS, C: 2}, frozenset({C})) == MembershipResult(), "an epoch that is over"
    assert world.client.in_flight_by_rank() == {1: 0, 2: 2}


async def test_requests_that_end_while_they_wait_for_a_rank_are_not_handed_over(world: World) -> None:
    world.connect(A, B, C)
    await world.serve(RANKS)
    for request_id, owner, tokens in (("left", A, (7,)), ("kept", B, ()), ("moved", A, (7,))):
        await world.begin(request_id, owner, *tokens)
    world.epoch += 1
    await world.client.apply_membership(Membership(world.epoch, False, True, "", {B: 1}, {B: ""}))
    await world.client.abort_requests_async(["left"])
    assert await world.serve({B: 1, C: 0}) == MembershipResult(MigrationSummary(1, ("moved",), ()))


async def test_a_request_that_nobody_survives_is_given_up(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("poison", A)
    await world.begin("innocent", B)
    for replacement in range(100, 100 + MAX_DEATHS):
        world.epoch += 1
        world.connect(replacement)
        applied = await world.serve({replacement: 0, B: 1})
        if applied.given_up:
            break
        assert applied == MembershipResult(MigrationSummary(1, (), ("poison",)))
        await world.ends[replacement].added()
    assert applied == MembershipResult(MigrationSummary(1, (), ()), None, ("poison",))
    assert replacement == 100 + MAX_DEATHS - 1
    assert world.client.in_flight_by_rank() == {0: 0, 1: 1}


async def test_what_a_rank_did_last_is_not_shown_for_ever(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    world.epoch += 1
    await world.serve({B: 1})
    outputs = await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)
    assert (outputs.engine_index, outputs.outputs) == (0, [])
    assert outputs.scheduler_stats is not None
    assert (outputs.scheduler_stats.num_running_reqs, outputs.scheduler_stats.kv_cache_usage) == (0, 0.0)


async def test_silence_across_a_change_of_the_group_is_told_once(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("r", A, 7)
    await world.begin("s", B, 7)
    await world.begin("new", A)
    world.epoch += 1
    await world.serve({B: 1})
    assert (await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)).outputs == []
    moved = [await world.ends[B].added() for _ in range(2)]
    await asyncio.sleep(0.05)
    for request_id in (moved[0].request_id, "s", moved[1].request_id):
        for token in (8, 9):
            await world.ends[B].say(request_id, token)
            await world.delivered()
    gaps = world.client.observer.pop_token_gaps()
    assert len(gaps) == 2, "one had no token yet"
    assert all(0.05 <= gap < 5 for gap in gaps)
    assert world.client.observer.pop_token_gaps() == []


async def test_what_a_front_end_that_died_has_left_is_stopped(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("ours", A, 1)
    await world.ends[B].say("left behind", 7)
    assert await world.ends[B].aborted() == ["left behind"]
    await world.ends[A].say("ours", 2)
    assert await world.delivered() == ("ours", [2], False)


async def test_scores_of_a_prompt_reach_the_client_once(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS)
    await world.begin("scored", A)

    async def told(by: int, attempt_id: str) -> EngineCoreOutput:
        scores = LogprobsTensors(torch.ones(3, 2), torch.ones(3, 2), torch.ones(3))
        output = EngineCoreOutput(attempt_id, [7], new_prompt_logprobs_tensors=scores, prefill_stats=PrefillStats())
        await world.ends[by].send(output)
        return (await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)).outputs[0]

    first = await told(A, "scored")
    assert first.new_prompt_logprobs_tensors is not None and first.prefill_stats is not None
    await world.serve(RANKS, frozenset({A}))
    moved = (await world.ends[B].added()).request_id
    again = await told(B, moved)
    assert (again.new_prompt_logprobs_tensors, again.prefill_stats) == (None, None)
    assert again.new_token_ids == [7]


async def test_after_a_crash_the_requests_of_a_rank_are_tried_one_by_one(world: World) -> None:
    world.connect(A, B)
    await world.serve(RANKS, frozenset({B}))
    for name in ("first", "second", "third"):
        await world.begin(name, A)
    assert world.client.on_rank_exit(A, crashed=True) is None, "it lives, and so does what it computes"
    world.epoch += 1
    await world.client.apply_membership(Membership(world.epoch, False, True, "", {B: 1}, {B: ""}))
    assert world.client.on_rank_exit(A, crashed=True) is None
    await world.serve({B: 1})
    first = await world.ends[B].added()
    assert world.client.in_flight_by_rank() == {1: 1}
    await world.ends[B].say(first.request_id, 7, 8)
    assert (await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)).outputs == [], "rank 0 is idle"
    assert await world.delivered() == ("first", [7, 8], False)
    await world.ends[B].added()
    await world.client.abort_requests_async(["second"])
    assert {(await world.ends[B].next())[0].name for _ in range(2)} == {"ABORT", "ADD"}

    world.epoch += 1
    world.connect(C)
    await world.serve({C: 0})
    assert (await world.ends[C].added()).request_id.startswith("first")
    assert world.client.in_flight_by_rank() == {0: 1}, "the one that was on both waits"
    assert world.client.on_rank_exit(B, crashed=True) == "third"
    world.client.abort_nowait(["third"])
    assert world.client.in_flight == 1


@needs(V0_36)
async def test_a_rank_may_come_back_with_blocks_of_another_size(world):
    """As one of a model with recurrent layers does on fewer GPUs."""
    world.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    for epoch, (incarnation, size) in enumerate(((A, 16), (B, 32)), 1):
        ready = {incarnation: ready_with_blocks_of(size)}
        await world.client.apply_membership(Membership(epoch, True, True, "", {incarnation: 0}, ready))
        assert [group.block_size for group in world.client.get_kv_cache_group_metadata()] == [size]


async def test_the_gauges_of_a_parked_rank_fall_as_its_requests_end(world):
    async def shown():
        step = await asyncio.wait_for(world.client.get_output_async(), TIMEOUT_S)
        stats = step.scheduler_stats
        return step.engine_index, stats.num_running_reqs, stats.num_waiting_reqs, stats.kv_cache_usage

    world.connect(B)
    await world.serve({B: 1})
    for name in "rst":
        await world.begin(name, B)
    await world.ends[B]._send_step(scheduler_stats=SchedulerStats(1, 2, kv_cache_usage=0.5))
    assert await shown() == (1, 1, 2, 0.5)
    await world.client.apply_membership(Membership(2, False, True, "too few ranks", {B: 1}, {B: ""}))
    await world.client.abort_requests_async(["t"])
    assert await shown() == (1, 1, 1, 0.5)
    world.client.abort_nowait(["r", "s"])
    assert await shown() == (1, 0, 0, 0.0)
