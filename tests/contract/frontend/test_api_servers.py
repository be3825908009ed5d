"""Processes that speak with clients, and the one that has the ledger: what goes between them, over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import zmq.asyncio
from prometheus_client.parser import text_string_to_metric_families
from structlog.testing import capture_logs
from vllm.config import LoRAConfig, VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.engine import EngineCoreOutputs
from vllm.v1.metrics.stats import SchedulerStats
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from bench.gpu.formats.generate import tokens_with_logprobs
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.frontend.api_servers.messages import (
    TO_API_SERVER,
    ApiServerReady,
    ApiServerStatus,
    FailRequests,
    FailRequestsReply,
    GetAllMetrics,
    GetLocalMetrics,
    MetricsReply,
    PacketType,
    StopApiServer,
    SupervisorLost,
    Sync,
    SyncReply,
    ToApiServer,
    encode_control,
    encode_packet,
    read_packet,
)
from elastic_daemon.frontend.api_servers.pool import CALL_TIMEOUT_S, ApiServerPool
from elastic_daemon.frontend.api_servers.zygote import ApiServerLauncher, ApiServerSockets, create_socket_pairs
from elastic_daemon.frontend.engine.client import ElasticClient
from elastic_daemon.frontend.engine.remote_client import ApiServerEngineClient
from elastic_daemon.frontend.http_server import ApiServer
from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.process import Frontend
from elastic_daemon.frontend.requests.admission import MIN_RATE_SAMPLES, MIN_RATE_WINDOW_S, SharedRequestCounts
from elastic_daemon.settings.schema import Settings
from elastic_daemon.supervisor.frontend_link import make_frontend_settings
from elastic_daemon.telemetry.exposition import SampleNameCache, format_families, parse_families
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from tests.contract.frontend.fake_engines import TIMEOUT_S, EngineEnd, input_address, output_address, request
from tests.contract.frontend.test_engine_client import ready_with_blocks_of

RANK = 11


@dataclass
class Process:
    """One that speaks with clients, without a server."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    connections: socket.socket
    client: ApiServerEngineClient
    covered_gpus: asyncio.Queue[ToApiServer] = field(default_factory=asyncio.Queue)

    async def follow(self) -> None:
        while True:
            kind, frames = await read_packet(self.reader)
            if kind is PacketType.OUTPUTS:
                self.client.on_outputs(frames)
            elif (message := TO_API_SERVER.decode(frames[0])) is not None:
                if isinstance(message, Membership):
                    self.client.on_membership(message)
                self.covered_gpus.put_nowait(message)

    async def told(self, kind: type) -> ToApiServer:
        while not isinstance(message := await asyncio.wait_for(self.covered_gpus.get(), TIMEOUT_S), kind):
            pass
        return message

    async def outputs(self) -> EngineCoreOutputs:
        return await asyncio.wait_for(self.client.get_output_async(), TIMEOUT_S)


@dataclass
class World:
    api: ApiServerPool
    client: ElasticClient
    rank: EngineEnd
    processes: list[Process]
    port: int
    lost: list[int]
    waiting: SharedRequestCounts
    zygote: socket.socket
    following: list[asyncio.Future]

    async def start(self, end: ApiServerSockets) -> Process:
        reader, writer = await asyncio.open_connection(sock=end.messages)
        remote = ApiServerEngineClient(VllmConfig(), TIMEOUT_S, self.waiting, writer.write)
        process = Process(reader, writer, end.connections, remote)
        writer.write(encode_control(ApiServerReady(os.getpid())))
        self.processes.append(process)
        self.following.append(asyncio.ensure_future(process.follow()))
        return process

    async def asked_to_fork(self) -> tuple[int, ApiServerSockets]:
        self.zygote.settimeout(TIMEOUT_S)
        said, found, _, _ = await asyncio.to_thread(socket.recv_fds, self.zygote, 4, 2)
        return int.from_bytes(said, "little"), ApiServerSockets(
            *(socket.socket(fileno=descriptor) for descriptor in found)
        )

    async def serve(self, *, serving: bool = True, hold: bool = True) -> None:
        ranks = {RANK: 0} if serving else {}
        membership = Membership(1 if serving else 2, serving, hold, "no ranks", ranks, dict.fromkeys(ranks, ""))
        await self.client.apply_membership(membership)
        await self.api.on_membership(membership)
        for process in self.processes:
            await process.told(Membership)


