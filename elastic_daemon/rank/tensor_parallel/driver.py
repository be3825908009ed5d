"""Executor and worker of a rank's core where the rank has several processes: what they do, the followers do too.

Blocks of the KV cache that the processes of a rank move to host memory and back, each its own part of them.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from typing import Any

import numpy as np
from torch.distributed import Store
from vllm.config import VllmConfig
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.v1.core.sched.output import GrammarOutput
from vllm.v1.outputs import ModelRunnerOutput

from elastic_daemon.checkpoint.expert_copies import HostCopies
from elastic_daemon.controller.protocol import Layout
from elastic_daemon.errors import ConfigError, PeerLost
from elastic_daemon.placement import IntArray, Load, Placement, SlotLoad
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.respread import ExpertMover, MoveResult
from elastic_daemon.rank.experts.restore import LoadResult, LoadStats
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.tensor_parallel.worker_handles import ControlRpc, TPWorkerGroup, WorkerRpc
from elastic_daemon.rank.worker.base import ElasticWorker, get_driver_worker
from elastic_daemon.vllm_compat.kv_transfer.offloading import ElasticOffloadingConnector
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, get_rank_plan
from elastic_daemon.wire.rank_messages import Rendezvous


class KVTransferAggregator:
    """In the core. A move is complete when it is in all processes. No step waits for the word of a follower: one that
    comes late counts with the next."""

    def __init__(self, tp_workers: TPWorkerGroup) -> None:
        self._tp_workers = tp_workers
        self._aggregator = KVOutputAggregator(1 + len(tp_workers))

    def aggregate(self, output: ModelRunnerOutput) -> ModelRunnerOutput:
        """The output of a step in the core, with the moves that are complete now."""
        theirs = map(ModelRunnerOutput.with_kv_conn_output_only, self._tp_workers.drain_kv_outputs())
        return self._aggregator.aggregate(
            [copy.copy(output), *theirs]
        )  # all steps without tokens may have the same object

    def cancel(self, jobs: set[int]) -> None:
        """Have the followers end these moves, and forget what any process has said of them."""
        self._tp_workers.call("cancel_kv_transfers", jobs)
        self._tp_workers.drain_kv_outputs()
        self._aggregator = KVOutputAggregator(1 + len(self._tp_workers))


class TPDriverExecutor(LocalExecutor):
    """Has the followers call each method of vLLM's worker that it calls."""

    def __init__(self, vllm_config: VllmConfig) -> None:
        plan = get_rank_plan(vllm_config)
        self.tp_workers = TPWorkerGroup(plan.tp_worker_fds, plan.on_failure)
        self._kv_aggregator: KVTransferAggregator | None = None
        super().__init__(vllm_config)
        worker = get_driver_worker(self)
        assert isinstance(worker, TPDriverWorker)
        worker.tp_workers = self.tp_workers

    def collective_rpc(
        self,
        method: str | Callable[..., Any],
        timeout: float | None = None,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
        non_block: bool = False,
        single_value: bool = False,
    ) -> Any:
        assert isinstance(method, str), "followers know methods by name"
        self.tp_workers.broadcast(WorkerRpc(method, args, kwargs or {}))
        result = super().collective_rpc(method, timeout, args, kwargs, non_block, single_value)
        if self._kv_aggregator is None or not isinstance(
            output := result.result() if non_block else result, ModelRunnerOutput
        ):
            return result
        together: Future[ModelRunnerOutput] = Future()
        together.set_result(self._kv_aggregator.aggregate(output))
        return together if non_block else together.result()

    def init_kv_output_aggregator(self, connector: ElasticOffloadingConnector) -> None:
        """Called by vLLM with the scheduler's half of the connector, if there is one."""
        self._kv_aggregator = KVTransferAggregator(self.tp_workers)
        connector.drop_on_tp_workers = self._kv_aggregator.cancel

    def determine_available_memory(self) -> list[int]:
        """For the KV cache, which has as many blocks in each process: where there is least."""
        self.tp_workers.start_call("determine_available_memory")
        own = get_driver_worker(self).determine_available_memory()
        return [min(own, *self.tp_workers.collect_results())]

    def sample_tokens(self, grammar_output: GrammarOutput | None, non_block: bool = False) -> Any:
        """All processes of a rank sample for themselves, and have to come to the same tokens: the next step builds on
        them. So the followers compare theirs."""
        output = super().sample_tokens(grammar_output, non_block)
        sampled = output.result() if isinstance(output, Future) else output
        self.tp_workers.broadcast(ControlRpc("check_sampled_tokens", (sampled.sampled_token_ids,)))
        return output


