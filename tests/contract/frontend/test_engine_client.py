"""The engine client over real sockets: what each rank receives, and which of its outputs are delivered."""

import asyncio
import time
from types import SimpleNamespace

import pytest
import torch
import zmq.asyncio
from vllm.lora.request import LoRARequest
from vllm.v1.engine import EngineCoreEvent, EngineCoreEventType, EngineCoreOutput, EngineCoreRequest, UtilityOutput
from vllm.v1.metrics.stats import (
    KV_FETCH_COMPLETED_WAITING,
    KV_FETCH_IN_PROGRESS,
    KV_FETCH_WAITING_TO_START,
    PrefillStats,
    SchedulerStats,
)
from vllm.v1.outputs import LogprobsTensors
from vllm.v1.serial_utils import UtilityResult

from elastic_daemon.frontend.engine.failover_client import MembershipResult
from elastic_daemon.frontend.requests.ledger import MigrationSummary
from elastic_daemon.frontend.requests.poison import MAX_DEATHS
from elastic_daemon.frontend.requests.rebalance import MAX_MOVES_PER_PASS
from elastic_daemon.vllm_compat.requests.packed_prompt import HASHES_KEY, MIN_LONG_TOKENS
from elastic_daemon.vllm_compat.requests.resume_request import (
    ADMISSION_KEY,
    RESUME_KEY,
    make_resume_params,
    with_rank_hint,
)
from elastic_daemon.vllm_compat.versions import V0_36
from elastic_daemon.wire.engine_ids import PROMPT_HASHES_CALL_ID
from elastic_daemon.wire.frontend_messages import Membership
from tests.contract.frontend.engine_client_harness import RANKS, A, B, C, Harness, make_ready_response
from tests.contract.frontend.fake_engines import TIMEOUT_S, request
from tests.contract.rank.installed import needs

pytestmark = pytest.mark.newer_vllm


def prompt_of(request: EngineCoreRequest) -> list[int]:
    """Return the prompt as a list, because vLLM 0.36 sends an array."""
    assert request.prompt_token_ids is not None
    return list(request.prompt_token_ids)


async def test_kv_event_sources_are_keyed_by_member_rank(harness):
    """Both ranks started at the same position in the group."""
    harness.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)

    async def sources(epoch, ranks):
        response = {item: {"endpoint": f"inproc://{rank}"} for item, rank in ranks.items()}
        ready = {item: make_ready_response(None, kv_events_config=response[item]) for item in ranks}
        await harness.client.apply_membership(Membership(epoch, True, True, "", ranks, ready))
        return harness.client.get_kv_event_sources()

    assert await sources(1, {A: 0, B: 2}) == {0: {"endpoint": "inproc://0"}, 2: {"endpoint": "inproc://2"}}
    assert await sources(2, {B: 2}) == {2: {"endpoint": "inproc://2"}}
    await harness.client.apply_membership(Membership(3, True, True, "", {B: 2}, {B: make_ready_response(None)}))
    assert harness.client.get_kv_event_sources() == {}, "the rank publishes no events"


async def test_drain_replays_requests_immediately(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A, 7, 8)
    assert await harness.serve(RANKS, frozenset({A})) == MembershipResult(None, {0: 1})
    assert await harness.engines[A].aborted() == ["r"]
    moved = await harness.engines[B].added()
    assert moved.sampling_params is not None
    assert moved.sampling_params.extra_args == {"of": "the user", RESUME_KEY: [7, 8], ADMISSION_KEY: 1}
    assert prompt_of(moved) == [1, 2, 3], "generated tokens are not part of the prompt"
    await harness.engines[A].send_tokens("r", 9, finished=True)  # computed before the abort arrived
    await harness.engines[A].send_tokens(moved.request_id, 9, finished=True)
    await harness.engines[B].send_tokens(moved.request_id, 10)
    assert await harness.delivered() == ("r", [10], False)
    await harness.engines[B].send_tokens(moved.request_id, 11, finished=True)
    assert await harness.delivered() == ("r", [11], True)
    assert harness.client.in_flight == 0


