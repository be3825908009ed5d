"""The API server pool and the API servers' engine clients, over real sockets."""

import asyncio
import contextlib
import os
import signal
import socket
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import ANY, Mock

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
from elastic_daemon.frontend.api_servers.launcher import ApiServerLauncher, ApiServerSockets, create_socket_pairs
from elastic_daemon.frontend.api_servers.messages import (
    TO_API_SERVER,
    ApiServerReady,
    ApiServerStatus,
    DrainApiServer,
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
from elastic_daemon.frontend.api_servers.pool import API_SERVER_POLICY, CALL_TIMEOUT_S, ApiServerPool
from elastic_daemon.frontend.engine.failover_client import ElasticClient
from elastic_daemon.frontend.engine.remote_client import ApiServerEngineClient
from elastic_daemon.frontend.http_server import ApiServer
from elastic_daemon.frontend.load_metrics import GroupLoad
from elastic_daemon.frontend.process import Frontend
from elastic_daemon.frontend.requests.admission import MIN_RATE_SAMPLES, MIN_RATE_WINDOW_S, SharedRequestCounts
from elastic_daemon.frontend.requests.availability import describe_send_failure
from elastic_daemon.head.supervisor.links.frontend import make_frontend_settings
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.exposition import SampleNameCache, format_families, parse_families
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from elastic_daemon.wire.sockets import wait_readable
from tests.contract.frontend.engine_client_harness import make_ready_response
from tests.contract.frontend.fake_engines import TIMEOUT_S, FakeEngine, input_address, output_address, request

RANK = 11


@dataclass
class FakeApiServer:
    """An API server's side of the protocol, without an HTTP server."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    connections: socket.socket
    client: ApiServerEngineClient
    inbox: asyncio.Queue[ToApiServer] = field(default_factory=asyncio.Queue)

    async def receive_loop(self) -> None:
        while True:
            kind, frames = await read_packet(self.reader)
            if kind is PacketType.OUTPUTS:
                self.client.on_outputs(frames)
            elif (message := TO_API_SERVER.decode(frames[0])) is not None:
                if isinstance(message, Membership):
                    self.client.on_membership(message)
                self.inbox.put_nowait(message)

    async def expect(self, kind: type) -> ToApiServer:
        while not isinstance(message := await asyncio.wait_for(self.inbox.get(), TIMEOUT_S), kind):
            pass
        return message

    async def outputs(self) -> EngineCoreOutputs:
        return await asyncio.wait_for(self.client.get_output_async(), TIMEOUT_S)


@dataclass
class Harness:
    api: ApiServerPool
    client: ElasticClient
    rank: FakeEngine
    processes: list[FakeApiServer]
    port: int
    lost: list[int]
    waiting: SharedRequestCounts
    zygote: socket.socket
    receivers: list[asyncio.Future]

    async def start(self, end: ApiServerSockets) -> FakeApiServer:
        reader, writer = await asyncio.open_connection(sock=end.messages)
        remote = ApiServerEngineClient(VllmConfig(), TIMEOUT_S, self.waiting, writer.write)
        process = FakeApiServer(reader, writer, end.connections, remote)
        writer.write(encode_control(ApiServerReady(os.getpid())))
        self.processes.append(process)
        self.receivers.append(asyncio.ensure_future(process.receive_loop()))
        return process

    async def next_fork_request(self) -> tuple[int, ApiServerSockets]:
        self.zygote.settimeout(TIMEOUT_S)
        data, fds, _, _ = await asyncio.to_thread(socket.recv_fds, self.zygote, 4, 2)
        return int.from_bytes(data, "little"), ApiServerSockets(*(socket.socket(fileno=fd) for fd in fds))

    async def serve(self, *, serving: bool = True, hold: bool = True) -> None:
        ranks = {RANK: 0} if serving else {}
        membership = Membership(1 if serving else 2, serving, hold, "no ranks", ranks, dict.fromkeys(ranks, ""))
        await self.client.apply_membership(membership)
        await self.api.on_membership(membership)
        for process in self.processes:
            await process.expect(Membership)


@pytest.fixture
async def harness(socket_dir: Path) -> AsyncIterator[Harness]:
    client = ElasticClient(VllmConfig(), input_address(socket_dir), output_address(socket_dir), TIMEOUT_S)
    context, waiting = zmq.asyncio.Context(), SharedRequestCounts(2)
    frontend_ends, server_ends = zip(*(create_socket_pairs() for _ in range(2)), strict=True)
    lost: list[int] = []
    launcher_end, zygote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    api = ApiServerPool(client, ApiServerLauncher(frontend_ends, waiting, launcher_end), lost.append)
    listener = bind_listener("127.0.0.1", 0)
    harness = Harness(
        api, client, FakeEngine(context, socket_dir, RANK), [], listener.getsockname()[1], lost, waiting, zygote_end, []
    )
    for end in server_ends:
        await harness.start(end)
    await api.prepare()
    serving = asyncio.ensure_future(api.serve())
    await api.accept([listener])
    async with asyncio.timeout(TIMEOUT_S):
        while not api.started:
            await asyncio.sleep(0.01)
    yield harness
    if not api.stopping:
        api.stop()
    for process in harness.processes:
        process.writer.close()
        process.connections.close()
        process.client.shutdown()
        process.client.resources.ctx.destroy(linger=0)
    await asyncio.wait_for(serving, TIMEOUT_S)
    for item in harness.receivers:
        item.cancel()
    launcher_end.close()
    zygote_end.close()
    await api.aclose()
    client.resources.ctx.destroy(linger=0)
    context.destroy(linger=0)


async def test_outputs_go_to_the_requesting_server(harness: Harness) -> None:
    await harness.serve()
    first, second = harness.processes
    await first.client.add_request_async(request("one"))
    assert (await harness.rank.added()).request_id == "one"
    await second.client.add_request_async(request("other"))
    assert (await harness.rank.added()).sampling_params.extra_args == {"of": "the user"}
    assert second.client.observer.queue.waiting == 1
    await harness.rank.send_tokens("other", 5)
    assert [item.new_token_ids for item in (await second.outputs()).outputs] == [[5]]
    assert second.client.observer.queue.waiting == 0, "it has a token"
    await harness.rank.send_tokens("one", 7, finished=True)
    (last,) = (await first.outputs()).outputs
    assert (last.request_id, last.new_token_ids, last.finished) == ("one", [7], True)
    assert first.client.outputs_queue.empty() and second.client.outputs_queue.empty()
    await second.client.abort_requests_async(["other"])
    assert await harness.rank.aborted() == ["other"]
    assert len(harness.client.ledger) == 0


async def test_servers_receive_group_load(harness):
    await harness.serve()
    first, second = harness.processes
    await first.client.add_request_async(request("waiting"))
    await harness.rank.added()
    await harness.rank.report_usage(0.5)
    await first.outputs()
    second.writer.write(encode_control(ApiServerStatus(0, 0, 2, 0, None)))
    assert await second.expect(GroupLoad) == GroupLoad(waiting=3, kv_cache_usage=0.5, stalled_s=ANY)
    await harness.serve(serving=False)
    second.writer.write(encode_control(ApiServerStatus(0, 0, 2, 0, None)))
    assert await second.expect(GroupLoad) == GroupLoad(waiting=3, kv_cache_usage=0.0, stalled_s=ANY), (
        "the rank is lost, but its request still waits"
    )


@pytest.mark.newer_vllm
async def test_logprobs_are_split_per_server(harness):
    """The step also has tokens of an unknown request. vLLM 0.36 indexes logprobs by an output's position."""
    await harness.serve()
    first, second = harness.processes
    for process, name in ((first, "a"), (second, "b"), (first, "c")):
        await process.client.add_request_async(request(name))
        await harness.rank.added()
    await harness.rank.send_with_logprobs(unknown=[1, 2], a=[3], b=[4, 5, 6], c=[7, 8])
    assert dict(tokens_with_logprobs(await first.outputs())) == {"a": [[3, -3]], "c": [[7, -7], [8, -8]]}
    assert dict(tokens_with_logprobs(await second.outputs())) == {"b": [[4, -4], [5, -5], [6, -6]]}


@pytest.fixture
def torch_warns_always():
    torch.set_warn_always(True)
    yield
    torch.set_warn_always(False)


@pytest.mark.filterwarnings("error:The given buffer is not writable")
@pytest.mark.parametrize("size", [1, 10_000])
async def test_tensor_frames_are_writable(size, torch_warns_always):
    reader, sent = asyncio.StreamReader(), torch.arange(size)
    reader.feed_data(encode_packet(PacketType.OUTPUTS, MsgpackEncoder().encode(sent)))
    _, frames = await read_packet(reader)
    assert MsgpackDecoder(torch.Tensor).decode(frames).equal(sent)


async def test_single_token_requests_count_as_dequeues(harness: Harness) -> None:
    """Otherwise the dequeue rate would look too low, and new requests would be rejected."""
    await harness.serve()
    process = harness.processes[0]
    for client in (process.client, harness.client):
        client.observer.queue.add("waiting")  # an empty queue discards its dequeue times
    for number in range(MIN_RATE_SAMPLES):
        await process.client.add_request_async(request(str(number)))
        await harness.rank.added()
        await harness.rank.send_tokens(str(number), 5, finished=True)
        await process.outputs()
    assert process.client.observer.queue.waiting == 1
    for client in (process.client, harness.client):
        dequeues, now = client.observer.queue.dequeue_rate, time.monotonic()
        assert dequeues.rate(now, MIN_RATE_WINDOW_S) is not None
        assert dequeues.rate(now + MIN_RATE_WINDOW_S + 1, MIN_RATE_WINDOW_S) is None, "the samples have expired"


async def test_scheduler_stats_go_to_one_server(harness: Harness) -> None:
    await harness.serve()
    harness.client.outputs_queue.put_nowait(EngineCoreOutputs(scheduler_stats=SchedulerStats(num_running_reqs=3)))
    first, second = harness.processes
    stats = (await first.outputs()).scheduler_stats
    assert stats is not None and stats.num_running_reqs == 3
    assert second.client.outputs_queue.empty()


async def test_queued_steps_are_batched_in_order(harness, monkeypatch):
    await harness.serve()
    client, messages = harness.processes[0].client, []
    on_outputs = client.on_outputs
    monkeypatch.setattr(client, "on_outputs", lambda frames: messages.append(on_outputs(frames)))
    for rank in range(3):
        harness.client.outputs_queue.put_nowait(EngineCoreOutputs(engine_index=rank, scheduler_stats=SchedulerStats()))
    assert [(await harness.processes[0].outputs()).engine_index for _ in range(3)] == [0, 1, 2]
    assert len(messages) == 1


async def test_unservable_request_fails_with_reason(harness: Harness) -> None:
    """The request was sent just before the supervisor lifted the hold."""
    await harness.serve()
    process = harness.processes[0]
    await harness.client.apply_membership(Membership(2, False, False, "no ranks", {}, {}))
    await process.client.add_request_async(request("late"))
    assert await process.expect(FailRequests) == FailRequests(0, ("late",), "no ranks")
    assert len(harness.client.ledger) == 0


async def test_request_fails_if_it_cannot_be_admitted(harness, monkeypatch):
    def admit(*_):
        raise MemoryError

    await harness.serve()
    monkeypatch.setattr(harness.client.ledger, "admit", admit)
    process = harness.processes[0]
    await process.client.add_request_async(request("one"))
    message = await process.expect(FailRequests)
    assert message.request_ids == ("one",) and "MemoryError" in message.reason


async def test_request_fails_if_it_cannot_be_sent(harness, monkeypatch):
    def encode(_):
        raise MemoryError

    front = Frontend(None, None, None)
    front._client, front._api = harness.client, harness.api
    fail_loop = asyncio.create_task(front._failure_loop())
    await harness.serve()
    first, second = harness.processes
    monkeypatch.setattr(harness.client.encoder, "encode", encode)
    await second.client.add_request_async(request("one"))
    message = await second.expect(FailRequests)
    fail_loop.cancel()
    assert message.request_ids == ("one",) and message.reason == describe_send_failure(MemoryError())
    assert "MemoryError" in message.reason
    assert first.inbox.empty()


async def test_fail_requests_targets_owning_server(harness: Harness) -> None:
    await harness.serve()
    first, second = harness.processes
    await second.client.add_request_async(request("poison"))
    await harness.rank.added()
    failing = asyncio.ensure_future(harness.api.fail_requests(["poison", "gone already"], "no luck"))
    call = await second.expect(FailRequests)
    assert isinstance(call, FailRequests) and (call.request_ids, call.reason) == (("poison",), "no luck")
    second.writer.write(encode_control(FailRequestsReply(call.call_id, 3)))
    assert await asyncio.wait_for(failing, TIMEOUT_S) == 3, "including the request's other choices"
    assert first.inbox.empty()
    failing = asyncio.ensure_future(harness.api.fail_requests(None, "too late"))
    for process, count in ((first, 0), (second, 2)):
        call = await process.expect(FailRequests)
        assert isinstance(call, FailRequests) and call.request_ids is None
        process.writer.write(encode_control(FailRequestsReply(call.call_id, count)))
    assert await asyncio.wait_for(failing, TIMEOUT_S) == 2


async def test_apply_settings_waits_for_all_servers(harness: Harness) -> None:
    applying = asyncio.ensure_future(harness.api.apply_settings(make_frontend_settings(Settings(api_key=("new",)))))
    for process in harness.processes:
        message = await process.expect(FrontendSettings)
        assert isinstance(message, FrontendSettings) and message.keys == ("new",)
        assert not applying.done()
        call = await process.expect(Sync)
        assert isinstance(call, Sync)
        process.writer.write(encode_control(SyncReply(call.call_id)))
    await asyncio.wait_for(applying, TIMEOUT_S)


def count_connections(process: FakeApiServer) -> int:
    """Consume and count the connections that were passed to the API server."""
    count = 0
    with contextlib.suppress(BlockingIOError):
        while True:
            _, fds, _, _ = socket.recv_fds(process.connections, 1, 1)
            count += len(fds)
            for fd in fds:
                socket.close(fd)
    return count


async def test_connections_go_to_least_loaded_server(harness: Harness) -> None:
    """The counts come from each API server's last status."""
    first = harness.processes[0]
    first.writer.write(encode_control(ApiServerStatus(2, 2, 0, 0, None)))
    first.writer.write(encode_control(ApiServerStatus(2, 0, 0, 4, "full")))
    async with asyncio.timeout(TIMEOUT_S):
        while harness.api.admission_stats.rejected != 4:
            await asyncio.sleep(0.01)
    assert harness.api.admission_stats.rejection_reason is None, "the other API server accepts requests"
    clients, taken = [], [0, 0]
    for process in harness.processes:
        process.connections.setblocking(False)
    async with asyncio.timeout(TIMEOUT_S):
        for number in range(1, 5):
            clients.append(await asyncio.open_connection("127.0.0.1", harness.port))
            while sum(taken) < number:
                await asyncio.sleep(0.01)
                taken = [
                    count + count_connections(process) for count, process in zip(taken, harness.processes, strict=True)
                ]
    assert taken == [1, 3]
    for _, writer in clients:
        writer.close()


async def test_unresponsive_server_gets_no_connections(harness):
    silent, busy = harness.processes
    busy.connections.setblocking(False)
    async with asyncio.timeout(TIMEOUT_S):
        while harness.api._children[0].silent_s <= CALL_TIMEOUT_S:
            busy.writer.write(encode_control(ApiServerStatus(100, 0, 0, 0, None)))
            await asyncio.sleep(0.05)
        _, writer = await asyncio.open_connection("127.0.0.1", harness.port)
        while not count_connections(busy):
            await asyncio.sleep(0.01)
    silent.connections.setblocking(False)
    assert not count_connections(silent)
    writer.close()


async def test_apply_settings_skips_unresponsive_server(harness, monkeypatch):
    """After a supervisor failover, the membership is queued behind the settings."""
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", TIMEOUT_S + 1)
    for child in harness.api._children:
        child.silent_s = TIMEOUT_S + 2
    async with asyncio.timeout(TIMEOUT_S):
        await harness.api.apply_settings(make_frontend_settings(Settings(hold_timeout=77)))
    assert harness.api._client.availability.hold_timeout_s == 77


@pytest.mark.parametrize("stops", [False, True])
async def test_connections_wait_while_all_servers_are_full(harness, monkeypatch, stops):
    """The first API server never takes a connection."""
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 600.0)
    handles, target, rejected = harness.api._processes, harness.processes[1], asyncio.Event()
    target.connections.setblocking(False)
    for handle in handles:
        handle.sockets.connections.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # fits only a few
    pass_connection = handles[1].pass_connection
    monkeypatch.setattr(handles[1], "pass_connection", lambda *arguments: pass_connection(*arguments) or rejected.set())
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(("127.0.0.1", harness.port))) for _ in range(60)]
        async with asyncio.timeout(TIMEOUT_S):
            await rejected.wait()
            if stops:
                harness.api.stop()
                kept = clients[sum(handle.connections_sent for handle in handles)]
                kept.setblocking(False)
                assert await asyncio.get_running_loop().sock_recv(kept, 1) == b""
                return
            taken = 0
            while taken + handles[0].connections_sent < len(clients):
                taken += count_connections(target)
                await asyncio.sleep(0.01)


