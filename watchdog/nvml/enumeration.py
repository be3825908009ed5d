"""Tracking of GPUs by PCI address, and the schedule for reinitializing NVML to find new ones.

A GPU is named by its UUID, or `index:N` until that has been read. Its *slot* is its PCI address, or None if unknown.
Children receive both as text: `GPU-…@00000000:C1:00.0,index:3`.
"""

import re
from collections.abc import Collection, Mapping

GpuSlots = Mapping[str, str | None]

INDEX_PREFIX = "index:"
REINIT_DELAY_RANGE_S = (0.5, 30.0)
MAX_REINIT_TIME_FRACTION = 0.05  # on a large node, initializing NVML can take a second, during which nothing is polled

_SLOT_PATTERN = re.compile(r"[0-9A-Fa-f]+:[0-9A-Fa-f]+:[0-9A-Fa-f]+\.[0-9A-Fa-f]+")


def parse_slot(text: object) -> str | None:
    """Return `text` if it is a PCI address."""
    return text if isinstance(text, str) and _SLOT_PATTERN.fullmatch(text) else None


def format_gpu_slots(slots: GpuSlots) -> str:
    return ",".join(f"{gpu}@{slot}" if slot else gpu for gpu, slot in sorted(slots.items()))


def parse_gpu_slots(text: str) -> dict[str, str | None]:
    pairs = (entry.partition("@") for entry in text.split(",") if entry)
    return {gpu: slot or None for gpu, _, slot in pairs}


def assign_slot(slots: dict[str, str | None], gpu: str, slot: str | None) -> None:
    """Record a GPU's slot. If another GPU had that slot, it was replaced, and its own slot becomes unknown."""
    if slot is not None:
        slots.update({other: None for other, other_slot in slots.items() if other_slot == slot})
    if slot is not None or gpu not in slots:
        slots[gpu] = slot


def find_safe_indices(count: int, opened: Mapping[int, str | None], isolated: GpuSlots) -> list[int]:
    """Return the unopened NVML indices that cannot belong to an isolated GPU.

    NVML numbers GPUs in bus order, so the open GPUs bound the index of each isolated one. All indices within those
    bounds are omitted, even though one of them may be a new GPU.
    """
    safe = [index for index in range(count) if index not in opened and f"{INDEX_PREFIX}{index}" not in isolated]
    addresses = {index: _slot_sort_key(slot) for index, slot in opened.items() if slot is not None}
    ordered = [addresses[index] for index in sorted(addresses)]
    for gpu, slot in isolated.items():
        if gpu.startswith(INDEX_PREFIX):
            continue
        if slot is None or ordered != sorted(ordered):
            return []
        target = _slot_sort_key(slot)
        lower = max((index for index, address in addresses.items() if address < target), default=-1)
        upper = min((index for index, address in addresses.items() if address > target), default=count)
        safe = [index for index in safe if not lower < index < upper]
    return safe


def _slot_sort_key(slot: str) -> tuple[int, ...]:
    return tuple(int(part, 16) for part in re.split("[:.]", slot))


class ReinitSchedule:
    """Decides when to reinitialize NVML while GPUs are missing, which is the only way to see new or returned GPUs."""

    def __init__(self) -> None:
        self._missing: frozenset[str] = frozenset()
        self._max_gpus = 0
        self._due_at: float | None = None

    def expect(self, count: int) -> None:
        """Expect at least `count` GPUs, because ranks are bound to that many, even if some were never seen."""
        self._max_gpus = max(self._max_gpus, count)

    def should_reinit(self, missing: Collection[str], present_count: int, init_duration_s: float, now: float) -> bool:
        """Return whether to reinitialize now. `init_duration_s` is the duration of the last initialization.

        Attempts are frequent while there are fewer GPUs than before, since a new one could serve immediately. With the
        full count, a missing GPU has been replaced and is unlikely to return.
        """
        min_delay_s, max_delay_s = REINIT_DELAY_RANGE_S
        self.expect(present_count)
        if not self._missing.issuperset(missing):
            self._due_at = now + min_delay_s
        self._missing = frozenset(missing)
        if not missing or self._due_at is None or now < self._due_at:
            return False
        delay_s = init_duration_s / MAX_REINIT_TIME_FRACTION if present_count < self._max_gpus else max_delay_s
        self._due_at = now + min(max_delay_s, max(min_delay_s, delay_s))
        return True
