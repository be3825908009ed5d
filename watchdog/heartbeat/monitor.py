"""When the daemon is told of a group that stands still with no rank to blame. Pure.

Its fence then frees all who only wait, and shows who hangs. Clients wait until then, so it comes soon. But it voids the
step, and one that is only slow would never end: so ranks get longer if they have come through a standstill before.

Heartbeats of the bound ranks: their pages read, and findings turned into evidence.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.detector import COLLECTIVES_PER_ALLOWANCE, FailureDetector, Finding, FindingKind, FindingReason
from watchdog.heartbeat.layout import HeartbeatError, PageMissing, PageSnapshot, Phase, ProcessState, counter_diff
from watchdog.heartbeat.progress import IntervalPolicy
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.nccl import RasMonitor, describe_nccl_error
from watchdog.policy.verdict import RankProgress
from watchdog.system.logs import log

_PHASE_TIMEOUTS_S = IntervalPolicy().phase_timeouts_s


class RankHealthSink(Protocol):
    """Who is told."""

    rank_progress: dict[int, RankProgress]

    def set_rank_condition(self, binding: Binding, signal: str, active: bool, now: float, **detail: Any) -> None: ...


@dataclass(frozen=True)
class RankStatus:
    """One rank as `status` shows it. `finding` is one of FindingKind, `ok`, or `no heartbeat`."""

    rank: int
    incarnation: int
    gpu: str | None
    finding: str
    phase: str | None = None
    step: int | None = None
    silent_s: float | None = None
    reason: str | None = None
    nccl_error: str | None = None


class HeartbeatMonitor:
    def __init__(self, ras: RasMonitor | None = None) -> None:
        self._detector = FailureDetector()
        self._ras = ras or RasMonitor()
        self._unresponsive_pids: frozenset[int] = frozenset()
        """Pids that NCCL's RAS misses. The judge is not told: sound ranks may be among them."""
        self._readers: dict[Path, HeartbeatReader] = {}
        self._logged_errors: dict[Path, str] = {}
        """What was last said about a page that cannot be read: once is enough."""
        self._last_change: dict[int, tuple[PageSnapshot, float]] = {}
        """By incarnation: the page when it last changed."""
        self._last_step: dict[int, tuple[tuple[int, int], float]] = {}
        """By incarnation: its epoch and step, and since when; minus infinity for the first of an epoch."""
        self._last_progress: dict[int, tuple[tuple[object, ...], float]] = {}
        """By incarnation: how far it is with its work, and since when."""
        self.standstill: Finding | None = None
        """That of the whole group, if it is confirmed and nobody can be blamed."""
        self.read_error: str | None = None
        """Why a page that is there cannot be read. The daemon itself sees only those that are missing."""
        self.statuses: list[RankStatus] = []
        self.newest_epoch = 0
        """That the pages of bound ranks speak of."""

    def observe(self, bindings: Bindings, tracker: RankHealthSink, now: float) -> None:
        """One look at all pages. To be called about ten times a second."""
        self._drop_unbound(bindings)
        self.read_error = None
        pages: dict[int, PageSnapshot] = {}
        for binding in bindings.ranks:
            if (page := self._read_page(binding)) is not None:
                pages[binding.incarnation] = page
        self.newest_epoch = max((page.epoch for page in pages.values()), default=0)
        findings = self._detector.observe(now, list(pages.values()), bindings.epoch or None, bindings.has_shared_gpu)
        suspicious = any(one.kind is FindingKind.HUNG for one in findings)
        self._unresponsive_pids = self._ras.unresponsive_pids(suspicious, now, self.newest_epoch)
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
        self._ras.close()

    def _drop_unbound(self, bindings: Bindings) -> None:
        paths = {binding.heartbeat for binding in bindings.ranks}
        for path in [path for path in self._readers if path not in paths]:
            self._readers.pop(path).close()
        incarnations = {binding.incarnation for binding in bindings.ranks}
        self._last_change = {one: seen for one, seen in self._last_change.items() if one in incarnations}
        self._last_step = {one: seen for one, seen in self._last_step.items() if one in incarnations}
        self._last_progress = {one: seen for one, seen in self._last_progress.items() if one in incarnations}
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
            return None  # of a predecessor, about to be replaced
        return page

    def _measure_progress(
        self, binding: Binding, page: PageSnapshot | None, pages: Iterable[PageSnapshot], now: float
    ) -> RankProgress:
        who = binding.rank, binding.incarnation, binding.gpu
        if page is None:
            # A further host names no pages: the first one sees whether its ranks stand still.
            return RankProgress(*who, stuck_s=0.0 if binding.heartbeat is None else None)
        if (silent := self._silent_s(page, now)) is None:
            return RankProgress(*who, stuck_s=0.0)  # nobody waits for one that is gone
        computed, stuck = self._since_step_s(page, now), self._stuck_s(page, now)
        return RankProgress(*who, silent, computed, allowance_s=_group_allowance_s(page, pages), stuck_s=stuck)

    def _report_rank(
        self,
        binding: Binding,
        page: PageSnapshot | None,
        findings: Sequence[Finding],
        tracker: RankHealthSink,
        epoch: int,
        now: float,
    ) -> None:
        mine = [one for one in findings if one.incarnation == binding.incarnation]
        hung = next((one for one in mine if one.kind is FindingKind.HUNG and one.confirmed), None)
        slow = next((one for one in mine if one.kind is FindingKind.STRAGGLER), None)
        unheard = page is not None and page.pid in self._unresponsive_pids
        for signal, finding in (("hung", hung), ("straggler", slow)):
            detail = _finding_detail(finding, unheard) if finding is not None else {}
            tracker.set_rank_condition(binding, signal, finding is not None, now, **detail)
        error = self._nccl_error(page, epoch)
        tracker.set_rank_condition(binding, "nccl_async_error", error is not None, now, error=error)
        worst = mine[0] if mine else None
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

    def _nccl_error(self, page: PageSnapshot | None, epoch: int) -> str | None:
        """Of the group that the rank is in now: what an older one has left on the page is over."""
        if page is None or not page.async_error or page.epoch != epoch or not page.phase.serving:
            return None
        return describe_nccl_error(page.async_error)

    def _silent_s(self, page: PageSnapshot, now: float) -> float | None:
        """For how long nothing on the page has changed; None when its process is gone, which others see to."""
        if page.process is ProcessState.GONE:
            return None
        seen = self._last_change.get(page.incarnation)
        if seen is None or _activity_key(seen[0]) != _activity_key(page):
            seen = self._last_change[page.incarnation] = (page, now)
        return round(now - seen[1], 3)

    def _since_step_s(self, page: PageSnapshot, now: float) -> float | None:
        """How long ago it was last seen to go on to another step; None while it never was."""
        before = self._last_step.get(page.incarnation)
        if before is None or before[0] != (page.epoch, page.step):
            goes_on = before is not None and before[0][0] == page.epoch
            before = self._last_step[page.incarnation] = ((page.epoch, page.step), now if goes_on else float("-inf"))
        return round(now - before[1], 3) if before[1] > float("-inf") else None

    def _stuck_s(self, page: PageSnapshot, now: float) -> float:
        """For how long it has not got on. The work of an idle rank is to turn its loop."""
        position = (
            _activity_key(page) if page.phase is Phase.IDLE else (page.epoch, page.step, page.phase, page.completed)
        )
        before = self._last_progress.get(page.incarnation)
        if before is None or before[0] != position:
            before = self._last_progress[page.incarnation] = (position, now)
        return round(now - before[1], 3)

    def _update_standstill(self, findings: Sequence[Finding]) -> None:
        nobody = next((one for one in findings if one.kind is FindingKind.STANDSTILL and one.confirmed), None)
        if nobody is not None and (self.standstill is None or self.standstill.reason is not nobody.reason):
            seconds = round(nobody.seconds, 2)
            log.warning("group_stands_still", epoch=nobody.epoch, reason=nobody.reason.value, seconds=seconds)
        self.standstill = nobody


