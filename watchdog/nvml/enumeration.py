"""When NVML is initialised again because GPUs are gone: only that shows what came, or came back. Pure.

Where GPUs are on the PCI bus, and which of the driver's indices none can have that must be left alone. Pure.

A GPU is known by its UUID, or as `index:N` before it has told it. Its slot is its address on the bus, None while that
is not known. As text, for a child: `GPU-…@00000000:C1:00.0,index:3`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

GpuSlots = Mapping[str, str | None]
"""GPU -> slot."""

INDEX_PREFIX = "index:"


_SLOT_PATTERN = re.compile(r"[0-9A-Fa-f]+:[0-9A-Fa-f]+:[0-9A-Fa-f]+\.[0-9A-Fa-f]+")


def parse_slot(text: object) -> str | None:
    """What is written like an address on the bus."""
    return text if isinstance(text, str) and _SLOT_PATTERN.fullmatch(text) else None


def format_gpu_slots(slots: GpuSlots) -> str:
    return ",".join(f"{gpu}@{slot}" if slot else gpu for gpu, slot in sorted(slots.items()))


def parse_gpu_slots(text: str) -> dict[str, str | None]:
    pairs = (one.partition("@") for one in text.split(",") if one)
    return {gpu: slot or None for gpu, _, slot in pairs}


def assign_slot(slots: dict[str, str | None], gpu: str, slot: str | None) -> None:
    """Note where a GPU is. One that was there before has been replaced: nobody knows where it is now."""
    if slot is not None:
        slots.update({other: None for other, its in slots.items() if its == slot})
    if slot is not None or gpu not in slots:
        slots[gpu] = slot


def find_safe_indices(count: int, opened: Mapping[int, str | None], isolated: GpuSlots) -> list[int]:
    """Indices that may be opened: not open yet, and of no GPU that is kept apart.

    The driver counts GPUs in the order of the bus, and those that are open show where in it the others must be. An
    index that could be one of `apart` is left out, also where it may be a new GPU's.
    """
    rest = [index for index in range(count) if index not in opened and f"{INDEX_PREFIX}{index}" not in isolated]
    known = {index: _slot_sort_key(slot) for index, slot in opened.items() if slot is not None}
    ordered = [known[index] for index in sorted(known)]
    for gpu, slot in isolated.items():
        if gpu.startswith(INDEX_PREFIX):
            continue
        if slot is None or ordered != sorted(ordered):
            return []
        place = _slot_sort_key(slot)
        after = max((index for index, one in known.items() if one < place), default=-1)
        before = min((index for index, one in known.items() if one > place), default=count)
        rest = [index for index in rest if not after < index < before]
    return rest


def _slot_sort_key(slot: str) -> tuple[int, ...]:
    return tuple(int(part, 16) for part in re.split("[:.]", slot))


REINIT_DELAY_RANGE_S = (0.5, 30.0)
"""After this long at the least, and at the most."""

MAX_REINIT_TIME_FRACTION = 0.05
"""Of the time, at most this is spent on it while a place is empty: on a large host it may take a second, and nothing
else is read meanwhile."""


class ReinitSchedule:
    def __init__(self) -> None:
        self._missing: frozenset[str] = frozenset()
        self._max_gpus = 0
        self._due_at: float | None = None

    def expect(self, count: int) -> None:
        """Ranks are bound to so many GPUs: there are places for them, even if some were never seen."""
        self._max_gpus = max(self._max_gpus, count)

    def should_reinit(self, missing: Collection[str], present_count: int, init_duration_s: float, now: float) -> bool:
        """`gone`: GPUs that should be there; `present`: how many are there; `init_duration_s`: the last initialisation.

        A new GPU, which serves as soon as it is seen, can only appear where there were more once. Where none is
        missing in number, an old one has been replaced, and is hardly waited for.
        """
        self._max_gpus = max(self._max_gpus, present_count)
        if not self._missing.issuperset(missing):
            self._due_at = now + REINIT_DELAY_RANGE_S[0]
        self._missing = frozenset(missing)
        if not missing or self._due_at is None or now < self._due_at:
            return False
        first, longest = REINIT_DELAY_RANGE_S
        self._due_at = now + (
            min(longest, max(first, init_duration_s / MAX_REINIT_TIME_FRACTION))
            if present_count < self._max_gpus
            else longest
        )
        return True
