"""The set of wanted ranks, and when and where each of them is started or restarted."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.integrity.incidents import IncidentLog
from elastic_daemon.controller.membership import ALIVE_STATES, RankRecord, RankState
from elastic_daemon.controller.policy import Policy, count_in_window
from elastic_daemon.controller.shutdown import Shutdown
from elastic_daemon.controller.state import ControllerState, Phase

NO_USABLE_GPU = "no usable GPU"
RECOVERY_RECHECK_S = 0.05


@dataclass
class _StartFailures:
    """A rank's consecutive failed starts since it last served."""

    count: int = 0
    device_errors: int = 0
    last_error: str | None = None
    retried_elsewhere: bool = False


@dataclass
class RestartBackoff:
    """Tracks each rank's losses and failed starts, and computes its restart time.

    Lost ranks are restarted indefinitely, with a growing backoff, because missing files or memory may come back. Only
    device errors during startup rule out a GPU, after `max_start_attempts` of them.

    A *crash* is a device error in a serving rank. No GPU is barred for it, because a bad request or a bug would crash
    every GPU in turn. But a bad GPU may pass every start, so serving again does not reset the crash count.
    """

    policy: Policy
    _failures: dict[int, _StartFailures] = field(default_factory=lambda: defaultdict(_StartFailures))
    _loss_times: dict[int, list[float]] = field(default_factory=dict)
    _crash_times: dict[int, list[float]] = field(default_factory=dict)

    def on_served(self, rank: int) -> None:
        self._failures.pop(rank, None)

    def reset(self, rank: int) -> None:
        for history in (self._failures, self._loss_times, self._crash_times):
            history.pop(rank, None)

    def last_error(self, rank: int) -> str | None:
        """Return the error of the rank's last start, if that failed."""
        return self._failures[rank].last_error

    def describe(self, rank: int) -> str:
        return f"failed to start in {self._failures[rank].count} attempts, last error: {self.last_error(rank)}"

    def has_exhausted_attempts(self, rank: int) -> bool:
        """Return True if nothing should wait for the rank any longer. It is still restarted."""
        failures = self._failures[rank]
        return failures.count >= self.policy.max_start_attempts * (2 if failures.retried_elsewhere else 1)

    def allow_retry_elsewhere(self, rank: int) -> None:
        """Grant one more round of attempts on another GPU. If that fails too, the GPU is not the cause."""
        self._failures[rank].retried_elsewhere = True

    def record_crash(self, rank: int, now: float) -> int:
        """Record a crash, and return the rank's number of recent crashes."""
        return count_in_window(self._crash_times.setdefault(rank, []), now, self.policy.crash_window_s)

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
        """Record a loss, and return the restart time, or None if the rank must not restart on this device."""
        policy = self.policy
        losses = count_in_window(self._loss_times.setdefault(rank, []), now, policy.restart_window_s)
        delay_s = policy.backoff(losses) if losses > 1 else 0.0
        if had_served:
            return now + delay_s
        failures = self._failures[rank]
        failures.count += 1
        failures.last_error = reason
        failures.device_errors += device_error
        if device_error and failures.device_errors >= policy.max_start_attempts:
            return None
        return now + max(delay_s, policy.start_backoff(failures.count, in_regroup=in_regroup))


