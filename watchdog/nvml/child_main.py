"""An expendable child process that calls NVML for its parent: `python -m watchdog.nvml.child_main ROLE ...`.

The role `events` waits for driver events, `poll` reads all GPUs or one (`--only GPU`) at an interval, `trial` only
initializes NVML, and `list` lists the GPUs for a starting daemon. The child exits with its parent, or at EOF on stdin.
It writes JSON lines whose `t` is one of:

    opened      {driver, gpus: [{index, uuid, name, slot, missing}], unreadable: {gpu: reading},
                 unregistered: {gpu: error}, absent: [gpu], skip: [gpu], expect: [gpu]}
                sent after each initialization; `skip` and `expect` echo the commands that it reflects
    listening   {gpus: [uuid]}: the response to `listen`
    paused      {}: events are lost until the next `opened` or `listening`, because NVML does not queue them
    poll        {gpus: {uuid: reading}, slow: {uuid: seconds}}: the readings that changed (see driver.py)
    event       {gpu, signal, data, at}: `at` is in CLOCK_MONOTONIC seconds
    broken      {error}: waiting for events failed, and NVML will be reinitialized
    count       {count}: the number of GPUs that `list` is going to report
    listed      {index, uuid, slot, busy} or {index, error}: one of those GPUs
    failed      {error}: NVML does not work at all, and the child exits with status 3

It reads one command per line, with GPU lists in the format of enumeration.py:

    now          poll immediately
    listen       also forward events between polls
    skip GPUS    reinitialize NVML without these GPUs
    avoid GPUS   skip these GPUs at the next initialization
    expect GPUS  ranks are bound to these GPUs, so reinitialize if one is not open
"""

import argparse
import contextlib
import json
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Mapping
from typing import Any

import pynvml as nv

from watchdog.nvml.call_page import CallPage
from watchdog.nvml.driver import GpuDevice, GpuReadError, NvmlDriver, get_pci_bus_id, to_str
from watchdog.nvml.enumeration import (
    INDEX_PREFIX,
    REINIT_DELAY_RANGE_S,
    GpuSlots,
    ReinitSchedule,
    assign_slot,
    parse_gpu_slots,
)
from watchdog.system.linux import die_with_parent, trim_heap, wait_readable

FULL_POLL_INTERVAL_S = 1.0  # for the signals that change slowly
EVENT_WAIT_MS = 500
MAX_EVENTS_PER_POLL = 1000  # so that a flood of events cannot starve polling
SLOW_REPORT_THRESHOLD_S = 0.1  # slower readings are listed under `slow`
REINIT_AFTER_ERRORS_S = 2.0  # a GPU that returns only errors for this long is reopened
MAX_IDLE_MEMORY_FRACTION = 0.05  # the driver's own memory counts as used


def send_message(kind: str, **fields: Any) -> None:
    line = json.dumps({"t": kind, **fields}, separators=(",", ":")).encode() + b"\n"
    while line:
        line = line[os.write(1, line) :]


class BaseChild:
    """The open driver and the command handling that the `events` and `poll` roles share."""

    def __init__(self, page: CallPage, known: GpuSlots, skip: GpuSlots, only: str | None) -> None:
        self._page = page
        self._known = dict(known)
        self._skip = skip
        self._expected: frozenset[str] = frozenset()
        self._only = only
        self._supported: dict[str, set[str]] = {}
        self._partial_line = b""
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
        self.driver.close()
        self._open_driver()

    def read_commands(self, timeout_s: float) -> list[str]:
        """Wait up to `timeout_s` for commands on stdin. Exit the process at EOF."""
        if not wait_readable(0, max(0.0, timeout_s)):
            return []
        if not (chunk := os.read(0, 4096)):
            sys.exit(0)
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        return [line.decode() for line in lines]

    def send_gpu_list(self, registration_errors: Mapping[str, str] | None = None) -> None:
        driver = self.driver
        gpus = [
            {
                "index": gpu.index,
                "uuid": gpu.uuid,
                "name": gpu.name,
                "slot": gpu.slot,
                "serial": gpu.serial,
                "vbios": gpu.vbios,
                "missing": sorted(gpu.unsupported),
            }
            for gpu in driver.gpus
        ]
        send_message(
            "opened",
            driver=driver.version,
            gpus=gpus,
            unreadable={gpu: error.to_reading() for gpu, error in driver.unreadable.items()},
            unregistered=registration_errors or {},
            absent=sorted(driver.absent),
            skip=sorted(self._skip),
            expect=sorted(self._expected),
        )

    def handle_commands(self, commands: list[str]) -> bool:
        """Apply the commands, and return whether NVML must be reinitialized."""
        needs_reinit = False
        for command in commands:
            name, _, argument = command.partition(" ")
            if name in ("skip", "avoid"):
                self._skip = parse_gpu_slots(argument)
                needs_reinit |= name == "skip"
            elif name == "expect":
                needs_reinit |= self.set_bound_gpus(parse_gpu_slots(argument))
        return needs_reinit

    def set_bound_gpus(self, gpus: GpuSlots) -> bool:
        """Record the GPUs that ranks are bound to, and return whether any is neither open nor skipped."""
        for gpu, slot in gpus.items():
            assign_slot(self._known, gpu, slot)
        self._expected = frozenset(gpus)
        return not self._expected <= {gpu.uuid for gpu in self.driver.gpus} | self._skip.keys()

    def forward_event(self, timeout_ms: int) -> bool:
        """Forward the next event, and return whether one arrived in time. May raise NVMLError."""
        event = self.driver.wait_for_event(timeout_ms)
        if event is not None:
            address, name, data = event
            uuid = next((gpu.uuid for gpu in self.driver.gpus if gpu.address == address), None)
            send_message("event", gpu=uuid, signal=name, data=data, at=time.monotonic())
        return event is not None


