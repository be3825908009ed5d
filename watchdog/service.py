"""The watchdog's main service, which connects the NVML and heartbeat monitors, the health tracker and the daemon.

One event loop runs all tasks: monitoring, fetching bindings, delivering verdicts, reporting a standstill, repairs and
saving state. NVML reports are evaluated as they arrive, so an Xid waits for no loop. If any task fails, the process
exits, because a partly working watchdog would look healthy.
"""

import asyncio
import contextlib
import fcntl
import math
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from watchdog.bindings import Bindings
from watchdog.daemon_client import DaemonClient
from watchdog.delivery import DeliveryQueue
from watchdog.errors import DaemonError, StartError, StateError
from watchdog.heartbeat.monitor import HeartbeatMonitor, StandstillTimer, find_unresponsive_rank
from watchdog.nvml.init_check import NvmlInitCheck
from watchdog.nvml.monitor import NvmlMonitor, NvmlPolicy
from watchdog.policy.evidence import BURST_WINDOW_S
from watchdog.policy.fitness import EventCoverage, GpuFitness, GpuOccupancy, assess_fitness
from watchdog.policy.repair import RepairPlanner, describe_remedy
from watchdog.policy.signals import SignalTable
from watchdog.policy.state import StateStore
from watchdog.policy.tracker import GpuInfo, HealthRecord, HealthTracker, Mode, Target
from watchdog.policy.verdict import VerdictPolicy, evidence_to_json
from watchdog.repair_client import request_reset
from watchdog.status import STATUS_WRITE_INTERVAL_S, status_path, summarize_status, touch_status, write_status
from watchdog.system.clock import measure_step_s, steady_time
from watchdog.system.linux import trim_heap
from watchdog.system.logs import log
from watchdog.system.sd_notify import NotifyConfig, SystemdNotifier
from watchdog.system.threads import install_caller_runs_executor

TICK_INTERVAL_S = 0.1
BINDINGS_INTERVAL_S = 1.0
FIRST_BINDINGS_TIMEOUT_S = 0.5
DRIVER_READY_TIMEOUT_S = 10.0  # the service then reports READY even if NVML has not responded
STOP_TIMEOUT_S = 15.0
DETACH_DELAY_S = 2.0  # a removed GPU stays open for this long
REPAIR_INTERVAL_S, NO_HOOK_RETRY_S = 0.25, 5.0
MAX_EVENT_LOG_LINES = 10  # per EventKey and period
EVENT_LOG_PERIOD_S = 60.0
LOCK_NAME = "watchdog.lock"
_NOT_CONTACTED = "not contacted yet"


class EventKey(NamedTuple):
    gpu: str
    signal: str
    number: int | None  # the Xid


class EventRateLimiter:
    """Limits how often driver events are logged and trigger an evaluation. All of them still count as evidence.

    A memory cell that is corrected on every read produces hundreds of events per second.
    """

    def __init__(self) -> None:
        self._counts: Counter[EventKey] = Counter()
        self._evaluated_at: dict[EventKey, float] = {}
        self._period_end = 0.0

    def should_log(self, key: EventKey) -> bool:
        self._counts[key] += 1
        return self._counts[key] <= MAX_EVENT_LOG_LINES

    def should_evaluate(self, key: EventKey, now: float) -> bool:
        """Return False for a repeat within the same burst, which can wait for the next tick."""
        if key in self._evaluated_at and now - self._evaluated_at[key] < BURST_WINDOW_S:
            return False
        self._evaluated_at[key] = now
        return True

    def pop_suppressed_counts(self, now: float) -> dict[EventKey, int]:
        """If the period is over, start a new one and return how many events of each key were not logged."""
        if now < self._period_end:
            return {}
        counts, self._counts = self._counts, Counter()
        self._evaluated_at, self._period_end = {}, now + EVENT_LOG_PERIOD_S
        return {key: count - MAX_EVENT_LOG_LINES for key, count in counts.items() if count > MAX_EVENT_LOG_LINES}


