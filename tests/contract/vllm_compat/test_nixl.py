"""Remote KV blocks stay correct while steps are aborted and prefill servers die. NIXL itself is faked."""

import math
import socket
import threading
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import structlog
import zmq
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import base_worker
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.metadata import GET_META_MSG
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import RequestStatus

from elastic_daemon.errors import StartError
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.vllm_compat.kv_transfer import nixl
from tests.contract.rank.engine.moving_blocks import World
from tests.contract.vllm_compat.fake_nixl import Nixl
from tests.contract.vllm_compat.nixl_worlds import (
    BLOCK,
    BLOCKS,
    REUSED,
    ConnectedWorld,
    ConsumerWorld,
    ProducerWorld,
)

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
@pytest.mark.parametrize("seed", range(3))
def test_produced_blocks_are_correct_across_aborts(
    kind: type[ElasticScheduler], in_flight: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = ProducerWorld(kind, monkeypatch, seed)
    world.live(in_flight)
    assert world.read > 10


@pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
@pytest.mark.parametrize("seed", range(6))
def test_consumed_blocks_are_correct_across_aborts(
    kind: type[ElasticScheduler], in_flight: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = ConsumerWorld(kind, monkeypatch, seed)
    world.live(in_flight)
    assert world.loaded > 20
    assert not [server.kept for server in world.servers if server.kept], "a server was not notified to free its blocks"


def test_load_does_not_extend_a_prefix_that_an_aborted_step_should_have_computed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, prompt = ConsumerWorld(ElasticScheduler, monkeypatch, seed=1), [5] * (3 * BLOCK)
    world.extra = lambda _: None
    world.ask_for("local", prompt[: BLOCK + 1], 1)
    world.extra = lambda prompt: {"kv_transfer_params": world.servers[0].prefill("prompt", prompt)}
    world.ask_for("remote", prompt, 2)
    world.plan()
    world.scheduler.finish_requests("local", RequestStatus.FINISHED_ABORTED)
    world.cut()
    while world.scheduler.has_unfinished_requests():
        world.step()
    assert list(world.requests["remote"].all_token_ids) == world.truth["remote"]


def test_blocks_with_an_expired_lease_are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """There are more requests than batch slots, so the last ones are scheduled after a heartbeat has been sent."""
    world = ConsumerWorld(ElasticScheduler, monkeypatch, seed=1)
    world.late_s = 60
    for number in range(7):
        world.ask(f"r{number}")
    assert world.asked >= 5
    for server in world.servers:
        server.memory[:] = REUSED
    while world.scheduler.has_unfinished_requests():
        world.plan()
        world.complete()
    assert world.loaded == 0
    assert all(list(request.all_token_ids) == world.truth[name] for name, request in world.requests.items())


class SlowWorld(ConsumerWorld):
    """One request from one server, with a manual clock."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, connected: bool = True) -> None:
        super().__init__(ElasticScheduler, monkeypatch, seed=1)
        self.now = 0.0
        monkeypatch.setattr(nixl, "time", SimpleNamespace(monotonic=self.read_clock))
        self.network.chance = 0
        self.ask("r0")
        if connected:
            self.worker.connector_worker._ensure_handshake(self.servers[0].name, self.servers[0].name, 1, 1)
            self.handshakes.run()

    def read_clock(self) -> float:
        return self.now

    def extra(self, prompt: list[int]) -> dict[str, Any]:
        return {"kv_transfer_params": self.servers[0].prefill("prompt", prompt)}

    def compute(self, *arguments: Any, **options: Any) -> Any:
        return World.compute(self, *arguments, **options)

    def step_for(self, duration_s: int) -> None:
        """Advance in steps of 5 s, each of which sends a heartbeat."""
        for _ in range(duration_s // 5):
            self.now += 5
            self.scheduler.connector.connector_scheduler._last_heartbeat_time = -math.inf
            self.plan()
            self.complete()

    def finish(self) -> int:
        """Finish the request, and return the number of prompts that were recomputed locally."""
        self.network.chance = 1
        with structlog.testing.capture_logs() as logs:
            while self.scheduler.has_unfinished_requests():
                while self.handshakes.pending:
                    self.handshakes.run()
                if not self.steps:
                    self.plan()
                self.complete()
        assert list(self.requests["r0"].all_token_ids) == self.truth["r0"]
        return [line["event"] for line in logs].count("remote_blocks_abandoned")


@pytest.mark.parametrize("started", [False, True], ids=["planned", "begun"])
def test_read_is_discarded_after_a_long_stall(started: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    world = SlowWorld(monkeypatch)
    world.plan()
    if started:
        world.complete()
    world.now += 31
    world.servers[0].memory[:] = REUSED
    assert world.finish() == 1


def test_lease_is_not_renewed_before_the_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    """One thread does all handshakes, and each dead server blocks it for 5 s."""
    world = SlowWorld(monkeypatch, connected=False)
    world.scheduler.set_pause_state(PauseState.PAUSED_NEW)
    world.step_for(35)
    world.scheduler.set_pause_state(PauseState.UNPAUSED)
    world.servers[0].memory[:] = REUSED
    assert world.finish() == 1


def test_slow_read_succeeds_while_heartbeats_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SlowWorld(monkeypatch)
    world.step_for(60)
    assert world.finish() == 0
    assert world.loaded == 1
    assert not world.worker.connector_worker.lease_renewed_at


def test_producer_keeps_blocks_renewed_during_a_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    """The consumer considers the lease renewed, and would otherwise read another request's blocks."""
    world = ProducerWorld(ElasticScheduler, monkeypatch, seed=1)
    monkeypatch.setattr(world, "extra", lambda _: {"kv_transfer_params": {"do_remote_decode": True}})
    world.scheduler.connector.connector_scheduler._kv_lease_duration = 0
    world.ask("r0")
    while not world.lent:
        world.plan()
        world.complete()
    world.lent.clear()
    world.worker.connector_worker.nixl_wrapper.notifications.append(b"HB:r0")
    world.plan()
    world.complete()
    assert "r0" in world.scheduler.requests


@pytest.mark.parametrize("tokens", [200, "all"])
def test_producer_does_not_wait_for_blocks_of_the_decode_server(tokens: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy for `bidirectional_kv_xfer` sends their ids with each later turn of a chat."""
    world = ProducerWorld(ElasticScheduler, monkeypatch, seed=1)
    where = {"remote_engine_id": "other", "remote_request_id": "turn", "remote_host": "other", "remote_port": 1}
    named = {"do_remote_decode": True, "remote_block_ids": [[1, 2, 3]], "remote_num_tokens": tokens, **where}
    monkeypatch.setattr(world, "extra", lambda _: {"kv_transfer_params": named})
    world.scheduler.connector.connector_scheduler.kv_recompute_threshold = 1
    world.ask("r0")
    for _ in range(40):
        world.plan()
        world.complete()
    assert list(world.requests["r0"].all_token_ids) == world.truth["r0"]


def test_blocks_of_another_size_are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ConsumerWorld(ElasticScheduler, monkeypatch, seed=1)
    for server in world.servers:
        half = [length // 2 for length in server.metadata.block_lens]
        server.metadata.block_lens = server.metadata.block_strides = half
        server.metadata.block_size, server.metadata.num_blocks = BLOCK // 2, BLOCKS * 2
        server.metadata.region_num_blocks = [BLOCKS * 2]
    world.ask("r0")
    world.ask("r1")
    with structlog.testing.capture_logs() as logs:
        while world.scheduler.has_unfinished_requests():
            world.plan()
            world.complete()
    assert ["--block-size" in line["reason"] for line in logs] == [True] * world.asked
    assert all(list(request.all_token_ids) == world.truth[name] for name, request in world.requests.items())
    assert not [server.kept for server in world.servers if server.kept], "a server was not notified immediately"


def test_port_in_use_is_reported() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(StartError, match=f"cannot listen on 127.0.0.1:{port}: Address already in use"):
            nixl.check_port_free("127.0.0.1", port)
    nixl.check_port_free("127.0.0.1", port)


@pytest.mark.parametrize(
    ("invalid", "answer"),
    [((GET_META_MSG, 0, 1), b""), ((GET_META_MSG, 0), None)],
    ids=["nonexistent TP rank", "other protocol version"],
)
def test_listener_survives_an_invalid_query(invalid, answer, monkeypatch):
    monkeypatch.setattr(nixl, "LISTENER_RETRY_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    listen = object.__new__(nixl.ElasticNixlScheduler)._nixl_handshake_listener
    ready, stop = threading.Event(), threading.Event()
    threading.Thread(target=listen, args=({(0, 0): b"blocks"}, ready, stop, "127.0.0.1", port), daemon=True).start()

    def ask(query: tuple[Any, ...], is_answered: bool = True) -> bytes | None:
        with zmq.Context() as context, context.socket(zmq.REQ) as client:
            client.linger, client.rcvtimeo = 0, 10_000
            client.connect(f"tcp://127.0.0.1:{port}")
            client.send(msgspec.msgpack.encode(query))
            if is_answered:
                return client.recv_multipart()[0]
            assert ready.wait(10), "the listener did not restart"
            return None

    try:
        assert ready.wait(10)
        ready.clear()
        assert ask(invalid, answer is not None) == answer
        assert ask((GET_META_MSG, 0, 0)) == b"blocks"
    finally:
        stop.set()


def test_nixl_runs_no_progress_thread_on_cpu(monkeypatch):
    world, configs = ConnectedWorld(ElasticScheduler, monkeypatch, 0, "kv_consumer"), []
    monkeypatch.setattr(
        base_worker, "NixlWrapper", lambda name, config: configs.append(config) or Nixl(world.network, name)
    )
    config, kv_cache = world.settings
    nixl.ElasticNixlWorker(config, "engine", kv_cache).shutdown()
    assert {config.enable_prog_thread for config in configs} == {False}


def test_handshake_starts_no_new_thread(monkeypatch):
    worker = ConnectedWorld(ElasticScheduler, monkeypatch, 0, "kv_consumer").worker.connector_worker
    monkeypatch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
    worker._nixl_handshake = lambda *_: 1 / 0
    assert isinstance(worker._ensure_handshake("server", "127.0.0.1", 1, 1).exception(10), ZeroDivisionError)
