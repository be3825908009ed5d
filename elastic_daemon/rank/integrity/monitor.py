"""Schedules the integrity checks of a rank's shards, confirms their findings, and reports to the supervisor."""

import contextlib
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Final

import structlog

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import WeightsChanged
from elastic_daemon.rank.heartbeat.reporter import StepTracker
from elastic_daemon.rank.integrity.pacing import Due
from elastic_daemon.rank.integrity.shard import ShardChecked, ShardChecker, ShardMismatch, try_create_checker
from elastic_daemon.rank.integrity.weights import Damage
from elastic_daemon.rank.tensor_parallel.driver import TPDriverWorker
from elastic_daemon.rank.tensor_parallel.worker_handles import ControlRpc, TPWorkerGroup
from elastic_daemon.rank.worker.base import ElasticWorker
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.wire.rank_messages import FromRank

log = structlog.get_logger(__name__)

MIN_REQUESTED_SLICE_S: Final = 0.01  # between longer steps, a requested check takes half of the time
LOOK_INTERVAL_S: Final = 0.05  # between syncs; a look at the schedule after every short step would cost 0.3%
MIN_READ_BYTES_PER_S: Final = 5e8  # a contended core
MAX_NAMED_TENSORS: Final = 8
MAX_UNCONFIRMED_MISMATCHES: Final = 3
"""This many without a clean pass count as corruption: the device reads or sums unreliably, and each confirmation stalls
the group."""


class NullIntegrityMonitor:
    """The monitor of a rank without integrity checks, and the interface of `IntegrityMonitor`."""

    is_corrupted = False
    error: str | None = None  # why the checks failed their self-test
    first_audits: tuple[tuple[float, ...], ...] = ()  # by shard, from the start
    get_step: Callable[[], int] = int
    """Returns the number of the group's next step. The engine core sets it."""

    def get_due(self) -> Due:
        return Due()

    def run_idle(self) -> bool:
        return False

    def after_step(self, group_due: Due | None) -> None: ...
    def submit(self, instruction: p.CheckIntegrity) -> None: ...
    def begin_epoch(self, epoch: int) -> None: ...
    def leave_epoch(self) -> None: ...
    def on_weights_changed(self) -> None: ...
    def on_fence(self, epoch: int) -> None: ...
    def verify_repair(self, epoch: int) -> None: ...