def _activity_key(page: PageSnapshot) -> tuple[object, ...]:
    return (page.sequence, page.last_beat_ns, page.entered, page.completed)


def _group_allowance_s(page: PageSnapshot, pages: Iterable[PageSnapshot]) -> float:
    """The time for long work that this rank has announced, or a peer that it has to wait for."""
    if not page.phase.serving:
        return _own_allowance_s(page)
    peers = (one for one in pages if one.epoch == page.epoch and one.phase.serving)
    return max(_own_allowance_s(one) for one in peers if one.process is not ProcessState.GONE)


def _own_allowance_s(page: PageSnapshot) -> float:
    at_once = counter_diff(page.entered_total, page.completed_total)  # a CUDA graph is inside all of its collectives
    return _PHASE_TIMEOUTS_S.get(page.phase, 0.0) + page.allowance_ns / 1e9 * max(
        1.0, at_once / COLLECTIVES_PER_ALLOWANCE
    )


def _finding_detail(finding: Finding, unresponsive: bool) -> dict[str, Any]:
    detail: dict[str, Any] = {"reason": finding.reason.value, "epoch": finding.epoch}
    if finding.slowdown is not None:
        detail["slowdown"] = round(finding.slowdown, 2)
    else:
        detail |= {"seconds": round(finding.seconds, 2), "limit_s": round(finding.limit_s, 2)}
        if witnesses := finding.evidence.get("nccl_witnesses"):
            detail["nccl_errors_at_ranks"] = witnesses
        if unresponsive:
            detail["nccl_unheard"] = True
    return detail