async def test_other_servers_survive_a_crash(harness: Harness) -> None:
    await harness.serve()
    first, second = harness.processes
    await first.client.add_request_async(request("lost"))
    await second.client.add_request_async(request("kept"))
    assert {(await harness.rank.added()).request_id for _ in range(2)} == {"lost", "kept"}
    first.writer.close()
    assert await harness.rank.aborted() == ["lost"]
    assert harness.lost == [1]
    await harness.rank.send_tokens("kept", 5)
    assert [item.new_token_ids for item in (await second.outputs()).outputs] == [[5]]
    harness.client.outputs_queue.put_nowait(EngineCoreOutputs(scheduler_stats=SchedulerStats(num_running_reqs=3)))
    assert (await second.outputs()).scheduler_stats is not None, "it now gets the scheduler stats"


async def test_crashed_server_frees_queue_capacity(harness):
    harness.waiting.set_process_index(1)
    harness.waiting.set_waiting(64)
    harness.waiting.set_process_index(0)
    assert harness.waiting.waiting_in_others == 64
    harness.processes[1].writer.close()
    _, end = await harness.next_fork_request()
    with end.messages, end.connections:
        assert harness.waiting.waiting_in_others == 0


async def test_replacement_gets_clients_only_after_sync(harness, monkeypatch):
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 0.1)
    await harness.serve()
    await harness.api.apply_settings(make_frontend_settings(Settings(api_key=("second",))))
    harness.processes[1].writer.close()
    number, end = await harness.next_fork_request()
    new = await harness.start(end)
    assert (number, (await new.expect(Membership)).serving, (await new.expect(FrontendSettings)).keys) == (
        1,
        True,
        ("second",),
    )
    call = await new.expect(Sync)
    await harness.api.apply_settings(make_frontend_settings(Settings(api_key=("third",))))
    harness.api.on_supervisor_lost()
    new.writer.write(encode_control(SyncReply(call.call_id)))
    assert (await new.expect(FrontendSettings)).keys == ("third",)
    await new.expect(SupervisorLost)
    call = await new.expect(Sync)
    assert len(harness.api._processes) == 1
    new.writer.write(encode_control(SyncReply(call.call_id)))
    await new.client.add_request_async(request("new"))
    await harness.rank.added()
    await harness.rank.send_tokens("new", 5)
    assert [item.new_token_ids for item in (await new.outputs()).outputs] == [[5]]
    assert len(harness.api._processes) == 2


