"""Integrity checks of the whole group, and the comparison of the ranks' audit results.

Ranks check themselves all the time. All members check at once when the front end has seen non-finite logits, when
an audit result deviates, and before a planned leave. Changed weights end such a check with a new epoch, and it starts
again after the repair.
"""

from dataclasses import dataclass, field, replace
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.rank_starts import CapacityManager
from elastic_daemon.controller.capacity.verdicts import SuspectTracker
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.integrity.audit_vote import MIN_WITNESSES, AuditResult, Voter, audits_agree, vote
from elastic_daemon.controller.integrity.corruption import CorruptionHandler, Finding
from elastic_daemon.controller.membership import MEMBER_STATES, RankRecord, RankState
from elastic_daemon.controller.scaling.planned_changes import PlannedChanges
from elastic_daemon.controller.state import ControllerState, Phase

MAX_TIME_SHARE: Final = 0.04
"""The share of the ranks' time that group checks may take, because any client can cause them."""

MIN_INTERVAL_S: Final = 0.1

RESEND_S: Final = 30.0
"""The first delay before a rank is asked again. It doubles, so that a slow check can finish."""

Audits = tuple[AuditResult, ...]  # by shard


@dataclass
class _GroupCheck:
    serial: int
    epoch: int
    request: int | None  # the serial of the `CheckRequested` that it answers
    waiting: set[int]
    audits: dict[int, Audits] = field(default_factory=dict)
    resend_s: float = RESEND_S
    for_departure: bool = False