MIN_FENCE_DELAY_S = 1.0
STANDSTILL_HISTORY_S = 3600.0


@dataclass(frozen=True)
class _StandstillRecord:
    """`overdue_s`: beyond its limit. `ranks`: incarnations."""

    epoch: int
    seen_at: float
    overdue_s: float
    incarnations: Set[int]


class StandstillTimer:
    def __init__(self, max_s: float) -> None:
        """`max_s`: how long one may last beyond its limit, whatever its kind."""
        self._max_s = max_s
        self._current: _StandstillRecord | None = None
        self._history: list[_StandstillRecord] = []

    def update(self, finding: Finding | None, incarnations: Set[int], now: float) -> float | None:
        """None until a fence is due. Then how much of the longest time is left, for ranks that are all slow."""
        if self._current is not None and (finding is None or finding.epoch != self._current.epoch):
            self._history.append(self._current)
        # One that has cost a rank was no slow step.
        self._history = [
            one
            for one in self._history
            if now - one.seen_at < STANDSTILL_HISTORY_S and one.incarnations <= incarnations
        ]
        if finding is None:
            self._current = None
            return None
        self._current = present = _StandstillRecord(finding.epoch, now, finding.seconds - finding.limit_s, incarnations)
        due_s = self._max_s
        if len(incarnations) > 1 and finding.reason is not FindingReason.ALL_SILENT:  # else a fence would free nobody
            due_s = min(
                due_s, max(MIN_FENCE_DELAY_S, finding.graph_allowance_s, *(2 * one.overdue_s for one in self._history))
            )
        return max(0.0, self._max_s - present.overdue_s) if present.overdue_s >= due_s else None


def find_unresponsive_rank(before: Bindings, after: Bindings) -> Binding | None:
    """The rank that has not answered the fence of a standstill, if it is one alone. `after`: of the next group.

    The fence begins an epoch, and so does the loss: a rank that is gone after one was lost for another reason.
    """
    left = {one.incarnation for one in after.ranks}
    lost = [one for one in before.ranks if one.incarnation not in left]
    return lost[0] if len(lost) == 1 and after.instance == before.instance and after.epoch > before.epoch + 1 else None