@pytest.fixture
async def world(socket_dir: Path) -> AsyncIterator[World]:
    client = ElasticClient(VllmConfig(), input_address(socket_dir), output_address(socket_dir), TIMEOUT_S)
    context, waiting = zmq.asyncio.Context(), SharedRequestCounts(2)
    ours, theirs = zip(*(create_socket_pairs() for _ in range(2)), strict=True)
    lost: list[int] = []
    asking, asked = socket.socketpair(type=socket.SOCK_SEQPACKET)
    api = ApiServerPool(client, ApiServerLauncher(ours, waiting, asking), lost.append)
    listener = bind_listener("127.0.0.1", 0)
    world = World(
        api, client, EngineEnd(context, socket_dir, RANK), [], listener.getsockname()[1], lost, waiting, asked, []
    )
    for end in theirs:
        await world.start(end)
    await api.prepare()
    serving = asyncio.ensure_future(api.serve([listener]))
    async with asyncio.timeout(TIMEOUT_S):
        while not api.started:
            await asyncio.sleep(0.01)
    yield world
    if not api.stopping:
        api.stop()
    for process in world.processes:
        process.writer.close()
        process.connections.close()
        process.client.shutdown()
        process.client.resources.ctx.destroy(linger=0)
    await asyncio.wait_for(serving, TIMEOUT_S)
    for one in world.following:
        one.cancel()
    asking.close()
    asked.close()
    await api.aclose()
    client.resources.ctx.destroy(linger=0)
    context.destroy(linger=0)


async def test_each_process_gets_the_tokens_of_its_clients(world: World) -> None:
    await world.serve()
    first, second = world.processes
    await first.client.add_request_async(request("one"))
    assert (await world.rank.added()).request_id == "one"
    await second.client.add_request_async(request("other"))
    assert (await world.rank.added()).sampling_params.extra_args == {"of": "the user"}
    assert second.client.observer.queue.waiting == 1
    await world.rank.say("other", 5)
    assert [one.new_token_ids for one in (await second.outputs()).outputs] == [[5]]
    assert second.client.observer.queue.waiting == 0, "it has a token"
    await world.rank.say("one", 7, end=True)
    (last,) = (await first.outputs()).outputs
    assert (last.request_id, last.new_token_ids, last.finished) == ("one", [7], True)
    assert first.client.outputs_queue.empty() and second.client.outputs_queue.empty()
    await second.client.abort_requests_async(["other"])
    assert await world.rank.aborted() == ["other"]
    assert len(world.client.ledger) == 0


async def test_each_process_is_told_the_load_of_the_whole_group(world):
    await world.serve()
    first, second = world.processes
    await first.client.add_request_async(request("waits on its rank"))
    await world.rank.added()
    await world.rank.uses(0.5)
    await first.outputs()
    second.writer.write(encode_control(ApiServerStatus(0, 0, 2, 0, None)))
    assert await second.told(GroupLoad) == GroupLoad(waiting=3, kv_cache_usage=0.5)
    await world.serve(serving=False)
    second.writer.write(encode_control(ApiServerStatus(0, 0, 2, 0, None)))
    assert await second.told(GroupLoad) == GroupLoad(waiting=3, kv_cache_usage=0.0), (
        "the rank is lost, and its request is not"
    )


