"""vLLM's NixlConnector, made safe across aborted steps and long stalls. A rank can be the producer or the consumer.

Reads go into blocks that no step uses until they are complete, so an aborted step need not cancel them. It can,
however, lose the messages that the connector's scheduler and worker exchange with each step: which reads to start and
which have finished. The worker side resends both.

The producer holds a request's blocks under a lease that heartbeats renew, and reuses them without notice. A consumer
that stalled for long, for example while too few ranks were left, cannot trust them and recomputes the prompt.

A producer is unaffected by aborts, because it lends only the blocks of finished requests.

Import this module only when the connector is configured: it loads NIXL.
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
from elastic_daemon.vllm_compat.requests.resume_request import get_lease_start

log = structlog.get_logger(__name__)

RESULT_FIELDS: Final = ("finished_sending", "finished_recving", "failed_recving", "invalid_block_ids")
"""The results that the worker side reports to the scheduler side with each step."""

LISTENER_RETRY_S: Final = 1.0
"""Well within the 5 s that a peer waits for a handshake."""

Lease = tuple[str, str]
"""A producer's engine id and its id for the request."""


def check_port_free(host: str, port: int) -> None:
    """Raise StartError if the port is in use. vLLM would hang instead."""
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family, kind) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as error:
            raise StartError(
                f"NixlConnector cannot listen on {host}:{port}: {error.strerror}; each rank needs one port, starting "
                "at VLLM_NIXL_SIDE_CHANNEL_PORT"
            ) from error


def get_connector_worker() -> ElasticNixlWorker:
    worker = get_kv_transfer_group().connector_worker
    assert isinstance(worker, ElasticNixlWorker)
    return worker


class ElasticNixlConnector(NixlBaseConnector):
    """The connector. Its scheduler side and its worker side both run in the rank's process."""

    loads_survive_abort = True
    supports_transfer_polling = False
    """With polling, the model runner would buffer results and deliver them again after they were resent."""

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
        """Called on the scheduler side when the steps in flight are aborted. Their reads still complete."""
        get_connector_worker().recover_aborted_steps()


NixlConnector = ElasticNixlConnector
"""vLLM's config validation recognizes the connector by this name."""


