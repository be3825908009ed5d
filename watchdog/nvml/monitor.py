"""Supervision of the NVML children, which puts a deadline on every driver call.

One child (the listener) waits for events, and another (the poller) reads all GPUs in turn. A slow or unresponsive GPU
is *isolated*: it gets its own polling child, and the other two skip it. A GPU that is out of service is *detached*:
it is opened only for occasional checks, so that it can be reset.

A call that misses its deadline is evidence against its GPU (`driver_late`). The child is killed and the GPU isolated.
If the new child blocks too while the driver responds for another GPU, the GPU is `driver_wedged`. If the driver
responds for none, no GPU is blamed (`driver_stalled`). A child that survives SIGKILL is stuck in the kernel, and no
other is started for its GPU until it exits, so a GPU blocks at most two children.

The listener keeps a newly isolated GPU registered: waiting for events makes no call on it, and a hung GPU could not be
registered again. Once the listener has to reinitialize NVML, the GPU's own child takes over its events.

A child may respond to an older command than the last one sent. Each response therefore echoes the command, and only
updates the GPUs that it mentions. All times are CLOCK_MONOTONIC seconds.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from watchdog.nvml.call_page import DriverCall
from watchdog.nvml.child_handle import ChildHandle, KilledChildren, Message
from watchdog.nvml.enumeration import INDEX_PREFIX, REINIT_DELAY_RANGE_S, GpuSlots, assign_slot, format_gpu_slots
from watchdog.system.logs import log

START_FAILED_REASON = "the NVML child process does not start"


@dataclass(frozen=True)
class NvmlPolicy:
    """Timeouts and limits for the children. With the defaults, a hung GPU is `driver_wedged` within 2 s."""

    interval: float = 0.25
    call_timeout_s: float = 0.65  # for a call on one GPU
    init_timeout_s: float = 15.0  # for driver-wide calls, and for waking an idle GPU without persistence mode
    wait_timeout_s: float = 2.5  # for the event wait, which normally returns after 0.5 s
    starved_timeout_s: float = 5.0  # for a child that gets no CPU
    wedged_after_s: float = 1.25  # minimum time without a response before a GPU is wedged
    confirm_s: float = 0.25  # how long the second child must be blocked while other GPUs respond
    cycle_timeout_s: float = 10.0  # for a child that is outside a call but completes no cycle, or does not start
    reap_timeout_s: float = 0.5  # a child that survives SIGKILL for this long is stuck in the kernel
    restart_backoff_s: tuple[float, float] = (1.0, 30.0)  # initial and maximum delay before restarting a child
    recheck_backoff_s: tuple[float, float] = (10.0, 30.0)  # the same between checks of a detached GPU
    slow_reading_s: float = 0.25  # a slower reading isolates the GPU
    settle_s: float = 10.0  # time without a slow reading that ends the isolation
    max_settle_s: float = 600.0  # `settle_s` doubles up to this for a GPU that is repeatedly slow to wake up
    rejoin_window_s: float = 2.0  # GPUs that settle within this time rejoin together, to reinitialize NVML only once
    max_tick_gap_s: float = 0.5  # a longer gap between ticks means that the node stalled, and the children with it
    max_isolated: int = 8


@dataclass
class ManagedChild:
    """A child, if it is running, and the earliest time of its next start."""

    child: ChildHandle | None = None
    start_at: float = 0.0
    backoff_s: float = 0.0

    def back_off(self, now: float, backoff_range: tuple[float, float]) -> None:
        initial_s, max_s = backoff_range
        self.backoff_s = min(max_s, 2 * self.backoff_s or initial_s)
        self.start_at = now + self.backoff_s


@dataclass
class IsolatedGpu(ManagedChild):
    """An isolated or detached GPU and its own child."""

    settle_s: float = 0.0
    last_slow_at: float = 0.0
    unresponsive_since: float | None = None  # start of the first call that timed out
    detected_at: float = 0.0  # when that timeout was detected
    peer_responded_at: float | None = None  # the driver's first response for another GPU after `detected_at`
    timeout_s: float = 0.0  # how long it may be unresponsive before it is wedged or stalled
    wedged: bool = False
    stalled: bool = False
    detached: bool = False

    def record_timeout(self, call_started: float, now: float, timeout_s: float) -> None:
        self.last_slow_at = now
        if self.unresponsive_since is None:
            self.unresponsive_since, self.detected_at = call_started, now
            self.peer_responded_at, self.timeout_s = None, timeout_s

    def record_peer_response(self, response_times: dict[str, float], gpu: str) -> bool:
        """Return True the first time that another GPU has responded since this one timed out."""
        if self.unresponsive_since is None or self.peer_responded_at is not None:
            return False
        self.peer_responded_at = min(
            (at for other, at in response_times.items() if other != gpu and at > self.detected_at), default=None
        )
        return self.peer_responded_at is not None

    def is_wedged(self, retry_started: float | None, stuck: bool, now: float, confirm_s: float) -> bool:
        """Return whether the driver has responded for other GPUs but not for this one for `confirm_s`.

        `retry_started` is the start of the second child's pending call. A `stuck` child rules out a second one.
        """
        if self.unresponsive_since is None or self.peer_responded_at is None:
            return False
        if now - self.unresponsive_since < self.timeout_s:
            return False
        if stuck:
            return now - self.peer_responded_at >= confirm_s
        return retry_started is not None and now - max(retry_started, self.peer_responded_at) >= confirm_s

    def has_settled(self, now: float) -> bool:
        return self.unresponsive_since is None and not self.detached and now - self.last_slow_at >= self.settle_s


class NvmlSink(Protocol):
    """The receiver of the monitor's observations."""

    def on_gpus_listed(self, gpus: Mapping[str, Mapping[str, Any]], absent: Iterable[str], now: float) -> None: ...
    def on_readings(self, readings: Mapping[str, Mapping[str, Any]], now: float) -> None: ...
    def on_event(self, gpu: str, signal: str, number: int, now: float) -> None: ...
    def on_condition(self, gpu: str, signal: str, active: bool, now: float, detail: Mapping[str, Any]) -> None: ...
    def on_call_timeout(self, gpu: str, now: float, detail: Mapping[str, Any]) -> None: ...