class EventsChild(BaseChild):
    def run(self) -> None:
        while True:
            self.send_gpu_list(self.driver.register_events())
            opened_at = time.monotonic()
            while not self.handle_commands(self.read_commands(0)):
                try:
                    self.forward_event(EVENT_WAIT_MS)
                except nv.NVMLError as error:  # usually a lost GPU; reinitializing will reveal anything worse
                    send_message("broken", error=str(error))
                    if time.monotonic() - opened_at < REINIT_DELAY_RANGE_S[0]:  # avoid a busy loop
                        self.handle_commands(self.read_commands(REINIT_DELAY_RANGE_S[0]))
                    break
                self._page.count_cycle()
            send_message("paused")
            self.handle_commands(self.read_commands(0))  # get the latest skip list before opening any GPU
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
        """`slow_reading_s` is the reading time above which the parent isolates a GPU."""
        super().__init__(page, known, skip, only)
        self._slow_reading_s = slow_reading_s
        self._listening = False
        self._interval = interval
        self._reinit_schedule = ReinitSchedule()
        self._readings: dict[str, dict[str, Any]] = {}
        self._failing_since: dict[str, float] = {}  # GPUs that return only errors
        self._next_full_poll_at = 0.0

    def set_bound_gpus(self, gpus: GpuSlots) -> bool:
        self._reinit_schedule.expect(len(gpus))
        return super().set_bound_gpus(gpus)

    def run(self, once: bool = False) -> None:
        announced = False
        due = time.monotonic()
        while True:
            now = time.monotonic()
            full = now >= self._next_full_poll_at
            if full:
                self._next_full_poll_at = now + FULL_POLL_INTERVAL_S
            missing, present = self._poll_all(full)
            if full and not announced:  # unsupported queries are known only after a full poll
                self.send_gpu_list()
                announced = True
            self._page.count_cycle()
            if once:
                return self.driver.close()
            due = max(due + self._interval, time.monotonic())
            commands = self.read_commands(due - time.monotonic())
            if "now" in commands or "listen" in commands:
                due = time.monotonic()
            self._forward_events("listen" in commands)
            reinit_due = self._reinit_schedule.should_reinit(missing, present, self._init_duration_s, time.monotonic())
            if self.handle_commands(commands) or reinit_due:
                if self._listening:
                    self._listening = False
                    send_message("paused")
                self.reinitialize()
                self._next_full_poll_at = 0.0
                announced = False

    def _forward_events(self, listen_requested: bool) -> None:
        """Forward the events that arrived during a poll. The parent repeats `listen` until registration succeeds."""
        with contextlib.suppress(nv.NVMLError):  # the GPU's reading will show the problem
            if listen_requested and not self._listening and self.driver.gpus and not self.driver.register_events():
                self._listening = True
                send_message("listening", gpus=[gpu.uuid for gpu in self.driver.gpus])
            for _ in range(MAX_EVENTS_PER_POLL):
                if not (self._listening and self.forward_event(0)):
                    break

    def _poll_all(self, full: bool) -> tuple[set[str], int]:
        """Send the changed readings. Return the GPUs that need a reinitialization, and the number of other GPUs."""
        readings = {
            gpu: error.to_reading()
            for gpu, error in self.driver.unreadable.items()
            if not gpu.startswith(INDEX_PREFIX)  # without a UUID, the error cannot be attributed
        }
        durations: dict[str, float] = {}
        for gpu in self.driver.gpus:
            started = time.monotonic()
            readings[gpu.uuid] = self._poll_gpu(gpu, full)
            if (seconds := time.monotonic() - started) > SLOW_REPORT_THRESHOLD_S:
                durations[gpu.uuid] = round(seconds, 3)
        changed = {gpu: reading for gpu, reading in readings.items() if reading != self._readings.get(gpu)}
        self._readings.update(changed)
        if changed or durations or full:
            send_message("poll", gpus=changed, slow=durations)
        opened = {gpu.uuid for gpu in self.driver.gpus}
        expected = self.driver.absent if self._only else self._known.keys() - self._skip.keys()
        missing = (expected - opened) | self.driver.unreadable.keys() | self._find_stale_handles(readings)
        return missing, len(opened - missing)

    def _find_stale_handles(self, readings: Mapping[str, Mapping[str, Any]]) -> set[str]:
        """Return the GPUs that are lost, or that keep returning only errors, as lost GPUs may do."""
        now = time.monotonic()
        failing = {gpu for gpu, reading in readings.items() if reading["status"] == "error"}
        self._failing_since = {gpu: self._failing_since.get(gpu, now) for gpu in failing}
        lost = {gpu for gpu, reading in readings.items() if reading["status"] == "lost"}
        return lost | {gpu for gpu, since in self._failing_since.items() if now - since >= REINIT_AFTER_ERRORS_S}

    def _poll_gpu(self, gpu: GpuDevice, full: bool) -> dict[str, Any]:
        previous = self._readings.get(gpu.uuid, {})
        started = time.monotonic()
        try:
            values = gpu.read_fast()
            # On a slow GPU, a dozen more calls would delay all other GPUs. The first reading must be complete, though.
            if full and not (previous and time.monotonic() - started > self._slow_reading_s):
                values.update(gpu.read_slow())
        except GpuReadError as error:
            recovery = gpu.read_recovery_action() if error.status == "reset_required" else {}
            return {**previous, **error.to_reading(), **recovery}
        kept = {name: value for name, value in previous.items() if name not in gpu.errors}
        reading = {**kept, **values, "status": "ok", "errors": dict(gpu.errors)}
        return {name: value for name, value in reading.items() if name != "error" and (name != "errors" or value)}


