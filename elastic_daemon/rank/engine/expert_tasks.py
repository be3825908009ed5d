"""Background work of a serving rank: moving experts between ranks, and copying them to host memory."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import structlog
from torch.distributed import ProcessGroup

from elastic_daemon.controller import protocol as p
from elastic_daemon.node.expert_copies.files import HostCopies
from elastic_daemon.rank.experts.host_copies import HostCopyWriter
from elastic_daemon.rank.experts.respread import DPSyncResult, Respreader, RespreadPlan, start_stopwatch, sync_dp_state
from elastic_daemon.rank.heartbeat.reporter import StepTracker
from elastic_daemon.rank.worker.base import ElasticWorker
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.wire.rank_messages import FromRank, to_expert_map
from watchdog.heartbeat.layout import Phase

log = structlog.get_logger(__name__)


class BackgroundExpertTasks:
    """Runs respreads and host copies between steps, in the main thread.

    `send` sends to the supervisor. `wake` is called from any thread to request a call of `stage_host_copies`.
    """

    def __init__(
        self,
        identity: p.Identity,
        worker: ElasticWorker,
        copies: HostCopies | None,
        steps: StepTracker,
        send: Callable[[FromRank], None],
        wake: Callable[[], None],
    ) -> None:
        self._steps = steps
        self._worker = worker
        self._epoch = 0
        runner = worker.model_runner
        self._respreader = Respreader(
            identity, worker.expert_mover, send, worker.get_expert_map, lambda: start_stopwatch(runner.device)
        )
        runner.eplb_state.on_load = lambda load, excesses: send(
            p.LoadCounted(*identity, self._epoch, to_expert_map(load), excesses)
        )
        runner.eplb_state.on_change = lambda: send(
            p.ExpertMapChanged(*identity, self._epoch, to_expert_map(worker.get_expert_map()))
        )
        self._copy_writer = (
            HostCopyWriter(identity, runner.expert_slots, copies, worker.get_device_expert_map, send, wake)
            if copies is not None
            else None
        )

    def begin_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def cancel(self) -> None:
        self._respreader.cancel()
        if self._copy_writer is not None:
            self._copy_writer.cancel()

    def submit(self, instruction: p.Respread | p.StoreExperts) -> bool:
        """Start an instruction of the current epoch. Return True if the rank must step to carry it out."""
        if instruction.epoch != self._epoch:
            log.info("instruction_dropped", kind=type(instruction).__name__, epoch=instruction.epoch)
        elif isinstance(instruction, p.Respread):
            return self._submit_respread(instruction)
        elif self._copy_writer is not None:
            self._copy_writer.submit(self._epoch, self._worker.dispatch_store_request(self._epoch, instruction.experts))
        return False

    def _submit_respread(self, instruction: p.Respread) -> bool:
        try:
            table = instruction.placement.physical_to_logical()
            self._respreader.submit(RespreadPlan(instruction.epoch, instruction.serial, table, instruction.balancing))
        except ValueError as error:
            log.error("respread_refused", serial=instruction.serial, error=str(error))
            return False
        return True

    def stage_host_copies(self) -> None:
        if self._copy_writer is not None:
            self._copy_writer.stage()

    def advance_respread(self) -> None:
        """Move the next layers of a respread, after a step. Raises PeerLost.

        The heartbeat counts this as a step on all ranks, so that the watchdog can identify a rank that hangs before it.
        A GPU may still be running the step: the move is planned meanwhile, and follows it on the stream.
        """
        if self._respreader.is_moving:
            self._steps.begin_step(Phase.DECODE)
            self._respreader.advance()
            self._steps.end_step()

    def sync_dp_state(
        self, group: ProcessGroup, unfinished: bool, pausing: bool, quiescing: bool = False, *flags: bool
    ) -> DPSyncResult:
        """Run the data-parallel sync. The result is also `running` while experts are moving. Raises PeerLost."""
        state = sync_dp_state(group, unfinished, pausing, self._respreader.pending_serial, quiescing, flags)
        self._respreader.begin(state.agreed_serial)
        return replace(state, running=state.running or self._respreader.is_moving)


def open_host_copies(directory: str | None, worker: ElasticWorker) -> HostCopies | None:
    """Open the host copies of the worker's experts in `directory`, or return None if there is no directory."""
    if directory is None:
        return None
    model = worker.vllm_config.model_config
    plan = get_rank_plan(worker.vllm_config)
    writer = f"rank-{plan.rank}-{plan.shard}"
    # For a Hub model, `model.model` is the snapshot path on some ranks and the repository id on others.
    name = model.served_model_name if plan.checkpoint is None else plan.checkpoint.directory
    layout = worker.shard_layout  # an earlier rank may have written copies in another layout
    return HostCopies(Path(directory), f"{name} {model.revision} {model.dtype} {layout and layout.digest}", writer)
