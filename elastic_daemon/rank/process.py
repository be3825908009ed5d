"""The entry point of a rank process: device checks, engine construction and failure reporting."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import structlog
import torch
from vllm.config import ParallelConfig, VllmConfig
from vllm.v1.engine.utils import EngineZmqAddresses

from elastic_daemon import patches
from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError
from elastic_daemon.node import resources
from elastic_daemon.node.processes.exit_detection import acquire_lifeline
from elastic_daemon.node.processes.startup import enable_stack_dumps
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.weight_digests import DigestCache
from elastic_daemon.rank.device_probe import probe_device
from elastic_daemon.rank.engine.core import ElasticEngineCore
from elastic_daemon.rank.errors import RankFailure, is_device_fault, summarize_error
from elastic_daemon.rank.fault_injection import install_hang_fault
from elastic_daemon.rank.heartbeat.compilation import CompileMonitor
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage, StepTracker, open_heartbeat_page
from elastic_daemon.rank.heartbeat.step_budget import StepCostModel
from elastic_daemon.rank.heartbeat.stream_counters import StreamCounters
from elastic_daemon.rank.loaded_checkpoint import loading_checkpoint
from elastic_daemon.rank.tensor_parallel.driver import TPDriverExecutor
from elastic_daemon.telemetry.logs import bind_process_fields, configure_logging
from elastic_daemon.vllm_compat.devices import is_accelerator
from elastic_daemon.vllm_compat.error_messages import describe_kv_cache_too_small
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan, set_rank_plan
from elastic_daemon.wire.control_client import ControlClient
from elastic_daemon.wire.rank_messages import RankHello
from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)

CPU_NICENESS = 5  # CPU ranks saturate the cores, and must not starve the supervisor and the front end
KILL_WAIT_S = 5.0  # a failed rank exits by itself if the supervisor does not kill it within this time
PROGRESS_INTERVAL_S = 5.0


def bind_to_gpu_numa_node(device: torch.device, config: ParallelConfig) -> None:
    """Bind the process to its GPU's NUMA node. Call this before the CUDA context allocates its host buffers.

    The binding only affects speed, so errors are logged, not raised. The device probe reports a broken GPU.
    """
    if device.type != "cuda" or config.numa_bind is False:  # None: bind if that suits the node
        return
    try:
        gpu = torch.cuda.get_device_properties(device)
        address = f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
        result = resources.find_gpu_local_cpus(address, os.sched_getaffinity(0), force=bool(config.numa_bind))
        if not isinstance(result, str):  # a string is the reason not to bind
            resources.bind_threads(result)  # unlike vLLM's numactl, this lets memory spill to other NUMA nodes
            log.info("numa_bound", address=address, processors=len(result))
            return
    except (OSError, RuntimeError) as error:
        result = str(error)
    (log.warning if config.numa_bind else log.info)("numa_unbound", because=result)


def get_device(config: VllmConfig) -> torch.device:
    kind = config.device_config.device_type
    return torch.device(kind) if kind == "cpu" else torch.device(kind, get_rank_plan(config).device_index)


def hold_lifeline(directory: Path, name: str) -> str | None:
    """Acquire a lifeline and return its path. On failure return None, which only delays the detection of an exit."""
    path = directory / f"lifeline-{name}"
    try:
        acquire_lifeline(path)
    except OSError as error:
        log.warning("lifeline_missing", file=str(path), error=str(error))
        return None
    return str(path)


def run_rank(config: VllmConfig, request: ForkRank) -> None:
    """Run a rank until its process exits. Called in a new fork of the zygote."""
    enable_stack_dumps()
    install_hang_fault(request.rank)
    configure_logging(request.log_level)  # a reload may have changed the level since the zygote started
    identity = rank, incarnation = request.rank, request.incarnation
    bind_process_fields(rank=rank)
    control = ControlClient(request.control_socket)
    device = get_device(config)
    if device.type == "cpu":
        os.nice(CPU_NICENESS)
    try:
        lifeline = hold_lifeline(Path(request.scratch_dir), str(incarnation))
        control.register(RankHello(rank, incarnation, lifeline))
        with report_failures(control, identity, is_device_fault):
            bind_to_gpu_numa_node(device, config.parallel_config)
            counters = StreamCounters(device) if is_accelerator(device) else None
            page = open_heartbeat_page(
                request.heartbeat_dir, rank, incarnation, counters.map_page if counters is not None else None
            )
            page.set_phase(Phase.LOADING)
        with report_failures(control, identity, lambda error: is_device_fault(error, in_probe=True)):
            probe_device(device)
        with report_failures(control, identity, is_device_fault):
            try:
                _make_core(config, request, control, page, counters).serve()
            except ControlClosed:
                page.close()
                raise
    except ControlClosed:
        log.warning("supervisor_disconnected")


class SupervisedEngineCore(ElasticEngineCore):
    """The engine core with the startup and failure reports that the supervisor expects."""

    def _initialize_kv_caches(self, vllm_config: VllmConfig) -> Any:
        """Report that the weights are loaded: this is vLLM's first call afterwards."""
        if isinstance(self.model_executor, TPDriverExecutor):
            # TP workers may finish much later. Waiting for them in a collective could time out and blame the device.
            self.model_executor.tp_workers.on_progress = self.plan.on_progress
            self.model_executor.tp_workers.call("confirm_loaded")
        self._control.send(p.RankLoaded(*self._identity))
        self._compile_monitor = CompileMonitor(self._page, self.plan.on_progress)
        self._compile_monitor.install_hooks(serving=False)
        try:
            return super()._initialize_kv_caches(vllm_config)
        except ValueError as error:
            fixed = vllm_config.cache_config.kv_cache_memory_bytes  # if unset, a restart may find more free memory
            if fixed and (reason := describe_kv_cache_too_small(error, fixed)):
                raise ConfigError(reason) from error
            raise

    def process_input_sockets(self, *args: Any, **kwargs: Any) -> None:
        """Exit with vLLM's input thread. Otherwise the rank would look healthy but receive no requests or waves."""
        try:
            with report_failures(self._control, self._identity, lambda _: False):
                super().process_input_sockets(*args, **kwargs)
        finally:
            os._exit(1)

    def verify_model(self) -> None:
        super().verify_model()
        self._compile_monitor.install_hooks(serving=True)
        patches.check_targets(self.vllm_config.device_config.device_type)  # the rank has imported more than the zygote


