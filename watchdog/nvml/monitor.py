"""Driver calls under a deadline: children that call NVML, watched, killed and replaced.

    events            one child waits for the driver's events
    poll              one child reads all GPUs in turn
    poll --only GPU   one child for each GPU that is slow or does not answer, so that the others go on being read

A call that misses its deadline is evidence against the GPU it was made for (`driver_late`). The child is killed; the
GPU gets a child of its own. If that gets no answer either, while the driver answers for another GPU, it is wedged there
(`driver_wedged`): two processes, one finding. Where it answers for none, that is trouble of the driver as a whole
(`driver_stalled`), and speaks against no GPU.

Nobody else touches a GPU that is kept apart. A child that survives SIGKILL is stuck in the kernel; it is kept and
counted, and nothing more is started for its GPU until it is gone. So a GPU has one, or two where it caught those that
wait for events and read at once. A child that is late because it had no processor is left alone for longer.

Who waits for events goes on hearing a GPU that has become slow or hangs: the wait is no call for it, and a GPU that
hangs could not be registered again. Once that child has had to open the driver anew, the GPU's own child listens.

Children answer later than they are asked, and may have been asked something else since. So an answer says what it is
one to, and is believed only in what it speaks of.

GPUs that are kept apart: those who read all GPUs, or wait for their events, make no call for them.

One that is slow, or does not answer, has a child of its own, so that the others go on being read. One that is let go is
looked at now and then; in between nobody holds it, so that it can be reset.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from watchdog.nvml.child_handle import ChildHandle, DriverCall, KilledChildren, Message
from watchdog.nvml.enumeration import INDEX_PREFIX, REINIT_DELAY_RANGE_S, GpuSlots, assign_slot, format_gpu_slots
from watchdog.system.logs import log

if TYPE_CHECKING:
    from watchdog.nvml.child_handle import ChildHandle


@dataclass
class ManagedChild:
    """A place for one child, and when it may be started next."""

    child: ChildHandle | None = None
    start_at: float = 0.0
    backoff_s: float = 0.0

    def back_off(self, now: float, backoff_range: tuple[float, float]) -> None:
        """`pauses`: the first, doubled each time, and the longest."""
        first, longest = backoff_range
        self.backoff_s = min(longest, 2 * self.backoff_s or first)
        self.start_at = now + self.backoff_s


@dataclass
class IsolatedGpu(ManagedChild):
    """One GPU. All times are CLOCK_MONOTONIC seconds."""

    settle_s: float = 0.0
    """After so long without a slow reading it goes back to the others."""
    last_slow_at: float = 0.0
    """When a reading was last slow or late."""
    unresponsive_since: float | None = None
    """Since when it has answered nobody."""
    detected_at: float = 0.0
    peer_responded_at: float | None = None
    """When the driver has answered for another GPU, for the first time since that was noticed."""
    timeout_s: float = 0.0
    """How long it may leave everybody without an answer."""
    wedged: bool = False
    stalled: bool = False
    """It answers nobody, and neither does any other."""
    detached: bool = False

    def record_timeout(self, since: float, now: float, timeout_s: float) -> None:
        """A call for it that began then has not returned in time."""
        self.last_slow_at = now
        if self.unresponsive_since is None:
            self.unresponsive_since, self.detected_at, self.peer_responded_at, self.timeout_s = (
                since,
                now,
                None,
                timeout_s,
            )

    def record_response(self) -> None:
        self.unresponsive_since = self.peer_responded_at = None

    def record_peer_response(self, response_times: dict[str, float], gpu: str) -> bool:
        """`answers`: when the driver last answered for which GPU. Whether this is the first for another one."""
        if self.unresponsive_since is None or self.peer_responded_at is not None:
            return False
        self.peer_responded_at = min(
            (at for other, at in response_times.items() if other != gpu and at > self.detected_at), default=None
        )
        return self.peer_responded_at is not None

    def is_wedged(self, retry_started: float | None, stuck: bool, now: float, confirm_s: float) -> bool:
        """Whether the driver serves others and not this GPU.

        `asked`: since when another process waits for an answer about it. Where the driver answers for no GPU, this one
        is not to blame; nor is it when the driver has just begun to answer again.
        """
        if (
            self.unresponsive_since is None
            or self.peer_responded_at is None
            or now - self.unresponsive_since < self.timeout_s
        ):
            return False
        if stuck:
            return now - self.peer_responded_at >= confirm_s
        return retry_started is not None and now - max(retry_started, self.peer_responded_at) >= confirm_s

    def has_settled(self, now: float) -> bool:
        return self.unresponsive_since is None and not self.detached and now - self.last_slow_at >= self.settle_s


_START_FAILED_REASON = "the process that is to ask it does not start"


@dataclass(frozen=True)
class NvmlPolicy:
    """All in seconds but `max_isolated`. With these, a GPU that hangs is `driver_wedged` within 2 s."""

    interval: float = 0.25
    call_timeout_s: float = 0.65
    """Of a call for one GPU."""
    init_timeout_s: float = 15.0
    """Of a call for the driver as a whole, and of the one that wakes up a GPU on which no rank is: without persistence
    mode that takes seconds."""
    wait_timeout_s: float = 2.5
    """Of the wait for events, which returns by itself after 0.5 s."""
    starved_timeout_s: float = 5.0
    """Of a child that has no processor."""
    wedged_after_s: float = 1.25
    """How long a GPU must have answered nobody, two processes having asked."""
    confirm_s: float = 0.25
    """How long the second process must have been asking, and the driver have answered for others."""
    cycle_timeout_s: float = 10.0
    """A child that does not start, or makes no call and does not turn, is replaced after this."""
    reap_timeout_s: float = 0.5
    """A child that is there so long after SIGKILL is stuck in the kernel."""
    restart_backoff_s: tuple[float, float] = (1.0, 30.0)
    """Pause before a child is started again: the first, doubled each time, and the longest."""
    recheck_backoff_s: tuple[float, float] = (10.0, 30.0)
    """The same between two looks at a GPU that was let go."""
    slow_reading_s: float = 0.25
    """A GPU whose reading takes longer gets a child of its own."""
    settle_s: float = 10.0
    """After so long without a slow reading it goes back to the others."""
    rejoin_window_s: float = 2.0
    """Those that go back within so long of each other do it together: for each time NVML is initialised anew."""
    max_settle_s: float = 600.0
    max_tick_gap_s: float = 0.5
    """A longer gap between two looks means that this machine stood still, and the children with it."""
    max_isolated: int = 8


class NvmlSink(Protocol):
    """Who is told what the children found. Times are CLOCK_MONOTONIC seconds."""

    def on_gpus_listed(self, gpus: Mapping[str, Mapping[str, Any]], absent: Iterable[str], now: float) -> None: ...
    def on_readings(self, readings: Mapping[str, Mapping[str, Any]], now: float) -> None: ...
    def on_event(self, gpu: str, signal: str, number: int, now: float) -> None: ...
    def on_condition(self, gpu: str, signal: str, active: bool, now: float, detail: Mapping[str, Any]) -> None: ...
    def on_call_timeout(self, gpu: str, now: float, detail: Mapping[str, Any]) -> None: ...


@dataclass
class NvmlMonitor:
    environment: Mapping[str, str]
    sink: NvmlSink
    policy: NvmlPolicy = field(default_factory=NvmlPolicy)
    known_gpus: Collection[str] = ()
    """UUIDs that were seen in an earlier life."""

    def __post_init__(self) -> None:
        self.poller = ManagedChild()
        self.event_waiter = ManagedChild()
        self.isolation: dict[str, IsolatedGpu] = {}
        self._killed = KilledChildren(self.policy.reap_timeout_s, self.policy.starved_timeout_s)
        self.driver_version: str | None = None
        self._gpu_slots: dict[str, str | None] = dict.fromkeys(self.known_gpus)
        """All GPUs that were ever seen, and where; told to new children, who can then leave some of them alone."""
        self._bound_gpus: GpuSlots = {}
        self._presence: dict[str, bool] = {}
        """GPUs that the driver lists, and those that it should list and does not."""
        self.has_gpu_list = False
        """The driver has said which GPUs there are."""
        self._errors: dict[str, str] = {}
        """Why NVML as a whole does not work, by role of the child."""
        self._event_wait_error: tuple[float, str] | None = None
        """When and why a wait for events has failed, until one has come to its end."""
        self._last_response_at: dict[str, float] = {}
        """When the driver has last answered for which GPU."""
        self._wakeup_settle_s: dict[str, float] = {}
        """GPUs that took long to wake up, and after how long each went back to the others."""
        self._readable: dict[str, bool] = {}
        """Whether the last reading of a GPU has succeeded."""
        self._listen_retry_at = 0.0
        """From then on the listener may be asked again for GPUs that it does not hear."""
        self._logged_unsupported: set[tuple[str, str, tuple[str, ...]]] = set()
        self._closing = False
        self._now = 0.0
        self._grace_until = 0.0
        """Until then deadlines are not enforced: this process, or the whole machine, did not run."""

    @property
    def driver_error(self) -> str | None:
        """Why the driver as a whole does not answer."""
        if any(case.stalled for case in self.isolation.values()):
            return "the driver answers for no GPU"
        broken = (
            None if self._event_wait_error is None else f"the wait for its events fails: {self._event_wait_error[1]}"
        )
        return next(iter(self._errors.values()), broken)

    @property
    def is_healthy(self) -> bool:
        """All GPUs that are there are held and answer."""
        return self.has_gpu_list and not (self.isolation or self.driver_error or self.stuck_pids)

    @property
    def stuck_pids(self) -> dict[str, tuple[int, ...]]:
        """Children that survived SIGKILL: their pids by GPU or role."""
        return self._killed.stuck_pids(self._now)

    @property
    def absent(self) -> set[str]:
        """GPUs that the driver should list and does not: it has before, or a rank is bound to them."""
        return {gpu for gpu, there in self._presence.items() if not there}

    @property
    def present(self) -> set[str]:
        """GPUs that the driver lists, those that are kept apart included."""
        return {gpu for gpu, there in self._presence.items() if there}

    @property
    def isolated(self) -> set[str]:
        """GPUs that are slow or do not answer."""
        return {gpu for gpu, case in self.isolation.items() if not case.detached}

    @property
    def detached(self) -> set[str]:
        """GPUs that nobody here holds, but for a look now and then."""
        return {gpu for gpu, case in self.isolation.items() if case.detached}

    @property
    def listening(self) -> frozenset[str]:
        """GPUs whose events are waited for now. What the driver reports of others meanwhile is lost: it keeps none."""
        slots = (self.event_waiter, *self.isolation.values())
        return frozenset(gpu for slot in slots if slot.child is not None for gpu in slot.child.listening)

    @property
    def pids(self) -> dict[str, int]:
        slots = {"poll": self.poller, "events": self.event_waiter, **self.isolation}
        return {name: slot.child.pid for name, slot in slots.items() if slot.child and slot.child.pid is not None}

    def set_bound_gpus(self, bound: GpuSlots) -> None:
        """Ranks are bound to these GPUs, so the driver should list them, even if it never has since this began."""
        for gpu, slot in bound.items():
            assign_slot(self._gpu_slots, gpu, slot)
        if self._bound_gpus != bound:
            self._bound_gpus = dict(bound)
            self._send_bound_gpus()

    def set_detached(self, gpus: Collection[str], now: float) -> None:
        """Hold none of these: they are out of use, and somebody may want to reset them. All others are wanted."""
        new = set(gpus) - self.detached
        for gpu in new:
            self.isolation.setdefault(gpu, IsolatedGpu(settle_s=self.policy.settle_s))
        for gpu, case in self.isolation.items():
            if case.detached == (gpu in gpus):
                continue
            case.detached, case.backoff_s, case.start_at = gpu in gpus, 0.0, now
            if case.detached:
                case.back_off(now, self.policy.recheck_backoff_s)
            if case.child is not None:
                self._kill_child(case, now)
        if new:
            self._broadcast_skip_list()

    def poll_now(self) -> None:
        """Do not wait for the next turn: something happened."""
        for slot in (self.poller, *self.isolation.values()):
            if slot.child is not None:
                slot.child.send("now")

    def tick(self, now: float) -> None:
        """Look after all children. To be called about ten times a second."""
        if now - self._now > self.policy.max_tick_gap_s:
            self._grace_until = now + self.policy.max_tick_gap_s
        self._now = now
        self._collect_responses(now)
        self._check_child(self.poller, now)
        self._check_child(self.event_waiter, now)
        if (
            self._event_wait_error is not None
            and self.event_waiter.child is not None
            and self.event_waiter.child.last_cycle_at > self._event_wait_error[0]
        ):
            self._event_wait_error = None
        for gpu, case in list(self.isolation.items()):
            self._check_wedged(gpu, case, now)
            self._check_child(case, now)
        self._rejoin_settled_gpus(now)
        self._retry_listening(now)
        self._start_missing_children(now)

    def close(self) -> None:
        """End all children; those stuck in the kernel are left behind."""
        self._closing = True
        for slot in (self.poller, self.event_waiter, *self.isolation.values()):
            if slot.child is not None:
                slot.child.kill(self._now)
                slot.child.close()
                slot.child = None
        self._killed.close()

    def _start_missing_children(self, now: float) -> None:
        killed = self._killed
        orders = ["--known", format_gpu_slots(self._gpu_slots), "--skip", format_gpu_slots(self._skip_list())]
        if self.poller.child is None and now >= self.poller.start_at and "poll" not in killed:
            self._start_child(self.poller, "poll", [*orders, "--slow-reading", str(self.policy.slow_reading_s)], now)
            self._send_bound_gpus()
        if self.event_waiter.child is None and now >= self.event_waiter.start_at and "events" not in killed:
            self._start_child(self.event_waiter, "events", orders, now)
        running = sum(slot.child is not None for slot in self.isolation.values())
        others = [slot.child.current_call(now) for slot in (self.poller, self.event_waiter) if slot.child is not None]
        taken = {call.gpu for call in others if call is not None}  # whoever is there has not been told yet to leave
        for gpu, case in self.isolation.items():
            is_free = gpu not in killed and gpu not in taken
            if case.child is None and now >= case.start_at and is_free and running < self.policy.max_isolated:
                own = ["--only", gpu, "--known", format_gpu_slots({gpu: self._gpu_slots.get(gpu)})]
                self._start_child(case, "poll", [*own, "--once"] if case.detached else own, now)
                running += 1

    def _send_bound_gpus(self) -> None:
        if self.poller.child is not None and self._bound_gpus:
            self.poller.child.send(
                f"expect {format_gpu_slots({gpu: self._gpu_slots.get(gpu) for gpu in self._bound_gpus})}"
            )

    def _start_child(self, managed: ManagedChild, role: str, arguments: list[str], now: float) -> None:
        arguments = [*arguments, "--interval", str(self.policy.interval)] if role == "poll" else arguments
        try:
            managed.child = ChildHandle(role, arguments, self.environment, now, self._on_message, self._on_exit)
        except RuntimeError as error:  # no thread
            log.error("nvml_child_not_started", role=role, error=str(error))
            managed.back_off(now, self.policy.restart_backoff_s)
            self._record_child_error(managed, role, _START_FAILED_REASON)

    def _record_child_error(self, managed: ManagedChild, role: str, reason: str) -> None:
        """Nobody reads, or listens, until another child has opened the driver. What one has said itself comes first."""
        if not isinstance(managed, IsolatedGpu):
            self._errors.setdefault(role, reason)

    def _collect_responses(self, now: float) -> None:
        """Whom the driver answers. A GPU that was given up on with all others is asked again once it does."""
        for slot in (self.poller, self.event_waiter, *self.isolation.values()):
            gpu, at = slot.child.last_response() if slot.child is not None else ("", 0.0)
            if gpu:
                self._last_response_at[gpu] = max(at, self._last_response_at.get(gpu, 0.0))
                if isinstance(slot, IsolatedGpu) and slot.child is not None and not slot.child.opened:
                    slot.last_slow_at = max(
                        slot.last_slow_at, at
                    )  # a first reading may take longer than a GPU has to settle
        for gpu, case in self.isolation.items():
            if case.record_peer_response(self._last_response_at, gpu) and not case.detached:
                case.start_at, case.backoff_s = now, 0.0

    def _check_child(self, managed: ManagedChild, now: float) -> None:
        child = managed.child
        if child is None:
            return
        call = child.current_call(now)
        if call is None:
            if now - max(child.last_cycle_at, child.started_at) > self.policy.cycle_timeout_s:
                log.warning("nvml_child_stalled", role=child.role, pid=child.pid)
                if not (child.opened or isinstance(managed, IsolatedGpu)):
                    self._errors[child.role] = _START_FAILED_REASON
                self._kill_child(managed, now)
            return
        seconds = now - call.started
        if now < self._grace_until:
            return
        if seconds <= self._call_timeout_s(managed, call) or (
            seconds <= self.policy.starved_timeout_s and child.is_starved(now)
        ):
            return
        self._on_call_timeout(managed, child, call, now)

    def _call_timeout_s(self, managed: ManagedChild, call: DriverCall) -> float:
        if call.gpu:
            # While no rank is bound there is nothing to be missed meanwhile.
            wakes = self._may_wake_gpu(call) and (isinstance(managed, IsolatedGpu) or not self._bound_gpus)
            return self.policy.init_timeout_s if wakes else self.policy.call_timeout_s
        return self.policy.wait_timeout_s if call.name == "wait" else self.policy.init_timeout_s

    def _may_wake_gpu(self, call: DriverCall) -> bool:
        """This call may have to wake the GPU up: no rank holds it awake."""
        return call.name == "handle" and call.gpu not in self._bound_gpus

    def _on_call_timeout(self, managed: ManagedChild, child: ChildHandle, call: DriverCall, now: float) -> None:
        seconds = round(now - call.started, 3)
        log.warning("driver_call_late", gpu=call.gpu or None, call=call.name, seconds=seconds, role=child.role)
        is_new = bool(call.gpu) and call.gpu not in self.isolation
        again = not call.gpu
        if call.gpu:
            wakes = self._may_wake_gpu(call)
            case = self._isolate(call.gpu, now)
            if is_new and wakes:
                before = self._wakeup_settle_s.get(call.gpu, self.policy.settle_s / 2)
                case.settle_s = self._wakeup_settle_s[call.gpu] = min(2 * before, self.policy.max_settle_s)
            again = isinstance(managed, IsolatedGpu) and case.unresponsive_since is not None
            case.record_timeout(call.started, now, self.policy.init_timeout_s if wakes else self.policy.wedged_after_s)
            if not (is_new and wakes):
                self.sink.on_call_timeout(call.gpu, now, {"call": call.name, "seconds": seconds})
        elif not isinstance(managed, IsolatedGpu):
            self._errors[child.role] = f"{call.name} does not return"
        # A listener may have been caught by a GPU that hangs: the others must not wait for its end. It is no evidence
        # against that GPU, which may only be the first that was asked when all stood still.
        hangs = any(gpu in child.gpus and case.unresponsive_since is not None for gpu, case in self.isolation.items())
        if hangs and not call.gpu and len(self._killed.abandoned) < self.policy.max_isolated:
            self._killed.abandoned.add(child)
        self._kill_child(managed, now, key=call.gpu, backoff=again)
        if is_new:
            self._broadcast_skip_list(keep_listening=True)

    def _isolate(self, gpu: str, now: float) -> IsolatedGpu:
        case = self.isolation.setdefault(gpu, IsolatedGpu(settle_s=self.policy.settle_s))
        case.last_slow_at = now
        return case

    def _kill_child(self, managed: ManagedChild, now: float, *, key: str = "", backoff: bool = False) -> None:
        """`key`: the GPU that it may be stuck at."""
        child, managed.child = managed.child, None
        assert child is not None
        key = key or next((gpu for gpu, case in self.isolation.items() if case is managed), child.role)
        child.kill(now)
        self._killed.add(key, child)
        if backoff:
            managed.back_off(now, self._backoff_range(managed))

    def _backoff_range(self, managed: ManagedChild) -> tuple[float, float]:
        return (
            self.policy.recheck_backoff_s
            if isinstance(managed, IsolatedGpu) and managed.detached
            else self.policy.restart_backoff_s
        )

    def _check_wedged(self, gpu: str, isolated: IsolatedGpu, now: float) -> None:
        """The second opinion on a GPU that does not answer."""
        stuck = gpu in self.stuck_pids
        if stuck and isolated.unresponsive_since is None:
            isolated.record_timeout(now, now, self.policy.wedged_after_s)  # it cannot be asked any more
        if isolated.unresponsive_since is None or isolated.wedged or now < self._grace_until:
            return
        call = isolated.child.current_call(now) if isolated.child is not None else None
        asked = call.started if call is not None and call.gpu else None
        if isolated.is_wedged(asked, stuck, now, self.policy.confirm_s) and (
            stuck or (isolated.child is not None and not isolated.child.is_starved(now))
        ):
            isolated.wedged = True
            detail = {"seconds": round(now - isolated.unresponsive_since, 3), "stuck_in_kernel": stuck or None}
            self.sink.on_condition(gpu, "driver_wedged", True, now, detail)
        stalled = isolated.peer_responded_at is None and now - isolated.unresponsive_since >= isolated.timeout_s
        if stalled != isolated.stalled:
            isolated.stalled = stalled
            self.sink.on_condition(gpu, "driver_stalled", stalled, now, {})

    def _rejoin_settled_gpus(self, now: float) -> None:
        """GPUs that are well go back to the others, together: their own children must have ended first."""
        settled = [gpu for gpu, case in self.isolation.items() if case.has_settled(now)]
        soon = [gpu for gpu, case in self.isolation.items() if case.has_settled(now + self.policy.rejoin_window_s)]
        if not settled or len(soon) > len(settled):
            return
        for gpu in settled:
            if (case := self.isolation[gpu]).child is not None:
                self._kill_child(case, now, backoff=True)
        if any(gpu in self._killed for gpu in settled):
            return
        for gpu in settled:
            del self.isolation[gpu]
            self.sink.on_condition(gpu, "driver_slow", False, now, {})
        self._broadcast_skip_list()

    def _retry_listening(self, now: float) -> None:
        """For a GPU that is not heard, but only if it can be read: events of all others are lost in each attempt."""
        listener = self.event_waiter.child
        if listener is None or not listener.opened or now < self._listen_retry_at:
            return
        if any(self._readable.get(gpu) for gpu in self.present - self.isolation.keys() - listener.listening):
            self._listen_retry_at = now + REINIT_DELAY_RANGE_S[1]
            self._send_skip_list(listener)

    def _skip_list(self) -> GpuSlots:
        return {gpu: self._gpu_slots.get(gpu) for gpu in self.isolation}

    def _broadcast_skip_list(self, *, keep_listening: bool = False) -> None:
        """`keep_listening`: who waits for events keeps the GPUs that it has."""
        for slot, word in ((self.poller, "skip"), (self.event_waiter, "avoid" if keep_listening else "skip")):
            if slot.child is not None:
                self._send_skip_list(slot.child, word)

    def _send_skip_list(self, child: ChildHandle, command: str = "skip") -> None:
        """By `skip` it initialises NVML again, and so sees what came."""
        child.send(f"{command} {format_gpu_slots(self._skip_list())}")

    def _on_message(self, child: ChildHandle, message: Message) -> None:
        now = self._now = max(self._now, message_time(message, self._now))
        match message["t"]:
            case "opened":
                self._on_opened(child, message, now)
            case "poll":
                self._on_poll(child, message, now)
            case "event" if message["gpu"] is not None and not self._is_duplicate_event(child, message["gpu"]):
                self.sink.on_event(message["gpu"], message["signal"], message["data"], now)
            case "listening":
                child.listening = frozenset(message["gpus"])
            case "deaf":
                child.listening = frozenset()
                if child is self.event_waiter.child:  # it tries by itself
                    self._listen_retry_at = now + REINIT_DELAY_RANGE_S[1]
            case "broken":  # GPUs stay fit: they are still read, and no rank could start anywhere otherwise
                self._event_wait_error = now, message["error"]
                log.info("nvml_events_broken", error=message["error"])
            case "failed":
                if child in (self.poller.child, self.event_waiter.child):
                    self._errors[child.role] = message["error"]
                log.warning("nvml_failed", role=child.role, error=message["error"])

    def _on_opened(self, child: ChildHandle, message: Message, now: float) -> None:
        self.driver_version = message["driver"]
        gpus = {gpu["uuid"]: gpu for gpu in message["gpus"]}
        for gpu, listed in gpus.items():
            assign_slot(self._gpu_slots, gpu, listed["slot"])
        if child is self.event_waiter.child:
            self._listen_retry_at = now + REINIT_DELAY_RANGE_S[1]
            self._on_listening(child, message)
        else:
            self._on_listed(child, gpus, message, now)
        if child in (self.poller.child, self.event_waiter.child):
            self._errors.pop(child.role, None)
        for gpu in message["gpus"]:
            note = (gpu["uuid"], child.role, tuple(gpu["missing"]))
            if gpu["missing"] and note not in self._logged_unsupported:
                self._logged_unsupported.add(note)
                log.info("gpu_lacks_signals", gpu=gpu["uuid"], role=child.role, signals=gpu["missing"])

    def _on_listed(self, child: ChildHandle, gpus: Mapping[str, Any], message: Message, now: float) -> None:
        """Who was left out of the question is as it was. Missing is who was listed before, or was asked for."""
        before = dict(self._presence)
        there = gpus.keys() | {gpu for gpu in message["unreadable"] if not gpu.startswith(INDEX_PREFIX)}
        self._presence.update(dict.fromkeys(there, True))
        should = self._presence.keys() | message["expect"]
        self._presence.update(dict.fromkeys(should & set(message["absent"]), False))
        if child is self.poller.child:
            self.poller.backoff_s = 0.0
            self.has_gpu_list = True
        self.sink.on_gpus_listed(gpus, self.absent, now)
        if before != self._presence:
            log.info("gpus_listed", present=len(self.present), absent=sorted(self.absent), driver=self.driver_version)
        listener = self.event_waiter.child
        if child is self.poller.child and listener is not None and listener.opened:
            same_question = listener.skip <= set(message["skip"]) == self.isolation.keys()
            if same_question and listener.gpus - self.isolation.keys() != gpus.keys():
                self._send_skip_list(listener)

    def _on_listening(self, child: ChildHandle, message: Message) -> None:
        self.event_waiter.backoff_s = 0.0
        child.skip = frozenset(message["skip"])
        child.gpus = frozenset(gpu["uuid"] for gpu in message["gpus"])
        child.listening = child.gpus - message["deaf"].keys()
        log.info("events_awaited", gpus=len(child.listening), deaf=message["deaf"] or None)
        for gpu in self.isolation:
            self._request_listen(gpu)

    def _request_listen(self, gpu: str) -> None:
        """Where the listener has left it out, or has not found it: it looks for none that is kept apart."""
        listener, own = self.event_waiter.child, self.isolation[gpu].child
        if listener is not None and listener.opened and gpu not in listener.gpus and own and not own.listening:
            own.send("listen")

    def _is_duplicate_event(self, child: ChildHandle, gpu: str) -> bool:
        """The listener has registered it too, by an older order. An event that is heard twice would confirm itself."""
        listener = self.event_waiter.child
        return listener is not None and child is not listener and gpu in listener.listening

    def _on_poll(self, child: ChildHandle, message: Message, now: float) -> None:
        only = next((gpu for gpu, case in self.isolation.items() if case.child is child), None)
        if only is not None:
            self._on_gpu_responded(only, message["slow"].get(only, 0.0), now)
            self._request_listen(only)
        elif child is not self.poller.child:
            return
        # A GPU with a child of its own is spoken for by that one: what another says of it is older.
        own = {gpu for gpu, case in self.isolation.items() if case.child not in (None, child) and case.child.opened}
        if readings := {gpu: reading for gpu, reading in message["gpus"].items() if gpu not in own}:
            self._readable.update({gpu: reading["status"] == "ok" for gpu, reading in readings.items()})
            self.sink.on_readings(readings, now)
        if only is None:
            slow = {gpu: seconds for gpu, seconds in message["slow"].items() if seconds > self.policy.slow_reading_s}
            new = slow.keys() - self.isolation.keys()
            for gpu in new:
                self._isolate(gpu, now)
                self.sink.on_condition(gpu, "driver_slow", True, now, {"seconds": slow[gpu]})
            if new:
                self._broadcast_skip_list(keep_listening=True)

    def _on_gpu_responded(self, gpu: str, seconds: float, now: float) -> None:
        case = self.isolation[gpu]
        case.record_response()
        if not case.detached:
            case.backoff_s = 0.0
        if seconds > self.policy.slow_reading_s:
            case.last_slow_at = now
            self.sink.on_condition(gpu, "driver_slow", True, now, {"seconds": seconds})
        for name, holds in (("driver_wedged", case.wedged), ("driver_stalled", case.stalled)):
            if holds:
                self.sink.on_condition(gpu, name, False, now, {})
        case.wedged = case.stalled = False

    def _on_exit(self, child: ChildHandle) -> None:
        child.close()
        if self._closing:
            return
        self._killed.remove(child)
        for slot in (self.poller, self.event_waiter, *self.isolation.values()):
            if slot.child is child:
                slot.child = None
                slot.back_off(self._now, self._backoff_range(slot))
                ended = f"the process that is to ask it has ended with status {child.returncode}"
                self._record_child_error(slot, child.role, _START_FAILED_REASON if child.returncode is None else ended)
                if child.returncode:  # who was to look once has done so, and who could not start has said so
                    log.warning("nvml_child_ended", role=child.role, pid=child.pid, status=child.returncode)


def message_time(message: Message, now: float) -> float:
    """An event's own time where it has one: the two processes read the same clock."""
    return float(message.get("at", now))


def child_environment(extra: Mapping[str, str]) -> dict[str, str]:
    """What the children run with: this environment, and what the driver needs."""
    return {**os.environ, "PYTHONNOUSERSITE": "1", **extra}