async def test_requested_rank_is_used_while_it_takes_requests(harness: Harness) -> None:
    async def owner(request_id: str, rank: int) -> int:
        named = request(request_id)
        named.data_parallel_rank = rank
        await harness.client.add_request_async(named)
        return harness.client.ledger.get(request_id).owner

    harness.connect(A, B, C)
    await harness.serve({A: 0, C: 2})
    assert [await owner(name, 2) for name in "rst"] == [C, C, C], "by rank number, not by position in the group"
    assert await owner("lost", 1) == A
    await harness.serve({A: 0, B: 1, C: 2}, frozenset({B}))
    assert await owner("draining", 1) == A
    harness.client.ignore_rank_header = True
    assert await owner("ignored", 2) == A


async def test_rank_with_full_cache_is_skipped(harness):
    harness.connect(A, B)
    harness.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    response = make_ready_response(None, max_num_seqs=8, max_num_batched_tokens=64, kv_cache_size_tokens=1000)
    await harness.client.apply_membership(Membership(1, True, True, "", RANKS, dict.fromkeys(RANKS, response)))
    await harness.start_request("r", A, 7)
    await harness.start_request("s", B, 7)
    await harness.engines[A].report_usage(0.99)
    await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
    await harness.start_request("t", B)


@pytest.mark.parametrize(
    ("stage", "owner"), [(KV_FETCH_WAITING_TO_START, B), (KV_FETCH_IN_PROGRESS, A), (KV_FETCH_COMPLETED_WAITING, A)]
)
async def test_request_fetching_blocks_stays_despite_full_cache(harness, stage, owner):
    harness.connect(A, B)
    harness.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    response = make_ready_response(None, max_num_seqs=8, max_num_batched_tokens=64, kv_cache_size_tokens=1000)
    await harness.client.apply_membership(Membership(1, True, True, "", RANKS, dict.fromkeys(RANKS, response)))
    await harness.start_request("r", A)
    stats = SchedulerStats(kv_cache_usage=1.0, num_kv_fetch_reqs_by_stage={stage: 1})
    await harness.engines[A]._send_step(scheduler_stats=stats)
    await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
    harness.client.rebalance()
    assert harness.client.ledger.get("r").owner == owner


async def serve_with_eight_batch_slots(harness):
    harness.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    response = make_ready_response(None, max_num_seqs=8, max_num_batched_tokens=64, max_loras=1)
    await harness.client.apply_membership(Membership(1, True, True, "", RANKS, dict.fromkeys(RANKS, response)))


async def test_rank_without_lora_slot_is_skipped(harness):
    harness.connect(A, B)
    await serve_with_eight_batch_slots(harness)
    for name, adapter in (("r", 1), ("s", 2), ("t", 2)):
        adapted = request(name)
        adapted.lora_request = LoRARequest(f"adapter{adapter}", adapter, "nowhere")
        await harness.client.add_request_async(adapted)
    assert [entry.owner for entry in harness.client.ledger.entries] == [A, B, B]


async def test_max_num_active_seqs_limits_batch_slots(harness):
    harness.connect(A, B)
    harness.client.vllm_config.scheduler_config.max_num_active_seqs = 1
    await serve_with_eight_batch_slots(harness)
    for name, rank in (("r", A), ("s", B), ("waits", A)):
        await harness.start_request(name, rank)
    await harness.client.abort_requests_async(["s"])
    harness.client.rebalance()
    assert harness.client.ledger.get("waits").owner == B


async def serve_with_one_batch_slot(harness, ranks, draining=(), grace_s=0):
    harness.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    ready = dict.fromkeys(ranks, make_ready_response(None, max_num_seqs=1, max_num_batched_tokens=64))
    return await harness.client.apply_membership(
        Membership(1, True, True, "", ranks, ready, frozenset(draining), grace_s)
    )


async def test_waiting_request_moves_to_free_rank(harness):
    harness.connect(A, B)
    await serve_with_one_batch_slot(harness, RANKS)
    for name, rank in (("r", A), ("s", B)):
        await harness.start_request(name, rank, 7)
    await harness.start_request("waits", A)
    await harness.client.abort_requests_async(["s"])
    assert await harness.engines[B].aborted() == ["s"]
    assert harness.client.rebalance() == MembershipResult()
    assert await harness.engines[A].aborted() == ["waits"]
    await harness.engines[A].send_tokens("waits", 8)
    await harness.engines[B].send_tokens((await harness.engines[B].added()).request_id, 9)
    assert await harness.delivered() == ("waits", [9], False)