@pytest.mark.parametrize("hangs", [False, True])
async def test_failed_replacement_is_retried(harness, monkeypatch, hangs):
    policy = replace(API_SERVER_POLICY, backoff_s=(0.0, 0.01), start_timeout_s=1.5 if hangs else 600)
    monkeypatch.setattr(harness.api._children[0], "_policy", policy)
    harness.processes[0].writer.close()
    _, end = await harness.next_fork_request()
    with end.messages, end.connections, capture_logs() as logs:
        if not hangs:
            end.messages.close()
        number, again = await harness.next_fork_request()
    with again.messages, again.connections:
        assert (number, harness.lost) == (0, [0])
    assert [(line["number"], line["again_s"]) for line in logs if line["event"] == "api_server_not_started"] == [
        (0, 0.01)
    ]


async def test_counters_never_decrease_after_hang_or_crash(harness, monkeypatch):
    def text(tokens, running):
        return f"# TYPE tokens_total counter\ntokens_total {tokens}\n# TYPE running gauge\nrunning {running}\n"

    async def metrics(*replies):
        second.writer.write(encode_control(GetAllMetrics(1)))
        for process, reply in replies:
            process.writer.write(
                encode_control(MetricsReply((await process.expect(GetLocalMetrics)).call_id, (*parse_families(reply),)))
            )
        return format_families(name_cache.expand((await second.expect(MetricsReply)).families))

    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 0.5)
    monkeypatch.setattr(harness.api, "_responsive_processes", lambda: harness.api._processes)  # they send no heartbeats
    (first, second), name_cache = harness.processes, SampleNameCache()
    first.writer.write(encode_control(ApiServerStatus(0, 0, 0, 7, None)))
    assert await metrics((first, text(5.0, 3.0)), (second, text(1.0, 0.0))) == text(6.0, 3.0)
    assert await metrics((second, text(2.0, 0.0))) == text(7.0, 3.0)
    first.writer.close()
    async with asyncio.timeout(TIMEOUT_S):
        while not harness.lost:
            await asyncio.sleep(0.01)
    assert await metrics((second, text(3.0, 1.0))) == text(8.0, 1.0)
    assert harness.api.admission_stats.rejected == 7


