"""Reads the heartbeat pages of the bound ranks, turns findings into evidence, and times standstill fences."""

from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.hang_detector import (
    COLLECTIVES_PER_ALLOWANCE,
    FailureDetector,
    Finding,
    FindingKind,
    FindingReason,
)
from watchdog.heartbeat.layout import HeartbeatError, PageMissing, PageSnapshot, Phase, ProcessState, counter_diff
from watchdog.heartbeat.progress import IntervalPolicy
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.nccl import describe_nccl_error
from watchdog.policy.tracker import HealthTracker
from watchdog.policy.verdict import RankProgress
from watchdog.system.logs import log

_PHASE_TIMEOUTS_S = IntervalPolicy().phase_timeouts_s
MIN_FENCE_DELAY_S = 1.0
STANDSTILL_HISTORY_S = 3600.0


@dataclass(frozen=True)
class RankStatus:
    """One rank in the output of `status`. `finding` is a `FindingKind` value, `ok` or `no heartbeat`."""

    rank: int
    incarnation: int
    gpu: str | None
    finding: str
    phase: str | None = None
    step: int | None = None
    silent_s: float | None = None
    reason: str | None = None
    nccl_error: str | None = None


class _ChangeTimer:
    """Measures, for each incarnation, how long a value has stayed the same."""

    def __init__(self) -> None:
        self.last: dict[int, tuple[object, float]] = {}

    def unchanged_s(self, incarnation: int, value: object, now: float) -> float:
        if incarnation not in self.last or self.last[incarnation][0] != value:
            self.last[incarnation] = (value, now)
        return round(now - self.last[incarnation][1], 3)


class HeartbeatMonitor:
    def __init__(self) -> None:
        self._detector = FailureDetector()
        self._readers: dict[Path, HeartbeatReader] = {}
        self._logged_errors: dict[Path, str] = {}
        self._activity, self._progress = _ChangeTimer(), _ChangeTimer()
        self._last_step: dict[int, tuple[int, int, float | None]] = {}  # epoch, step, and when the step advanced
        self.standstill: Finding | None = None  # only a confirmed one
        self.read_error: str | None = None  # of a page that exists; the daemon notices missing pages itself
        self.statuses: list[RankStatus] = []
        self.newest_epoch = 0

    def observe(self, bindings: Bindings, tracker: HealthTracker, now: float) -> None:
        """Read all pages and update `tracker`. Call this about ten times a second."""
        self._drop_unbound(bindings)
        self.read_error = None
        pages: dict[int, PageSnapshot] = {}
        for binding in bindings.ranks:
            if (page := self._read_page(binding)) is not None:
                pages[binding.incarnation] = page
        self.newest_epoch = max((page.epoch for page in pages.values()), default=0)
        findings = self._detector.observe(now, list(pages.values()), bindings.epoch or None, bindings.has_shared_gpu)
        self._update_standstill(findings)
        self.statuses = []
        for binding in bindings.ranks:
            page = pages.get(binding.incarnation)
            tracker.rank_progress[binding.incarnation] = self._measure_progress(binding, page, pages.values(), now)
            self._report_rank(binding, page, findings, tracker, bindings.epoch, now)

    def close(self) -> None:
        for reader in self._readers.values():
            reader.close()
        self._readers.clear()

    def _drop_unbound(self, bindings: Bindings) -> None:
        paths = {binding.heartbeat for binding in bindings.ranks}
        for path in [path for path in self._readers if path not in paths]:
            self._readers.pop(path).close()
        incarnations = {binding.incarnation for binding in bindings.ranks}
        for history in (self._activity.last, self._progress.last, self._last_step):
            for incarnation in history.keys() - incarnations:
                del history[incarnation]
        self._logged_errors = {path: error for path, error in self._logged_errors.items() if path in paths}

    def _read_page(self, binding: Binding) -> PageSnapshot | None:
        path = binding.heartbeat
        if path is None:
            return None
        try:
            if path not in self._readers:
                self._readers[path] = HeartbeatReader(path)
            page = self._readers[path].read()
        except HeartbeatError as error:
            if path in self._readers:
                self._readers.pop(path).close()
            if not isinstance(error, PageMissing):
                self.read_error = self.read_error or str(error)
            if self._logged_errors.get(path) != str(error):
                self._logged_errors[path] = str(error)
                log.info("heartbeat_unreadable", rank=binding.rank, error=str(error))
            return None
        if (page.rank, page.incarnation) != (binding.rank, binding.incarnation):
            return None  # left by a previous process, and about to be replaced
        return page

    def _measure_progress(
        self, binding: Binding, page: PageSnapshot | None, pages: Iterable[PageSnapshot], now: float
    ) -> RankProgress:
        identity = binding.rank, binding.incarnation, binding.gpu
        if page is None:
            # A worker node binds no pages, because the head node's watchdog detects the hangs of its ranks.
            return RankProgress(*identity, stuck_s=0.0 if binding.heartbeat is None else None)
        if page.process is ProcessState.GONE:
            return RankProgress(*identity, stuck_s=0.0)  # no rank waits for it
        activity = (page.sequence, page.last_beat_ns, page.entered, page.completed)
        # For an idle rank, any beat is progress.
        position = activity if page.phase is Phase.IDLE else (page.epoch, page.step, page.phase, page.completed)
        return RankProgress(
            *identity,
            self._activity.unchanged_s(page.incarnation, activity, now),
            self._since_step_s(page, now),
            allowance_s=_group_allowance_s(page, pages),
            stuck_s=self._progress.unchanged_s(page.incarnation, position, now),
        )

    def _report_rank(
        self,
        binding: Binding,
        page: PageSnapshot | None,
        findings: Sequence[Finding],
        tracker: HealthTracker,
        epoch: int,
        now: float,
    ) -> None:
        own = [finding for finding in findings if finding.incarnation == binding.incarnation]
        hung = next((finding for finding in own if finding.kind is FindingKind.HUNG and finding.confirmed), None)
        slow = next((finding for finding in own if finding.kind is FindingKind.STRAGGLER), None)
        for signal, finding in (("hung", hung), ("straggler", slow)):
            detail = _finding_detail(finding) if finding is not None else {}
            tracker.set_rank_condition(binding, signal, finding is not None, now, **detail)
        error = None
        if page is not None and page.async_error and page.epoch == epoch and page.phase.serving:  # else an old group's
            error = describe_nccl_error(page.async_error)
        tracker.set_rank_condition(binding, "nccl_async_error", error is not None, now, error=error)
        worst = own[0] if own else None
        self.statuses.append(
            RankStatus(
                binding.rank,
                binding.incarnation,
                binding.gpu,
                "no heartbeat" if page is None else worst.kind.value if worst else "ok",
                page.phase.name.lower() if page else None,
                page.step if page else None,
                tracker.rank_progress[binding.incarnation].silent_s,
                worst.reason.value if worst else None,
                error,
            )
        )

    def _since_step_s(self, page: PageSnapshot, now: float) -> float | None:
        """Return the time since the rank last advanced to another step, or None if it has not in this epoch."""
        epoch, step, advanced_at = self._last_step.get(page.incarnation, (None, None, None))
        if (epoch, step) != (page.epoch, page.step):
            advanced_at = now if epoch == page.epoch else None
            self._last_step[page.incarnation] = (page.epoch, page.step, advanced_at)
        return None if advanced_at is None else round(now - advanced_at, 3)

    def _update_standstill(self, findings: Sequence[Finding]) -> None:
        current = next((f for f in findings if f.kind is FindingKind.STANDSTILL and f.confirmed), None)
        if current is not None and (self.standstill is None or self.standstill.reason is not current.reason):
            seconds = round(current.seconds, 2)
            log.warning("group_stands_still", epoch=current.epoch, reason=current.reason.value, seconds=seconds)
        self.standstill = current


