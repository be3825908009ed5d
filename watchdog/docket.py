"""The docket: all cases. It collects evidence on GPUs and ranks, has it judged, and says which verdicts are new.

No I/O and no clock: the service around it says what was seen and when, and delivers the rulings.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from typing import Any

from watchdog.bindings import Binding, Bindings
from watchdog.evidence import OF_WIRING, WIRING_FIELDS, EvidenceLog, Observer, Wiring
from watchdog.signals import SignalClass, SignalTable
from watchdog.state import State
from watchdog.verdict import (
    DRAIN_PEERS,
    ECHO_S,
    HEALTHY,
    SPREAD_S,
    Bound,
    Judgement,
    Policy,
    RankView,
    Verdict,
    as_json,
    held_back,
    judge_gpu,
    judge_rank,
    link_error,
    reported_too,
    shared_reboots,
    shared_troubles,
    stopped_by,
    without_echoes,
)

Target = str | tuple[int, int]
"""A GPU's UUID, or (rank, incarnation)."""


class Mode(StrEnum):
    OBSERVE = "observe"
    ACT = "act"


@dataclass(frozen=True)
class Ruling:
    """One verdict as it is published. `act` is false when it is only to be known; `held` then says why."""

    id: str
    target: Target
    epoch: int
    verdict: Verdict
    signal: str | None
    reason: str
    evidence: tuple[dict[str, Any], ...]
    act: bool
    held: str | None
    wall: float
    incarnations: frozenset[int] = frozenset()
    """Of the ranks that were bound to the GPU then."""
    of_host: bool = False

    def as_json(self) -> dict[str, Any]:
        if isinstance(self.target, str):
            target: dict[str, Any] = {"gpu": self.target, **({"of_host": True} if self.of_host else {})}
        else:
            target = {"rank": self.target[0], "incarnation": self.target[1]}
        return {
            "id": self.id,
            **target,
            "epoch": self.epoch,
            "verdict": self.verdict.value,
            "signal": self.signal,
            "reason": self.reason,
            "act": self.act,
            "held": self.held,
            "at": round(self.wall, 3),
            "evidence": list(self.evidence),
        }

    def for_log(self) -> dict[str, Any]:
        """The same in short: a line has its own time. Evidence by signal."""
        body = {name: value for name, value in self.as_json().items() if name != "at" and value is not None}
        body["evidence"] = {
            one["signal"]: {name: value for name, value in one.items() if name != "signal"} for one in self.evidence
        }
        return body


@dataclass
class Case:
    """One GPU or rank."""

    log: EvidenceLog
    ruling: Ruling | None = None
    judgement: Judgement = HEALTHY
    since: float = 0.0
    """Wall-clock time of the present verdict."""
    again: bool = False
    """Its ruling is to be issued once more."""


@dataclass(frozen=True)
class Present:
    """What the driver lists of a GPU. `slot`: its address on the PCI bus."""

    index: int
    name: str
    unsupported: tuple[str, ...]
    slot: str | None = None


@dataclass
class GpuCase(Case):
    observer: Observer = field(kw_only=True)
    index: int | None = None
    name: str = ""
    unsupported: tuple[str, ...] = ()
    slot: str | None = None
    failed: tuple[float, ...] = ()
    """When it was last found to be unfit; also since when that had waited."""
    waits: float | None = None
    """Since when it would be drained for errors of links that another GPU reports too."""
    hung: int | None = None
    """The incarnation whose hang was last counted against it."""
    left_out: bool = False
    """An earlier watchdog took it out of service, and this one does not know yet that it is well."""


UNANSWERING = frozenset({"driver_error", "driver_stalled", "driver_wedged"})
"""Conditions that need not convict a GPU, and leave it of no use while they hold."""

WAKING_S = 60.0
"""A GPU that nobody held while no watchdog ran may first have to train its links, and to register again."""


