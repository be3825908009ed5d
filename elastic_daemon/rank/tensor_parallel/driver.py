"""The executor and worker of a tensor-parallel rank's engine core, which mirror their calls to the TP workers."""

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

from elastic_daemon.controller.placement import IntArray, Load, Placement, SlotLoad
from elastic_daemon.controller.protocol import Layout
from elastic_daemon.errors import ConfigError, PeerLost
from elastic_daemon.node.expert_copies.files import HostCopies
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.respread import ExpertMover, MoveResult
from elastic_daemon.rank.experts.restore import LoadResult, LoadStats
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.tensor_parallel.worker_handles import ControlRpc, TPWorkerGroup, WorkerRpc
from elastic_daemon.rank.worker.base import ElasticWorker, get_driver_worker
from elastic_daemon.vllm_compat.kv_transfer.offloading import ElasticOffloadingConnector
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import PoolConnector, store_blocks
from elastic_daemon.vllm_compat.kv_transfer.pool_spec import BlockCopy
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, get_rank_plan
from elastic_daemon.wire.rank_messages import Rendezvous


class TPDriverExecutor(LocalExecutor):
    """An executor that calls each vLLM worker method in the TP workers too."""

    def __init__(self, vllm_config: VllmConfig) -> None:
        plan = get_rank_plan(vllm_config)
        self.tp_workers = TPWorkerGroup(plan.tp_worker_fds, plan.on_failure)
        self._kv_aggregator: KVOutputAggregator | None = None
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
        assert isinstance(method, str), "TP workers are called by method name"
        self.tp_workers.broadcast(WorkerRpc(method, args, kwargs or {}))
        result = super().collective_rpc(method, timeout, args, kwargs, non_block, single_value)
        if self._kv_aggregator is None:
            return result
        if not isinstance(output := result.result() if non_block else result, ModelRunnerOutput):
            return result
        # A KV transfer is complete once every shard has moved its part. No step waits for a TP worker's report: a late
        # one counts in the next step. The output is copied because all empty steps may share one object.
        reports = map(ModelRunnerOutput.with_kv_conn_output_only, self.tp_workers.drain_kv_outputs())
        merged: Future[ModelRunnerOutput] = Future()
        merged.set_result(self._kv_aggregator.aggregate([copy.copy(output), *reports]))
        return merged if non_block else merged.result()

    def init_kv_output_aggregator(self, connector: ElasticOffloadingConnector) -> None:
        """Start to aggregate KV transfers. vLLM calls this with the scheduler's connector, if there is one."""
        self._kv_aggregator = KVOutputAggregator(1 + len(self.tp_workers))
        connector.drop_on_tp_workers = self._cancel_kv_transfers
        if isinstance(connector, PoolConnector):
            connector.write_blocks = self._store_kv_blocks

    def _store_kv_blocks(self, copies: list[BlockCopy]) -> bool:
        self.tp_workers.start_call("store_kv_blocks", copies)
        return all([store_blocks(copies), *self.tp_workers.collect_results()])

    def _cancel_kv_transfers(self, jobs: set[int]) -> None:
        self.tp_workers.call("cancel_kv_transfers", jobs)
        self.tp_workers.drain_kv_outputs()
        self._kv_aggregator = KVOutputAggregator(1 + len(self.tp_workers))

    def determine_available_memory(self) -> list[int]:
        """Return the minimum over all shards, because their KV caches have the same number of blocks."""
        self.tp_workers.start_call("determine_available_memory")
        own = get_driver_worker(self).determine_available_memory()
        return [min(own, *self.tp_workers.collect_results())]

    def sample_tokens(self, grammar_output: GrammarOutput | None, non_block: bool = False) -> Any:
        """Sample, and have the TP workers compare their tokens. Each shard samples on its own, and all must agree."""
        output = super().sample_tokens(grammar_output, non_block)
        sampled = output.result() if isinstance(output, Future) else output
        self.tp_workers.notify("check_sampled_tokens", sampled.sampled_token_ids)
        return output


class TPExpertMover:
    """An `ExpertMover` that mirrors each change to the TP workers."""

    def __init__(self, eplb_state: ElasticEplbState, tp_workers: TPWorkerGroup) -> None:
        self._eplb_state = eplb_state
        self._tp_workers = tp_workers

    @property
    def rebalance_paused(self) -> bool:
        return self._eplb_state.rebalance_paused

    @rebalance_paused.setter
    def rebalance_paused(self, paused: bool) -> None:
        self._tp_workers.notify("set_rebalance_paused", paused)
        self._eplb_state.rebalance_paused = paused

    def find_changed_layers(self, table: IntArray) -> tuple[int, ...]:
        return self._eplb_state.find_changed_layers(table)

    def set_target_map(self, table: IntArray) -> None:
        self._tp_workers.notify("expert_mover.set_target_map", table)
        self._eplb_state.set_target_map(table)

    def move_layers(self, layers: tuple[int, ...]) -> MoveResult:
        self._tp_workers.notify("expert_mover.move_layers", layers)
        return self._eplb_state.move_layers(layers)

    def reset_load_stats(self) -> None:
        self._tp_workers.notify("expert_mover.reset_load_stats")
        self._eplb_state.reset_load_stats()


