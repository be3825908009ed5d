"""Fault injection for simulated GPUs. A fault changes one GPU's record and posts the events that a driver would."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Self

from watchdog.simulator.library import SimulatorError, library_dir
from watchdog.simulator.records import (
    CLOCK_REASONS,
    FABRIC_FAULTS,
    PCIE_LANES,
    GpuState,
    Throttle,
    find_gpu_index,
    new_uuid,
    reset_to_healthy,
    to_gpu_state,
)
from watchdog.simulator.state_file import (
    LOST_LISTED,
    MAX_GPUS,
    NVLINK_COUNTERS,
    NVLINKS,
    EventRecord,
    EventType,
    Feature,
    GpuRecord,
    StateFile,
)

UNKNOWN_ERROR = 999
"""NVML_ERROR_UNKNOWN."""
STATE_PATH_ENV = "ELASTIC_NVML_SIMULATOR"
STATE_FILE_NAME = "nvml-simulator.state"


def state_path(runtime_dir: Path) -> Path:
    return runtime_dir / STATE_FILE_NAME


def create(runtime_dir: Path, gpus: int, spares: int = 0, *, nvlinks: int = NVLINKS) -> Simulator:
    """Create `gpus` + `spares` healthy GPUs (at most 72 in total) with `nvlinks` links each.

    Existing GPUs keep their UUIDs and lose their faults, and processes that use the driver see the change. Raises
    NotBuilt, or SimulatorError for an invalid count or an unwritable directory.
    """
    total = gpus + spares
    if gpus < 0 or spares < 0 or not 1 <= total <= MAX_GPUS:
        raise SimulatorError(f"{gpus} simulated GPUs and {spares} spares: expected 1 to {MAX_GPUS} in total")
    require_range("NVLinks per simulated GPU", nvlinks, 0, NVLINKS)
    state = StateFile.create(state_path(runtime_dir))

    def power_up(index: int, record: GpuRecord) -> None:
        if not record.uuid:
            record.uuid = new_uuid()
            record.generation = 1
        record.spare = index >= gpus
        record.unsupported = 0 if nvlinks else Feature.NVLINK | Feature.FABRIC
        record.nvlinks = nvlinks
        reset_to_healthy(record)

    state.rewrite(total, power_up)
    return Simulator(state)


def driver_environment(runtime_dir: Path) -> dict[str, str]:
    """Return the environment variables that make a child's NVML calls use the simulated GPUs. Raises NotBuilt.

    Never set them for a process that imports vLLM.
    """
    inherited = os.environ.get("LD_LIBRARY_PATH")
    search_path = str(library_dir(runtime_dir)) + (f":{inherited}" if inherited else "")
    return {"LD_LIBRARY_PATH": search_path, STATE_PATH_ENV: str(state_path(runtime_dir).absolute())}


class Simulator:
    """Injects faults into GPUs, which are selected by index or UUID. Any number of processes may do so concurrently.

    Methods raise UnknownGpu, or SimulatorError for a value that is out of range. When a method returns, the change is
    visible to the driver's users, and event waiters have been woken.
    """

    def __init__(self, state: StateFile) -> None:
        self._state = state

    @classmethod
    def open(cls, runtime_dir: Path) -> Self:
        """Open the simulated GPUs of a runtime directory. Raises NoState if `create` was not called for it."""
        return cls(StateFile.open(state_path(runtime_dir)))

    def close(self) -> None:
        self._state.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def list(self) -> tuple[GpuState, ...]:
        """Return all GPUs by index, including lost ones."""
        now = time.monotonic_ns()
        return tuple(to_gpu_state(index, record, now) for index, record in enumerate(self._state.read_all()))

    def resize(self, gpu: int | str, memory_bytes: int) -> None:
        """Change the total memory until the GPU is healed."""
        self._set_fields(gpu, memory_total=memory_bytes)

    def allocate(self, gpu: int | str, memory_bytes: int) -> None:
        """Report this much memory as used until the GPU is healed, as for a job in another container."""
        self._set_fields(gpu, memory_used=memory_bytes)

    def lose(self, gpu: int | str, *, event: bool = False, listed: bool = False) -> None:
        """Drop the GPU off the bus: its calls return GPU_IS_LOST, and the next `nvmlInit` does not count it.

        `event` also sends a GPU-unavailable event, which a real driver often cannot. With `listed` the GPU is still
        counted but cannot be opened, as can happen until the device is removed or the node reboots.
        """
        events = [EventRecord(EventType.GPU_UNAVAILABLE)] if event else []
        self._set_fields(gpu, *events, lost=LOST_LISTED if listed else 1)

    def reset_required(self, gpu: int | str) -> None:
        """Make calls return RESET_REQUIRED, except those for the identity and the recovery action."""
        self._set_fields(gpu, reset_required=1)

    def driver_error(self, gpu: int | str, code: int = UNKNOWN_ERROR) -> None:
        """Make calls return this nvmlReturn_t, except those for the identity."""
        self._set_fields(gpu, error=require_range("NVML error code", code))

    def xid(self, gpu: int | str, code: int) -> None:
        """Send only an Xid event. Combine it with `lose` or another fault where a real driver would."""
        self._set_fields(gpu, EventRecord(EventType.XID, require_range("Xid", code)))

    def ecc(self, gpu: int | str, count: int = 1, *, corrected: bool = False) -> None:
        """Add `count` errors to the volatile and aggregate counters, and send one event."""
        require_range("ECC error count", count)

        def change(record: GpuRecord) -> None:
            counters = record.ecc[0 if corrected else 1]
            counters[0] += count
            counters[1] += count

        self._update(gpu, change, EventRecord(EventType.SINGLE_BIT_ECC if corrected else EventType.DOUBLE_BIT_ECC))

    def remap_failure(self, gpu: int | str) -> None:
        """Add a bad memory row that could not be remapped."""
        self._add_bad_row(gpu, "remap_failure")

    def remap_pending(self, gpu: int | str) -> None:
        """Add a bad memory row that will be remapped at the next reset."""
        self._add_bad_row(gpu, "remap_pending")

    def _add_bad_row(self, gpu: int | str, flag: str) -> None:
        def change(record: GpuRecord) -> None:
            record.remapped_uncorrected += 1
            setattr(record, flag, 1)

        self._update(gpu, change)

    def recovery_action(self, gpu: int | str, action: int) -> None:
        """Set field 230 (0 none, 1 reset, 2 reboot, 3 drain P2P, 4 drain and reset, ...), and send its event."""
        require_range("recovery action", action, 0, 255)
        self._set_fields(gpu, EventRecord(EventType.RECOVERY_ACTION), recovery_action=action)

    def throttle(self, gpu: int | str, reason: Throttle = Throttle.THERMAL) -> None:
        self._set_fields(gpu, clock_reasons=CLOCK_REASONS[reason])

    def temperature(self, gpu: int | str, celsius: int) -> None:
        self._set_fields(gpu, temperature_c=require_range("temperature in C", celsius, 0, 200))

    def hang(self, gpu: int | str) -> None:
        """Block the GPU's calls, including handle lookups but not event waits, until it is healed or replaced."""
        self._set_fields(gpu, hang=1)

    def latency(self, gpu: int | str, delay: timedelta) -> None:
        """Delay every call for this GPU, by at most an hour. Zero removes the delay."""
        milliseconds = round(delay / timedelta(milliseconds=1))
        self._set_fields(gpu, latency_ms=require_range("latency in ms", milliseconds, 0, 3_600_000))

    def flap(self, gpu: int | str, period: timedelta = timedelta(seconds=2)) -> None:
        """Make the GPU lost for the first half of every period. The driver derives the phase from the clock."""
        period_ns = round(period / timedelta(microseconds=1)) * 1000
        if period_ns < 2_000_000:
            raise SimulatorError(f"flap period: expected at least 2 ms, got {period_ns / 1e6} ms")
        self._set_fields(gpu, flap_start_ns=time.monotonic_ns(), flap_period_ns=period_ns)

    def occupy(self, gpu: int | str, pid: int) -> None:
        """Report a compute process on the GPU. The pid need not exist."""
        self._set_fields(gpu, process=require_range("pid", pid))

    def replace(self, gpu: int | str) -> str:
        """Swap in a healthy GPU and return its UUID. Handles of the old GPU return GPU_IS_LOST."""
        replacement = new_uuid()

        def change(record: GpuRecord) -> None:
            record.uuid = replacement
            record.generation += 1
            reset_to_healthy(record)

        self._update(gpu, change)
        return replacement.decode()

    def heal(self, gpu: int | str) -> None:
        """Clear all faults and counters, which unblocks hanging calls. Unsupported features stay unsupported."""
        self._update(gpu, reset_to_healthy)

    def nvlink_down(self, gpu: int | str, link: int | None, *, up: bool = False) -> None:
        """Take a link down, or all for None. With `up`, bring it back."""

        def change(record: GpuRecord) -> None:
            require_link(record, link or 0)
            mask = (1 << record.nvlinks) - 1 if link is None else 1 << link
            record.nvlinks_up = record.nvlinks_up | mask if up else record.nvlinks_up & ~mask

        self._update(gpu, change)

    def nvlink_errors(self, gpu: int | str, link: int, count: int = 1) -> None:
        """Add `count` errors of each kind (replay, recovery, CRC flit, CRC data, ECC) to one link."""
        require_range("NVLink error count", count)

        def change(record: GpuRecord) -> None:
            require_link(record, link)
            for counter in range(NVLINK_COUNTERS):
                record.nvlink_errors[link][counter] += count

        self._update(gpu, change)

    def fabric_unhealthy(self, gpu: int | str, fault: str = "route") -> None:
        """Report one of the `FABRIC_FAULTS`."""
        self._set_fields(gpu, **FABRIC_FAULTS[fault])

    def pcie_width(self, gpu: int | str, lanes: int) -> None:
        self._set_fields(gpu, pcie_width=require_range("PCIe lanes", lanes, 1, PCIE_LANES))

    def reset(self, gpu: int | str, seconds: float = 0.0) -> None:
        """Take this long, and clear what a real reset clears. Raise SimulatorError if the GPU is lost or in use."""
        records = self._state.read_all()
        record = records[find_gpu_index(records, gpu)]
        if record.lost or record.process:
            raise SimulatorError("the GPU is lost" if record.lost else "the GPU is in use by another client")
        time.sleep(seconds)

        def change(record: GpuRecord) -> None:
            record.reset_required = record.recovery_action = record.remap_pending = record.error = record.hang = 0
            record.ecc[0][0] = record.ecc[1][0] = 0

        self._update(gpu, change)

    def pcie_replays(self, gpu: int | str, count: int = 1) -> None:
        """Add `count` PCIe replays. The 32-bit counter wraps, as in the real driver."""
        require_range("PCIe replay count", count)

        def change(record: GpuRecord) -> None:
            record.pcie_replays = (record.pcie_replays + count) & 0xFFFFFFFF

        self._update(gpu, change)

    def unsupported(self, gpu: int | str, features: Feature) -> None:
        """Set the features that this GPU lacks. `Feature(0)` enables all."""
        self._set_fields(gpu, unsupported=int(features))

    def _set_fields(self, gpu: int | str, *events: EventRecord, **fields: int) -> None:
        def change(record: GpuRecord) -> None:
            for name, value in fields.items():
                setattr(record, name, value)

        self._update(gpu, change, *events)

    def _update(self, gpu: int | str, change: Callable[[GpuRecord], None], *events: EventRecord) -> None:
        self._state.update(lambda records: find_gpu_index(records, gpu), change, events)


def require_range(label: str, value: int, low: int = 1, high: int = 2**31 - 1) -> int:
    if not low <= value <= high:
        raise SimulatorError(f"{label}: expected {low} to {high}, got {value}")
    return value


def require_link(record: GpuRecord, link: int) -> None:
    if not 0 <= link < record.nvlinks:
        raise SimulatorError(f"no NVLink {link}: this simulated GPU has {record.nvlinks} links, numbered from 0")
