"""A process that calls NVML, so that the watchdog need not: `python -m watchdog.nvml.child_main ROLE ...`.

    events   waits for the driver's events
    poll     reads all GPUs at an interval, or one (`--only GPU`)
    trial    initialises NVML, opens no GPU, and ends

It is expendable: a driver call that never returns takes this process and nothing else. It writes one JSON object a line
to standard output, `t` says which:

    opened       {driver, count, gpus: [{index, uuid, name, slot, missing}], unreadable: {gpu: reading},
                 deaf: {gpu: error}, absent: [gpu], skip: [gpu], expect: [gpu]}
                 at start and again; `deaf`: GPUs whose events could not be asked for; `absent`: known ones that are not
                 there; `skip`, `expect`: the orders that this answers
    listening    {gpus: [uuid]}; the answer to `listen`
    deaf         {}; no event is waited for until `opened` or `listening` comes again: NVML keeps none for later
    poll         {gpus: {uuid: reading}, slow: {uuid: seconds}}; readings (see nvml.py) that changed
    event        {gpu, signal, data, at}; `at` is CLOCK_MONOTONIC seconds
    broken       {error}; waiting for events failed, NVML is initialised again
    failed       {error}; NVML does not work at all; the process then ends with 3

and reads commands, one a line: `now` (poll at once), `skip GPU,GPU` (initialise NVML again, and leave these alone),
`avoid GPU,GPU` (leave these alone when NVML is next initialised), `listen` (pass on events between two polls),
`expect GPU,GPU` (ranks are bound to these: say `opened` again if one is not there). How GPUs are written: places.py.
It ends at end of file, and with its parent.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import select
import signal
import sys
import time
from collections.abc import Mapping
from typing import Any

import pynvml as nv

from watchdog.nvml.call_page import CallPage
from watchdog.nvml.driver import GpuDevice, GpuReadError, NvmlDriver
from watchdog.nvml.enumeration import (
    INDEX_PREFIX,
    REINIT_DELAY_RANGE_S,
    GpuSlots,
    ReinitSchedule,
    assign_slot,
    parse_gpu_slots,
)
from watchdog.system.linux import die_with_parent, trim_heap

FULL_POLL_INTERVAL_S = 1.0
"""Interval of the signals that change slowly."""
EVENT_WAIT_MS = 500
MAX_EVENTS_PER_POLL = 1000
"""A flood of them does not keep a GPU from being read."""
SLOW_REPORT_THRESHOLD_S = 0.1
"""A GPU whose reading takes longer is named."""
REINIT_AFTER_ERRORS_S = 2.0
"""After so long of nothing but errors from a GPU, NVML is opened anew."""


def send_message(kind: str, **fields: Any) -> None:
    line = json.dumps({"t": kind, **fields}, separators=(",", ":")).encode() + b"\n"
    while line:
        line = line[os.write(1, line) :]


class CommandReader:
    """Standard input, line by line."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._poll.register(0, select.POLLIN)
        self._partial_line = b""

    def read(self, timeout_s: float) -> list[str]:
        """Commands that have come, at the latest after this time. Ends the process at end of file."""
        if not self._poll.poll(max(0.0, timeout_s) * 1000):
            return []
        chunk = os.read(0, 4096)
        if not chunk:
            sys.exit(0)
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        return [line.decode() for line in lines]


