"""NCCL's asynchronous errors confirm a finding earlier, but never cause one."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.unit.watchdog.heartbeat.learning_group import VICTIM, Group
from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.hang_detector import FailureDetector, Finding, FindingKind
from watchdog.heartbeat.layout import Granularity, Phase, ProcessState
from watchdog.heartbeat.monitor import HeartbeatMonitor
from watchdog.heartbeat.progress import IntervalPolicy
from watchdog.heartbeat.writer import HeartbeatWriter
from watchdog.policy.signals import load_signal_table
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import HealthTracker, Mode
from watchdog.policy.verdict import Verdict, VerdictPolicy

pytestmark = pytest.mark.long

REMOTE, CUDA = 6, 1
PERIOD_S = 0.1


def hang(errors: Mapping[int, int], process: ProcessState = ProcessState.RUNNING) -> tuple[float, Finding]:
    """Hang the victim while ranks report `errors`. Return the time to the confirmed finding, and the finding."""
    group = Group(Granularity.STEP)
    group.work(60.0)
    group.step += 1
    pages = [replace(group._page(rank, waits=True), async_error=errors.get(rank, 0)) for rank in range(4)]
    pages[VICTIM] = replace(group.pages[VICTIM], async_error=errors.get(VICTIM, 0), process=process)
    started = group.now
    while group.now - started < 10:
        group.now += PERIOD_S
        for finding in group.detector.observe(group.now, pages, group.epoch):
            if finding.confirmed and finding.kind is FindingKind.HUNG:
                return group.now - started, finding
    raise AssertionError("no hang was confirmed")


def test_peer_error_confirms_a_hang_earlier() -> None:
    alone_s, alone = hang({})
    with_witness_s, finding = hang({0: REMOTE, 3: REMOTE})
    assert alone_s - with_witness_s == pytest.approx(IntervalPolicy().confirm_s, abs=PERIOD_S * 1.5)
    assert finding.rank == alone.rank == VICTIM
    assert finding.seconds >= finding.limit_s, "the limit also applies with witnesses"
    assert finding.nccl_witnesses == [0, 3] and alone.nccl_witnesses == []


@pytest.mark.parametrize("errors", [{VICTIM: REMOTE}, {0: CUDA}, {0: 3}, {0: 5}])
def test_own_and_local_errors_do_not_confirm(errors: Mapping[int, int]) -> None:
    assert hang(errors)[0] == hang({})[0]


def test_errors_alone_cause_no_finding() -> None:
    group = Group(Granularity.STEP)
    for _ in range(100):
        group.step += 1
        group.now += PERIOD_S
        pages = [replace(group._page(rank), async_error=REMOTE) for rank in range(4)]
        assert group.detector.observe(group.now, pages, group.epoch) == []


def test_errors_are_ignored_while_a_member_is_dead() -> None:
    detector = FailureDetector()
    group = Group(Granularity.STEP, detector)
    group.work(10.0)
    group.step += 1
    pages = [replace(group._page(rank, waits=True), async_error=REMOTE) for rank in range(4)]
    pages[3] = replace(group.pages[3], process=ProcessState.GONE)
    pages[VICTIM] = group.pages[VICTIM]
    for _ in range(30):
        group.now += PERIOD_S
        findings = detector.observe(group.now, pages, group.epoch)
        assert all(finding.nccl_witnesses == [] for finding in findings if finding.kind is FindingKind.HUNG)


class Harness:
    """A health tracker and monitor for two pages of this process."""

    def __init__(self, directory: Path) -> None:
        self.tracker = HealthTracker(
            load_signal_table(), VerdictPolicy(), Mode.ACT, StateStore.load(directory / "state")
        )
        self.writers = [HeartbeatWriter(directory, rank, 10 + rank) for rank in range(2)]
        self.monitor = HeartbeatMonitor()
        self.now = 1000.0
        self.bind(1)

    def bind(self, epoch: int) -> None:
        ranks = tuple(Binding(rank, 10 + rank, None, (), writer.path) for rank, writer in enumerate(self.writers))
        self.tracker.set_bindings(Bindings(epoch, ranks))

    def observe(self) -> list[Any]:
        self.now += PERIOD_S
        self.monitor.observe(self.tracker.bindings, self.tracker, self.now)
        return self.tracker.evaluate(self.now, 1_790_000_000.0)

    def close(self) -> None:
        for writer in self.writers:
            writer.close()
        self.monitor.close()


def test_error_appears_in_status_without_a_verdict(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    for writer in harness.writers:
        writer.begin_epoch(1, Phase.DECODE)
    assert harness.observe() == []
    assert [state.nccl_error for state in harness.monitor.statuses] == [None, None]
    harness.writers[1].report_async_error(REMOTE)
    assert harness.observe() == []
    assert [state.nccl_error for state in harness.monitor.statuses] == [None, "remote error (6)"]
    health = harness.tracker.ranks[1, 11]
    (evidence,) = [entry for entry in health.log.entries(harness.now) if entry.signal == "nccl_async_error"]
    assert evidence.active and evidence.detail["error"] == "remote error (6)"
    assert health.assessment.verdict is Verdict.OK
    harness.close()


def test_error_of_an_ended_epoch_is_ignored(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    for writer in harness.writers:
        writer.begin_epoch(1, Phase.DECODE)
        writer.report_async_error(REMOTE)
    harness.observe()
    assert all(state.nccl_error for state in harness.monitor.statuses)
    harness.bind(2)
    harness.observe()
    assert not any(state.nccl_error for state in harness.monitor.statuses), "fenced, not yet regrouped"
    for writer in harness.writers:
        writer.report_async_error(0)  # the new group has no error
        writer.begin_epoch(2)
    harness.observe()
    assert not any(state.nccl_error for state in harness.monitor.statuses)
    assert not any(
        entry.active for health in harness.tracker.ranks.values() for entry in health.log.entries(harness.now)
    )
    harness.close()
