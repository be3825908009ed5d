"""Blocks that other servers have computed are read while steps are cut and these servers die, without NIXL itself."""

from __future__ import annotations

import itertools
import math
import socket
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import structlog
import torch
import zmq
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import base_worker
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.metadata import GET_META_MSG, NixlAgentMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.pull_worker import NixlPullConnectorWorker
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.engine import EngineCoreOutputs
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.errors import StartError
from elastic_daemon.rank.engine.scheduler import ElasticAsyncScheduler, ElasticScheduler
from elastic_daemon.vllm_compat.kv_transfer import connectors, nixl
from elastic_daemon.vllm_compat.rank_plan import RankPlan, set_rank_plan
from tests.contract.rank.engine.moving_blocks import World, held
from tests.contract.rank.engine.scheduler_parts import attention, cache
from tests.contract.vllm_compat.fake_nixl import Gone, Network, Nixl

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

BLOCK, BLOCKS = 32, 24

GIVEN_AWAY = 0x77
"""What is in blocks of another server that belong to some other request by now."""


def memory() -> torch.Tensor:
    """As a layer of attention has it: [blocks, heads, tokens, what is kept of each]."""
    return torch.zeros((BLOCKS, 1, BLOCK, 16), dtype=torch.float32)


@dataclass
class Prefill:
    """A server that keeps the blocks of each prompt until it hears that they have been read."""

    name: str
    described: NixlAgentMetadata
    memory: torch.Tensor
    kept: dict[str, list[int]] = field(default_factory=dict)

    def hear(self, notice: str) -> None:
        if not notice.startswith("HB:"):
            self.memory[self.kept.pop(notice.removesuffix(":1"))] = GIVEN_AWAY

    def prefill(self, request_id: str, prompt: list[int]) -> dict[str, Any]:
        taken = set(itertools.chain(*self.kept.values()))
        blocks = [block for block in range(BLOCKS) if block not in taken][: -(-len(prompt) // BLOCK)]
        self.kept[request_id] = blocks
        for at in range(len(prompt)):
            self.memory[blocks[at // BLOCK], 0, at % BLOCK] = held(prompt[: at + 1])
        where = {"remote_engine_id": self.name, "remote_request_id": request_id, "remote_host": self.name}
        return {"do_remote_prefill": True, "remote_block_ids": [blocks], "remote_port": 1, "tp_size": 1, **where}


class Meetings:
    """In place of the thread in which vLLM meets other servers: the test says when they have met."""

    def __init__(self) -> None:
        self.due: list[tuple[Future[Any], Any, tuple[Any, ...]]] = []

    def submit(self, meet: Any, *arguments: Any) -> Future[Any]:
        future: Future[Any] = Future()
        self.due.append((future, meet, arguments))
        return future

    def run(self) -> None:
        future, meet, arguments = self.due.pop(0)
        try:
            future.set_result(meet(*arguments))
        except Gone as error:
            future.set_exception(error)

    def shutdown(self, wait: bool) -> None: ...


class ConnectedWorld(World):
    block = BLOCK

    def __init__(self, kind: type[ElasticScheduler], monkeypatch: pytest.MonkeyPatch, seed: int, role: str) -> None:
        super().__init__(seed, [256])
        self.network = Network(self.random)
        names = (f"agent {number}" for number in itertools.count())
        monkeypatch.setattr(base_worker, "NixlWrapper", lambda *_: Nixl(self.network, next(names)))
        monkeypatch.setattr(base_worker, "nixl_agent_config", SimpleNamespace)
        monkeypatch.setattr(base_worker, "get_tensor_model_parallel_rank", lambda: 0)
        monkeypatch.setattr(base_worker, "get_tensor_model_parallel_world_size", lambda: 1)
        transfer = KVTransferConfig(kv_connector="NixlConnector", kv_role=role)
        config = self.config(kind, kv_transfer_config=transfer)
        connectors.install_kv_connector(config, "cpu")
        set_rank_plan(config, RankPlan(0, (0,), 16, ""))
        config.cache_config.num_gpu_blocks = BLOCKS
        config.cache_config.kv_cache_layout = "LBHNC"
        self.settings = config, cache(BLOCKS, attention(BLOCK))
        self.scheduler = kind(*self.settings, StructuredOutputManager(config), BLOCK)
        self.worker = nixl.ElasticNixlConnector(config, KVConnectorRole.WORKER, self.settings[1])
        own = memory()
        self.cache = own[:, 0, :, 0]
        self.worker.register_kv_caches({"layer": own})
        monkeypatch.setattr(nixl, "get_kv_transfer_group", lambda: self.worker)


class ReadingWorld(ConnectedWorld):
    def __init__(self, kind: type[ElasticScheduler], monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        super().__init__(kind, monkeypatch, seed, "kv_consumer")
        self.meetings = self.worker.connector_worker._handshake_initiation_executor = Meetings()
        self.worker.connector_worker._nixl_handshake = self.meet
        self.servers = [self.server(*self.settings, f"server {number}") for number in range(6)]
        self.asked = 0

    def server(self, config: VllmConfig, kept: Any, name: str) -> Prefill:
        worker = NixlPullConnectorWorker(config, name, kept)
        blocks = memory()
        worker.register_kv_caches({"layer": blocks})
        described = msgspec.msgpack.decode(worker.xfer_handshake_metadata.agent_metadata_bytes, type=NixlAgentMetadata)
        server = Prefill(name, described, blocks)
        self.network.hear[described.agent_metadata.decode()] = server.hear
        return server

    def meet(self, host: str, *_: Any) -> tuple[dict[tuple[int, int], str], float]:
        described = next(server.described for server in self.servers if server.name == host)
        if described.agent_metadata.decode() not in self.network.hear:
            raise Gone
        return {(0, 0): self.worker.connector_worker.add_remote_agent(described)}, 0.0

    def extra(self, prompt: list[int]) -> dict[str, Any] | None:
        if self.random.random() < 0.2:
            return None
        self.asked += 1
        server = self.random.choice(self.servers[: 1 + self.asked // 8])
        if server.described.agent_metadata.decode() not in self.network.hear:
            return None
        return {"kv_transfer_params": server.prefill(f"prompt {self.asked}", prompt)}

    def cut(self) -> None:
        """Now and then with the death of a server, whatever is read from it."""
        if self.asked > 20 and self.random.random() < 0.1 and len(self.network.hear) > 3:
            server = next(one for one in self.servers if one.described.agent_metadata.decode() in self.network.hear)
            del self.network.hear[server.described.agent_metadata.decode()]
            server.memory[:] = GIVEN_AWAY
            server.kept.clear()
        super().cut()

    def compute(self, *arguments: Any, **options: Any) -> Any:
        if self.meetings.due and self.random.random() < 0.2:
            self.meetings.run()
        return super().compute(*arguments, **options)


class LendingWorld(ConnectedWorld):
    """Others read what requests leave behind, some time after these have ended."""

    def __init__(self, kind: type[ElasticScheduler], monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        super().__init__(kind, monkeypatch, seed, "kv_producer")
        self.lent: list[dict[str, Any]] = []
        self.read = 0

    def extra(self, prompt: list[int]) -> dict[str, Any] | None:
        return {"kv_transfer_params": {"do_remote_decode": True}} if self.random.random() < 0.7 else None

    def told(self, outputs: Mapping[int, EngineCoreOutputs]) -> None:
        for output in (one for outputs_of_client in outputs.values() for one in outputs_of_client.outputs):
            if output.kv_transfer_params is not None:
                self.lent.append(output.kv_transfer_params)

    def compute(self, *arguments: Any, **options: Any) -> Any:
        if self.lent and self.random.random() < 0.3:
            lent = self.lent.pop(self.random.randrange(len(self.lent)))
            name, (blocks,) = lent["remote_request_id"], lent["remote_block_ids"]
            for at in range(lent["remote_num_tokens"]):
                assert self.cache[blocks[at // BLOCK], at % BLOCK] == held(self.truth[name][: at + 1])
            self.worker.connector_worker.nixl_wrapper.notices.append(f"{name}:1".encode())
            self.read += 1
        return super().compute(*arguments, **options)


@pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
@pytest.mark.parametrize("seed", range(3))
def test_what_others_read_is_right_whatever_was_cut(
    kind: type[ElasticScheduler], in_flight: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = LendingWorld(kind, monkeypatch, seed)
    world.live(in_flight)
    assert world.read > 10


@pytest.mark.parametrize(("kind", "in_flight"), [(ElasticScheduler, 1), (ElasticAsyncScheduler, 2)])
@pytest.mark.parametrize("seed", range(6))
def test_what_a_request_reads_is_right_whatever_was_cut(
    kind: type[ElasticScheduler], in_flight: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = ReadingWorld(kind, monkeypatch, seed)
    world.live(in_flight)
    assert world.loaded > 20
    assert not [server.kept for server in world.servers if server.kept], "each has heard that it may free its blocks"


def test_blocks_that_may_belong_to_another_request_are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """More requests than run at once: the last ones are looked at when the other server has been asked for them."""
    world = ReadingWorld(ElasticScheduler, monkeypatch, seed=1)
    world.late_s = 60
    for number in range(7):
        world.ask(f"r{number}")
    assert world.asked >= 5
    for server in world.servers:
        server.memory[:] = GIVEN_AWAY
    while world.scheduler.has_unfinished_requests():
        world.plan()
        world.complete()
    assert world.loaded == 0
    assert all(list(request.all_token_ids) == world.truth[name] for name, request in world.requests.items())


class SlowWorld(ReadingWorld):
    """One request of one server, and a clock that the test sets."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, met: bool = True) -> None:
        super().__init__(ElasticScheduler, monkeypatch, seed=1)
        self.now = 0.0
        monkeypatch.setattr(nixl, "time", SimpleNamespace(monotonic=lambda: self.now, time=time.time))
        self.network.chance = 0
        self.ask("r0")
        if met:
            self.worker.connector_worker._ensure_handshake(self.servers[0].name, self.servers[0].name, 1, 1)
            self.meetings.run()

    def extra(self, prompt: list[int]) -> dict[str, Any]:
        return {"kv_transfer_params": self.servers[0].prefill("prompt", prompt)}

    def compute(self, *arguments: Any, **options: Any) -> Any:
        return World.compute(self, *arguments, **options)

    def step_for(self, duration_s: int) -> None:
        """In steps of 5 s, each of which is to ask for the blocks."""
        for _ in range(duration_s // 5):
            self.now += 5
            self.scheduler.connector.connector_scheduler._last_heartbeat_time = -math.inf
            self.plan()
            self.complete()

    def finish(self) -> int:
        """Returns how many prompts the rank has computed itself."""
        self.network.chance = 1
        with structlog.testing.capture_logs() as logs:
            while self.scheduler.has_unfinished_requests():
                while self.meetings.due:
                    self.meetings.run()
                if not self.steps:
                    self.plan()
                self.complete()
        assert list(self.requests["r0"].all_token_ids) == self.truth["r0"]
        return [line["event"] for line in logs].count("remote_blocks_given_up")


@pytest.mark.parametrize("begun", [False, True], ids=["planned", "begun"])
def test_a_read_does_not_count_after_a_long_standstill(begun: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    world = SlowWorld(monkeypatch)
    world.plan()
    if begun:
        world.complete()
    world.now += 31
    world.servers[0].memory[:] = GIVEN_AWAY
    assert world.finish() == 1


def test_a_server_that_is_not_met_yet_is_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    """One thread meets all servers, and each dead one holds it for 5 s."""
    world = SlowWorld(monkeypatch, met=False)
    world.scheduler.set_pause_state(PauseState.PAUSED_NEW)
    world.step_for(35)
    world.scheduler.set_pause_state(PauseState.UNPAUSED)
    world.servers[0].memory[:] = GIVEN_AWAY
    assert world.finish() == 1


def test_a_read_may_take_long_while_the_other_server_is_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SlowWorld(monkeypatch)
    world.step_for(60)
    assert world.finish() == 0
    assert world.loaded == 1
    assert not world.worker.connector_worker.lease_renewed_at


def test_blocks_stay_that_were_asked_for_while_the_rank_stood_still(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever has asked takes them for kept, and would read those of another request."""
    world = LendingWorld(ElasticScheduler, monkeypatch, seed=1)
    monkeypatch.setattr(world, "extra", lambda _: {"kv_transfer_params": {"do_remote_decode": True}})
    world.scheduler.connector.connector_scheduler._kv_lease_duration = 0
    world.ask("r0")
    while not world.lent:
        world.plan()
        world.complete()
    world.lent.clear()
    world.worker.connector_worker.nixl_wrapper.notices.append(b"HB:r0")
    world.plan()
    world.complete()
    assert "r0" in world.scheduler.requests


@pytest.mark.parametrize("tokens", [200, "all"])
def test_blocks_of_the_server_that_decodes_are_not_waited_for(tokens: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy for `bidirectional_kv_xfer` names them with each later turn of a chat."""
    world = LendingWorld(ElasticScheduler, monkeypatch, seed=1)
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
    world = ReadingWorld(ElasticScheduler, monkeypatch, seed=1)
    for server in world.servers:
        half = [length // 2 for length in server.described.block_lens]
        server.described.block_lens = server.described.block_strides = half
        server.described.block_size, server.described.num_blocks = BLOCK // 2, BLOCKS * 2
        server.described.region_num_blocks = [BLOCKS * 2]
    world.ask("r0")
    world.ask("r1")
    with structlog.testing.capture_logs() as logs:
        while world.scheduler.has_unfinished_requests():
            world.plan()
            world.complete()
    assert [line["reason"].partition("give")[2] for line in logs] == [
        " both servers the same --block-size"
    ] * world.asked
    assert all(list(request.all_token_ids) == world.truth[name] for name, request in world.requests.items())
    assert not [server.kept for server in world.servers if server.kept], "they are told at once"


def test_a_port_that_is_taken_is_named() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(StartError, match=f"cannot listen on 127.0.0.1:{port}: Address already in use"):
            nixl.check_port_free("127.0.0.1", port)
    nixl.check_port_free("127.0.0.1", port)


@pytest.mark.parametrize(
    ("wrong", "answer"),
    [((GET_META_MSG, 0, 1), b""), ((GET_META_MSG, 0), None)],
    ids=["for a process that there is not", "of another version"],
)
def test_a_rank_can_be_met_after_a_wrong_question(wrong, answer, monkeypatch):
    monkeypatch.setattr(nixl, "LISTENER_RETRY_S", 0)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    listen = object.__new__(nixl.ElasticNixlScheduler)._nixl_handshake_listener
    ready, stop = threading.Event(), threading.Event()
    threading.Thread(target=listen, args=({(0, 0): b"blocks"}, ready, stop, "127.0.0.1", port), daemon=True).start()

    def ask(question: tuple[Any, ...], is_answered: bool = True) -> bytes | None:
        with zmq.Context() as context, context.socket(zmq.REQ) as asking:
            asking.linger, asking.rcvtimeo = 0, 10_000
            asking.connect(f"tcp://127.0.0.1:{port}")
            asking.send(msgspec.msgpack.encode(question))
            if is_answered:
                return asking.recv_multipart()[0]
            assert ready.wait(10), "it does not listen again"
            return None

    try:
        assert ready.wait(10)
        ready.clear()
        assert ask(wrong, answer is not None) == answer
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


def test_a_rank_needs_no_new_thread_to_meet_a_server(monkeypatch):
    worker = ConnectedWorld(ElasticScheduler, monkeypatch, 0, "kv_consumer").worker.connector_worker
    monkeypatch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
    worker._nixl_handshake = lambda *_: 1 / 0
    assert isinstance(worker._ensure_handshake("server", "127.0.0.1", 1, 1).exception(10), ZeroDivisionError)