@pytest.mark.newer_vllm
async def test_each_client_gets_its_own_logprobs(world):
    """Of a step that also has tokens for nobody. vLLM 0.36 finds them by the place of an output in its message."""
    await world.serve()
    first, second = world.processes
    for process, name in ((first, "a"), (second, "b"), (first, "c")):
        await process.client.add_request_async(request(name))
        await world.rank.added()
    await world.rank.say_with_logprobs(unknown=[1, 2], a=[3], b=[4, 5, 6], c=[7, 8])
    assert dict(tokens_with_logprobs(await first.outputs())) == {"a": [[3, -3]], "c": [[7, -7], [8, -8]]}
    assert dict(tokens_with_logprobs(await second.outputs())) == {"b": [[4, -4], [5, -5], [6, -6]]}


@pytest.fixture
def torch_warns_always():
    torch.set_warn_always(True)
    yield
    torch.set_warn_always(False)


@pytest.mark.filterwarnings("error:The given buffer is not writable")
@pytest.mark.parametrize("size", [1, 10_000])
async def test_tensors_come_without_a_warning_of_torch(size, torch_warns_always):
    reader, sent = asyncio.StreamReader(), torch.arange(size)
    reader.feed_data(encode_packet(PacketType.OUTPUTS, MsgpackEncoder().encode(sent)))
    _, frames = await read_packet(reader)
    assert MsgpackDecoder(torch.Tensor).decode(frames).equal(sent)


async def test_requests_of_one_token_leave_the_queue_too(world: World) -> None:
    """Whoever comes is refused if nobody seems to leave."""
    await world.serve()
    process = world.processes[0]
    for client in (process.client, world.client):
        client.observer.queue.add("waits on")  # an empty queue forgets who has left it
    for number in range(MIN_RATE_SAMPLES):
        await process.client.add_request_async(request(str(number)))
        await world.rank.added()
        await world.rank.say(str(number), 5, end=True)
        await process.outputs()
    assert process.client.observer.queue.waiting == 1
    for client in (process.client, world.client):
        departures, now = client.observer.queue.dequeue_rate, time.monotonic()
        assert departures.rate(now, MIN_RATE_WINDOW_S) is not None
        assert departures.rate(now + MIN_RATE_WINDOW_S + 1, MIN_RATE_WINDOW_S) is None, "they have left long ago"


async def test_what_ranks_say_of_themselves_is_counted_once(world: World) -> None:
    await world.serve()
    world.client.outputs_queue.put_nowait(EngineCoreOutputs(scheduler_stats=SchedulerStats(num_running_reqs=3)))
    first, second = world.processes
    stats = (await first.outputs()).scheduler_stats
    assert stats is not None and stats.num_running_reqs == 3
    assert second.client.outputs_queue.empty()


async def test_steps_that_wait_go_in_one_message_and_in_their_order(world, monkeypatch):
    await world.serve()
    client, messages = world.processes[0].client, []
    take = client.on_outputs
    monkeypatch.setattr(client, "on_outputs", lambda frames: messages.append(take(frames)))
    for rank in range(3):
        world.client.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=SchedulerStats()))
    assert [(await world.processes[0].outputs()).engine_index for _ in range(3)] == [0, 1, 2]
    assert len(messages) == 1


async def test_a_request_that_nobody_can_serve_is_ended_with_the_reason(world: World) -> None:
    """It was sent just before the group was lost for good."""
    await world.serve()
    process = world.processes[0]
    await world.client.apply_membership(Membership(2, False, False, "no ranks", {}, {}))
    await process.client.add_request_async(request("late"))
    assert await process.told(FailRequests) == FailRequests(0, ("late",), "no ranks")
    assert len(world.client.ledger) == 0


async def test_no_client_waits_for_a_request_that_could_not_be_taken(world, monkeypatch):
    def admit(*_):
        raise MemoryError

    await world.serve()
    monkeypatch.setattr(world.client.ledger, "admit", admit)
    process = world.processes[0]
    await process.client.add_request_async(request("one"))
    told = await process.told(FailRequests)
    assert told.request_ids == ("one",) and "MemoryError" in told.reason