class TPDriverWorker(ElasticWorker):
    """The worker of the first shard. Its rank-wide methods include the TP workers."""

    tp_workers: TPWorkerGroup

    @property
    def expert_mover(self) -> ExpertMover:
        return TPExpertMover(self._eplb_state, self.tp_workers)

    @contextlib.contextmanager
    def warmup_mode(self) -> Iterator[None]:
        self.tp_workers.notify("begin_warmup")
        try:
            with super().warmup_mode():
                yield
        finally:
            self.tp_workers.notify("end_warmup")

    def verify_step(self) -> None:
        self.tp_workers.start_call("verify_step")
        super().verify_step()
        self.tp_workers.collect_results()

    def get_expert_map(self) -> IntArray:
        self.tp_workers.start_call("get_expert_map")
        return np.concatenate([self.get_shard_expert_map(), *self.tp_workers.collect_results()], axis=1)

    def get_layout(self) -> Layout | None:
        """Return the common layout. Raise ConfigError if the shards could not exchange tokens or experts."""
        self.tp_workers.start_call("get_layout")
        own = self.shard_layout
        others = self.tp_workers.collect_results()
        for other in others:
            if own is not None and other.digest != own.digest:
                raise ConfigError(
                    f"the shards of this rank use incompatible expert kernels ({own.kernels} and {other.kernels}). "
                    "Give the rank GPUs of one type"
                )
        return own and replace(own, shared_state=" ".join(layout.shared_state for layout in (own, *others)))

    def find_wrong_slots(self, chunk: int) -> list[SlotAssignment] | None:
        self.tp_workers.start_call("find_wrong_slots", chunk)
        try:
            own = super().find_wrong_slots(chunk)
        finally:  # the rank survives an error, and uncollected results would be taken for those of the next call
            others = self.tp_workers.collect_results()
        if own is None:
            return None
        size = get_rank_plan(self.vllm_config).slots_per_shard
        shards = enumerate([own, *others])
        return [replace(wrong, slot=shard * size + wrong.slot) for shard, slots in shards for wrong in slots]

    def load_experts(self, loads: Iterable[SlotLoad], copies: HostCopies | None) -> LoadResult:
        size = get_rank_plan(self.vllm_config).slots_per_shard
        shards: list[list[SlotLoad]] = [[] for _ in range(1 + len(self.tp_workers))]
        for load in loads:
            shards[load.slot // size].append(load._replace(slot=load.slot % size))
        self.tp_workers.scatter(ControlRpc("load_experts", (shard,), needs_reply=True) for shard in shards[1:])
        own = super().load_experts(shards[0], copies)
        return _merge_load_results([own, *self.tp_workers.collect_results()])

    def dispatch_store_request(
        self, epoch: int, experts: Iterable[tuple[int, int, int]]
    ) -> Iterable[tuple[int, int, int]]:
        size = get_rank_plan(self.vllm_config).slots_per_shard
        shards: list[list[tuple[int, int, int]]] = [[] for _ in range(1 + len(self.tp_workers))]
        for layer, slot, expert in experts:
            shards[slot // size].append((layer, slot % size, expert))
        self.tp_workers.scatter(ControlRpc("store_experts", (epoch, tuple(shard))) for shard in shards[1:])
        return shards[0]

    def set_log_level(self, level: str) -> None:
        self.tp_workers.notify("set_log_level", level)
        super().set_log_level(level)

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        self.tp_workers.notify("set_rendezvous", rendezvous)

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

        def should_stop() -> bool:  # all ranks would otherwise wait for a failed TP worker until the timeout
            return is_aborted() or self.tp_workers.has_error

        try:
            connections = super().connect(store, prefix, group_rank, group_size, should_stop, page)
        except PeerLost as caught:
            error = None if self.tp_workers.has_error else caught  # the first error is the cause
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
        self.tp_workers.notify("join_group", placement, hosts, expert_load, self.random_state)
        super().join_group(connections, placement, hosts, expert_load)

    def clear_requests(self) -> None:
        self.tp_workers.notify("clear_requests")
        super().clear_requests()

    def finish_steps(self) -> bool:
        return all(self.tp_workers.call("finish_steps"))

    def leave_group(self, keep_requests: bool = False) -> None:
        self.tp_workers.abort_collectives()  # the fence word may have changed before the fence message arrived
        self.tp_workers.notify("leave_group", keep_requests)
        super().leave_group(keep_requests)

    def abort(self) -> int:
        self.tp_workers.abort_collectives()
        return super().abort()

    def release(self) -> None:
        self.tp_workers.notify("release")
        super().release()


def _merge_load_results(results: list[LoadResult]) -> LoadResult:
    """Merge the results of shards that loaded concurrently."""
    merged = {}
    for source in {source for result in results for source in result.by_source}:
        stats = [result.by_source[source] for result in results if source in result.by_source]
        merged[source] = LoadStats(sum(s.bytes for s in stats), max(s.seconds for s in stats))
    return LoadResult(merged, tuple(expert for result in results for expert in result.unusable_copies))
