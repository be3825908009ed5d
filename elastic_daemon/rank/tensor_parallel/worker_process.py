"""A process of a rank beside its core: a worker that does what the core's worker does, and knows no request itself.

The main thread follows orders one after the other. Another one reads them, and frees the main thread from a collective.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import queue
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import structlog
from vllm.config import VllmConfig
from vllm.envs import enable_envs_cache
from vllm.v1.outputs import ModelRunnerOutput

from elastic_daemon.checkpoint.expert_copies import HostCopies
from elastic_daemon.controller.policy import MAX_BUSY_EXTENSION_S
from elastic_daemon.controller.protocol import Identity, Layout, RankStored
from elastic_daemon.errors import ConfigError, ElasticError, PeerLost
from elastic_daemon.placement import IntArray, Load, Placement, SlotLoad
from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.process.startup import enable_stack_dumps
from elastic_daemon.rank.device_probe import kill_on_timeout, probe_device
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections
from elastic_daemon.rank.distributed.host_group import find_peer_lost
from elastic_daemon.rank.distributed.store_client import StoreClient
from elastic_daemon.rank.engine.expert_tasks import open_host_copies
from elastic_daemon.rank.errors import RankFailure, is_device_fault, summarize_error
from elastic_daemon.rank.experts.host_copies import HostCopyWriter
from elastic_daemon.rank.experts.restore import LoadResult
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.fault_injection import install_hang_fault
from elastic_daemon.rank.heartbeat.compilation import CompileMonitor
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage
from elastic_daemon.rank.heartbeat.step_budget import StepCostModel
from elastic_daemon.rank.process import (
    CPU_NICENESS,
    bind_to_gpu_numa_node,
    get_device,
    hold_lifeline,
    throttle_progress,
)
from elastic_daemon.rank.tensor_parallel.worker_handles import (
    AbortCollectives,
    ControlRpc,
    ExpertsStored,
    KVTransferUpdate,
    LoadProgress,
    Ping,
    Pong,
    RpcResult,
    StepFault,
    TPCommand,
    TPReply,
    WorkerHello,
    WorkerRpc,
    iter_messages,
)
from elastic_daemon.rank.worker.base import ElasticWorker, get_driver_worker
from elastic_daemon.telemetry.logs import bind_process_fields, configure_logging
from elastic_daemon.vllm_compat.kv_transfer import offloading
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, get_rank_plan, set_rank_plan
from elastic_daemon.wire.rank_messages import FromRank, Rendezvous
from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import Phase
from watchdog.heartbeat.process_state import COMPILING_PROCESS_NAME

log = structlog.get_logger(__name__)

STEP_STALL_TIMEOUT_S = 30.0
"""So long the main thread may be busy with one part of a step. A collective that it waits in has parts."""

PROC_COMM_PATH = Path("/proc/self/comm")

STEP_METHODS = frozenset({"execute_model", "sample_tokens", "execute_dummy_batch"})
"""Methods of vLLM's worker that compute together with others: void once a peer is lost."""


class TPWorkerHeartbeat(NullHeartbeatPage):
    """When the main thread was last seen to get on."""

    def __init__(self) -> None:
        self.last_beat_at = time.monotonic()
        self._process_name = PROC_COMM_PATH.read_bytes().removesuffix(b"\n")

    def set_phase(self, phase: Phase) -> None:
        """The watchdog sees by the name of this process that it compiles."""
        self.phase = phase
        self.beat()
        with contextlib.suppress(OSError):
            PROC_COMM_PATH.write_bytes(COMPILING_PROCESS_NAME if phase is Phase.COMPILING else self._process_name)

    def beat(self) -> None:
        self.last_beat_at = time.monotonic()

    def complete(self, kind: int) -> None:
        self.beat()