async def test_concurrent_scrapes_share_next_collection(harness):
    async def reply_with(tokens):
        for process in harness.processes:
            message = (*parse_families(f"# TYPE t counter\nt {tokens}\n"),)
            process.writer.write(encode_control(MetricsReply((await process.expect(GetLocalMetrics)).call_id, message)))

    async def reply():
        message = await scraper.expect(MetricsReply)
        return message.call_id, format_families(name_cache.expand(message.families)).split()[-1]

    scraper, name_cache = harness.processes[0], SampleNameCache()
    scraper.writer.write(encode_control(GetAllMetrics(1)))
    scraper.inbox.put_nowait(await scraper.expect(GetLocalMetrics))
    scraper.writer.write(encode_control(GetAllMetrics(2)) + encode_control(GetAllMetrics(3)))
    await reply_with(1)
    assert await reply() == (1, "2.0")
    await reply_with(5)
    assert [await reply(), await reply()] == [(2, "10.0"), (3, "10.0")]


async def test_lora_gauge_covers_all_servers(harness):
    await harness.serve()
    harness.client.vllm_config.lora_config = LoRAConfig(max_loras=3)
    first, second = harness.processes
    for number, (process, name) in enumerate([(second, "b"), (first, "a"), (second, "c"), (second, None)], 1):
        incoming = request(str(name))
        incoming.lora_request = name and LoRARequest(name, number, "/adapter")
        await process.client.add_request_async(incoming)
        await harness.rank.added()
    for process, name in ((first, "a"), (second, "b")):
        await harness.rank.send_tokens(name, 5)
        await process.outputs()
    gauge, started_at = "vllm:lora_requests_info", time.time()
    series = gauge + '{max_lora="3",running_lora_adapters="%s",waiting_lora_adapters="%s"}'
    first.writer.write(encode_control(GetAllMetrics(1)))
    for process, samples in ((first, series % ("a", "a") + " 1\n"), (second, "")):
        message = (*parse_families(f"# TYPE {gauge} gauge\n{samples}"),)
        process.writer.write(encode_control(MetricsReply((await process.expect(GetLocalMetrics)).call_id, message)))
    (family,) = (await first.expect(MetricsReply)).families
    ((name, value),) = family.samples()
    assert name == series % ("a,b", "c") and value >= started_at