class CapacityManager:
    """Starts the wanted ranks on usable GPUs, and restarts them when they are lost."""

    def __init__(self, core: ControllerState, shutdown: Shutdown, gpus: GpuPool) -> None:
        self._core = core
        self._shutdown = shutdown
        self._weights_loaded: set[p.Identity] = set()  # starting ranks that have read their weights
        self._blamed_gpu: dict[int, str] = {}  # by rank: the GPU of the shard that failed last, if known
        self.gpus = gpus
        self.restart_backoff = RestartBackoff(core.policy)
        self.incidents = IncidentLog()
        self.wanted = set(range(core.policy.target))  # the ranks that should serve
        self.start_requested: set[int] = set()  # ranks to start even if automatic restarts are off
        self.left_out: dict[int, str] = {}  # ranks that stay down until an operator releases them, with the reasons
        self.waiting_for_gpu: set[int] = set()
        self.automation_enabled = True  # verdicts are enforced, and lost ranks are restarted
        self.last_start_s = 0.0  # the duration of the last rank start

    @property
    def may_restore(self) -> bool:
        return self._core.policy.restore and self.automation_enabled and not self._shutdown.is_requested

    def start_missing_ranks(self) -> None:
        """Start every wanted rank that is allowed to start now."""
        core = self._core
        for rank in sorted(self.wanted - core.ranks.ids_in(*ALIVE_STATES)):
            if self._should_restart(rank) and not self._in_backoff(rank):
                self._start_rank(rank)
        at = self.gpus.next_usable_at(core.now, allow_barred=self._below_min_ranks) if self.waiting_for_gpu else None
        if at is None:
            core.deadlines.disarm(Deadline.GPU_PROBATION)
        else:
            core.deadlines.arm(Deadline.GPU_PROBATION, at)

    def on_backoff_expired(self, ranks: Iterable[int]) -> None:
        """Delay restarts during a recovery, since they would compete with it for the disk, CPUs and driver."""
        core = self._core
        if core.phase in (Phase.FENCING, Phase.REGROUPING, Phase.RESUMING) and core.has_enough_members:
            for rank in ranks:
                core.arm(Deadline.RANK_RESTART, RECOVERY_RECHECK_S, rank)

    def _in_backoff(self, rank: int) -> bool:
        return self._core.deadlines.get(Deadline.RANK_RESTART, rank) is not None

    def _should_restart(self, rank: int) -> bool:
        is_allowed = self._core.phase is Phase.STARTING or self.may_restore or rank in self.start_requested
        return is_allowed and rank not in self.left_out

    @property
    def _below_min_ranks(self) -> bool:
        """True if the live ranks and those about to restart cannot hold every expert."""
        core = self._core
        expected = core.ranks.ids_in(*ALIVE_STATES) | core.deadlines.by_rank(Deadline.RANK_RESTART).keys()
        return not core.policy.can_hold_experts(len(expected))

    def is_alive(self, rank: int) -> bool:
        return self._core.ranks.get_state(rank) in ALIVE_STATES

    def ranks_on(self, node: str, *states: RankState) -> list[RankRecord]:
        return [record for record in self._core.ranks.in_states(*states) if self.gpus.rank_node(record.rank) == node]

    def _start_rank(self, rank: int) -> None:
        core = self._core
        may_shrink = core.policy.max_ranks == 1 and core.phase is not Phase.STARTING  # startup needs the full TP size
        previous = self.gpus.assigned(rank)
        gpus = self.gpus.assign(rank, core.now, allow_barred=self._below_min_ranks, allow_smaller_tp=may_shrink)
        if not gpus and self.gpus.is_known:
            if rank not in self.waiting_for_gpu:
                self.waiting_for_gpu.add(rank)
                core.ranks.add_unstarted(rank, core.now, NO_USABLE_GPU)
                core.record_event("rank_waits_for_gpu", rank=rank)
            return
        self.waiting_for_gpu.discard(rank)
        if gpus != previous:
            core.costs.forget(rank)
        record = core.ranks.start(rank, core.now)
        core.arm(Deadline.RANK_START, core.policy.start_timeout_s, rank)
        members, is_light = tuple(sorted(self.wanted)), self._may_start_light(rank)
        action = p.StartRank(rank, record.incarnation, members, core.policy.slots, gpus, is_light, core.weights.files)
        fields = {"gpu": action.gpu, "gpus": gpus} if len(gpus) > 1 else {"gpu": action.gpu}
        core.record_event("rank_starting", rank=rank, incarnation=record.incarnation, attempt=record.starts, **fields)
        core.emit(action)

    def resume_start(self, record: RankRecord) -> bool:
        """Treat an excluded rank's process as one that is starting. Return False if the rank must stay down."""
        core, rank = self._core, record.rank
        is_wanted = record.state is RankState.EXCLUDED and rank in self.wanted and self._should_restart(rank)
        gpus = self.gpus.assigned(rank)
        if not is_wanted or core.phase is Phase.STOPPING or not gpus or any(map(self.gpus.is_corrupt, gpus)):
            return False
        core.deadlines.disarm(Deadline.RANK_RESTART, rank)
        self.waiting_for_gpu.discard(rank)
        core.ranks.restore_rank(rank, record.incarnation, record.starts, core.now - self.last_start_s)
        core.arm(Deadline.RANK_START, core.policy.start_timeout_s, rank)
        return True

    def _may_start_light(self, rank: int) -> bool:
        """Return True if peers can send a rank its experts. After a failed start, a full one rules this cause out."""
        core = self._core
        has_peers = core.has_enough_members and core.policy.can_hold_experts(len(self.wanted) - 1)
        return core.policy.respread and has_peers and self.restart_backoff.last_error(rank) is None

    def on_loaded(self, record: RankRecord) -> None:
        self._weights_loaded.add(record.identity)
        self.on_progress(record)

    def on_progress(self, record: RankRecord) -> None:
        """Restart the start timeout, so that a large model on slow storage can take as long as it needs."""
        deadlines = self._core.deadlines
        if record.state is RankState.STARTING:
            until = self._core.now + self._core.policy.start_timeout_s
            deadlines.arm(Deadline.RANK_START, until, record.rank)
            if Deadline.START in deadlines:
                deadlines.arm(Deadline.START, until)

    def on_standby(self, record: RankRecord, ready: p.RankReady) -> None:
        """Record that a rank has finished starting."""
        core = self._core
        start_s = self.last_start_s = core.now - record.since
        core.ranks.transition(record.rank, RankState.STANDBY, core.now)
        core.deadlines.disarm(Deadline.RANK_START, record.rank)
        self._weights_loaded.discard(record.identity)
        if ready.gpu is not None:
            self.gpus.set_rank_gpu(record.rank, ready.gpu)
        seconds = {"process": round(max(0.0, start_s - sum(ready.seconds.values())), 3), **ready.seconds}
        fields = {"checkpoint_bytes": ready.checkpoint_bytes, "seconds": seconds}
        core.record_event("rank_standby", rank=record.rank, incarnation=record.incarnation, **fields)
        indispensable = not core.policy.can_hold_experts(len(self.wanted) - 1)
        if indispensable and 0 < core.policy.hold_timeout_s < start_s and not core.ranks.in_states(RankState.STARTING):
            hint = "no other rank can replace this one, and held requests would fail before it restarts"
            core.record_event(
                "start_outlasts_hold", rank=record.rank, seconds=round(start_s), hint=f"{hint}: raise --hold-timeout"
            )

    def diagnose_start_timeout(self, record: RankRecord) -> tuple[str, bool]:
        """Return the reason for a start timeout, and True if it counts against the device instead of the storage."""
        reason = f"startup made no progress for {self._core.policy.start_timeout_s:g} s"
        loaded = record.identity in self._weights_loaded
        return (reason if loaded else f"{reason} while reading the checkpoint"), loaded

    def reduced_tp_warning(self, rank: int) -> str | None:
        """Return a warning if the rank runs on fewer GPUs than its configured TP size."""
        if not (missing := self.gpus.num_missing(rank)):
            return None
        assigned = len(self.gpus.assigned(rank))
        advice = f"`elastic-daemon release {rank}` restarts it on all of them"
        if not self.gpus.can_assign_full_tp(rank, self._core.now):
            advice = f"once they are usable, {advice}"
        return f"running on {assigned} of {assigned + missing} GPUs; {advice}"

    def start_failure_reason(self, rank: int) -> str:
        """Explain why a rank has not started, as a phrase that follows "rank N"."""
        if rank in self.left_out:
            return self.left_out[rank]
        if rank not in self.waiting_for_gpu:
            return self.restart_backoff.describe(rank)
        reasons = self._gpu_problems(rank) or (self.gpus.shortage_reason, *self.gpus.barred_reasons)
        return f"has {NO_USABLE_GPU}: {'; '.join(reasons)}"

    def _gpu_problems(self, rank: int) -> list[str]:
        return list(filter(None, map(self.gpus.unusable_reason, dict.fromkeys(self.gpus.assigned(rank)))))

    def absence_reason(self, record: RankRecord) -> str:
        """Explain why a wanted rank is not serving."""
        reason = self.left_out.get(record.rank) or record.reason or record.state.value
        if record.rank in self.waiting_for_gpu:
            # A problem with its GPU may explain the exit. Barred GPUs are listed separately.
            problems = () if self.gpus.has_barred_gpu(record.rank) else self._gpu_problems(record.rank)
            detail = next((f" (its GPU: {text})" for text in problems if text.partition(": ")[0] not in reason), "")
            return f"{reason}; waits for a usable GPU{detail}"
        if record.state is RankState.STARTING and (last_error := self.restart_backoff.last_error(record.rank)):
            return f"{reason} again, after: {last_error}"
        if record.state is RankState.EXCLUDED and self.restart_backoff.has_exhausted_attempts(record.rank):
            return self.restart_backoff.describe(record.rank) + (
                "; still retrying" if self._in_backoff(record.rank) else ""
            )
        return reason

    def is_pending(self, rank: int) -> bool:
        """Return True if the rank is starting or about to restart, unless it keeps failing."""
        is_expected = self._in_backoff(rank) or self._core.ranks.get_state(rank) is RankState.STARTING
        return is_expected and not self.restart_backoff.has_exhausted_attempts(rank)

    def is_returning(self, rank: int) -> bool:
        """Return True if a rank outside the group is expected to join without any outside help."""
        if self.restart_backoff.has_exhausted_attempts(rank):
            return False
        if rank in self.waiting_for_gpu:  # a GPU may be on probation
            return self._should_restart(rank) and bool(self.gpus.count_assignable({rank}))
        return self.is_pending(rank) or self._core.ranks.get_state(rank) is RankState.STANDBY

    def on_served(self, rank: int) -> None:
        """Clear the failed starts of a rank that is now serving, and release its GPUs if they were barred."""
        self.restart_backoff.on_served(rank)
        for gpu in self.gpus.assigned(rank):
            self.gpus.reset_retries(gpu)
            if not self.gpus.is_corrupt(gpu) and self._unbar(gpu):
                self._core.record_event("gpu_cleared", gpu=gpu, rank=rank)
        self.start_requested.discard(rank)

    def on_lost(self, record: RankRecord) -> None:
        self._core.deadlines.disarm(Deadline.RANK_START, record.rank)
        self._weights_loaded.discard(record.identity)

    def blame_gpu(self, rank: int, shard: int) -> None:
        """Attribute a rank's failure to the GPU of one shard."""
        if shard < len(gpus := self.gpus.assigned(rank)):
            self._blamed_gpu[rank] = gpus[shard]

    def schedule_restart(
        self, record: RankRecord, *, had_served: bool, permanent: bool, device_error: bool, in_regroup: bool
    ) -> None:
        """Schedule the restart of a lost rank.

        After repeated device errors, its GPU is barred. Any other failure is assumed to be temporary and retried
        indefinitely, on another GPU if one is free, because the GPU may still be the cause.
        """
        core, rank = self._core, record.rank
        blamed = self._blamed_gpu.pop(rank, None)
        gpus = dict.fromkeys(self.gpus.assigned(rank) if blamed is None else (blamed,))
        if rank not in self.wanted:
            return self.gpus.unassign(rank)
        if not self._should_restart(rank):
            return
        reason = record.reason or ""
        if not had_served and blamed is not None and self.gpus.num_missing(rank):
            self.gpus.mark_insufficient(rank)
            self.restart_backoff.reset(rank)
        at = self.restart_backoff.record_loss(
            rank, core.now, reason, had_served=had_served, device_error=device_error, in_regroup=in_regroup
        )
        attempts = f"in {core.policy.max_start_attempts} attempts, last error: {reason}"
        if at is None and gpus:  # the rank may still start on other GPUs
            for gpu in gpus:  # all of its GPUs, if the failed shard is unknown
                self.gpus.mark_barred(gpu, f"rank {rank} failed to start on it {attempts}", core.now)
                core.record_event("gpu_barred", gpu=gpu, rank=rank, reason=record.reason)
            core.emit(p.StoreBarred(dict(self.gpus.barred)))
            self.restart_backoff.reset(rank)
        elif at is None or (permanent and not gpus):
            self.left_out[rank] = reason if permanent else f"failed to start {attempts}"
            core.record_event("rank_left_out", rank=rank, reason=self.left_out[rank])
        else:
            if had_served and device_error:
                at = max(at, self._record_device_crash(rank))
            core.deadlines.arm(Deadline.RANK_RESTART, at, rank)
            if self.restart_backoff.has_exhausted_attempts(rank):
                self.gpus.prefer_other_gpus(rank)
                if in_regroup and self.gpus.has_alternative(rank, core.now):
                    # Otherwise an operation would fail before a spare GPU has been tried.
                    self.restart_backoff.allow_retry_elsewhere(rank)

    def _record_device_crash(self, rank: int) -> float:
        """Record a crash, and return the earliest restart time.

        Every join and crash pauses the group, so the backoff is long, unless the group cannot serve without the rank.
        From the second crash on, other GPUs are preferred, which costs nothing if its own is healthy.
        """
        core = self._core
        crashes = self.restart_backoff.record_crash(rank, core.now)
        if crashes > 1:
            self.gpus.prefer_other_gpus(rank)
        if not core.has_enough_members:
            return core.now
        return core.now + core.policy.start_backoff(crashes, in_regroup=True)

    def on_gpus_seen(self, event: p.GpusSeen) -> None:
        self.gpus.set_worker_limits(event.rank_limits)
        self.gpus.update(event.gpus, self._core.now)
        if self.gpus.follow_corrupt_gpus({gpu.uuid for gpu in event.gpus}):
            self._core.emit(p.StoreBarred(dict(self.gpus.barred)))

    def bar_corrupt_gpu(self, gpu: str, rank: int, reason: str) -> None:
        if self.gpus.mark_corrupt(gpu, reason):
            self._core.record_event("gpu_barred", gpu=gpu, rank=rank, reason=reason)
            self._core.emit(p.StoreBarred(dict(self.gpus.barred)))

    def release_gpu(self, gpu: str) -> None:
        """Allow ranks on a GPU again at an operator's request, and forget its corruption."""
        self.incidents.forget((gpu,))
        self._unbar(gpu)

    def release_devices(self, rank: int) -> None:
        """Release a rank's GPUs, known or not."""
        self.incidents.forget(rank=rank)
        self._core.costs.forget(rank)
        for gpu in self.gpus.reported_gpus(rank):
            self.release_gpu(gpu)

    def _unbar(self, gpu: str) -> bool:
        """Allow ranks on a GPU again. Return True if it was barred."""
        if was_barred := self.gpus.release(gpu):
            self._core.emit(p.StoreBarred(dict(self.gpus.barred)))
        return was_barred

    def request_start(self, rank: int) -> None:
        """Start a rank as soon as possible, regardless of earlier failures."""
        if self.left_out.pop(rank, None):
            self.incidents.forget(rank=rank)
        self.restart_backoff.reset(rank)
        self._core.costs.forget(rank)
        self._core.deadlines.disarm(Deadline.RANK_RESTART, rank)
        for gpu in self.gpus.assigned(rank):
            if not self.gpus.is_corrupt(gpu):
                self._unbar(gpu)
        self.start_requested.add(rank)

    def request_restart(self, rank: int) -> bool:
        """Start a rank again even if automatic restarts are off. Return False if it must stay down."""
        if is_allowed := rank in self.wanted and rank not in self.left_out and not self._shutdown.is_requested:
            self.start_requested.add(rank)
        return is_allowed

    def request_move(self, rank: int) -> None:
        """Restart a rank that had to leave its node, without a backoff. An operator's drain still applies."""
        if self.request_restart(rank):
            self.restart_backoff.reset(rank)
            self._core.deadlines.disarm(Deadline.RANK_RESTART, rank)

    def cancel_start(self, rank: int) -> None:
        self._core.deadlines.disarm(Deadline.RANK_RESTART, rank)
        self.start_requested.discard(rank)

    def clear_start_state(self, rank: int) -> None:
        self.cancel_start(rank)
        self.left_out.pop(rank, None)
        self.waiting_for_gpu.discard(rank)

    def retire(self, record: RankRecord) -> None:
        """Retire an unwanted rank that is outside the group, and kill it if it is alive."""
        core = self._core
        if self.is_alive(record.rank):
            core.deadlines.disarm(Deadline.RANK_START, record.rank)
            core.emit(p.KillRank(record.rank, record.incarnation, "no longer wanted", dump_stacks=False))
        core.ranks.transition(record.rank, RankState.RETIRED, core.now)
        self.gpus.unassign(record.rank)