@dataclass
class IntegrityChecks:
    """Runs one group check at a time, and records each rank's last check."""

    _core: ControllerState
    _suspects: SuspectTracker
    _capacity: CapacityManager
    _corruption: CorruptionHandler
    _planned: PlannedChanges

    def __post_init__(self) -> None:
        self._last_checks: dict[p.Identity, tuple[float, float]] = {}  # (period, time)
        self._errors: dict[p.Identity, str] = {}  # of the ranks that failed their self-test
        self._serial = 0
        self._running: _GroupCheck | None = None
        self._request: int | None = None  # the front end's last one, until it is answered
        self._not_before = float("-inf")
        self._expected: AuditResult = ()  # the last result that the ranks agreed on, or else the first one
        self._first_audits: dict[p.Identity, tuple[Audits, float]] = {}  # with their time
        self._witnesses: set[frozenset[str | int]] = set()  # the devices that have ever had that result
        self._agreed_at: dict[p.Identity, float] = {}  # the time of each rank's last expected result
        self._deviating: dict[p.Identity, Audits] = {}  # kept for the vote, because the fault may be intermittent
        self._doubted: set[p.Identity] = set()  # after an inconclusive vote
        self._voted_in: int | None = None  # the epoch of the last vote on all of `_deviating`

    def on_ready(self, event: p.RankReady, record: RankRecord) -> None:
        """A rank repeats this event to each new supervisor."""
        if event.integrity_error is not None:
            self._errors = {key: error for key, error in self._errors.items() if self._core.is_current(key)}
            self._errors[record.identity] = event.integrity_error
        # The audit uses the rank's weights, so it says nothing about the GPU until these are known to be right.
        if not self._core.weights.digest:
            self._first_audits[record.identity] = event.audits, self._core.now
        elif not self._core.weights.is_served(event.weights):
            return
        elif not self._compare(record, event.audits):
            if record.state is RankState.STARTING and self._is_refuted(record):
                self._corruption.repair([self._make_finding(record, event.audits)])
        elif event.audits and record.state is RankState.STARTING:
            self._agreed_at[record.identity] = self._core.now

    def _compare_first_audits(self) -> None:
        """Call this once the first group has chosen its weights."""
        first, self._first_audits = self._first_audits, {}
        for record in self._core.ranks.members:
            audits, at = first.get(record.identity, ((), 0.0))
            if audits and self._compare(record, audits):
                self._agreed_at[record.identity] = at

    def has_checks(self, record: RankRecord) -> bool:
        """Return whether the rank answers `CheckIntegrity`."""
        return self._core.policy.integrity_checks and record.identity not in self._errors

    def on_requested(self, event: p.CheckRequested) -> None:
        self._request = max(event.serial, self._request or 0)

    def on_frontend_exited(self) -> None:
        """Forget its request, because the next front end has its own serials."""
        self._request = None
        if self._running is not None:
            self._running.request = None

    def on_checked(self, event: p.RankChecked, record: RankRecord) -> None:
        core, check = self._core, self._running
        if record.identity not in self._last_checks:
            self._last_checks = {key: status for key, status in self._last_checks.items() if core.is_current(key)}
            self._agreed_at = {key: at for key, at in self._agreed_at.items() if core.is_current(key)}
        self._last_checks[record.identity] = event.period_s, core.now
        sent_at = self._corruption.clocks.convert_send_time(record.identity, event.sent_at)
        if record.state not in MEMBER_STATES:
            return
        if not self._compare(record, event.audits) and record.identity not in self._deviating:
            self._deviating[record.identity], self._voted_in = event.audits, None
        if record.identity not in self._deviating:
            audited_at = sent_at - max(event.period_s * (not event.serial), event.seconds)  # at the earliest
            self._agreed_at[record.identity] = max(audited_at, self._agreed_at.get(record.identity, audited_at))
            core.steps.on_clean_check(record.identity, event.step, core.now)
        if check is not None and event.serial == check.serial and event.epoch == check.epoch == core.epoch:
            pause_s = max(event.seconds * (1 / MAX_TIME_SHARE - 1), MIN_INTERVAL_S)
            self._not_before = max(self._not_before, core.now + pause_s)
            check.waiting.discard(record.rank)
            check.audits[record.rank] = event.audits
            if not check.waiting:
                self._finish(check)

    def add_last_check(self, health: p.RankHealth) -> p.RankHealth:
        identity = health.rank, health.incarnation
        if identity in self._errors and self._core.is_current(identity):
            return replace(health, integrity_error=self._errors[identity])
        if identity not in self._last_checks or not self._core.is_current(identity):
            return health
        period_s, at = self._last_checks[identity]
        return replace(health, check_period_s=period_s, checked_at=at)

    def _compare(self, record: RankRecord, audits: Audits) -> bool:
        """Return whether all shards have the expected result."""
        self._expected = self._expected or max(audits, key=len, default=())
        if not all(audits_agree(result, self._expected) for result in audits):
            return False
        self._expected = max((self._expected, *audits), key=len)
        if audits:
            self._witnesses.add(self._get_devices(record))
        return True

    def _get_devices(self, record: RankRecord) -> frozenset[str | int]:
        return Voter(record.rank, self._capacity.gpus.assigned(record.rank), ()).devices

    def _is_refuted(self, record: RankRecord) -> bool:
        """Return whether earlier results prove a deviating rank wrong, without a majority.

        They do if its own GPU had the expected result, or if two others had it, and a member still has.
        """
        if self._get_devices(record) in self._witnesses:
            return True
        members = (member for member in self._core.ranks.members if member.identity not in self._deviating)
        return len(self._witnesses) >= MIN_WITNESSES and any(self._get_devices(m) in self._witnesses for m in members)

    def _make_finding(self, record: RankRecord, audits: Audits) -> Finding:
        shard = next((i for i, result in enumerate(audits) if not audits_agree(result, self._expected)), 0)
        return Finding(record, shard, p.CorruptionCause.AUDIT, self._agreed_at.get(record.identity))

    def advance(self) -> None:
        """Start a check if one is needed and allowed now."""
        if self._first_audits and self._core.weights.digest:
            self._compare_first_audits()
        core, deadlines = self._core, self._core.deadlines
        if self._running is not None and self._running.epoch != core.epoch:
            self._running = None
        self._deviating = {key: audits for key, audits in self._deviating.items() if core.is_current(key)}
        if not self._deviating:
            self._set_doubted(set())
        if self._running is not None:
            if Deadline.CHECK not in deadlines:
                core.arm(Deadline.CHECK, self._running.resend_s)
            return
        deadlines.clear(Deadline.CHECK, Deadline.CHECK_START)
        # New members may settle an inconclusive vote.
        is_leaving = self._planned.awaits_check
        is_needed = is_leaving or self._request is not None or (self._deviating and self._voted_in != core.epoch)
        if not is_needed or core.phase not in (Phase.SERVING, Phase.STOPPING):
            return
        if core.now < self._not_before and not is_leaving:  # no client can cause a departure's check
            return deadlines.arm(Deadline.CHECK_START, self._not_before)
        self._serial += 1
        checking = {record.rank for record in core.ranks.members if self.has_checks(record)}
        self._running = _GroupCheck(self._serial, core.epoch, self._request, checking, for_departure=is_leaving)
        if not checking:  # the logits guard runs all the same, and its requests wait for an answer
            return self._finish(self._running)
        self._send(self._running)

    def on_timeout(self) -> None:
        """Ask again, in case a message was lost. A hung rank is not blamed here, because it stops all steps too."""
        if self._running is not None and self._running.epoch == self._core.epoch:
            self._running.resend_s *= 2
            self._send(self._running)

    def _send(self, check: _GroupCheck) -> None:
        self._core.arm(Deadline.CHECK, check.resend_s)
        for rank in sorted(check.waiting):
            self._core.emit(p.CheckIntegrity(rank, check.epoch, check.serial))

    def _finish(self, check: _GroupCheck) -> None:
        self._running = None
        if self._deviating and (findings := self._vote(check)):
            return self._corruption.repair(findings)
        if check.for_departure:
            self._planned.on_check_ended()
        if check.request is not None:
            self._core.emit(p.CheckFinished(check.request))
            if self._request == check.request:
                self._request = None

    def _vote(self, check: _GroupCheck) -> list[Finding]:
        """Return the ranks that are proven wrong. If the results differ without proof, make the ranks suspect."""
        core, gpus = self._core, self._capacity.gpus
        self._voted_in = core.epoch
        members = [record for record in core.ranks.members if check.audits.get(record.rank)]
        voters = [
            Voter(
                record.rank,
                gpus.assigned(record.rank),
                (*enumerate(self._deviating.get(record.identity, ())), *enumerate(check.audits[record.rank])),
            )
            for record in members
        ]
        outcome = vote(voters)
        results = [result for voter in voters for _, result in voter.results]
        longest = max(results, key=len, default=())
        agreed, is_unanimous = outcome.agreed, all(audits_agree(longest, result) for result in results)
        if agreed is None and is_unanimous and len({voter.devices for voter in voters}) > 1:
            agreed = longest
        if agreed is not None:
            if not audits_agree(agreed, self._expected):
                self._witnesses = set()
            self._expected = agreed
            self._witnesses |= {voter.devices for voter in voters if voter.deviating_shard(agreed) is None}
        self._deviating = {
            record.identity: self._deviating.get(record.identity, check.audits[record.rank])
            for record, voter in zip(members, voters, strict=True)
            if voter.deviating_shard(self._expected) is not None
        }
        if outcome.blamed:
            blamed = [(core.ranks[rank], shard) for rank, shard in outcome.blamed.items()]
            return [Finding(r, shard, p.CorruptionCause.AUDIT, self._agreed_at.get(r.identity)) for r, shard in blamed]
        if outcome.agreed is None and (
            refuted := [r for r in members if r.identity in self._deviating and self._is_refuted(r)]
        ):
            return [self._make_finding(record, self._deviating[record.identity]) for record in refuted]
        # No rank that deviates has ever had the expected result, so that may be the wrong one.
        doubted = set(self._deviating) if agreed is not None else {record.identity for record in members}
        if doubted - self._doubted:
            ranks = sorted(rank for rank, _ in doubted)
            uuids = [gpu for rank in ranks for gpu in gpus.reported_gpus(rank)]
            core.record_event("audit_inconclusive", ranks=ranks, gpus=uuids, voters=len(voters))
        self._set_doubted(doubted)
        return []

    def on_released(self, ranks: set[int]) -> None:
        """Drop the deviating results of ranks that an operator has released. A lasting fault is found again."""
        self._deviating = {key: audits for key, audits in self._deviating.items() if key[0] not in ranks}
        self._set_doubted({key for key in self._doubted if key[0] not in ranks})

    def _set_doubted(self, doubted: set[p.Identity]) -> None:
        self._doubted = doubted
        reason = "the results of the arithmetic audit differ, and no majority shows which are right"
        self._suspects.set_doubts(p.CorruptionCause.AUDIT, dict.fromkeys(sorted(doubted), reason))
