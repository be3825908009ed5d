"""Which ranks are wanted, and on which GPU each is started, again and again if need be. Pure.

When a rank that was lost is started again. Pure.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.membership import ALIVE_STATES, RankRecord, RankState
from elastic_daemon.controller.policy import Policy
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import ControllerState, Phase


class RestartBackoff:
    """Losses and failed starts of each rank.

    A rank that served and was lost may always come back, later and later if that happens often. So may one whose new
    process fails before it serves, for want of files, memory or whatever else will be there again. Only errors of its
    device are counted against it: after a few of them in a row it is not started there any more.

    A *crash* is such an error in a rank that serves. A request or a bug would cause it on each GPU in turn, so it bars
    none. But a bad GPU may get through every start, so to serve again does not make up for it.
    """

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._failures: Counter[int] = Counter()  # in a row, before it served
        self._device_failures: Counter[int] = Counter()  # of these
        self._last_errors: dict[int, str] = {}  # of these
        self._retried_elsewhere: set[int] = set()  # get as many attempts again, on another GPU
        self._losses: dict[int, deque[float]] = {}
        self._crashes: dict[int, list[float]] = {}

    def set_policy(self, policy: Policy) -> None:
        self._policy = policy

    def on_served(self, rank: int) -> None:
        """It is a member that steps: its failures before are forgiven."""
        self._failures[rank] = self._device_failures[rank] = 0
        self._last_errors.pop(rank, None)
        self._retried_elsewhere.discard(rank)

    def reset(self, rank: int) -> None:
        """An operator wants it back, or it is to be tried elsewhere."""
        self.on_served(rank)
        self._losses.pop(rank, None)
        self._crashes.pop(rank, None)

    def record_crash(self, rank: int, now: float) -> int:
        """Returns how many it has had of late, with this one."""
        earlier = [at for at in self._crashes.get(rank, ()) if at >= now - self._policy.crash_window_s]
        self._crashes[rank] = [*earlier, now]
        return len(earlier) + 1

    def last_error(self, rank: int) -> str | None:
        """Why its last start came to nothing; None: it did not."""
        return self._last_errors.get(rank)

    def describe(self, rank: int) -> str:
        return f"did not start in {self._failures[rank]} attempts, the last: {self.last_error(rank)}"

    def has_exhausted_attempts(self, rank: int) -> bool:
        """Whether nobody should wait for it any more, though it is tried on."""
        return self._failures[rank] >= self._policy.max_start_attempts * (2 if rank in self._retried_elsewhere else 1)

    def allow_retry_elsewhere(self, rank: int) -> None:
        """It is waited for on one more GPU, and on no third one: failures that follow it are not those of a GPU."""
        self._retried_elsewhere.add(rank)

    def record_loss(
        self,
        rank: int,
        now: float,
        reason: str = "",
        *,
        had_served: bool,
        device_error: bool = False,
        in_regroup: bool = False,
    ) -> float | None:
        """When to start it again; None: not on this device."""
        losses = self._losses.setdefault(rank, deque())
        losses.append(now)
        while losses[0] < now - self._policy.restart_window_s:
            losses.popleft()
        pause_s = self._policy.backoff(len(losses))
        if had_served:
            return now + pause_s
        self._failures[rank] += 1
        self._last_errors[rank] = reason
        self._device_failures[rank] += device_error
        if device_error and self._device_failures[rank] >= self._policy.max_start_attempts:
            return None
        return now + max(pause_s, self._policy.start_backoff(self._failures[rank], in_regroup=in_regroup))


NO_USABLE_GPU = "no usable GPU"


class CapacityManager:
    def __init__(self, core: ControllerState, shutdown: Shutdown, gpus: GpuPool) -> None:
        self._core = core
        self._shutdown = shutdown
        self._weights_loaded: set[p.Identity] = set()  # starting, and have read their weights
        self.gpus = gpus
        self._blamed_gpu: dict[int, str] = {}  # by rank: the GPU that its last failure was about, where that is known
        self.restart_backoff = RestartBackoff(core.policy)
        self.wanted = set(range(core.policy.target))  # to serve; as many as the target
        self.start_requested: set[int] = set()  # to be started although nothing is restored by itself
        self.left_out: dict[int, str] = {}  # not to be started until an operator releases them, and why
        self.waiting_for_gpu: set[int] = set()  # cannot be started for want of one
        self.automation_enabled = True  # whether verdicts are acted on and ranks restored
        self.last_start_s = 0.0  # what the last start of a rank took

    @property
    def may_restore(self) -> bool:
        return self._core.policy.restore and self.automation_enabled and not self._shutdown.is_requested

    def start_missing_ranks(self) -> None:
        """Start every wanted rank that may be started now."""
        core = self._core
        alive = {row.rank for row in core.ranks.in_states(*ALIVE_STATES)}
        for rank in sorted(self.wanted - alive):
            if self._is_startable(rank):
                self._start_rank(rank)
        if (
            self.waiting_for_gpu
            and (at := self.gpus.next_usable_at(core.now, allow_barred=self._below_min_ranks)) is not None
        ):
            core.deadlines.arm(Deadline.GPU_PROBATION, at)
        else:
            core.deadlines.disarm(Deadline.GPU_PROBATION)

    def on_backoff_expired(self, ranks: Iterable[int]) -> None:
        """They pause once more while the others recover without them. A start takes the disk, the processors and the
        driver, with which these load experts and connect, and clients wait for that."""
        core = self._core
        if core.phase in (Phase.FENCING, Phase.REGROUPING) and core.can_hold_experts(len(core.ranks.members)):
            for rank in ranks:
                core.deadlines.arm(Deadline.RANK_RESTART, core.now + core.policy.restart_backoff_s, rank)

    def _is_startable(self, rank: int) -> bool:
        if rank in self.left_out or rank in self._core.deadlines.by_rank(Deadline.RANK_RESTART):
            return False
        return self._should_restart(rank)

    def _should_restart(self, rank: int) -> bool:
        return self._core.phase is Phase.STARTING or self.may_restore or rank in self.start_requested

    @property
    def _below_min_ranks(self) -> bool:
        """Whether nothing can be served with the ranks that are there or will be started again."""
        core = self._core
        coming = {row.rank for row in core.ranks.in_states(*ALIVE_STATES)} | core.deadlines.by_rank(
            Deadline.RANK_RESTART
        ).keys()
        return not core.can_hold_experts(len(coming))

    def is_alive(self, rank: int) -> bool:
        return self._has_state(rank, *ALIVE_STATES)

    def _has_state(self, rank: int, *states: RankState) -> bool:
        return self._core.ranks.get_state(rank) in states

    def _start_rank(self, rank: int) -> None:
        core = self._core
        alone = core.policy.max_ranks == 1 and core.phase is not Phase.STARTING  # first as it was asked for
        gpus = self.gpus.assign(rank, core.now, allow_barred=self._below_min_ranks, allow_smaller_tp=alone)
        if not gpus and self.gpus.is_known:
            if rank not in self.waiting_for_gpu:
                self.waiting_for_gpu.add(rank)
                core.ranks.add_unstarted(rank, core.now, NO_USABLE_GPU)
                core.record_event("rank_waits_for_gpu", rank=rank)
            return
        self.waiting_for_gpu.discard(rank)
        row = core.ranks.start(rank, core.now)
        core.deadlines.arm(Deadline.RANK_START, core.now + core.policy.start_timeout_s, rank)
        order = p.StartRank(rank, row.incarnation, tuple(sorted(self.wanted)), core.policy.slots, gpus)
        beside = {"gpus": gpus} if len(gpus) > 1 else {}
        core.record_event(
            "rank_starting", rank=rank, incarnation=row.incarnation, attempt=row.starts, gpu=order.gpu, **beside
        )
        core.emit(order)

    def on_loaded(self, row: RankRecord) -> None:
        self._weights_loaded.add(row.identity)
        self.on_progress(row)

    def on_progress(self, row: RankRecord) -> None:
        """The time to start is one without progress: large models from slow storage take as long as they take."""
        deadlines = self._core.deadlines
        if row.state is RankState.STARTING:
            until = self._core.now + self._core.policy.start_timeout_s
            deadlines.arm(Deadline.RANK_START, until, row.rank)
            if Deadline.START in deadlines:
                deadlines.arm(Deadline.START, until)

    def on_standby(self, row: RankRecord, gpu: str | None) -> None:
        """It has started. `gpu`: the one that it says it is on."""
        core = self._core
        took_s = self.last_start_s = core.now - row.since
        core.ranks.transition(row.rank, RankState.STANDBY, core.now)
        core.deadlines.disarm(Deadline.RANK_START, row.rank)
        self._weights_loaded.discard(row.identity)
        if gpu is not None:
            self.gpus.set_rank_gpu(row.rank, gpu)
        core.record_event("rank_standby", rank=row.rank, incarnation=row.incarnation)
        indispensable = not core.can_hold_experts(len(self.wanted) - 1)
        if indispensable and 0 < core.policy.hold_timeout_s < took_s and not core.ranks.in_states(RankState.STARTING):
            hint = "no other rank can take over, and requests would not be held until it is back: raise --hold-timeout"
            core.record_event("start_outlasts_hold", rank=row.rank, seconds=round(took_s), hint=hint)

    def diagnose_start_timeout(self, row: RankRecord) -> tuple[str, bool]:
        """Why a rank is given up that has not started in time, and whether its device is to blame.

        A device that hangs is, and a storage that hangs is not.
        """
        late = f"not ready, and no further in its start for {self._core.policy.start_timeout_s:g} s"
        loaded = row.identity in self._weights_loaded
        return (late if loaded else f"{late}: it still read the checkpoint"), loaded

    def reduced_tp_warning(self, rank: int) -> str | None:
        """What is to be said of a rank that computes on fewer GPUs than it was meant to."""
        if not (missing := self.gpus.num_missing(rank)):
            return None
        has = len(self.gpus.assigned(rank))
        then = f"`elastic-daemon release {rank}` starts it on all"
        if not self.gpus.can_assign_full_tp(rank, self._core.now):
            then = f"once they can be used again, {then}"
        return f"it computes on {has} of {has + missing} GPUs; {then}"

    def start_failure_reason(self, rank: int) -> str:
        """Why a rank has not started."""
        if rank in self.left_out:
            return self.left_out[rank]
        if rank not in self.waiting_for_gpu:
            return self.restart_backoff.describe(rank)
        troubles = [
            trouble for gpu in dict.fromkeys(self.gpus.assigned(rank)) if (trouble := self.gpus.unusable_reason(gpu))
        ]
        why = "; ".join(troubles or (self.gpus.shortage_reason, *self.gpus.barred_reasons))
        return f"has {NO_USABLE_GPU}: {why}"

    def absence_reason(self, row: RankRecord) -> str:
        """Why a wanted rank does not serve."""
        why = self.left_out.get(row.rank) or row.reason or row.state.value
        if row.rank in self.waiting_for_gpu:
            # It may have ended of something that its GPU explains. Bars are told apart.
            own = (
                ()
                if self.gpus.has_barred_gpu(row.rank)
                else map(self.gpus.unusable_reason, self.gpus.assigned(row.rank))
            )
            untold = next((trouble for trouble in own if trouble.partition(": ")[0] not in why), "")
            return f"{why}; waits for a usable GPU{f' (its own: {untold})' if untold else ''}"
        if row.state is RankState.STARTING and (last_error := self.restart_backoff.last_error(row.rank)):
            return f"{why} again, after: {last_error}"
        if row.state is RankState.EXCLUDED and self.restart_backoff.has_exhausted_attempts(row.rank):
            tried_on = "; it is tried on" if row.rank in self._core.deadlines.by_rank(Deadline.RANK_RESTART) else ""
            return f"{self.restart_backoff.describe(row.rank)}{tried_on}"
        return why

    def is_pending(self, rank: int) -> bool:
        """Whether it will be there soon, as far as can be told. The group does not wait for one that keeps failing."""
        coming = rank in self._core.deadlines.by_rank(Deadline.RANK_RESTART) or self._has_state(
            rank, RankState.STARTING
        )
        return coming and not self.restart_backoff.has_exhausted_attempts(rank)

    def on_served(self, rank: int) -> None:
        """It is in a group that begins to serve: what was against it and its GPU is over."""
        self.restart_backoff.on_served(rank)
        for gpu in self.gpus.assigned(rank):
            if self.release_gpu(gpu):
                self._core.record_event("gpu_cleared", gpu=gpu, rank=rank)
        self.start_requested.discard(rank)

    def on_lost(self, row: RankRecord) -> None:
        """Its process is gone, or given up."""
        self._core.deadlines.disarm(Deadline.RANK_START, row.rank)
        self._weights_loaded.discard(row.identity)

    def blame_gpu(self, rank: int, shard: int) -> None:
        """One of its processes has failed, and said why."""
        if shard < len(gpus := self.gpus.assigned(rank)):
            self._blamed_gpu[rank] = gpus[shard]

    def schedule_restart(
        self, row: RankRecord, *, had_served: bool, permanent: bool, device_error: bool, in_regroup: bool
    ) -> None:
        """Plan the next start of a rank that was lost.

        Where its GPU is to blame it is given up there after a few attempts. Anything else will pass, so that it is
        tried for ever, later and later; and elsewhere, if there is room: it may be the GPU after all.
        """
        core, rank = self._core, row.rank
        blamed = self._blamed_gpu.pop(rank, None)
        gpus = dict.fromkeys(self.gpus.assigned(rank) if blamed is None else (blamed,))
        if rank not in self.wanted:
            return self.gpus.unassign(rank)
        if rank in self.left_out or not self._should_restart(rank):
            return
        reason = row.reason or ""
        if not had_served and blamed is not None and self.gpus.num_missing(rank):
            self.gpus.mark_insufficient(rank)
            self.restart_backoff.reset(rank)
        at = self.restart_backoff.record_loss(
            rank, core.now, reason, had_served=had_served, device_error=device_error, in_regroup=in_regroup
        )
        attempts = f"in {core.policy.max_start_attempts} attempts, the last: {reason}"
        if at is None and gpus:  # elsewhere it gets another chance
            for gpu in gpus:  # several where nobody knows which
                self.gpus.mark_barred(gpu, f"rank {rank} did not start on it {attempts}", core.now)
                core.record_event("gpu_barred", gpu=gpu, rank=rank, reason=row.reason)
            core.emit(p.StoreBarred(dict(self.gpus.barred)))
            self.restart_backoff.reset(rank)
        elif at is None or (permanent and not gpus):
            self._leave_out(rank, reason if permanent else f"did not start {attempts}")
        else:
            if had_served and device_error:
                at = max(at, self._record_device_crash(rank))
            core.deadlines.arm(Deadline.RANK_RESTART, at, rank)
            if self.restart_backoff.has_exhausted_attempts(rank):
                self.gpus.prefer_other_gpus(rank)
                if in_regroup and self.gpus.has_alternative(rank, core.now):
                    self.restart_backoff.allow_retry_elsewhere(
                        rank
                    )  # or an order would end before a spare GPU is tried

    def _record_device_crash(self, rank: int) -> float:
        """From the second on, other GPUs go first: that costs nothing if its own is sound. Returns its earliest start.

        Each join and each crash stops the others. If they cannot serve without it, a pause only keeps clients waiting.
        """
        core = self._core
        crashes = self.restart_backoff.record_crash(rank, core.now)
        if crashes > 1:
            self.gpus.prefer_other_gpus(rank)
        if not core.can_hold_experts(len(core.ranks.members)):
            return core.now
        return core.now + core.policy.start_backoff(crashes, in_regroup=True)

    def _leave_out(self, rank: int, reason: str) -> None:
        self.left_out[rank] = reason
        self._core.record_event("rank_left_out", rank=rank, reason=reason)

    def release_gpu(self, gpu: str) -> bool:
        """Let ranks be tried on it again. Returns whether it was barred."""
        if was_barred := self.gpus.release(gpu):
            self._core.emit(p.StoreBarred(dict(self.gpus.barred)))
        return was_barred

    def request_start(self, rank: int) -> None:
        """Start it as soon as can be, whatever was before."""
        self.left_out.pop(rank, None)
        self.restart_backoff.reset(rank)
        self._core.deadlines.disarm(Deadline.RANK_RESTART, rank)
        for gpu in self.gpus.assigned(rank):
            self.release_gpu(gpu)
        self.start_requested.add(rank)

    def cancel_start(self, rank: int) -> None:
        """No start of it is due any more."""
        self._core.deadlines.disarm(Deadline.RANK_RESTART, rank)
        self.start_requested.discard(rank)

    def clear_start_state(self, rank: int) -> None:
        """Start it no more: it is not wanted."""
        self.cancel_start(rank)
        self.left_out.pop(rank, None)
        self.waiting_for_gpu.discard(rank)

    def retire(self, row: RankRecord) -> None:
        """One outside the group that is not wanted goes at once."""
        core = self._core
        if self.is_alive(row.rank):
            core.deadlines.disarm(Deadline.RANK_START, row.rank)
            core.emit(p.KillRank(row.rank, row.incarnation, "not wanted any more", doubtful=False))
        core.ranks.transition(row.rank, RankState.RETIRED, core.now)
        self.gpus.unassign(row.rank)