class TPExpertMover:
    """Moves experts as the core's own `ElasticEplbState` does, together with the followers."""

    def __init__(self, eplb_state: ElasticEplbState, tp_workers: TPWorkerGroup) -> None:
        self._eplb_state = eplb_state
        self._tp_workers = tp_workers

    @property
    def rebalance_paused(self) -> bool:
        return self._eplb_state.rebalance_paused

    @rebalance_paused.setter
    def rebalance_paused(self, postponed: bool) -> None:
        self._tp_workers.broadcast(ControlRpc("set_rebalance_paused", (postponed,)))
        self._eplb_state.rebalance_paused = postponed

    def find_changed_layers(self, table: IntArray) -> tuple[int, ...]:
        return self._eplb_state.find_changed_layers(table)

    def set_target_map(self, table: IntArray) -> None:
        self._tp_workers.broadcast(ControlRpc("set_target_map", (table,)))
        self._eplb_state.set_target_map(table)

    def move_layers(self, layers: tuple[int, ...]) -> MoveResult:
        self._tp_workers.broadcast(ControlRpc("move_layers", (layers,)))
        return self._eplb_state.move_layers(layers)

    def reset_load_stats(self) -> None:
        self._tp_workers.broadcast(ControlRpc("reset_load_stats"))
        self._eplb_state.reset_load_stats()


