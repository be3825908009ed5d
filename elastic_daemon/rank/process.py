"""The process of a rank, from its fork to its end."""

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
from vllm.config import VllmConfig
from vllm.v1.engine.utils import EngineZmqAddresses

from elastic_daemon import patches
from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import ConfigError, ControlClosed, ElasticError
from elastic_daemon.host.fence_word import FenceWord
from elastic_daemon.host.lifeline import hold
from elastic_daemon.host.stacks import show_stacks
from elastic_daemon.rank.compilers import Compilers
from elastic_daemon.rank.core import ElasticEngineCore
from elastic_daemon.rank.device_errors import one_line, speaks_against_device
from elastic_daemon.rank.failure import Failure
from elastic_daemon.rank.faults import hang_on_request
from elastic_daemon.rank.heartbeat import Page, Steps, open_page
from elastic_daemon.rank.leading import LeadingExecutor
from elastic_daemon.rank.locality import run_next_to
from elastic_daemon.rank.probe import probe
from elastic_daemon.rank.step_cost import StepCost
from elastic_daemon.rank.stream_counters import StreamCounters
from elastic_daemon.telemetry.logs import bind_process, configure_logging
from elastic_daemon.vllm_compat.complaints import cache_too_small
from elastic_daemon.vllm_compat.rank_plan import give_plan, rank_plan
from elastic_daemon.wire.control_client import ControlClient
from elastic_daemon.wire.rank_messages import RankHello
from elastic_daemon.wire.zygote_messages import ForkRank
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)

CPU_NICENESS = 5
"""Of a rank that computes on the host, whose processors it fills: who supervises it and who is asked come first."""

KILLED_WITHIN_S = 5.0
"""After a rank has said that it cannot go on. If nobody kills it, it ends by itself."""

READING_S = 5.0
"""Between two words that a start gets on."""


def device_of(config: VllmConfig) -> torch.device:
    kind = config.device_config.device_type
    return torch.device(kind) if kind == "cpu" else torch.device(kind, rank_plan(config).gpu)


def hold_lifeline(directory: Path, name: str) -> str | None:
    """Where it is; None: the end of this process will be seen a little later."""
    path = directory / f"lifeline-{name}"
    try:
        hold(path)
    except OSError as error:
        log.warning("lifeline_missing", file=str(path), error=str(error))
        return None
    return str(path)


def run_rank(config: VllmConfig, order: ForkRank) -> None:
    """Be the rank of `order` until the process ends. Called in a fresh fork of the zygote."""
    show_stacks()
    hang_on_request(order.rank)
    configure_logging(order.log_level)  # a reload may have changed it since the zygote's start
    identity = rank, incarnation = order.rank, order.incarnation
    bind_process(rank=rank)
    control = ControlClient(order.control)
    device = device_of(config)
    if device.type == "cpu":
        os.nice(CPU_NICENESS)
    try:
        lifeline = hold_lifeline(Path(order.scratch_dir), str(incarnation))
        control.introduce(RankHello(rank, incarnation, lifeline))
        with telling_why(control, identity, speaks_against_device):
            run_next_to(device, config.parallel_config)
            counters = StreamCounters(device) if device.type == "cuda" else None
            page = open_page(order.heartbeat_dir, rank, incarnation, counters.map if counters is not None else None)
            page.set_phase(Phase.LOADING)
        with telling_why(control, identity, lambda error: speaks_against_device(error, in_probe=True)):
            probe(device)
        with telling_why(control, identity, speaks_against_device):
            try:
                _make_core(config, order, control, page, counters).serve()
            except ControlClosed:
                page.close()
                raise
    except ControlClosed:
        log.warning("supervisor_gone")


class StartingCore(ElasticEngineCore):
    def _initialize_kv_caches(self, vllm_config: VllmConfig) -> Any:
        """What comes first once the weights have been read."""
        if isinstance(self.model_executor, LeadingExecutor):
            # Theirs may come much later. To wait in a collective has a time limit, and would speak against the device.
            self.model_executor.followers.on_progress = self.plan.on_read
            self.model_executor.followers.ask("loaded")
        self._control.send(p.RankLoaded(*self._identity))
        self._compilers = Compilers(self._page, self.plan.on_read)
        self._compilers.watch(serves=False)
        try:
            return super()._initialize_kv_caches(vllm_config)
        except ValueError as error:
            given = vllm_config.cache_config.kv_cache_memory_bytes  # else another start may find more memory free
            if given and (reason := cache_too_small(error, given)):
                raise ConfigError(reason) from error
            raise

    def process_input_sockets(self, *arguments: Any, **options: Any) -> None:
        """Body of vLLM's input thread. Without it this rank would beat on, and hear of no request and no wave."""
        try:
            with telling_why(self._control, self._identity, lambda _: False):
                super().process_input_sockets(*arguments, **options)
        finally:
            os._exit(1)

    def prove_model(self) -> None:
        """What comes last before it is ready."""
        super().prove_model()
        self._compilers.watch(serves=True)
        patches.check_targets(self.vllm_config.device_config.device_type)  # the rank has imported more than the zygote


def _make_core(
    config: VllmConfig, order: ForkRank, control: ControlClient, page: Page, counters: StreamCounters | None
) -> ElasticEngineCore:
    """With the weights of the checkpoint that the daemon serves, and no other. Raises CheckpointChanged."""
    plan = rank_plan(config)
    checkpoint, identity = plan.checkpoint, (plan.rank, order.incarnation)
    reporting = replace(
        plan,
        on_read=now_and_then(lambda: control.send(p.RankReading(*identity))),
        on_failure=lambda failure: _report(control, identity, failure),
    )
    give_plan(config, reporting)
    if checkpoint is not None:
        checkpoint.require_all()
    core = StartingCore(
        config,
        order.incarnation,
        EngineZmqAddresses(inputs=[order.input_address], outputs=[order.output_address]),
        control,
        FenceWord(Path(order.fence_word)),
        page,
        Steps(page, counters, StepCost.of(config)),
        counters,
        order.host_copies_dir,
    )
    if checkpoint is not None:
        checkpoint.require_all()  # it may have been replaced while it was read
    return core


def now_and_then(say: Callable[[], None]) -> Callable[[], None]:
    """For word of progress. A function: vLLM copies its configuration, and so this."""
    said = time.monotonic()

    def on_read() -> None:
        nonlocal said
        if (now := time.monotonic()) - said >= READING_S:
            said = now
            say()

    return on_read


@contextlib.contextmanager
def telling_why(control: ControlClient, identity: p.Identity, by_device: Callable[[Exception], bool]) -> Iterator[None]:
    """The supervisor is told of an error that ends this rank, and kills it: all else that it learns is that it is dead.

    `by_device`: whether an error speaks against the device.
    """
    try:
        yield
    except ControlClosed:
        raise
    except Exception as error:
        log.error("rank_failed", error=one_line(error), exc_info=not isinstance(error, ElasticError))
        _report(control, identity, Failure.of(error, by_device(error)))
        raise


def _report(control: ControlClient, identity: p.Identity, failure: Failure) -> None:
    """And wait to be killed. From any thread."""
    control.introduce(p.RankFailed(*identity, **asdict(failure)))
    time.sleep(KILLED_WITHIN_S)
