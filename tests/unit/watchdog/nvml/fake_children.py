"""Children of the prober that exist on paper: what each touches when, whom a hung GPU catches, who survives SIGKILL."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from watchdog.nvml.child_handle import DriverCall
from watchdog.nvml.enumeration import parse_gpu_slots
from watchdog.nvml.monitor import NvmlMonitor

STEP_S = 0.1
GPUS = ("GPU-a", "GPU-b", "GPU-c")


class FakeChild:
    """Its calls return at once, but for those on a GPU that hangs. It takes part in `World.step`.

    It carries out one order in a step: so what it says may be the answer to an older one.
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
        named = [option for option in options if option != "--once"]
        said = dict(zip(named[::2], named[1::2], strict=True))
        self.role = role
        self.only: str | None = said.get("--only")
        self.left_alone = frozenset(parse_gpu_slots(said.get("--skip", "")))
        self.expected: frozenset[str] = frozenset()
        self.started_at = self.last_cycle_at = now
        self.opened = False
        self.gpus: frozenset[str] = frozenset()
        self.skip: frozenset[str] = frozenset()
        self.listening: frozenset[str] = frozenset()
        self.killed_at: float | None = None
        self.returncode: int | None = None
        self.waits_for_processor = False
        self.pid = world.next_pid()
        self.at: tuple[str, float] | None = None
        """The call that does not return: its GPU, empty for the driver as a whole, and since when."""
        self.orders: deque[str] = deque()
        self._world, self._on_message, self._on_exit = world, on_message, on_exit
        self._to_open = True
        self._answer = ("", 0.0)

    @property
    def kind(self) -> str:
        return "events" if self.role == "events" else "poll"

    def current_call(self, now: float) -> DriverCall | None:
        self.last_cycle_at = now if self.at is None else self.last_cycle_at
        return DriverCall(self.at[0], "fields", self.at[1]) if self.at is not None else None

    def last_response(self) -> tuple[str, float]:
        return self._answer

    def send(self, command: str) -> None:
        self.orders.append(command)

    def open_again(self) -> None:
        """By itself, as when waiting for events has failed."""
        while self.orders:
            self._obey(self.orders.popleft())
        self._to_open = True

    def hear(self, gpu: str) -> None:
        if gpu in self.listening and self.killed_at is None:
            self._on_message(self, {"t": "event", "gpu": gpu, "signal": "xid", "data": 79})

    def kill(self, now: float) -> None:
        if self.killed_at is None:
            self.killed_at = now

    def is_starved(self, _now: float) -> bool:
        return self.waits_for_processor

    def close(self) -> None:
        self._world.living.discard(self)

    def run(self, now: float) -> None:
        """What it does in one step."""
        if self.at is not None and not self._world.hangs(self.at[0]):
            self.at = None
        if self.killed_at is not None:
            if self.at is None or self.at[0] not in self._world.stuck_pids:
                self._end(-9)
            return
        if self.at is not None:
            return
        if self.orders:
            self._obey(self.orders.popleft())
        if self._to_open and self._touch(("", *self._mine()), now):
            self._to_open, self.opened = False, True
            self._on_message(self, self._opened())
        if self.opened and self.role == "poll" and self._touch(self._mine(), now):
            slow = {gpu: self._world.last_slow_at[gpu] for gpu in self._mine() if gpu in self._world.last_slow_at}
            readings = {gpu: {"status": "error" if gpu in self._world.failing else "ok"} for gpu in self._mine()}
            self._on_message(self, {"t": "poll", "gpus": readings, "slow": slow})
        if self.once and self.opened:
            self._end(0)

    def _end(self, status: int) -> None:
        self.returncode = status
        self._on_exit(self)

    def _obey(self, command: str) -> None:
        word, _, argument = command.partition(" ")
        if word == "skip":
            self.left_alone, self._to_open = frozenset(parse_gpu_slots(argument)), True
        elif word == "avoid":
            self.left_alone = frozenset(parse_gpu_slots(argument))
        elif word == "listen":
            self._on_message(self, {"t": "listening", "gpus": self._mine()})
        elif word == "expect":
            self.expected = frozenset(parse_gpu_slots(argument))
            self._to_open |= not self.expected <= {*self._mine()} | self.left_alone

    def _opened(self) -> dict[str, Any]:
        mine = self._mine()
        gpus = [
            {"uuid": gpu, "index": number, "name": "", "slot": None, "missing": []} for number, gpu in enumerate(mine)
        ]
        wanted = {self.only} if self.only else {*GPUS, *self.expected} - self.left_alone
        deaf = dict.fromkeys(self._world.failing, "Unknown Error")
        return {"t": "opened", "driver": "1", "gpus": gpus, "unreadable": {}, "deaf": deaf, "skip": [*self.left_alone],
                "absent": sorted(wanted - {*mine}), "expect": [*self.expected]}  # fmt: skip

    def _mine(self) -> tuple[str, ...]:
        there = [gpu for gpu in GPUS if gpu not in self._world.gone]
        return tuple(gpu for gpu in there if (gpu == self.only if self.only else gpu not in self.left_alone))

    def _touch(self, gpus: Iterable[str], now: float) -> bool:
        """Whether all calls returned."""
        for gpu in gpus:
            self._world.touched.append((self, gpu))
            if self._world.hangs(gpu):
                self.at = (gpu, now)
                return False
            if gpu:
                self._answer = (gpu, now)
        return True


