"""Blocks of the KV cache that one server computes, and another one reads by NIXL. Ranks may be on either side.

A rank reads them beside its steps, into blocks that no step touches before they are complete. So a fault that cuts a
step need not stop a read. What it may cut off is what the two halves of vLLM's connector tell each other with each
step: which reads are to begin, and which have ended. Here the worker's half tells again what was not heard, and hears
what it was not told.

The other server keeps the blocks of a request for a while, and longer if it hears that somebody still wants them. It
does not say when it gives them to another request. A rank that stands still for long, as it does while too few others
are there, cannot know whose blocks it would read then. It computes them itself.

Where others read the blocks of a rank, a cut step changes nothing either: only requests that have ended lend theirs,
until each is read, or its time is over.

Imported only where it is asked for: vLLM's module loads NIXL.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import time
from typing import Any, Final

import structlog
from vllm import envs
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer import get_kv_transfer_group
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole, KVConnectorTransferResults
from vllm.distributed.kv_transfer.kv_connector.v1.nixl import base_worker
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.connector import NixlBaseConnector
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.metadata import NixlConnectorMetadata, ReqMeta
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.pull_scheduler import NixlPullConnectorScheduler
from vllm.distributed.kv_transfer.kv_connector.v1.nixl.pull_worker import NixlPullConnectorWorker
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_cache_interface import KVCacheConfig
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import Request

from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.kv_connectors import silence_s
from elastic_daemon.vllm_compat.rank_plan import rank_plan

log = structlog.get_logger(__name__)

ENDED: Final = ("finished_sending", "finished_recving", "failed_recving", "invalid_block_ids")
"""What the worker's half tells the other one with each step."""


def require_free(host: str, port: int) -> None:
    """vLLM would wait for ever where it cannot listen. Raises StartError."""
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family, kind) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as error:
            raise StartError(
                f"NixlConnector cannot listen on {host}:{port}: {error.strerror}; each rank needs a port, counted from "
                "VLLM_NIXL_SIDE_CHANNEL_PORT"
            ) from error


def reading() -> ReadingWorker:
    """The worker's half, for the scheduler's."""
    worker = get_kv_transfer_group().connector_worker
    assert isinstance(worker, ReadingWorker)
    return worker


class RemoteBlocks(NixlBaseConnector):
    """One half belongs to the scheduler, the other to the worker, and both are in the process of the rank."""

    loads_go_on = True
    supports_transfer_polling = False
    """Else the model runner would hold back word of reads, and bring it when it has been told again."""

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self.connector_scheduler = self.connector_worker = None
        if role == KVConnectorRole.SCHEDULER:
            self.connector_scheduler = ReadingScheduler(vllm_config, self.engine_id, kv_cache_config)
        else:
            self.connector_worker = ReadingWorker(vllm_config, self.engine_id, kv_cache_config)

    def start_load_kv(self, forward_context: Any, **_: Any) -> None:
        assert self.connector_worker is not None
        self.connector_worker.start_load_kv(self._connector_metadata)

    def void(self) -> None:
        """Called in the scheduler's half: the steps in flight are cut. What they began to read comes all the same."""
        reading().catch_up()


NixlConnector = RemoteBlocks
"""By this name vLLM knows what it must look at in its configuration."""


class ReadingScheduler(NixlPullConnectorScheduler):
    def __init__(self, vllm_config: VllmConfig, engine_id: str, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, engine_id, kv_cache_config)
        self._silence_s = silence_s(vllm_config.kv_transfer_config)
        self._is_read = vllm_config.kv_transfer_config.is_kv_producer
        # vLLM counts from the position in the group, which changes with it.
        self.side_channel_port = envs.VLLM_NIXL_SIDE_CHANNEL_PORT + rank_plan(vllm_config).rank
        self._asked: dict[str, float] = {}
        """When the other server last heard of each request that is to be read. Nobody has told it of the request's
        arrival, but it has just computed the blocks then."""

    def set_xfer_handshake_metadata(self, metadata: Any) -> None:
        """Called once, to have others find the blocks of this rank. Raises StartError."""
        if self._is_read:
            require_free(self.side_channel_host, self.side_channel_port)
            super().set_xfer_handshake_metadata(metadata)

    def on_new_request(self, request: Request) -> None:
        super().on_new_request(request)
        if request.request_id in self._heartbeat_req_engine:
            self._asked[request.request_id] = time.monotonic() - (time.time() - request.arrival_time)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int, bool]:
        asked = self._asked.get(request.request_id)
        if asked is not None and time.monotonic() - asked > self._silence_s:
            log.warning("remote_blocks_given_up", request=request.request_id, reason="nobody asked for them in time")
            request.kv_transfer_params["do_remote_prefill"] = False
            self._stop_heartbeat(request.request_id)
        found: tuple[int, bool] = super().get_num_new_matched_tokens(request, num_computed_tokens)
        return found

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> NixlConnectorMetadata:
        metadata = super().build_connector_meta(scheduler_output)
        if metadata.heartbeat_by_engine:
            self._note_asking(metadata.heartbeat_by_engine)
        reading().planned.append(metadata)
        return metadata

    def _note_asking(self, by_server: dict[str, Any]) -> None:
        """A step asks other servers to keep the blocks of these requests, which may be only some of them."""
        now, wanted = time.monotonic(), self._heartbeat_req_engine
        self._asked = {name: asked for name, asked in self._asked.items() if name in wanted}
        for name, asked in self._asked.items():
            server, known_as = wanted[name]
            if now - asked <= self._silence_s and server in by_server and known_as in by_server[server].req_ids:
                self._asked[name] = now

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        super().update_connector_output(connector_output)
        reading().was_heard(connector_output)