class IntegrityMonitor(NullIntegrityMonitor):
    """Runs in the main thread. While the rank serves, a method that finds damage raises WeightsChanged to stop it.

    `checker` must report to `tp_workers.check_reports`, like the other shards. The core waits for those only in a
    requested check or a confirmation.
    """

    def __init__(
        self,
        identity: p.Identity,
        checker: ShardChecker,
        tp_workers: TPWorkerGroup,
        slots_per_shard: int,
        steps: StepTracker,
        send: Callable[[FromRank], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._identity, self._checker, self._tp_workers = identity, checker, tp_workers
        self._slots_per_shard, self._reports = slots_per_shard, tp_workers.check_reports
        self._steps, self._send, self._clock = steps, send, clock
        self._epoch, self._serving = 0, False
        self._passes: dict[int, ShardChecked] = {}  # by shard, since the last RankChecked
        self._mismatched_shards: set[int] = set()  # until a confirmation
        self._num_unconfirmed, self._last_good_at = 0, time.monotonic()
        self._instruction: p.CheckIntegrity | None = None
        self._num_requests = 0  # shards use this count, because a new supervisor may reuse a serial
        self._last_requested_at = self._next_look_at = 0.0
        self._num_findings = 0
        self._finding: p.RankCorrupted | None = None  # until it is repaired
        self._damaged_after = 0.0  # when all that the finding names was last seen intact

    @property
    def is_corrupted(self) -> bool:  # type: ignore[override]  # read-only
        return self._finding is not None

    def begin_epoch(self, epoch: int) -> None:
        self._epoch, self._serving = epoch, True

    def leave_epoch(self) -> None:
        """Stop reporting passes. The pass itself continues, or frequent fences would keep it from ending."""
        self._serving, self._instruction = False, None

    def submit(self, instruction: p.CheckIntegrity) -> None:
        if instruction.epoch == self._epoch and instruction != self._instruction:
            self._instruction, self._last_requested_at = instruction, self._clock()
            self._num_requests += 1

    def get_due(self) -> Due:
        """Return this rank's flags for the data-parallel sync."""
        return self._checker.pacer.get_due(self._clock())

    def after_step(self, group_due: Due | None) -> None:
        """Run the work that is due on any rank. `group_due` is None after a step without a data-parallel sync."""
        if group_due is not None:
            self._run(group_due)
        elif self._instruction is not None or self._clock() >= self._next_look_at:
            self._next_look_at = self._clock() + LOOK_INTERVAL_S
            self._run(self._checker.pacer.get_overdue(self._clock()))

    def run_idle(self) -> bool:
        """Run the work that is due on an idle, parked or standby rank. Return True if there is more to do at once."""
        if self._finding is None:
            due = self.get_due()
            self._run(due if self._serving else due._replace(audit=False))  # only members' audits are compared
        return self._instruction is not None

    def _run(self, due: Due) -> None:
        if self._instruction is not None:
            self._run_requested()
        elif any(due):
            args = due, self._clock(), self.get_step()
            self._tp_workers.notify("checker.run_rolling", *args)
            self._checker.run_rolling(*args)
        elif self._reports.empty() and not self._mismatched_shards:
            return
        self._collect_reports()
        if self._mismatched_shards:
            self._confirm()
        if not self._serving:
            return
        if self._finding is not None:
            raise WeightsChanged("the weights do not match their checksums")
        self._report_pass()

    def _run_requested(self) -> None:
        now = self._clock()
        args = self._num_requests, max(MIN_REQUESTED_SLICE_S, now - self._last_requested_at), now, self.get_step()
        self._tp_workers.start_call("checker.run_requested", *args)
        self._checker.run_requested(*args)
        self._tp_workers.collect_results()  # or an idle core would queue slices faster than they run
        self._last_requested_at = self._clock()

    def _collect_reports(self) -> None:
        while not self._reports.empty():
            match report := self._reports.get():
                case ShardMismatch():
                    self._mismatched_shards.add(report.shard)
                case ShardChecked():
                    earlier = self._passes.get(report.shard)
                    seconds = report.seconds + (earlier.seconds if earlier else 0.0)
                    self._passes[report.shard] = replace(report, seconds=seconds)

    def _report_pass(self) -> None:
        if len(self._passes) <= len(self._tp_workers):
            return
        passes, serial = [report for _, report in sorted(self._passes.items())], 0
        if self._instruction is not None:
            if any(report.request != self._num_requests for report in passes):
                return
            serial, self._instruction = self._instruction.serial, None
        self._passes.clear()
        period_s, seconds = max(report.period_s for report in passes), max(report.seconds for report in passes)
        self._num_unconfirmed, self._last_good_at = 0, time.monotonic() - period_s  # when the pass began
        audits, step = tuple(report.audit for report in passes), min(report.step for report in passes)
        now = time.monotonic()
        self._send(p.RankChecked(*self._identity, self._epoch, serial, period_s, seconds, audits, step, now))

    def on_weights_changed(self) -> None:
        """Confirm what a move or a host copy has found in this process, after that has ended the epoch.

        TP workers cannot be asked, because they may be in a collective that this process has left.
        """
        self.leave_epoch()
        if self._finding is None:
            with self._allow_full_read():
                self._record([self._checker.find_damage()], {0})

    def on_fence(self, epoch: int) -> None:
        """Report any damage before the response to a fence, which may come from a new supervisor."""
        self._epoch = epoch
        self._collect_reports()
        if self._finding is not None:
            self._send_finding(self._finding, epoch)
        elif self._mismatched_shards:  # a TP worker left a move
            self._send(p.RankBusy(*self._identity, epoch, self._full_read_s))
            self._confirm()

    def verify_repair(self, epoch: int) -> None:
        """Read the damaged slots again after a regroup has loaded or emptied them. Report again if that failed."""
        if (finding := self._finding) is None:
            return
        if finding.dense or any(self._find_damage(finding.slots)):
            self._send_finding(finding, epoch)
        else:
            self._finding = None
            log.info("weights_repaired", slots=len(finding.slots))

    def _send_finding(self, finding: p.RankCorrupted, epoch: int) -> None:
        now = time.monotonic()
        self._send(replace(finding, epoch=epoch, unverified_s=now - self._damaged_after, sent_at=now))

    @property
    def _full_read_s(self) -> float:
        return self._checker.total_bytes / MIN_READ_BYTES_PER_S

    def _allow_full_read(self) -> contextlib.AbstractContextManager[None]:
        return self._steps.allow_extra_time(self._full_read_s)

    def _confirm(self) -> None:
        with self._allow_full_read():
            damages = self._find_damage()
        self._collect_reports()  # mismatches that were found before the confirmation
        shards, self._mismatched_shards = self._mismatched_shards, set()
        self._record(damages, shards)

    def _find_damage(self, slots: Collection[tuple[int, int]] | None = None) -> list[Damage | None]:
        """Return the damage of each shard, in all weights or in `slots` of the rank."""
        size, shards = self._slots_per_shard, range(1 + len(self._tp_workers))
        own, *others = (
            None if slots is None else [(layer, slot % size) for layer, slot in slots if slot // size == shard]
            for shard in shards
        )
        self._tp_workers.scatter(ControlRpc("checker.find_damage", (part,), needs_reply=True) for part in others)
        return [self._checker.find_damage(own), *self._tp_workers.collect_results()]

    def _record(self, damages: Sequence[Damage | None], mismatched_shards: set[int]) -> None:
        found = {shard: damage for shard, damage in enumerate(damages) if damage is not None}
        if not found:
            log.warning("checksum_mismatch_not_confirmed", shards=sorted(mismatched_shards))
            self._num_unconfirmed += 1
            if self._num_unconfirmed < MAX_UNCONFIRMED_MISMATCHES:
                return
            found = {min(mismatched_shards): Damage((), (), dense=True, last_good_at=self._last_good_at)}
        size = self._slots_per_shard
        self._num_findings += 1
        self._passes.clear()
        self._damaged_after = min(damage.last_good_at for damage in found.values())
        self._finding = finding = p.RankCorrupted(
            *self._identity,
            self._epoch,
            self._num_findings,
            shard=min(found),
            tensors=tuple(name for damage in found.values() for name in damage.tensors)[:MAX_NAMED_TENSORS],
            slots=tuple((layer, shard * size + slot) for shard in found for layer, slot in found[shard].slots),
            dense=any(damage.dense for damage in found.values()),
            unverified_s=time.monotonic() - self._damaged_after,
        )
        self._send_finding(finding, self._epoch)
        log.error("weights_changed", shards=list(found), tensors=finding.tensors, slots=len(finding.slots))


def start_monitor(
    identity: p.Identity, worker: ElasticWorker, steps: StepTracker, send: Callable[[FromRank], None]
) -> NullIntegrityMonitor:
    """Start the checks in all shards, if the rank has them and they pass their self-test. Call this after warm-up."""
    plan = get_rank_plan(worker.vllm_config)
    if not plan.integrity_checks:
        return NullIntegrityMonitor()
    tp_workers = worker.tp_workers if isinstance(worker, TPDriverWorker) else TPWorkerGroup((), plan.on_failure)
    tp_workers.start_call("start_integrity_checks")
    checker = try_create_checker(worker, tp_workers.check_reports.put)
    others = tp_workers.collect_results()
    errors = [result for result in (checker, *others) if isinstance(result, str)]
    if isinstance(checker, ShardChecker) and not errors:
        checking = IntegrityMonitor(identity, checker, tp_workers, plan.slots_per_shard, steps, send)
        checking.first_audits = (checker.first_audit, *others)
        return checking
    log.error("integrity_self_test_failed", reason=errors[0])
    tp_workers.call("drop_integrity_checks")
    worker.drop_weight_checks()
    monitor = NullIntegrityMonitor()
    monitor.error = errors[0]
    return monitor