@pytest.mark.parametrize("drains", [False, True])
async def test_many_requests_move_in_several_passes(harness, drains):
    harness.connect(A, B)
    harness.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    max_seqs = MAX_MOVES_PER_PASS + 10
    ready = dict.fromkeys(RANKS, make_ready_response(None, max_num_seqs=max_seqs, max_num_batched_tokens=64))
    await harness.client.apply_membership(Membership(1, True, True, "", RANKS, ready))
    ledger = harness.client.ledger
    for name in map(str, range(max_seqs if drains else 2 * max_seqs)):
        ledger.admit(name, request(name), A, 3)
        if drains:
            ledger.record_tokens(name, A, [7], False)
    if drains:
        assert (
            await harness.client.apply_membership(Membership(1, True, True, "", RANKS, ready, frozenset({A}), 600))
            == MembershipResult()
        )
    else:
        assert harness.client.rebalance() == MembershipResult(has_more_moves=True)
    assert ledger.count_owned(B) == MAX_MOVES_PER_PASS
    assert harness.client.rebalance() == MembershipResult(drained_by_rank={0: max_seqs} if drains else None)
    assert ledger.count_owned(B) == max_seqs


@pytest.mark.parametrize("outcome", ["capacity frees", "last token", "no grace period"])
async def test_request_stays_on_draining_rank_until_capacity_frees(harness, outcome):
    harness.connect(A, B)
    await serve_with_one_batch_slot(harness, RANKS)
    for name, rank in (("r", A), ("s", B)):
        await harness.start_request(name, rank, 7)
    await harness.start_request("waits", A)
    assert await serve_with_one_batch_slot(harness, RANKS, {A}, 600) == MembershipResult()
    assert await harness.engines[A].aborted() == ["waits"]
    await harness.engines[A].send_tokens("r", 8, finished=outcome == "last token")
    assert (await harness.delivered())[:2] == ("r", [8])
    if outcome == "no grace period":
        assert harness.client.rebalance() == MembershipResult()
        assert await serve_with_one_batch_slot(harness, RANKS, {A}, 0) == MembershipResult(drained_by_rank={0: 2})
    else:
        await harness.client.abort_requests_async(["s", "waits"])
        assert harness.client.rebalance() == MembershipResult(
            drained_by_rank={0: 2 if outcome == "capacity frees" else 1}
        )
    assert harness.client.in_flight_by_rank()[0] == 0
    assert harness.client.rebalance() == MembershipResult(), "a finished drain is reported once"


async def test_orphans_count_as_held(harness):
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A, 7)
    await harness.start_request("s", B, 7)
    await harness.client.apply_membership(Membership(1, False, True, "", {B: 1}, {B: ""}))
    new = asyncio.ensure_future(harness.client.add_request_async(request("new")))
    await asyncio.sleep(0)
    assert harness.client.num_held == 2
    harness.epoch = 2
    await harness.serve({B: 1})
    await new
    assert harness.client.num_held == 0


async def test_incarnations_beyond_16_bits_are_reachable(harness):
    last, overflowed = 0xFFFF, 0x10000
    harness.connect(last, overflowed)
    await harness.serve({last: 0, overflowed: 1})
    harness.client.engines_running = False
    await harness.start_request("r", last, 7)
    for engine in harness.engines.values():
        assert (await engine.next())[0].name == "START_DP_WAVE"
    await harness.start_request("s", overflowed, 7)


async def test_ready_messages_are_consumed(harness):
    """Otherwise ZMQ would keep the buffers and identity of every rank that has ever connected."""
    harness.connect(A)
    await harness.serve({A: 0})
    await harness.engines[A].send_ready()
    await harness.start_request("r", A, 7)
    async with asyncio.timeout(TIMEOUT_S):
        while harness.client.input_socket.get(zmq.EVENTS) & zmq.POLLIN:
            await harness.serve({A: 0})


