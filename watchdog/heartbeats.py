"""Heartbeats of the bound ranks: their pages read, and findings turned into evidence."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from watchdog.bindings import Binding, Bindings
from watchdog.heartbeat.culprit import ALLOWED_FOR, HeartbeatJudge
from watchdog.heartbeat.errors import HeartbeatError, PageMissing
from watchdog.heartbeat.findings import Finding, FindingKind
from watchdog.heartbeat.intervals import IntervalPolicy
from watchdog.heartbeat.layout import Phase, ProcessState, Snapshot, ahead
from watchdog.heartbeat.nccl import describe
from watchdog.heartbeat.reader import PageReader
from watchdog.logs import log
from watchdog.ras import RasWitness
from watchdog.verdict import RankView

_SLOW_LIMITS_S = IntervalPolicy().slow_limits_s


class Docket(Protocol):
    """Who is told."""

    views: dict[int, RankView]

    def see_rank(self, binding: Binding, signal: str, holds: bool, now: float, **detail: Any) -> None: ...


@dataclass(frozen=True)
class RankState:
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


class Heartbeats:
    def __init__(self, ras: RasWitness | None = None) -> None:
        self._judge = HeartbeatJudge()
        self._ras = ras or RasWitness()
        self._unheard: frozenset[int] = frozenset()
        """Pids that NCCL's RAS misses. The judge is not told: sound ranks may be among them."""
        self._readers: dict[Path, PageReader] = {}
        self._wrong: dict[Path, str] = {}
        """What was last said about a page that cannot be read: once is enough."""
        self._changed: dict[int, tuple[Snapshot, float]] = {}
        """By incarnation: the page when it last changed."""
        self._stepped: dict[int, tuple[tuple[int, int], float]] = {}
        """By incarnation: its epoch and step, and since when; minus infinity for the first of an epoch."""
        self._advanced: dict[int, tuple[tuple[object, ...], float]] = {}
        """By incarnation: how far it is with its work, and since when."""
        self.standstill: Finding | None = None
        """That of the whole group, if it is confirmed and nobody can be blamed."""
        self.trouble: str | None = None
        """Why a page that is there cannot be read. The daemon itself sees only those that are missing."""
        self.states: list[RankState] = []
        self.newest_epoch = 0
        """That the pages of bound ranks speak of."""

    def observe(self, bindings: Bindings, docket: Docket, now: float) -> None:
        """One look at all pages. To be called about ten times a second."""
        self._forget(bindings)
        self.trouble = None
        pages: dict[int, Snapshot] = {}
        for binding in bindings.ranks:
            if (page := self._read(binding)) is not None:
                pages[binding.incarnation] = page
        self.newest_epoch = max((page.epoch for page in pages.values()), default=0)
        findings = self._judge.observe(now, list(pages.values()), bindings.epoch or None, bindings.shared)
        suspicious = any(one.kind is FindingKind.HUNG for one in findings)
        self._unheard = self._ras.unheard(suspicious, now, self.newest_epoch)
        self._note_standstill(findings)
        self.states = []
        for binding in bindings.ranks:
            page = pages.get(binding.incarnation)
            docket.views[binding.incarnation] = self._view(binding, page, pages.values(), now)
            self._tell(binding, page, findings, docket, bindings.epoch, now)

    def close(self) -> None:
        for reader in self._readers.values():
            reader.close()
        self._readers.clear()
        self._ras.close()

    def _forget(self, bindings: Bindings) -> None:
        paths = {binding.heartbeat for binding in bindings.ranks}
        for path in [path for path in self._readers if path not in paths]:
            self._readers.pop(path).close()
        incarnations = {binding.incarnation for binding in bindings.ranks}
        self._changed = {one: seen for one, seen in self._changed.items() if one in incarnations}
        self._stepped = {one: seen for one, seen in self._stepped.items() if one in incarnations}
        self._advanced = {one: seen for one, seen in self._advanced.items() if one in incarnations}
        self._wrong = {path: error for path, error in self._wrong.items() if path in paths}

    def _read(self, binding: Binding) -> Snapshot | None:
        path = binding.heartbeat
        if path is None:
            return None
        try:
            if path not in self._readers:
                self._readers[path] = PageReader(path)
            page = self._readers[path].read()
        except HeartbeatError as error:
            if path in self._readers:
                self._readers.pop(path).close()
            if not isinstance(error, PageMissing):
                self.trouble = self.trouble or str(error)
            if self._wrong.get(path) != str(error):
                self._wrong[path] = str(error)
                log.info("heartbeat_unreadable", rank=binding.rank, error=str(error))
            return None
        if (page.rank, page.incarnation) != (binding.rank, binding.incarnation):
            return None  # of a predecessor, about to be replaced
        return page

    def _view(self, binding: Binding, page: Snapshot | None, pages: Iterable[Snapshot], now: float) -> RankView:
        who = binding.rank, binding.incarnation, binding.gpu
        if page is None:
            # A further host names no pages: the first one sees whether its ranks stand still.
            return RankView(*who, stuck_s=0.0 if binding.heartbeat is None else None)
        if (silent := self._silent_s(page, now)) is None:
            return RankView(*who, stuck_s=0.0)  # nobody waits for one that is gone
        computed, stuck = self._computed_s(page, now), self._stuck_s(page, now)
        return RankView(*who, silent, computed, allowed_s=_allowed_s(page, pages), stuck_s=stuck)

    def _tell(
        self,
        binding: Binding,
        page: Snapshot | None,
        findings: Sequence[Finding],
        docket: Docket,
        epoch: int,
        now: float,
    ) -> None:
        mine = [one for one in findings if one.incarnation == binding.incarnation]
        hung = next((one for one in mine if one.kind is FindingKind.HUNG and one.confirmed), None)
        slow = next((one for one in mine if one.kind is FindingKind.STRAGGLER), None)
        unheard = page is not None and page.pid in self._unheard
        for signal, finding in (("hung", hung), ("straggler", slow)):
            detail = _detail(finding, unheard) if finding is not None else {}
            docket.see_rank(binding, signal, finding is not None, now, **detail)
        error = self._nccl_error(page, epoch)
        docket.see_rank(binding, "nccl_async_error", error is not None, now, error=error)
        worst = mine[0] if mine else None
        self.states.append(
            RankState(
                binding.rank,
                binding.incarnation,
                binding.gpu,
                "no heartbeat" if page is None else worst.kind.value if worst else "ok",
                page.phase.name.lower() if page else None,
                page.step if page else None,
                docket.views[binding.incarnation].stalled_s,
                worst.reason.value if worst else None,
                error,
            )
        )

    def _nccl_error(self, page: Snapshot | None, epoch: int) -> str | None:
        """Of the group that the rank is in now: what an older one has left on the page is over."""
        if page is None or not page.async_error or page.epoch != epoch or not page.phase.serving:
            return None
        return describe(page.async_error)

    def _silent_s(self, page: Snapshot, now: float) -> float | None:
        """For how long nothing on the page has changed; None when its process is gone, which others see to."""
        if page.process is ProcessState.GONE:
            return None
        seen = self._changed.get(page.incarnation)
        if seen is None or _words(seen[0]) != _words(page):
            seen = self._changed[page.incarnation] = (page, now)
        return round(now - seen[1], 3)

    def _computed_s(self, page: Snapshot, now: float) -> float | None:
        """How long ago it was last seen to go on to another step; None while it never was."""
        before = self._stepped.get(page.incarnation)
        if before is None or before[0] != (page.epoch, page.step):
            goes_on = before is not None and before[0][0] == page.epoch
            before = self._stepped[page.incarnation] = ((page.epoch, page.step), now if goes_on else float("-inf"))
        return round(now - before[1], 3) if before[1] > float("-inf") else None

    def _stuck_s(self, page: Snapshot, now: float) -> float:
        """For how long it has not got on. The work of an idle rank is to turn its loop."""
        position = _words(page) if page.phase is Phase.IDLE else (page.epoch, page.step, page.phase, page.completed)
        before = self._advanced.get(page.incarnation)
        if before is None or before[0] != position:
            before = self._advanced[page.incarnation] = (position, now)
        return round(now - before[1], 3)

    def _note_standstill(self, findings: Sequence[Finding]) -> None:
        nobody = next((one for one in findings if one.kind is FindingKind.NOBODY and one.confirmed), None)
        if nobody is not None and (self.standstill is None or self.standstill.reason is not nobody.reason):
            seconds = round(nobody.seconds, 2)
            log.warning("group_stands_still", epoch=nobody.epoch, reason=nobody.reason.value, seconds=seconds)
        self.standstill = nobody