def _make_core(
    config: VllmConfig, request: ForkRank, control: ControlClient, page: HeartbeatPage, counters: StreamCounters | None
) -> ElasticEngineCore:
    """Build the engine core. Raise CheckpointChanged if the checkpoint is not the one that the daemon serves."""
    identity = request.rank, request.incarnation
    with loading_weights(
        config,
        on_progress=throttle_progress(lambda: control.send(p.RankReading(*identity))),
        on_failure=lambda failure: _report_and_await_kill(control, identity, failure),
    ):
        return SupervisedEngineCore(
            config,
            request.incarnation,
            EngineZmqAddresses(inputs=[request.input_address], outputs=[request.output_address]),
            control,
            FenceWord(Path(request.fence_word)),
            page,
            StepTracker(page, counters, StepCostModel.from_config(config)),
            counters,
            request.host_copies_dir,
        )


@contextlib.contextmanager
def loading_weights(config: VllmConfig, **callbacks: Any) -> Iterator[None]:
    """Add `callbacks` to the rank plan, and verify the checkpoint before and after the block reads it."""
    plan = replace(get_rank_plan(config), **callbacks)
    set_rank_plan(config, plan)
    if plan.checkpoint is not None:
        plan.checkpoint.verify_all()
    with loading_checkpoint(config, DigestCache(plan.scratch_dir), plan.on_progress):
        yield
    if plan.checkpoint is not None:
        plan.checkpoint.verify_all()


def throttle_progress(report: Callable[[], None]) -> Callable[[], None]:
    """Limit `report` to one call per PROGRESS_INTERVAL_S. This is a closure so that vLLM's config copies share it."""
    last_report = time.monotonic()

    def on_progress() -> None:
        nonlocal last_report
        if (now := time.monotonic()) - last_report >= PROGRESS_INTERVAL_S:
            last_report = now
            report()

    return on_progress


@contextlib.contextmanager
def report_failures(
    control: ControlClient, identity: p.Identity, blames_device: Callable[[Exception], bool]
) -> Iterator[None]:
    """Report a fatal error to the supervisor, which would otherwise only see the exit, and wait to be killed."""
    try:
        yield
    except ControlClosed:
        raise
    except Exception as error:
        log.error("rank_failed", error=summarize_error(error), exc_info=not isinstance(error, ElasticError))
        _report_and_await_kill(control, identity, RankFailure.from_exception(error, blames_device(error)))
        raise


def _report_and_await_kill(control: ControlClient, identity: p.Identity, failure: RankFailure) -> None:
    control.register(p.RankFailed(*identity, **asdict(failure)))
    time.sleep(KILL_WAIT_S)