async def test_a_long_prompt_moves_with_the_hashes_of_its_first_rank(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    original = request("r")
    original.prompt_token_ids = prompt = list(range(MIN_LONG_TOKENS))
    await harness.client.add_request_async(original)
    assert prompt_of(await harness.engines[A].added()) == prompt and original.prompt_token_ids is prompt
    result = UtilityResult(("r", b"hashes"))
    await harness.engines[A]._send_step(utility_output=UtilityOutput(PROMPT_HASHES_CALL_ID, result=result))
    await harness.engines[A].send_tokens("r", 7)
    await harness.delivered()
    await harness.serve(RANKS, frozenset({A}))
    moved = await harness.engines[B].added()
    assert prompt_of(moved) == prompt and moved.sampling_params.extra_args[HASHES_KEY] == b"hashes"


async def test_fast_path_tokens_are_replayed(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A, 7)
    for token in (8, 9):
        await harness.engines[A].send_tokens("r", token)
        assert await harness.delivered() == ("r", [token], False)
    await harness.serve(RANKS, frozenset({A}))
    moved = await harness.engines[B].added()
    assert moved.sampling_params is not None and moved.sampling_params.extra_args is not None
    assert moved.sampling_params.extra_args[RESUME_KEY] == [7, 8, 9]
    await harness.engines[A].send_tokens("r", 10)
    for token in (11, 12, 13):
        await harness.engines[B].send_tokens(moved.request_id, token)
        assert await harness.delivered() == ("r", [token], False)
    assert harness.client.num_delivered_tokens == 6
    await harness.client.abort_requests_async(["r"])
    assert harness.client.num_delivered_tokens == 6, "finished requests still count"


async def test_remote_timestamps_are_converted_to_local_clock(harness):
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A)
    before = time.monotonic()
    remote_time = before + 86400
    output = EngineCoreOutput("r", [7], events=[EngineCoreEvent(EngineCoreEventType.QUEUED, remote_time - 2)])
    await harness.engines[A]._send_step(outputs=[output], timestamp=remote_time)
    step = await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
    assert before <= step.timestamp <= time.monotonic()
    assert step.timestamp - step.outputs[0].events[0].timestamp == pytest.approx(2)


async def test_request_from_a_journal_returns_to_the_rank_with_its_blocks(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    for name in ("r0", "r1"):  # the load alone would send one of them to A
        resumed = request(name)
        resumed.sampling_params = with_rank_hint(make_resume_params(resumed.sampling_params, [5, 6]), RANKS[B])
        await harness.client.add_request_async(resumed)
        assert (await harness.engines[B].added()).sampling_params.extra_args[RESUME_KEY] == [5, 6]


async def test_draining_rank_gets_no_new_requests(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS, frozenset({A}))
    for number in range(3):
        await harness.start_request(f"r{number}", B)
    assert harness.client.in_flight_by_rank() == {0: 0, 1: 3}
    await harness.serve(RANKS)
    await harness.start_request("r3", A)


async def test_drain_of_all_ranks_is_ignored(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A)
    assert await harness.serve(RANKS, frozenset(RANKS)) == MembershipResult(None, None)
    await harness.start_request("s", B)
    await harness.start_request("t", A)
    assert harness.client.in_flight_by_rank() == {0: 2, 1: 1}


async def test_finished_request_is_not_moved(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A)
    await harness.engines[A].send_tokens("r", 7, finished=True)
    assert await harness.delivered() == ("r", [7], True)
    assert await harness.serve(RANKS, frozenset({A})) == MembershipResult(None, {0: 0})
    await harness.start_request("s", B)  # the first message that B receives


async def test_request_returns_to_rank_with_stale_attempt(harness: Harness) -> None:
    """The drain is cancelled and the other rank drains. No output of the first attempt may count for the third."""
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A, 7)
    await harness.serve(RANKS, frozenset({A}))
    second = (await harness.engines[B].added()).request_id
    assert await harness.serve(RANKS) == MembershipResult(None, None)
    assert await harness.serve(RANKS, frozenset({B})) == MembershipResult(None, {1: 1})
    assert await harness.engines[B].aborted() == [second]
    assert await harness.engines[A].aborted() == ["r"]
    third = await harness.engines[A].added()
    assert len({"r", second, third.request_id}) == 3, "vLLM identifies requests by id, also in an ABORT"
    await harness.engines[A].send_tokens("r", 8, finished=True)
    await harness.engines[A].send_tokens(third.request_id, 9, finished=True)
    assert await harness.delivered() == ("r", [9], True)