async def test_cache_gauge_follows_membership(harness):
    """This holds both for a pool and for a single API server."""
    written = (*parse_families('# TYPE vllm:cache_config_info gauge\nvllm:cache_config_info{engine="0"} 1\n'),)
    harness.api._processes[0].metrics = written
    harness.client.vllm_config.model_config = Mock(max_model_len=1)
    single = ApiServer(None, None, harness.client, None)
    single.exposition = Mock(collect=lambda: written)
    ready = {item: make_ready_response(None, num_gpu_blocks=item, kv_cache_size_tokens=16 * item) for item in (1, 2, 4)}
    for epoch, ranks, expected in (
        (1, {1: 0, 2: 1}, [("0", "3", "16"), ("1", "3", "32")]),
        (2, {2: 1}, [("1", "2", "32")]),
        (3, {2: 1, 4: 0}, [("0", "6", "64"), ("1", "6", "32")]),
        (4, {}, []),
    ):
        await harness.client.apply_membership(Membership(epoch, bool(ranks), True, "", ranks, ready))
        for text in (format_families(harness.api._aggregate_metrics()), await single.render_local_metrics()):
            (family,) = text_string_to_metric_families(text)
            series = [sample.labels for sample in family.samples]
            assert [
                (item["engine"], item["num_gpu_blocks"], item["kv_cache_size_tokens"]) for item in series
            ] == expected