@dataclass(frozen=True)
class WatchdogSettings:
    runtime_dir: Path
    state_dir: Path
    table: SignalTable
    mode: Mode = Mode.ACT
    policy: VerdictPolicy = field(default_factory=VerdictPolicy)
    nvml_policy: NvmlPolicy = field(default_factory=NvmlPolicy)
    driver_environment: Mapping[str, str] = field(default_factory=dict)  # added for the NVML children only
    has_gpus: bool = True  # otherwise NVML is never loaded, and only heartbeats are monitored
    repair_socket: Path | None = None
    gpus_exist: Callable[[], bool] = lambda: True  # simulated GPUs exist only once a daemon has created them


class WatchdogService:
    """The running watchdog. The constructor raises StartError or StateError; `run` returns on SIGTERM or SIGINT."""

    def __init__(self, settings: WatchdogSettings) -> None:
        self._settings = settings
        self._lock_fd = _acquire_lock(settings.runtime_dir)
        self._state = StateStore.load(settings.state_dir)
        self._tracker = HealthTracker(settings.table, settings.policy, settings.mode, self._state)
        self._repairs = RepairPlanner(self._tracker)
        self._heartbeats = HeartbeatMonitor()
        environment = {**os.environ, "PYTHONNOUSERSITE": "1", **settings.driver_environment}
        self._nvml = NvmlMonitor(environment, self, settings.nvml_policy, set(self._state.gpus))
        self._init_check = NvmlInitCheck(environment, time.monotonic())
        self._client = DaemonClient(settings.runtime_dir)
        self._started_at = steady_time()
        self._delivery = DeliveryQueue(self._client, self)
        self._notifier = SystemdNotifier(NotifyConfig.pop_from_env())
        self._rate_limiter = EventRateLimiter()
        self._event_coverage = EventCoverage()
        self._occupancy = GpuOccupancy()
        self._unused_since: dict[str, float] = {}
        self._fitness_keys: list[tuple[object, ...]] | None = None
        self._refresh_bindings = asyncio.Event()
        self._first_fetch_done = asyncio.Event()
        self._refreshed_for: tuple[str | None, int] | None = None
        self._daemon_error: str | None = _NOT_CONTACTED
        self._stop = asyncio.Event()
        self._status_write_failed = False
        self._save_error: str | None = None
        self._saving = asyncio.Lock()
        self._status_written_at = 0.0
        self._summary = ""

    async def run(self) -> None:
        install_caller_runs_executor()
        for signum in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(signum, self._stop.set)
        settings = self._settings
        log.info("watchdog_started", pid=os.getpid(), mode=settings.mode.value, runtime_dir=str(settings.runtime_dir))
        trim_heap()
        loops = self._monitor_loop, self._bindings_loop, self._delivery.run, self._standstill_loop, self._save_loop
        try:
            async with asyncio.TaskGroup() as tasks:
                running = [tasks.create_task(loop()) for loop in (*loops, self._repair_loop)]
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
                status_path(settings.runtime_dir).unlink()
            log.info("watchdog_stopped")

    # NvmlSink

    def on_gpus_listed(self, gpus: Mapping[str, Mapping[str, Any]], absent: Iterable[str], now: float) -> None:
        present = {
            uuid: GpuInfo(gpu["index"], gpu["name"], tuple(gpu["missing"]), gpu["slot"], gpu["serial"], gpu["vbios"])
            for uuid, gpu in gpus.items()
        }
        self._tracker.update_gpu_list(present, absent, now)
        for uuid in gpus:
            self._state.mark_seen(uuid, steady_time())
        self._evaluate()

    def on_readings(self, readings: Mapping[str, Mapping[str, Any]], now: float) -> None:
        for gpu, reading in readings.items():
            self._tracker.gpu_record(gpu).observer.observe(reading, now)
            self._repairs.on_reading(gpu, reading, now)
        self._evaluate()

    def on_event(self, gpu: str, signal: str, number: int, now: float) -> None:
        key = EventKey(gpu, signal, number if signal == "xid" else None)
        if self._rate_limiter.should_log(key):
            log.info("driver_event", **key._asdict())
        if self._tracker.record_event(gpu, signal, number, now):
            self._nvml.poll_now()
        if self._rate_limiter.should_evaluate(key, now):
            self._evaluate()

    def on_condition(self, gpu: str, signal: str, active: bool, now: float, detail: Mapping[str, Any]) -> None:
        if self._tracker.gpu_record(gpu).log.set_condition(signal, active, now, **detail):
            log.info("driver_condition", gpu=gpu, signal=signal, holds=active, **detail)
        self._evaluate()

    def on_call_timeout(self, gpu: str, now: float, detail: Mapping[str, Any]) -> None:
        self._tracker.gpu_record(gpu).log.record_event("driver_late", now, **detail)
        self._evaluate()

    # DeliverySource

    def current_fitness(self) -> tuple[GpuFitness, ...] | None:
        if not self._settings.has_gpus:
            return ()
        now = time.monotonic()
        covered = self._event_coverage.covered_gpus(now)
        if covered is None or not self._nvml.has_gpu_list:
            return None
        return assess_fitness(self._tracker, self._nvml.present, covered, self._occupancy.foreign_pids(now))

    def on_daemon_unreachable(self, error: str) -> None:
        if self._daemon_error in (None, _NOT_CONTACTED):
            log.warning("daemon_unreachable", error=error)
        self._daemon_error = error

    def reevaluate(self, target: Target, bindings: Bindings) -> None:
        self._tracker.schedule_resend([target])
        self._tracker.set_bindings(bindings)
        self._evaluate()

    async def _monitor_loop(self) -> None:
        started_at = time.monotonic()
        # The bindings have the PCI addresses of the ranks' GPUs, which identify a GPU that hangs while it is opened.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_BINDINGS_TIMEOUT_S):
                await self._first_fetch_done.wait()
        uses_nvml = False
        while True:
            now = time.monotonic()
            uses_nvml = uses_nvml or (self._settings.has_gpus and self._settings.gpus_exist())
            if uses_nvml:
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
            nvml_responded = self._nvml.has_gpu_list or self._nvml.driver_error is not None
            ready = nvml_responded or not uses_nvml or now - started_at > DRIVER_READY_TIMEOUT_S
            self._notifier.tick(lambda: self._summary, serving=ready)
            await asyncio.sleep(max(0.0, now + TICK_INTERVAL_S - time.monotonic()))

    def _write_status(self, status: dict[str, Any]) -> None:
        """Write the status file. Monitoring continues on a full disk or without the runtime directory."""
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
        """Poll the daemon's bindings, and keep retrying while there is no daemon."""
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
        """Report a standstill for as long as it lasts, since the daemon may be down or have automation turned off."""
        limit_s = self._settings.policy.standstill_s
        timer = StandstillTimer(limit_s)
        fenced: Bindings | None = None
        while limit_s and self._settings.mode is Mode.ACT:
            await asyncio.sleep(TICK_INTERVAL_S)
            standstill, bindings = self._heartbeats.standstill, self._tracker.bindings
            if fenced is not None and fenced.epoch < self._heartbeats.newest_epoch <= bindings.epoch:
                if (hung := find_unresponsive_rank(fenced, bindings)) is not None:
                    self._tracker.count_fence_timeout(hung, steady_time())
                fenced = None
            timeout_s = timer.update(standstill, {binding.incarnation for binding in bindings.ranks}, time.monotonic())
            if standstill is not None and timeout_s is not None:
                fenced = bindings
                reason = f"the group has stalled for {standstill.seconds:.0f} s: {standstill.reason.value}"
                with contextlib.suppress(DaemonError):
                    await self._client.put_standstill(standstill.epoch, reason, timeout_s)
                await asyncio.sleep(BINDINGS_INTERVAL_S)

    async def _repair_loop(self) -> None:
        """Ask for one repair at a time. Without a hook, a GPU returns after its probation."""
        path, repairs = self._settings.repair_socket, self._repairs
        while path is not None:
            await asyncio.sleep(REPAIR_INTERVAL_S)
            due = self._queue_repairs(path)
            ready = [gpu for gpu in due if gpu in self._nvml.closed]
            if due and not (path.exists() and (not ready or await self._repair(path, ready[0]))):
                for gpu in due:
                    repairs.on_no_hook(gpu)
                await asyncio.sleep(NO_HOOK_RETRY_S)

    def _queue_repairs(self, path: Path) -> list[str]:
        """Return the GPUs that are due. One that waits for its reset does not return by probation."""
        self._repairs.tick(time.monotonic())
        due = self._repairs.find_due() if self._daemon_error is None else []  # its consent may be out of date
        for gpu in due if due and path.exists() else ():
            self._repairs.on_requested(gpu, steady_time())
        return due

    async def _repair(self, path: Path, gpu: str) -> bool:
        """Return False if nothing listens."""
        self._repairs.on_requested(gpu, steady_time())
        self._nvml.set_in_repair(gpu)
        await self._save()  # a watchdog that starts during the reset must keep the GPU out
        log.info("repair_requested", gpu=gpu, action="reset")
        request = asyncio.create_task(request_reset(path, gpu))
        try:
            while not (await asyncio.wait([request], timeout=REPAIR_INTERVAL_S))[0]:
                self._queue_repairs(path)
            error = request.result()
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        finally:
            request.cancel()
            self._nvml.set_in_repair(None)
        (log.warning if error else log.info)("repair_ended", gpu=gpu, action="reset", error=error)
        self._repairs.on_answer(gpu, error, time.monotonic())
        return True

    def _refresh_on_new_epoch(self) -> None:
        """Fetch the bindings early if the ranks are in a newer epoch, but only once per epoch."""
        newest = (self._tracker.bindings.instance, self._heartbeats.newest_epoch)
        if newest[1] > self._tracker.bindings.epoch and newest != self._refreshed_for:
            self._refreshed_for = newest
            self._refresh_bindings.set()

    def _apply_bindings(self, bindings: Bindings) -> None:
        previous = self._tracker.bindings
        if self._daemon_error is not None or bindings.instance != previous.instance or bindings.epoch < previous.epoch:
            log.info("daemon_reached", epoch=bindings.epoch, ranks=len(bindings.ranks))
            self._daemon_error = None
            self._tracker.schedule_resend()  # this may be a new daemon that has no verdicts yet
            self._delivery.enqueue_gpus()
        if bindings != previous:
            self._tracker.set_bindings(bindings)
            self._nvml.set_bound_gpus({gpu: slot for rank in bindings.ranks for gpu, slot in rank.gpu_slots.items()})
        self._evaluate()

    async def _save_loop(self) -> None:
        while True:
            await asyncio.sleep(TICK_INTERVAL_S)
            if not await self._save():
                await asyncio.sleep(5.0)

    async def _save(self) -> bool:
        async with self._saving:
            try:
                if self._state.dirty and self._state.needs_reload:
                    self._state.merge(await asyncio.to_thread(self._state.read_file))
                    self._tracker.set_bindings(self._tracker.bindings)  # apply releases to the merged history
                if self._state.dirty:
                    await asyncio.to_thread(self._state.save, self._state.snapshot())
                self._save_error = None
            except StateError as error:
                self._save_error = str(error)
                log.error("state_not_saved", error=str(error))
        return self._save_error is None

    def _evaluate(self) -> None:
        """Queue all new verdicts, and the GPU list if it has changed."""
        for update in self._tracker.evaluate(time.monotonic(), steady_time()):
            (log.warning if update.verdict.is_actionable else log.info)("verdict", **update.to_log_fields())
            self._delivery.enqueue_verdict(update)
        fitness = self.current_fitness()
        if fitness is not None and (keys := [gpu.change_key for gpu in fitness]) != self._fitness_keys:
            self._fitness_keys = keys
            self._delivery.enqueue_gpus()

    def _detach_unused_gpus(self, now: float) -> None:
        """Close removed GPUs, since an open GPU cannot be reset. The delay leaves time to look for a lost GPU first."""
        unused = self._tracker.removed_gpus() & self._nvml.present
        self._unused_since = {uuid: self._unused_since.get(uuid, now) for uuid in unused}
        self._nvml.set_detached({uuid for uuid in unused if now - self._unused_since[uuid] >= DETACH_DELAY_S}, now)

    def _update_occupancy(self, now: float) -> None:
        if self._daemon_error is None:  # only the daemon knows which processes are ranks
            processes = {uuid: gpu.observer.reading.get("processes", ()) for uuid, gpu in self._tracker.gpus.items()}
            self._occupancy.update(processes, self._tracker.bindings, now)

    def _log_suppressed_events(self, now: float) -> None:
        for key, count in self._rate_limiter.pop_suppressed_counts(now).items():
            log.info("driver_events_not_logged", **key._asdict(), count=count)

    def _build_status(self) -> dict[str, Any]:
        now, wall_time = time.monotonic(), time.time()
        tracker, nvml = self._tracker, self._nvml
        breaker = tracker.breaker_state(now)
        policy = self._settings.policy
        return {
            "pid": os.getpid(),
            "started": round(self._started_at + measure_step_s(), 3),
            "written": round(wall_time, 3),
            "mode": self._settings.mode.value,
            "has_gpus": self._settings.has_gpus,
            "epoch": tracker.bindings.epoch,
            "state_not_saved": self._save_error,
            "page_not_read": self._heartbeats.read_error,
            "daemon": {
                "reachable": self._daemon_error is None,
                "error": self._daemon_error,
                "pending": self._delivery.pending_count,
            },
            "driver": {
                "version": nvml.driver_version,
                "trouble": nvml.driver_error or tracker.driver_error or self._init_check.error,
                "children": nvml.pids,
                "stuck": nvml.stuck_pids,
                "isolated": sorted(nvml.isolated),
                "let_go": sorted(nvml.detached),
                "listening": sorted(nvml.listening),
            },
            "breaker": {
                "exclusions": len(breaker.exclusions),
                "peer_drains": len(breaker.peer_drains),
                "restarts": len(breaker.restarts),
                "max": policy.max_exclusions,
                "window_s": policy.exclusion_window_s,
                "min_ranks": policy.min_ranks if breaker.min_ranks is None else breaker.min_ranks,
            },
            "gpus": [self._gpu_status(uuid, now, wall_time) for uuid in sorted(tracker.gpus, key=self._gpu_sort_key)],
            "ranks": [self._rank_status(asdict(rank), now, wall_time) for rank in self._heartbeats.statuses],
        }

    def _gpu_sort_key(self, uuid: str) -> tuple[bool, int, str]:
        index = self._tracker.gpus[uuid].index
        return index is None, index or 0, uuid

    def _gpu_status(self, uuid: str, now: float, wall_time: float) -> dict[str, Any]:
        gpu = self._tracker.gpus[uuid]
        history, step_s = self._state.get_record(uuid).history, measure_step_s()
        return {
            "uuid": uuid,
            "index": gpu.index,
            "name": gpu.name,
            "pci_address": gpu.slot,
            "serial": gpu.serial,
            "vbios": gpu.vbios,
            "present": uuid in self._nvml.present,
            "listening": uuid in self._nvml.listening,
            "let_go": uuid in self._nvml.detached,
            "ranks": [binding.rank for binding in self._tracker.bindings.ranks_on_gpu(uuid)],
            **_verdict_status(gpu, now, wall_time),
            "signal": gpu.assessment.signal,
            "since": round(gpu.since + step_s, 3),
            "celsius": gpu.observer.reading.get("celsius"),
            "reading": dict(gpu.observer.reading),
            "unsupported": list(gpu.unsupported),
            "used_by": sorted(self._occupancy.foreign_pids(now).get(uuid, ())),
            "failures": len(history.failures),
            "quarantined": history.quarantined and history.quarantined + step_s,
            "remedy": describe_remedy(self._tracker, uuid) if gpu.assessment.verdict.removes_gpu else None,
        }

    def _rank_status(self, heartbeat: dict[str, Any], now: float, wall_time: float) -> dict[str, Any]:
        record = self._tracker.ranks.get((heartbeat["rank"], heartbeat["incarnation"]), HealthRecord())
        reason = record.assessment.reason or heartbeat["reason"]
        return {**heartbeat, **_verdict_status(record, now, wall_time), "reason": reason}


def _verdict_status(record: HealthRecord, now: float, wall_time: float) -> dict[str, Any]:
    return {
        "verdict": record.assessment.verdict.value,
        "reason": record.assessment.reason,
        "held": record.last_update.held if record.last_update else None,
        "evidence": [evidence_to_json(item, now, wall_time) for item in record.assessment.evidence],
    }


def _acquire_lock(runtime_dir: Path) -> int:
    """Ensure one watchdog per runtime directory. The kernel releases the lock however the process exits."""
    try:
        runtime_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(runtime_dir / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise StartError(f"runtime directory {runtime_dir}: {error.strerror}") from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise StartError(f"a watchdog is already running in {runtime_dir}; see `elastic-watchdog status`") from None
    return fd
