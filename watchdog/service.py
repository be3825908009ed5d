"""The watchdog process: children that ask the driver, heartbeats, judgement, the daemon.

One event loop and five tasks: the watch (ten times a second: deadlines, heartbeats, judgement), the daemon's bindings
(once a second), delivery of rulings and of a standstill, and the state file. What a child reports is judged when it
comes, so an Xid needs no turn of any loop. If a task fails, the process ends: what watches must not be half alive.

What is left of a flood of the driver's events for the log, and for judging at once. Pure.

A cell of memory that is corrected at each read brings hundreds a second. All of them are evidence all the same.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import math
import os
import signal
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from watchdog.bindings import Bindings
from watchdog.daemon_client import DaemonClient
from watchdog.delivery import DeliveryQueue
from watchdog.errors import DaemonError, StartError, StateError
from watchdog.heartbeat.monitor import HeartbeatMonitor, StandstillTimer, find_unresponsive_rank
from watchdog.nvml.init_check import NvmlInitCheck
from watchdog.nvml.monitor import NvmlMonitor, NvmlPolicy, child_environment
from watchdog.policy.evidence import BURST_WINDOW_S
from watchdog.policy.fitness import EventCoverage, GpuFitness, GpuOccupancy, assess_fitness
from watchdog.policy.signals import SignalTable
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import GpuInfo, HealthTracker, Mode, Target, VerdictUpdate
from watchdog.policy.verdict import Verdict, VerdictPolicy, evidence_to_json
from watchdog.status import STATUS_WRITE_INTERVAL_S, status_path, summarize_status, touch_status, write_status
from watchdog.system.linux import trim_heap
from watchdog.system.logs import log
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier
from watchdog.system.threads import install_caller_runs_executor

MAX_EVENT_LOG_LINES = 10
"""Of each kind within `EVENT_LOG_PERIOD_S`."""
EVENT_LOG_PERIOD_S = 60.0


class EventKey(NamedTuple):
    """`number`: of an Xid."""

    gpu: str
    signal: str
    number: int | None


class EventRateLimiter:
    def __init__(self) -> None:
        self._counts: Counter[EventKey] = Counter()
        self._evaluated_at: dict[EventKey, float] = {}
        self._period_end = 0.0

    def should_log(self, key: EventKey) -> bool:
        self._counts[key] += 1
        return self._counts[key] <= MAX_EVENT_LOG_LINES

    def should_evaluate(self, key: EventKey, now: float) -> bool:
        """One that follows its like so closely is the same occurrence: it can wait for the next turn of the watch."""
        if key in self._evaluated_at and now - self._evaluated_at[key] < BURST_WINDOW_S:
            return False
        self._evaluated_at[key] = now
        return True

    def pop_suppressed_counts(self, now: float) -> dict[EventKey, int]:
        """How many got no line in the period that has ended, if one has."""
        if now < self._period_end:
            return {}
        counts, self._counts, self._evaluated_at, self._period_end = (
            self._counts,
            Counter(),
            {},
            now + EVENT_LOG_PERIOD_S,
        )
        return {kind: count - MAX_EVENT_LOG_LINES for kind, count in counts.items() if count > MAX_EVENT_LOG_LINES}


TICK_INTERVAL_S = 0.1
DRIVER_READY_TIMEOUT_S = 10.0
"""A driver that has said nothing for so long does not keep the ranks from being watched: it counts as started."""

STOP_TIMEOUT_S = 15.0
"""An orderly end takes less."""

DETACH_DELAY_S = 2.0
"""A GPU that is out of use is held for so long still."""

BINDINGS_INTERVAL_S = 1.0
FIRST_BINDINGS_TIMEOUT_S = 0.5
"""No driver is asked before the daemon has said who is where, or this is over."""
LOCK_NAME = "watchdog.lock"


@dataclass(frozen=True)
class WatchdogSettings:
    runtime_dir: Path
    state_dir: Path
    table: SignalTable
    mode: Mode = Mode.ACT
    policy: VerdictPolicy = field(default_factory=VerdictPolicy)
    probe: NvmlPolicy = field(default_factory=NvmlPolicy)
    driver_environment: Mapping[str, str] = field(default_factory=dict)
    """Of the NVML children only."""


class WatchdogService:
    """One watchdog. `run` returns when SIGTERM or SIGINT comes."""

    def __init__(self, settings: WatchdogSettings) -> None:
        """Raises StartError and StateError."""
        self._settings = settings
        self._lock_fd = _acquire_lock(settings.runtime_dir)
        self._state = StateStore.load(settings.state_dir)
        self._tracker = HealthTracker(settings.table, settings.policy, settings.mode, self._state)
        self._heartbeats = HeartbeatMonitor()
        environment = child_environment(settings.driver_environment)
        self._nvml = NvmlMonitor(environment, self, settings.probe, set(self._state.gpus))
        self._init_check = NvmlInitCheck(environment, time.monotonic())
        self._client = DaemonClient(settings.runtime_dir)
        self._started_at = time.time()
        self._delivery = DeliveryQueue(self._client, self)
        self._notifier = SystemdNotifier(NotifyConfig.pop_from_env())
        self._rate_limiter = EventRateLimiter()
        self._event_coverage = EventCoverage()
        self._occupancy = GpuOccupancy()
        self._unused_since: dict[str, float] = {}
        """GPUs that are out of use, and since when."""
        self._fitness: tuple[GpuFitness, ...] | None = None
        self._refresh_bindings = asyncio.Event()
        self._first_fetch_done = asyncio.Event()
        """The daemon was asked for its bindings once."""
        self._refreshed_for: tuple[str | None, int] | None = None
        self._daemon_error: str | None = "not asked yet"
        self._stop = asyncio.Event()
        self._status_write_failed = False
        self._save_error: str | None = None
        """Why the state is in memory only."""
        self._status_written_at = 0.0
        self._summary = ""

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        install_caller_runs_executor()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop.set)
        log.info(
            "watchdog_started",
            pid=os.getpid(),
            mode=self._settings.mode.value,
            runtime_dir=str(self._settings.runtime_dir),
        )
        trim_heap()
        try:
            async with asyncio.TaskGroup() as tasks:
                running = [
                    tasks.create_task(task)
                    for task in (
                        self._monitor_loop(),
                        self._bindings_loop(),
                        self._delivery.run(),
                        self._standstill_loop(),
                        self._save_state_loop(),
                    )
                ]
                await self._stop.wait()
                self._notifier.notify_stopping(STOP_TIMEOUT_S)
                for task in running:
                    task.cancel()
        finally:
            self._nvml.close()
            self._init_check.close()
            self._heartbeats.close()
            self._log_suppressed_events(math.inf)
            if self._state.dirty:
                try:
                    self._state.save()
                except StateError as error:
                    log.error("state_not_saved", error=str(error))
            with contextlib.suppress(OSError):
                status_path(self._settings.runtime_dir).unlink()
            log.info("watchdog_stopped")

    # What the children found (probe.Sink):

    def on_gpus_listed(self, gpus: Mapping[str, Mapping[str, Any]], absent: Iterable[str], now: float) -> None:
        present = {
            uuid: GpuInfo(gpu["index"], gpu["name"], tuple(gpu["missing"]), gpu["slot"]) for uuid, gpu in gpus.items()
        }
        self._tracker.update_gpu_list(present, absent, now)
        for uuid in gpus:
            self._state.mark_seen(uuid, time.time())
        self._evaluate()

    def on_readings(self, readings: Mapping[str, Mapping[str, Any]], now: float) -> None:
        for gpu, reading in readings.items():
            self._tracker.gpu_record(gpu).observer.observe(reading, now)
        self._evaluate()

    def on_event(self, gpu: str, signal: str, number: int, now: float) -> None:
        kind = EventKey(gpu, signal, number if signal == "xid" else None)
        if self._rate_limiter.should_log(kind):
            log.info("driver_event", **kind._asdict())
        if self._tracker.record_event(gpu, signal, number, now):
            self._nvml.poll_now()
        if self._rate_limiter.should_evaluate(kind, now):
            self._evaluate()

    def on_condition(self, gpu: str, signal: str, active: bool, now: float, detail: Mapping[str, Any]) -> None:
        if self._tracker.gpu_record(gpu).log.set_condition(signal, active, now, **detail):
            log.info("driver_condition", gpu=gpu, signal=signal, holds=active, **detail)
        self._evaluate()

    def on_call_timeout(self, gpu: str, now: float, detail: Mapping[str, Any]) -> None:
        self._tracker.gpu_record(gpu).log.record_event("driver_late", now, **detail)
        self._evaluate()

    # What the delivery asks (delivery.Sender):

    def current_fitness(self) -> tuple[GpuFitness, ...] | None:
        now = time.monotonic()
        heard = self._event_coverage.covered_gpus(now)
        if heard is None or not self._nvml.has_gpu_list:
            return None
        return assess_fitness(self._tracker, self._nvml.present, heard, self._occupancy.foreign_pids(now))

    def reevaluate(self, target: Target, bindings: Bindings) -> None:
        self._tracker.schedule_resend([target])
        self._tracker.set_bindings(bindings)
        self._evaluate()

    async def _monitor_loop(self) -> None:
        begin = time.monotonic()
        with contextlib.suppress(TimeoutError):  # where ranks' GPUs are, so that one that hangs is known by its name
            async with asyncio.timeout(FIRST_BINDINGS_TIMEOUT_S):
                await self._first_fetch_done.wait()
        while True:
            now = time.monotonic()
            self._nvml.tick(now)
            self._init_check.tick(now, driver_healthy=self._nvml.is_healthy)
            self._event_coverage.update(self._nvml.listening, self._nvml.present, now)
            self._log_suppressed_events(now)
            self._update_occupancy(now)
            self._detach_unused_gpus(now)
            self._tracker.correlate_gpus(self._tracker.gpus.keys() & self._nvml.present - self._nvml.detached, now)
            self._heartbeats.observe(self._tracker.bindings, self._tracker, now)
            self._refresh_on_new_epoch()
            self._evaluate()
            if now - self._status_written_at >= STATUS_WRITE_INTERVAL_S:
                self._status_written_at = now
                status = self._build_status()
                self._write_status(status)
                self._summary = summarize_status(status)
            heard = self._nvml.has_gpu_list or self._nvml.driver_error is not None
            self._notifier.tick(lambda: self._summary, serving=heard or now - begin > DRIVER_READY_TIMEOUT_S)
            await asyncio.sleep(max(0.0, now + TICK_INTERVAL_S - time.monotonic()))

    def _write_status(self, status: dict[str, Any]) -> None:
        """A full disk, or a runtime directory that is gone, is no reason to stop watching."""
        try:
            write_status(self._settings.runtime_dir, status)
        except OSError as error:
            if not self._status_write_failed:
                log.warning("status_not_written", file=str(status_path(self._settings.runtime_dir)), reason=str(error))
            self._status_write_failed = True
            touch_status(self._settings.runtime_dir)
        else:
            self._status_write_failed = False

    async def _bindings_loop(self) -> None:
        """Follow the daemon's bindings. It may come later, go, and come back: that is waited for without end."""
        while True:
            try:
                self._apply_bindings(await self._client.get_bindings())
            except DaemonError as error:
                self.on_daemon_unreachable(str(error))
            self._first_fetch_done.set()
            self._refresh_bindings.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BINDINGS_INTERVAL_S):
                    await self._refresh_bindings.wait()

    async def _standstill_loop(self) -> None:
        """Again and again while it lasts: the daemon may not be there, or have its automation off."""
        longest_s = self._settings.policy.standstill_s
        standstills = StandstillTimer(longest_s)
        fenced: Bindings | None = None
        while longest_s and self._settings.mode is Mode.ACT:
            await asyncio.sleep(TICK_INTERVAL_S)
            found, bindings = self._heartbeats.standstill, self._tracker.bindings
            if fenced is not None and fenced.epoch < self._heartbeats.newest_epoch <= bindings.epoch:
                if (hung := find_unresponsive_rank(fenced, bindings)) is not None:
                    self._tracker.count_fence_timeout(hung, time.time())
                fenced = None
            patience_s = standstills.update(found, {one.incarnation for one in bindings.ranks}, time.monotonic())
            if found is not None and patience_s is not None:
                fenced = bindings
                reason = f"the group has stood still for {found.seconds:.0f} s: {found.reason.value}"
                with contextlib.suppress(DaemonError):
                    await self._client.put_standstill(found.epoch, reason, patience_s)
                await asyncio.sleep(BINDINGS_INTERVAL_S)

    def _refresh_on_new_epoch(self) -> None:
        """Ranks are in a newer epoch than the bindings: read them now. Asked once for each, should they disagree."""
        newest = (self._tracker.bindings.instance, self._heartbeats.newest_epoch)
        if newest[1] > self._tracker.bindings.epoch and newest != self._refreshed_for:
            self._refreshed_for = newest
            self._refresh_bindings.set()

    def _apply_bindings(self, bindings: Bindings) -> None:
        known = self._tracker.bindings
        if self._daemon_error is not None or bindings.instance != known.instance or bindings.epoch < known.epoch:
            log.info("daemon_reached", epoch=bindings.epoch, ranks=len(bindings.ranks))
            self._daemon_error = None
            self._tracker.schedule_resend()  # whoever answers may be another one, which knows nothing
            self._delivery.enqueue_gpus()
        if bindings != self._tracker.bindings:
            self._tracker.set_bindings(bindings)
            self._nvml.set_bound_gpus({gpu: slot for one in bindings.ranks for gpu, slot in one.gpu_slots.items()})
        self._evaluate()

    def on_daemon_unreachable(self, error: str) -> None:
        if self._daemon_error in (None, "not asked yet"):
            log.warning("daemon_unreachable", error=error)
        self._daemon_error = error

    async def _save_state_loop(self) -> None:
        while True:
            await asyncio.sleep(TICK_INTERVAL_S)
            if self._state.dirty:
                try:
                    if self._state.needs_reload:
                        self._state.merge(await asyncio.to_thread(self._state.read_file))
                        self._tracker.set_bindings(
                            self._tracker.bindings
                        )  # with releases of what was not known until now
                    await asyncio.to_thread(self._state.save, self._state.snapshot())
                    self._save_error = None
                except StateError as error:
                    self._save_error = str(error)
                    log.error("state_not_saved", error=str(error))
                    await asyncio.sleep(5.0)

    def _evaluate(self) -> None:
        for ruling in self._tracker.evaluate(time.monotonic(), time.time()):
            self._log_verdict(ruling)
            self._delivery.enqueue_verdict(ruling)
        self._publish_fitness_if_changed()

    def _detach_unused_gpus(self, now: float) -> None:
        """Of GPUs that are out of use: nobody can reset one that we hold. A lost one must first be looked for."""
        unused = self._tracker.removed_gpus() & self._nvml.present
        self._unused_since = {uuid: self._unused_since.get(uuid, now) for uuid in unused}
        self._nvml.set_detached(
            {uuid for uuid, since in self._unused_since.items() if now - since >= DETACH_DELAY_S}, now
        )

    def _update_occupancy(self, now: float) -> None:
        if self._daemon_error is None:  # else nobody says which of them are ranks
            readings = {uuid: case.observer.reading for uuid, case in self._tracker.gpus.items()}
            processes = {uuid: reading.get("processes", ()) for uuid, reading in readings.items()}
            self._occupancy.update(processes, self._tracker.bindings, now)

    def _publish_fitness_if_changed(self) -> None:
        fitness = self.current_fitness()
        known = [gpu.change_key for gpu in self._fitness or ()]
        if fitness is not None and (self._fitness is None or [gpu.change_key for gpu in fitness] != known):
            self._fitness = fitness
            self._delivery.enqueue_gpus()

    def _log_verdict(self, update: VerdictUpdate) -> None:
        say = log.warning if update.verdict.is_actionable else log.info
        say("verdict", **update.to_log_fields())

    def _log_suppressed_events(self, now: float) -> None:
        for kind, count in self._rate_limiter.pop_suppressed_counts(now).items():
            log.info("driver_events_not_logged", **kind._asdict(), count=count)

    def _build_status(self) -> dict[str, Any]:
        now, wall = time.monotonic(), time.time()
        docket, prober = self._tracker, self._nvml
        bound = docket.breaker_state(now)
        policy = self._settings.policy
        return {
            "pid": os.getpid(),
            "started": round(self._started_at, 3),
            "written": round(wall, 3),
            "mode": self._settings.mode.value,
            "epoch": docket.bindings.epoch,
            "state_not_saved": self._save_error,
            "page_not_read": self._heartbeats.read_error,
            "daemon": {
                "reachable": self._daemon_error is None,
                "error": self._daemon_error,
                "pending": self._delivery.pending_count,
            },
            "driver": {
                "version": prober.driver_version,
                "trouble": prober.driver_error or docket.driver_error or self._init_check.error,
                "children": prober.pids,
                "stuck": prober.stuck_pids,
                "isolated": sorted(prober.isolated),
                "let_go": sorted(prober.detached),
                "listening": sorted(prober.listening),
            },
            "breaker": {
                "exclusions": len(bound.exclusions),
                "peer_drains": len(bound.peer_drains),
                "restarts": len(bound.restarts),
                "max": policy.max_exclusions,
                "window_s": policy.exclusion_window_s,
                "min_ranks": policy.min_ranks if bound.min_ranks is None else bound.min_ranks,
            },
            "gpus": [self._gpu_status(uuid, now, wall) for uuid in sorted(docket.gpus, key=self._gpu_sort_key)],
            "ranks": self._rank_status(now, wall),
        }

    def _gpu_sort_key(self, uuid: str) -> tuple[bool, int, str]:
        index = self._tracker.gpus[uuid].index
        return index is None, index or 0, uuid

    def _gpu_status(self, uuid: str, now: float, wall_time: float) -> dict[str, Any]:
        case = self._tracker.gpus[uuid]
        history = self._state.get_record(uuid).history
        return {
            "uuid": uuid,
            "index": case.index,
            "name": case.name,
            "present": uuid in self._nvml.present,
            "listening": uuid in self._nvml.listening,
            "let_go": uuid in self._nvml.detached,
            "ranks": [one.rank for one in self._tracker.bindings.ranks_on_gpu(uuid)],
            "verdict": case.assessment.verdict.value,
            "signal": case.assessment.signal,
            "reason": case.assessment.reason,
            "held": case.last_update.held if case.last_update else None,
            "since": round(case.since, 3),
            "evidence": [evidence_to_json(one, now, wall_time) for one in case.assessment.evidence],
            "celsius": case.observer.reading.get("celsius"),
            "reading": dict(case.observer.reading),
            "unsupported": list(case.unsupported),
            "used_by": sorted(self._occupancy.foreign_pids(now).get(uuid, ())),
            "failures": len(history.failures),
            "quarantined": history.quarantined,
        }

    def _rank_status(self, now: float, wall_time: float) -> list[dict[str, Any]]:
        found = []
        for state in self._heartbeats.statuses:
            case = self._tracker.ranks.get((state.rank, state.incarnation))
            judgement = case.assessment if case else None
            found.append(
                {
                    **asdict(state),
                    "verdict": judgement.verdict.value if judgement else Verdict.OK.value,
                    "reason": judgement.reason if judgement and judgement.reason else state.reason,
                    "held": case.last_update.held if case and case.last_update else None,
                    "evidence": [evidence_to_json(one, now, wall_time) for one in judgement.evidence]
                    if judgement
                    else [],
                }
            )
        return found


def _acquire_lock(runtime_dir: Path) -> int:
    """One watchdog per runtime directory; the kernel frees the lock when the process ends, however it ends."""
    try:
        runtime_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(runtime_dir / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise StartError(f"runtime directory {runtime_dir}: {error.strerror}") from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise StartError(f"a watchdog already runs in {runtime_dir}; see `elastic-watchdog status`") from None
    return fd
