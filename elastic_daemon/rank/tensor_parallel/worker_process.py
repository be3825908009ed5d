"""The TP worker process: an additional shard of a rank, which repeats the calls of the engine core's worker.

The main thread executes commands in order. A second thread receives them, and interrupts collectives.
"""

import contextlib
import os
import pickle
import queue
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from multiprocessing.connection import Connection
from operator import attrgetter
from pathlib import Path
from typing import Any

import structlog
from vllm.config import VllmConfig
from vllm.envs import enable_envs_cache
from vllm.v1.outputs import ModelRunnerOutput

from elastic_daemon.controller.placement import Load, Placement, SlotLoad
from elastic_daemon.controller.policy import MAX_BUSY_EXTENSION_S
from elastic_daemon.controller.protocol import Identity
from elastic_daemon.errors import ConfigError, ElasticError, PeerLost, WeightsChanged
from elastic_daemon.node.expert_copies.files import HostCopies
from elastic_daemon.node.processes.startup import enable_stack_dumps
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.rank import process
from elastic_daemon.rank.device_probe import kill_on_timeout, probe_device
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections
from elastic_daemon.rank.distributed.host_group import find_peer_lost
from elastic_daemon.rank.distributed.store_client import StoreClient
from elastic_daemon.rank.engine.expert_tasks import open_host_copies
from elastic_daemon.rank.errors import RankFailure, is_device_fault, is_weights_changed, summarize_error
from elastic_daemon.rank.experts.host_copies import HostCopyWriter
from elastic_daemon.rank.experts.restore import LoadResult
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.fault_injection import install_hang_fault, start_corruption_fault
from elastic_daemon.rank.heartbeat.compilation import CompileMonitor
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage
from elastic_daemon.rank.heartbeat.step_budget import StepCostModel
from elastic_daemon.rank.integrity.shard import ShardChecker, try_create_checker
from elastic_daemon.rank.tensor_parallel.worker_handles import (
    AbortCollectives,
    ControlRpc,
    LoadProgress,
    Ping,
    Pong,
    RpcResult,
    StepFault,
    TPReply,
    WorkerHello,
    WorkerRpc,
    iter_messages,
)
from elastic_daemon.rank.worker.base import ElasticWorker, get_driver_worker
from elastic_daemon.telemetry.logs import bind_process_fields, configure_logging
from elastic_daemon.vllm_compat.kv_transfer import offloading
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import store_blocks
from elastic_daemon.vllm_compat.kv_transfer.pool_spec import BlockCopy
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, get_rank_plan
from elastic_daemon.wire.rank_messages import FromRank, Rendezvous
from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import Phase
from watchdog.heartbeat.process_state import COMPILING_PROCESS_NAME

log = structlog.get_logger(__name__)

STEP_STALL_TIMEOUT_S = 30.0  # without a heartbeat during a step; the main thread beats while it waits in a collective
PROC_COMM_PATH = Path("/proc/self/comm")
STEP_METHODS = frozenset(
    {"execute_model", "sample_tokens", "execute_dummy_batch", "check_sampled_tokens"}
    | {"expert_mover.set_target_map", "expert_mover.move_layers"}
)
"""Commands that depend on peers, and are skipped once a peer is lost."""


class TPWorkerHeartbeat(NullHeartbeatPage):
    """Records the main thread's last progress in memory, because TP workers have no heartbeat page."""

    def __init__(self) -> None:
        self.last_beat_at = time.monotonic()
        self._process_name = PROC_COMM_PATH.read_bytes().removesuffix(b"\n")

    def set_phase(self, phase: Phase) -> None:
        """Show compilation to the watchdog through the process name."""
        self.phase = phase
        self.beat()
        with contextlib.suppress(OSError):
            PROC_COMM_PATH.write_bytes(COMPILING_PROCESS_NAME if phase is Phase.COMPILING else self._process_name)

    def beat(self) -> None:
        self.last_beat_at = time.monotonic()

    def complete(self, kind: int) -> None:
        self.beat()