async def test_abort_after_move_goes_to_new_owner(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A)
    await harness.serve(RANKS, frozenset({A}))
    moved = (await harness.engines[B].added()).request_id
    await harness.client.abort_requests_async(["r"])
    assert await harness.engines[B].aborted() == [moved]
    assert harness.client.in_flight == 0


async def test_messages_for_a_rank_that_connects_late_keep_their_order(harness: Harness) -> None:
    harness.connect(B)
    await harness.serve(RANKS)
    await harness.client.add_request_async(request("r"))
    await harness.serve(RANKS, frozenset({A}))
    assert prompt_of(await harness.engines[B].added()) == [1, 2, 3]
    harness.connect(A)
    assert (await harness.engines[A].added()).request_id == "r"
    assert await harness.engines[A].aborted() == ["r"]
    await harness.serve(RANKS)
    await harness.start_request("s", A)  # and nothing before it


async def test_migration_is_reported_once_per_epoch(harness: Harness) -> None:
    harness.connect(A, B, C)
    assert await harness.serve({**RANKS, C: 2}) == MembershipResult(MigrationSummary(0, (), ()))
    await harness.start_request("r", A, 7)
    await harness.start_request("s", B, 7)
    assert await harness.serve({**RANKS, C: 2}, frozenset({B})) == MembershipResult(None, {1: 1})
    harness.epoch += 1
    survivors = {B: 1, C: 2}
    assert await harness.serve(survivors, frozenset({B})) == MembershipResult(MigrationSummary(1, ("r",), ()), {1: 0})
    assert harness.client.in_flight_by_rank() == {1: 0, 2: 2}
    assert await harness.serve(survivors) == MembershipResult()
    harness.epoch -= 1
    assert await harness.serve({**RANKS, C: 2}, frozenset({C})) == MembershipResult(), "a stale epoch"
    assert harness.client.in_flight_by_rank() == {1: 0, 2: 2}


async def test_aborted_orphans_are_not_in_migration(harness: Harness) -> None:
    harness.connect(A, B, C)
    await harness.serve(RANKS)
    for request_id, owner, tokens in (("left", A, (7,)), ("kept", B, ()), ("moved", A, (7,))):
        await harness.start_request(request_id, owner, *tokens)
    harness.epoch += 1
    await harness.client.apply_membership(Membership(harness.epoch, False, True, "", {B: 1}, {B: ""}))
    await harness.client.abort_requests_async(["left"])
    assert await harness.serve({B: 1, C: 0}) == MembershipResult(MigrationSummary(1, ("moved",), ()))


