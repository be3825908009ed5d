"""The engine core of a rank, which steps during an epoch, parks when fenced, and resumes in the next epoch.

The main thread steps, or is parked and follows instructions. The control thread receives the supervisor's messages and
can interrupt the main thread anywhere, even inside a collective. vLLM's input thread keeps queueing requests meanwhile.
"""

import base64
import contextlib
import functools
import os
import queue
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import Any, assert_never

import msgspec
import structlog
from vllm.config import VllmConfig
from vllm.logging_utils.dump_input import dump_engine_exception
from vllm.sampling_params import SamplingParams
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine import (
    EngineCoreOutput,
    EngineCoreOutputs,
    EngineCoreRequest,
    EngineCoreRequestType,
    FinishReason,
    UtilityOutput,
)
from vllm.v1.engine.core import DPEngineCoreProc, EngineCore, EngineCoreProc
from vllm.v1.engine.utils import EngineZmqAddresses
from vllm.v1.request import Request, RequestStatus
from vllm.v1.serial_utils import UtilityResult

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ControlClosed, Fenced, PeerLost
from elastic_daemon.node.network import RdmaPortMonitor
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.rank.distributed.host_group import HostProcessGroup, find_peer_lost
from elastic_daemon.rank.distributed.pair_check import exchange_and_close
from elastic_daemon.rank.distributed.store_client import StoreClient
from elastic_daemon.rank.engine.block_hashes import can_replace_hashes, make_block_hasher
from elastic_daemon.rank.engine.expert_tasks import BackgroundExpertTasks, open_host_copies
from elastic_daemon.rank.engine.grammar_isolation import isolate_grammars
from elastic_daemon.rank.engine.intake import IntakePacer
from elastic_daemon.rank.engine.outputs import OutputSender
from elastic_daemon.rank.engine.prefill_budget import Activity
from elastic_daemon.rank.engine.scheduler import ElasticScheduler
from elastic_daemon.rank.errors import is_weights_changed
from elastic_daemon.rank.experts.restore import LoadResult
from elastic_daemon.rank.experts.verify import LocalExperts, verify_experts, verify_forward_pass
from elastic_daemon.rank.fault_injection import start_corruption_fault, start_link_fault
from elastic_daemon.rank.heartbeat.reporter import (
    DummyStepTracker,
    HeartbeatPage,
    HeartbeatQueue,
    StepTracker,
    get_with_heartbeat,
)
from elastic_daemon.rank.heartbeat.stream_counters import StreamCounters
from elastic_daemon.rank.integrity.monitor import NullIntegrityMonitor, start_monitor
from elastic_daemon.rank.integrity.pacing import Due
from elastic_daemon.rank.loaded_checkpoint import get_loaded_files
from elastic_daemon.rank.lora.versions import AdapterVersions
from elastic_daemon.rank.tensor_parallel.driver import TPDriverExecutor, TPDriverWorker
from elastic_daemon.rank.worker.base import get_driver_worker
from elastic_daemon.telemetry.logs import bind_process_fields
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.devices import get_device_uuid
from elastic_daemon.vllm_compat.kv_transfer.pool_config import has_shared_hashes
from elastic_daemon.vllm_compat.kv_transfer.pool_connector import PoolConnector
from elastic_daemon.vllm_compat.rank_plan import LocalExecutor, get_rank_plan
from elastic_daemon.vllm_compat.requests.packed_prompt import (
    MIN_LONG_TOKENS,
    continue_known_hashes,
    encode_hashes,
    has_known_hashes,
)
from elastic_daemon.vllm_compat.requests.resume_request import note_lease_start, restore_output_tokens
from elastic_daemon.wire.codec import InvalidMessage
from elastic_daemon.wire.control_client import ControlClient
from elastic_daemon.wire.engine_ids import GRAMMAR_TOO_SLOW, PROMPT_HASHES_CALL_ID, encode_zmq_identity, first_wave
from elastic_daemon.wire.rank_messages import (
    Call,
    EngineHandshake,
    Instruction,
    Rendezvous,
    Reply,
    SetLogLevel,
    to_expert_map,
)
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)