class World:
    """A driver with three GPUs, and what the prober says of them."""

    def __init__(self) -> None:
        self.now = 100.0
        self.hung_incarnation: set[str] = set()
        """A call on these does not return; an empty name is the driver as a whole."""
        self.stuck_pids: set[str] = set()
        """And who makes one survives SIGKILL."""
        self.gone: set[str] = set()
        """The driver does not list these."""
        self.failing: set[str] = set()
        """These answer with errors, and cannot be registered."""
        self.last_slow_at: dict[str, float] = {}
        """How long a reading takes."""
        self.living: set[FakeChild] = set()
        self.started: list[FakeChild] = []
        self.touched: list[tuple[FakeChild, str]] = []
        """Who made a call on which GPU in this step."""
        self.conditions: dict[tuple[str, str], bool] = {}
        self.also_tried: set[str] = set()
        """GPUs that were ever said to be absent."""
        self.read: dict[str, float] = {}
        self.details: list[Mapping[str, Any]] = []
        self._heard = 0
        self._pid = 0
        self.prober = NvmlMonitor({}, self)

    def start(
        self,
        role: str,
        arguments: Iterable[str],
        _environment: Mapping[str, str],
        now: float,
        on_message: Callable[[Any, dict[str, Any]], None],
        on_exit: Callable[[Any], None],
    ) -> FakeChild:
        """Stands in for `watchdog.nvml.monitor.ChildHandle`."""
        child = FakeChild(self, role, arguments, now, on_message, on_exit)
        self.living.add(child)
        self.started.append(child)
        return child

    def next_pid(self) -> int:
        self._pid += 1
        return self._pid

    def hangs(self, gpu: str) -> bool:
        return gpu in self.hung_incarnation or gpu in self.stuck_pids

    def heal(self) -> None:
        self.hung_incarnation.clear()
        self.stuck_pids.clear()

    def step(self) -> None:
        self.now += STEP_S
        self.touched.clear()
        for child in sorted(self.living, key=lambda child: child.pid):
            child.run(self.now)
        self.prober.tick(self.now)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.step()

    def xid(self, gpu: str) -> int:
        """How often it is reported."""
        self._heard = 0
        for child in self.living:
            child.hear(gpu)
        return self._heard

    def caught(self, gpu: str) -> list[FakeChild]:
        """Who was killed in a call on this GPU and has not ended."""
        return [child for child in self.living if child.killed_at is not None and child.at and child.at[0] == gpu]

    def said(self, signal: str) -> set[str]:
        """GPUs of which this is said now."""
        return {gpu for (gpu, name), holds in self.conditions.items() if name == signal and holds}

    def on_gpus_listed(self, _gpus: object, absent: Iterable[str], _now: float) -> None:
        self.also_tried |= set(absent)

    def on_readings(self, readings: Mapping[str, Mapping[str, Any]], now: float) -> None:
        self.read.update(dict.fromkeys(readings, now))

    def on_event(self, *_: object) -> None:
        self._heard += 1

    def on_condition(self, gpu: str, signal: str, active: bool, now: float, detail: Mapping[str, Any]) -> None:
        self.conditions[gpu, signal] = active
        self.details.append(detail)

    def on_call_timeout(self, *_: object) -> None:
        pass
