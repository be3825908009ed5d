"""What a rank does with its experts while it serves: it moves them among ranks, and copies them to host memory."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import structlog
from torch.distributed import ProcessGroup

from elastic_daemon.controller import protocol as p
from elastic_daemon.host.expert_copies import HostCopies
from elastic_daemon.rank.experts.respread import Plan, Respreading, Sync, sync
from elastic_daemon.rank.experts.storing import Storing
from elastic_daemon.rank.heartbeat import Steps
from elastic_daemon.rank.stopwatch import start_stopwatch
from elastic_daemon.rank.worker import ElasticWorker
from elastic_daemon.vllm_compat.rank_plan import rank_plan
from elastic_daemon.wire.rank_messages import FromRank, as_column
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)


class Background:
    """Belongs to the main thread.

    `send`: to the supervisor; `wake`: has `stage` called soon, from any thread; `copies`: None without host copies.
    """

    def __init__(
        self,
        identity: p.Identity,
        worker: ElasticWorker,
        copies: HostCopies | None,
        steps: Steps,
        send: Callable[[FromRank], None],
        wake: Callable[[], None],
    ) -> None:
        self._steps = steps
        self._worker = worker
        self._epoch = 0
        runner = worker.model_runner
        self._respreading = Respreading(
            identity, worker.mover, send, worker.column, lambda: start_stopwatch(runner.device)
        )
        runner.eplb_state.on_load = lambda load, excesses: send(
            p.LoadCounted(*identity, self._epoch, as_column(load), excesses)
        )
        runner.eplb_state.on_change = lambda: send(p.ColumnChanged(*identity, self._epoch, as_column(worker.column())))
        self._storing = (
            Storing(identity, runner.expert_slots, copies, worker.device_column, send, wake)
            if copies is not None
            else None
        )

    def begin_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def void(self) -> None:
        """The epoch has ended."""
        self._respreading.void()
        if self._storing is not None:
            self._storing.void()

    def take(self, order: p.Respread | p.StoreExperts) -> bool:
        """Follow an order of this epoch. Returns whether this rank has to step for it."""
        if order.epoch != self._epoch:
            log.info("instruction_dropped", kind=type(order).__name__, epoch=order.epoch)
        elif isinstance(order, p.Respread):
            return self._hold(order)
        elif self._storing is not None:
            self._storing.order(self._epoch, self._worker.own_to_store(self._epoch, order.experts))
        return False

    def _hold(self, order: p.Respread) -> bool:
        try:
            self._respreading.hold(
                Plan(order.epoch, order.serial, order.placement.physical_to_logical(), order.balancing)
            )
        except ValueError as error:
            log.error("respread_refused", serial=order.serial, error=str(error))
            return False
        return True

    def stage(self) -> None:
        """Called between two steps, and when woken."""
        if self._storing is not None:
            self._storing.stage()

    def advance(self) -> None:
        """Called after each step: the next layers of a move go. Raises PeerLost.

        It counts as a step in the heartbeat, the same for all: a rank that hangs before it can be told from its peers.
        A GPU may still be busy with the step: the move is planned meanwhile, and follows it on the stream.
        """
        if self._respreading.is_moving:
            self._steps.begin(Phase.DECODE)
            self._respreading.advance()
            self._steps.end()

    def sync(self, group: ProcessGroup, unfinished: bool, pausing: bool, quiescing: bool = False) -> Sync:
        """Called at each sync of the engines; `running` if experts are moving, too. Raises PeerLost."""
        found = sync(group, unfinished, pausing, self._respreading.serial, quiescing)
        self._respreading.begin(found.agreed)
        return replace(found, running=found.running or self._respreading.is_moving)


def open_copies(directory: str | None, worker: ElasticWorker) -> HostCopies | None:
    """The host copies of the model that `worker` serves, in `directory`; None without one."""
    if directory is None:
        return None
    model = worker.vllm_config.model_config
    plan = rank_plan(worker.vllm_config)
    writer = f"rank-{plan.rank}-{plan.shard}"
    # Of a model of the hub some ranks know the snapshot, and others the repository.
    name = model.served_model_name if plan.checkpoint is None else plan.checkpoint.directory
    layout = worker.own_layout  # a rank that was there before may have had another one
    return HostCopies(Path(directory), f"{name} {model.revision} {model.dtype} {layout and layout.digest}", writer)