class TPWorkerProc:
    """Executes the commands of the engine core. Its public methods can be called with `ControlRpc`."""

    def __init__(
        self,
        connection: Connection,
        identity: Identity,
        host_copies_dir: str | None,
        read_epoch: Callable[[], int] = int,
    ) -> None:
        """`read_epoch` reads the fence word."""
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
        self.checker: ShardChecker
        self._connections: EpochConnections | None = None
        self._warmup_stack: contextlib.ExitStack | None = None
        threading.Thread(target=self._run_receiver, name="commands", daemon=True).start()

    def send(self, message: TPReply | FromRank) -> None:
        with self._send_lock:
            self._connection.send_bytes(pickle.dumps(message))

    def load_model(self, config: VllmConfig) -> None:
        """Load the model. Raise CheckpointChanged if the checkpoint is not the one that the daemon serves."""
        on_progress = process.throttle_progress(lambda: self.send(LoadProgress()))
        with process.loading_weights(config, on_progress=on_progress):
            self._executor, self._cost = LocalExecutor(config), StepCostModel.from_config(config)
        worker = get_driver_worker(self._executor)
        worker.prepare_expert_loads()
        slots = worker.model_runner.expert_slots
        slots.on_progress = on_progress
        self._host_copies = open_host_copies(self._host_copies_dir, worker)
        if self._host_copies is not None:
            self._copy_writer = HostCopyWriter(
                self._identity, slots, self._host_copies, worker.get_device_expert_map, self.send, self._wake
            )
        self._worker = worker
        start_corruption_fault(worker)
        enable_envs_cache()  # as in vLLM's workers; otherwise each layer of an eager step reads the environment

    def run_busy_loop(self) -> None:
        while True:
            command, aborts = self._commands.get()
            self._is_aborted: Callable[[], bool] = lambda seen=aborts: self._abort_count != seen  # type: ignore[misc]
            is_step = command.method in STEP_METHODS
            if is_step and (self._lost_peer or self._is_aborted()):
                self._lost_peer = True  # later steps build on this one
                continue
            needs_reply = isinstance(command, ControlRpc) and command.needs_reply
            self._heartbeat.beat()
            self._stepping = is_step
            try:
                result = self._execute(command)
            except Exception as error:
                if needs_reply and isinstance(error, PeerLost | ConfigError):
                    self.send(RpcResult(error=type(error)(str(error))))
                elif is_step and is_weights_changed(error):
                    self.checker.report_mismatch()
                    self._on_peer_lost(error)  # the core may be waiting for this shard, so only a fence frees it
                elif is_step and (find_peer_lost(error) is not None or self._is_aborted() or self._is_fenced()):
                    self._on_peer_lost(error)
                else:
                    raise  # this process's own error, which fails the rank
            else:
                if needs_reply:
                    self.send(RpcResult(result))
            self._stepping = False
            self.stage_host_copies()

    def _wake(self) -> None:
        self._commands.put((ControlRpc("stage_host_copies"), self._abort_count))

    def _execute(self, command: WorkerRpc | ControlRpc) -> Any:
        if isinstance(command, ControlRpc):
            owner = self if hasattr(self, command.method.partition(".")[0]) else self._loaded_worker
            return attrgetter(command.method)(owner)(*command.args)
        if command.method == "execute_model" and self._cost.num_layers:
            self._step_allowance_s = min(MAX_BUSY_EXTENSION_S, self._cost.estimate_step_s(command.args[0]))
        (result,) = self._executor.collective_rpc(command.method, args=command.args, kwargs=command.kwargs)
        if command.method == "sample_tokens":
            self._sampled_token_ids = result.sampled_token_ids
        if isinstance(result, ModelRunnerOutput) and (report := result.kv_connector_output) and not report.is_empty():
            self.send(report)
        return None

    def _on_peer_lost(self, error: Exception) -> None:
        traceback.clear_frames(error.__traceback__)  # the frames would keep the broken group alive
        self._lost_peer = True
        if not (self._is_aborted() or self._is_fenced()):
            self.send(StepFault(str(find_peer_lost(error) or error).splitlines()[0][:500]))

    def _is_fenced(self) -> bool:
        """Check the fence word, which changes before any process aborts. A warm-up belongs to no epoch."""
        return self._warmup_stack is None and self._read_epoch() > self._connected_epoch

    def report_failure(self, error: Exception, in_probe: bool = False) -> None:
        """Send a fatal error to the core, which reports it and exits. Thread-safe."""
        log.error("tp_worker_failed", error=summarize_error(error), exc_info=not isinstance(error, ElasticError))
        self.send(RankFailure.from_exception(error, by_device=is_device_fault(error, in_probe=in_probe)))

    def _run_receiver(self) -> None:
        """Exit the process when this thread ends. Otherwise all ranks would wait for a step that it never receives."""
        try:
            self._receive_commands()
        except ConnectionError:
            pass  # the core has exited
        except Exception as error:
            self.report_failure(error)
            for _ in iter_messages(self._connection):  # wait for the core's exit: exiting first would hide the error
                pass
        finally:
            os._exit(0)

    def _receive_commands(self) -> None:
        for command in iter_messages(self._connection):
            match command:
                case AbortCollectives():
                    self._abort_count += 1
                    if self._worker is not None:
                        self._worker.abort()
                case Ping():
                    self.send(Pong())
                    self._report_if_stalled()
                case _:
                    self._commands.put((command, self._abort_count))

    def _report_if_stalled(self) -> None:
        """Report a stalled step without failing the rank, because waiting for a peer's GPU looks like a hang.

        The resulting fence frees the ranks that only wait, and a rank that does not respond to it is killed.
        """
        timeout_s = STEP_STALL_TIMEOUT_S + self._step_allowance_s
        waiting = self._stepping and self._heartbeat.phase is not Phase.COMPILING
        if waiting and time.monotonic() >= self._heartbeat.last_beat_at + timeout_s:
            self._heartbeat.beat()
            self.send(StepFault(f"a TP worker of this rank made no progress in a step for {timeout_s:.3g} s"))

    @property
    def _loaded_worker(self) -> ElasticWorker:
        assert self._worker is not None
        return self._worker

    def confirm_loaded(self) -> None:
        """Do nothing. The reply shows that the weights are loaded, because commands only run afterwards."""

    def start_integrity_checks(self) -> tuple[float, ...] | str:
        """Return the result of the first audit, or why the checks do not work in this shard."""
        if isinstance(checker := try_create_checker(self._loaded_worker, self.send), str):
            return checker
        self.checker = checker
        return checker.first_audit

    def drop_integrity_checks(self) -> None:
        self._loaded_worker.drop_weight_checks()

    def begin_warmup(self) -> None:
        self._warmup_stack = contextlib.ExitStack()
        self._warmup_stack.enter_context(self._loaded_worker.warmup_mode())

    def end_warmup(self) -> None:
        assert self._warmup_stack is not None
        self._warmup_stack.close()
        self._warmup_stack = None

    def find_wrong_slots(self, chunk: int) -> list[SlotAssignment] | None:
        try:
            return self._loaded_worker.find_wrong_slots(chunk)
        except Exception as error:  # read-only, so a missing checkpoint, memory or thread must not fail the rank
            raise ConfigError(f"{type(error).__name__}: {error}") from error

    def load_experts(self, loads: Iterable[SlotLoad]) -> LoadResult:
        return self._loaded_worker.load_experts(loads, self._host_copies)

    def store_experts(self, epoch: int, experts: tuple[tuple[int, int, int], ...]) -> None:
        if self._copy_writer is not None:
            self._copy_writer.submit(epoch, experts)

    def stage_host_copies(self) -> None:
        if self._copy_writer is not None:
            try:
                self._copy_writer.stage()
            except WeightsChanged:
                self.checker.report_mismatch()

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        self._store = StoreClient(rendezvous)

    def connect(self, prefix: str, group_rank: int, group_size: int) -> None:
        epoch = self._connected_epoch = self._read_epoch()
        core_aborted = self._is_aborted

        def is_aborted() -> bool:  # a peer that aborts before the core's message arrives could corrupt an expert
            return core_aborted() or self._read_epoch() > epoch

        self._connections = self._loaded_worker.connect(
            self._store.get_store(is_aborted), prefix, group_rank, group_size, is_aborted, self._heartbeat
        )

    def join_group(
        self, placement: Placement, hosts: Sequence[int], expert_load: Load | None, random_state: tuple[Any, ...]
    ) -> None:
        """Join with the core's `random_state`, because an aborted step may have advanced only one of the two."""
        assert self._connections is not None
        connections, self._connections = self._connections, None
        self._loaded_worker.join_group(connections, placement, hosts, expert_load)
        self._lost_peer, self._sampled_token_ids = False, None
        self._loaded_worker.random_state = random_state
        self._compile_monitor.install_hooks(serving=True)

    def cancel_kv_transfers(self, jobs: set[int]) -> None:
        offloading.drop_transfers(jobs)

    def store_kv_blocks(self, copies: list[BlockCopy]) -> bool:
        """Store this shard's part. A step that passed the core's fence check may still have been aborted here."""
        return store_blocks(copies, lambda: not (self._lost_peer or self._is_aborted() or self._is_fenced()))

    def finish_steps(self) -> bool:
        return not self._lost_peer

    def leave_group(self, keep_requests: bool = False) -> None:
        if self._copy_writer is not None:
            self._copy_writer.cancel()
        self._loaded_worker.leave_group(keep_requests)
        self._lost_peer, self._sampled_token_ids = False, None

    def release(self) -> None:
        if self._connections is not None:  # the core failed before it joined
            self._connections.close()
            self._connections = None
        self._loaded_worker.release()

    def check_sampled_tokens(self, sampled: Any) -> None:
        """Raise RuntimeError if the core sampled other tokens than this process in the same step.

        Tokens may differ in a warm-up, which has no collectives, and in an aborted step. On a GPU, the latter ends
        without an error, possibly before the core has received the fence.
        """
        if self._warmup_stack is None and sampled != self._sampled_token_ids and not self._is_fenced():
            raise RuntimeError(f"this TP worker sampled {self._sampled_token_ids}, but its engine core {sampled}")

    def set_rebalance_paused(self, paused: bool) -> None:
        self._loaded_worker.expert_mover.rebalance_paused = paused


def run_tp_worker(config: VllmConfig, request: ForkRank, fd: int) -> None:
    """Run a TP worker until it or its engine core exits. Called in a new fork of the zygote."""
    enable_stack_dumps()
    install_hang_fault(request.rank)
    configure_logging(request.log_level)
    device, shard = process.get_device(config), get_rank_plan(config).shard
    if device.type == "cpu":
        os.nice(process.CPU_NICENESS)
    bind_process_fields(rank=request.rank, shard=shard)
    identity, fence = (request.rank, request.incarnation), FenceWord(Path(request.fence_word))
    worker = TPWorkerProc(Connection(fd), identity, request.host_copies_dir, lambda: fence.epoch)
    lifeline = process.hold_lifeline(Path(request.scratch_dir), f"{request.incarnation}-{shard}")
    worker.send(WorkerHello(os.getpid(), lifeline))
    probed = False
    try:
        with kill_on_timeout():
            process.bind_to_gpu_numa_node(device, config.parallel_config)
        probe_device(device)
        probed = True
        worker.load_model(config)
        worker.run_busy_loop()
    except Exception as error:
        worker.report_failure(error, in_probe=not probed)
        threading.Event().wait()  # for the exit of the core, which reports to the supervisor