async def test_no_client_waits_for_a_request_that_could_not_be_sent(world, monkeypatch):
    def encode(_):
        raise MemoryError

    front = Frontend(None, None)
    front._client, front._api = world.client, world.api
    ending = asyncio.create_task(front._fail_unsent_loop())
    await world.serve()
    first, second = world.processes
    monkeypatch.setattr(world.client.encoder, "encode", encode)
    await second.client.add_request_async(request("one"))
    told = await second.told(FailRequests)
    ending.cancel()
    assert told.request_ids == ("one",) and "could not hand the request to a rank (MemoryError)" in told.reason
    assert first.covered_gpus.empty()


async def test_requests_are_ended_by_who_asked_for_them(world: World) -> None:
    await world.serve()
    first, second = world.processes
    await second.client.add_request_async(request("poison"))
    await world.rank.added()
    failing = asyncio.ensure_future(world.api.fail_requests(["poison", "gone already"], "no luck"))
    asked = await second.told(FailRequests)
    assert isinstance(asked, FailRequests) and (asked.request_ids, asked.reason) == (("poison",), "no luck")
    second.writer.write(encode_control(FailRequestsReply(asked.call_id, 3)))
    assert await asyncio.wait_for(failing, TIMEOUT_S) == 3, "with others that the same client has asked for"
    assert first.covered_gpus.empty()
    failing = asyncio.ensure_future(world.api.fail_requests(None, "too late"))
    for process, count in ((first, 0), (second, 2)):
        asked = await process.told(FailRequests)
        assert isinstance(asked, FailRequests) and asked.request_ids is None
        process.writer.write(encode_control(FailRequestsReply(asked.call_id, count)))
    assert await asyncio.wait_for(failing, TIMEOUT_S) == 2


async def test_settings_are_adopted_when_all_have_done_so(world: World) -> None:
    adopting = asyncio.ensure_future(world.api.apply_settings(make_frontend_settings(Settings(api_key=("new",)))))
    for process in world.processes:
        told = await process.told(FrontendSettings)
        assert isinstance(told, FrontendSettings) and told.keys == ("new",)
        assert not adopting.done()
        asked = await process.told(Sync)
        assert isinstance(asked, Sync)
        process.writer.write(encode_control(SyncReply(asked.call_id)))
    await asyncio.wait_for(adopting, TIMEOUT_S)


def received(process: Process) -> int:
    """How many connections it has been given since."""
    count = 0
    with contextlib.suppress(BlockingIOError):
        while True:
            _, found, _, _ = socket.recv_fds(process.connections, 1, 1)
            count += len(found)
            for descriptor in found:
                socket.close(descriptor)
    return count


async def test_connections_go_to_the_process_that_has_fewest(world: World) -> None:
    """As far as each has said how many have ended."""
    first = world.processes[0]
    first.writer.write(encode_control(ApiServerStatus(2, 2, 0, 0, None)))
    first.writer.write(encode_control(ApiServerStatus(2, 0, 0, 4, "full")))
    async with asyncio.timeout(TIMEOUT_S):
        while world.api.admission_stats.rejected != 4:
            await asyncio.sleep(0.01)
    assert world.api.admission_stats.rejection_reason is None, "the other takes requests"
    clients, taken = [], [0, 0]
    for process in world.processes:
        process.connections.setblocking(False)
    async with asyncio.timeout(TIMEOUT_S):
        for number in range(1, 5):
            clients.append(await asyncio.open_connection("127.0.0.1", world.port))
            while sum(taken) < number:
                await asyncio.sleep(0.01)
                taken = [count + received(process) for count, process in zip(taken, world.processes, strict=True)]
    assert taken == [1, 3]
    for _, writer in clients:
        writer.close()


async def test_no_connection_goes_to_a_process_that_says_nothing(world):
    silent, busy = world.processes
    busy.connections.setblocking(False)
    async with asyncio.timeout(TIMEOUT_S):
        while world.api._processes[0].hang_detector.silent_s <= CALL_TIMEOUT_S:
            busy.writer.write(encode_control(ApiServerStatus(100, 0, 0, 0, None)))
            await asyncio.sleep(0.05)
        _, writer = await asyncio.open_connection("127.0.0.1", world.port)
        while not received(busy):
            await asyncio.sleep(0.01)
    silent.connections.setblocking(False)
    assert not received(silent)
    writer.close()


