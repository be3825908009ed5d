"""Runs the checksums and the audit of one process, in the engine core or in a TP worker."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort
from elastic_daemon.rank.errors import summarize_error
from elastic_daemon.rank.experts.respread import Stopwatch, start_stopwatch
from elastic_daemon.rank.integrity.audit import ArithmeticAudit
from elastic_daemon.rank.integrity.pacing import Due, Pacer
from elastic_daemon.rank.integrity.self_test import WeightsNotRestored, prove_checks
from elastic_daemon.rank.integrity.weights import Damage, WeightChecker
from elastic_daemon.vllm_compat.devices import is_accelerator
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan

if TYPE_CHECKING:
    from elastic_daemon.rank.worker.base import ElasticWorker

CALIBRATION_BYTES: Final = {"cpu": 32 << 20, "cuda": 1 << 30}
ROLLING: Final = 0  # in place of a request, which count from 1


@dataclass(frozen=True)
class ShardChecked:
    """A shard has finished a clean pass, which started after `request`. It and the audit began before `step`."""

    shard: int
    request: int
    period_s: float
    seconds: float
    audit: tuple[float, ...]
    step: int = 0


@dataclass(frozen=True)
class ShardMismatch:
    """A checksum differs from its reference. The shard reads nothing more until `find_damage` is called."""

    shard: int


ShardReport = ShardChecked | ShardMismatch


@dataclass(frozen=True)
class CheckCosts:
    seconds_per_byte: float
    audit_s: float


def measure_costs(
    weights: WeightChecker, audit: ArithmeticAudit, num_bytes: int, start_timer: Callable[[], Stopwatch]
) -> CheckCosts:
    """Time a slice and the audit at startup, when waiting for the device delays no step."""
    per_byte, audits = [], []
    for _ in range(2):  # the first run may load kernels
        stop = start_timer()
        size = weights.start_next(num_bytes)
        per_byte.append(stop() / size)
        weights.restart_pass()
        stop = start_timer()
        audit.start()
        audits.append(stop())
    return CheckCosts(min(per_byte), min(audits))


class ShardChecker:
    """The rolling and requested checks of one process. Only `find_damage` waits for the device.

    Costs are measured in CPU time of the main thread, which waiting for a core on a loaded machine does not increase.
    On a GPU that only covers the launches, so a cost is never taken to be lower than in `device_costs`.

    Checks pause while an aborted NCCL group is being freed. The driver may then block a pinned allocation or an event
    query until the new group's kernels finish, and torch holds the GIL in a query, so no further abort could start.
    """

    def __init__(
        self,
        shard: int,
        weights: WeightChecker,
        audit: ArithmeticAudit,
        pacer: Pacer,
        report: Callable[[ShardReport], None],
        device_costs: CheckCosts = CheckCosts(0.0, 0.0),  # frozen
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        self.pacer = pacer
        self.total_bytes = weights.total_bytes
        self._shard, self._weights, self._audit, self._report = shard, weights, audit, report
        self._device_costs, self._cpu_clock = device_costs, cpu_clock
        self._request = self._last_request = ROLLING  # of the current pass, and the last one that started a pass
        self.first_audit = audit.run()
        self._audit_result: tuple[float, ...] | None = self.first_audit  # the latest; None while one is running
        self._pass_finished = self._mismatch = False
        self._seconds = 0.0
        self._step = self._audit_step = 0  # the group's next step, now and when the latest audit began
        self._pass_step: int | None = None  # the same for the pass, from its first read

    @classmethod
    def create(cls, worker: ElasticWorker, report: Callable[[ShardReport], None]) -> ShardChecker:
        """Take the reference checksums and prove the checks. Call this after warm-up, when the weights are final."""
        device = worker.model_runner.device
        audit = ArithmeticAudit.create(worker)
        weights = worker.start_weight_checks(audit.tensors)
        prove_checks(weights, audit, device, CALIBRATION_BYTES[device.type])
        shard = get_rank_plan(worker.vllm_config).shard
        timer = partial(start_stopwatch, device) if is_accelerator(device) else _start_cpu_timer
        costs = measure_costs(weights, audit, CALIBRATION_BYTES[device.type], timer)
        pacer = Pacer(weights.total_bytes, costs.seconds_per_byte, costs.audit_s, time.monotonic())
        return cls(shard, weights, audit, pacer, report, costs if is_accelerator(device) else CheckCosts(0.0, 0.0))

    def run_rolling(self, due: Due, now: float, step: int = 0) -> None:
        """Do the work that is `due` on some rank, unless this process is ahead of its schedule."""
        if NcclAbort.in_progress():
            return
        self._step = step
        if due.audit and self.pacer.take_audit(now):
            self.pacer.on_audit(self._start_audit())
        if due.weights and (planned := self.pacer.take_slice(now)):
            self.pacer.on_slice(planned, *self._read(planned))

    def run_requested(self, request: int, seconds: float, now: float, step: int = 0) -> None:
        """Work on a fresh audit and pass for about `seconds`, outside the budget.

        A pass that an earlier request started is finished first. If each request restarted it, the last tensors might
        never be read.
        """
        if NcclAbort.in_progress():
            return
        self._step = step
        self.pacer.skip_to(now)
        if self._request == ROLLING:
            if request == self._last_request:
                return  # other shards are still busy
            self._request = self._last_request = request
            self._restart_pass()
            self._start_audit()  # before the pass, which then finds any damage to the audit's own weights
        self._read(self.pacer.count_bytes(seconds))

    def find_damage(self, slots: Collection[tuple[int, int]] | None = None) -> Damage | None:
        """Read everything, or the given (layer, slot) pairs, and wait for the result."""
        damage = self._weights.find_damage(slots)
        self._mismatch = False
        self._restart_pass()  # its outstanding results may predate a repair
        return damage

    def report_mismatch(self) -> None:
        """Ask the engine core for a confirmation."""
        self._mismatch = True
        self._report(ShardMismatch(self._shard))

    def _restart_pass(self) -> None:
        self._weights.restart_pass()
        self._pass_finished, self._pass_step = False, None

    def _start_audit(self) -> float:
        started, self._audit_step = self._cpu_clock(), self._step
        self._audit.start()
        self._audit_result = self._audit.poll()
        return self._account(started, self._device_costs.audit_s)

    def _read(self, max_bytes: int) -> tuple[int, float]:
        """Queue about `max_bytes`, report any results, and return the bytes and their cost."""
        started, num_bytes, request = self._cpu_clock(), 0, self._request
        while self._poll() and num_bytes < max_bytes and self._request == request:
            if not (size := self._weights.start_next(max_bytes - num_bytes)):
                break
            num_bytes += size
            if self._pass_step is None:
                self._pass_step = self._step
        return num_bytes, self._account(started, num_bytes * self._device_costs.seconds_per_byte)

    def _account(self, started: float, device_s: float) -> float:
        seconds = max(self._cpu_clock() - started, device_s)
        self._seconds += seconds
        return seconds

    def _poll(self) -> bool:
        """Report the results that have arrived. Return False if reading cannot continue yet."""
        if self._mismatch:
            return False
        if not self._pass_finished:
            progress = self._weights.poll()
            if progress.mismatch:
                self.report_mismatch()
                return False
            self._pass_finished = progress.pass_finished
        if self._audit_result is None:
            self._audit_result = self._audit.poll()
        if self._pass_finished and self._audit_result is not None:
            period_s, step = self.pacer.period_s, min(self._pass_step or 0, self._audit_step)
            self._report(ShardChecked(self._shard, self._request, period_s, self._seconds, self._audit_result, step))
            self._request, self._pass_finished, self._seconds, self._pass_step = ROLLING, False, 0.0, None
        return not self._pass_finished


def try_create_checker(worker: ElasticWorker, report: Callable[[ShardReport], None]) -> ShardChecker | str:
    """Return a proven checker, or why there is none. Then call `drop_weight_checks` in all of the rank's shards."""
    if load_error := worker.model_runner.weight_checker_error:
        return str(load_error)
    try:
        return ShardChecker.create(worker, report)
    except WeightsNotRestored:
        raise
    except Exception as error:  # if the device itself has failed, the rank's next call fails too
        return summarize_error(error)


def _start_cpu_timer() -> Stopwatch:
    started = time.thread_time()
    return lambda: time.thread_time() - started