FAULT_REPORT_DELAY_S = 0.05
BUSY_REPORT_THRESHOLD_S = 0.5  # the fence timeout already allows for shorter work
STORE_CONNECT_TIMEOUT_S = 30.0
CALL_ALLOWANCE_S = 50.0  # above the timeout for reading experts, below the heartbeat timeout of a parked rank


def run_self_test_request(scheduler: ElasticScheduler, core: EngineCore, num_tokens: int) -> None:
    """Run one request through scheduling, sampling and drafting in warm-up mode, and discard all of its state.

    A model can pass a dummy run and still fail on every real request, which would crash one rank after another.
    """
    executor = core.model_executor
    params = SamplingParams(temperature=0, max_tokens=num_tokens, ignore_eos=True)
    prompt = [0, 1] * num_tokens  # repetitive, so that n-gram speculation proposes draft tokens
    scheduler.add_request(Request("own", prompt, params, None, block_hasher=core.request_block_hasher))
    while scheduler.has_unfinished_requests():
        scheduled = scheduler.schedule()
        output = executor.execute_model(scheduled)
        if output is None:
            output = executor.sample_tokens(scheduler.get_grammar_bitmask(scheduled))
        scheduler.update_from_output(scheduled, output)
        core.post_step(scheduled.total_num_scheduled_tokens > 0)
    scheduler.roll_back_steps()
    get_driver_worker(executor).clear_requests()
    # The KV pool has stored nothing of it, and a reset would drop the blocks of all ranks.
    scheduler.reset_prefix_cache(reset_connector=not isinstance(scheduler.connector, PoolConnector))