class Docket:
    def __init__(self, table: SignalTable, policy: Policy, mode: Mode, state: State) -> None:
        self._table = table
        self.policy = policy
        self.mode = mode
        self.state = state
        self.bindings = Bindings()
        self.gpus: dict[str, GpuCase] = {}
        self.ranks: dict[tuple[int, int], Case] = {}
        self.views: dict[int, RankView] = {}
        """By incarnation, from heartbeats."""
        self.trouble: str | None = None
        """What is wrong with all GPUs, so with the driver."""
        self._bound_at: dict[int, float] = {}
        """By incarnation: when the daemon first named it."""
        self._common: dict[str, float] = {}
        """Conditions that all GPUs have shared, and until when; infinity while they do."""
        self._released: dict[str, Wiring] = {}
        """What GPUs were to have before their release, until they have been compared with the others."""
        self._now = 0.0
        """Of the latest review."""
        self._exclusions: dict[str, float] = {}
        self._peer_drains: list[tuple[str, float]] = []
        self._restarts: list[float] = []
        self._run = secrets.token_hex(4)
        self._count = 0

    def gpu(self, uuid: str) -> GpuCase:
        if uuid not in self.gpus:
            log = EvidenceLog()
            patience_s = 0.0 if self.state.out_for(uuid) else WAKING_S
            observer = Observer(self._table, log, self.state.wiring(uuid), patience_s)
            self.gpus[uuid] = GpuCase(log, observer=observer, left_out=self.state.record(uuid).verdict.removes)
        return self.gpus[uuid]

    def see_gpus(self, present: Mapping[str, Present], absent: Iterable[str], now: float) -> None:
        """The driver's list, by UUID, and the known GPUs that are not on it any more."""
        for uuid, gpu in present.items():
            case = self.gpu(uuid)
            case.index, case.name, case.unsupported, case.slot = gpu.index, gpu.name, gpu.unsupported, gpu.slot
            case.log.hold("gpu_missing", False, now)
        for uuid in absent:
            self.gpu(uuid).log.hold("gpu_missing", True, now)

    def compare(self, read: Collection[str], now: float) -> None:
        """Tell what is wrong with one GPU from what they all have. `read`: those that are being read."""
        for case in self.gpus.values():
            case.observer.pass_time(now)
        cases = {uuid: self.gpus[uuid] for uuid in read if self.gpus[uuid].observer.reading}
        states = {uuid: case.observer.reading["status"] for uuid, case in cases.items()}
        failing = {uuid for uuid, status in states.items() if status == "error"}
        for uuid in cases:
            # A lost GPU may answer so. If all do, it is the driver.
            self.gpus[uuid].log.hold("driver_unusable", uuid in failing and len(failing) < len(states), now)
        errors = {str(cases[uuid].observer.reading.get("error")) for uuid in failing}
        self.trouble = (
            f"all GPUs answer: {'; '.join(sorted(errors))}" if failing and len(failing) == len(states) else None
        )
        self._share_releases({uuid: case.observer for uuid, case in cases.items() if states[uuid] == "ok"}, now)
        conditions = [frozenset(one.signal for one in case.log.all(now) if one.active) for case in cases.values()]
        shared = frozenset.intersection(*conditions) if len(conditions) > 1 else frozenset()
        # What has worked on no GPU since this began may be meant so, even if some never had it and cannot miss it.
        shared |= OF_WIRING.difference(*(case.observer.worked for case in self.gpus.values()))
        # Requests would be no better off elsewhere.
        self._common = {signal: min(until, now) for signal, until in self._common.items()}
        self._common.update(dict.fromkeys(shared, math.inf))
        out = {case.slot for case in self.gpus.values() if case.slot is not None and case.judgement.verdict.removes}
        for case in cases.values():
            case.observer.excuse(out - {case.slot}, now)

    def _share_releases(self, observers: Mapping[str, Observer], now: float) -> None:
        """A loss that all GPUs have is accepted of all, or the rest would be drained for what one no longer shares.

        By readings, not by conditions: after a restart a release comes before any of these holds.
        """
        for released in self._released.keys() & observers.keys() if len(observers) > 1 else ():
            of_all = observers[released].lacks(self._released.pop(released))
            others = [(one, one.lacks(one.expected)) for uuid, one in observers.items() if uuid != released]
            of_all.intersection_update(*(lacks for _, lacks in others))
            for one, lacks in others:
                if lacks and lacks == of_all:
                    one.accept_wiring(now)

    def see_event(self, uuid: str, signal: str, number: int, now: float) -> bool:
        """Whether the driver's recovery action must be read again."""
        name = f"xid:{number}" if signal == "xid" else signal
        try:
            rule = self._table.rule(name)
        except KeyError:
            return False
        self.gpu(uuid).log.occur(name, now)
        return rule.cls is SignalClass.RE_READ

    def see_rank(self, binding: Binding, signal: str, holds: bool, now: float, **detail: Any) -> None:
        case = self.ranks.setdefault((binding.rank, binding.incarnation), Case(EvidenceLog()))
        case.log.hold(signal, holds, now, **detail)

    def bind(self, bindings: Bindings) -> None:
        """The daemon's present bindings. Cases of ranks that are gone are closed."""
        before, self.bindings = self.bindings, bindings
        current = {(one.rank, one.incarnation) for one in bindings.ranks}
        self.ranks = {key: case for key, case in self.ranks.items() if key in current}
        for key in current:
            self.ranks.setdefault(key, Case(EvidenceLog()))
        self.views = {
            one.incarnation: self.views[one.incarnation] for one in bindings.ranks if one.incarnation in self.views
        }
        self._bound_at = {one.incarnation: self._bound_at.get(one.incarnation, self._now) for one in bindings.ranks}
        for uuid, wall in bindings.released.items():
            had = self.gpus[uuid].observer.expected if uuid in self.gpus else self.state.wiring(uuid)
            # One that has just come is later than a quarantine that stands, also if the clock was set back in between.
            new = before.instance and before.instance == bindings.instance and before.released.get(uuid) != wall
            ends_all = new and self.state.record(uuid).history.quarantined
            forgiven = self.state.release(uuid, math.inf if ends_all else wall)
            if forgiven:
                self.gpu(uuid).log.forget()
            if self.state.release_wiring(uuid, wall) or forgiven:
                self.gpu(uuid).observer.accept_wiring(self._now)
                self._released.setdefault(uuid, had)

    def say_again(self, targets: Iterable[Target] | None = None) -> None:
        """Issue rulings again at the next review: these, which a daemon in another epoch has refused, or all that are
        not `ok`, for one that was restarted."""
        cases: Iterable[tuple[Target, Case]] = (*self.gpus.items(), *self.ranks.items())
        wanted = None if targets is None else set(targets)
        for target, case in cases:
            if case.ruling is not None and (wanted is None or target in wanted):
                case.again |= wanted is not None or case.ruling.verdict is not Verdict.OK

    def review(self, now: float, wall: float) -> list[Ruling]:
        """Judge all cases. Returns the rulings that are new, the gravest first."""
        rulings = []
        self._now = now
        judged: dict[str, Judgement] = {}
        # In turn, so that of two ends of a link only the first goes.
        for uuid, gpu in sorted(self.gpus.items(), key=lambda pair: pair[1].waits or 0.0):
            judged[uuid] = self._judge_gpu(uuid, gpu, now, wall)
            gpu.left_out = gpu.left_out and self._may_be_unwell(uuid, now, wall)
            if judged[uuid].verdict.removes and not gpu.judgement.verdict.removes:
                gpu.failed = (now,) if gpu.waits is None else (gpu.waits, now)
        for uuid, judgement in sorted(judged.items(), key=lambda pair: -pair[1].verdict.severity):
            for_gpu = judgement if judgement.verdict is not Verdict.RESTART_RANK else _only_suspect(judgement)
            if ruling := self._rule(uuid, self.gpus[uuid], for_gpu, now, wall):
                rulings.append(ruling)
            self._remember(uuid, judgement, wall)
            self.state.set_wiring(uuid, self.gpus[uuid].observer.wiring, wall)
        for binding in self.bindings.ranks:
            key = (binding.rank, binding.incarnation)
            case = self.ranks[key]
            judgement = judge_rank(case.log.all(now), self._table, now)
            for of_gpu in (judged.get(gpu, HEALTHY) for gpu in binding.places):
                if (
                    of_gpu.verdict is Verdict.RESTART_RANK
                    and not judgement.verdict.acts
                    and self._is_meant(binding, of_gpu)
                ):
                    judgement = of_gpu
            if ruling := self._rule(key, case, judgement, now, wall):
                rulings.append(ruling)
        return sorted(rulings, key=lambda ruling: -ruling.verdict.severity)

    def unanswering(self, uuid: str) -> str | None:
        """Why nothing can be started on a GPU against which nothing is proven: the driver does not answer for it."""
        for one in self.gpus[uuid].judgement.evidence:
            rule = self._table.rule(one.signal)
            if one.signal in UNANSWERING and one.active and self._now - one.first >= rule.hold_s:
                return rule.name
        return None

    def out_of_use(self) -> set[str]:
        """GPUs that were taken out of service, and on which no rank is left."""
        if any(one.gpu is None for one in self.bindings.ranks):  # that rank may be on any of them
            return set()
        taken = {
            uuid for uuid, case in self.gpus.items() if case.ruling and case.ruling.act and case.ruling.verdict.removes
        }
        return taken.difference(*(one.places for one in self.bindings.ranks))

    def _is_meant(self, binding: Binding, of_gpu: Judgement) -> bool:
        """Of the ranks on a GPU, those that stand still and were there when it happened."""
        began = self._bound_at[binding.incarnation]
        view = self.views.get(binding.incarnation)
        return any(
            view is None or view.stalled_s is None or stopped_by(one, view, self.policy, self._now)
            for one in of_gpu.evidence
            if one.signal == of_gpu.signal and one.last(self._now) >= began
        )

    def _judge_gpu(self, uuid: str, case: GpuCase, now: float, wall: float) -> Judgement:
        bound = self.bindings.on_gpu(uuid)
        views = [
            replace(
                self.views.get(one.incarnation, RankView(one.rank, one.incarnation, uuid)),
                there_s=now - self._bound_at[one.incarnation],
            )
            for one in bound
        ]
        history = self.state.record(uuid).history
        failures = [time for one, other in self.gpus.items() if one != uuid for time in other.failed]
        evidence, echoes = without_echoes(case.log.all(now), failures)
        of_others = [
            found for one, other in self.gpus.items() if evidence and one != uuid for found in other.log.all(now)
        ]
        of_host = shared_reboots(evidence, of_others, now)
        excuses = shared_troubles(evidence, of_others, self._common, self._table, now) | echoes
        excluded = case.ruling is not None and case.ruling.act and case.ruling.verdict is Verdict.EXCLUDE
        judge = partial(judge_gpu, evidence, self._table, self.policy, history, views, now, wall)
        judgement = judge(excuses, of_host, excluded)
        error = link_error(judgement)
        if error is None:
            case.waits = None
            return judgement
        if case.waits is None and not case.judgement.verdict.removes and reported_too(error, of_others, now):
            case.waits = now
        if case.waits is not None and now - case.waits < ECHO_S:  # the other one may be about to fail
            return judge(excuses | {error.signal: "on another GPU too"}, of_host, excluded)
        return judgement

    def _may_be_unwell(self, uuid: str, now: float, wall: float) -> bool:
        """Evidence does not outlive a watchdog: an event is not told again, and a condition must last once more."""
        case, failures = self.gpus[uuid], self.state.record(uuid).history.failures
        if case.observer.reading.get("status") != "ok":
            return True
        if failures and 0 <= wall - failures[-1] <= self.policy.probation_s:
            return True
        rules = ((one, self._table.rule(one.signal)) for one in case.log.all(now) if one.active)
        return any(
            rule.cls in (SignalClass.DRAIN, SignalClass.EXCLUDE) and now - one.first < max(rule.hold_s, SPREAD_S)
            for one, rule in rules
        )

    def _remember(self, uuid: str, judgement: Judgement, wall: float) -> None:
        """A GPU has failed when it is taken out of service, once until it is well again, also over a restart. What is
        held back, or only observed, does not count: it would be acted on later, by quarantine."""
        removes, ruling = judgement.verdict.removes, self.gpus[uuid].ruling
        if removes and (ruling is None or not ruling.act or not judgement.is_failure):
            return
        if self.gpus[uuid].left_out and not removes:
            return
        was_out = self.state.record(uuid).verdict.removes
        if was_out and not removes and any(one.active and one.signal in OF_WIRING for one in judgement.evidence):
            return  # not well: after a restart it has yet to be confirmed
        out_for = self.state.out_for(uuid)
        if out_for and not removes and WIRING_FIELDS[out_for] not in self.gpus[uuid].observer.reading:
            return  # not known to be well
        if not removes or judgement.signal in OF_WIRING:
            self.state.set_out_for(uuid, judgement.signal if removes else None, wall)
        if removes and not was_out:
            self.state.see(uuid, wall)
            if judgement.signal != "quarantine":
                self.state.add_failure(uuid, self.policy, wall)
        if uuid.startswith("GPU-") or judgement.verdict is not Verdict.OK:
            self.state.set_verdict(uuid, judgement.verdict)

    def _rule(self, target: Target, case: Case, judgement: Judgement, now: float, wall: float) -> Ruling | None:
        """The new ruling on a case, or None when what was said before still stands."""
        old = case.ruling
        if judgement.verdict is not case.judgement.verdict:
            case.since = wall
        case.judgement = judgement
        if judgement.verdict is Verdict.OK and old is None and not self._is_to_take_back(target):
            return None
        incarnations = self._incarnations(target)
        same = old is not None and (old.verdict, old.of_host) == (judgement.verdict, judgement.of_host)
        standing = old is not None and old.act and same and incarnations <= old.incarnations
        held = None if standing else self._held(target, judgement, now)
        act = judgement.verdict.acts and held is None
        unchanged = old is not None and same and (old.act, old.held) == (act, held)
        if (
            old is not None
            and unchanged
            and not case.again
            and (not act or (standing and old.signal == judgement.signal))
        ):
            return None
        case.again = False
        fails_now = old is not None and old.signal == DRAIN_PEERS and judgement.is_failure
        if act and (not standing or fails_now):
            self._count_action(target, judgement, now, wall)
        self._count += 1
        case.ruling = Ruling(
            f"{self._run}-{self._count}",
            target,
            self.bindings.epoch,
            judgement.verdict,
            judgement.signal,
            judgement.reason,
            tuple(as_json(one, now, wall) for one in judgement.evidence),
            act,
            held,
            wall,
            incarnations,
            judgement.of_host,
        )
        return case.ruling

    def _is_to_take_back(self, target: Target) -> bool:
        """What an earlier watchdog has said: the daemon would show it for ever, and act on what it had to refuse."""
        return target in self.bindings.doubted and not (isinstance(target, str) and self.gpus[target].left_out)

    def _incarnations(self, target: Target) -> frozenset[int]:
        return (
            frozenset(one.incarnation for one in self.bindings.on_gpu(target))
            if isinstance(target, str)
            else frozenset()
        )

    def _held(self, target: Target, judgement: Judgement, now: float) -> str | None:
        if not judgement.verdict.acts:
            return None
        if self.mode is Mode.OBSERVE:
            return "observe mode"
        return held_back(judgement, target if isinstance(target, str) else None, self.bound(now), self.policy, now)

    def bound(self, now: float) -> Bound:
        """What the breaker goes by."""
        since = now - self.policy.exclusion_window_s
        self._exclusions = {uuid: time for uuid, time in self._exclusions.items() if time >= since}
        self._peer_drains = [(uuid, time) for uuid, time in self._peer_drains if time >= since]
        self._restarts = [time for time in self._restarts if time >= since]
        ranks: dict[str, tuple[int, ...]] = {}
        for one in self.bindings.ranks:
            for place in one.places or (f"rank {one.rank}",):
                ranks[place] = (*ranks.get(place, ()), one.rank)
        leaving = frozenset(uuid for uuid, case in self.gpus.items() if self._is_leaving(uuid, case))
        drains = tuple(time for _, time in self._peer_drains)
        return Bound(ranks, dict(self._exclusions), tuple(self._restarts), leaving, self.bindings.min_ranks, drains)

    def _is_leaving(self, uuid: str, case: Case) -> bool:
        """Its exclusion has been ordered for the ranks that are there now."""
        ruling = case.ruling
        if ruling is None or not ruling.act or not ruling.verdict.removes or ruling.of_host:
            return False
        return self._incarnations(uuid) <= ruling.incarnations

    def _count_action(self, target: Target, judgement: Judgement, now: float, wall: float) -> None:
        if isinstance(target, str):
            has_ranks = bool(self.bindings.on_gpu(target))
            if judgement.signal == DRAIN_PEERS and has_ranks:
                self._peer_drains.append((target, now))
            elif judgement.is_failure and (has_ranks or target in dict(self._peer_drains)):  # they left for that
                self._exclusions[target] = now
            return
        if not judgement.holds_others_up:
            self._restarts.append(now)
        for binding in self.bindings.ranks:
            if (binding.rank, binding.incarnation) == target and self._has_hung(binding, judgement):
                self._count_hang(binding, wall)

    def _has_hung(self, binding: Binding, judgement: Judgement) -> bool:
        """An Xid has a rank restarted before it is found to hang. One that crashed does not stand still, and does not
        count: a request can cause that on any GPU."""
        view = self.views.get(binding.incarnation)
        stands_still = view is not None and view.stalled_s is not None
        return judgement.holds_others_up or (stands_still and (judgement.signal or "").startswith("xid:"))

    def count_unanswered(self, binding: Binding, wall: float) -> None:
        """A rank that has not answered a fence has hung. A verdict on it may have said so meanwhile."""
        if all(case.hung != binding.incarnation for case in self.gpus.values()):
            self._count_hang(binding, wall)

    def _count_hang(self, binding: Binding, wall: float) -> None:
        """Against the GPU of this rank. Of several GPUs nobody knows which it was."""
        if len(binding.places) == 1:
            (uuid,) = binding.places
            self.state.add_restart(uuid, wall)
            if uuid in self.gpus:
                self.gpus[uuid].hung = binding.incarnation


def _only_suspect(judgement: Judgement) -> Judgement:
    """A GPU whose rank is to be restarted is itself only suspect: the ruling is on the rank."""
    return Judgement(Verdict.SUSPECT, judgement.signal, judgement.reason, judgement.evidence)