class ReadingWorker(NixlPullConnectorWorker):
    def __init__(self, vllm_config: VllmConfig, engine_id: str, kv_cache_config: KVCacheConfig) -> None:
        if vllm_config.device_config.device_type == "cpu":
            # NIXL would keep a processor busy for as long as the rank lives, and vLLM would bind this thread, which
            # computes, to the last one. What NIXL is to do happens when a step asks for it.
            processors = os.sched_getaffinity(0)
            quiet = functools.partial(base_worker.nixl_agent_config, enable_prog_thread=False)
            with changed(base_worker, nixl_agent_config=quiet):
                super().__init__(vllm_config, engine_id, kv_cache_config)
            os.sched_setaffinity(0, processors)
        else:
            super().__init__(vllm_config, engine_id, kv_cache_config)
        self._silence_s = silence_s(vllm_config.kv_transfer_config)
        self._asked: dict[str, float] = {}
        self.planned: list[NixlConnectorMetadata] = []
        """Of steps that have not begun: what this half has not been told yet."""
        self._unheard: dict[str, set[Any]] = {name: set() for name in ENDED}
        self._repeated: dict[str, set[Any]] = {name: set() for name in ENDED}

    def start_load_kv(self, metadata: NixlConnectorMetadata) -> None:
        if metadata in self.planned:
            self.planned.remove(metadata)
        super().start_load_kv(metadata)

    def catch_up(self) -> None:
        """The steps in flight are cut: none tells this half what was planned, or hands on what it has told last."""
        for metadata in tuple(self.planned):
            self.start_load_kv(metadata)
        for name in ENDED:
            self._repeated[name] |= self._unheard[name]
            self._unheard[name] = set()

    def _read_blocks_for_req(self, req_id: str, meta: ReqMeta) -> None:
        """Called as soon as a request has its blocks, and again when this rank has met the other server for it.

        What cannot be read is computed here. Blocks that do not fit, as a client may name them, would end the rank.
        """
        now = time.monotonic()
        try:
            self._require_as_large(meta)
            if meta.awaiting_kvs and now - self._asked.setdefault(req_id, now) > self._silence_s:
                raise TimeoutError("it took too long to meet the other server")
            super()._read_blocks_for_req(req_id, meta)
        except Exception as error:
            log.warning("remote_blocks_given_up", request=req_id, reason=f"{type(error).__name__}: {error}")
            self._handle_failed_transfer(req_id, None, self._recv_failures, record_failed_transfer=False)
            self._let_go(meta)

    def _let_go(self, meta: ReqMeta) -> None:
        """The other server need not keep what nobody reads, as far as it can be told."""
        for agent in self._remote_agents.get(meta.remote.engine_id, {}).values():
            with contextlib.suppress(Exception):  # of NIXL, of any kind
                self.nixl_wrapper.send_notif(agent, notif_msg=f"{meta.remote.request_id}:1".encode())

    def _require_as_large(self, meta: ReqMeta) -> None:
        """On CPU the kernels order what is in a block by its size, which vLLM overlooks: every token would be wrong."""
        if self.device_type == "cpu" and meta.awaiting_kvs and meta.remote.engine_id in self._remote_agents:
            theirs = self.transfer_topo.get_engine_info(meta.remote.engine_id).remote_block_size
            if theirs != self.block_size:
                raise ValueError(
                    f"its blocks are for {theirs} tokens, and ours for {self.block_size}: give both servers the same "
                    "--block-size"
                )

    def get_transfer_results(self) -> KVConnectorTransferResults:
        found = super().get_transfer_results()
        for req_id in found.finished_recving:
            self._asked.pop(req_id, None)
        return KVConnectorTransferResults(*(self._tell(name, getattr(found, name)) for name in ENDED[:3]))

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._tell("invalid_block_ids", super().get_block_ids_with_load_errors())

    def _tell(self, name: str, new: set[Any]) -> set[Any]:
        told, self._repeated[name] = new | self._repeated[name], set()
        self._unheard[name] |= told
        return told

    def was_heard(self, output: KVConnectorOutput) -> None:
        for name in ENDED:
            self._unheard[name] -= getattr(output, name) or set()
