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
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

from watchdog.apart import Apart, Slot
from watchdog.child import Call, Child, Message
from watchdog.killed import Killed
from watchdog.logs import log
from watchdog.places import BY_INDEX, Places, place, write_places
from watchdog.reopening import REOPEN_S

_NO_START = "the process that is to ask it does not start"


@dataclass(frozen=True)
class ProbePolicy:
    """All in seconds but `max_isolated`. With these, a GPU that hangs is `driver_wedged` within 2 s."""

    interval: float = 0.25
    call_deadline: float = 0.65
    """Of a call for one GPU."""
    init_deadline: float = 15.0
    """Of a call for the driver as a whole, and of the one that wakes up a GPU on which no rank is: without persistence
    mode that takes seconds."""
    wait_deadline: float = 2.5
    """Of the wait for events, which returns by itself after 0.5 s."""
    starved_deadline: float = 5.0
    """Of a child that has no processor."""
    wedged_after: float = 1.25
    """How long a GPU must have answered nobody, two processes having asked."""
    second_call: float = 0.25
    """How long the second process must have been asking, and the driver have answered for others."""
    turn_deadline: float = 10.0
    """A child that does not start, or makes no call and does not turn, is replaced after this."""
    reap: float = 0.5
    """A child that is there so long after SIGKILL is stuck in the kernel."""
    retry: tuple[float, float] = (1.0, 30.0)
    """Pause before a child is started again: the first, doubled each time, and the longest."""
    look_again: tuple[float, float] = (10.0, 30.0)
    """The same between two looks at a GPU that was let go."""
    slow_reading: float = 0.25
    """A GPU whose reading takes longer gets a child of its own."""
    settled: float = 10.0
    """After so long without a slow reading it goes back to the others."""
    soon: float = 2.0
    """Those that go back within so long of each other do it together: for each time NVML is initialised anew."""
    longest_settled: float = 600.0
    stall: float = 0.5
    """A longer gap between two looks means that this machine stood still, and the children with it."""
    max_isolated: int = 8


class Sink(Protocol):
    """Who is told what the children found. Times are CLOCK_MONOTONIC seconds."""

    def listed(self, gpus: Mapping[str, Mapping[str, Any]], absent: Iterable[str], now: float) -> None: ...
    def readings(self, readings: Mapping[str, Mapping[str, Any]], now: float) -> None: ...
    def event(self, gpu: str, signal: str, number: int, now: float) -> None: ...
    def condition(self, gpu: str, signal: str, holds: bool, now: float, detail: Mapping[str, Any]) -> None: ...
    def late(self, gpu: str, now: float, detail: Mapping[str, Any]) -> None: ...


