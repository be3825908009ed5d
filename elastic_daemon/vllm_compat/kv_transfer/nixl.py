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
import threading
import time
from collections import ChainMap, defaultdict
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

from elastic_daemon import patches
from elastic_daemon.errors import StartError
from elastic_daemon.vllm_compat.kv_transfer.connectors import safe_lease_s
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan

log = structlog.get_logger(__name__)

RESULT_FIELDS: Final = ("finished_sending", "finished_recving", "failed_recving", "invalid_block_ids")
"""What the worker's half tells the other one with each step."""

LISTENER_RETRY_S: Final = 1.0
"""Well within the 5 s for which another server waits for an answer."""

Lease = tuple[str, str]
"""Another server, and its name for a request whose blocks it keeps."""


def check_port_free(host: str, port: int) -> None:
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


def get_connector_worker() -> ElasticNixlWorker:
    """The worker's half, for the scheduler's."""
    worker = get_kv_transfer_group().connector_worker
    assert isinstance(worker, ElasticNixlWorker)
    return worker


class ElasticNixlConnector(NixlBaseConnector):
    """One half belongs to the scheduler, the other to the worker, and both are in the process of the rank."""

    loads_survive_abort = True
    supports_transfer_polling = False
    """Else the model runner would hold back word of reads, and bring it when it has been told again."""

    def __init__(self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self.connector_scheduler = self.connector_worker = None
        if role == KVConnectorRole.SCHEDULER:
            self.connector_scheduler = ElasticNixlScheduler(vllm_config, self.engine_id, kv_cache_config)
        else:
            self.connector_worker = ElasticNixlWorker(vllm_config, self.engine_id, kv_cache_config)

    def start_load_kv(self, forward_context: Any, **_: Any) -> None:
        assert self.connector_worker is not None
        self.connector_worker.start_load_kv(self._connector_metadata)

    def on_steps_aborted(self) -> None:
        """Called in the scheduler's half: the steps in flight are cut. What they began to read comes all the same."""
        get_connector_worker().recover_aborted_steps()


NixlConnector = ElasticNixlConnector
"""By this name vLLM knows what it must look at in its configuration."""


class ElasticNixlScheduler(NixlPullConnectorScheduler):
    def __init__(self, vllm_config: VllmConfig, engine_id: str, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, engine_id, kv_cache_config)
        self._safe_lease_s = safe_lease_s(vllm_config.kv_transfer_config)
        self._is_producer = vllm_config.kv_transfer_config.is_kv_producer
        # vLLM counts from the position in the group, which changes with it.
        self.side_channel_port = envs.VLLM_NIXL_SIDE_CHANNEL_PORT + get_rank_plan(vllm_config).rank

    def set_xfer_handshake_metadata(self, metadata: Any) -> None:
        """Called once, to have others find the blocks of this rank. Raises StartError."""
        if self._is_producer:
            check_port_free(self.side_channel_host, self.side_channel_port)
            super().set_xfer_handshake_metadata(metadata)

    def _nixl_handshake_listener(
        self,
        encoded_data: dict[tuple[int, int], bytes],
        ready_event: threading.Event,
        stop_event: threading.Event,
        host: str,
        port: int,
    ) -> None:
        """vLLM's thread ends at the first question that it has no answer to. No server could meet this rank again."""
        # A client may name more processes than a rank has. An empty answer has the other server give up at once.
        answers = ChainMap(encoded_data, defaultdict(bytes))
        while not stop_event.is_set():
            try:
                super()._nixl_handshake_listener(answers, ready_event, stop_event, host, port)
            except Exception as error:
                log.warning("remote_blocks_listener_failed", port=port, error=f"{type(error).__name__}: {error}")
                stop_event.wait(LISTENER_RETRY_S)

    def on_new_request(self, request: Request) -> None:
        super().on_new_request(request)
        if (lease := self._heartbeat_req_engine.get(request.request_id)) is not None:
            get_connector_worker().lease_renewed_at[lease] = time.monotonic() - (time.time() - request.arrival_time)

    def _stop_heartbeat(self, req_id: str) -> None:
        if (lease := self._heartbeat_req_engine.get(req_id)) is not None:
            get_connector_worker().lease_renewed_at.pop(lease, None)
        super()._stop_heartbeat(req_id)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int, bool]:
        lease = self._heartbeat_req_engine.get(request.request_id)
        if lease is not None and get_connector_worker().lease_age_s(lease) > self._safe_lease_s:
            log.warning("remote_blocks_given_up", request=request.request_id, reason="nobody asked for them in time")
            request.kv_transfer_params["do_remote_prefill"] = False
            self._stop_heartbeat(request.request_id)
        if not (request.kv_transfer_params or {}).get("do_remote_prefill"):
            return 0, False  # vLLM would wait for blocks of the server that decodes, and never read them
        found: tuple[int, bool] = super().get_num_new_matched_tokens(request, num_computed_tokens)
        return found

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> NixlConnectorMetadata:
        metadata = super().build_connector_meta(scheduler_output)
        get_connector_worker().pending_metadata.append(metadata)
        return metadata

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        super().update_connector_output(connector_output)
        get_connector_worker().acknowledge(connector_output)