async def test_settings_do_not_wait_for_a_process_that_says_nothing(world, monkeypatch):
    """After a takeover the membership comes behind them."""
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", TIMEOUT_S + 1)
    for handle in world.api._processes:
        handle.hang_detector.silent_s = TIMEOUT_S + 2
    async with asyncio.timeout(TIMEOUT_S):
        await world.api.apply_settings(make_frontend_settings(Settings(hold_timeout=77)))
    assert world.api._client.availability.hold_timeout_s == 77


@pytest.mark.parametrize("stops", [False, True])
async def test_connections_wait_while_no_process_has_room(world, monkeypatch, stops):
    """One of the two never takes any."""
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 600.0)
    handles, taker, refused = world.api._processes, world.processes[1], asyncio.Event()
    taker.connections.setblocking(False)
    for handle in handles:
        handle.sockets.connections.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # room for a handful
    hand = handles[1].pass_connection
    monkeypatch.setattr(handles[1], "pass_connection", lambda connection: hand(connection) or refused.set())
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(("127.0.0.1", world.port))) for _ in range(60)]
        async with asyncio.timeout(TIMEOUT_S):
            await refused.wait()
            if stops:
                world.api.stop()
                kept = clients[sum(handle.connections_sent for handle in handles)]
                kept.setblocking(False)
                assert await asyncio.get_running_loop().sock_recv(kept, 1) == b""
                return
            taken = 0
            while taken + handles[0].connections_sent < len(clients):
                taken += received(taker)
                await asyncio.sleep(0.01)


async def test_the_others_go_on_when_one_crashes(world: World) -> None:
    await world.serve()
    first, second = world.processes
    await first.client.add_request_async(request("lost"))
    await second.client.add_request_async(request("kept"))
    assert {(await world.rank.added()).request_id for _ in range(2)} == {"lost", "kept"}
    first.writer.close()
    assert await world.rank.aborted() == ["lost"]
    assert world.lost == [1]
    await world.rank.say("kept", 5)
    assert [one.new_token_ids for one in (await second.outputs()).outputs] == [[5]]
    world.client.outputs_queue.put_nowait(EngineCoreOutputs(scheduler_stats=SchedulerStats(num_running_reqs=3)))
    assert (await second.outputs()).scheduler_stats is not None, "it tells what ranks say of themselves now"


async def test_those_who_waited_in_one_that_has_crashed_take_no_room_in_the_queue(world):
    world.waiting.set_process_index(1)
    world.waiting.set_waiting(64)
    world.waiting.set_process_index(0)
    assert world.waiting.waiting_in_others == 64
    world.processes[1].writer.close()
    _, end = await world.asked_to_fork()
    with end.messages, end.connections:
        assert world.waiting.waiting_in_others == 0


async def test_a_new_one_gets_clients_when_it_knows_all_that_the_others_do(world, monkeypatch):
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 0.1)
    await world.serve()
    await world.api.apply_settings(make_frontend_settings(Settings(api_key=("second",))))
    world.processes[1].writer.close()
    number, end = await world.asked_to_fork()
    new = await world.start(end)
    assert (number, (await new.told(Membership)).serving, (await new.told(FrontendSettings)).keys) == (
        1,
        True,
        ("second",),
    )
    asked = await new.told(Sync)
    await world.api.apply_settings(make_frontend_settings(Settings(api_key=("third",))))
    world.api.on_supervisor_lost()
    new.writer.write(encode_control(SyncReply(asked.call_id)))
    assert (await new.told(FrontendSettings)).keys == ("third",)
    await new.told(SupervisorLost)
    asked = await new.told(Sync)
    assert len(world.api._processes) == 1
    new.writer.write(encode_control(SyncReply(asked.call_id)))
    await new.client.add_request_async(request("new"))
    await world.rank.added()
    await world.rank.say("new", 5)
    assert [one.new_token_ids for one in (await new.outputs()).outputs] == [[5]]
    assert len(world.api._processes) == 2


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_new_one_that_does_not_come_to_serve_is_tried_again(world, monkeypatch, hangs):
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.handle.RESTART_BACKOFF_S", (0.01, 0.01))
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.handle.START_TIMEOUT_S", 0.2 if hangs else 600)
    world.processes[0].writer.close()
    _, end = await world.asked_to_fork()
    with end.messages, end.connections, capture_logs() as said:
        if not hangs:
            end.messages.close()
        number, again = await world.asked_to_fork()
    with again.messages, again.connections:
        assert (number, world.lost) == (0, [0])
    assert [(line["number"], line["again_s"]) for line in said if line["event"] == "api_server_not_started"] == [
        (0, 0.01)
    ]


