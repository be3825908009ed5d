"""The healthy values of a simulated GPU's record, and its conversion to the public `GpuState`."""

import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from watchdog.gpu_names import resolve_gpu_uuid
from watchdog.simulator.library import UnknownGpu
from watchdog.simulator.state_file import LOST_LISTED, GpuRecord

GPU_NAME = b"Elastic Simulated GPU"
MEMORY_BYTES = 80 << 30
MEMORY_USED_BYTES = 1 << 30
TEMPERATURE_C = 45
POWER_MW = 120_000
PCIE_LANES = 16

FABRIC_IN_PROGRESS, FABRIC_COMPLETED = 2, 3
FABRIC_HEALTHY_MASK = 0x1AA  # bandwidth, routes, access and configuration all good (NVML_GPU_FABRIC_HEALTH_MASK_*)
FABRIC_HEALTHY, FABRIC_UNHEALTHY, FABRIC_LIMITED = 1, 2, 3  # NVML_GPU_FABRIC_HEALTH_SUMMARY_*
FABRIC_FAULTS = {
    "route": {"fabric_health": FABRIC_HEALTHY_MASK & ~0x30 | 0x10, "fabric_summary": FABRIC_UNHEALTHY},
    "bandwidth": {"fabric_health": FABRIC_HEALTHY_MASK & ~0x3 | 0x1, "fabric_summary": FABRIC_LIMITED},
    "partition": {"fabric_health": FABRIC_HEALTHY_MASK | 0x2000, "fabric_summary": FABRIC_LIMITED},
    "not-joined": {"fabric_state": FABRIC_IN_PROGRESS},
}


class Throttle(StrEnum):
    """Clock throttle reasons. As in the real driver, a specific hardware slowdown also sets the general bit."""

    NONE = "none"
    THERMAL = "thermal"
    POWER_BRAKE = "power-brake"
    SW_THERMAL = "sw-thermal"
    HW_SLOWDOWN = "hw-slowdown"  # only the general bit, without a specific reason
    POWER_CAP = "power-cap"


CLOCK_REASONS = {
    Throttle.NONE: 0x0,
    Throttle.THERMAL: 0x40 | 0x8,
    Throttle.POWER_BRAKE: 0x80 | 0x8,
    Throttle.SW_THERMAL: 0x20,
    Throttle.HW_SLOWDOWN: 0x8,
    Throttle.POWER_CAP: 0x4,
}
"""nvmlClocksEventReason* of nvidia-ml-py."""


@dataclass(frozen=True)
class GpuState:
    """A snapshot of one simulated GPU. `faults` is empty if it is healthy."""

    index: int
    uuid: str
    name: str
    spare: bool
    lost: bool  # at the time of the snapshot, which matters while the GPU flaps
    temperature_c: int
    recovery_action: int
    faults: tuple[str, ...]


def new_uuid() -> bytes:
    return f"GPU-{uuid.uuid4()}".encode()


def reset_to_healthy(record: GpuRecord) -> None:
    """Clear all faults and counters, but keep the identity, link count and unsupported features."""
    healthy = GpuRecord(
        uuid=record.uuid,
        name=record.name or GPU_NAME,
        generation=record.generation,
        spare=record.spare,
        unsupported=record.unsupported,
        memory_total=MEMORY_BYTES,
        memory_used=MEMORY_USED_BYTES,
        temperature_c=TEMPERATURE_C,
        power_mw=POWER_MW,
        nvlinks=record.nvlinks,
        nvlinks_up=(1 << record.nvlinks) - 1,
        fabric_state=FABRIC_COMPLETED,
        fabric_clique=1,
        pcie_width=PCIE_LANES,
        fabric_health=FABRIC_HEALTHY_MASK,
        fabric_summary=FABRIC_HEALTHY,
    )
    healthy.fabric_cluster[:] = range(16)
    for name, *_ in GpuRecord._fields_:
        setattr(record, name, getattr(healthy, name))


def find_gpu_index(records: Sequence[GpuRecord], gpu: int | str) -> int:
    """Return the index of the GPU with this index, UUID or UUID prefix. Raises UnknownGpu."""
    text = str(gpu)
    if text.isascii() and text.isdigit():
        if int(text) < len(records):
            return int(text)
        raise UnknownGpu(f"no simulated GPU {text}: the indices are 0 to {len(records) - 1}")
    uuids = [record.uuid.decode() for record in records]
    try:
        return uuids.index(resolve_gpu_uuid(text, uuids))
    except LookupError as error:
        raise UnknownGpu(f"{error}; or pass an index from 0 to {len(records) - 1}") from None


def to_gpu_state(index: int, record: GpuRecord, now_ns: int) -> GpuState:
    """Return a GPU's state at monotonic time `now_ns`."""
    return GpuState(
        index=index,
        uuid=record.uuid.decode(),
        name=record.name.decode(),
        spare=bool(record.spare),
        lost=is_lost(record, now_ns),
        temperature_c=record.temperature_c,
        recovery_action=record.recovery_action,
        faults=tuple(list_faults(record)),
    )


def is_lost(record: GpuRecord, now_ns: int) -> bool:
    """Mirror `sim_lost` in native/state.c."""
    if record.lost or not record.flap_period_ns:
        return bool(record.lost)
    return int((now_ns - record.flap_start_ns) // (record.flap_period_ns // 2)) % 2 == 0


def list_faults(record: GpuRecord) -> list[str]:
    """Return a short description of each fault in a record."""
    corrected, uncorrectable = record.ecc[0][0], record.ecc[1][0]
    down = [str(link) for link in range(record.nvlinks) if not record.nvlinks_up >> link & 1]
    faults = (
        (record.lost, "lost, and still listed" if record.lost == LOST_LISTED else "lost"),
        (record.reset_required, "reset required"),
        (record.error, f"error {record.error}"),
        (record.hang, "hangs"),
        (record.latency_ms, f"latency {record.latency_ms} ms"),
        (record.flap_period_ns, f"flaps every {record.flap_period_ns / 1e9:g} s"),
        (record.recovery_action, f"recovery action {record.recovery_action}"),
        (uncorrectable, f"{uncorrectable} uncorrectable ECC errors"),
        (corrected, f"{corrected} corrected ECC errors"),
        (record.remap_failure, "row remapping failed"),
        (record.remap_pending, "row remapping pending"),
        *((record.clock_reasons == bits, f"throttled: {reason}") for reason, bits in CLOCK_REASONS.items() if bits),
        (record.temperature_c != TEMPERATURE_C, f"temperature {record.temperature_c} C"),
        (down, f"NVLink down: {', '.join(down)}"),
        (any(map(any, record.nvlink_errors)), "NVLink errors"),
        (record.fabric_summary == FABRIC_UNHEALTHY, "fabric unhealthy"),
        (record.fabric_summary == FABRIC_LIMITED, "fabric degraded"),
        (record.fabric_state != FABRIC_COMPLETED, "fabric not joined"),
        (record.pcie_width != PCIE_LANES, f"PCIe width {record.pcie_width}"),
        (record.process, f"in use by process {record.process}"),
        (record.pcie_replays, f"{record.pcie_replays} PCIe replays"),
    )
    return [description for present, description in faults if present]