def list_gpus() -> None:
    """Report each GPU as soon as it responds, so that a hung GPU hides no other. NVML is thread-safe."""
    nv.nvmlInit()
    count = nv.nvmlDeviceGetCount()
    send_message("count", count=count)
    for index in range(count):
        threading.Thread(target=_report_gpu, args=(index,)).start()


def _report_gpu(index: int) -> None:
    try:
        handle = nv.nvmlDeviceGetHandleByIndex(index)
        uuid = to_str(nv.nvmlDeviceGetUUID(handle))
    except nv.NVMLError as error:
        return send_message("listed", index=index, error=str(error))
    send_message("listed", index=index, uuid=uuid, slot=get_pci_bus_id(handle), busy=_is_busy(handle))


def _is_busy(handle: Any) -> bool:
    """Return whether another job uses the GPU. A container may not see that job's processes, but sees its memory."""
    with contextlib.suppress(nv.NVMLError):
        memory = nv.nvmlDeviceGetMemoryInfo(handle)
        if memory.used > MAX_IDLE_MEMORY_FRACTION * memory.total:
            return True
    with contextlib.suppress(nv.NVMLError):
        return bool(nv.nvmlDeviceGetComputeRunningProcesses_v3(handle))
    return False


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m watchdog.nvml.child_main")
    parser.add_argument("role", choices=["events", "poll", "trial", "list"])
    parser.add_argument("--page-fd", type=int, help="required for events and poll")
    parser.add_argument("--parent", type=int, required=True)
    parser.add_argument("--interval", type=float, default=0.25)
    parser.add_argument("--slow-reading", type=float, default=math.inf)
    parser.add_argument("--known", type=parse_gpu_slots, default="", help="GPUs that were seen before")
    parser.add_argument("--skip", type=parse_gpu_slots, default="")
    parser.add_argument("--only", metavar="GPU", help="read only this GPU, whose PCI address is in --known")
    parser.add_argument("--once", action="store_true", help="poll once and exit")
    args = parser.parse_args()
    die_with_parent(args.parent)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, the parent kills its children
    try:
        if args.role == "trial":
            nv.nvmlInit()
            nv.nvmlShutdown()
        elif args.role == "list":
            signal.signal(signal.SIGHUP, signal.SIG_IGN)  # a reload may signal all of the service's processes
            list_gpus()
        elif args.role == "events":
            EventsChild(CallPage(args.page_fd), args.known, args.skip, args.only).run()
        else:
            page = CallPage(args.page_fd)
            PollChild(page, args.known, args.skip, args.only, args.interval, args.slow_reading).run(args.once)
    except nv.NVMLError as error:
        send_message("failed", error=str(error))
        sys.exit(3)
    except BrokenPipeError:
        sys.exit(0)


if __name__ == "__main__":
    main()