class TPWorkerProc:
    """Its public methods are those of `ControlRpc`."""

    def __init__(
        self,
        connection: Connection,
        identity: Identity,
        host_copies_dir: str | None,
        read_epoch: Callable[[], int] = int,
    ) -> None:
        """`host_copies_dir`: for copies of experts in host memory, None: there are none. `epoch`: reads the fence
        word."""
        self._read_epoch, self._connected_epoch = read_epoch, 0
        self._connection = connection
        self._identity, self._host_copies_dir = identity, host_copies_dir
        self._host_copies: HostCopies | None = None
        self._copy_writer: HostCopyWriter | None = None
        self._send_lock = threading.Lock()
        self._commands: queue.SimpleQueue[tuple[WorkerRpc | ControlRpc, int]] = queue.SimpleQueue()
        self._abort_count = 0
        self._lost_peer = False
        self._stepping = False
        self._heartbeat = TPWorkerHeartbeat()
        self._cost, self._step_allowance_s = StepCostModel(), 0.0
        self._compile_monitor = CompileMonitor(self._heartbeat, self._heartbeat.beat)
        self._sampled_token_ids: Any = None
        self._executor: LocalExecutor
        self._worker: ElasticWorker | None = None
        self._store: StoreClient
        self._connections: EpochConnections | None = None
        self._warmup_stack: contextlib.ExitStack | None = None
        threading.Thread(target=self._run_receiver, name="orders", daemon=True).start()

    def send(self, message: TPReply) -> None:
        """From any thread."""
        with self._send_lock:
            self._connection.send_bytes(pickle.dumps(message))

    def load_model(self, config: VllmConfig) -> None:
        """Load the model, from the checkpoint that the daemon serves. Raises CheckpointChanged."""
        on_read = throttle_progress(lambda: self.send(LoadProgress()))
        set_rank_plan(config, replace(get_rank_plan(config), on_progress=on_read))
        if (checkpoint := get_rank_plan(config).checkpoint) is not None:
            checkpoint.verify_all()
        self._executor, self._cost = LocalExecutor(config), StepCostModel.from_config(config)
        if checkpoint is not None:
            checkpoint.verify_all()
        worker = get_driver_worker(self._executor)
        worker.prepare_expert_loads()
        worker.model_runner.expert_slots.on_progress = on_read
        if (copies := open_host_copies(self._host_copies_dir, worker)) is not None:
            self._host_copies = copies
            slots, column = worker.model_runner.expert_slots, worker.get_device_expert_map
            self._copy_writer = HostCopyWriter(
                self._identity, slots, copies, column, self._on_experts_stored, self._wake
            )
        self._worker = worker
        enable_envs_cache()  # as vLLM's workers do, or each layer of a step without a graph looks variables up

    def run_busy_loop(self) -> None:
        """Until the core ends."""
        while True:
            order, breaks = self._commands.get()
            self._is_aborted: Callable[[], bool] = lambda told=breaks: self._abort_count != told  # type: ignore[misc]
            together = (
                order.method in STEP_METHODS
                if isinstance(order, WorkerRpc)
                else order.method in ("set_target_map", "move_layers", "check_sampled_tokens")
            )
            if together and (self._lost_peer or self._is_aborted()):
                self._lost_peer = True  # what builds on it is void, too
                continue
            self._heartbeat.beat()
            self._stepping = together
            try:
                result = self._execute(order)
            except Exception as error:
                if isinstance(order, ControlRpc) and order.needs_reply and isinstance(error, PeerLost | ConfigError):
                    self.send(RpcResult(error=type(error)(str(error))))
                elif together and (find_peer_lost(error) is not None or self._is_aborted() or self._is_fenced()):
                    self._on_peer_lost(error)
                else:
                    raise  # a defect of this process, and the end of the rank
            else:
                if isinstance(order, ControlRpc) and order.needs_reply:
                    self.send(RpcResult(result))
            self._stepping = False
            self.stage_host_copies()

    def _on_experts_stored(self, report: FromRank) -> None:
        assert isinstance(report, RankStored)
        self.send(ExpertsStored(report))

    def _wake(self) -> None:
        """Go on with copies, from any thread."""
        self._commands.put((ControlRpc("stage_host_copies"), self._abort_count))

    def _execute(self, command: WorkerRpc | ControlRpc) -> Any:
        if isinstance(command, ControlRpc):
            return getattr(self, command.method)(*command.args)
        if command.method == "execute_model" and self._cost.num_layers:
            self._step_allowance_s = min(MAX_BUSY_EXTENSION_S, self._cost.estimate_step_s(command.args[0]))
        (result,) = self._executor.collective_rpc(command.method, args=command.args, kwargs=command.kwargs)
        if command.method == "sample_tokens":
            self._sampled_token_ids = result.sampled_token_ids
        if isinstance(result, ModelRunnerOutput) and (moved := result.kv_connector_output) and not moved.is_empty():
            self.send(KVTransferUpdate(moved))
        return None

    def _on_peer_lost(self, error: Exception) -> None:
        traceback.clear_frames(error.__traceback__)  # they keep a broken group alive
        self._lost_peer = True
        if not (self._is_aborted() or self._is_fenced()):
            self.send(StepFault(str(find_peer_lost(error) or error).splitlines()[0][:500]))

    def _is_fenced(self) -> bool:
        """By the fence word, which rises before any process aborts. A rehearsal belongs to no epoch."""
        return self._warmup_stack is None and self._read_epoch() > self._connected_epoch

    def report_failure(self, error: Exception, in_probe: bool = False) -> None:
        """From any thread. The core tells the supervisor, and ends."""
        log.error("follower_failed", error=summarize_error(error), exc_info=not isinstance(error, ElasticError))
        self.send(RankFailure.from_exception(error, by_device=is_device_fault(error, in_probe=in_probe)))

    def _run_receiver(self) -> None:
        """Without this thread all ranks would wait for a step that this process never hears of."""
        try:
            self._receive_commands()
        except ConnectionError:
            pass  # the core has ended
        except Exception as error:
            self.report_failure(error)
            for _ in iter_messages(self._connection):  # until the core ends: to end first would hide the reason
                pass
        finally:
            os._exit(0)

    def _receive_commands(self) -> None:
        order: TPCommand
        for order in iter_messages(self._connection):
            match order:
                case AbortCollectives():
                    self._abort_count += 1
                    if self._worker is not None:
                        self._worker.abort()
                case Ping():
                    self.send(Pong())
                    self._report_if_stalled()
                case _:
                    self._commands.put((order, self._abort_count))

    def _report_if_stalled(self) -> None:
        """To wait for a GPU that waits for others looks the same as to hang. The fence that follows tells them apart:
        it frees all who only wait, and a rank that does not answer it is given up."""
        waits = self._stepping and self._heartbeat.phase is not Phase.COMPILING
        if waits and time.monotonic() >= self._heartbeat.last_beat_at + STEP_STALL_TIMEOUT_S + self._step_allowance_s:
            self._heartbeat.beat()
            self.send(
                StepFault(
                    "a process of this rank has stood still in a step for "
                    f"{STEP_STALL_TIMEOUT_S + self._step_allowance_s:.3g} s"
                )
            )

    @property
    def _loaded_worker(self) -> ElasticWorker:
        assert self._worker is not None
        return self._worker

    # What the core orders:

    def confirm_loaded(self) -> None:
        """The answer is all: orders are followed once the weights have been read."""

    def determine_available_memory(self) -> int:
        return self._loaded_worker.determine_available_memory()

    def begin_warmup(self) -> None:
        self._warmup_stack = contextlib.ExitStack()
        self._warmup_stack.enter_context(self._loaded_worker.warmup_mode())

    def end_warmup(self) -> None:
        assert self._warmup_stack is not None
        self._warmup_stack.close()
        self._warmup_stack = None

    def verify_step(self) -> None:
        """Raises ConfigError."""
        self._loaded_worker.verify_step()

    def get_expert_map(self) -> IntArray:
        return self._loaded_worker.get_expert_map()

    def get_layout(self) -> Layout | None:
        return self._loaded_worker.get_layout()

    def find_wrong_slots(self, piece: int) -> list[SlotAssignment] | None:
        try:
            return self._loaded_worker.find_wrong_slots(piece)
        except Exception as error:  # it changes nothing: a lack of checkpoint, memory or threads ends no rank
            raise ConfigError(f"{type(error).__name__}: {error}") from error

    def load_experts(self, loads: Iterable[SlotLoad]) -> LoadResult:
        return self._loaded_worker.load_experts(loads, self._host_copies)

    def store_experts(self, epoch: int, experts: tuple[tuple[int, int, int], ...]) -> None:
        if self._copy_writer is not None:
            self._copy_writer.submit(epoch, experts)

    def stage_host_copies(self) -> None:
        if self._copy_writer is not None:
            self._copy_writer.stage()

    def set_log_level(self, level: str) -> None:
        self._loaded_worker.set_log_level(level)

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        self._store = StoreClient(rendezvous)

    def connect(self, prefix: str, group_rank: int, group_size: int) -> None:
        """Raises PeerLost."""
        epoch = self._connected_epoch = self._read_epoch()
        was_told = self._is_aborted

        def is_void() -> bool:
            """A peer that aborts before the core has told this process may leave it rubbish for an expert."""
            return was_told() or self._read_epoch() > epoch

        self._connections = self._loaded_worker.connect(
            self._store.get_store(is_void), prefix, group_rank, group_size, is_void, self._heartbeat
        )

    def join_group(
        self, placement: Placement, hosts: Sequence[int], expert_load: Load | None, random_state: tuple[Any, ...]
    ) -> None:
        """`random_state`: of the core. A void step may have drawn from one of them, and not from the other."""
        assert self._connections is not None
        connections, self._connections = self._connections, None
        self._loaded_worker.join_group(connections, placement, hosts, expert_load)
        self._lost_peer, self._sampled_token_ids = False, None
        self._loaded_worker.random_state = random_state
        self._compile_monitor.install_hooks(serving=True)

    def clear_requests(self) -> None:
        self._loaded_worker.clear_requests()

    def cancel_kv_transfers(self, jobs: set[int]) -> None:
        offloading.drop_transfers(jobs)

    def finish_steps(self) -> bool:
        return not self._lost_peer

    def leave_group(self, keep_requests: bool = False) -> None:
        if self._copy_writer is not None:
            self._copy_writer.cancel()
        self._loaded_worker.leave_group(keep_requests)
        self._lost_peer, self._sampled_token_ids = False, None

    def release(self) -> None:
        if self._connections is not None:  # the core did not get as far as to join
            self._connections.close()
            self._connections = None
        self._loaded_worker.release()

    def check_sampled_tokens(self, sampled: Any) -> None:
        """With what the core has sampled in the same step. In a rehearsal each process computes for itself.

        On a GPU a void step ends without an error, with other rubbish in each process, and perhaps before the core has
        heard of the fence.
        """
        if self._warmup_stack is None and sampled != self._sampled_token_ids and not self._is_fenced():
            raise RuntimeError(f"this process sampled {self._sampled_token_ids}, and the core of its rank {sampled}")

    def set_rebalance_paused(self, paused: bool) -> None:
        self._loaded_worker.expert_mover.rebalance_paused = paused

    def set_target_map(self, table: IntArray) -> None:
        self._loaded_worker.expert_mover.set_target_map(table)

    def move_layers(self, layers: tuple[int, ...]) -> None:
        """Raises PeerLost."""
        self._loaded_worker.expert_mover.move_layers(layers)

    def reset_load_stats(self) -> None:
        self._loaded_worker.expert_mover.reset_load_stats()


def run_tp_worker(config: VllmConfig, request: ForkRank, fd: int) -> None:
    """Be a follower of the core of `order` until either ends. Called in a fresh fork of the zygote."""
    enable_stack_dumps()
    install_hang_fault(request.rank)
    configure_logging(request.log_level)
    if config.device_config.device_type == "cpu":
        os.nice(CPU_NICENESS)
    shard = get_rank_plan(config).shard
    bind_process_fields(rank=request.rank, shard=shard)
    identity, fence = (request.rank, request.incarnation), FenceWord(Path(request.fence_word))
    follower = TPWorkerProc(Connection(fd), identity, request.host_copies_dir, lambda: fence.epoch)
    follower.send(WorkerHello(os.getpid(), hold_lifeline(Path(request.scratch_dir), f"{request.incarnation}-{shard}")))
    probed = False
    try:
        with kill_on_timeout():
            bind_to_gpu_numa_node(get_device(config), config.parallel_config)
        probe_device(get_device(config))
        probed = True
        follower.load_model(config)
        follower.run_busy_loop()
    except Exception as error:
        follower.report_failure(error, in_probe=not probed)
        threading.Event().wait()  # for the end of the core, which tells the supervisor