def _words(page: Snapshot) -> tuple[object, ...]:
    return (page.sequence, page.last_beat_ns, page.entered, page.completed)


def _allowed_s(page: Snapshot, pages: Iterable[Snapshot]) -> float:
    """The time for long work that this rank has announced, or a peer that it has to wait for."""
    if not page.phase.serving:
        return _announced_s(page)
    peers = (one for one in pages if one.epoch == page.epoch and one.phase.serving)
    return max(_announced_s(one) for one in peers if one.process is not ProcessState.GONE)


def _announced_s(page: Snapshot) -> float:
    at_once = ahead(page.entered_total, page.completed_total)  # a CUDA graph is inside all of its collectives
    return _SLOW_LIMITS_S.get(page.phase, 0.0) + page.allowance_ns / 1e9 * max(1.0, at_once / ALLOWED_FOR)


def _detail(finding: Finding, unheard: bool) -> dict[str, Any]:
    detail: dict[str, Any] = {"reason": finding.reason.value, "epoch": finding.epoch}
    if finding.slowdown is not None:
        detail["slowdown"] = round(finding.slowdown, 2)
    else:
        detail |= {"seconds": round(finding.seconds, 2), "limit_s": round(finding.limit_s, 2)}
        if witnesses := finding.evidence.get("nccl_witnesses"):
            detail["nccl_errors_at_ranks"] = witnesses
        if unheard:
            detail["nccl_unheard"] = True
    return detail