async def test_no_count_falls_when_one_is_silent_or_crashes(world, monkeypatch):
    def text(tokens, running):
        return f"# TYPE tokens_total counter\ntokens_total {tokens}\n# TYPE running gauge\nrunning {running}\n"

    async def metrics(*answers):
        second.writer.write(encode_control(GetAllMetrics(1)))
        for process, answer in answers:
            process.writer.write(
                encode_control(MetricsReply((await process.told(GetLocalMetrics)).call_id, (*parse_families(answer),)))
            )
        return format_families(heard.expand((await second.told(MetricsReply)).families))

    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 0.5)
    (first, second), heard = world.processes, SampleNameCache()
    first.writer.write(encode_control(ApiServerStatus(0, 0, 0, 7, None)))
    assert await metrics((first, text(5.0, 3.0)), (second, text(1.0, 0.0))) == text(6.0, 3.0)
    assert await metrics((second, text(2.0, 0.0))) == text(7.0, 3.0)
    first.writer.close()
    async with asyncio.timeout(TIMEOUT_S):
        while not world.lost:
            await asyncio.sleep(0.01)
    assert await metrics((second, text(3.0, 1.0))) == text(8.0, 1.0)
    assert world.api.admission_stats.rejected == 7


async def test_who_asks_for_metrics_during_a_reading_shares_the_next(world):
    async def reading(tokens):
        for process in world.processes:
            told = (*parse_families(f"# TYPE t counter\nt {tokens}\n"),)
            process.writer.write(encode_control(MetricsReply((await process.told(GetLocalMetrics)).call_id, told)))

    async def answer():
        said = await asker.told(MetricsReply)
        return said.call_id, format_families(heard.expand(said.families)).split()[-1]

    asker, heard = world.processes[0], SampleNameCache()
    asker.writer.write(encode_control(GetAllMetrics(1)))
    asker.covered_gpus.put_nowait(await asker.told(GetLocalMetrics))
    asker.writer.write(encode_control(GetAllMetrics(2)) + encode_control(GetAllMetrics(3)))
    await reading(1)
    assert await answer() == (1, "2.0")
    await reading(5)
    assert [await answer(), await answer()] == [(2, "10.0"), (3, "10.0")]


async def test_metrics_name_the_adapters_of_all_processes(world):
    await world.serve()
    world.client.vllm_config.lora_config = LoRAConfig(max_loras=3)
    first, second = world.processes
    for number, (process, name) in enumerate([(second, "b"), (first, "a"), (second, "c"), (second, None)], 1):
        asked = request(str(name))
        asked.lora_request = name and LoRARequest(name, number, "/adapter")
        await process.client.add_request_async(asked)
        await world.rank.added()
    for process, name in ((first, "a"), (second, "b")):
        await world.rank.say(name, 5)
        await process.outputs()
    gauge, began = "vllm:lora_requests_info", time.time()
    series = gauge + '{max_lora="3",running_lora_adapters="%s",waiting_lora_adapters="%s"}'
    first.writer.write(encode_control(GetAllMetrics(1)))
    for process, own in ((first, series % ("a", "a") + " 1\n"), (second, "")):
        told = (*parse_families(f"# TYPE {gauge} gauge\n{own}"),)
        process.writer.write(encode_control(MetricsReply((await process.told(GetLocalMetrics)).call_id, told)))
    (family,) = (await first.told(MetricsReply)).families
    ((name, value),) = family.samples()
    assert name == series % ("a,b", "c") and value >= began


