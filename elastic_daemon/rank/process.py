"""The process of a rank, from its fork to its end.

A process of a rank runs next to its GPU, if vLLM would have its workers do so.
"""

from __future__ import annotations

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
from elastic_daemon.process import resources as numa
from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.process.lifeline import acquire_lifeline
from elastic_daemon.process.startup import enable_stack_dumps
from elastic_daemon.rank.device_probe import probe_device
from elastic_daemon.rank.engine.core import ElasticEngineCore
from elastic_daemon.rank.errors import RankFailure, is_device_fault, summarize_error
from elastic_daemon.rank.fault_injection import install_hang_fault
from elastic_daemon.rank.heartbeat.compilation import CompileMonitor
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage, StepTracker, open_heartbeat_page
from elastic_daemon.rank.heartbeat.step_budget import StepCostModel
from elastic_daemon.rank.heartbeat.stream_counters import StreamCounters
from elastic_daemon.rank.tensor_parallel.driver import TPDriverExecutor
from elastic_daemon.telemetry.logs import bind_process_fields, configure_logging
from elastic_daemon.vllm_compat.error_messages import describe_kv_cache_too_small
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan, set_rank_plan
from elastic_daemon.wire.control_client import ControlClient
from elastic_daemon.wire.rank_messages import RankHello
from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)


def bind_to_gpu_numa_node(device: torch.device, config: ParallelConfig) -> None:
    """Before the GPU has a context, whose buffers in host memory lie where the process then runs.

    It is a matter of speed alone, and so never fails: the probe says what is wrong with a GPU.
    """
    if device.type != "cuda" or config.numa_bind is False:  # None: where it suits the host
        return
    try:
        gpu = torch.cuda.get_device_properties(device)
        address = f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
        found = numa.find_gpu_local_cpus(address, os.sched_getaffinity(0), force=bool(config.numa_bind))
        if not isinstance(found, str):
            numa.bind_threads(found)
            log.info("numa_bound", address=address, processors=len(found))
            return
    except (OSError, RuntimeError) as error:
        found = str(error)
    (log.warning if config.numa_bind else log.info)("numa_unbound", because=found)


CPU_NICENESS = 5
"""Of a rank that computes on the host, whose processors it fills: who supervises it and who is asked come first."""

KILL_WAIT_S = 5.0
"""After a rank has said that it cannot go on. If nobody kills it, it ends by itself."""

PROGRESS_INTERVAL_S = 5.0
"""Between two words that a start gets on."""


def get_device(config: VllmConfig) -> torch.device:
    kind = config.device_config.device_type
    return torch.device(kind) if kind == "cpu" else torch.device(kind, get_rank_plan(config).device_index)


def hold_lifeline(directory: Path, name: str) -> str | None:
    """Where it is; None: the end of this process will be seen a little later."""
    path = directory / f"lifeline-{name}"
    try:
        acquire_lifeline(path)
    except OSError as error:
        log.warning("lifeline_missing", file=str(path), error=str(error))
        return None
    return str(path)


def run_rank(config: VllmConfig, request: ForkRank) -> None:
    """Be the rank of `order` until the process ends. Called in a fresh fork of the zygote."""
    enable_stack_dumps()
    install_hang_fault(request.rank)
    configure_logging(request.log_level)  # a reload may have changed it since the zygote's start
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
            counters = StreamCounters(device) if device.type == "cuda" else None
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
        log.warning("supervisor_gone")


class SupervisedEngineCore(ElasticEngineCore):
    def _initialize_kv_caches(self, vllm_config: VllmConfig) -> Any:
        """What comes first once the weights have been read."""
        if isinstance(self.model_executor, TPDriverExecutor):
            # Theirs may come much later. To wait in a collective has a time limit, and would speak against the device.
            self.model_executor.tp_workers.on_progress = self.plan.on_progress
            self.model_executor.tp_workers.call("confirm_loaded")
        self._control.send(p.RankLoaded(*self._identity))
        self._compile_monitor = CompileMonitor(self._page, self.plan.on_progress)
        self._compile_monitor.install_hooks(serving=False)
        try:
            return super()._initialize_kv_caches(vllm_config)
        except ValueError as error:
            given = vllm_config.cache_config.kv_cache_memory_bytes  # else another start may find more memory free
            if given and (reason := describe_kv_cache_too_small(error, given)):
                raise ConfigError(reason) from error
            raise

    def process_input_sockets(self, *arguments: Any, **options: Any) -> None:
        """Body of vLLM's input thread. Without it this rank would beat on, and hear of no request and no wave."""
        try:
            with report_failures(self._control, self._identity, lambda _: False):
                super().process_input_sockets(*arguments, **options)
        finally:
            os._exit(1)

    def verify_model(self) -> None:
        """What comes last before it is ready."""
        super().verify_model()
        self._compile_monitor.install_hooks(serving=True)
        patches.check_targets(self.vllm_config.device_config.device_type)  # the rank has imported more than the zygote


def _make_core(
    config: VllmConfig, request: ForkRank, control: ControlClient, page: HeartbeatPage, counters: StreamCounters | None
) -> ElasticEngineCore:
    """With the weights of the checkpoint that the daemon serves, and no other. Raises CheckpointChanged."""
    plan = get_rank_plan(config)
    checkpoint, identity = plan.checkpoint, (plan.rank, request.incarnation)
    reporting = replace(
        plan,
        on_progress=throttle_progress(lambda: control.send(p.RankReading(*identity))),
        on_failure=lambda failure: _report_and_await_kill(control, identity, failure),
    )
    set_rank_plan(config, reporting)
    if checkpoint is not None:
        checkpoint.verify_all()
    core = SupervisedEngineCore(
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
    if checkpoint is not None:
        checkpoint.verify_all()  # it may have been replaced while it was read
    return core


def throttle_progress(report: Callable[[], None]) -> Callable[[], None]:
    """For word of progress. A function: vLLM copies its configuration, and so this."""
    said = time.monotonic()

    def on_read() -> None:
        nonlocal said
        if (now := time.monotonic()) - said >= PROGRESS_INTERVAL_S:
            said = now
            report()

    return on_read


@contextlib.contextmanager
def report_failures(
    control: ControlClient, identity: p.Identity, blames_device: Callable[[Exception], bool]
) -> Iterator[None]:
    """The supervisor is told of an error that ends this rank, and kills it: all else that it learns is that it is dead.

    `blames_device`: whether an error speaks against the device.
    """
    try:
        yield
    except ControlClosed:
        raise
    except Exception as error:
        log.error("rank_failed", error=summarize_error(error), exc_info=not isinstance(error, ElasticError))
        _report_and_await_kill(control, identity, RankFailure.from_exception(error, blames_device(error)))
        raise


def _report_and_await_kill(control: ControlClient, identity: p.Identity, failure: RankFailure) -> None:
    """And wait to be killed. From any thread."""
    control.register(p.RankFailed(*identity, **asdict(failure)))
    time.sleep(KILL_WAIT_S)