async def test_hung_server_is_killed(harness, monkeypatch):
    children = [await asyncio.create_subprocess_exec("sleep", "60") for _ in harness.processes]
    for process, child in zip(harness.processes, children, strict=True):
        process.writer.write(encode_control(ApiServerReady(child.pid)))
    for watched in harness.api._children:  # until here both had our pid
        monkeypatch.setattr(watched, "_policy", replace(API_SERVER_POLICY, hang_timeout_s=1.5))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while children[0].returncode is None:
                harness.processes[1].writer.write(encode_control(ApiServerStatus(0, 0, 0, 0, None)))
                await asyncio.sleep(0.05)
        assert [child.returncode for child in children] == [-signal.SIGUSR1, None], "stacks are requested first"
    finally:
        for child in children:
            if child.returncode is None:
                child.kill()
            await child.wait()


@pytest.mark.parametrize("dies", [False, True])
async def test_drain_keeps_all_servers_until_the_last_has_finished(harness, dies):
    idle, busy = harness.processes
    harness.api.drain("the cause")
    drained = asyncio.create_task(harness.api.wait_drained())
    for process, is_drained in ((idle, True), (busy, False)):
        assert await process.expect(DrainApiServer) == DrainApiServer("the cause")
        process.writer.write(encode_control(ApiServerStatus(0, 0, 0, 0, "the cause", is_drained)))
        await process.expect(GroupLoad)
    with socket.create_connection(("127.0.0.1", harness.port)):
        await wait_readable(idle.connections)  # new connections are still passed on
    assert not drained.done() and not harness.api.stopping
    if dies:
        busy.writer.close()
    else:
        busy.writer.write(encode_control(ApiServerStatus(0, 0, 0, 0, "the cause", True)))
    await asyncio.wait_for(drained, TIMEOUT_S)