class ElasticEngineCore(DPEngineCoreProc):
    """A data-parallel engine core without a coordinator, whose group changes with every epoch."""

    scheduler: ElasticScheduler
    engines_running: bool
    request_block_hasher: Callable[[Request], list[bytes]] | None
    _kv_pool: PoolConnector | None = None
    integrity = NullIntegrityMonitor()

    def __init__(
        self,
        config: VllmConfig,
        incarnation: int,
        addresses: EngineZmqAddresses,
        control: ControlClient,
        fence: FenceWord,
        page: HeartbeatPage,
        steps: StepTracker,
        counters: StreamCounters | None,
        host_copies_dir: str | None,
    ) -> None:
        self._start_seconds: dict[str, float] = {}
        self._phase_started_at = time.monotonic()
        self._addresses = addresses
        self._control = control
        self._fence = fence
        self._store: StoreClient
        self._store_ready = threading.Event()
        self._instructions: queue.SimpleQueue[Instruction] = queue.SimpleQueue()
        self._intake = IntakePacer()
        self._page = page
        self._steps = steps
        self._dummy_steps = DummyStepTracker(steps)
        self._last_fence_epoch = 0
        self._rdma_ports = RdmaPortMonitor()
        self._quiescing = False
        self._quiesced_cleanly = False  # all shards finished all steps, so the fence needs no rollback
        self.epoch = 0
        self._members: tuple[int, ...] = ()
        self.plan = get_rank_plan(config)
        self._adapters = AdapterVersions(self.plan)
        self._identity: p.Identity = (self.plan.rank, incarnation)
        # Replaces DPEngineCoreProc.__init__, which identifies an engine by its rank. We use the incarnation, so that a
        # dead process's message is never attributed to its replacement.
        self.prefill_schedule_interval = config.scheduler_config.prefill_schedule_interval
        self.dp_sync_interval = config.parallel_config.dp_sync_interval
        self.step_counter = 0
        self.current_wave = 0
        self.pending_pause = False
        self.ignore_start_dp_wave = False
        self.eep_scaling_state = None
        executor = TPDriverExecutor if self.plan.tp_worker_fds else LocalExecutor
        EngineCoreProc.__init__(self, config, True, "", executor, True, engine_index=0)
        self.engine_index = incarnation  # set late: vLLM's constructor packs the index into two bytes
        self._grammar_budget = isolate_grammars(self.structured_output_manager)
        self.enable_fault_tolerance = True
        self.ft_sentinel = ElasticFaultSentinel(self)
        self.worker = get_driver_worker(self.model_executor)
        if isinstance(self.scheduler.connector, PoolConnector):
            self._kv_pool = self.scheduler.connector
        if self.request_block_hasher and self.scheduler.connector is self._kv_pool and can_replace_hashes(config):
            self.request_block_hasher = make_block_hasher(self.scheduler.kv_cache_manager.block_pool.hash_block_size)
        if self.request_block_hasher:
            self.request_block_hasher = continue_known_hashes(self.request_block_hasher)
        # With auxiliary outputs, vLLM salts each attempt.
        self._shares_hashes = has_shared_hashes(config) and self.scheduler.aux_output_connector is None
        self.worker.stream_counters = counters
        self.worker.model_runner.expert_slots.on_progress = self.plan.on_progress
        if isinstance(self.worker, TPDriverWorker):
            self.worker.tp_workers.beat = page.beat
            self.worker.tp_workers.on_fault = self._report_fault
            self.worker.tp_workers.on_stored = control.send
        self._host_copies = open_host_copies(host_copies_dir, self.worker)
        self._expert_tasks = BackgroundExpertTasks(
            self._identity, self.worker, self._host_copies, steps, control.send, self._wake
        )

    @contextlib.contextmanager
    def _perform_handshakes(self, *_: Any, **__: Any) -> Iterator[EngineZmqAddresses]:
        yield self._addresses

    def _init_data_parallel(self, vllm_config: VllmConfig) -> None:
        self.dp_rank, self.dp_size = self.plan.position, len(self.plan.members)
        self.dp_group: HostProcessGroup | None = None
        # This hook runs after vLLM creates its queues and before it uses them.
        self.input_queue: queue.Queue[tuple[EngineCoreRequestType, Any]] = HeartbeatQueue(self._page.beat, self._idle)
        self.output_queue = OutputSender(self._addresses.outputs[0], self._identity[1], self._abort_all_requests)

    def _idle(self) -> bool:
        return self.integrity.run_idle()  # the monitor is created after the queue

    def _abort_all_requests(self) -> None:
        """Abort the requests of a front end that has died. The next one's arrive later in the same queue."""
        log.info("frontend_disconnected")
        self.input_queue.put_nowait((EngineCoreRequestType.ABORT, None))  # for vLLM's scheduler, None means all

    def process_input_sockets(self, addresses: list[str], coordinator: str | None, _: bytes, ready: Any) -> None:
        super().process_input_sockets(addresses, coordinator, encode_zmq_identity(self._identity[1]), ready)

    def process_output_sockets(self, *_: Any, **__: Any) -> None:
        """Let vLLM's output thread exit immediately, because `OutputSender` replaces it."""

    def _initialize_kv_caches(self, vllm_config: VllmConfig) -> Any:
        """Report vLLM's profiling, compilation and warm-up to the watchdog as compilation."""
        self._end_start_phase("weights")
        self._page.set_phase(Phase.COMPILING)
        cache = super()._initialize_kv_caches(vllm_config)
        self._page.set_phase(Phase.LOADING)
        self._end_start_phase("warm_up")
        return cache

    def _end_start_phase(self, name: str) -> None:
        now = time.monotonic()
        self._start_seconds[name], self._phase_started_at = round(now - self._phase_started_at, 3), now

    def preprocess_add_request(self, request: EngineCoreRequest) -> tuple[Request, int]:
        note_lease_start(request.sampling_params, time.monotonic())
        tokens = VLLM.from_wire_request(request).prompt_token_ids  # may be an array
        if request.lora_request is not None:
            request.lora_request = self._adapters.admit(request.lora_request)
        unhashed = 0 if tokens is None or has_known_hashes(request.sampling_params) else len(tokens)
        if unhashed:
            self._intake.admit(unhashed)
        admitted, wave = super().preprocess_add_request(request)
        if unhashed >= MIN_LONG_TOKENS and self._shares_hashes:
            result = UtilityResult((admitted.request_id, encode_hashes(admitted)))
            output = UtilityOutput(PROMPT_HASHES_CALL_ID, result=result)
            self.output_queue.put_nowait((0, EngineCoreOutputs(utility_output=output)))
        restore_output_tokens(admitted)
        return admitted, wave

    def add_request(self, request: Request, request_wave: int = 0) -> None:
        super().add_request(request, request_wave)
        if not self.engines_running:
            self.engines_running = True
            if self.dp_size > 1:
                # The other ranks are idle. Without a coordinator, the front end wakes them.
                self.output_queue.put_nowait((0, EngineCoreOutputs(start_wave=self.current_wave)))

    def _process_aborts_queue(self) -> None:
        """Raise Fenced if a step was aborted. vLLM calls this after it gets a step's output, before it uses it."""
        self._raise_if_fenced()
        self._dummy_steps.wait_all()  # they were launched before this step
        self._steps.on_step_output()
        self._intake.on_step_end()
        if self._kv_pool is not None:  # before the aborts, so that a drained request leaves all its blocks
            with self._steps.storing_kv(self._kv_pool.count_store_bytes()):
                self._kv_pool.on_step_completed(self.worker.model_runner.logits_guard.non_finite_req_ids)
        super()._process_aborts_queue()
        if req_ids := self._grammar_budget.end_step(self.scheduler.requests.values()):
            self._fail_slow_grammars(req_ids)

    def _fail_slow_grammars(self, req_ids: list[str]) -> None:
        log.info("grammar_too_slow", request=req_ids[0], sequences=len(req_ids))
        for request in self.scheduler.finish_requests(req_ids, RequestStatus.FINISHED_ERROR):
            error = EngineCoreOutput(
                request.request_id, [], finish_reason=FinishReason.ERROR, stop_reason=GRAMMAR_TOO_SLOW
            )
            self.output_queue.put_nowait((request.client_index, EngineCoreOutputs(outputs=[error])))

    def execute_dummy_batch(self) -> None:
        if self.worker.groups.dp.world_size == 1:
            return  # no peer needs it, and it would delay the next request
        self._steps.on_dummy_step_launched()
        super().execute_dummy_batch()
        self._dummy_steps.on_launched(self.worker.groups.ep.device_group.record_completion())

    def _process_input_queue(self) -> None:
        self._raise_if_fenced()
        if not self.has_work():
            self._dummy_steps.wait_all()
            self._page.set_phase(Phase.IDLE)
        elif not self.engines_running:  # vLLM polls without steps or syncs while another server reads KV blocks
            self.integrity.run_idle()
        super()._process_input_queue()
        self._raise_if_fenced()

    def _handle_client_request(self, request_type: EngineCoreRequestType, request: Any) -> None:
        super()._handle_client_request(request_type, request)
        if request_type == EngineCoreRequestType.WAKEUP:
            self._raise_if_fenced()
            self._handle_pending_instructions()
            self._expert_tasks.stage_host_copies()

    def _has_global_unfinished_reqs(self, local_unfinished: bool) -> bool:
        """Extend vLLM's data-parallel sync with respread, quiesce and checks. All ranks call this after each step."""
        self._expert_tasks.advance_respread()
        self.step_counter += 1
        self.scheduler.provenance.step += 1
        if self.step_counter != 1 and self.step_counter % self.dp_sync_interval != 0:
            self.integrity.after_step(None)
            return True
        activity = self.scheduler.get_activity()
        state = self._expert_tasks.sync_dp_state(
            self.dp_group, local_unfinished, self.pending_pause, self._quiescing, *activity, *self.integrity.get_due()
        )
        self.scheduler.group_activity = Activity(*state.flags[: len(activity)])
        if state.paused:
            self.ignore_start_dp_wave = True
            self.pending_pause = False
        if state.quiesced:
            self._quiesce()
        self.integrity.after_step(Due(*state.flags[len(activity) :]))
        return state.running

    def _quiesce(self) -> None:
        """Finish the steps in flight and wait for the fence. Always raises Fenced or PeerLost."""
        self._dummy_steps.wait_all()
        while self.batch_queue:
            future, scheduled, executed = self.batch_queue.pop()
            with self.log_error_detail(scheduled):
                output = future.result() or executed.result()
            self._process_aborts_queue()
            outputs = self.scheduler.update_from_output(scheduled, output)
            self._attach_weight_version(outputs)
            for item in outputs.items():
                self.output_queue.put_nowait(item)
        finished = self.scheduler.is_between_steps and self.worker.finish_steps()
        self._quiesced_cleanly = finished and not self.is_fenced  # check last: a fenced step may yield invalid data
        self._page.set_phase(Phase.PARKED)
        self._control.send(p.RankQuiesced(*self._identity, self.epoch))
        self.wait_for_fence()
        self._raise_if_fenced()

    def wait_for_fence(self) -> None:
        """Wait for the fence, keeping the connections open.

        If a rank left earlier, NCCL could give its peers invalid data, which they would accept.
        """
        while not self.is_fenced:
            match instruction := get_with_heartbeat(self._instructions, self._page.beat):
                case Call():
                    self._handle_call(instruction)
                case p.Fence():
                    self._instructions.put(instruction)  # `park` responds to it
                case _:
                    pass  # meant for the epoch that is ending

    @contextlib.contextmanager
    def log_error_detail(self, scheduler_output: SchedulerOutput) -> Iterator[None]:
        """Dump the engine's state when a step fails, as vLLM does, unless the cause is a lost peer or corruption."""
        try:
            yield
        except Exception as error:
            if find_peer_lost(error) is None and not is_weights_changed(error):
                dump_engine_exception(self.vllm_config, scheduler_output, self.scheduler.make_stats())
            raise

    @property
    def is_fenced(self) -> bool:
        """True once the fence word has ended this epoch, which can be before the fence message arrives."""
        return self._fence.epoch > self.epoch

    def _report_fault(self, error: str) -> None:
        position = None if self.dp_group is None else self.dp_group.find_culprit()
        culprit = None if position is None else self._members[position]
        self._control.send(p.RankFault(*self._identity, self.epoch, error, culprit))

    def delay_fault_report(self) -> None:
        """Wait briefly before reporting a lost peer, unless this rank aborted its own connections.

        Where no connection shows the culprit, the fault counts against the first reporter.
        """
        group, deadline = self.dp_group, time.monotonic() + FAULT_REPORT_DELAY_S
        while group is not None and not (group.aborted or self.is_fenced) and time.monotonic() < deadline:
            time.sleep(0.001)

    def _raise_if_fenced(self) -> None:
        if self.is_fenced:
            raise Fenced(self._fence.epoch)

    def run_control_thread(self) -> None:
        """Receive control messages. Exit the process if no supervisor is left, because nothing could fence it."""
        try:
            for message in self._control.messages():
                if isinstance(message, SetLogLevel):
                    self.worker.set_log_level(message.level)
                    continue
                if isinstance(message, Rendezvous):
                    self._store = StoreClient(message)
                    self.worker.set_rendezvous(message)
                    self._store_ready.set()
                    continue
                if isinstance(message, p.Fence):
                    # Abort before queueing: the response lets the next group form, which a late abort would break.
                    self._abort_collectives(message.epoch)
                self._instructions.put(message)
                self._wake()
        except ControlClosed:
            log.warning("supervisor_disconnected")
        except InvalidMessage:
            pass  # an incompatible supervisor counts as none
        except Exception:
            log.exception("control_thread_failed")
        os._exit(1)

    def _wake(self) -> None:
        """Make the main thread check its instructions. Thread-safe."""
        self.input_queue.put_nowait((EngineCoreRequestType.WAKEUP, None))

    def _abort_collectives(self, epoch: int) -> None:
        if epoch <= self._last_fence_epoch:
            return
        self._last_fence_epoch = epoch
        broken = self.worker.abort()
        if (busy_s := self._steps.busy_s) >= BUSY_REPORT_THRESHOLD_S:
            self._control.send(p.RankBusy(*self._identity, epoch, busy_s))
        log.info("fenced", epoch=epoch, connections_broken=broken)

    def verify_model(self) -> None:
        """Raise ConfigError if the model cannot run here, or would compute different results after a recovery."""
        runner, plan = self.worker.model_runner, self.plan
        if runner.device.type == "cpu":  # on GPUs, vLLM's profiling has already run a step
            self.worker.verify_step()
        with self.worker.warmup_mode():
            if self.vllm_config.speculative_config is not None:
                self._page.set_phase(Phase.COMPILING)  # the n-gram search is compiled on first use
                verify_forward_pass(runner.device.type, functools.partial(run_self_test_request, self.scheduler, self))
                self._page.set_phase(Phase.LOADING)
            if self.vllm_config.parallel_config.enable_eplb:  # otherwise experts never move
                layers = [layer.routed_experts for layer in runner._moe_model.moe_layers]
                experts = LocalExperts(
                    layers, runner.expert_slots, self.worker.get_shard_expert_map(), plan.position * plan.slots
                )
                verify_experts(self.vllm_config, experts)
        self.worker.prepare_expert_loads()
        self.integrity = start_monitor(self._identity, self.worker, self._steps, self._control.send)

    def serve(self) -> None:
        """Report readiness, wait for the first epoch, and run the busy loop."""
        self.verify_model()
        self.model_executor.before_step = self._steps.on_step_launched
        self._steps.has_remote_kv_loads = self.scheduler.has_remote_kv_loads
        if self._kv_pool is not None:
            self._steps.count_kv_load_bytes = self._kv_pool.count_load_bytes
        self._steps.count_prompt_logprob_tokens = self.scheduler.count_prompt_logprob_tokens
        self._steps.get_mm_input_sizes = self.scheduler.get_mm_input_sizes
        self._steps.track_requests(self.scheduler.requests)
        self.integrity.get_step = lambda: self.scheduler.provenance.step
        self.scheduler.steps, self.scheduler.is_fenced = self._steps, lambda: self.is_fenced
        threading.Thread(target=self.run_control_thread, name="control", daemon=True).start()
        start_link_fault(self.plan.rank, self.worker.groups.abort, lambda: self.step_counter)
        start_corruption_fault(self.worker)
        self._control.register(EngineHandshake(self._encode_ready_response()))
        expert_map, layout = to_expert_map(self.worker.get_expert_map()), self.worker.get_layout()
        if isinstance(self.worker, TPDriverWorker):  # all TP workers have loaded the model by now
            self.worker.tp_workers.start_monitor()
            self._page.set_tp_worker_pids(self.worker.tp_workers.pids)
        gpu = get_device_uuid(self.worker.model_runner.device)
        self._wait_for_store()
        self._end_start_phase("verify")
        ready = p.RankReady(
            *self._identity,
            layers=len(expert_map),
            expert_map=expert_map,
            gpu=gpu,
            layout=layout,
            integrity_error=self.integrity.error,
            is_light=self.plan.is_light,
            checkpoint_bytes=self.worker.model_runner._loaded_models.checkpoint_bytes,
            seconds=self._start_seconds,
            weights=get_loaded_files(),
            audits=self.integrity.first_audits,
        )
        self._control.register(ready)
        self.park()
        self.run_busy_loop()

    def _encode_ready_response(self) -> str:
        """Extend vLLM's response with the other values that a front end without a GPU cannot derive."""
        response = asdict(self._make_ready_response()) | {
            "cache_config_info": self.vllm_config.cache_config.metrics_info(),  # vLLM 0.36 sends it
            "encoder_cache_size": self.scheduler.encoder_cache_manager.cache_size,
        }
        return base64.b64encode(msgspec.msgpack.encode(response)).decode()

    def _wait_for_store(self) -> None:
        """Connect to the store early: torch may block on DNS, which during a regroup would delay all clients."""
        deadline = time.monotonic() + STORE_CONNECT_TIMEOUT_S
        if self._store_ready.wait(STORE_CONNECT_TIMEOUT_S):
            client = self._store
            with contextlib.suppress(PeerLost):  # the regroup reports a failure that persists
                client.get_store(lambda: self._store is not client or time.monotonic() > deadline)

    def leave_epoch(self, error: BaseException) -> None:
        """Leave the current group and discard all steps in flight."""
        self._page.set_phase(Phase.PARKED)
        traceback.clear_frames(error.__traceback__)  # the frames would keep the broken group and its connections alive
        self._expert_tasks.cancel()
        self.integrity.leave_epoch()
        self._dummy_steps.reset()
        intact, self._quiesced_cleanly = self._quiesced_cleanly, False
        self.worker.leave_group(keep_requests=intact)
        self._steps.reset()
        if self.batch_queue is not None:
            self.batch_queue.clear()
        self.deferred_step = None  # vLLM 0.36 schedules nothing while a deferred step waits to be sampled
        kept = len(self.scheduler.requests) if intact else self.scheduler.roll_back_steps()
        self.dp_group, self.step_counter = None, 0
        reason = str(find_peer_lost(error) or error).splitlines()[0][:200]
        log.info("parked", kept=kept, intact=intact, because=reason)

    def park(self) -> None:
        """Follow the supervisor's instructions until it resumes the epoch that this rank has joined."""
        joined = 0
        self._page.set_phase(Phase.PARKED)
        while True:
            instruction = get_with_heartbeat(self._instructions, self._page.beat, self.integrity.run_idle)
            if isinstance(instruction, Call):
                self._handle_call(instruction)
                continue
            epoch = instruction.epoch
            if epoch < self._fence.epoch:
                log.info("instruction_dropped", kind=type(instruction).__name__, epoch=epoch)
                continue
            match instruction:
                case p.Fence():
                    joined = 0
                    self._page.set_phase(Phase.PARKED)
                    self.worker.release()
                    expert_map = to_expert_map(self.worker.get_expert_map())
                    self.integrity.on_fence(epoch)
                    self._control.send(p.RankFenced(*self._identity, epoch, expert_map))
                case p.Regroup():
                    joined = epoch if self._regroup(instruction) else 0
                case p.ConnectPair():
                    error = self._connect_pair(instruction)
                    self._control.send(p.PairTested(*self._identity, epoch, instruction.serial, error))
                case p.Resume():
                    if epoch == joined and not self.integrity.is_corrupted:
                        return self._start_epoch(epoch)
                case p.Quiesce() | p.Respread() | p.StoreExperts() | p.CheckIntegrity():
                    pass  # only meant for serving ranks
                case _:
                    assert_never(instruction)

    def _connect_pair(self, test: p.ConnectPair) -> str | None:
        """Return the error, if any. On GPUs, connecting runs each kind of collective."""
        deadline, prefix = time.monotonic() + test.timeout_s, f"epoch/{test.epoch}/pair/{test.serial}/{test.pair[0]}"

        def is_aborted() -> bool:
            return self._fence.epoch > test.epoch or time.monotonic() > deadline

        try:
            store, position = self._store.get_store(is_aborted), test.pair.index(self.plan.rank)
            connections = self.worker.connect(store, prefix, position, 2, is_aborted, self._page)
            exchange_and_close(connections, self.vllm_config.device_config.device, is_aborted)
        except PeerLost as error:
            return str(error)
        finally:
            self.worker.release()
        return None

    def _regroup(self, plan: p.Regroup) -> bool:
        """Load missing experts, join the new group, and report the result. Return True on success."""
        epoch, placement = plan.epoch, plan.placement
        bind_process_fields(epoch=epoch)

        def is_aborted() -> bool:
            return self._fence.epoch > epoch

        may_use_rdma = len(set(plan.hosts)) > 1 and self.worker.model_runner.device.type != "cpu"
        started = repaired = time.monotonic()
        self.scheduler.begin_epoch(epoch, plan.doubted_steps)
        if self.scheduler.set_cache_generation(plan.cache_generation):
            self.worker.clear_requests()  # it keeps them through a clean quiesce
        try:
            loaded = LoadResult({}, ())
            if plan.loads:
                self._page.set_phase(Phase.LOADING)
                loaded = self.worker.load_experts(plan.loads, self._host_copies)
            repaired = time.monotonic()
            self._page.set_phase(Phase.REGROUPING)
            group_rank, group_size = placement.ranks.index(self.plan.rank), len(placement.ranks)
            connections = self.worker.connect(
                self._store.get_store(is_aborted), f"epoch/{epoch}", group_rank, group_size, is_aborted, self._page
            )
            self.worker.join_group(connections, placement, plan.hosts, plan.tokens)
            self._members, self.dp_group = placement.ranks, connections.host
            self.dp_rank, self.dp_size = group_rank, group_size
        except PeerLost as error:
            self._page.set_phase(Phase.PARKED)
            self.worker.release()
            if may_use_rdma:
                self._rdma_ports.on_connect_failed(time.monotonic() - repaired)
            self._control.send(p.RegroupFailed(*self._identity, epoch, str(error)))
            return False
        self.integrity.verify_repair(epoch)
        if self.integrity.is_corrupted:  # the supervisor restarts this rank
            self._page.set_phase(Phase.PARKED)
            return False
        self._steps.begin_epoch(epoch, single_rank=group_size == 1)  # watched from here on, even before the first step
        seconds = {"repair": repaired - started, "group": time.monotonic() - repaired}
        tiers = {str(source): (tier.bytes, tier.seconds) for source, tier in loaded.by_source.items()}
        self._control.send(p.RankRegrouped(*self._identity, epoch, seconds, tiers, loaded.unusable_copies))
        if may_use_rdma:
            self._rdma_ports.on_connected()
        return True

    def _start_epoch(self, epoch: int) -> None:
        self.epoch, self._quiescing = epoch, False
        self._expert_tasks.begin_epoch(epoch)
        self.integrity.begin_epoch(epoch)
        self.current_wave = first_wave(epoch)
        self.step_counter = 0  # all ranks must count steps alike, or they deadlock in the periodic data-parallel sync
        self.pending_pause = self.ignore_start_dp_wave = False
        self.engines_running = True

    def _handle_call(self, call: Call) -> None:
        """Run one of `_CALL_HANDLERS` in the main thread and reply with its result or error. Peers may have to wait."""
        try:
            with self._steps.allow_extra_time(CALL_ALLOWANCE_S):
                result, error = _CALL_HANDLERS[call.name](self, call.argument), None
        except Exception as caught:
            log.exception("call_failed", name=call.name)
            result, error = None, f"{type(caught).__name__}: {caught}"
        self._control.send(Reply(call.id, result, error))

    def find_wrong_slots(self, chunk: int) -> list[list[int]] | None:
        """Return [layer, slot, expert] for each slot of a chunk with wrong weights, or None after the last chunk."""
        wrong = self.worker.find_wrong_slots(chunk)
        return None if wrong is None else [[slot.layer, slot.slot, slot.expert] for slot in wrong]

    def _handle_pending_instructions(self) -> None:
        """Handle the instructions for a serving rank. Recovery instructions stay queued for `park`."""
        pending = [self._instructions.get() for _ in range(self._instructions.qsize())]
        for instruction in pending:
            match instruction:
                case Call():
                    self._handle_call(instruction)
                case p.Quiesce():
                    self._quiescing = self.engines_running = instruction.epoch == self.epoch
                case p.Respread() | p.StoreExperts():
                    if self._expert_tasks.submit(instruction):
                        self.engines_running = True  # no wake-up needed: every rank gets this instruction
                case p.CheckIntegrity():
                    self.integrity.submit(instruction)
                case p.Fence() | p.Regroup() | p.Resume() | p.ConnectPair():
                    self._instructions.put(instruction)
                case _:
                    assert_never(instruction)