async def test_request_is_given_up_after_max_deaths(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("poison", A)
    await harness.start_request("innocent", B)
    for replacement in range(100, 100 + MAX_DEATHS):
        harness.epoch += 1
        harness.connect(replacement)
        result = await harness.serve({replacement: 0, B: 1})
        if result.given_up:
            break
        assert result == MembershipResult(MigrationSummary(1, (), ("poison",)))
        await harness.engines[replacement].added()
    assert result == MembershipResult(MigrationSummary(1, (), ()), None, ("poison",))
    assert replacement == 100 + MAX_DEATHS - 1
    assert harness.client.in_flight_by_rank() == {0: 0, 1: 1}


async def test_lost_rank_gauges_are_zeroed(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    harness.epoch += 1
    await harness.serve({B: 1})
    outputs = await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
    assert (outputs.engine_index, outputs.outputs) == (0, [])
    assert outputs.scheduler_stats is not None
    assert (outputs.scheduler_stats.num_running_reqs, outputs.scheduler_stats.kv_cache_usage) == (0, 0.0)


async def test_token_gap_is_reported_once(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("r", A, 7)
    await harness.start_request("s", B, 7)
    await harness.start_request("new", A)
    harness.epoch += 1
    await harness.serve({B: 1})
    assert (await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)).outputs == []
    moved = [await harness.engines[B].added() for _ in range(2)]
    await asyncio.sleep(0.05)
    for request_id in (moved[0].request_id, "s", moved[1].request_id):
        for token in (8, 9):
            await harness.engines[B].send_tokens(request_id, token)
            await harness.delivered()
    gaps = harness.client.observer.pop_token_gaps()
    assert sum(count for _, count in gaps) == 2, "one had no token yet"
    assert all(0.05 <= gap < 5 for gap, _ in gaps)
    assert harness.client.observer.pop_token_gaps() == ()


async def test_dead_frontend_requests_are_aborted(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("known", A, 1)
    await harness.engines[B].send_tokens("left behind", 7)
    assert await harness.engines[B].aborted() == ["left behind"]
    await harness.engines[A].send_tokens("known", 2)
    assert await harness.delivered() == ("known", [2], False)


async def test_prompt_logprobs_are_delivered_once(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS)
    await harness.start_request("scored", A)

    async def deliver(sender: int, attempt_id: str) -> EngineCoreOutput:
        scores = LogprobsTensors(torch.ones(3, 2), torch.ones(3, 2), torch.ones(3))
        output = EngineCoreOutput(attempt_id, [7], new_prompt_logprobs_tensors=scores, prefill_stats=PrefillStats())
        await harness.engines[sender].send(output)
        return (await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)).outputs[0]

    first = await deliver(A, "scored")
    assert first.new_prompt_logprobs_tensors is not None and first.prefill_stats is not None
    await harness.serve(RANKS, frozenset({A}))
    moved = (await harness.engines[B].added()).request_id
    again = await deliver(B, moved)
    assert (again.new_prompt_logprobs_tensors, again.prefill_stats) == (None, None)
    assert again.new_token_ids == [7]


async def test_suspects_run_one_at_a_time_after_crash(harness: Harness) -> None:
    harness.connect(A, B)
    await harness.serve(RANKS, frozenset({B}))
    for name in ("first", "second", "third"):
        await harness.start_request(name, A)
    assert harness.client.on_rank_exit(A, crashed=True) is None, "the rank is still a member"
    harness.epoch += 1
    await harness.client.apply_membership(Membership(harness.epoch, False, True, "", {B: 1}, {B: ""}))
    assert harness.client.on_rank_exit(A, crashed=True) is None
    await harness.serve({B: 1})
    first = await harness.engines[B].added()
    assert harness.client.in_flight_by_rank() == {1: 1}
    await harness.engines[B].send_tokens(first.request_id, 7, 8)
    assert (await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)).outputs == [], "rank 0 is idle"
    assert await harness.delivered() == ("first", [7, 8], False)
    await harness.engines[B].added()
    await harness.client.abort_requests_async(["second"])
    assert {(await harness.engines[B].next())[0].name for _ in range(2)} == {"ABORT", "ADD"}

    harness.epoch += 1
    harness.connect(C)
    await harness.serve({C: 0})
    assert (await harness.engines[C].added()).request_id.startswith("first")
    assert harness.client.in_flight_by_rank() == {0: 1}, "the request that was on both ranks waits"
    assert harness.client.on_rank_exit(B, crashed=True) == "third"
    harness.client.abort_nowait(["third"])
    assert harness.client.in_flight == 1


@needs(V0_36)
async def test_rank_may_return_with_other_block_size(harness):
    """This happens to a model with recurrent layers when a rank restarts on fewer GPUs."""
    harness.client.vllm_config.model_config = SimpleNamespace(max_model_len=1)
    for epoch, (incarnation, size) in enumerate(((A, 16), (B, 32)), 1):
        ready = {incarnation: make_ready_response(size)}
        await harness.client.apply_membership(Membership(epoch, True, True, "", {incarnation: 0}, ready))
        assert [group.block_size for group in harness.client.get_kv_cache_group_metadata()] == [size]


async def test_parked_rank_gauges_fall_on_abort(harness):
    async def next_gauges():
        step = await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
        stats = step.scheduler_stats
        return step.engine_index, stats.num_running_reqs, stats.num_waiting_reqs, stats.kv_cache_usage

    harness.connect(B)
    await harness.serve({B: 1})
    for name in "rst":
        await harness.start_request(name, B)
    await harness.engines[B]._send_step(scheduler_stats=SchedulerStats(1, 2, kv_cache_usage=0.5))
    assert await next_gauges() == (1, 1, 2, 0.5)
    await harness.client.apply_membership(Membership(2, False, True, "too few ranks", {B: 1}, {B: ""}))
    await harness.client.abort_requests_async(["t"])
    assert await next_gauges() == (1, 1, 1, 0.5)
    harness.client.abort_nowait(["r", "s"])
    assert await next_gauges() == (1, 0, 0, 0.0)


async def serve_with_pool(harness: Harness, ranks: dict[int, int], **fields) -> MembershipResult:
    ready, nodes = dict.fromkeys(ranks, ""), dict.fromkeys(ranks, "")
    return await harness.client.apply_membership(
        Membership(harness.epoch, True, True, "", ranks, ready, pool_nodes=nodes, **fields)
    )


async def start_long_request(harness: Harness, *tokens: int) -> None:
    harness.connect(A, B)
    await serve_with_pool(harness, RANKS)
    long = request("r")
    long.prompt_token_ids = [1] * 1000
    await harness.client.add_request_async(long)
    await harness.engines[A].added()
    if tokens:
        await harness.engines[A].send_tokens("r", *tokens)
        await harness.delivered()


async def continue_on_b(harness: Harness, num_tokens: int) -> EngineCoreOutput:
    """Deliver the moved request's first token, after 16 cached and 960 restored tokens."""
    moved, prefill = await harness.engines[B].added(), PrefillStats()
    prefill.set(num_tokens, 16, 960)
    await harness.engines[B].send(EngineCoreOutput(moved.request_id, [9], prefill_stats=prefill))
    (output,) = (await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)).outputs
    return output