class ElasticNixlScheduler(NixlPullConnectorScheduler):
    def __init__(self, vllm_config: VllmConfig, engine_id: str, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, engine_id, kv_cache_config)
        self._safe_lease_s = safe_lease_s(vllm_config.kv_transfer_config)
        self._is_producer = vllm_config.kv_transfer_config.is_kv_producer
        # vLLM offsets the port by the position in the group, which changes with every regroup.
        self.side_channel_port = envs.VLLM_NIXL_SIDE_CHANNEL_PORT + get_rank_plan(vllm_config).rank

    def set_xfer_handshake_metadata(self, metadata: Any) -> None:
        """Start the handshake listener, only on a producer. Raises StartError if its port is in use."""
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
        """Keep the listener alive. vLLM's exits at the first invalid query, which would block all later handshakes."""
        # A client may claim a larger TP size than the rank has. An empty reply makes the peer give up immediately.
        replies = ChainMap(encoded_data, defaultdict(bytes))
        while not stop_event.is_set():
            try:
                super()._nixl_handshake_listener(replies, ready_event, stop_event, host, port)
            except Exception as error:
                log.warning("remote_blocks_listener_failed", port=port, error=f"{type(error).__name__}: {error}")
                stop_event.wait(LISTENER_RETRY_S)

    def on_new_request(self, request: Request) -> None:
        super().on_new_request(request)
        if (lease := self._heartbeat_req_engine.get(request.request_id)) is not None:
            get_connector_worker().lease_renewed_at[lease] = get_lease_start(request.sampling_params, time.monotonic())

    def _stop_heartbeat(self, req_id: str) -> None:
        if (lease := self._heartbeat_req_engine.get(req_id)) is not None:
            get_connector_worker().lease_renewed_at.pop(lease, None)
        super()._stop_heartbeat(req_id)

    def get_num_new_matched_tokens(self, request: Request, num_computed_tokens: int) -> tuple[int, bool]:
        lease = self._heartbeat_req_engine.get(request.request_id)
        if lease is not None and get_connector_worker().lease_age_s(lease) > self._safe_lease_s:
            log.warning(
                "remote_blocks_abandoned", request=request.request_id, reason="the lease was not renewed in time"
            )
            request.kv_transfer_params["do_remote_prefill"] = False
            self._stop_heartbeat(request.request_id)
        if not (request.kv_transfer_params or {}).get("do_remote_prefill"):
            return 0, False  # vLLM would wait for blocks from the decode server and never read them.
        matched: tuple[int, bool] = super().get_num_new_matched_tokens(request, num_computed_tokens)
        return matched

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
            # NIXL's progress thread would spin on a core, and vLLM would pin this compute thread to the last core.
            # Without that thread, transfers progress when a step polls them.
            affinity = os.sched_getaffinity(0)
            agent_config = functools.partial(base_worker.nixl_agent_config, enable_prog_thread=False)
            with patches.applied("kv_transfer.no_nixl_progress_thread", base_worker, nixl_agent_config=agent_config):
                super().__init__(vllm_config, engine_id, kv_cache_config)
            os.sched_setaffinity(0, affinity)
        else:
            super().__init__(vllm_config, engine_id, kv_cache_config)
        # Start the executor's thread now. Failing to start it during a step would crash the rank.
        self._handshake_initiation_executor.submit(int)
        self._max_lease_age_s = 2 * safe_lease_s(vllm_config.kv_transfer_config)
        self.lease_renewed_at: dict[Lease, float] = {}
        """The time of each lease's last heartbeat, initially the request's arrival, just after its prefill."""
        self.pending_metadata: list[NixlConnectorMetadata] = []
        """Metadata of scheduled steps that have not reached the worker yet."""
        self._unacked: dict[str, set[Any]] = {name: set() for name in RESULT_FIELDS}
        self._to_resend: dict[str, set[Any]] = {name: set() for name in RESULT_FIELDS}

    def start_load_kv(self, metadata: NixlConnectorMetadata) -> None:
        if metadata in self.pending_metadata:
            self.pending_metadata.remove(metadata)
        super().start_load_kv(metadata)

    def recover_aborted_steps(self) -> None:
        """Start the reads that the aborted steps would have started, and resend their unacknowledged results."""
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
        """Renew leases here, where heartbeats are actually sent. vLLM skips producers without a finished handshake."""
        for engine_id, heartbeat in metadata.heartbeat_by_engine.items():
            if engine_id in self._remote_agents:
                for lease in ((engine_id, req_id) for req_id in heartbeat.req_ids):
                    if self.lease_age_s(lease) <= self._max_lease_age_s:
                        self.lease_renewed_at[lease] = time.monotonic()
        super()._send_heartbeats(metadata)

    def _pop_done_transfers(self, transfers: dict[str, list[int]]) -> tuple[set[str], set[str]]:
        """Fail reads that finish after their lease may have expired: they may hold another request's blocks."""
        done, failed = super()._pop_done_transfers(transfers)
        for req_id in done - failed:
            if self._lease_may_have_expired(self._recving_metadata[req_id]):
                log.warning("remote_blocks_abandoned", request=req_id, reason="the read finished after the lease")
                failed.add(req_id)
        return done, failed

    def _reap_expired_send_leases(self, done_sending: set[str]) -> None:
        """Process the heartbeats that arrived during a stall before expiring leases. vLLM 0.36 frees blocks first."""
        if self._reqs_to_send:
            done_sending |= self._get_new_notifs()
        super()._reap_expired_send_leases(done_sending)

    def _read_blocks_for_req(self, req_id: str, meta: ReqMeta) -> None:
        """Start a read, and fall back to a local prefill on any error.

        Clients supply the remote block ids, and invalid ones would otherwise crash the rank.
        """
        try:
            self._check_block_size(meta)
            if meta.awaiting_kvs and self._lease_may_have_expired(meta):
                raise TimeoutError("the lease may have expired before the read could start")
            super()._read_blocks_for_req(req_id, meta)
        except Exception as error:
            log.warning("remote_blocks_abandoned", request=req_id, reason=f"{type(error).__name__}: {error}")
            self._handle_failed_transfer(req_id, None, self._recv_failures, record_failed_transfer=False)
            self._release_remote_blocks(meta)

    def _release_remote_blocks(self, meta: ReqMeta) -> None:
        """Notify the producer, best effort, that it can free the blocks."""
        for agent in self._remote_agents.get(meta.remote.engine_id, {}).values():
            with contextlib.suppress(Exception):  # NIXL raises many types.
                self.nixl_wrapper.send_notif(agent, notif_msg=f"{meta.remote.request_id}:1".encode())

    def _check_block_size(self, meta: ReqMeta) -> None:
        """On CPU the layout of a block depends on its size. vLLM misses this, and every token would be wrong."""
        if self.device_type == "cpu" and meta.awaiting_kvs and meta.remote.engine_id in self._remote_agents:
            remote_size = self.transfer_topo.get_engine_info(meta.remote.engine_id).remote_block_size
            if remote_size != self.block_size:
                raise ValueError(
                    f"the remote block size is {remote_size} and the local one {self.block_size}: give both servers "
                    "the same --block-size"
                )

    def get_transfer_results(self) -> KVConnectorTransferResults:
        results = super().get_transfer_results()
        return KVConnectorTransferResults(
            *(self._report_results(name, getattr(results, name)) for name in RESULT_FIELDS[:3])
        )

    def get_block_ids_with_load_errors(self) -> set[int]:
        return self._report_results("invalid_block_ids", super().get_block_ids_with_load_errors())

    def _report_results(self, name: str, new: set[Any]) -> set[Any]:
        reported, self._to_resend[name] = new | self._to_resend[name], set()
        self._unacked[name] |= reported
        return reported

    def acknowledge(self, output: KVConnectorOutput) -> None:
        for name in RESULT_FIELDS:
            self._unacked[name] -= getattr(output, name) or set()