class NvmlMonitor:
    """Starts, checks and replaces the children. `known_gpus` are the UUIDs that an earlier watchdog saw."""

    def __init__(
        self,
        environment: Mapping[str, str],
        sink: NvmlSink,
        policy: NvmlPolicy | None = None,
        known_gpus: Collection[str] = (),
    ) -> None:
        self.environment = environment
        self.sink = sink
        self.policy = policy or NvmlPolicy()
        self.poller = ManagedChild()
        self.listener = ManagedChild()
        self.isolation: dict[str, IsolatedGpu] = {}
        self.driver_version: str | None = None
        self.has_gpu_list = False
        self._in_repair: str | None = None
        self._killed = KilledChildren(self.policy.reap_timeout_s, self.policy.starved_timeout_s)
        self._gpu_slots: dict[str, str | None] = dict.fromkeys(known_gpus)  # every GPU ever seen
        self._bound_gpus: GpuSlots = {}
        self._presence: dict[str, bool] = {}
        self._errors: dict[str, str] = {}  # driver-wide errors by role
        self._event_wait_error: tuple[float, str] | None = None  # time and error, until a wait completes
        self._last_response_at: dict[str, float] = {}
        self._wakeup_settle_s: dict[str, float] = {}  # the last `settle_s` of GPUs that were slow to wake up
        self._readable: dict[str, bool] = {}  # whether the last reading succeeded
        self._listen_retry_at = 0.0
        self._logged_unsupported: set[tuple[str, str, tuple[str, ...]]] = set()
        self._closing = False
        self._now = 0.0
        self._grace_until = 0.0  # deadlines are suspended after this process or the node has stalled

    @property
    def driver_error(self) -> str | None:
        """A problem of the driver as a whole, if there is one."""
        if any(state.stalled for state in self.isolation.values()):
            return "the driver does not respond for any GPU"
        wait_error = self._event_wait_error and f"waiting for events fails: {self._event_wait_error[1]}"
        return next(iter(self._errors.values()), wait_error)

    @property
    def is_healthy(self) -> bool:
        """True if all present GPUs are open and responsive."""
        return self.has_gpu_list and not (self.isolation or self.driver_error or self.stuck_pids)

    @property
    def stuck_pids(self) -> dict[str, tuple[int, ...]]:
        """The children that survived SIGKILL, by GPU or role."""
        return self._killed.stuck_pids(self._now)

    @property
    def absent(self) -> set[str]:
        """The GPUs that NVML does not list, although it did before or a rank is bound to them."""
        return {gpu for gpu, is_present in self._presence.items() if not is_present}

    @property
    def present(self) -> set[str]:
        """The GPUs that NVML lists, including isolated and detached ones."""
        return {gpu for gpu, is_present in self._presence.items() if is_present}

    @property
    def isolated(self) -> set[str]:
        return self.isolation.keys() - self.detached

    @property
    def detached(self) -> set[str]:
        return {gpu for gpu, state in self.isolation.items() if state.detached}

    @property
    def listening(self) -> frozenset[str]:
        """The GPUs whose events are being received. The events of all others are lost."""
        return frozenset(gpu for managed in self._managed() if managed.child for gpu in managed.child.listening)

    @property
    def pids(self) -> dict[str, int]:
        by_name = {"poll": self.poller, "events": self.listener, **self.isolation}
        return {name: item.child.pid for name, item in by_name.items() if item.child and item.child.pid is not None}

    def set_bound_gpus(self, bound: GpuSlots) -> None:
        """Record the GPUs that ranks are bound to. NVML must list them, even if they were never seen."""
        for gpu, slot in bound.items():
            assign_slot(self._gpu_slots, gpu, slot)
        if self._bound_gpus != bound:
            self._bound_gpus = dict(bound)
            self._send_bound_gpus()

    def set_detached(self, gpus: Collection[str], now: float) -> None:
        """Detach these GPUs, and reattach all others."""
        newly_detached = set(gpus) - self.detached
        for gpu in newly_detached:
            self.isolation.setdefault(gpu, IsolatedGpu(settle_s=self.policy.settle_s))
        for gpu, state in self.isolation.items():
            if state.detached == (gpu in gpus):
                continue
            state.detached, state.backoff_s, state.start_at = gpu in gpus, 0.0, now
            if state.detached:
                self._back_off(state, now)
            if state.child is not None:
                self._kill_child(state, now)
        if newly_detached:
            self._broadcast_skip_list()

    @property
    def closed(self) -> set[str]:
        """The detached GPUs that no child has open at this moment."""
        shared = [managed.child for managed in (self.poller, self.listener) if managed.child]
        closed = {gpu for gpu in self.detached if self.isolation[gpu].child is None and gpu not in self._killed}
        return closed.difference(*(child.gpus for child in shared))

    def set_in_repair(self, gpu: str | None) -> None:
        """Do not check this GPU, which would open it. Check the previous one at once."""
        if (state := self.isolation.get(self._in_repair or "")) is not None:
            state.start_at = state.backoff_s = 0.0
        self._in_repair = gpu

    def poll_now(self) -> None:
        for managed in (self.poller, *self.isolation.values()):
            if managed.child is not None:
                managed.child.send("now")

    def tick(self, now: float) -> None:
        """Enforce deadlines and start missing children. Call this about ten times a second."""
        if now - self._now > self.policy.max_tick_gap_s:
            self._grace_until = now + self.policy.max_tick_gap_s
        self._now = now
        self._collect_responses(now)
        self._check_child(self.poller, now)
        self._check_child(self.listener, now)
        listener = self.listener.child
        if self._event_wait_error and listener and listener.last_cycle_at > self._event_wait_error[0]:
            self._event_wait_error = None
        for gpu, state in list(self.isolation.items()):
            self._check_wedged(gpu, state, now)
            self._check_child(state, now)
        self._rejoin_settled_gpus(now)
        self._retry_listening(now)
        self._start_missing_children(now)

    def close(self) -> None:
        """Kill all children, without waiting for those that are stuck in the kernel."""
        self._closing = True
        for managed in self._managed():
            if managed.child is not None:
                self._kill_child(managed, self._now)
        self._killed.close()

    def _managed(self) -> tuple[ManagedChild, ...]:
        return (self.poller, self.listener, *self.isolation.values())

    def _format_gpus(self, gpus: Iterable[str]) -> str:
        return format_gpu_slots({gpu: self._gpu_slots.get(gpu) for gpu in gpus})

    def _start_missing_children(self, now: float) -> None:
        def can_start(managed: ManagedChild, key: str) -> bool:
            return managed.child is None and now >= managed.start_at and key not in self._killed

        gpu_args = ["--known", self._format_gpus(self._gpu_slots), "--skip", self._format_gpus(self.isolation)]
        if can_start(self.poller, "poll"):
            self._start_child(self.poller, "poll", [*gpu_args, "--slow-reading", str(self.policy.slow_reading_s)], now)
            self._send_bound_gpus()
        if can_start(self.listener, "events"):
            self._start_child(self.listener, "events", gpu_args, now)
        running = sum(state.child is not None for state in self.isolation.values())
        calls = [managed.child.current_call(now) for managed in (self.poller, self.listener) if managed.child]
        busy = {call.gpu for call in calls if call is not None}  # that child has not seen the new skip list yet
        busy.add(self._in_repair or "")
        for gpu, state in self.isolation.items():
            if can_start(state, gpu) and gpu not in busy and running < self.policy.max_isolated:
                args = ["--only", gpu, "--known", self._format_gpus([gpu])]
                self._start_child(state, "poll", [*args, "--once"] if state.detached else args, now)
                running += 1

    def _send_bound_gpus(self) -> None:
        if self.poller.child is not None and self._bound_gpus:
            self.poller.child.send(f"expect {self._format_gpus(self._bound_gpus)}")

    def _start_child(self, managed: ManagedChild, role: str, args: list[str], now: float) -> None:
        args = [*args, "--interval", str(self.policy.interval)] if role == "poll" else args
        try:
            managed.child = ChildHandle(role, args, self.environment, now, self._on_message, self._on_exit)
        except RuntimeError as error:  # no thread could be started
            log.error("nvml_child_not_started", role=role, error=str(error))
            managed.back_off(now, self.policy.restart_backoff_s)
            self._record_child_error(managed, role, START_FAILED_REASON)

    def _record_child_error(self, managed: ManagedChild, role: str, reason: str) -> None:
        """Report the loss of the poller or listener as a driver error, unless the child has reported its own."""
        if not isinstance(managed, IsolatedGpu):
            self._errors.setdefault(role, reason)

    def _collect_responses(self, now: float) -> None:
        """Record which GPUs respond. After a driver-wide stall, the first response triggers a retry of the others."""
        for managed in self._managed():
            if managed.child is None:
                continue
            gpu, responded_at = managed.child.last_response()
            if gpu:
                self._last_response_at[gpu] = max(responded_at, self._last_response_at.get(gpu, 0.0))
                if isinstance(managed, IsolatedGpu) and not managed.child.opened:
                    # The first reading may take longer than `settle_s`.
                    managed.last_slow_at = max(managed.last_slow_at, responded_at)
        for gpu, state in self.isolation.items():
            if state.record_peer_response(self._last_response_at, gpu) and not state.detached:
                state.start_at, state.backoff_s = now, 0.0

    def _check_child(self, managed: ManagedChild, now: float) -> None:
        child = managed.child
        if child is None:
            return
        call = child.current_call(now)
        if call is None:
            if now - max(child.last_cycle_at, child.started_at) > self.policy.cycle_timeout_s:
                log.warning("nvml_child_stalled", role=child.role, pid=child.pid)
                if not (child.opened or isinstance(managed, IsolatedGpu)):
                    self._errors[child.role] = START_FAILED_REASON
                self._kill_child(managed, now)
            return
        seconds = now - call.started
        if now < self._grace_until or seconds <= self._call_timeout_s(managed, call):
            return
        if seconds > self.policy.starved_timeout_s or not child.is_starved(now):
            self._on_call_timeout(managed, child, call, now)

    def _call_timeout_s(self, managed: ManagedChild, call: DriverCall) -> float:
        if call.gpu:
            # The shared children wait for a wakeup only while no rank is bound, when they cannot miss anything.
            can_wait = self._may_wake_gpu(call) and (isinstance(managed, IsolatedGpu) or not self._bound_gpus)
            return self.policy.init_timeout_s if can_wait else self.policy.call_timeout_s
        return self.policy.wait_timeout_s if call.name == "wait" else self.policy.init_timeout_s

    def _may_wake_gpu(self, call: DriverCall) -> bool:
        """Return whether the call opens a GPU that no rank keeps awake."""
        return call.name == "handle" and call.gpu not in self._bound_gpus

    def _on_call_timeout(self, managed: ManagedChild, child: ChildHandle, call: DriverCall, now: float) -> None:
        seconds = round(now - call.started, 3)
        log.warning("driver_call_slow", gpu=call.gpu or None, call=call.name, seconds=seconds, role=child.role)
        is_new = bool(call.gpu) and call.gpu not in self.isolation
        if call.gpu:
            waking = self._may_wake_gpu(call)
            state = self._isolate(call.gpu, now)
            backoff = isinstance(managed, IsolatedGpu) and state.unresponsive_since is not None
            timeout_s = self.policy.init_timeout_s if waking else self.policy.wedged_after_s
            state.record_timeout(call.started, now, timeout_s)
            if is_new and waking:
                previous_s = self._wakeup_settle_s.get(call.gpu, self.policy.settle_s / 2)
                state.settle_s = self._wakeup_settle_s[call.gpu] = min(2 * previous_s, self.policy.max_settle_s)
            else:
                self.sink.on_call_timeout(call.gpu, now, {"call": call.name, "seconds": seconds})
        else:
            backoff = True
            if not isinstance(managed, IsolatedGpu):
                self._errors[child.role] = f"{call.name} does not return"
            # A hung GPU may have blocked the listener, and the other GPUs must not wait for it to exit. This is no
            # evidence against that GPU, which may merely have been queried first in a driver-wide stall.
            has_hung_gpu = any(
                gpu in child.gpus and state.unresponsive_since is not None for gpu, state in self.isolation.items()
            )
            if has_hung_gpu and len(self._killed.abandoned) < self.policy.max_isolated:
                self._killed.abandoned.add(child)
        self._kill_child(managed, now, stuck_gpu=call.gpu, backoff=backoff)
        if is_new:
            self._broadcast_skip_list(keep_listening=True)

    def _isolate(self, gpu: str, now: float) -> IsolatedGpu:
        state = self.isolation.setdefault(gpu, IsolatedGpu(settle_s=self.policy.settle_s))
        state.last_slow_at = now
        return state

    def _kill_child(self, managed: ManagedChild, now: float, *, stuck_gpu: str = "", backoff: bool = False) -> None:
        child, managed.child = managed.child, None
        assert child is not None
        key = stuck_gpu or next((gpu for gpu, state in self.isolation.items() if state is managed), child.role)
        child.kill(now)
        self._killed.add(key, child)
        if backoff:
            self._back_off(managed, now)

    def _back_off(self, managed: ManagedChild, now: float) -> None:
        is_detached = isinstance(managed, IsolatedGpu) and managed.detached
        managed.back_off(now, self.policy.recheck_backoff_s if is_detached else self.policy.restart_backoff_s)

    def _check_wedged(self, gpu: str, state: IsolatedGpu, now: float) -> None:
        """Raise `driver_wedged` or `driver_stalled` for a GPU that remains unresponsive."""
        stuck = gpu in self.stuck_pids
        if stuck and state.unresponsive_since is None:
            state.record_timeout(now, now, self.policy.wedged_after_s)  # no other child may query it
        if state.unresponsive_since is None or state.wedged or now < self._grace_until:
            return
        call = state.child.current_call(now) if state.child is not None else None
        retry_started = call.started if call is not None and call.gpu else None
        if state.is_wedged(retry_started, stuck, now, self.policy.confirm_s) and (
            stuck or (state.child is not None and not state.child.is_starved(now))
        ):
            state.wedged = True
            detail = {"seconds": round(now - state.unresponsive_since, 3), "stuck_in_kernel": stuck or None}
            self.sink.on_condition(gpu, "driver_wedged", True, now, detail)
        stalled = state.peer_responded_at is None and now - state.unresponsive_since >= state.timeout_s
        if stalled != state.stalled:
            state.stalled = stalled
            self.sink.on_condition(gpu, "driver_stalled", stalled, now, {})

    def _rejoin_settled_gpus(self, now: float) -> None:
        """Return settled GPUs to the shared children together, once their own children have exited."""
        settled = [gpu for gpu, state in self.isolation.items() if state.has_settled(now)]
        settled_soon = sum(state.has_settled(now + self.policy.rejoin_window_s) for state in self.isolation.values())
        if not settled or settled_soon > len(settled):
            return
        for gpu in settled:
            if (state := self.isolation[gpu]).child is not None:
                self._kill_child(state, now, backoff=True)
        if any(gpu in self._killed for gpu in settled):
            return
        for gpu in settled:
            del self.isolation[gpu]
            self.sink.on_condition(gpu, "driver_slow", False, now, {})
        self._broadcast_skip_list()

    def _retry_listening(self, now: float) -> None:
        """Retry event registration, but only for a readable GPU: each attempt loses the events of all others."""
        listener = self.listener.child
        if listener is None or not listener.opened or now < self._listen_retry_at:
            return
        if any(self._readable.get(gpu) for gpu in self.present - self.isolation.keys() - listener.listening):
            self._listen_retry_at = now + REINIT_DELAY_RANGE_S[1]
            self._send_skip_list(listener)

    def _broadcast_skip_list(self, *, keep_listening: bool = False) -> None:
        """Send the skip list to both shared children. With `keep_listening`, the listener does not reinitialize."""
        for managed, command in ((self.poller, "skip"), (self.listener, "avoid" if keep_listening else "skip")):
            if managed.child is not None:
                self._send_skip_list(managed.child, command)

    def _send_skip_list(self, child: ChildHandle, command: str = "skip") -> None:
        child.send(f"{command} {self._format_gpus(self.isolation)}")

    def _on_message(self, child: ChildHandle, message: Message) -> None:
        now = self._now = max(self._now, message.get("at", 0.0))  # events have their own time, on the same clock
        match message["t"]:
            case "opened":
                self._on_opened(child, message, now)
            case "poll":
                self._on_poll(child, message, now)
            case "event" if message["gpu"] is not None and not self._is_duplicate_event(child, message["gpu"]):
                self.sink.on_event(message["gpu"], message["signal"], message["data"], now)
            case "listening":
                child.listening = frozenset(message["gpus"])
            case "paused":
                child.listening = frozenset()
                if child is self.listener.child:  # it is already retrying
                    self._listen_retry_at = now + REINIT_DELAY_RANGE_S[1]
            case "broken":  # the GPUs stay fit: they are still polled, and otherwise no rank could start anywhere
                self._event_wait_error = now, message["error"]
                log.info("nvml_events_broken", error=message["error"])
            case "failed":
                if child in (self.poller.child, self.listener.child):
                    self._errors[child.role] = message["error"]
                log.warning("nvml_failed", role=child.role, error=message["error"])

    def _on_opened(self, child: ChildHandle, message: Message, now: float) -> None:
        self.driver_version = message["driver"]
        gpus = {gpu["uuid"]: gpu for gpu in message["gpus"]}
        for uuid, gpu in gpus.items():
            assign_slot(self._gpu_slots, uuid, gpu["slot"])
        if child is self.listener.child:
            self._on_listener_opened(child, gpus, message, now)
        else:
            self._on_gpus_listed(child, gpus, message, now)
        if child in (self.poller.child, self.listener.child):
            self._errors.pop(child.role, None)
        for uuid, gpu in gpus.items():
            key = (uuid, child.role, tuple(gpu["missing"]))
            if gpu["missing"] and key not in self._logged_unsupported:
                self._logged_unsupported.add(key)
                log.info("gpu_lacks_signals", gpu=uuid, role=child.role, signals=gpu["missing"])

    def _on_gpus_listed(self, child: ChildHandle, gpus: Mapping[str, Any], message: Message, now: float) -> None:
        """Update which GPUs are present. Only a GPU that was listed before or is expected can become absent."""
        previous = dict(self._presence)
        listed = gpus.keys() | {gpu for gpu in message["unreadable"] if not gpu.startswith(INDEX_PREFIX)}
        self._presence.update(dict.fromkeys(listed, True))
        expected = self._presence.keys() | message["expect"]
        self._presence.update(dict.fromkeys(expected & set(message["absent"]), False))
        if child is self.poller.child:
            self.poller.backoff_s = 0.0
            self.has_gpu_list = True
        self.sink.on_gpus_listed(gpus, self.absent, now)
        if previous != self._presence:
            log.info("gpus_listed", present=len(self.present), absent=sorted(self.absent), driver=self.driver_version)
        listener = self.listener.child
        if child is self.poller.child and listener is not None and listener.opened:
            is_comparable = listener.skip <= set(message["skip"]) == self.isolation.keys()
            if is_comparable and listener.gpus - self.isolation.keys() != gpus.keys():
                self._send_skip_list(listener)  # it reinitializes, and then has the same GPUs as the poller

    def _on_listener_opened(self, child: ChildHandle, gpus: Collection[str], message: Message, now: float) -> None:
        self._listen_retry_at = now + REINIT_DELAY_RANGE_S[1]
        self.listener.backoff_s = 0.0
        child.skip = frozenset(message["skip"])
        child.gpus = frozenset(gpus)
        child.listening = child.gpus - message["unregistered"].keys()
        log.info("nvml_events_registered", gpus=len(child.listening), unregistered=message["unregistered"] or None)
        for gpu in self.isolation:
            self._request_listen(gpu)

    def _request_listen(self, gpu: str) -> None:
        """Have an isolated GPU's own child receive its events, unless the listener has that GPU open."""
        listener, child = self.listener.child, self.isolation[gpu].child
        if listener is not None and listener.opened and gpu not in listener.gpus and child and not child.listening:
            child.send("listen")

    def _is_duplicate_event(self, child: ChildHandle, gpu: str) -> bool:
        """Return whether the listener receives this GPU's events too. An event counted twice would confirm itself."""
        listener = self.listener.child
        return listener is not None and child is not listener and gpu in listener.listening

    def _on_poll(self, child: ChildHandle, message: Message, now: float) -> None:
        only = next((gpu for gpu, state in self.isolation.items() if state.child is child), None)
        if only is not None:
            self._on_gpu_responded(only, message["slow"].get(only, 0.0), now)
            self._request_listen(only)
        elif child is not self.poller.child:
            return
        # Once a GPU's own child is running, readings from any other child are outdated.
        stale = {
            gpu for gpu, state in self.isolation.items() if state.child not in (None, child) and state.child.opened
        }
        if readings := {gpu: reading for gpu, reading in message["gpus"].items() if gpu not in stale}:
            self._readable.update({gpu: reading["status"] == "ok" for gpu, reading in readings.items()})
            self.sink.on_readings(readings, now)
        if only is None:
            slow = {gpu: seconds for gpu, seconds in message["slow"].items() if seconds > self.policy.slow_reading_s}
            newly_slow = slow.keys() - self.isolation.keys()
            for gpu in newly_slow:
                self._isolate(gpu, now)
                self.sink.on_condition(gpu, "driver_slow", True, now, {"seconds": slow[gpu]})
            if newly_slow:
                self._broadcast_skip_list(keep_listening=True)

    def _on_gpu_responded(self, gpu: str, seconds: float, now: float) -> None:
        state = self.isolation[gpu]
        state.unresponsive_since = state.peer_responded_at = None
        if not state.detached:
            state.backoff_s = 0.0
        if seconds > self.policy.slow_reading_s:
            state.last_slow_at = now
            self.sink.on_condition(gpu, "driver_slow", True, now, {"seconds": seconds})
        for signal, active in (("driver_wedged", state.wedged), ("driver_stalled", state.stalled)):
            if active:
                self.sink.on_condition(gpu, signal, False, now, {})
        state.wedged = state.stalled = False

    def _on_exit(self, child: ChildHandle) -> None:
        child.close()
        if self._closing:
            return
        self._killed.remove(child)
        for managed in self._managed():
            if managed.child is child:
                managed.child = None
                self._back_off(managed, self._now)
                exited = f"the NVML child process exited with status {child.returncode}"
                reason = START_FAILED_REASON if child.returncode is None else exited
                self._record_child_error(managed, child.role, reason)
                if child.returncode:  # 0 follows `--once`, and a failed start has already been logged
                    log.warning("nvml_child_ended", role=child.role, pid=child.pid, status=child.returncode)