def _group_allowance_s(page: PageSnapshot, pages: Iterable[PageSnapshot]) -> float:
    """Return the longest allowance of this rank and of the peers that it has to wait for."""
    if not page.phase.serving:
        return _own_allowance_s(page)
    members = (peer for peer in pages if peer.epoch == page.epoch and peer.phase.serving)
    return max(_own_allowance_s(member) for member in members if member.process is not ProcessState.GONE)


def _own_allowance_s(page: PageSnapshot) -> float:
    pending = counter_diff(page.entered_total, page.completed_total)  # a CUDA graph enters all its collectives at once
    factor = max(1.0, pending / COLLECTIVES_PER_ALLOWANCE)
    return _PHASE_TIMEOUTS_S.get(page.phase, 0.0) + page.allowance_ns / 1e9 * factor


def _finding_detail(finding: Finding) -> dict[str, Any]:
    detail: dict[str, Any] = {"reason": finding.reason.value, "epoch": finding.epoch}
    if finding.slowdown is not None:
        detail["slowdown"] = round(finding.slowdown, 2)
    else:
        detail |= {"seconds": round(finding.seconds, 2), "limit_s": round(finding.limit_s, 2)}
        if finding.nccl_witnesses:
            detail["nccl_errors_at_ranks"] = finding.nccl_witnesses
    return detail


@dataclass(frozen=True)
class _StandstillRecord:
    epoch: int
    seen_at: float
    overdue_s: float  # beyond its limit
    incarnations: Set[int]


class StandstillTimer:
    """Decides when to request a fence for a standstill, at most `max_s` after its limit.

    The fence frees the ranks that only wait and exposes the hung one, so it should come soon. But it aborts the step,
    and a merely slow step would never finish, so the delay grows if the same ranks have survived a standstill.
    """

    def __init__(self, max_s: float) -> None:
        self._max_s = max_s
        self._current: _StandstillRecord | None = None
        self._history: list[_StandstillRecord] = []

    def update(self, finding: Finding | None, incarnations: Set[int], now: float) -> float | None:
        """Return None until a fence is due, and then the rest of `max_s`, for ranks that are all just slow."""
        if self._current is not None and (finding is None or finding.epoch != self._current.epoch):
            self._history.append(self._current)
        # A standstill that cost a rank was not a slow step.
        self._history = [
            past
            for past in self._history
            if now - past.seen_at < STANDSTILL_HISTORY_S and past.incarnations <= incarnations
        ]
        if finding is None:
            self._current = None
            return None
        overdue_s, due_s = finding.seconds - finding.limit_s, self._max_s
        self._current = _StandstillRecord(finding.epoch, now, overdue_s, incarnations)
        if len(incarnations) > 1 and finding.reason is not FindingReason.ALL_SILENT:  # else a fence would free no rank
            backoffs = (2 * past.overdue_s for past in self._history)
            due_s = min(due_s, max(MIN_FENCE_DELAY_S, finding.graph_allowance_s, *backoffs))
        return max(0.0, self._max_s - overdue_s) if overdue_s >= due_s else None


def find_unresponsive_rank(before: Bindings, after: Bindings) -> Binding | None:
    """Return the only rank that did not respond to a standstill fence, given the groups before and after it.

    The fence and the loss each start an epoch, so a rank that is gone after a single one was lost for another reason.
    """
    remaining = {binding.incarnation for binding in after.ranks}
    lost = [binding for binding in before.ranks if binding.incarnation not in remaining]
    return lost[0] if len(lost) == 1 and after.instance == before.instance and after.epoch > before.epoch + 1 else None