class BaseChild:
    """What those who stay share: an open driver and when to open it again."""

    def __init__(self, page: CallPage, known: GpuSlots, skip: GpuSlots, only: str | None) -> None:
        self._page = page
        self._known = dict(known)
        self._skip = skip
        self._expected: frozenset[str] = frozenset()
        self._only = only
        self._supported: dict[str, set[str]] = {}
        self._commands = CommandReader()
        self._open_driver()
        trim_heap()

    def _open_driver(self) -> None:
        started = time.monotonic()
        self.driver = NvmlDriver(self._page, self._known, self._skip, self._only)
        self._init_duration_s = time.monotonic() - started
        for gpu in self.driver.gpus:
            assign_slot(self._known, gpu.uuid, gpu.slot)
            gpu.supported = self._supported.setdefault(gpu.uuid, set())

    def reinitialize(self) -> None:
        """Initialise NVML (again)."""
        self.driver.close()
        self._open_driver()

    def send_gpu_list(self, registration_errors: Mapping[str, str] | None = None) -> None:
        """Answer what was last ordered. More may have been ordered since: so the answer says what it is one to."""
        driver = self.driver
        gpus = [
            {
                "index": gpu.index,
                "uuid": gpu.uuid,
                "name": gpu.name,
                "slot": gpu.slot,
                "missing": sorted(gpu.unsupported),
            }
            for gpu in driver.gpus
        ]
        send_message(
            "opened",
            driver=driver.version,
            count=driver.count,
            gpus=gpus,
            unreadable={gpu: trouble.to_reading() for gpu, trouble in driver.unreadable.items()},
            deaf=registration_errors or {},
            absent=sorted(driver.absent),
            skip=sorted(self._skip),
            expect=sorted(self._expected),
        )

    def handle_commands(self, commands: list[str]) -> bool:
        """Whether NVML must be opened again."""
        again = False
        for command in commands:
            word, _, argument = command.partition(" ")
            if word in ("skip", "avoid"):
                self._skip = parse_gpu_slots(argument)
                again |= word == "skip"
            elif word == "expect":
                again |= self.set_bound_gpus(parse_gpu_slots(argument))
        return again

    def set_bound_gpus(self, gpus: GpuSlots) -> bool:
        """Ranks are bound to these: whichever was never seen is missing all the same."""
        for gpu, slot in gpus.items():
            assign_slot(self._known, gpu, slot)
        self._expected = frozenset(gpus)
        return not self._expected <= {gpu.uuid for gpu in self.driver.gpus} | self._skip.keys()

    def forward_event(self, timeout_ms: int) -> bool:
        """Whether one came in this time. Raises NVMLError."""
        found = self.driver.wait_for_event(timeout_ms)
        if found is not None:
            address, name, data = found
            uuid = next((gpu.uuid for gpu in self.driver.gpus if gpu.address == address), None)
            send_message("event", gpu=uuid, signal=name, data=data, at=time.monotonic())
        return found is not None


class EventsChild(BaseChild):
    def run(self) -> None:
        while True:
            self.send_gpu_list(self.driver.register_events())
            opened = time.monotonic()
            while not self.handle_commands(self._commands.read(0)):
                try:
                    self.forward_event(EVENT_WAIT_MS)
                except nv.NVMLError as error:  # a GPU is lost; or worse, which the next initialisation will tell
                    send_message("broken", error=str(error))
                    if time.monotonic() - opened < REINIT_DELAY_RANGE_S[0]:  # again: do not spin
                        self.handle_commands(self._commands.read(REINIT_DELAY_RANGE_S[0]))
                    break
                self._page.count_cycle()
            send_message("deaf")
            self.handle_commands(self._commands.read(0))  # what must be left alone has priority
            self.reinitialize()