class ElasticNixlWorker(NixlPullConnectorWorker):
    def __init__(self, vllm_config: VllmConfig, engine_id: str, kv_cache_config: KVCacheConfig) -> None:
        if vllm_config.device_config.device_type == "cpu":
            # NIXL would keep a processor busy for as long as the rank lives, and vLLM would bind this thread, which
            # computes, to the last one. What NIXL is to do happens when a step asks for it.
            processors = os.sched_getaffinity(0)
            quiet = functools.partial(base_worker.nixl_agent_config, enable_prog_thread=False)
            with patches.applied("kv_transfer.no_nixl_progress_thread", base_worker, nixl_agent_config=quiet):
                super().__init__(vllm_config, engine_id, kv_cache_config)
            os.sched_setaffinity(0, processors)
        else:
            super().__init__(vllm_config, engine_id, kv_cache_config)
        # Its one thread starts now: a step that got none for the first meeting would end the rank.
        self._handshake_initiation_executor.submit(int)
        self._max_lease_age_s = 2 * safe_lease_s(vllm_config.kv_transfer_config)
        self.lease_renewed_at: dict[Lease, float] = {}
        """When the other server last heard of each request that is to be read. Nobody has told it of the request's
        arrival, but it has just computed the blocks then."""
        self.pending_metadata: list[NixlConnectorMetadata] = []
        """Of steps that have not begun: what this half has not been told yet."""
        self._unacked: dict[str, set[Any]] = {name: set() for name in RESULT_FIELDS}
        self._to_resend: dict[str, set[Any]] = {name: set() for name in RESULT_FIELDS}

    def start_load_kv(self, metadata: NixlConnectorMetadata) -> None:
        if metadata in self.pending_metadata:
            self.pending_metadata.remove(metadata)
        super().start_load_kv(metadata)

    def recover_aborted_steps(self) -> None:
        """The steps in flight are cut: none tells this half what was planned, or hands on what it has told last."""
        for metadata in tuple(self.pending_metadata):
            self.start_load_kv(metadata)
        for name in RESULT_FIELDS:
            self._to_resend[name] |= self._unacked[name]
            self._unacked[name] = set()

    def lease_age_s(self, lease: Lease) -> float:
        now = time.monotonic()
        return now - self.lease_renewed_at.get(lease, now)

    def _lease_may_have_expired(self, meta: ReqMeta) -> bool:
        return self.lease_age_s((meta.remote.engine_id, meta.remote.request_id)) > self._max_lease_age_s

    def _send_heartbeats(self, metadata: NixlConnectorMetadata) -> None:
        """Only here is a server asked: a step may take long to get so far, and vLLM skips those that it has not met."""
        for server, wanted in metadata.heartbeat_by_engine.items():
            if server in self._remote_agents:
                for lease in ((server, name) for name in wanted.req_ids):
                    if self.lease_age_s(lease) <= self._max_lease_age_s:
                        self.lease_renewed_at[lease] = time.monotonic()
        super()._send_heartbeats(metadata)

    def _pop_done_transfers(self, transfers: dict[str, list[int]]) -> tuple[set[str], set[str]]:
        """A read may have stood still with the rank, and got the blocks of another request afterwards."""
        done, failed = super()._pop_done_transfers(transfers)
        for req_id in done - failed:
            if self._lease_may_have_expired(self._recving_metadata[req_id]):
                log.warning("remote_blocks_given_up", request=req_id, reason="the read ended too late")
                failed.add(req_id)
        return done, failed

    def _reap_expired_send_leases(self, done_sending: set[str]) -> None:
        """Who has asked for blocks while this rank stood still relies on them. vLLM 0.35 would free them first."""
        if self._reqs_to_send:
            done_sending |= self._get_new_notifs()
        super()._reap_expired_send_leases(done_sending)

    def _read_blocks_for_req(self, req_id: str, meta: ReqMeta) -> None:
        """Called as soon as a request has its blocks, and again when this rank has met the other server for it.

        What cannot be read is computed here. Blocks that do not fit, as a client may name them, would end the rank.
        """
        try:
            self._check_block_size(meta)
            if meta.awaiting_kvs and self._lease_may_have_expired(meta):
                raise TimeoutError("it took too long to meet the other server, or to begin the read")
            super()._read_blocks_for_req(req_id, meta)
        except Exception as error:
            log.warning("remote_blocks_given_up", request=req_id, reason=f"{type(error).__name__}: {error}")
            self._handle_failed_transfer(req_id, None, self._recv_failures, record_failed_transfer=False)
            self._release_remote_blocks(meta)

    def _release_remote_blocks(self, meta: ReqMeta) -> None:
        """The other server need not keep what nobody reads, as far as it can be told."""
        for agent in self._remote_agents.get(meta.remote.engine_id, {}).values():
            with contextlib.suppress(Exception):  # of NIXL, of any kind
                self.nixl_wrapper.send_notif(agent, notif_msg=f"{meta.remote.request_id}:1".encode())

    def _check_block_size(self, meta: ReqMeta) -> None:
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
        return KVConnectorTransferResults(
            *(self._report_results(name, getattr(found, name)) for name in RESULT_FIELDS[:3])
        )

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._report_results("invalid_block_ids", super().get_block_ids_with_load_errors())

    def _report_results(self, name: str, new: set[Any]) -> set[Any]:
        told, self._to_resend[name] = new | self._to_resend[name], set()
        self._unacked[name] |= told
        return told

    def acknowledge(self, output: KVConnectorOutput) -> None:
        for name in RESULT_FIELDS:
            self._unacked[name] -= getattr(output, name) or set()
