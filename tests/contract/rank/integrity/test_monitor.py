"""A rank's monitor over real checksums and audits of small shards, on a simulated clock."""

import queue
import threading
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from elastic_daemon.controller import protocol as p
from elastic_daemon.errors import WeightsChanged
from elastic_daemon.rank.distributed.nccl_lifecycle import NcclAbort
from elastic_daemon.rank.heartbeat.reporter import NullHeartbeatPage, StepTracker, get_with_heartbeat
from elastic_daemon.rank.integrity.audit import ArithmeticAudit
from elastic_daemon.rank.integrity.monitor import IntegrityMonitor
from elastic_daemon.rank.integrity.pacing import TARGET_PERIOD_S, Due, Pacer
from elastic_daemon.rank.integrity.pending_copy import PendingCopy
from elastic_daemon.rank.integrity.shard import CheckCosts, ShardChecker
from elastic_daemon.rank.integrity.weights import WeightChecker

pytestmark = pytest.mark.contract

LAYERS, SLOTS, DENSE_TENSORS = 2, 3, 12
DEADLINE_S = 10.0
IDLE_WAIT_S = 0.1


class Shard:
    """The weights and checker of one process. All work costs what `costs` says, as on a GPU."""

    def __init__(self, index: int, report: Any, costs: CheckCosts) -> None:
        self.experts = [{"w": torch.rand(SLOTS, 8, 64)} for _ in range(LAYERS)]
        self.dense = {f"dense{number}": torch.rand(8, 64) for number in range(DENSE_TENSORS)}
        self.weights = WeightChecker(self.experts, [f"layer{layer}" for layer in range(LAYERS)])
        self.weights.add_dense(self.dense)
        per_byte = costs.seconds_per_byte / self.weights.total_bytes
        pacer = Pacer(self.weights.total_bytes, per_byte, costs.audit_s, 0.0)
        self.audit = ArithmeticAudit(torch.float32, torch.device("cpu"))
        self.checker = ShardChecker(
            index, self.weights, self.audit, pacer, report, CheckCosts(per_byte, costs.audit_s), lambda: 0.0
        )

    def reload(self, layer: int, slot: int) -> None:
        self.weights.renew(layer, slot, {"w": self.experts[layer]["w"][slot]})


class InlineTPWorkers:
    """Runs the commands for TP workers at once, and counts how often the core waits for them."""

    def __init__(self) -> None:
        self.check_reports: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.shards: list[Shard] = []
        self.waits = 0

    def __len__(self) -> int:
        return len(self.shards)

    def start_call(self, method: str, *args: Any) -> None:
        self.scatter([SimpleNamespace(method=method, args=args)] * len(self))

    notify = start_call

    def scatter(self, commands: Any) -> None:
        self._results = [attrgetter(c.method)(shard)(*c.args) for shard, c in zip(self.shards, commands, strict=True)]

    def collect_results(self) -> list[Any]:
        self.waits += 1
        return self._results