class TPDriverWorker(ElasticWorker):
    """The core's worker. Where it speaks of the rank, the followers' parts are in it."""

    tp_workers: TPWorkerGroup

    @property
    def expert_mover(self) -> ExpertMover:
        return TPExpertMover(self.model_runner.eplb_state, self.tp_workers)

    @contextlib.contextmanager
    def warmup_mode(self) -> Iterator[None]:
        self.tp_workers.broadcast(ControlRpc("begin_warmup"))
        try:
            with super().warmup_mode():
                yield
        finally:
            self.tp_workers.broadcast(ControlRpc("end_warmup"))

    def verify_step(self) -> None:
        self.tp_workers.start_call("verify_step")
        super().verify_step()
        self.tp_workers.collect_results()

    def get_expert_map(self) -> IntArray:
        self.tp_workers.start_call("get_expert_map")
        return np.concatenate([self.get_shard_expert_map(), *self.tp_workers.collect_results()], axis=1)

    def get_layout(self) -> Layout | None:
        """Raises ConfigError where its processes could not exchange tokens or experts."""
        self.tp_workers.start_call("get_layout")
        own = self.shard_layout
        for other in self.tp_workers.collect_results():
            if own is not None and other.digest != own.digest:
                raise ConfigError(
                    f"the expert kernels of this rank's processes do not fit: one has {own.kernels}, and another "
                    f"{other.kernels}: give it GPUs of one kind"
                )
        return own

    def find_wrong_slots(self, piece: int) -> list[SlotAssignment] | None:
        self.tp_workers.start_call("find_wrong_slots", piece)
        try:
            own = super().find_wrong_slots(piece)
        finally:  # the rank goes on after an error, and these would pass for the answers to the next order
            theirs = self.tp_workers.collect_results()
        parts = [own or [], *theirs]
        if own is None:
            return None
        size = get_rank_plan(self.vllm_config).slots_per_shard
        return [replace(one, slot=part * size + one.slot) for part, wrong in enumerate(parts) for one in wrong]

    def load_experts(self, loads: Iterable[SlotLoad], copies: HostCopies | None) -> LoadResult:
        size = get_rank_plan(self.vllm_config).slots_per_shard
        parts: list[list[SlotLoad]] = [[] for _ in range(1 + len(self.tp_workers))]
        for one in loads:
            parts[one.slot // size].append(one._replace(slot=one.slot % size))
        self.tp_workers.start_call_each("load_experts", parts[1:])
        own = super().load_experts(parts[0], copies)
        return _merge_load_results([own, *self.tp_workers.collect_results()])

    def dispatch_store_request(
        self, epoch: int, experts: Iterable[tuple[int, int, int]]
    ) -> Iterable[tuple[int, int, int]]:
        size = get_rank_plan(self.vllm_config).slots_per_shard
        parts: list[list[tuple[int, int, int]]] = [[] for _ in range(1 + len(self.tp_workers))]
        for layer, slot, expert in experts:
            parts[slot // size].append((layer, slot % size, expert))
        self.tp_workers.send_each("store_experts", [(epoch, tuple(part)) for part in parts[1:]])
        return parts[0]

    def set_log_level(self, level: str) -> None:
        self.tp_workers.broadcast(ControlRpc("set_log_level", (level,)))
        super().set_log_level(level)

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        self.tp_workers.broadcast(ControlRpc("set_rendezvous", (rendezvous,)))

    def connect(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        is_aborted: Callable[[], bool],
        page: HeartbeatPage,
    ) -> EpochConnections:
        self.tp_workers.start_call("connect", prefix, group_rank, group_size)
        connections, error = None, None

        def is_in_vain() -> bool:
            """All ranks would wait for a follower that has given up, until the deadline."""
            return is_aborted() or self.tp_workers.has_error

        try:
            connections = super().connect(store, prefix, group_rank, group_size, is_in_vain, page)
        except PeerLost as caught:
            error = None if self.tp_workers.has_error else caught  # the first error says why
            self.tp_workers.abort_collectives()
        try:
            self.tp_workers.collect_results()
        except PeerLost as caught:
            error = error or caught
        if error is not None:
            if connections is not None:
                connections.close()
            raise error
        assert connections is not None
        return connections

    def join_group(
        self,
        connections: EpochConnections,
        placement: Placement,
        hosts: Sequence[int] = (),
        expert_load: Load | None = None,
    ) -> None:
        self.tp_workers.broadcast(ControlRpc("join_group", (placement, hosts, expert_load, self.random_state)))
        super().join_group(connections, placement, hosts, expert_load)

    def clear_requests(self) -> None:
        self.tp_workers.broadcast(ControlRpc("clear_requests"))
        super().clear_requests()

    def finish_steps(self) -> bool:
        return all(self.tp_workers.call("finish_steps"))

    def leave_group(self, keep_requests: bool = False) -> None:
        self.tp_workers.abort_collectives()  # the fence may have been seen before it was heard
        self.tp_workers.broadcast(ControlRpc("leave_group", (keep_requests,)))
        super().leave_group(keep_requests)

    def abort(self) -> int:
        self.tp_workers.abort_collectives()
        return super().abort()

    def release(self) -> None:
        self.tp_workers.broadcast(ControlRpc("release"))
        super().release()


def _merge_load_results(parts: list[LoadResult]) -> LoadResult:
    """They load at the same time."""
    sources = {source for part in parts for source in part.by_source}
    tiers = {source: [part.by_source[source] for part in parts if source in part.by_source] for source in sources}
    return LoadResult(
        {
            source: LoadStats(sum(one.bytes for one in loads), max(one.seconds for one in loads))
            for source, loads in tiers.items()
        },
        tuple(missing for part in parts for missing in part.unusable_copies),
    )
