"""Simulated prefill and decode ranks that exchange KV blocks through the NIXL connector."""

import itertools
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from vllm.config import KVTransferConfig, VllmConfig
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import base_worker
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.metadata import NixlAgentMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.pull_worker import NixlPullConnectorWorker
from vllm.v1.engine import EngineCoreOutputs
from vllm.v1.structured_output import StructuredOutputManager

from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.vllm_compat.kv_transfer import connectors, nixl
from elastic_daemon.vllm_compat.rank_plan import RankPlan, set_rank_plan
from tests.contract.rank.engine.moving_blocks import World, cache_entry
from tests.contract.rank.engine.scheduler_parts import attention, cache
from tests.contract.vllm_compat.fake_nixl import Network, Nixl, PeerGoneError

BLOCK, BLOCKS = 32, 24
REUSED = 0x77
"""The content of remote blocks that have been reused for another request."""


def memory() -> torch.Tensor:
    """Return one attention layer's cache: [blocks, heads, tokens, head size]."""
    return torch.zeros((BLOCKS, 1, BLOCK, 16), dtype=torch.float32)


@dataclass
class PrefillServer:
    """Keeps each prompt's blocks until it is notified that they were read."""

    name: str
    metadata: NixlAgentMetadata
    memory: torch.Tensor
    kept: dict[str, list[int]] = field(default_factory=dict)

    def on_notification(self, notification: str) -> None:
        if not notification.startswith("HB:"):
            self.memory[self.kept.pop(notification.removesuffix(":1"))] = REUSED

    def prefill(self, request_id: str, prompt: list[int]) -> dict[str, Any]:
        taken = set(itertools.chain(*self.kept.values()))
        blocks = [block for block in range(BLOCKS) if block not in taken][: -(-len(prompt) // BLOCK)]
        self.kept[request_id] = blocks
        for at in range(len(prompt)):
            self.memory[blocks[at // BLOCK], 0, at % BLOCK] = cache_entry(prompt[: at + 1])
        where = {"remote_engine_id": self.name, "remote_request_id": request_id, "remote_host": self.name}
        return {"do_remote_prefill": True, "remote_block_ids": [blocks], "remote_port": 1, "tp_size": 1, **where}


class ManualExecutor:
    """Replaces vLLM's handshake thread, so that the test decides when a handshake completes."""

    def __init__(self) -> None:
        self.pending: list[tuple[Future[Any], Any, tuple[Any, ...]]] = []

    def submit(self, handshake: Any, *arguments: Any) -> Future[Any]:
        future: Future[Any] = Future()
        self.pending.append((future, handshake, arguments))
        return future

    def run(self) -> None:
        future, handshake, arguments = self.pending.pop(0)
        try:
            future.set_result(handshake(*arguments))
        except PeerGoneError as error:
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


class ConsumerWorld(ConnectedWorld):
    def __init__(self, kind: type[ElasticScheduler], monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        super().__init__(kind, monkeypatch, seed, "kv_consumer")
        self.handshakes = self.worker.connector_worker._handshake_initiation_executor = ManualExecutor()
        self.worker.connector_worker._nixl_handshake = self.handshake
        self.servers = [self.server(*self.settings, f"server {number}") for number in range(6)]
        self.asked = 0

    def server(self, config: VllmConfig, kept: Any, name: str) -> PrefillServer:
        worker = NixlPullConnectorWorker(config, name, kept)
        blocks = memory()
        worker.register_kv_caches({"layer": blocks})
        metadata = msgspec.msgpack.decode(worker.xfer_handshake_metadata.agent_metadata_bytes, type=NixlAgentMetadata)
        server = PrefillServer(name, metadata, blocks)
        self.network.handlers[metadata.agent_metadata.decode()] = server.on_notification
        return server

    def handshake(self, host: str, *_: Any) -> tuple[dict[tuple[int, int], str], float]:
        metadata = next(server.metadata for server in self.servers if server.name == host)
        if metadata.agent_metadata.decode() not in self.network.handlers:
            raise PeerGoneError
        return {(0, 0): self.worker.connector_worker.add_remote_agent(metadata)}, 0.0

    def extra(self, prompt: list[int]) -> dict[str, Any] | None:
        if self.random.random() < 0.2:
            return None
        self.asked += 1
        server = self.random.choice(self.servers[: 1 + self.asked // 8])
        if server.metadata.agent_metadata.decode() not in self.network.handlers:
            return None
        return {"kv_transfer_params": server.prefill(f"prompt {self.asked}", prompt)}

    def cut(self) -> None:
        """Abort the steps in flight, and sometimes kill a server that is being read from."""
        if self.asked > 20 and self.random.random() < 0.1 and len(self.network.handlers) > 3:
            server = next(one for one in self.servers if one.metadata.agent_metadata.decode() in self.network.handlers)
            del self.network.handlers[server.metadata.agent_metadata.decode()]
            server.memory[:] = REUSED
            server.kept.clear()
        super().cut()

    def compute(self, *arguments: Any, **options: Any) -> Any:
        if self.handshakes.pending and self.random.random() < 0.2:
            self.handshakes.run()
        return super().compute(*arguments, **options)


class ProducerWorld(ConnectedWorld):
    """Other servers read the blocks of finished requests after a random delay."""

    def __init__(self, kind: type[ElasticScheduler], monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
        super().__init__(kind, monkeypatch, seed, "kv_producer")
        self.lent: list[dict[str, Any]] = []
        self.read = 0

    def extra(self, prompt: list[int]) -> dict[str, Any] | None:
        return {"kv_transfer_params": {"do_remote_decode": True}} if self.random.random() < 0.7 else None

    def on_outputs(self, outputs: Mapping[int, EngineCoreOutputs]) -> None:
        for output in (one for outputs_of_client in outputs.values() for one in outputs_of_client.outputs):
            if output.kv_transfer_params is not None:
                self.lent.append(output.kv_transfer_params)

    def compute(self, *arguments: Any, **options: Any) -> Any:
        if self.lent and self.random.random() < 0.3:
            lent = self.lent.pop(self.random.randrange(len(self.lent)))
            name, (blocks,) = lent["remote_request_id"], lent["remote_block_ids"]
            for at in range(lent["remote_num_tokens"]):
                assert self.cache[blocks[at // BLOCK], at % BLOCK] == cache_entry(self.truth[name][: at + 1])
            self.worker.connector_worker.nixl_wrapper.notifications.append(f"{name}:1".encode())
            self.read += 1
        return super().compute(*arguments, **options)