async def test_stop_is_broadcast(harness: Harness) -> None:
    harness.api.stop(3.0)
    for process in harness.processes:
        assert await process.expect(StopApiServer) == StopApiServer(3.0)


async def test_server_that_exited_during_stop_is_not_awaited(harness, monkeypatch):
    """Otherwise the front end would exit before counting the requests that the other API servers cut off."""
    monkeypatch.setattr("elastic_daemon.frontend.api_servers.pool.CALL_TIMEOUT_S", 10 * TIMEOUT_S)
    idle, busy = harness.processes
    with capture_logs() as logs:
        harness.api.stop()
        await idle.expect(StopApiServer)
        idle.writer.write(encode_control(ApiServerStatus(0, 0, 0, 7, None)))
        idle.writer.write_eof()
        with pytest.raises(asyncio.IncompleteReadError):  # the front end closes its side
            await asyncio.wait_for(harness.receivers[0], TIMEOUT_S)
    failing = asyncio.ensure_future(harness.api.fail_requests(None, "too late"))
    busy.writer.write(encode_control(FailRequestsReply((await busy.expect(FailRequests)).call_id, 2)))
    assert await asyncio.wait_for(failing, TIMEOUT_S) == 2
    assert (logs, harness.lost, harness.api.admission_stats.rejected) == ([], [], 7)


@pytest.mark.parametrize("stops", [False, True])
async def test_held_requests_are_lost_with_their_server(harness, stops):
    await harness.serve()
    first, _ = harness.processes
    await first.client.add_request_async(request("lost"))
    await harness.rank.added()
    first.writer.write(encode_control(ApiServerStatus(3, 3, 2, 0, None)))
    await first.expect(GroupLoad)
    if stops:
        harness.api.stop()
    first.writer.close()
    assert await harness.rank.aborted() == ["lost"]
    assert (harness.lost, harness.api.admission_stats.held_in_api_servers) == ([3], 0)