class Rank:
    """Rank 1, incarnation 7. `pass_s` is the cost of reading a shard."""

    def __init__(self, shards: int = 2, pass_s: float = 0.001, epoch: int | None = 4) -> None:
        self.now, self.sent, self.tp_workers = 0.0, [], InlineTPWorkers()
        costs = CheckCosts(pass_s, 1e-4)
        self.shards = [Shard(index, self.tp_workers.check_reports.put, costs) for index in range(shards)]
        self.tp_workers.shards = self.shards[1:]
        self.steps = StepTracker(NullHeartbeatPage())
        self.monitor = IntegrityMonitor(
            (1, 7), self.shards[0].checker, self.tp_workers, SLOTS, self.steps, self.sent.append, lambda: self.now
        )
        if epoch is not None:
            self.monitor.begin_epoch(epoch)

    def idle(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += 0.001 if self.monitor.run_idle() else IDLE_WAIT_S

    def step(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += 0.02
            self.monitor.after_step(self.monitor.get_due())

    def fence(self, epoch: int) -> None:
        self.monitor.leave_epoch()
        self.monitor.on_fence(epoch)

    def take(self, kind: type) -> list[Any]:
        taken = [message for message in self.sent if isinstance(message, kind)]
        self.sent.clear()
        return taken


@pytest.fixture(params=["at once", "later"], autouse=True)
def results(request, monkeypatch):
    """A GPU has no result when the work has just been queued."""

    def delay(owner: type) -> None:
        poll = owner.poll

        def poll_late(self):
            self.polls = getattr(self, "polls", 0) + 1
            return None if self.polls % 2 else poll(self)

        monkeypatch.setattr(owner, "poll", poll_late)

    if request.param == "later":
        delay(PendingCopy)
        delay(ArithmeticAudit)


@pytest.mark.parametrize("run", [Rank.idle, Rank.step])
def test_clean_passes_are_reported_without_waiting_for_tp_workers(run):
    rank = Rank()
    run(rank, 60)
    reports = rank.take(p.RankChecked)
    assert 60 / DEADLINE_S < len(reports) <= 60 / TARGET_PERIOD_S
    audits = tuple(shard.audit.run() for shard in rank.shards)
    assert {(r.epoch, r.serial, r.period_s, r.audits) for r in reports} == {(4, 0, TARGET_PERIOD_S, audits)}
    assert reports[-1].seconds == pytest.approx(0.0011, rel=0.5)
    assert rank.tp_workers.waits == 0


@pytest.mark.parametrize("damaged_at_s", [11.0, 13.3, 14.9])
def test_clean_pass_vouches_only_for_the_steps_before_its_start(damaged_at_s):
    rank = Rank()
    rank.monitor.get_step = lambda: round(rank.now * 50)
    rank.step(damaged_at_s)
    damaged_step = rank.monitor.get_step()
    rank.shards[1].experts[0]["w"][0, 0, 0] += 1
    with pytest.raises(WeightsChanged):
        rank.step(DEADLINE_S)
    assert 0 < rank.take(p.RankChecked)[-1].step <= damaged_step


@pytest.mark.parametrize("run", [Rank.idle, Rank.step])
@pytest.mark.parametrize("start_s", [0.0, 1.3, 3.9, 5.1])
def test_damage_stops_the_rank_within_the_deadline(run, start_s):
    rank = Rank()
    run(rank, start_s)
    rank.shards[1].experts[0]["w"][2, 0, 0] += 1
    with pytest.raises(WeightsChanged):
        run(rank, DEADLINE_S)
    (found,) = rank.take(p.RankCorrupted)
    assert (found.shard, found.tensors, found.slots, found.dense) == (1, ("layer0.w",), ((0, SLOTS + 2),), False)


def test_the_first_mismatch_reveals_the_damage_of_all_shards():
    rank = Rank()
    rank.shards[0].experts[0]["w"][1] = 0
    rank.shards[1].dense["dense11"][0] = 0
    with pytest.raises(WeightsChanged):
        rank.step(DEADLINE_S)
    (found,) = rank.take(p.RankCorrupted)
    assert (found.shard, found.tensors, found.slots, found.dense) == (0, ("layer0.w", "dense11"), ((0, 1),), True)


def test_a_rank_only_reads_when_the_group_does():
    rank = Rank()
    rank.shards[0].experts[0]["w"][0] = 0
    rank.now = 0.5
    assert not any(rank.monitor.get_due())
    rank.monitor.after_step(None)
    rank.monitor.after_step(Due())
    assert not rank.sent
    with pytest.raises(WeightsChanged):
        for _ in range(2):
            rank.monitor.after_step(Due(weights=True))  # ahead of its own schedule
            rank.now += 1


def test_unconfirmed_mismatches_only_stop_a_rank_that_has_no_clean_pass_between_them():
    rank = Rank()
    for _ in range(5):
        rank.shards[1].checker.report_mismatch()
        rank.step(DEADLINE_S)
    assert {type(message) for message in rank.sent} == {p.RankChecked}
    with pytest.raises(WeightsChanged):
        for _ in range(5):
            rank.shards[1].checker.report_mismatch()
            rank.step(0.1)
    assert [(found.shard, found.dense) for found in rank.take(p.RankCorrupted)] == [(1, True)]


@pytest.mark.parametrize("run", [Rank.idle, Rank.step])
def test_a_requested_check_is_fast_and_answered_once(run):
    rank = Rank(pass_s=0.2)
    run(rank, 30)
    rank.sent.clear()
    rank.monitor.submit(p.CheckIntegrity(1, 3, 8))  # of an earlier epoch
    rank.monitor.submit(p.CheckIntegrity(1, 4, 9))
    run(rank, 0.001)
    assert not rank.sent, "it takes several slices"
    run(rank, 2)
    assert [report.serial for report in rank.take(p.RankChecked)] == [9]


@pytest.mark.parametrize("run", [Rank.idle, Rank.step])
@pytest.mark.parametrize("serial", [0, 9], ids=["rolling", "requested"])
def test_checks_leave_the_device_alone_until_an_nccl_abort_has_finished(run, serial, monkeypatch):
    rank, freed = Rank(), threading.Event()
    run(rank, 2)  # leaves results to poll
    if serial:
        rank.monitor.submit(p.CheckIntegrity(1, 4, serial))
    abort = NcclAbort(freed.wait)
    abort.start()
    try:
        with monkeypatch.context() as patch:
            for call in ("__init__", "poll"):
                patch.setattr(PendingCopy, call, lambda *_: pytest.fail("the driver could block this call"))
            run(rank, DEADLINE_S)
    finally:
        freed.set()
    assert abort.wait(60) and not rank.sent
    run(rank, DEADLINE_S)
    assert rank.take(p.RankChecked)[0].serial == serial


def test_a_requested_check_reads_what_the_running_pass_has_already_read():
    rank = Rank(pass_s=0.2)
    rank.monitor.submit(p.CheckIntegrity(1, 4, 1))
    rank.step(0.1)
    rank.shards[1].experts[0]["w"][0] = 0
    rank.fence(5)
    rank.monitor.begin_epoch(5)
    rank.monitor.submit(p.CheckIntegrity(1, 5, 1))  # a new supervisor counts from 1 again
    with pytest.raises(WeightsChanged):
        rank.step(2)
    assert [type(message) for message in rank.sent] == [p.RankCorrupted]


def test_a_requested_check_has_a_fresh_audit():
    rank = Rank()
    rank.step(DEADLINE_S)
    before = rank.take(p.RankChecked)[-1].audits
    rank.shards[1].audit.tensors["weight"].mul_(2)
    rank.monitor.submit(p.CheckIntegrity(1, 4, 1))
    rank.step(0.5)
    (report,) = rank.take(p.RankChecked)
    assert report.audits == (before[0], rank.shards[1].audit.run()) != before


@pytest.mark.parametrize("requests", [False, True])
def test_frequent_fences_do_not_keep_the_pass_from_its_end(requests):
    rank = Rank(pass_s=0.1 if requests else 0.001)
    rank.shards[0].dense["dense11"][0] = 0
    with pytest.raises(WeightsChanged):
        for epoch in range(5, 250):
            rank.fence(epoch)
            rank.monitor.begin_epoch(epoch)
            if requests:
                rank.monitor.submit(p.CheckIntegrity(1, epoch, epoch))
            rank.step(0.03)


def test_a_standby_rank_reports_damage_but_no_passes():
    rank = Rank(epoch=None)
    rank.idle(30)
    assert not rank.sent
    rank.shards[0].dense["dense3"][0] = 0
    rank.idle(DEADLINE_S)
    assert [type(message) for message in rank.sent] == [p.RankCorrupted]
    rank.monitor.verify_repair(5)
    assert rank.monitor.is_corrupted


def test_a_finding_is_repeated_until_all_its_slots_are_repaired():
    rank = Rank()
    for shard in rank.shards:
        shard.experts[1]["w"][1] = 0
    with pytest.raises(WeightsChanged):
        rank.step(DEADLINE_S)
    rank.fence(5)
    rank.fence(6)
    rank.shards[0].reload(1, 1)
    rank.monitor.verify_repair(6)
    assert [(found.epoch, found.serial) for found in rank.take(p.RankCorrupted)] == [(4, 1), (5, 1), (6, 1), (6, 1)]
    assert rank.monitor.is_corrupted
    rank.shards[1].reload(1, 1)
    rank.monitor.verify_repair(7)
    rank.fence(8)
    rank.monitor.begin_epoch(8)
    rank.step(2 * DEADLINE_S)
    assert {type(message) for message in rank.sent} == {p.RankChecked}
    rank.shards[0].experts[1]["w"][1] = 1
    with pytest.raises(WeightsChanged):
        rank.step(DEADLINE_S)
    assert [found.serial for found in rank.take(p.RankCorrupted)] == [2]


def test_damage_found_in_a_move_is_confirmed_without_the_tp_workers():
    rank = Rank()
    rank.shards[0].experts[1]["w"][2] = 0
    rank.monitor.on_weights_changed()
    assert [found.slots for found in rank.take(p.RankCorrupted)] == [((1, 2),)]
    assert rank.tp_workers.waits == 0


def test_damage_that_a_tp_worker_found_in_a_move_is_reported_at_the_fence():
    rank = Rank()
    rank.shards[1].experts[1]["w"][2] = 0
    rank.shards[-1].checker.report_mismatch()
    rank.fence(5)
    assert [(type(message), message.epoch) for message in rank.sent] == [(p.RankBusy, 5), (p.RankCorrupted, 5)]


def test_a_confirmation_extends_the_hang_and_fence_timeouts(monkeypatch):
    rank, allowed = Rank(shards=1), []
    rank.shards[0].checker.total_bytes = 20 << 30
    monkeypatch.setattr(rank.shards[0].weights, "find_damage", lambda slots: allowed.append(rank.steps.busy_s))
    rank.shards[-1].checker.report_mismatch()
    rank.step(0.01)
    assert allowed[0] > 20
    assert rank.steps.busy_s == 0


def test_idle_work_yields_to_a_request():
    source, runs = queue.SimpleQueue(), []

    def run_idle() -> bool:
        runs.append(None)
        if len(runs) == 3:
            source.put("first")
            source.put("second")
        return True

    assert [get_with_heartbeat(source, int, run_idle) for _ in range(2)] == ["first", "second"]
    assert len(runs) == 3