class PollChild(BaseChild):
    def __init__(
        self,
        page: CallPage,
        known: GpuSlots,
        skip: GpuSlots,
        only: str | None,
        interval: float,
        slow_reading_s: float = math.inf,
    ) -> None:
        """`slow_reading_s`: a GPU whose reading takes longer is about to get a child of its own."""
        super().__init__(page, known, skip, only)
        self._slow_reading_s = slow_reading_s
        self._listening = False
        self._interval = interval
        self._reinit_schedule = ReinitSchedule()
        self._readings: dict[str, dict[str, Any]] = {}
        self._failing_since: dict[str, float] = {}
        """GPUs that answer with nothing but errors, and since when."""
        self._next_full_poll_at = 0.0

    def set_bound_gpus(self, gpus: GpuSlots) -> bool:
        self._reinit_schedule.expect(len(gpus))
        return super().set_bound_gpus(gpus)

    def run(self, once: bool = False) -> None:
        announced = False
        due = time.monotonic()
        while True:
            now = time.monotonic()
            slow = now >= self._next_full_poll_at
            if slow:
                self._next_full_poll_at = now + FULL_POLL_INTERVAL_S
            gone, present = self._poll_all(slow)
            if slow and not announced:  # what is not supported is known only now
                self.send_gpu_list()
                announced = True
            self._page.count_cycle()
            if once:
                return self.driver.close()
            due = max(due + self._interval, time.monotonic())
            commands = self._commands.read(due - time.monotonic())
            if "now" in commands or "listen" in commands:
                due = time.monotonic()
            self._forward_events("listen" in commands)
            # Handles stay bound to the GPUs that were there.
            missing = self._reinit_schedule.should_reinit(gone, present, self._init_duration_s, time.monotonic())
            if self.handle_commands(commands) or missing:
                if self._listening:
                    self._listening = False
                    send_message("deaf")
                self.reinitialize()
                self._next_full_poll_at = 0.0
                announced = False

    def _forward_events(self, listen_requested: bool) -> None:
        """Pass on the events that came during a poll. It is ordered again while the GPU cannot be registered."""
        with contextlib.suppress(nv.NVMLError):  # what is wrong with the GPU, its reading says
            if listen_requested and not self._listening and self.driver.gpus and not self.driver.register_events():
                self._listening = True
                send_message("listening", gpus=[gpu.uuid for gpu in self.driver.gpus])
            for _ in range(MAX_EVENTS_PER_POLL):
                if not (self._listening and self.forward_event(0)):
                    break

    def _poll_all(self, full: bool) -> tuple[set[str], int]:
        """Send what changed. Returns the GPUs for which NVML must be opened anew, and how many there are besides."""
        readings = {
            gpu: trouble.to_reading()
            for gpu, trouble in self.driver.unreadable.items()
            if not gpu.startswith(INDEX_PREFIX)  # whose it is nobody knows
        }
        took: dict[str, float] = {}
        for gpu in self.driver.gpus:
            started = time.monotonic()
            readings[gpu.uuid] = self._poll_gpu(gpu, full)
            if (seconds := time.monotonic() - started) > SLOW_REPORT_THRESHOLD_S:
                took[gpu.uuid] = round(seconds, 3)
        changed = {gpu: reading for gpu, reading in readings.items() if reading != self._readings.get(gpu)}
        self._readings.update(changed)
        if changed or took or full:
            send_message("poll", gpus=changed, slow=took)
        opened = {gpu.uuid for gpu in self.driver.gpus}
        expected = self.driver.absent if self._only else self._known.keys() - self._skip.keys()
        gone = (expected - opened) | self.driver.unreadable.keys() | self._find_stale_handles(readings)
        return gone, len(opened - gone)

    def _find_stale_handles(self, readings: Mapping[str, Mapping[str, Any]]) -> set[str]:
        """Whose handles are of no use: the GPU is lost, or says nothing but errors, which lost ones do too."""
        now = time.monotonic()
        failing = {gpu for gpu, reading in readings.items() if reading["status"] == "error"}
        self._failing_since = {gpu: self._failing_since.get(gpu, now) for gpu in failing}
        lost = {gpu for gpu, reading in readings.items() if reading["status"] == "lost"}
        return lost | {gpu for gpu, since in self._failing_since.items() if now - since >= REINIT_AFTER_ERRORS_S}

    def _poll_gpu(self, gpu: GpuDevice, full: bool) -> dict[str, Any]:
        before = self._readings.get(gpu.uuid, {})
        started = time.monotonic()
        try:
            told = gpu.read_fast()
            # The rest is a dozen calls, for which all other GPUs would wait. A first reading must be whole.
            if full and not (before and time.monotonic() - started > self._slow_reading_s):
                told.update(gpu.read_slow())
        except GpuReadError as trouble:
            reading = {**before, **trouble.to_reading()}
            if trouble.status == "reset_required" and "recovery" not in gpu.unsupported:
                self._read_recovery_action(gpu, reading)
            return reading
        old = {name: value for name, value in before.items() if name not in gpu.errors}
        reading = {**old, **told, "status": "ok", "errors": dict(gpu.errors)}
        return {name: value for name, value in reading.items() if name != "error" and (name != "errors" or value)}

    def _read_recovery_action(self, gpu: GpuDevice, reading: dict[str, Any]) -> None:
        """A GPU that must be reset still says what must be done."""
        try:
            self._page.begin_call("fields", gpu.uuid)
            value = nv.nvmlDeviceGetFieldValues(gpu.handle, [nv.NVML_FI_DEV_GET_GPU_RECOVERY_ACTION])[0]
            if value.nvmlReturn == nv.NVML_SUCCESS:
                reading["recovery"] = int(value.value.uiVal)
        except nv.NVMLError:
            pass  # its status says enough
        finally:
            self._page.end_call()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m watchdog.nvml.child_main")
    parser.add_argument("role", choices=["events", "poll", "trial"])
    parser.add_argument("--page-fd", type=int, required=True)
    parser.add_argument("--parent", type=int, required=True)
    parser.add_argument("--interval", type=float, default=0.25)
    parser.add_argument("--slow-reading", type=float, default=math.inf)
    parser.add_argument("--known", type=parse_gpu_slots, default="", help="GPUs that have been seen before")
    parser.add_argument("--skip", type=parse_gpu_slots, default="")
    parser.add_argument("--only", metavar="GPU", help="read no other; its slot is that in --known")
    parser.add_argument("--once", action="store_true", help="read once, let go of it and end")
    arguments = parser.parse_args()
    die_with_parent(arguments.parent)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # of a terminal; the parent ends its children
    page = CallPage(arguments.page_fd)
    gpus = (arguments.known, arguments.skip, arguments.only)
    try:
        if arguments.role == "trial":
            nv.nvmlInit()
            nv.nvmlShutdown()
        elif arguments.role == "events":
            EventsChild(page, *gpus).run()
        else:
            PollChild(page, *gpus, arguments.interval, arguments.slow_reading).run(arguments.once)
    except nv.NVMLError as error:
        send_message("failed", error=str(error))
        sys.exit(3)
    except BrokenPipeError:
        sys.exit(0)


if __name__ == "__main__":
    main()