_CALL_HANDLERS: dict[str, Callable[[ElasticEngineCore, Any], Any]] = {
    "wrong_slots": ElasticEngineCore.find_wrong_slots,
    "expert_map": lambda core, _: core.worker.get_expert_map().tolist(),
    "check_adapter": lambda core, digest: core.worker.model_runner.lora_manager.find_refusal(digest),
}


class ElasticFaultSentinel:
    """Replaces vLLM's fault sentinel, which handles exceptions from the busy loop."""

    engine_recovery_timeout_sec = 0
    coordinator_disabled = False

    def __init__(self, core: ElasticEngineCore) -> None:
        self._core = core
        self.resumed = threading.Event()
        self.resumed.set()

    def activate_cpu_group_timeouts(self) -> None:
        """Do nothing: the daemon's groups have their own timeouts from the start."""

    def on_fault(self, error: Exception) -> None:
        """Park after a fence, the loss of a peer or corruption. Re-raise any other error, which exits the rank."""
        core = self._core
        if is_weights_changed(error):
            core.integrity.on_weights_changed()
            core._page.set_phase(Phase.PARKED)
            if not core.integrity.is_corrupted:  # the step or move is interrupted all the same
                core._report_fault(str(error))
            core.wait_for_fence()
        elif (lost := find_peer_lost(error)) is not None:
            core._page.set_phase(Phase.PARKED)
            core.delay_fault_report()
            core._report_fault(str(lost).splitlines()[0][:500])
            core.wait_for_fence()
        elif not core.is_fenced:  # an aborted step can fail in any way, through no fault of this rank
            raise error
        core.leave_epoch(error)
        core.park()