async def test_the_metric_of_the_caches_follows_the_group(world):
    """With several processes, and in a server that is alone."""
    written = (*parse_families('# TYPE vllm:cache_config_info gauge\nvllm:cache_config_info{engine="0"} 1\n'),)
    world.api._processes[0].metrics = written
    world.client.vllm_config.model_config = Mock(max_model_len=1)
    alone = ApiServer(None, None, world.client)
    alone.exposition = Mock(collect=lambda: written)
    ready = {one: ready_with_blocks_of(None, num_gpu_blocks=one, kv_cache_size_tokens=16 * one) for one in (1, 2, 4)}
    for epoch, ranks, expected in (
        (1, {1: 0, 2: 1}, [("0", "3", "16"), ("1", "3", "32")]),
        (2, {2: 1}, [("1", "2", "32")]),
        (3, {2: 1, 4: 0}, [("0", "6", "64"), ("1", "6", "32")]),
        (4, {}, []),
    ):
        await world.client.apply_membership(Membership(epoch, bool(ranks), True, "", ranks, ready))
        for text in (format_families(world.api._aggregate_metrics()), await alone.render_local_metrics()):
            (family,) = text_string_to_metric_families(text)
            series = [sample.labels for sample in family.samples]
            assert [(one["engine"], one["num_gpu_blocks"], one["kv_cache_size_tokens"]) for one in series] == expected


async def test_one_that_says_nothing_for_long_is_ended(world, monkeypatch):
    children = [await asyncio.create_subprocess_exec("sleep", "60") for _ in world.processes]
    for process, child in zip(world.processes, children, strict=True):
        process.writer.write(encode_control(ApiServerReady(child.pid)))
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.HANG_TIMEOUT_S", 1.5)  # until here both had our pid
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while children[0].returncode is None:
                world.processes[1].writer.write(encode_control(ApiServerStatus(0, 0, 0, 0, None)))
                await asyncio.sleep(0.05)
        assert [child.returncode for child in children] == [-signal.SIGUSR1, None], "asked for its stacks first"
    finally:
        for child in children:
            if child.returncode is None:
                child.kill()
            await child.wait()


async def test_all_are_told_to_stop(world: World) -> None:
    world.api.stop(3.0)
    for process in world.processes:
        assert await process.told(StopApiServer) == StopApiServer(3.0)


async def test_one_that_has_ended_in_a_stop_is_not_waited_for(world, monkeypatch):
    """The front end would end before it has counted the requests that the others have cut off."""
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 10 * TIMEOUT_S)
    idle, busy = world.processes
    with capture_logs() as logs:
        world.api.stop()
        await idle.told(StopApiServer)
        idle.writer.write(encode_control(ApiServerStatus(0, 0, 0, 7, None)))
        idle.writer.write_eof()
        with pytest.raises(asyncio.IncompleteReadError):  # the front end closes its side
            await asyncio.wait_for(world.following[0], TIMEOUT_S)
    failing = asyncio.ensure_future(world.api.fail_requests(None, "too late"))
    busy.writer.write(encode_control(FailRequestsReply((await busy.told(FailRequests)).call_id, 2)))
    assert await asyncio.wait_for(failing, TIMEOUT_S) == 2
    assert (logs, world.lost, world.api.admission_stats.rejected) == ([], [], 7)


@pytest.mark.parametrize("stops", [False, True])
async def test_what_one_has_held_is_lost_with_it_too_also_in_a_stop(world, stops):
    await world.serve()
    first, _ = world.processes
    await first.client.add_request_async(request("lost"))
    await world.rank.added()
    first.writer.write(encode_control(ApiServerStatus(3, 3, 2, 0, None)))
    await first.told(GroupLoad)
    if stops:
        world.api.stop()
    first.writer.close()
    assert await world.rank.aborted() == ["lost"]
    assert (world.lost, world.api.admission_stats.held_in_api_servers) == ([3], 0)
