"""Fake NVML children and a fake driver for NvmlMonitor, stepped in simulated time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from watchdog.nvml.call_page import DriverCall
from watchdog.nvml.enumeration import parse_gpu_slots
from watchdog.nvml.monitor import NvmlMonitor

STEP_S = 0.1
GPUS = ("GPU-a", "GPU-b", "GPU-c")


class FakeChild:
    """A child whose calls return immediately, except on a hung GPU.

    It handles one command per step, so its response may be to an older command.
    """

    def __init__(
        self,
        world: World,
        role: str,
        arguments: Iterable[str],
        now: float,
        on_message: Callable[[Any, dict[str, Any]], None],
        on_exit: Callable[[Any], None],
    ) -> None:
        options = list(arguments)
        self.once = "--once" in options
        pairs = [option for option in options if option != "--once"]
        flags = dict(zip(pairs[::2], pairs[1::2], strict=True))
        self.role = role
        self.only: str | None = flags.get("--only")
        self.skip_list = frozenset(parse_gpu_slots(flags.get("--skip", "")))
        self.expected: frozenset[str] = frozenset()
        self.started_at = self.last_cycle_at = now
        self.opened = False
        self.gpus: frozenset[str] = frozenset()
        self.skip: frozenset[str] = frozenset()
        self.listening: frozenset[str] = frozenset()
        self.killed_at: float | None = None
        self.returncode: int | None = None
        self.starved = False
        self.pid = world.next_pid()
        self.blocked_call: tuple[str, float] | None = None
        """The GPU (empty for the whole driver) and start time of the call that does not return."""
        self.commands: deque[str] = deque()
        self._world, self._on_message, self._on_exit = world, on_message, on_exit
        self._needs_init = True
        self._last_response = ("", 0.0)

    @property
    def kind(self) -> str:
        return "events" if self.role == "events" else "poll"

    def current_call(self, now: float) -> DriverCall | None:
        self.last_cycle_at = now if self.blocked_call is None else self.last_cycle_at
        return (
            DriverCall(self.blocked_call[0], "fields", self.blocked_call[1]) if self.blocked_call is not None else None
        )

    def last_response(self) -> tuple[str, float]:
        return self._last_response

    def send(self, command: str) -> None:
        self.commands.append(command)

    def reinitialize(self) -> None:
        """Reinitialize without a command, as after a failed event wait."""
        while self.commands:
            self._handle_command(self.commands.popleft())
        self._needs_init = True

    def emit_xid(self, gpu: str) -> None:
        if gpu in self.listening and self.killed_at is None:
            self._on_message(self, {"t": "event", "gpu": gpu, "signal": "xid", "data": 79})

    def kill(self, now: float) -> None:
        if self.killed_at is None:
            self.killed_at = now

    def is_starved(self, _now: float) -> bool:
        return self.starved

    def close(self) -> None:
        self._world.alive.discard(self)

    def run(self, now: float) -> None:
        """Run one step."""
        if self.blocked_call is not None and not self._world.hangs(self.blocked_call[0]):
            self.blocked_call = None
        if self.killed_at is not None:
            if self.blocked_call is None or self.blocked_call[0] not in self._world.stuck:
                self._exit(-9)
            return
        if self.blocked_call is not None:
            return
        if self.commands:
            self._handle_command(self.commands.popleft())
        if self._needs_init and self._call_gpus(("", *self._own_gpus()), now):
            self._needs_init, self.opened = False, True
            self._on_message(self, self._opened())
        if self.opened and self.role == "poll" and self._call_gpus(self._own_gpus(), now):
            slow = {
                gpu: self._world.reading_time_s[gpu] for gpu in self._own_gpus() if gpu in self._world.reading_time_s
            }
            readings = {gpu: {"status": "error" if gpu in self._world.failing else "ok"} for gpu in self._own_gpus()}
            self._on_message(self, {"t": "poll", "gpus": readings, "slow": slow})
        if self.once and self.opened:
            self._exit(0)

    def _exit(self, status: int) -> None:
        self.returncode = status
        self._on_exit(self)

    def _handle_command(self, command: str) -> None:
        name, _, argument = command.partition(" ")
        if name == "skip":
            self.skip_list, self._needs_init = frozenset(parse_gpu_slots(argument)), True
        elif name == "avoid":
            self.skip_list = frozenset(parse_gpu_slots(argument))
        elif name == "listen":
            self._on_message(self, {"t": "listening", "gpus": self._own_gpus()})
        elif name == "expect":
            self.expected = frozenset(parse_gpu_slots(argument))
            self._needs_init |= not self.expected <= {*self._own_gpus()} | self.skip_list

    def _opened(self) -> dict[str, Any]:
        own_gpus = self._own_gpus()
        gpus = [
            {"uuid": gpu, "index": number, "name": "", "slot": None, "missing": []}
            for number, gpu in enumerate(own_gpus)
        ]
        wanted = {self.only} if self.only else {*GPUS, *self.expected} - self.skip_list
        errors = dict.fromkeys(self._world.failing, "Unknown Error")
        return {"t": "opened", "driver": "1", "gpus": gpus, "unreadable": {}, "unregistered": errors,
                "skip": [*self.skip_list], "absent": sorted(wanted - {*own_gpus}),
                "expect": [*self.expected]}  # fmt: skip

    def _own_gpus(self) -> tuple[str, ...]:
        present = [gpu for gpu in GPUS if gpu not in self._world.gone]
        return tuple(gpu for gpu in present if (gpu == self.only if self.only else gpu not in self.skip_list))

    def _call_gpus(self, gpus: Iterable[str], now: float) -> bool:
        """Call each GPU, and return whether all calls returned."""
        for gpu in gpus:
            self._world.calls.append((self, gpu))
            if self._world.hangs(gpu):
                self.blocked_call = (gpu, now)
                return False
            if gpu:
                self._last_response = (gpu, now)
        return True


class World:
    """A driver with three GPUs, and the sink that records the monitor's reports."""

    def __init__(self) -> None:
        self.now = 100.0
        self.hung: set[str] = set()
        """Calls on these GPUs do not return. An empty name means the whole driver."""
        self.stuck: set[str] = set()
        """These hang too, and a child that calls them survives SIGKILL."""
        self.gone: set[str] = set()
        self.failing: set[str] = set()
        """These return errors and cannot be registered for events."""
        self.reading_time_s: dict[str, float] = {}
        self.alive: set[FakeChild] = set()
        self.started: list[FakeChild] = []
        self.calls: list[tuple[FakeChild, str]] = []
        """The child and GPU of each call in this step."""
        self.conditions: dict[tuple[str, str], bool] = {}
        self.ever_absent: set[str] = set()
        self.last_read_at: dict[str, float] = {}
        self.details: list[Mapping[str, Any]] = []
        self._event_count = 0
        self._pid = 0
        self.monitor = NvmlMonitor({}, self)

    def start(
        self,
        role: str,
        arguments: Iterable[str],
        _environment: Mapping[str, str],
        now: float,
        on_message: Callable[[Any, dict[str, Any]], None],
        on_exit: Callable[[Any], None],
    ) -> FakeChild:
        """Replace `watchdog.nvml.monitor.ChildHandle`."""
        child = FakeChild(self, role, arguments, now, on_message, on_exit)
        self.alive.add(child)
        self.started.append(child)
        return child

    def next_pid(self) -> int:
        self._pid += 1
        return self._pid

    def hangs(self, gpu: str) -> bool:
        return gpu in self.hung or gpu in self.stuck

    def heal(self) -> None:
        self.hung.clear()
        self.stuck.clear()

    def step(self) -> None:
        self.now += STEP_S
        self.calls.clear()
        for child in sorted(self.alive, key=lambda child: child.pid):
            child.run(self.now)
        self.monitor.tick(self.now)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.step()

    def xid(self, gpu: str) -> int:
        """Raise an Xid, and return how often the monitor reports it."""
        self._event_count = 0
        for child in self.alive:
            child.emit_xid(gpu)
        return self._event_count

    def blocked_children(self, gpu: str) -> list[FakeChild]:
        """Return the children that were killed during a call on this GPU and have not exited."""
        return [
            child
            for child in self.alive
            if child.killed_at is not None and child.blocked_call and child.blocked_call[0] == gpu
        ]

    def active_gpus(self, signal: str) -> set[str]:
        """Return the GPUs on which this condition is active."""
        return {gpu for (gpu, name), active in self.conditions.items() if name == signal and active}

    def on_gpus_listed(self, _gpus: object, absent: Iterable[str], _now: float) -> None:
        self.ever_absent |= set(absent)

    def on_readings(self, readings: Mapping[str, Mapping[str, Any]], now: float) -> None:
        self.last_read_at.update(dict.fromkeys(readings, now))

    def on_event(self, *_: object) -> None:
        self._event_count += 1

    def on_condition(self, gpu: str, signal: str, active: bool, now: float, detail: Mapping[str, Any]) -> None:
        self.conditions[gpu, signal] = active
        self.details.append(detail)

    def on_call_timeout(self, *_: object) -> None:
        pass