@dataclass
class Prober:
    environment: Mapping[str, str]
    sink: Sink
    policy: ProbePolicy = field(default_factory=ProbePolicy)
    known: Collection[str] = ()
    """UUIDs that were seen in an earlier life."""

    def __post_init__(self) -> None:
        self.main = Slot()
        self.events = Slot()
        self.apart: dict[str, Apart] = {}
        self._killed = Killed(self.policy.reap, self.policy.starved_deadline)
        self.driver: str | None = None
        self._places: dict[str, str | None] = dict.fromkeys(self.known)
        """All GPUs that were ever seen, and where; told to new children, who can then leave some of them alone."""
        self._bound: Places = {}
        self._there: dict[str, bool] = {}
        """GPUs that the driver lists, and those that it should list and does not."""
        self.listed = False
        """The driver has said which GPUs there are."""
        self._troubles: dict[str, str] = {}
        """Why NVML as a whole does not work, by role of the child."""
        self._broken: tuple[float, str] | None = None
        """When and why a wait for events has failed, until one has come to its end."""
        self._answers: dict[str, float] = {}
        """When the driver has last answered for which GPU."""
        self._woken: dict[str, float] = {}
        """GPUs that took long to wake up, and after how long each went back to the others."""
        self._readable: dict[str, bool] = {}
        """Whether the last reading of a GPU has succeeded."""
        self._listen_at = 0.0
        """From then on the listener may be asked again for GPUs that it does not hear."""
        self._noted: set[tuple[str, str, tuple[str, ...]]] = set()
        self._closing = False
        self._now = 0.0
        self._trusted = 0.0
        """Until then deadlines are not enforced: this process, or the whole machine, did not run."""

    @property
    def trouble(self) -> str | None:
        """Why the driver as a whole does not answer."""
        if any(case.stalled for case in self.apart.values()):
            return "the driver answers for no GPU"
        broken = None if self._broken is None else f"the wait for its events fails: {self._broken[1]}"
        return next(iter(self._troubles.values()), broken)

    @property
    def calm(self) -> bool:
        """All GPUs that are there are held and answer."""
        return self.listed and not (self.apart or self.trouble or self.stuck)

    @property
    def stuck(self) -> dict[str, tuple[int, ...]]:
        """Children that survived SIGKILL: their pids by GPU or role."""
        return self._killed.stuck(self._now)

    @property
    def absent(self) -> set[str]:
        """GPUs that the driver should list and does not: it has before, or a rank is bound to them."""
        return {gpu for gpu, there in self._there.items() if not there}

    @property
    def present(self) -> set[str]:
        """GPUs that the driver lists, those that are kept apart included."""
        return {gpu for gpu, there in self._there.items() if there}

    @property
    def isolated(self) -> set[str]:
        """GPUs that are slow or do not answer."""
        return {gpu for gpu, case in self.apart.items() if not case.let_go}

    @property
    def released(self) -> set[str]:
        """GPUs that nobody here holds, but for a look now and then."""
        return {gpu for gpu, case in self.apart.items() if case.let_go}

    @property
    def listening(self) -> frozenset[str]:
        """GPUs whose events are waited for now. What the driver reports of others meanwhile is lost: it keeps none."""
        slots = (self.events, *self.apart.values())
        return frozenset(gpu for slot in slots if slot.child is not None for gpu in slot.child.listening)

    @property
    def pids(self) -> dict[str, int]:
        slots = {"poll": self.main, "events": self.events, **self.apart}
        return {name: slot.child.pid for name, slot in slots.items() if slot.child and slot.child.pid is not None}

    def expect(self, bound: Places) -> None:
        """Ranks are bound to these GPUs, so the driver should list them, even if it never has since this began."""
        for gpu, slot in bound.items():
            place(self._places, gpu, slot)
        if self._bound != bound:
            self._bound = dict(bound)
            self._tell_expected()

    def let_go(self, gpus: Collection[str], now: float) -> None:
        """Hold none of these: they are out of use, and somebody may want to reset them. All others are wanted."""
        new = set(gpus) - self.released
        for gpu in new:
            self.apart.setdefault(gpu, Apart(settles=self.policy.settled))
        for gpu, case in self.apart.items():
            if case.let_go == (gpu in gpus):
                continue
            case.let_go, case.pause, case.due = gpu in gpus, 0.0, now
            if case.let_go:
                case.put_off(now, self.policy.look_again)
            if case.child is not None:
                self._replace(case, now)
        if new:
            self._tell_skips()

    def poll_now(self) -> None:
        """Do not wait for the next turn: something happened."""
        for slot in (self.main, *self.apart.values()):
            if slot.child is not None:
                slot.child.tell("now")

    def tick(self, now: float) -> None:
        """Look after all children. To be called about ten times a second."""
        if now - self._now > self.policy.stall:
            self._trusted = now + self.policy.stall
        self._now = now
        self._hear_answers(now)
        self._look_after(self.main, now)
        self._look_after(self.events, now)
        if self._broken is not None and self.events.child is not None and self.events.child.cycled > self._broken[0]:
            self._broken = None
        for gpu, case in list(self.apart.items()):
            self._judge(gpu, case, now)
            self._look_after(case, now)
        self._take_back(now)
        self._listen_again(now)
        self._start_missing(now)

    def close(self) -> None:
        """End all children; those stuck in the kernel are left behind."""
        self._closing = True
        for slot in (self.main, self.events, *self.apart.values()):
            if slot.child is not None:
                slot.child.kill(self._now)
                slot.child.close()
                slot.child = None
        self._killed.close()

    def _start_missing(self, now: float) -> None:
        killed = self._killed
        orders = ["--known", write_places(self._places), "--skip", write_places(self._skip())]
        if self.main.child is None and now >= self.main.due and "poll" not in killed:
            self._start(self.main, "poll", [*orders, "--slow-reading", str(self.policy.slow_reading)], now)
            self._tell_expected()
        if self.events.child is None and now >= self.events.due and "events" not in killed:
            self._start(self.events, "events", orders, now)
        running = sum(slot.child is not None for slot in self.apart.values())
        others = [slot.child.call(now) for slot in (self.main, self.events) if slot.child is not None]
        taken = {call.gpu for call in others if call is not None}  # whoever is there has not been told yet to leave
        for gpu, case in self.apart.items():
            is_free = gpu not in killed and gpu not in taken
            if case.child is None and now >= case.due and is_free and running < self.policy.max_isolated:
                own = ["--only", gpu, "--known", write_places({gpu: self._places.get(gpu)})]
                self._start(case, "poll", [*own, "--once"] if case.let_go else own, now)
                running += 1

    def _tell_expected(self) -> None:
        if self.main.child is not None and self._bound:
            self.main.child.tell(f"expect {write_places({gpu: self._places.get(gpu) for gpu in self._bound})}")

    def _start(self, slot: Slot, role: str, arguments: list[str], now: float) -> None:
        arguments = [*arguments, "--interval", str(self.policy.interval)] if role == "poll" else arguments
        try:
            slot.child = Child(role, arguments, self.environment, now, self._on_message, self._on_exit)
        except RuntimeError as error:  # no thread
            log.error("nvml_child_not_started", role=role, error=str(error))
            slot.put_off(now, self.policy.retry)
            self._note_gap(slot, role, _NO_START)

    def _note_gap(self, slot: Slot, role: str, why: str) -> None:
        """Nobody reads, or listens, until another child has opened the driver. What one has said itself comes first."""
        if not isinstance(slot, Apart):
            self._troubles.setdefault(role, why)

    def _hear_answers(self, now: float) -> None:
        """Whom the driver answers. A GPU that was given up on with all others is asked again once it does."""
        for slot in (self.main, self.events, *self.apart.values()):
            gpu, at = slot.child.answered() if slot.child is not None else ("", 0.0)
            if gpu:
                self._answers[gpu] = max(at, self._answers.get(gpu, 0.0))
                if isinstance(slot, Apart) and slot.child is not None and not slot.child.opened:
                    slot.slow = max(slot.slow, at)  # a first reading may take longer than a GPU has to settle
        for gpu, case in self.apart.items():
            if case.hear(self._answers, gpu) and not case.let_go:
                case.due, case.pause = now, 0.0

    def _look_after(self, slot: Slot, now: float) -> None:
        child = slot.child
        if child is None:
            return
        call = child.call(now)
        if call is None:
            if now - max(child.cycled, child.started) > self.policy.turn_deadline:
                log.warning("nvml_child_stalled", role=child.role, pid=child.pid)
                if not (child.opened or isinstance(slot, Apart)):
                    self._troubles[child.role] = _NO_START
                self._replace(slot, now)
            return
        seconds = now - call.started
        if now < self._trusted:
            return
        if seconds <= self._deadline(slot, call) or (seconds <= self.policy.starved_deadline and child.starved(now)):
            return
        self._on_late(slot, child, call, now)

    def _deadline(self, slot: Slot, call: Call) -> float:
        if call.gpu:
            # While no rank is bound there is nothing to be missed meanwhile.
            wakes = self._may_wake(call) and (isinstance(slot, Apart) or not self._bound)
            return self.policy.init_deadline if wakes else self.policy.call_deadline
        return self.policy.wait_deadline if call.name == "wait" else self.policy.init_deadline

    def _may_wake(self, call: Call) -> bool:
        """This call may have to wake the GPU up: no rank holds it awake."""
        return call.name == "handle" and call.gpu not in self._bound

    def _on_late(self, slot: Slot, child: Child, call: Call, now: float) -> None:
        seconds = round(now - call.started, 3)
        log.warning("driver_call_late", gpu=call.gpu or None, call=call.name, seconds=seconds, role=child.role)
        is_new = bool(call.gpu) and call.gpu not in self.apart
        again = not call.gpu
        if call.gpu:
            wakes = self._may_wake(call)
            case = self._keep_apart(call.gpu, now)
            if is_new and wakes:
                before = self._woken.get(call.gpu, self.policy.settled / 2)
                case.settles = self._woken[call.gpu] = min(2 * before, self.policy.longest_settled)
            again = isinstance(slot, Apart) and case.unanswered is not None
            case.miss(call.started, now, self.policy.init_deadline if wakes else self.policy.wedged_after)
            if not (is_new and wakes):
                self.sink.late(call.gpu, now, {"call": call.name, "seconds": seconds})
        elif not isinstance(slot, Apart):
            self._troubles[child.role] = f"{call.name} does not return"
        # A listener may have been caught by a GPU that hangs: the others must not wait for its end. It is no evidence
        # against that GPU, which may only be the first that was asked when all stood still.
        hangs = any(gpu in child.gpus and case.unanswered is not None for gpu, case in self.apart.items())
        if hangs and not call.gpu and len(self._killed.passed_over) < self.policy.max_isolated:
            self._killed.passed_over.add(child)
        self._replace(slot, now, key=call.gpu, put_off=again)
        if is_new:
            self._tell_skips(listen_on=True)

    def _keep_apart(self, gpu: str, now: float) -> Apart:
        case = self.apart.setdefault(gpu, Apart(settles=self.policy.settled))
        case.slow = now
        return case

    def _replace(self, slot: Slot, now: float, *, key: str = "", put_off: bool = False) -> None:
        """`key`: the GPU that it may be stuck at."""
        child, slot.child = slot.child, None
        assert child is not None
        key = key or next((gpu for gpu, case in self.apart.items() if case is slot), child.role)
        child.kill(now)
        self._killed.add(key, child)
        if put_off:
            slot.put_off(now, self._pauses(slot))

    def _pauses(self, slot: Slot) -> tuple[float, float]:
        return self.policy.look_again if isinstance(slot, Apart) and slot.let_go else self.policy.retry

    def _judge(self, gpu: str, case: Apart, now: float) -> None:
        """The second opinion on a GPU that does not answer."""
        stuck = gpu in self.stuck
        if stuck and case.unanswered is None:
            case.miss(now, now, self.policy.wedged_after)  # it cannot be asked any more
        if case.unanswered is None or case.wedged or now < self._trusted:
            return
        call = case.child.call(now) if case.child is not None else None
        asked = call.started if call is not None and call.gpu else None
        if case.is_wedged(asked, stuck, now, self.policy.second_call) and (
            stuck or (case.child is not None and not case.child.starved(now))
        ):
            case.wedged = True
            detail = {"seconds": round(now - case.unanswered, 3), "stuck_in_kernel": stuck or None}
            self.sink.condition(gpu, "driver_wedged", True, now, detail)
        stalled = case.others is None and now - case.unanswered >= case.patience
        if stalled != case.stalled:
            case.stalled = stalled
            self.sink.condition(gpu, "driver_stalled", stalled, now, {})

    def _take_back(self, now: float) -> None:
        """GPUs that are well go back to the others, together: their own children must have ended first."""
        settled = [gpu for gpu, case in self.apart.items() if case.has_settled(now)]
        soon = [gpu for gpu, case in self.apart.items() if case.has_settled(now + self.policy.soon)]
        if not settled or len(soon) > len(settled):
            return
        for gpu in settled:
            if (case := self.apart[gpu]).child is not None:
                self._replace(case, now, put_off=True)
        if any(gpu in self._killed for gpu in settled):
            return
        for gpu in settled:
            del self.apart[gpu]
            self.sink.condition(gpu, "driver_slow", False, now, {})
        self._tell_skips()

    def _listen_again(self, now: float) -> None:
        """For a GPU that is not heard, but only if it can be read: events of all others are lost in each attempt."""
        listener = self.events.child
        if listener is None or not listener.opened or now < self._listen_at:
            return
        if any(self._readable.get(gpu) for gpu in self.present - self.apart.keys() - listener.listening):
            self._listen_at = now + REOPEN_S[1]
            self._tell_skip(listener)

    def _skip(self) -> Places:
        return {gpu: self._places.get(gpu) for gpu in self.apart}

    def _tell_skips(self, *, listen_on: bool = False) -> None:
        """`listen_on`: who waits for events keeps the GPUs that it has."""
        for slot, word in ((self.main, "skip"), (self.events, "avoid" if listen_on else "skip")):
            if slot.child is not None:
                self._tell_skip(slot.child, word)

    def _tell_skip(self, child: Child, word: str = "skip") -> None:
        """By `skip` it initialises NVML again, and so sees what came."""
        child.tell(f"{word} {write_places(self._skip())}")

    def _on_message(self, child: Child, message: Message) -> None:
        now = self._now = max(self._now, child_time(message, self._now))
        match message["t"]:
            case "opened":
                self._on_opened(child, message, now)
            case "poll":
                self._on_poll(child, message, now)
            case "event" if message["gpu"] is not None and not self._is_echo(child, message["gpu"]):
                self.sink.event(message["gpu"], message["signal"], message["data"], now)
            case "listening":
                child.listening = frozenset(message["gpus"])
            case "deaf":
                child.listening = frozenset()
                if child is self.events.child:  # it tries by itself
                    self._listen_at = now + REOPEN_S[1]
            case "broken":  # GPUs stay fit: they are still read, and no rank could start anywhere otherwise
                self._broken = now, message["error"]
                log.info("nvml_events_broken", error=message["error"])
            case "failed":
                if child in (self.main.child, self.events.child):
                    self._troubles[child.role] = message["error"]
                log.warning("nvml_failed", role=child.role, error=message["error"])

    def _on_opened(self, child: Child, message: Message, now: float) -> None:
        self.driver = message["driver"]
        gpus = {gpu["uuid"]: gpu for gpu in message["gpus"]}
        for gpu, listed in gpus.items():
            place(self._places, gpu, listed["slot"])
        if child is self.events.child:
            self._listen_at = now + REOPEN_S[1]
            self._on_listening(child, message)
        else:
            self._on_listed(child, gpus, message, now)
        if child in (self.main.child, self.events.child):
            self._troubles.pop(child.role, None)
        for gpu in message["gpus"]:
            note = (gpu["uuid"], child.role, tuple(gpu["missing"]))
            if gpu["missing"] and note not in self._noted:
                self._noted.add(note)
                log.info("gpu_lacks_signals", gpu=gpu["uuid"], role=child.role, signals=gpu["missing"])

    def _on_listed(self, child: Child, gpus: Mapping[str, Any], message: Message, now: float) -> None:
        """Who was left out of the question is as it was. Missing is who was listed before, or was asked for."""
        before = dict(self._there)
        there = gpus.keys() | {gpu for gpu in message["unreadable"] if not gpu.startswith(BY_INDEX)}
        self._there.update(dict.fromkeys(there, True))
        should = self._there.keys() | message["expect"]
        self._there.update(dict.fromkeys(should & set(message["absent"]), False))
        if child is self.main.child:
            self.main.pause = 0.0
            self.listed = True
        self.sink.listed(gpus, self.absent, now)
        if before != self._there:
            log.info("gpus_listed", present=len(self.present), absent=sorted(self.absent), driver=self.driver)
        listener = self.events.child
        if child is self.main.child and listener is not None and listener.opened:
            same_question = listener.skip <= set(message["skip"]) == self.apart.keys()
            if same_question and listener.gpus - self.apart.keys() != gpus.keys():
                self._tell_skip(listener)

    def _on_listening(self, child: Child, message: Message) -> None:
        self.events.pause = 0.0
        child.skip = frozenset(message["skip"])
        child.gpus = frozenset(gpu["uuid"] for gpu in message["gpus"])
        child.listening = child.gpus - message["deaf"].keys()
        log.info("events_awaited", gpus=len(child.listening), deaf=message["deaf"] or None)
        for gpu in self.apart:
            self._tell_listen(gpu)

    def _tell_listen(self, gpu: str) -> None:
        """Where the listener has left it out, or has not found it: it looks for none that is kept apart."""
        listener, own = self.events.child, self.apart[gpu].child
        if listener is not None and listener.opened and gpu not in listener.gpus and own and not own.listening:
            own.tell("listen")

    def _is_echo(self, child: Child, gpu: str) -> bool:
        """The listener has registered it too, by an older order. An event that is heard twice would confirm itself."""
        listener = self.events.child
        return listener is not None and child is not listener and gpu in listener.listening

    def _on_poll(self, child: Child, message: Message, now: float) -> None:
        only = next((gpu for gpu, case in self.apart.items() if case.child is child), None)
        if only is not None:
            self._answered(only, message["slow"].get(only, 0.0), now)
            self._tell_listen(only)
        elif child is not self.main.child:
            return
        # A GPU with a child of its own is spoken for by that one: what another says of it is older.
        own = {gpu for gpu, case in self.apart.items() if case.child not in (None, child) and case.child.opened}
        if readings := {gpu: reading for gpu, reading in message["gpus"].items() if gpu not in own}:
            self._readable.update({gpu: reading["status"] == "ok" for gpu, reading in readings.items()})
            self.sink.readings(readings, now)
        if only is None:
            slow = {gpu: seconds for gpu, seconds in message["slow"].items() if seconds > self.policy.slow_reading}
            new = slow.keys() - self.apart.keys()
            for gpu in new:
                self._keep_apart(gpu, now)
                self.sink.condition(gpu, "driver_slow", True, now, {"seconds": slow[gpu]})
            if new:
                self._tell_skips(listen_on=True)

    def _answered(self, gpu: str, seconds: float, now: float) -> None:
        case = self.apart[gpu]
        case.answer()
        if not case.let_go:
            case.pause = 0.0
        if seconds > self.policy.slow_reading:
            case.slow = now
            self.sink.condition(gpu, "driver_slow", True, now, {"seconds": seconds})
        for name, holds in (("driver_wedged", case.wedged), ("driver_stalled", case.stalled)):
            if holds:
                self.sink.condition(gpu, name, False, now, {})
        case.wedged = case.stalled = False

    def _on_exit(self, child: Child) -> None:
        child.close()
        if self._closing:
            return
        self._killed.remove(child)
        for slot in (self.main, self.events, *self.apart.values()):
            if slot.child is child:
                slot.child = None
                slot.put_off(self._now, self._pauses(slot))
                ended = f"the process that is to ask it has ended with status {child.ended}"
                self._note_gap(slot, child.role, _NO_START if child.ended is None else ended)
                if child.ended:  # who was to look once has done so, and who could not start has said so
                    log.warning("nvml_child_ended", role=child.role, pid=child.pid, status=child.ended)


def child_time(message: Message, now: float) -> float:
    """An event's own time where it has one: the two processes read the same clock."""
    return float(message.get("at", now))


def child_environment(extra: Mapping[str, str]) -> dict[str, str]:
    """What the children run with: this environment, and what the driver needs."""
    return {**os.environ, "PYTHONNOUSERSITE": "1", **extra}