async def test_drain_waits_for_the_load(harness: Harness) -> None:
    await start_long_request(harness, 7)
    assert await serve_with_pool(harness, RANKS, draining=frozenset({A})) == MembershipResult()
    assert harness.client.ledger.num_resuming == 1
    assert (await continue_on_b(harness, 1001)).prefill_stats is None
    assert harness.client.ledger.num_resuming == 0
    assert harness.client.rebalance() == MembershipResult(drained_by_rank={0: 1})
    assert harness.client.observer.pop_moved_tokens() == {A: (960, 25)}
    assert harness.client.observer.pop_moved_tokens() == {}


async def test_drain_does_not_wait_forever_for_a_load(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    await start_long_request(harness, 7)
    assert await serve_with_pool(harness, RANKS, draining=frozenset({A})) == MembershipResult()
    monkeypatch.setattr("elastic_daemon.frontend.engine.failover_client.MAX_RESTORE_WAIT_S", 0.0)
    assert harness.client.rebalance() == MembershipResult(drained_by_rank={0: 1})


async def test_restored_tokens_are_not_cached_tokens_in_the_usage(harness: Harness) -> None:
    await start_long_request(harness)
    harness.epoch += 1
    await serve_with_pool(harness, {B: 1})
    await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)  # the lost rank's idle stats
    prefill = (await continue_on_b(harness, 1000)).prefill_stats
    assert (prefill.num_cached_tokens, prefill.num_computed_tokens) == (16, 984)
    assert harness.client.observer.pop_moved_tokens() == {A: (960, 24)}


@pytest.mark.parametrize("others", [None, {"of": "vLLM"}])
async def test_pool_stats_do_not_reach_vllm(harness: Harness, others) -> None:
    await start_long_request(harness, 7)
    assert harness.client.protected_share is None
    connector = {"kv_pool_protected_tokens": 750, "kv_pool_running_tokens": 1000, **(others or {})}
    await harness.engines[A]._send_step(scheduler_stats=SchedulerStats(kv_connector_stats=connector))
    outputs = await asyncio.wait_for(harness.client.get_output_async(), TIMEOUT_S)
    assert outputs.scheduler_stats.kv_connector_stats == others
    assert harness.client.protected_share == 0.75
